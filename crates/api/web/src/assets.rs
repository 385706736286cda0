//! Serves the files of the console below `/ui/`. They contain nothing about the cluster, so they need no credentials.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use flate2::read::GzDecoder;
use gantry_env::{Env, System};
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName,
    HeaderValue, VARY,
};
use hyper::{HeaderMap, StatusCode, Uri};

/// The path below which the console is served.
pub(crate) const BASE: &str = "/ui/";

/// The status of every page of a binary without the console.
pub(crate) const MISSING_STATUS: StatusCode = StatusCode::NOT_IMPLEMENTED;
pub(crate) const MISSING_REASON: &str = "this server was built without the web console";
pub(crate) const MISSING_HINT: &str =
    "install Node.js 26 or later and npm, run `deploy/build-console`, build Gantry again and restart the servers";

const INDEX: &str = "index.html";

/// The directory of the files whose names contain a digest of their content.
const HASHED_DIR: &str = "assets/";

/// The text in [`INDEX`] that each response replaces with its nonce.
const NONCE_PLACEHOLDER: &str = "__CSP_NONCE__";

/// The policy of every file but the page. It applies if a browser opens such a file as a document.
const FILE_POLICY: &str = "default-src 'none'; frame-ancestors 'none'";

/// The embedded files that have been decompressed, by the address of their content. Responses share them, because any client can
/// leave thousands of responses unread.
static DECOMPRESSED: Mutex<BTreeMap<usize, Bytes>> = Mutex::new(BTreeMap::new());

/// The relative path and the gzip-compressed content of each file. Empty in a binary without the console.
pub type Files = &'static [(&'static str, &'static [u8])];

/// Where the files come from.
#[derive(Debug, Clone)]
pub enum Assets {
    /// The binary.
    Embedded(Files),
    /// A directory that is read on every request, for developing the console.
    Directory(PathBuf),
}

/// Returns the routes of the files, and the redirects that lead to them.
pub fn pages(assets: Assets) -> Router {
    routes(get(serve).with_state(assets))
}

/// Like [`pages`], with another source of the files.
pub(crate) fn routes(files: MethodRouter) -> Router {
    let root = |headers: HeaderMap| async move {
        match lists(&headers, ACCEPT, "text/html") {
            true => Redirect::temporary(BASE).into_response(),
            false => StatusCode::NOT_FOUND.into_response(),
        }
    };
    Router::new()
        .route("/", get(root))
        .route("/ui", get(|| async { Redirect::temporary(BASE) }))
        .route(BASE, files.clone())
        .route("/ui/{*path}", files)
}

async fn serve(State(assets): State<Assets>, uri: Uri, headers: HeaderMap) -> Response {
    let path = uri.path().strip_prefix(BASE).unwrap_or_default();
    let is_compressed = matches!(assets, Assets::Embedded(_)) && lists(&headers, ACCEPT_ENCODING, "gzip");
    let content = match path {
        "" | INDEX => None,
        _ if is_compressed => assets.stored(path).await,
        _ => assets.plain(path).await,
    };
    let mut response = match content {
        Some(content) => file(path, content),
        None if path.starts_with(HASHED_DIR) => return StatusCode::NOT_FOUND.into_response(),
        // Every other path is a view, which the page selects itself.
        None => return page(assets.plain(INDEX).await),
    };
    if is_compressed {
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, gzip);
    }
    response
}

impl Assets {
    /// Returns a file as it is stored.
    async fn stored(&self, path: &str) -> Option<Bytes> {
        match self {
            Self::Embedded(files) => {
                let found = files.iter().find(|(name, _)| *name == path);
                found.map(|&(_, content)| Bytes::from_static(content))
            }
            Self::Directory(_) if path.split('/').any(|part| part.is_empty() || part.starts_with('.')) => None,
            Self::Directory(dir) => tokio::fs::read(dir.join(path)).await.ok().map(Bytes::from),
        }
    }

    /// Returns a file without compression.
    async fn plain(&self, path: &str) -> Option<Bytes> {
        let stored = self.stored(path).await?;
        if matches!(self, Self::Directory(_)) {
            return Some(stored);
        }
        let mut decompressed = DECOMPRESSED.lock().unwrap_or_else(PoisonError::into_inner);
        let address = stored.as_ptr().addr();
        if let Some(plain) = decompressed.get(&address) {
            return Some(plain.clone());
        }
        let mut plain = Vec::new();
        GzDecoder::new(&stored[..]).read_to_end(&mut plain).ok()?;
        Some(decompressed.entry(address).or_insert(plain.into()).clone())
    }
}

fn file(path: &str, content: Bytes) -> Response {
    let caching = match path.starts_with(HASHED_DIR) {
        true => "public, max-age=31536000, immutable",
        false => "no-cache",
    };
    let headers = [
        (CONTENT_TYPE, content_type(path)),
        (CACHE_CONTROL, caching),
        (VARY, "accept-encoding"),
        (CONTENT_SECURITY_POLICY, FILE_POLICY),
    ];
    (headers, content).into_response()
}

/// Returns the page with a new nonce. The nonce permits only styles, which the terminal and the editor generate.
fn page(index: Option<Bytes>) -> Response {
    let Some(index) = index else {
        let text = format!("error: {MISSING_REASON}\nhint: {MISSING_HINT}\n");
        return (MISSING_STATUS, [(CONTENT_SECURITY_POLICY, FILE_POLICY)], text).into_response();
    };
    let nonce = format!("{:016x}{:016x}", System.random_u64(), System.random_u64());
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self' data:; \
         font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, policy.as_str()),
    ];
    let html = String::from_utf8_lossy(&index).replace(NONCE_PLACEHOLDER, &nonce);
    (headers, html).into_response()
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next().unwrap_or_default() {
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

/// Returns whether a header such as `Accept` lists a value with a weight above 0.
fn lists(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    let text = headers.get(name).and_then(|value| value.to_str().ok());
    text.unwrap_or_default().split(',').any(|entry| {
        let (value, parameter) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = parameter.trim().strip_prefix("q=");
        value.trim() == wanted && weight.is_none_or(|weight| !weight.trim_matches(['0', '.']).is_empty())
    })
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;
    use http_body_util::BodyExt;

    use super::*;

    fn compressed(text: &str) -> &'static [u8] {
        let mut encoder = GzEncoder::new(text.as_bytes(), Compression::fast());
        let mut bytes = Vec::new();
        encoder.read_to_end(&mut bytes).unwrap();
        bytes.leak()
    }

    fn console() -> Assets {
        let files = vec![(INDEX, compressed(NONCE_PLACEHOLDER)), ("assets/a.js", compressed("1"))];
        Assets::Embedded(files.leak())
    }

    async fn fetch(assets: Assets, path: &'static str, encoding: &'static str) -> (StatusCode, HeaderMap, Bytes) {
        let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(encoding))]);
        let (head, body) = serve(State(assets), Uri::from_static(path), headers).await.into_parts();
        (head.status, head.headers, body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn every_view_gets_the_page_with_its_own_nonce() {
        let mut nonces = std::collections::BTreeSet::new();
        for path in ["/ui/", "/ui/index.html", "/ui/nodes/a.example.js"] {
            let (_, headers, nonce) = fetch(console(), path, "gzip").await;
            let policy = headers[CONTENT_SECURITY_POLICY].to_str().unwrap();
            assert!(policy.contains(&format!("'nonce-{}'", String::from_utf8_lossy(&nonce))));
            assert!(nonces.insert(nonce));
        }
        assert_eq!(fetch(console(), "/ui/assets/b.js", "").await.0, StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn a_file_is_compressed_only_for_a_client_that_accepts_it() {
        let (_, headers, body) = fetch(console(), "/ui/assets/a.js", "br, gzip;q=0.5").await;
        assert_eq!(headers[CONTENT_ENCODING], "gzip");
        assert_eq!(body, compressed("1"));
        for encoding in ["", "gzip;q=0.0"] {
            let (_, headers, body) = fetch(console(), "/ui/assets/a.js", encoding).await;
            assert!(!headers.contains_key(CONTENT_ENCODING));
            assert_eq!(body, "1");
        }
    }

    #[tokio::test]
    async fn responses_share_one_decompressed_copy() {
        let assets = console();
        let first = assets.plain("assets/a.js").await;
        let second = assets.plain("assets/a.js").await;
        assert_eq!(first.as_ref().unwrap().as_ptr(), second.as_ref().unwrap().as_ptr());
    }

    #[tokio::test]
    async fn a_binary_without_the_console_names_the_remedy() {
        let (status, _, body) = fetch(Assets::Embedded(&[]), "/ui/", "").await;
        assert_eq!(status, MISSING_STATUS);
        assert!(String::from_utf8_lossy(&body).contains("deploy/build-console"));
    }

    #[tokio::test]
    async fn no_path_leaves_the_directory() {
        let assets = Assets::Directory(concat!(env!("CARGO_MANIFEST_DIR"), "/src").into());
        assert!(assets.stored("lib.rs").await.is_some());
        for path in ["../Cargo.toml", "/etc/passwd"] {
            assert_eq!(assets.stored(path).await, None, "{path}");
        }
    }
}
