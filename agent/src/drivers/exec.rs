//! Access to a running container for probes and hooks: commands with bounded output, and sockets.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use gantry_model::{ApiError, DurationMs, ReplicaId};
use gantry_runtime::{ExecSpec, ExecStreams, Handle, HandleError};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpSocket;
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::handle_error::to_api_error;
use crate::host::on_own_thread;
use crate::limits::{EXEC_OUTPUT_WAIT, PROBE_OUTPUT_MAX};

/// The part of a long output that is kept.
#[derive(Clone, Copy)]
pub(super) enum Kept {
    Start,
    End,
}

/// Creates a socket in the container's network namespace. Blocks, and leaves the calling thread there, so it must not be reused.
pub(super) fn socket(handle: &Handle, create: fn() -> io::Result<TcpSocket>) -> io::Result<TcpSocket> {
    let process = handle.pidfd().map_err(|error| io::Error::other(error.to_string()))?;
    match process.map_or(Err(Errno::ESRCH), |process| setns(process, CloneFlags::CLONE_NEWNET)) {
        Ok(()) => create(),
        Err(Errno::ESRCH) => Err(io::Error::other("the container is not running")),
        Err(errno) => Err(errno.into()),
    }
}

/// Runs a command and returns its exit status and output. On timeout, kills it with its descendants and returns `None`.
pub(super) async fn run(
    replica: ReplicaId,
    handle: Arc<Handle>,
    spec: ExecSpec,
    timeout: DurationMs,
    part: Kept,
) -> Result<Option<(i32, String)>, ApiError> {
    let (streams, opened) = oneshot::channel();
    let has_ended = CancellationToken::new();
    let status = async {
        let status = on_own_thread("exec", move || wait(&handle, &spec, timeout, streams)).await;
        has_ended.cancel();
        status
    };
    let output = async {
        let Ok(streams) = opened.await else {
            return String::new();
        };
        let deadline = async {
            has_ended.cancelled().await;
            tokio::time::sleep(EXEC_OUTPUT_WAIT.to_std()).await;
        };
        tokio::select! {
            output = read_output(streams, part) => output,
            () = deadline => String::new(),
        }
    };
    let (status, output) = tokio::join!(status, output);
    let status = status.map_err(|error| {
        let reason = format!("failed to run the command: {error}");
        ApiError::internal(format!("replica {replica}"), reason)
    })?;
    let status = status.map_err(|error| to_api_error(replica, &error))?;
    Ok(status.map(|status| (status, output)))
}

fn wait(
    handle: &Handle,
    spec: &ExecSpec,
    timeout: DurationMs,
    streams: oneshot::Sender<[OwnedFd; 2]>,
) -> Result<Option<i32>, HandleError> {
    let mut session = handle.exec(spec)?;
    if let Some(ExecStreams::Pipes { stdout, stderr, .. }) = session.streams.take() {
        // The caller may have dropped the receiver; the command must still be reaped.
        let _ = streams.send([stdout, stderr]);
    }
    let status = session.wait_timeout(timeout.to_std())?;
    if status.is_none() {
        session.kill()?;
    }
    Ok(status)
}

async fn read_output([stdout, stderr]: [OwnedFd; 2], part: Kept) -> String {
    let (stdout, stderr) = tokio::join!(read_pipe(stdout, part), read_pipe(stderr, part));
    let bytes = [stdout, stderr].concat();
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn read_pipe(fd: OwnedFd, part: Kept) -> Vec<u8> {
    match pipe::Receiver::from_owned_fd(fd) {
        Ok(pipe) => read_capped(pipe, part).await,
        Err(_) => Vec::new(),
    }
}

/// Returns a part of the output and drains the rest so that the writer does not block.
async fn read_capped(mut pipe: impl AsyncRead + Unpin, part: Kept) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        kept.extend_from_slice(&buffer[..length]);
        match part {
            Kept::Start => kept.truncate(PROBE_OUTPUT_MAX),
            Kept::End => drop(kept.drain(..kept.len().saturating_sub(PROBE_OUTPUT_MAX))),
        }
    }
    kept
}
