//! A repository in an S3 bucket. Every request is idempotent, has a timeout, and is retried after a transient failure.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Backoff, System};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, http};

use super::signature::{DEFAULT_REGION, Message, Signer};
use super::{Backend, FILE_BYTES_MAX, Name, Section};
use crate::id::Id;
use crate::{Error, Location, Result, store};

const ATTEMPTS_MAX: u32 = 6;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A request may take this long, plus the time for its known size at the lowest rate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;

/// Ends a listing that a faulty server continues forever. A page has up to 1,000 files.
const PAGES_MAX: usize = 10_000;

const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');

pub struct Bucket {
    agent: Agent,
    signer: Signer,
    location: String,
    endpoint: String,
    name: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

#[derive(Default)]
struct Request<'a> {
    method: http::Method,
    /// `None` for the bucket itself.
    file: Option<Name>,
    query: &'a str,
    range: Option<Range<u64>>,
    body: &'a [u8],
    /// The statuses that are not errors, besides 2xx.
    accepted: &'a [u16],
}

impl Bucket {
    pub fn new(location: &Location, [endpoint, name, prefix]: [&str; 3], signer: Signer) -> Self {
        let roots = if endpoint.starts_with("https:") {
            rustls_native_certs::load_native_certs().certs
        } else {
            Vec::new()
        };
        let roots = roots.iter().map(|root| Certificate::from_der(root).to_owned());
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .root_certs(RootCerts::Specific(Arc::new(roots.collect())));
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT));
        Self {
            agent: config.build().new_agent(),
            signer,
            location: location.to_string(),
            endpoint: endpoint.into(),
            name: name.into(),
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
        }
    }

    /// Returns the status and the body of the response.
    fn send(&self, request: &Request<'_>) -> Result<(u16, Vec<u8>)> {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            let last = backoff.failures() + 1 >= ATTEMPTS_MAX;
            match self.attempt(request) {
                Ok((status, body)) if status / 100 == 2 || request.accepted.contains(&status) => {
                    return Ok((status, body));
                }
                Ok((status, body)) if last || !matches!(status, 408 | 409 | 429 | 500..) => {
                    return Err(self.rejection(request.file, status, &body));
                }
                Err(error) if last => {
                    return Err(Error::Unreachable {
                        location: self.location.clone(),
                        reason: error.to_string(),
                    });
                }
                Ok(_) | Err(_) => std::thread::sleep(backoff.next_delay(&System)),
            }
        }
    }

    fn attempt(&self, request: &Request<'_>) -> std::result::Result<(u16, Vec<u8>), ureq::Error> {
        let key = request
            .file
            .map(|file| format!("/{}{file}", self.prefix))
            .unwrap_or_default();
        let path = format!("/{}{}", self.name, utf8_percent_encode(&key, ESCAPED_IN_PATH));
        let host = self.endpoint.rsplit('/').next().unwrap_or_default();
        let (query, body) = (request.query, request.body);
        let uri = format!(
            "{}{path}{}{query}",
            self.endpoint,
            if query.is_empty() { "" } else { "?" }
        );
        let mut builder = http::Request::builder().method(&request.method).uri(uri);
        let message = Message {
            method: request.method.as_str(),
            host,
            path: &path,
            query,
            body,
        };
        for (name, value) in self.signer.headers(&message, store::now()) {
            builder = builder.header(name, value);
        }
        if let Some(range) = &request.range {
            builder = builder.header(
                "range",
                format!("bytes={}-{}", range.start, range.end.saturating_sub(1)),
            );
        }
        let range_bytes = request.range.as_ref().map_or(0, |range| range.end - range.start);
        let timeout = REQUEST_TIMEOUT + Duration::from_secs((range_bytes + body.len() as u64) / BYTES_PER_SECOND_MIN);
        let response = match (request.method == http::Method::PUT, request.file) {
            (true, Some(Name::Config)) => self.run(builder.header("if-none-match", "*").body(body)?, timeout),
            (true, _) => self.run(builder.body(body)?, timeout),
            (false, _) => self.run(builder.body(())?, timeout),
        }?;
        let (status, mut content) = (response.status().as_u16(), Vec::new());
        response
            .into_body()
            .into_reader()
            .take(FILE_BYTES_MAX.max(range_bytes))
            .read_to_end(&mut content)?;
        Ok((status, content))
    }

    fn run(
        &self,
        request: http::Request<impl ureq::AsSendBody>,
        timeout: Duration,
    ) -> std::result::Result<http::Response<ureq::Body>, ureq::Error> {
        self.agent.run(
            self.agent
                .configure_request(request)
                .timeout_global(Some(timeout))
                .build(),
        )
    }

    fn rejection(&self, file: Option<Name>, status: u16, body: &[u8]) -> Error {
        let body = String::from_utf8_lossy(body);
        let mut reason = format!("status {status}");
        for text in ["Code", "Message"]
            .into_iter()
            .filter_map(|tag| elements(&body, tag).next())
        {
            reason.push_str(": ");
            reason.extend(unescape(text).chars().filter(|c| !c.is_control()).take(200));
        }
        match status {
            401 | 403 => Error::Denied {
                location: self.location.clone(),
                reason,
            },
            _ => self.failure(file, reason),
        }
    }

    fn failure(&self, file: Option<Name>, reason: String) -> Error {
        let object = file.map_or("the bucket".into(), |file| file.to_string());
        Error::Request {
            location: self.location.clone(),
            object,
            reason,
        }
    }
}

impl Backend for Bucket {
    fn prepare(&self) -> Result<()> {
        let probe = Request {
            method: http::Method::HEAD,
            accepted: &[403, 404],
            ..Request::default()
        };
        if self.send(&probe)?.0 != 404 {
            return Ok(());
        }
        let body = match self.signer.region.as_str() {
            DEFAULT_REGION => String::new(),
            region => format!(
                "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
            ),
        };
        let create = Request {
            method: http::Method::PUT,
            body: body.as_bytes(),
            accepted: &[409],
            ..Request::default()
        };
        self.send(&create).map(drop)
    }

    fn read(&self, name: Name, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let request = Request {
            file: Some(name),
            range,
            accepted: &[404, 416],
            ..Request::default()
        };
        Ok(match self.send(&request)? {
            (404, _) => None,
            (416, _) => Some(Vec::new()),
            (_, content) => Some(content),
        })
    }

    fn write(&self, name: Name, body: &[u8]) -> Result<()> {
        let accepted: &[u16] = if name == Name::Config { &[412] } else { &[] };
        self.send(&Request {
            method: http::Method::PUT,
            file: Some(name),
            body,
            accepted,
            ..Request::default()
        })
        .map(drop)
    }

    fn delete(&self, name: Name) -> Result<()> {
        self.send(&Request {
            method: http::Method::DELETE,
            file: Some(name),
            accepted: &[404],
            ..Request::default()
        })
        .map(drop)
    }

    fn list(&self, section: Section) -> Result<Vec<(Id, u64)>> {
        let prefix = format!("{}{}/", self.prefix, section.directory());
        // Deeper keys belong to another repository whose prefix extends this one.
        let depth = prefix.matches('/').count() + usize::from(section == Section::Packs);
        let first = format!("list-type=2&prefix={}", utf8_percent_encode(&prefix, ESCAPED_IN_QUERY));
        let (mut query, mut files) = (first.clone(), Vec::new());
        for _ in 0..PAGES_MAX {
            let (_, page) = self.send(&Request {
                query: &query,
                ..Request::default()
            })?;
            let page = String::from_utf8_lossy(&page);
            files.extend(elements(&page, "Contents").filter_map(|entry| {
                let key = elements(entry, "Key")
                    .next()
                    .filter(|key| key.matches('/').count() == depth)?;
                let size = elements(entry, "Size").next().and_then(|size| size.parse().ok());
                Some((Id::parse(key.rsplit('/').next()?)?, size.unwrap_or(0)))
            }));
            let token = elements(&page, "NextContinuationToken").next().map(unescape);
            match (elements(&page, "IsTruncated").next(), token) {
                (Some("false"), _) if page.contains("</ListBucketResult>") => return Ok(files),
                (Some("true"), Some(token)) => {
                    query = format!(
                        "continuation-token={}&{first}",
                        utf8_percent_encode(&token, ESCAPED_IN_QUERY)
                    );
                }
                _ => break,
            }
        }
        Err(self.failure(None, format!("the listing of {prefix} is incomplete")))
    }
}

/// Returns the content of each element with this tag. The elements that are read have no attributes and do not nest.
fn elements<'a>(xml: &'a str, tag: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let (open, close, mut rest) = (format!("<{tag}>"), format!("</{tag}>"), xml);
    std::iter::from_fn(move || {
        let (content, after) = rest.split_once(&open)?.1.split_once(&close)?;
        rest = after;
        Some(content)
    })
}

fn unescape(text: &str) -> String {
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    entities
        .iter()
        .fold(text.into(), |text, (entity, character)| text.replace(entity, character))
}
