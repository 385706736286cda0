//! Reads the directives of one block of nginx: headers, `rewrite`, `return`, `allow` and `deny`.

use gantry_model::net::Cidr;
use gantry_model::spec::{
    ComputedHeader, ConditionalRewrite, DirectResponse, HeaderTarget, IngressRule, Protections, REDIRECT_STATUSES,
    RegexScope, compile_regex, is_variable,
};

use super::super::annotations::{canonical, expand};
use super::syntax::{Directive, SnippetError};

/// Matches every path.
pub(super) const ANY_PATH: &str = "^";

/// What a block does.
#[derive(Default)]
pub(super) struct Block {
    /// The expression of its location, whose groups a `return` may use.
    pattern: Option<String>,
    /// From `proxy_set_header`.
    pub(super) proxy_headers: Vec<ComputedHeader>,
    /// From the directives that start with `more_`.
    pub(super) more_headers: Vec<ComputedHeader>,
    /// From `add_header`.
    pub(super) added_headers: Vec<ComputedHeader>,
    pub(super) hidden_headers: Vec<String>,
    pub(super) rewrites: Vec<ConditionalRewrite>,
    response: Option<DirectResponse>,
    pub(super) has_return: bool,
    /// Whether the last rewrite has no flag, so that a further one would see its result.
    pub(super) is_rewrite_open: bool,
    default_type: Option<String>,
    allow: Vec<Cidr>,
    deny: Vec<Cidr>,
    /// Whether the address list has ended with `allow all` or with `deny all`.
    admits_others: Option<bool>,
}

impl Block {
    pub(super) fn with_pattern(pattern: Option<String>) -> Self {
        Self {
            pattern,
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, directive: &Directive) -> Result<(), SnippetError> {
        match directive.words()[..] {
            // The ingress names no version, has one log, and neither buffers nor caches responses.
            [
                "server_tokens" | "log_not_found" | "access_log" | "proxy_buffering" | "proxy_cache" | "proxy_redirect",
                "off",
            ]
            | ["proxy_http_version", "1.1"]
            | ["proxy_cache_bypass", ..] => {}
            ["proxy_set_header", name, value] => self.proxy_header(directive, name, value)?,
            ["proxy_hide_header", name] => self.hidden_headers.push(name.to_string()),
            ["add_header", name, value] => self.add_header(header(directive, HeaderTarget::Success, name, value)?),
            ["add_header", name, value, "always"] => {
                self.add_header(header(directive, HeaderTarget::Response, name, value)?)
            }
            ["more_set_headers" | "more_clear_headers", _, ..] => {
                self.more_headers(directive, HeaderTarget::Response)?
            }
            ["more_set_input_headers" | "more_clear_input_headers", _, ..] => {
                self.more_headers(directive, HeaderTarget::Request)?;
                self.more_headers(directive, HeaderTarget::Authentication)?;
            }
            ["default_type", media_type] => self.default_type = Some(media_type.to_string()),
            ["rewrite" | "return", ..] if self.has_return => {}
            ["rewrite" | "return", ..] if self.is_rewrite_open => {
                return Err(directive.error("follows a rewrite without a flag: end that with last or break"));
            }
            ["rewrite", pattern, replacement] => self.rewrite(directive, pattern, replacement, "")?,
            ["rewrite", pattern, replacement, flag] => self.rewrite(directive, pattern, replacement, flag)?,
            ["return", url] if is_url(url) => self.respond(directive, "302", url)?,
            ["return", status] => self.respond(directive, status, "")?,
            ["return", status, text] => self.respond(directive, status, text)?,
            ["allow" | "deny", _] if self.admits_others.is_some() => {}
            [name @ ("allow" | "deny"), "all"] => self.admits_others = Some(name == "allow"),
            ["allow", network] => self
                .allow
                .push(network.parse::<Cidr>().map_err(|error| directive.error(error))?),
            ["deny", network] => self.deny(directive, network)?,
            _ => return Err(directive.unsupported()),
        }
        Ok(())
    }

    fn proxy_header(&mut self, directive: &Directive, name: &str, value: &str) -> Result<(), SnippetError> {
        match (name.to_ascii_lowercase().as_str(), value.to_ascii_lowercase().as_str()) {
            // The ingress does this anyway.
            ("host", "$host" | "$http_host" | "$best_http_host")
            | ("upgrade", "$http_upgrade")
            | ("connection", "" | "upgrade" | "$connection_upgrade" | "$http_connection")
            | ("x-forwarded-for", "$proxy_add_x_forwarded_for") => {}
            ("host", _) => return Err(directive.error("cannot change Host: use the annotation upstream-vhost")),
            _ => self
                .proxy_headers
                .push(header(directive, HeaderTarget::Request, name, value)?),
        }
        Ok(())
    }

    fn add_header(&mut self, mut header: ComputedHeader) {
        // A second value would compete with the default of the ingress.
        header.appends = !matches!(
            header.name.to_ascii_lowercase().as_str(),
            "content-type" | "strict-transport-security"
        );
        self.added_headers.push(header);
    }

    fn more_headers(&mut self, directive: &Directive, target: HeaderTarget) -> Result<(), SnippetError> {
        for line in directive.words().into_iter().skip(1) {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            if name.starts_with('-') || name.ends_with('*') {
                return Err(directive.error("options and wildcards are not supported: name each header"));
            }
            let value = if directive.name().contains("clear") {
                ""
            } else {
                value.trim()
            };
            self.more_headers.push(header(directive, target, name.trim(), value)?);
        }
        Ok(())
    }

    fn rewrite(
        &mut self,
        directive: &Directive,
        pattern: &str,
        replacement: &str,
        flag: &str,
    ) -> Result<(), SnippetError> {
        let status = match flag {
            "permanent" => Some(301),
            "redirect" => Some(302),
            "" | "last" | "break" => is_url(replacement).then_some(302),
            _ => return Err(directive.error("the flag must be last, break, redirect or permanent")),
        };
        self.is_rewrite_open = status.is_none() && flag.is_empty();
        self.rewrites.push(ConditionalRewrite {
            pattern: expression(directive, pattern)?,
            replacement: template(directive, replacement, true)?,
            status,
            reroutes: status.is_none() && flag != "break",
        });
        Ok(())
    }

    fn respond(&mut self, directive: &Directive, status: &str, text: &str) -> Result<(), SnippetError> {
        let status = status
            .parse::<u16>()
            .ok()
            .filter(|status| (200..600).contains(status) && *status != 444);
        let status = status.ok_or_else(|| directive.error("needs a status from 200 to 599; use 403 instead of 444"))?;
        self.has_return = true;
        if REDIRECT_STATUSES.contains(&status) {
            let has_groups = self.pattern.is_some() && self.rewrites.is_empty();
            self.rewrites.push(ConditionalRewrite {
                pattern: self.pattern.as_deref().unwrap_or(ANY_PATH).to_string(),
                replacement: template(directive, text, has_groups)? + "?",
                status: Some(status),
                reroutes: false,
            });
        } else {
            let body = expand(text, |_| None).map_err(|error| directive.error(error))?;
            self.response = Some(DirectResponse {
                status,
                body,
                content_type: None,
            });
        }
        Ok(())
    }

    /// In nginx, the first entry that contains the client decides. In a rule, `deny` always does.
    fn deny(&mut self, directive: &Directive, network: &str) -> Result<(), SnippetError> {
        let network = network.parse::<Cidr>().map_err(|error| directive.error(error))?;
        if self.allow.iter().any(|allowed| allowed.covers(&network)) {
            return Ok(());
        }
        if let Some(allowed) = self.allow.iter().find(|allowed| network.covers(allowed)) {
            return Err(directive.error(format_args!(
                "cannot have the exception {allowed}: deny the networks around it, or all"
            )));
        }
        self.deny.push(network);
        Ok(())
    }

    pub(super) fn restricts_clients(&self) -> bool {
        self.admits_others == Some(false) || !self.deny.is_empty()
    }

    pub(super) fn denies_all(&self) -> bool {
        self.admits_others == Some(false) && self.allow.is_empty()
    }

    pub(super) fn changes_headers(&self) -> bool {
        !(self.more_headers.is_empty() && self.added_headers.is_empty() && self.hidden_headers.is_empty())
    }

    /// Makes a rule do what this block does as a location of `server`.
    pub(super) fn apply(&self, server: &Self, rule: &mut IngressRule) {
        // A block inherits `add_header` only if it has none.
        let added = if self.added_headers.is_empty() {
            &server.added_headers
        } else {
            &self.added_headers
        };
        let headers = [&server.more_headers, &self.more_headers, added, &self.proxy_headers];
        rule.filters
            .computed_headers
            .extend(headers.into_iter().flatten().cloned());
        rule.filters.rewrites.clone_from(&self.rewrites);
        let media_type = self.default_type.as_deref().or(server.default_type.as_deref());
        rule.filters.respond = self.response.clone().map(|response| DirectResponse {
            content_type: Some(media_type.unwrap_or("text/html").to_string()),
            ..response
        });
        if self.has_return && self.rewrites.iter().all(|rewrite| rewrite.status.is_some()) {
            // nginx returns before it checks access, and no request reaches a backend.
            rule.protections = Protections::default().into();
        } else if self.denies_all() {
            rule.protections.deny = ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse::<Cidr>).collect();
        } else if self.restricts_clients() {
            rule.protections.deny.clone_from(&self.deny);
            if self.admits_others == Some(false) {
                rule.protections.allow.clone_from(&self.allow);
            }
        }
    }
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"]
        .iter()
        .any(|start| text.starts_with(start))
}

pub(super) fn header(
    directive: &Directive,
    target: HeaderTarget,
    name: &str,
    value: &str,
) -> Result<ComputedHeader, SnippetError> {
    // A long policy is often written on several lines.
    let lines: Vec<&str> = value.lines().map(str::trim).collect();
    Ok(ComputedHeader {
        target,
        name: name.to_string(),
        value: template(directive, lines.join(" ").trim(), false)?,
        appends: false,
    })
}

/// Converts a text with the variables of nginx.
fn template(directive: &Directive, text: &str, has_groups: bool) -> Result<String, SnippetError> {
    let converted = expand(text, |name| {
        let lower = name.to_ascii_lowercase();
        let name = match canonical(&lower) {
            "query_string" => "args",
            "req_id" => "request_id",
            other => other,
        };
        (is_variable(name) || (has_groups && name.parse::<u8>().is_ok())).then(|| format!("${{{name}}}"))
    });
    converted.map_err(|error| directive.error(error))
}

/// Checks that an expression matches here what it does in nginx, which uses PCRE on the decoded path.
pub(super) fn expression(directive: &Directive, text: &str) -> Result<String, SnippetError> {
    const DIFFERENT: [&str; 10] = ["%", "#", r"\?", r"\s", r"\x", r"\<", r"\>", "&&", "~~", "[:"];
    if let Some(part) = DIFFERENT.into_iter().find(|part| text.contains(*part)) {
        return Err(directive.error(format_args!(
            "'{part}' may match other paths than in nginx: write the path without it"
        )));
    }
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(directive.error("paths are matched while percent-encoded: use only visible ASCII characters"));
    }
    compile_regex(text, RegexScope::Anywhere).map_err(|error| directive.error(error))?;
    Ok(text.to_string())
}
