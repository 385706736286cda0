//! Parses a manifest in a child process with resource limits, before the server parses it.
//!
//! Variables, port ranges and the defaults of a schema expand a small manifest to gigabytes, and a thread can be neither limited nor stopped.
//!
//! **Invariant:** parsing is a pure function of the request, so it needs no more in the server than in the trial.

use std::io::{self, Read};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use gantry_model::ApiError;
use gantry_proto::api::ManifestRequest;
use nix::sys::prctl::set_dumpable;
use nix::sys::resource::{Resource, setrlimit};
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::{parse, too_large};

/// The first word of the child's command line, which selects the trial.
const PROCESS_NAME: &str = "gantry-manifest-trial";

const MEMORY_BYTES_MAX: u64 = 128 << 20;
const SECONDS_MAX: u64 = 10;

/// Less than the 2 MiB of the server's thread.
const STACK_BYTES_MAX: u64 = 1536 << 10;

/// Runs the trial with `program`. Errors in the manifest do not fail it.
pub(super) async fn run(program: &Path, request: &ManifestRequest) -> Result<(), ApiError> {
    let failure = match timeout(Duration::from_secs(SECONDS_MAX), supervise(program, request)).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) if status.code().is_some() => status.to_string(),
        Ok(Err(error)) => error.to_string(),
        // A failed allocation, a stack overflow and the CPU limit all end it with a signal.
        Ok(Ok(_)) | Err(_) => {
            let mib = MEMORY_BYTES_MAX >> 20;
            return Err(too_large(format!(
                "needs more than {mib} MiB or {SECONDS_MAX} s to check"
            )));
        }
    };
    tracing::error!(failure, "failed to check a manifest in a child process");
    let reason = format!("the process that checks it failed: {failure}");
    Err(ApiError::internal("manifest", reason).hint("run `gantry check` on it"))
}

async fn supervise(program: &Path, request: &ManifestRequest) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command.arg0(PROCESS_NAME).kill_on_drop(true);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&request.encode_to_vec()).await?;
    }
    child.wait().await
}

/// If a server has started this process for the trial of a manifest, runs that and returns the exit code.
#[must_use]
pub fn run_manifest_trial_if_invoked() -> Option<u8> {
    let is_invoked = std::env::args_os().next().is_some_and(|name| name == PROCESS_NAME);
    is_invoked.then(|| u8::from(parse_within_limits().is_err()))
}

fn parse_within_limits() -> io::Result<()> {
    // A core dump would contain the manifest's secrets.
    set_dumpable(false)?;
    for (resource, limit) in [
        (Resource::RLIMIT_DATA, MEMORY_BYTES_MAX),
        (Resource::RLIMIT_STACK, STACK_BYTES_MAX),
        (Resource::RLIMIT_CPU, SECONDS_MAX),
    ] {
        setrlimit(resource, limit, limit)?;
    }
    let mut encoded = Vec::new();
    io::stdin().read_to_end(&mut encoded)?;
    drop(std::hint::black_box(parse(ManifestRequest::decode(&encoded[..])?)));
    Ok(())
}
