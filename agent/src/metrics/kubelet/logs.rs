//! `/logs/`: the files and directories of the node's `/var/log`.
//!
//! **Invariant:** neither a path nor a symlink leads out of that directory, and no device or pipe is opened.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use gantry_sys::path::{open_subpath, proc_path};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, LOCATION};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use crate::host::blocking;

const ROOT: &str = "/var/log";

/// The characters of a name that a link escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_').remove(b'/');

/// The most entries that the listing of a directory has.
const ENTRIES_MAX: usize = 10_000;

/// The size of the parts in which a file is read, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Returns a file, or the listing of a directory.
pub(super) async fn serve(request: Request) -> Response {
    let path = request.uri().path().to_string();
    let result = blocking(move || respond(Path::new(ROOT), &path)).await;
    result.unwrap_or_else(|error| {
        let code = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NOT_FOUND,
            io::ErrorKind::CrossesDevices => {
                return (StatusCode::FORBIDDEN, format!("the path leads out of {ROOT}\n")).into_response();
            }
            io::ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (code, format!("failed to read the path in {ROOT}: {error}\n")).into_response()
    })
}

/// `url_path` starts with `/logs`.
fn respond(root: &Path, url_path: &str) -> io::Result<Response> {
    let mut relative = b"./".to_vec();
    relative.extend(percent_decode_str(url_path.strip_prefix("/logs").unwrap_or_default()));
    let opened = File::from(open_subpath(root, Path::new(OsStr::from_bytes(&relative)))?);
    let metadata = opened.metadata()?;
    if metadata.is_file() {
        // A log may grow as fast as it is read.
        let file = tokio::fs::File::from_std(File::open(proc_path(&opened))?).take(metadata.len());
        let body = Body::from_stream(ReaderStream::with_capacity(file, CHUNK_BYTES));
        return Ok(([(CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response());
    }
    if !metadata.is_dir() {
        let reason = "it is neither a file nor a directory";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    if let Some((_, name)) = url_path.rsplit_once('/').filter(|(_, name)| !name.is_empty()) {
        return Ok((StatusCode::MOVED_PERMANENTLY, [(LOCATION, format!("./{name}/"))]).into_response());
    }
    Ok((
        [(CONTENT_TYPE, "text/html; charset=utf-8")],
        listing(&proc_path(&opened))?,
    )
        .into_response())
}

fn listing(directory: &Path) -> io::Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)?.take(ENTRIES_MAX) {
        let entry = entry?;
        let suffix = if entry.file_type()?.is_dir() { "/" } else { "" };
        names.push(format!("{}{suffix}", entry.file_name().to_string_lossy()));
    }
    names.sort();
    let mut page = "<pre>\n".to_string();
    for name in &names {
        let text = name.replace('&', "&amp;").replace('<', "&lt;");
        let _ = writeln!(page, "<a href=\"{}\">{text}</a>", utf8_percent_encode(name, ESCAPED));
    }
    if names.len() == ENTRIES_MAX {
        page.push_str("further entries are omitted\n");
    }
    page.push_str("</pre>\n");
    Ok(page)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn only_what_is_below_the_directory_is_served() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("log");
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(root.join("pods/<a>.log"), "line").unwrap();
        fs::write(parent.path().join("key"), "secret").unwrap();
        symlink("../key", root.join("relative")).unwrap();
        symlink(parent.path().join("key"), root.join("absolute")).unwrap();
        let page = "<pre>\n<a href=\"%3Ca%3E.log\">&lt;a>.log</a>\n</pre>\n";
        fs::write(root.join(OsStr::from_bytes(b"\xff")), "bytes").unwrap();
        for (path, expected) in [
            ("/logs/pods/", page),
            ("/logs/pods/%3Ca%3E.log", "line"),
            ("/logs/%FF", "bytes"),
        ] {
            let body = respond(&root, path).unwrap().into_body();
            assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
        }
        assert_eq!(respond(&root, "/logs/pods").unwrap().headers()[LOCATION], "./pods/");
        for path in ["/logs/../key", "/logs/%2E%2E%2Fkey", "/logs/relative", "/logs/absolute"] {
            let error = respond(&root, path).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::CrossesDevices, "{path}");
        }
    }
}
