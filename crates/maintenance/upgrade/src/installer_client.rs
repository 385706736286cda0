//! The unprivileged side of the protocol that `installer.rs` describes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Names the installer's socket. The server's unit sets it.
const SOCKET_VARIABLE: &str = "GANTRY_UPGRADE_INSTALLER";
/// Longer than a signature or a response as JSON.
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// Longer than `RuntimeMaxSec` of `gantry-upgrade@.service`, so that no installation follows a timeout.
const TIMEOUT: Duration = Duration::from_secs(330);

/// The response of the installer: `{"Ok":null}` or `{"Err":"REASON"}`.
pub(crate) type Response = Result<(), Refusal>;

/// Why nothing was installed. It is text because the installer may be another release, with other errors.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
#[serde(transparent)]
pub(crate) struct Refusal(pub(crate) String);

/// Returns the socket of the installer, if this daemon needs one.
pub(crate) fn socket() -> Option<PathBuf> {
    std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from)
}

/// Has the installer replace the installed binary with a copy of `staged`. Blocks.
pub(crate) fn request(socket: &Path, signature: &str, staged: &Path) -> io::Result<()> {
    let failed = |reason: &dyn std::fmt::Display| io::Error::other(format!("installer {}: {reason}", socket.display()));
    let mut binary = File::open(staged)?;
    let mut stream = UnixStream::connect(socket).map_err(|error| failed(&error))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    writeln!(stream, "{}", serde_json::to_string(signature)?)?;
    // An installer that refuses the signature stops reading, and its response explains more than the error here.
    let _ = io::copy(&mut binary, &mut stream);
    let _ = stream.shutdown(Shutdown::Write);
    let response = read_line(&mut BufReader::new(stream)).unwrap_or_default();
    match serde_json::from_str::<Response>(&response) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(reason)) => Err(failed(&reason)),
        Err(_) => Err(failed(&"no response; see `journalctl -u 'gantry-upgrade@*'`")),
    }
}

/// Reads a signature or a response.
pub(crate) fn read_line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    input.take(LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(line)
}
