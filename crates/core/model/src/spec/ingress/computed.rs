//! The filters whose texts are computed for each request: headers, and rewrites that depend on the path.
//!
//! In a template, `${host}` is a [variable](is_variable), and `${1}` a group of a rewrite's expression. A value is never expanded again.

use std::borrow::Cow;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::expression::Expression;
use super::matcher::HttpRequest;
use super::work::{GROWTH_BYTES_MAX, Meter, WorkError};

/// The variables besides `http_NAME`, with their names in nginx.
const VARIABLES: [&str; 9] = [
    "args",
    "host",
    "is_args",
    "remote_addr",
    "request_id",
    "request_method",
    "request_uri",
    "scheme",
    "uri",
];

/// The message that gets a computed header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeaderTarget {
    /// The request to the backend.
    Request,
    /// The request to the authentication service.
    Authentication,
    /// Every response.
    Response,
    /// A response with 200, 201, 204, 206, 304 or a redirect, as for nginx's `add_header`.
    Success,
}

/// A header whose value is a template. An empty value is not sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComputedHeader {
    /// The message.
    pub target: HeaderTarget,
    /// The name.
    pub name: String,
    /// The template of the value.
    pub value: String,
    /// Whether the existing values are kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub appends: bool,
}

/// A new target for the requests whose path matches a regular expression. By default, the rule's backend receives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConditionalRewrite {
    /// Searched for in the path.
    pub pattern: String,
    /// The template of the whole path or URL. The request's query is appended, unless the template ends with `?`.
    pub replacement: String,
    /// If set, the client is redirected with this status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Whether the request is matched against all rules again, and must then pass the protections of its new rule too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reroutes: bool,
}

impl ConditionalRewrite {
    /// Returns the new target with its query, or `None` if the path does not match. `regex` is the compiled pattern.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work, or the result is too long.
    pub fn apply(
        &self,
        regex: &Expression,
        variables: &RequestVariables<'_>,
        meter: &impl Meter,
    ) -> Result<Option<String>, WorkError> {
        if !regex.is_match(variables.request.path().as_bytes(), meter)? {
            return Ok(None);
        }
        let (template, query) = match self.replacement.strip_suffix('?') {
            Some(template) => (template, ""),
            None => (self.replacement.as_str(), variables.request.query()),
        };
        let mut target = String::from_utf8_lossy(&variables.expand(template, Some(regex), meter)?).into_owned();
        if !query.is_empty() {
            target.push(if template.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        // A browser would read `/\other.example` as another host.
        if self.status.is_some() && target.starts_with('/') {
            target = format!("{}://{}{target}", variables.scheme, variables.authority);
        }
        Ok(Some(target))
    }
}

/// What the variables of a template stand for.
pub struct RequestVariables<'a> {
    /// The request as its rule has matched it.
    pub request: &'a dyn HttpRequest,
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The host, with the port if the client has sent one.
    pub authority: &'a str,
    /// The path and query before any rewrite.
    pub request_uri: &'a str,
    /// The ID that the ingress sends as `X-Request-ID`, if any.
    pub request_id: Option<&'a str>,
    /// The client's address, if it is known.
    pub client: Option<IpAddr>,
}

impl RequestVariables<'_> {
    /// Replaces the variables of a template, and the groups that `regex` finds in the path.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work, or the result is more than 8 KiB longer than the request's target.
    pub fn expand(&self, template: &str, regex: Option<&Expression>, meter: &impl Meter) -> Result<Vec<u8>, WorkError> {
        let mut expanded = Vec::new();
        let mut rest = template;
        while let Some((start, name, end)) = split_template(rest) {
            let value = match regex.zip(name.parse::<usize>().ok()) {
                Some((regex, index)) => regex.group(self.request.path(), index, meter)?.map(Cow::Borrowed),
                None => self.value(name),
            };
            let value = value.unwrap_or_default();
            expanded.extend_from_slice(start.as_bytes());
            meter.run((name.len() + value.len()) as u64, || expanded.extend_from_slice(&value))?;
            if expanded.len() > self.request_uri.len() + GROWTH_BYTES_MAX {
                return Err(WorkError::Growth);
            }
            rest = end;
        }
        expanded.extend_from_slice(rest.as_bytes());
        Ok(expanded)
    }

    fn value(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        let text = match name {
            "args" => self.request.query(),
            "host" => self.request.host(),
            "http_host" => self.authority,
            "is_args" if !self.request.query().is_empty() => "?",
            "remote_addr" => return Some(Cow::Owned(self.client?.to_string().into_bytes())),
            "request_id" => self.request_id?,
            "request_method" => self.request.method(),
            "request_uri" => self.request_uri,
            "scheme" => self.scheme,
            "uri" => self.request.path(),
            _ => return self.request.header(&name.strip_prefix("http_")?.replace('_', "-")),
        };
        Some(Cow::Borrowed(text.as_bytes()))
    }
}

/// Returns whether a template may use a variable. `http_x_tenant` is the request header `X-Tenant`.
#[must_use]
pub fn is_variable(name: &str) -> bool {
    let is_plain = name
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    VARIABLES.contains(&name) || (name.starts_with("http_") && is_plain)
}

/// Returns the text before the first `${NAME}` of a template, that name, and the text after it.
#[must_use]
pub fn split_template(template: &str) -> Option<(&str, &str, &str)> {
    let (start, rest) = template.split_once("${")?;
    let (name, end) = rest.split_once('}')?;
    Some((start, name, end))
}

/// A response that a rule gives instead of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectResponse {
    /// The status, from 200 to 599.
    pub status: u16,
    /// The body, without variables. An error without one gets the ingress's own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub body: String,
    /// The media type of the body, instead of `text/plain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
}
