//! Runs additional processes in a running container.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use gantry_shim::plan::{CapabilitySets, ProcessPlan, UserPlan};
use gantry_shim::wire::{Request, Response};

use crate::handle::{Handle, readable_within, require_record, send, shim_error};
use crate::prepare::PROCESS_FILE;
use crate::process::split_user;
use crate::{HandleError, capability};

/// The operation name used in errors.
const ACTION: &str = "exec";

/// The process to run. Unset fields are inherited from the container's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSpec {
    /// The program and its arguments.
    pub args: Vec<String>,
    /// Additional environment variables as `NAME=value`.
    pub env: Vec<String>,
    /// `user[:group]`.
    pub user: Option<String>,
    /// The working directory.
    pub cwd: Option<PathBuf>,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// The terminal's initial rows and columns.
    pub console_size: Option<(u16, u16)>,
    /// Whether stdin is a pipe instead of `/dev/null`.
    pub stdin: bool,
    /// Whether to run with all capabilities and without a seccomp filter.
    pub privileged: bool,
}

/// The streams of an exec. They are independent of the client's other calls; read and write them from threads or an
/// event loop.
#[derive(Debug)]
pub enum ExecStreams {
    /// The terminal, used for input and output.
    Terminal(OwnedFd),
    /// Pipes.
    Pipes {
        /// Standard input, if requested. Dropping it signals EOF.
        stdin: Option<OwnedFd>,
        /// Standard output.
        stdout: OwnedFd,
        /// Standard error.
        stderr: OwnedFd,
    },
}

/// A running exec. Dropping it leaves the process running.
#[derive(Debug)]
pub struct ExecSession<'a> {
    handle: &'a Handle,
    connection: OwnedFd,
    /// The PID in the launcher's PID namespace.
    pub pid: u32,
    /// The streams, for the caller to take.
    pub streams: Option<ExecStreams>,
}

impl Handle {
    /// Starts a process and returns once it has executed its program.
    ///
    /// # Errors
    /// [`HandleError::Failed`] if a step failed ([`gantry_shim::Failure::exit_code`] returns 126 or 127, as a shell
    /// would), [`HandleError::Exited`] if the container has exited.
    pub fn exec(&self, spec: &ExecSpec) -> Result<ExecSession<'_>, HandleError> {
        let (connection, pid, fds) = self.start_exec(Request::Exec(self.plan_exec(spec)?))?;
        let streams = streams(spec, fds).ok_or_else(|| self.unexpected())?;
        Ok(ExecSession {
            handle: self,
            connection,
            pid,
            streams: Some(streams),
        })
    }

    /// Starts a detached process, whose streams are `/dev/null` and which has no terminal regardless of the spec.
    /// Returns once it has executed its program.
    ///
    /// # Errors
    /// See [`Handle::exec`].
    pub fn exec_detached(&self, spec: &ExecSpec) -> Result<ExecSession<'_>, HandleError> {
        let plan = ProcessPlan {
            tty: false,
            ..*self.plan_exec(spec)?
        };
        let (connection, pid, _) = self.start_exec(Request::ExecDetached(Box::new(plan)))?;
        Ok(ExecSession {
            handle: self,
            connection,
            pid,
            streams: None,
        })
    }

    fn plan_exec(&self, spec: &ExecSpec) -> Result<Box<ProcessPlan>, HandleError> {
        Ok(Box::new(plan(require_record(&self.bundle, PROCESS_FILE)?, spec)))
    }

    /// Sends an exec request. Returns the connection that now belongs to the process, its PID and its streams.
    fn start_exec(&self, request: Request) -> Result<(OwnedFd, u32, Vec<OwnedFd>), HandleError> {
        let connection = self.connect(ACTION)?;
        send(&connection, &request).map_err(|errno| self.connection_error(ACTION, errno))?;
        match self.receive(&connection, ACTION)? {
            (Response::ExecStarted { pid }, fds) => Ok((connection, u32::try_from(pid).unwrap_or(0), fds)),
            _ => Err(self.unexpected()),
        }
    }

    fn unexpected(&self) -> HandleError {
        shim_error(ACTION, &self.bundle, std::io::ErrorKind::InvalidData.into())
    }
}

fn plan(main: ProcessPlan, spec: &ExecSpec) -> ProcessPlan {
    let user = match &spec.user {
        // As in Docker, the container user's supplementary groups do not apply to another user.
        Some(user) => {
            let (user, group) = split_user(user);
            UserPlan::Named {
                adds_memberships: group.is_none(),
                user,
                group,
                group_add: Vec::new(),
            }
        }
        None => main.user,
    };
    let name_of = |variable: &str| variable.split('=').next().unwrap_or_default().to_string();
    let is_kept = |variable: &String| !spec.env.iter().any(|new| name_of(new) == name_of(variable));
    let mut env: Vec<String> = main.env.into_iter().filter(is_kept).collect();
    env.extend(spec.env.iter().cloned());
    ProcessPlan {
        args: spec.args.clone(),
        env,
        cwd: spec.cwd.clone().unwrap_or(main.cwd),
        user,
        capabilities: if spec.privileged {
            CapabilitySets::uniform(capability::ALL)
        } else {
            main.capabilities
        },
        seccomp: if spec.privileged { None } else { main.seccomp },
        apparmor: crate::apparmor::profile_of_exec(main.apparmor),
        tty: spec.tty,
        console_size: spec.console_size,
        stdin: spec.stdin,
        ..main
    }
}

fn streams(spec: &ExecSpec, fds: Vec<OwnedFd>) -> Option<ExecStreams> {
    let mut fds = fds.into_iter();
    if spec.tty {
        return fds.next().map(ExecStreams::Terminal);
    }
    let stdin = if spec.stdin { Some(fds.next()?) } else { None };
    Some(ExecStreams::Pipes {
        stdin,
        stdout: fds.next()?,
        stderr: fds.next()?,
    })
}

impl ExecSession<'_> {
    /// Blocks until the process exits. Returns its exit status, or 128 plus the signal number.
    ///
    /// # Errors
    /// [`HandleError::Exited`] if the container exited first.
    pub fn wait(&self) -> Result<i32, HandleError> {
        loop {
            if let (Response::ExecExited { code }, _) = self.handle.receive(&self.connection, "wait for exec")? {
                return Ok(code);
            }
        }
    }

    /// Like [`ExecSession::wait`], with a timeout in whole milliseconds. Returns `None` if the process is still
    /// running.
    ///
    /// # Errors
    /// See [`ExecSession::wait`].
    pub fn wait_timeout(&self, timeout: Duration) -> Result<Option<i32>, HandleError> {
        let readable = readable_within(&self.connection, timeout);
        if readable.map_err(|source| shim_error("wait for exec", &self.handle.bundle, source))? {
            self.wait().map(Some)
        } else {
            Ok(None)
        }
    }

    /// Kills the process and all its descendants.
    ///
    /// # Errors
    /// Fails if the shim is unreachable.
    pub fn kill(&self) -> Result<(), HandleError> {
        match send(&self.connection, &Request::KillExec)
            .map_err(|errno| self.handle.connection_error("kill exec", errno))
        {
            Err(HandleError::Exited { .. }) => Ok(()),
            result => result,
        }
    }
}
