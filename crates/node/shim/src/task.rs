//! Receives a shim's commands and task over the socket on its stdin, and sends its single response. The task is passed
//! as descriptors.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;

use gantry_sys::process::close_inherited_from;
use gantry_sys::socket;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::dup2_stdin;

use crate::Failure;
use crate::failure::FailureContext;
use crate::plan::Task;
use crate::stdio::{ChildStreams, open_null};
use crate::wire::{LaunchReport, MESSAGE_LENGTH_MAX, ShimCommand, TaskHeader};

/// The first descriptor number after the standard streams.
const FIRST_FD: i32 = 3;

const RECEIVE: &str = "receive";
const TASK: &str = "the task";

/// A command received by the shim.
#[derive(Debug)]
pub(crate) enum Received {
    /// See [`ShimCommand::Detach`].
    Detach(Vec<PathBuf>),
    /// See [`ShimCommand::CreateNetwork`].
    CreateNetwork,
    /// The task.
    Task(TaskInput),
    /// The launcher closed the socket without sending a task.
    Closed,
}

/// A task and the descriptors that came with it.
#[derive(Debug)]
pub(crate) struct TaskInput {
    pub(crate) task: Task,
    pub(crate) reporter: Reporter,
    pub(crate) streams: Option<ChildStreams>,
    /// Descriptors that the process inherits, from 3 upwards.
    pub(crate) passed: Vec<OwnedFd>,
}

/// The socket on which the response is sent.
#[derive(Debug)]
pub(crate) struct Reporter(OwnedFd);

impl Reporter {
    /// Duplicates the control socket on stdin.
    pub(crate) fn open() -> Result<Self, Failure> {
        let reporter = std::io::stdin().as_fd().try_clone_to_owned();
        reporter.map(Self).context("duplicate", "the control socket")
    }

    /// Sends the response. Errors are ignored, because a launcher that has died finds the state record when it
    /// restarts.
    pub(crate) fn report(&self, report: &LaunchReport) {
        let _ = serde_json::to_vec(report).map(|text| socket::send(&self.0, &text, &[]));
    }
}

/// Closes accidentally inherited descriptors. Those meant to be inherited arrive with the task.
pub(crate) fn close_inherited() -> Result<(), Failure> {
    close_inherited_from(FIRST_FD as u32).context("close", "inherited descriptors")
}

/// Waits for the next command. After the task is received, stdin is `/dev/null`.
pub(crate) fn receive() -> Result<Received, Failure> {
    let mut buffer = vec![0; MESSAGE_LENGTH_MAX];
    let (length, fds) = socket::receive(std::io::stdin(), &mut buffer).context(RECEIVE, TASK)?;
    if length == 0 {
        return Ok(Received::Closed);
    }
    match serde_json::from_slice(&buffer[..length]).map_err(|error| Failure::with_reason(RECEIVE, TASK, error))? {
        ShimCommand::Detach(procs) => Ok(Received::Detach(procs)),
        ShimCommand::CreateNetwork => Ok(Received::CreateNetwork),
        ShimCommand::Task(delivery) => read_task(delivery, fds).map(Received::Task),
    }
}

fn read_task(delivery: TaskHeader, fds: Vec<OwnedFd>) -> Result<TaskInput, Failure> {
    let action = RECEIVE;
    let object = TASK;
    let reporter = Reporter::open()?;
    dup2_stdin(open_null()?).context("close", "standard input")?;
    let mut fds = fds.into_iter();
    let passed: Vec<OwnedFd> = fds.by_ref().take(delivery.passed_fds as usize).collect();
    if !passed
        .iter()
        .zip(FIRST_FD..)
        .all(|(fd, number)| fd.as_raw_fd() == number)
    {
        return Err(Failure::with_reason(
            action,
            "inherited descriptors",
            "they did not arrive in order",
        ));
    }
    for fd in &passed {
        fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())).context("keep", "an inherited descriptor")?;
    }
    let missing = || Failure::with_reason(action, object, "a descriptor is missing");
    let mut text = Vec::new();
    File::from(fds.next().ok_or_else(missing)?)
        .read_to_end(&mut text)
        .context(action, object)?;
    let streams = if delivery.has_stdio {
        let mut next = || fds.next().ok_or_else(missing);
        Some(ChildStreams::Open([next()?, next()?, next()?]))
    } else {
        None
    };
    Ok(TaskInput {
        task: serde_json::from_slice(&text).map_err(|error| Failure::with_reason(action, object, error))?,
        reporter,
        streams,
        passed,
    })
}
