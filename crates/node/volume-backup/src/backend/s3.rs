//! A repository in an S3 bucket. Every request is idempotent, has a timeout, and is retried after a transient failure.

use std::io;
use std::ops::Range;
use std::time::Duration;

use data_encoding::BASE64;
use gantry_dialer::{ConnectError, Dialer, FetchError, Fetcher, Target, TlsSettings};
use gantry_env::{Backoff, System};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::http;
use instant_xml::FromXml;
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{S3Action, UrlStyle};
use tokio::runtime::Runtime;

use super::{Backend, FILE_BYTES_MAX, Name, Section};
use crate::id::Id;
use crate::{Credentials, Error, Location, Result};

const DEFAULT_REGION: &str = "us-east-1";

/// How long a signed URL is valid. It is the clock skew that S3 allows, and each attempt gets a new one.
const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);

const ATTEMPTS_MAX: u32 = 6;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A request may take this long, plus the time for its known size at the lowest rate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;

/// Ends a listing that a faulty server continues forever. A page has up to 1,000 files.
const PAGES_MAX: usize = 10_000;

/// Maximum size of a response that is no file. A page of 1,000 keys with S3's maximum of 1,024 bytes has less than half of this.
const PAGE_BYTES_MAX: u64 = 4 << 20;

/// Returns how many files of a section are listed at most. The server may be an editor's, and each file takes 40 bytes of memory.
const fn files_max(section: Section) -> usize {
    match section {
        Section::Keys | Section::Locks => 10_000,
        Section::Snapshots | Section::Index => 200_000,
        Section::Packs => PAGES_MAX * 1000,
    }
}

pub struct Bucket {
    client: Fetcher,
    /// Runs the requests on the threads that send them. `None` once the bucket is dropped.
    runtime: Option<Runtime>,
    api: rusty_s3::Bucket,
    credentials: rusty_s3::Credentials,
    location: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

#[derive(Default)]
struct Request<'a> {
    /// `None` for the bucket itself.
    file: Option<Name>,
    range: Option<Range<u64>>,
    body: &'a [u8],
    /// The statuses that are not errors, besides 2xx.
    accepted: &'a [u16],
}

/// The body of an error response.
#[derive(FromXml)]
#[xml(rename = "Error", rename_all = "PascalCase")]
struct Rejection {
    code: Option<String>,
    message: Option<String>,
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // An ordinary drop blocks, and therefore panics in asynchronous code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Bucket {
    pub fn new(
        location: &Location,
        [endpoint, name, prefix]: [&str; 3],
        credentials: &Credentials,
        dialer: &Dialer,
    ) -> Result<Self> {
        let present = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
        let missing = |name| Error::MissingCredential {
            location: location.to_string(),
            name,
        };
        let key = present(&credentials.access_key_id).ok_or_else(|| missing("access key ID"))?;
        let secret = present(&credentials.secret_access_key).ok_or_else(|| missing("secret access key"))?;
        let region = present(&credentials.region).unwrap_or_else(|| DEFAULT_REGION.into());
        let url = endpoint.parse().ok();
        let api = url.and_then(|url| rusty_s3::Bucket::new(url, UrlStyle::Path, name.to_string(), region).ok());
        let invalid = || Error::Invalid {
            what: "S3 endpoint",
            value: endpoint.into(),
            expected: "a host name or address, and an optional port",
        };
        let uri = endpoint.parse::<http::Uri>().map_err(|_| invalid())?;
        Target::of(&uri).map_err(|_| invalid())?;
        let api = api.ok_or_else(invalid)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self {
            client: Fetcher::new(dialer.clone(), TlsSettings::default(), CONNECT_TIMEOUT),
            runtime: Some(runtime.map_err(|error| Error::Unreachable {
                location: location.to_string(),
                reason: error.to_string(),
            })?),
            api,
            credentials: rusty_s3::Credentials::new(key, secret),
            location: location.to_string(),
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
        })
    }

    fn key(&self, name: Name) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the status and the body of the response.
    fn send<'a, A: S3Action<'a>>(&self, mut action: A, request: &Request<'_>) -> Result<(u16, Vec<u8>)> {
        let headers = action.headers_mut().clone();
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            let last = backoff.failures() + 1 >= ATTEMPTS_MAX;
            let url = action.sign_with_time(SIGNATURE_LIFETIME, &crate::now());
            let mut builder = http::Request::builder().method(A::METHOD.to_str()).uri(url.as_str());
            for (name, value) in headers.iter() {
                builder = builder.header(name, value);
            }
            match self.attempt(builder, request) {
                Ok((status, body)) if status / 100 == 2 || request.accepted.contains(&status) => {
                    return Ok((status, body));
                }
                Ok((status, body)) if last || !matches!(status, 408 | 409 | 429 | 500..) => {
                    return Err(self.rejection(request.file, status, &body));
                }
                Err(FetchError::Connect(error @ ConnectError::Refused(_))) => {
                    return Err(Error::Refused {
                        location: self.location.clone(),
                        reason: error.to_string(),
                    });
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

    fn attempt(
        &self,
        mut builder: http::request::Builder,
        request: &Request<'_>,
    ) -> std::result::Result<(u16, Vec<u8>), FetchError> {
        let body = request.body;
        if let Some(range) = &request.range {
            builder = builder.header(
                "range",
                format!("bytes={}-{}", range.start, range.end.saturating_sub(1)),
            );
        }
        let range_bytes = request.range.as_ref().map_or(0, |range| range.end - range.start);
        let timeout = REQUEST_TIMEOUT + Duration::from_secs((range_bytes + body.len() as u64) / BYTES_PER_SECOND_MIN);
        let bytes_max = match request.file {
            Some(_) => FILE_BYTES_MAX.max(range_bytes),
            None => PAGE_BYTES_MAX,
        };
        // S3 requires the header also for an empty body.
        if builder.method_ref() == Some(&http::Method::PUT) {
            builder = builder.header("content-length", body.len());
        }
        let builder = builder.header("user-agent", "gantry");
        let request = builder.body(Bytes::copy_from_slice(body)).map_err(io::Error::other)?;
        let exchange = self.exchange(request, bytes_max);
        let runtime = self.runtime.as_ref().expect("only `drop` takes the runtime");
        let finished = runtime.block_on(async { tokio::time::timeout(timeout, exchange).await });
        finished.map_err(|_| io::Error::other(format!("timed out after {} s", timeout.as_secs())))?
    }

    /// Returns the status, and at most `bytes_max` of the body.
    async fn exchange(
        &self,
        request: http::Request<Bytes>,
        bytes_max: u64,
    ) -> std::result::Result<(u16, Vec<u8>), FetchError> {
        let request = request.map(|body| Full::new(body).map_err(io::Error::other));
        let mut response = self.client.send(request).await?;
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut content = Vec::new();
        while content.len() < bytes_max
            && let Some(chunk) = response.body_mut().chunk().await?
        {
            content.extend_from_slice(&chunk);
        }
        content.truncate(bytes_max);
        Ok((response.status().as_u16(), content))
    }

    fn rejection(&self, file: Option<Name>, status: u16, body: &[u8]) -> Error {
        let rejection = instant_xml::from_str::<Rejection>(&String::from_utf8_lossy(body));
        let mut reason = format!("status {status}");
        for text in rejection
            .into_iter()
            .flat_map(|rejection| [rejection.code, rejection.message])
            .flatten()
        {
            reason.push_str(": ");
            reason.extend(text.chars().filter(|c| !c.is_control()).take(200));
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
            accepted: &[403, 404],
            ..Request::default()
        };
        if self.send(self.api.head_bucket(Some(&self.credentials)), &probe)?.0 != 404 {
            return Ok(());
        }
        let action = self.api.create_bucket(&self.credentials);
        let body = action
            .body()
            .map_err(|error| self.failure(None, format!("invalid region: {error}")))?;
        let create = Request {
            body: body.as_bytes(),
            accepted: &[409],
            ..Request::default()
        };
        self.send(action, &create).map(drop)
    }

    fn read(&self, name: Name, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let key = self.key(name);
        let request = Request {
            file: Some(name),
            range,
            accepted: &[404, 416],
            ..Request::default()
        };
        let action = self.api.get_object(Some(&self.credentials), &key);
        Ok(match self.send(action, &request)? {
            (404, _) => None,
            (416, _) => Some(Vec::new()),
            (_, content) => Some(content),
        })
    }

    fn write(&self, name: Name, body: &[u8]) -> Result<()> {
        let key = self.key(name);
        let mut action = self.api.put_object(Some(&self.credentials), &key);
        // A signed URL does not cover the body, so the server gets its checksum separately.
        let checksum = BASE64.encode(&Id::of(body).0);
        action.headers_mut().insert("x-amz-checksum-sha256", checksum);
        if name == Name::Config {
            action.headers_mut().insert("if-none-match", "*");
        }
        let request = Request {
            file: Some(name),
            body,
            accepted: if name == Name::Config { &[412] } else { &[] },
            range: None,
        };
        self.send(action, &request).map(drop)
    }

    fn delete(&self, name: Name) -> Result<()> {
        let key = self.key(name);
        let request = Request {
            file: Some(name),
            accepted: &[404],
            ..Request::default()
        };
        let action = self.api.delete_object(Some(&self.credentials), &key);
        self.send(action, &request).map(drop)
    }

    fn list(&self, section: Section) -> Result<Vec<(Id, u64)>> {
        let prefix = format!("{}{}/", self.prefix, section.directory());
        // Deeper keys belong to another repository whose prefix extends this one.
        let depth = prefix.matches('/').count() + usize::from(section == Section::Packs);
        let mut token = None::<String>;
        let mut files = Vec::new();
        for _ in 0..PAGES_MAX {
            let mut action = self.api.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix.as_str());
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            let (_, page) = self.send(action, &Request::default())?;
            let page = parse_page(&page).map_err(|reason| self.failure(None, format!("listing {prefix}: {reason}")))?;
            let own = page
                .contents
                .iter()
                .filter(|entry| entry.key.matches('/').count() == depth);
            files.extend(
                own.filter_map(|entry| Some((Id::parse(entry.key.rsplit('/').next()?)?, entry.size.unwrap_or(0)))),
            );
            let limit = files_max(section);
            if files.len() > limit {
                let reason = format!("{prefix} has more than {limit} files: prune the repository, or use another");
                return Err(self.failure(None, reason));
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(files);
            }
        }
        Err(self.failure(None, format!("the listing of {prefix} is incomplete")))
    }
}

/// Why a page of a listing is not usable.
#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error("the response is incomplete")]
    Incomplete,
    #[error(transparent)]
    Malformed(#[from] instant_xml::Error),
}

/// Pruning deletes the data of a snapshot that is not listed, so a page that was cut off must not pass for a short one.
fn parse_page(page: &[u8]) -> std::result::Result<ListObjectsV2Response, PageError> {
    let page = String::from_utf8_lossy(page);
    if !page.trim_end().ends_with("</ListBucketResult>") {
        return Err(PageError::Incomplete);
    }
    Ok(ListObjectsV2::parse_response(&page)?)
}
