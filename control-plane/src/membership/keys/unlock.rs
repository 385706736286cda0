//! Opens the data keys. A server that lacks the unlock key waits for it on a Unix socket in its data directory.
//!
//! A client sends the key and shuts down its side. The server responds with [`UNLOCKED`] or [`WRONG_KEY`].

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_model::object::UnlockKey;
use gantry_model::{ApiError, ErrorCode};
use gantry_raft::{Keyring, OpenError};
use gantry_rpc::systemd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

const SOCKET: &str = "unlock.sock";
const UNLOCKED: &str = "unlocked";
const WRONG_KEY: &str = "wrong key";

/// Longer than any message.
const MESSAGE_BYTES_MAX: u64 = 256;

/// Timeout of one message, so that a stalled client does not block the next.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the keys with those in `unlock_key_file`, or else waits for [`unlock`].
///
/// # Errors
/// Fails if the keys are corrupt, or the socket cannot be created.
pub async fn open(data_dir: &Path, unlock_key_file: Option<&Path>) -> Result<Keyring, ApiError> {
    match open_unattended(data_dir, unlock_key_file) {
        Err(error) if error.code == ErrorCode::Denied => {
            let command = format!("gantry cluster unlock --data-dir {}", data_dir.display());
            let status = format!("locked; run `{command}` on this machine");
            tracing::warn!(reason = error.reason, "this server is {status}");
            systemd::supervised(&status, || async {}, wait_for_key(data_dir)).await
        }
        opened => opened,
    }
}

/// Opens the keys as a server does at its start. The file has one unlock key per line, and is read only if it is needed. Blocking.
///
/// # Errors
/// [`ErrorCode::Denied`] if the server would wait for the unlock key. Also fails if the keys are corrupt.
pub fn open_unattended(data_dir: &Path, unlock_key_file: Option<&Path>) -> Result<Keyring, ApiError> {
    let (locked, file) = match (Keyring::open(data_dir, &[]), unlock_key_file) {
        (Err(error @ OpenError::UnlockKeyRequired { .. }), Some(file)) => (ApiError::from(error), file),
        (opened, _) => return Ok(opened?),
    };
    let denied = |reason: String| ApiError {
        reason: format!("--unlock-key-file {} {reason}", file.display()),
        ..locked.clone()
    };
    let text = fs::read_to_string(file).map_err(|error| denied(format!("cannot be read: {error}")))?;
    let candidates: Vec<UnlockKey> = text.lines().filter_map(|line| line.parse().ok()).collect();
    match Keyring::open(data_dir, &candidates) {
        Err(OpenError::UnlockKeyRequired { .. }) => Err(denied("does not contain the unlock key".to_string())),
        other => Ok(other?),
    }
}

/// Sends the unlock key to the server that waits for it in `data_dir`.
///
/// # Errors
/// Fails if no server waits there, or the key is wrong.
pub async fn unlock(data_dir: &Path, key: &UnlockKey) -> Result<(), ApiError> {
    let exchange = async {
        let (_dir, address) = socket_address(data_dir)?;
        let mut stream = UnixStream::connect(address).await?;
        send(&mut stream, key.as_str()).await?;
        receive(&mut stream).await
    };
    let object = format!("data directory {}", data_dir.display());
    match exchange.await {
        Ok(response) if response == UNLOCKED => Ok(()),
        Ok(response) if response == WRONG_KEY => Err(ApiError::denied(object, "wrong unlock key")
            .hint("a server that was down while the key was changed needs the previous one")),
        Ok(_) => Err(ApiError::internal(object, "the server stopped").hint("see its log")),
        Err(error) => {
            let reason = format!("no server waits for an unlock key: {error}");
            Err(ApiError::not_found(object, reason)
                .hint("start the server if it is not running, and run this as root with its --data-dir"))
        }
    }
}

async fn wait_for_key(data_dir: &Path) -> Result<Keyring, ApiError> {
    let path = data_dir.join(SOCKET);
    let failed = |error: io::Error| {
        let reason = format!("failed to wait for the unlock key: {error}");
        ApiError::internal(path.display().to_string(), reason)
            .hint("stop any other server of this directory, or use --unlock-key-file")
    };
    let (_dir, address) = socket_address(data_dir).map_err(failed)?;
    // A socket that refuses connections was left by a server that stopped while it waited.
    if UnixStream::connect(&address).await.is_err() {
        fs::remove_file(&path).unwrap_or_default();
    }
    let listener = UnixListener::bind(&address).map_err(failed)?;
    loop {
        let (mut stream, _) = listener.accept().await.map_err(failed)?;
        let key: Option<UnlockKey> = receive(&mut stream).await.ok().and_then(|text| text.parse().ok());
        match Keyring::open(data_dir, key.as_slice()) {
            Err(OpenError::UnlockKeyRequired { .. }) => {
                tracing::warn!("received a wrong unlock key");
                send(&mut stream, WRONG_KEY).await.unwrap_or_default();
            }
            Err(error) => return Err(error.into()),
            Ok(keys) => {
                fs::remove_file(&path).unwrap_or_default();
                send(&mut stream, UNLOCKED).await.unwrap_or_default();
                return Ok(keys);
            }
        }
    }
}

/// Returns an address that is valid while the file is open, because the path of the directory may exceed the 108 bytes of an address.
fn socket_address(data_dir: &Path) -> io::Result<(File, PathBuf)> {
    let dir = File::open(data_dir)?;
    let address = format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
    Ok((dir, address.into()))
}

async fn send(stream: &mut UnixStream, message: &str) -> io::Result<()> {
    stream.write_all(message.as_bytes()).await?;
    stream.shutdown().await
}

async fn receive(stream: &mut UnixStream) -> io::Result<String> {
    let mut limited = stream.take(MESSAGE_BYTES_MAX);
    let mut message = String::new();
    tokio::time::timeout(MESSAGE_TIMEOUT, limited.read_to_string(&mut message)).await??;
    Ok(message)
}
