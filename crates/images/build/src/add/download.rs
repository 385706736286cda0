//! URL downloads for `ADD`, stored in the builder's content store.
//!
//! Files with an `ETag` or `Last-Modified` header are revalidated with a conditional request (RFC 9110, section 13).

use std::fs::File;
use std::io;
use std::sync::Arc;

use gantry_dialer::{Dialer, FetchBody};
use gantry_dockerfile::redact_credentials;
use gantry_model::Digest;
use gantry_model::build::BuildRequest;
use gantry_registry_client::Downloader;
use hyper::body::Bytes;
use hyper::{Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::ENTITLEMENT_HINT;
use crate::builder::Builder;
use crate::cache::CachedDownload;
use crate::cancel::Cancel;
use crate::contents::Contents;
use crate::error::{BuildError, Result};

/// A downloaded file.
#[derive(Debug)]
pub(crate) struct Download {
    pub(crate) digest: Digest,
    /// Modification time in seconds since the epoch; 0 if the server did not send one.
    pub(crate) modified: i64,
    contents: Arc<Contents>,
}

impl Download {
    pub(crate) fn open(&self) -> Result<File> {
        self.contents.open_content(self.digest)
    }
}

impl CachedDownload {
    fn of(response: &Response<FetchBody>, digest: Digest, size: u64) -> Self {
        let header = |name: &str| Some(response.headers().get(name)?.to_str().ok()?.to_string());
        Self {
            etag: header("etag"),
            last_modified: header("last-modified"),
            digest,
            size,
        }
    }

    const fn is_conditional(&self) -> bool {
        self.etag.is_some() || self.last_modified.is_some()
    }

    fn download(&self, contents: &Arc<Contents>) -> Download {
        let modified = self.last_modified.as_deref();
        let modified = modified.and_then(|text| httpdate::parse_http_date(text).ok());
        let modified = modified.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        Download {
            digest: self.digest,
            modified: modified.map_or(0, |time| i64::try_from(time.as_secs()).unwrap_or(0)),
            contents: Arc::clone(contents),
        }
    }
}

/// Downloads a file for a build. With `no_cache` the request is unconditional.
pub(crate) fn fetch(url: &str, request: &BuildRequest, builder: &Builder, cancel: &Cancel) -> Result<Download> {
    let contents = builder.contents(request);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(BuildError::io("start", "the download"))?;
    let cached = builder.cache.download(url).filter(|cached| {
        // Opening the file marks it as used, which protects it from eviction.
        !request.spec.no_cache
            && contents.has(cached.digest, cached.size)
            && contents.open_content(cached.digest).is_ok()
    });
    runtime.block_on(async {
        let mut response = get(url, cached.as_ref(), super::dialer(builder, request), cancel).await?;
        if let Some(cached) = cached.filter(|_| response.status() == StatusCode::NOT_MODIFIED) {
            return Ok(cached.download(&contents));
        }
        let (digest, size) = receive(url, &mut response, &contents, builder, cancel).await?;
        let cached = CachedDownload::of(&response, digest, size);
        if cached.is_conditional() {
            builder.cache.insert_download(url, &cached)?;
        }
        Ok(cached.download(&contents))
    })
}

fn failed(url: &str, reason: impl std::fmt::Display) -> BuildError {
    BuildError::Tool {
        tool: "download",
        what: redact_credentials(url),
        reason: reason.to_string(),
    }
}

async fn get(
    url: &str,
    cached: Option<&CachedDownload>,
    dialer: Dialer,
    cancel: &Cancel,
) -> Result<Response<FetchBody>> {
    let mut headers = Vec::new();
    if let Some(cached) = cached {
        headers.extend(cached.etag.as_deref().map(|etag| ("if-none-match", etag)));
        headers.extend(cached.last_modified.as_deref().map(|time| ("if-modified-since", time)));
    }
    let downloader = Downloader::new(dialer);
    let response = downloader.get(url, &headers, || cancel.is_set()).await;
    cancel.check()?;
    let response = response.map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => failed(url, format!("{error}; {ENTITLEMENT_HINT}")),
        _ => failed(url, error),
    })?;
    match response.status() {
        StatusCode::OK => Ok(response),
        StatusCode::NOT_MODIFIED if cached.is_some() => Ok(response),
        status => Err(failed(url, format!("server returned {status}"))),
    }
}

/// Returns the next chunk of the body, or `None` at the end.
async fn next(url: &str, response: &mut Response<FetchBody>) -> Result<Option<Bytes>> {
    Downloader::next_chunk(response)
        .await
        .map_err(|error| failed(url, error))
}

/// Stores the response body. The file is renamed at the end, once its digest is known.
async fn receive(
    url: &str,
    response: &mut Response<FetchBody>,
    contents: &Contents,
    builder: &Builder,
    cancel: &Cancel,
) -> Result<(Digest, u64)> {
    let mut incoming = contents.receive_unknown(&*builder.config.env)?;
    let mut hasher = Sha256::new();
    let mut size = 0;
    loop {
        cancel.check()?;
        let Some(data) = next(url, response).await? else { break };
        hasher.update(&data);
        size += data.len() as u64;
        incoming.write(&data)?;
    }
    let digest = Digest::from_bytes(hasher.finalize().into());
    incoming.finish_as(digest, contents)?;
    Ok((digest, size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_dialer::{AddressPolicy, Proxies};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn proxied(proxy: &str) -> Dialer {
        Dialer::restricted(|| Some(AddressPolicy::default())).with_proxies(Proxies::new(Some(proxy), None, None))
    }

    #[tokio::test]
    async fn proxy_receives_the_absolute_url() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let proxy = listener.local_addr().expect("local address").to_string();
        let server = tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.expect("a client");
            let mut asked = vec![0; 1024];
            let length = client.read(&mut asked).await.expect("a request");
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
            client.write_all(answer).await.expect("write response");
            String::from_utf8_lossy(&asked[..length]).into_owned()
        });
        let cancel = Cancel::new().expect("a pipe");
        let url = "http://files.invalid/tool.tgz?x=1#part";
        let mut response = get(url, None, proxied(&proxy), &cancel).await.expect("proxy responds");
        assert_eq!(
            next(url, &mut response).await.expect("read").as_deref(),
            Some(&b"hi"[..])
        );
        let asked = server.await.expect("no panic");
        assert!(
            asked.starts_with("GET http://files.invalid/tool.tgz?x=1 HTTP/1.1\r\n"),
            "{asked}"
        );
    }

    #[tokio::test]
    async fn credentials_reach_only_their_origin_and_no_error() {
        // A proxy sees the requests to both origins.
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let proxy = listener.local_addr().expect("local address").to_string();
        let server = tokio::spawn(async move {
            let mut requests = Vec::new();
            for head in [
                "302 Found\r\nlocation: http://files.invalid/b",
                "302 Found\r\nlocation: http://files.invalid:81/c",
                "404 Not Found",
            ] {
                let (mut client, _) = listener.accept().await.expect("a client");
                let mut request = vec![0; 1024];
                let length = client.read(&mut request).await.expect("a request");
                requests.push(String::from_utf8_lossy(&request[..length]).into_owned());
                let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                client.write_all(response.as_bytes()).await.expect("write response");
            }
            requests
        });
        let cancel = Cancel::new().expect("a pipe");
        let url = "http://user:s%65cret@files.invalid/a";
        let result = get(url, None, proxied(&proxy), &cancel).await;
        let error = result.expect_err("the file is missing").to_string();
        assert!(error.contains("404") && !error.contains("cret"), "{error}");
        let requests = server.await.expect("no panic");
        assert!(requests[0].starts_with("GET http://files.invalid/a "), "{requests:?}");
        let is_authorized = |request: &String| request.contains("Basic dXNlcjpzZWNyZXQ=");
        assert!(
            requests.iter().map(is_authorized).eq([true, true, false]),
            "{requests:?}"
        );
    }
}
