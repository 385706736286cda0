//! Replaces the installed binary for a daemon that may not write it. This is the only step of a server's upgrade that runs as root.
//!
//! ```text
//!   guard (gantry-server) ── signature as a line of JSON, then the binary ──► installer (root, the installed binary)
//!                         ◄── `Response` as a line of JSON ─────────────────
//! ```
//!
//! Suppose that an attacker controls the server, and 1.2.0 is installed. The attacker can send any bytes, but no path, key or version to
//! compare with. The installer stores them where only root can write, and verifies that copy. So an unsigned program is refused, as is a
//! signed 1.1.0. At worst, the attacker installs a signed release from 1.2.0 on that runs on this machine, without its trial.
//!
//! **Invariant:** every release keeps this protocol, because the guard may be another release than the installed binary.
//!
//! Out of scope: who may connect, which the mode of `gantry-upgrade.socket` decides, and the time limit, which its service sets.

use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_model::ApiError;
use rustix::fs::{FlockOperation, flock};

use crate::binary::{self, BINARY_BYTES_MAX, RUNNING_BINARY};
use crate::guard::{Description, Step};
use crate::installer_client::{Refusal, Response, read_line};
use crate::signature::{Rejection, SignedRelease};
use crate::upgrader::RemoteUpgrade;

/// The installer's copy, next to the installed binary.
const RECEIVED_FILE: &str = ".gantry-upgrade-received";
/// The permission bits that let the group and other users write.
const WRITABLE_BY_OTHERS: u32 = 0o022;

#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error("the server {0}")]
    Refused(&'static str),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("users other than root can change {}, so the release keys are not trusted", .0.display())]
    UntrustedKeys(PathBuf),
    #[error("the new binary does not run on this machine")]
    Unusable,
    #[error("another program has replaced it meanwhile")]
    Replaced,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Handles the request on standard input, and responds on standard output. `policy` is that of the server. Blocks.
///
/// # Errors
/// Returns the reason why nothing was installed.
pub fn run_installer(policy: &RemoteUpgrade) -> Result<(), ApiError> {
    let installed = match policy {
        RemoteUpgrade::SignedBy(keys_file) => install(keys_file, &mut io::stdin().lock()),
        RemoteUpgrade::Refused(reason) => Err(InstallError::Refused(reason)),
    };
    let response: Response = installed.map_err(|error| Refusal(error.to_string()));
    // The guard may have been stopped.
    let _ = writeln!(io::stdout(), "{}", serde_json::to_string(&response).unwrap_or_default());
    response.map_err(|Refusal(reason)| ApiError::invalid("upgrade", reason))
}

fn install(keys_file: &Path, input: &mut impl BufRead) -> Result<(), InstallError> {
    let signature: String = serde_json::from_str(&read_line(input)?).map_err(|_| Rejection::Malformed)?;
    let signed = SignedRelease::new(keys_file, &signature)?;
    check_only_root_writes(keys_file)?;
    // This process was started from the installed binary, so this is the release that it would replace.
    signed.check_not_older(env!("CARGO_PKG_VERSION"))?;
    let installed = binary::installed_path()?;
    let lock = File::open(installed.parent().unwrap_or(&installed))?;
    flock(&lock, FlockOperation::LockExclusive).map_err(io::Error::from)?;
    let received = installed.with_file_name(RECEIVED_FILE);
    let result = receive_verified(&signed, input, &received).and_then(|()| replace_running(&received, &installed));
    let _ = fs::remove_file(&received);
    result
}

/// Fails if another user could replace the file or a directory above it, before or after symbolic links are followed.
fn check_only_root_writes(file: &Path) -> Result<(), InstallError> {
    let absolute = std::path::absolute(file)?;
    let resolved = fs::canonicalize(file)?;
    for path in absolute.ancestors().chain(resolved.ancestors()) {
        let metadata = fs::metadata(path)?;
        if metadata.uid() != 0 || metadata.mode() & WRITABLE_BY_OTHERS != 0 {
            return Err(InstallError::UntrustedKeys(path.to_path_buf()));
        }
    }
    Ok(())
}

/// Stores the input in a new file, which becomes executable only once its signature is verified.
fn receive_verified(signed: &SignedRelease, input: &mut impl Read, path: &Path) -> Result<(), InstallError> {
    // An installer that was killed may have left it behind.
    let _ = fs::remove_file(path);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    // A longer input is cut, and then does not match its signature.
    io::copy(&mut input.take(BINARY_BYTES_MAX as u64), &mut file)?;
    signed.verify(File::open(path)?)?;
    file.set_permissions(fs::metadata(RUNNING_BINARY)?.permissions())?;
    file.sync_all()?;
    // A file that is open for writing cannot be executed.
    drop(file);
    Ok(signed.check_reported(&describe(path).ok_or(InstallError::Unusable)?.release)?)
}

/// The key has also signed the releases for other architectures and distributions, with which the agent would not start again.
fn describe(path: &Path) -> Option<Description> {
    if binary::architecture_of(path) != binary::architecture_of(Path::new(RUNNING_BINARY)) {
        return None;
    }
    let mut command = Command::new(path);
    Step::Describe.select(&mut command);
    serde_json::from_slice(&command.stdin(Stdio::null()).output().ok()?.stdout).ok()
}

/// A client that sends slowly must not undo a newer installation, with whose release the signature was never compared.
fn replace_running(received: &Path, installed: &Path) -> Result<(), InstallError> {
    if !binary::is_running(installed) {
        return Err(InstallError::Replaced);
    }
    Ok(binary::replace(received, installed)?)
}
