//! Handles the agent's requests.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use gantry_sys::process::pidfd_send_signal;
use gantry_sys::{Errno, socket, terminal};
use nix::unistd::Pid;

use crate::channel::InitMessage;
use crate::daemon::Daemon;
use crate::exec::{Exec, ExecTarget};
use crate::failure::FailureContext;
use crate::log::Stream;
use crate::output::Attachment;
use crate::plan::ProcessPlan;
use crate::record::{self, STATE_FILE, StateRecord};
use crate::stdio::{self, Streams};
use crate::wire::{MESSAGE_LENGTH_MAX, Request, Response};
use crate::{Failure, hooks};

/// A connection from the agent and the exec that belongs to it.
#[derive(Debug)]
pub(crate) struct Client {
    /// `None` once the peer has disconnected. Its exec keeps running.
    pub(crate) socket: Option<OwnedFd>,
    pub(crate) exec: Option<Exec>,
}

impl Client {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self {
            socket: Some(socket),
            exec: None,
        }
    }

    pub(crate) fn runs(&self, pid: Pid) -> bool {
        self.exec.as_ref().is_some_and(|exec| exec.pid == pid)
    }

    /// Sends a response. A client that cannot accept it is disconnected instead of blocking the shim.
    fn send(&mut self, response: &Response, fds: &[BorrowedFd<'_>]) {
        let Some(connection) = &self.socket else { return };
        let text = serde_json::to_vec(response).unwrap_or_default();
        if socket::send(connection, &text, fds).is_err() {
            self.socket = None;
        }
    }
}

/// Reads one request from a client and responds.
pub(crate) fn handle_request(daemon: &mut Daemon, index: usize) {
    let mut buffer = vec![0; MESSAGE_LENGTH_MAX];
    let received = match &daemon.clients[index].socket {
        Some(connection) => socket::receive(connection, &mut buffer),
        None => return,
    };
    let length = match received {
        Err(Errno::EAGAIN) => return,
        Ok((0, _)) | Err(_) => {
            daemon.clients[index].socket = None;
            return;
        }
        Ok((length, _)) => length,
    };
    let result = serde_json::from_slice(&buffer[..length])
        .map_err(|error| Failure::with_reason("parse", "a request", error))
        .and_then(|request| dispatch(daemon, index, request));
    let (response, fds) = match result {
        Ok(Reply::Later) => return,
        Ok(Reply::Now(response)) => (response, Vec::new()),
        Ok(Reply::Descriptors(fds)) => (Response::Done, fds),
        Err(failure) => (Response::Failed(failure), Vec::new()),
    };
    let fds: Vec<BorrowedFd<'_>> = fds.iter().map(AsFd::as_fd).collect();
    daemon.clients[index].send(&response, &fds);
}

enum Reply {
    Now(Response),
    Descriptors(Vec<OwnedFd>),
    Later,
}

fn dispatch(daemon: &mut Daemon, index: usize, request: Request) -> Result<Reply, Failure> {
    match request {
        Request::State => Ok(Reply::Now(state(daemon))),
        Request::Start => start(daemon).map(Reply::Now),
        Request::Attach => attach(daemon).map(Reply::Descriptors),
        Request::Signal(number) => {
            match pidfd_send_signal(&daemon.container.pidfd, number) {
                // ESRCH means that the container has just exited, which is about to be reported.
                Ok(()) | Err(Errno::ESRCH) => Ok(Reply::Now(Response::Done)),
                Err(errno) => Err(Failure::new("send signal", number, errno)),
            }
        }
        Request::Resize { rows, columns } => {
            let master = daemon
                .terminal
                .as_ref()
                .ok_or_else(|| Failure::with_reason("resize", "the terminal", "the container has no terminal"))?;
            terminal::resize(master, rows, columns).context("resize", "the terminal")?;
            Ok(Reply::Now(Response::Done))
        }
        Request::Stdin => {
            let input = daemon.terminal.as_ref().or(daemon.stdin.as_ref());
            let input = input.ok_or_else(|| {
                Failure::with_reason("open", "standard input", "the container was started without it")
            })?;
            input
                .as_fd()
                .try_clone_to_owned()
                .map(|fd| Reply::Descriptors(vec![fd]))
                .context("duplicate", "standard input")
        }
        Request::CloseStdin => {
            daemon.stdin = None;
            Ok(Reply::Now(Response::Done))
        }
        Request::Exec(plan) => start_exec(daemon, index, &plan, stdio::create(plan.tty, plan.stdin)?),
        Request::ExecDetached(plan) => start_exec(daemon, index, &plan, stdio::create_null()?),
        Request::KillExec => {
            let exec = daemon.clients[index].exec.as_ref();
            exec.map_or(Ok(()), Exec::kill_all).map(|()| Reply::Now(Response::Done))
        }
    }
}

fn state(daemon: &Daemon) -> Response {
    let StateRecord {
        pid,
        shim_pid,
        started_at_ms,
        ..
    } = daemon.state;
    if daemon.held.is_some() {
        Response::Created { pid, shim_pid }
    } else {
        Response::Running {
            pid,
            started_at_ms,
            shim_pid,
        }
    }
}

/// Starts a held container and returns once it has executed its program. If the exec fails, the exit is recorded
/// shortly after.
fn start(daemon: &mut Daemon) -> Result<Response, Failure> {
    let channel = daemon
        .held
        .take()
        .ok_or_else(|| Failure::with_reason("start", "the container", "it was already started"))?;
    channel.start()?;
    daemon.state.is_held = false;
    daemon.state.started_at_ms = record::wall_clock_ms();
    record::write(&daemon.bundle, STATE_FILE, &daemon.state)?;
    let (hooks, hook_state) = &daemon.poststart;
    hooks::run_and_log(hooks, hook_state);
    Ok(state(daemon))
}

fn attach(daemon: &mut Daemon) -> Result<Vec<OwnedFd>, Failure> {
    let streams: &[Stream] = if daemon.terminal.is_some() {
        &[Stream::Stdout]
    } else {
        &[Stream::Stdout, Stream::Stderr]
    };
    let mut ends = Vec::new();
    for stream in streams {
        let (attachment, end) = Attachment::create(*stream)?;
        daemon.attached.push(attachment);
        ends.push(end);
    }
    Ok(ends)
}

/// Starts an exec. The response is sent once the process has executed its program or failed.
fn start_exec(daemon: &mut Daemon, index: usize, plan: &ProcessPlan, streams: Streams) -> Result<Reply, Failure> {
    if daemon.clients[index].exec.is_some() {
        return Err(Failure::with_reason("exec", "", "this connection already has an exec"));
    }
    if daemon.held.is_some() {
        return Err(Failure::with_reason(
            "start",
            "a process",
            "the container has not been started",
        ));
    }
    daemon.execs_started += 1;
    let target = ExecTarget {
        container: daemon.container.pidfd.as_fd(),
        own_pid_namespace: daemon.own_pid_namespace.as_fd(),
        cgroup: &daemon.cgroup,
        userns: daemon.container.userns.as_ref(),
        number: daemon.execs_started,
    };
    daemon.clients[index].exec = Some(Exec::start(plan, streams, &target)?);
    Ok(Reply::Later)
}

/// Handles a message from an exec that is being set up.
pub(crate) fn handle_exec_message(client: &mut Client) {
    let Some(exec) = &mut client.exec else { return };
    let Some(channel) = &exec.channel else { return };
    let response = match channel.receive() {
        Ok(InitMessage::Terminal(master)) => {
            exec.streams = vec![master];
            return;
        }
        // An exec has no hooks and is never held.
        Ok(InitMessage::Hooks | InitMessage::Created) => return,
        Ok(InitMessage::Executed) => Response::ExecStarted { pid: exec.pid.as_raw() },
        Ok(InitMessage::Failed(failure)) | Err(failure) => Response::Failed(failure),
    };
    exec.channel = None;
    let streams = std::mem::take(&mut exec.streams);
    let is_started = matches!(response, Response::ExecStarted { .. });
    let fds: Vec<BorrowedFd<'_>> = if is_started {
        streams.iter().map(AsFd::as_fd).collect()
    } else {
        Vec::new()
    };
    client.send(&response, &fds);
}

/// Reports an exec's exit, after handling its remaining messages.
pub(crate) fn handle_exec_exit(client: &mut Client, code: i32) {
    while client.exec.as_ref().is_some_and(|exec| exec.channel.is_some()) {
        handle_exec_message(client);
    }
    if let Some(exec) = client.exec.take() {
        exec.clean_up();
    }
    client.send(&Response::ExecExited { code }, &[]);
}
