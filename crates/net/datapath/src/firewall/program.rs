//! Runs the tools of the host firewall.

use std::io::ErrorKind;
use std::process::{Output, Stdio};

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::NetworkError;
use crate::nft::PROGRAM_TIMEOUT;

/// Returns a program's standard output, or `None` if it fails or is not installed.
pub(super) async fn read(program: &'static str, arguments: &[&str]) -> Result<Option<String>, NetworkError> {
    let output = run(program, arguments, "").await?;
    let output = output.filter(|output| output.status.success());
    Ok(output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Runs a program with `input`. Returns `None` if it is not installed.
pub(super) async fn run(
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
