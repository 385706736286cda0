//! Runs `nft` and the tools of the host firewall.

use std::io::ErrorKind;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::NetworkError;

/// Timeout for external programs. A transaction of 20,000 elements takes 160 ms, so reaching it means that the host is
/// stuck.
pub(crate) const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a program's standard output, or `None` if it is not installed or the object to list does not exist.
pub(crate) async fn read(program: &'static str, arguments: &[&str]) -> Result<Option<String>, NetworkError> {
    match run(program, arguments, "").await? {
        Some(output) => listing(program, &output),
        None => Ok(None),
    }
}

/// Returns what a program has listed, or `None` if the object does not exist. Any other failure must not count as an empty firewall.
pub(crate) fn listing(program: &'static str, output: &Output) -> Result<Option<String>, NetworkError> {
    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
    if message.contains("No such file") || message.contains("does not exist") {
        return Ok(None);
    }
    Err(NetworkError::ProgramFailed { program, message })
}

/// Runs a program with `input`. Returns `None` if it is not installed.
pub(crate) async fn run(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<Option<Output>, NetworkError> {
    let spawned = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = match spawned {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        spawned => spawned.map_err(|source| NetworkError::Program { program, source })?,
    };
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let feed = async move {
        // A program that stops reading reports the reason itself.
        let _ = stdin.write_all(input.as_bytes()).await;
    };
    let finished = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = timeout(PROGRAM_TIMEOUT, finished).await;
    let output = output.map_err(|_| NetworkError::ProgramTimeout { program })?;
    output
        .map(Some)
        .map_err(|source| NetworkError::Program { program, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_differs_from_a_missing_object() {
        let missing = read("sh", &["-c", "echo 'Error: No such file or directory' >&2; exit 1"]).await;
        assert_eq!(missing.unwrap(), None);
        let failed = read("sh", &["-c", "echo 'out of memory' >&2; exit 1"]).await;
        assert_eq!(failed.unwrap_err().to_string(), "sh failed: out of memory");
    }
}
