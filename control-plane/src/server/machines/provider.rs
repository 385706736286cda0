//! Runs the provider of a machine pool. `docs/reference/providers.md` has the contract.
//!
//! The program is the operator's, and runs as the server's user, so it can read the CA key.
//!
//! **Invariant:** it runs only if no other user could have replaced it. Its time and its output are bounded.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use gantry_model::DurationMs;
use gantry_model::limits::truncate;
use gantry_pki::TOKEN_PREFIX;
use nix::sys::signal::{Signal, killpg};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, geteuid};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// The limit of each output stream. It holds the names of 15,000 machines.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// How much of the last line of the standard error is reported.
const MESSAGE_BYTES_MAX: usize = 300;
/// A longer word is not reported, since it may be the user data in Base64.
const WORD_BYTES_MAX: usize = 63;
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Why a run of a provider has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProviderError {
    #[error("failed to run {}: {source}", path.display())]
    Run { path: PathBuf, source: io::Error },
    #[error("refused to run the provider, because another user can change {}; give it to root, with mode 0755", .0.display())]
    Unprotected(PathBuf),
    #[error("the provider has not finished within {0}")]
    Timeout(DurationMs),
    #[error("the provider has failed ({status}): {message}")]
    Failed { status: ExitStatus, message: String },
}

/// Runs the program with `input` on its standard input, and returns its standard output.
pub(super) async fn run(
    program: &Path,
    arguments: &[String],
    input: &[u8],
    timeout: DurationMs,
) -> Result<String, ProviderError> {
    let failed = |source| ProviderError::Run {
        path: program.to_path_buf(),
        source,
    };
    let resolved = program.canonicalize().map_err(failed)?;
    if let Some(path) = [&resolved, program].into_iter().find_map(unprotected) {
        return Err(ProviderError::Unprotected(path.to_path_buf()));
    }
    let mut command = Command::new(&resolved);
    // The server's environment may have its own join token.
    command.args(arguments).env_clear().env("PATH", SEARCH_PATH);
    command.envs(std::env::var_os("HOME").map(|home| ("HOME", home)));
    command.current_dir("/").process_group(0);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut group = ProcessGroup(command.spawn().map_err(failed)?);
    let finished = tokio::time::timeout(timeout.to_std(), communicate(&mut group.0, input)).await;
    let (status, output, errors) = finished.map_err(|_| ProviderError::Timeout(timeout))?.map_err(failed)?;
    if !status.success() {
        let message = last_message(&errors);
        return Err(ProviderError::Failed { status, message });
    }
    Ok(output)
}

/// Returns the file or the directory above it that a user other than root and the server's own can change.
fn unprotected(program: &Path) -> Option<&Path> {
    let is_protected = |metadata: std::fs::Metadata| {
        let mode = Mode::from_bits_truncate(metadata.mode());
        // In a sticky directory such as /tmp, only the owner of an entry can replace it.
        let is_sticky = metadata.is_dir() && mode.contains(Mode::S_ISVTX);
        let is_shared = mode.intersects(Mode::S_IWGRP | Mode::S_IWOTH) && !is_sticky && !metadata.is_symlink();
        [0, geteuid().as_raw()].contains(&metadata.uid()) && !is_shared
    };
    program
        .ancestors()
        .find(|path| !path.symlink_metadata().is_ok_and(is_protected))
}

/// Kills a program and its children when it is dropped before the program has been waited for.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Until the leader is reaped, no other group can have its ID.
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

async fn communicate(child: &mut Child, input: &[u8]) -> io::Result<(ExitStatus, String, String)> {
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    let stdout = child.stdout.take().expect("the output is a pipe");
    let stderr = child.stderr.take().expect("the error output is a pipe");
    let writing = async move {
        // A provider that finds that the machine exists need not read it.
        let _ = stdin.write_all(input).await;
        Ok(())
    };
    let ((), output, errors) = tokio::try_join!(writing, read_bounded(stdout), read_bounded(stderr))?;
    Ok((child.wait().await?, output, errors))
}

async fn read_bounded(stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut bytes = Vec::new();
    stream.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).await?;
    if bytes.len() > OUTPUT_BYTES_MAX {
        return Err(io::Error::other(format!("its output exceeds {OUTPUT_BYTES_MAX} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the last line that is not blank, without what may be a token. Tools quote their input in errors.
fn last_message(errors: &str) -> String {
    let line = errors
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .unwrap_or("no message");
    let words = line.split(|character: char| character.is_whitespace() || character.is_control());
    let redacted = words.map(
        |word| match word.contains(TOKEN_PREFIX) || word.len() > WORD_BYTES_MAX {
            true => "[redacted]",
            false => word,
        },
    );
    truncate(Vec::from_iter(redacted).join(" ").trim(), MESSAGE_BYTES_MAX).to_string()
}
