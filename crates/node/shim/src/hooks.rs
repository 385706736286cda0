//! Runs hooks in sequence, with the container's state on stdin, and kills those that time out.

use std::ffi::CString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use gantry_sys::process::{close_at_exec_from, exit_now, fork, pidfd_open, pidfd_send_signal, reset_signal_actions};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, execve, pipe2};

use crate::Failure;
use crate::failure::FailureContext;
use crate::plan::{HookPlan, HookState, LaunchPlan};
use crate::stdio::open_null;

/// The specification version reported in the state.
const OCI_VERSION: &str = "1.2.0";
/// Maximum number of bytes reported from a failed hook's stderr.
const STDERR_LENGTH_MAX: u64 = 4096;

/// Builds the state that a container's hooks receive.
pub(crate) fn state_of(plan: &LaunchPlan, status: &str, pid: i32) -> HookState {
    HookState {
        oci_version: OCI_VERSION.to_string(),
        id: plan.id.clone(),
        status: status.to_string(),
        pid: Some(pid),
        bundle: plan.hooks.bundle.clone().unwrap_or_else(|| plan.bundle.clone()),
        annotations: plan.hooks.annotations.clone(),
    }
}

/// Runs all hooks, stopping at the first failure.
pub(crate) fn run_all(hooks: &[HookPlan], state: &HookState) -> Result<(), Failure> {
    hooks.iter().try_for_each(|hook| run(hook, state))
}

/// Runs all hooks and logs failures to stderr.
pub(crate) fn run_and_log(hooks: &[HookPlan], state: &HookState) {
    for hook in hooks {
        if let Err(failure) = run(hook, state) {
            eprintln!("shim: {failure}");
        }
    }
}

fn run(hook: &HookPlan, state: &HookState) -> Result<(), Failure> {
    let object = hook.path.display();
    let text = serde_json::to_vec(state).map_err(|error| Failure::with_reason("run hook", &object, error))?;
    let pipe = || pipe2(OFlag::O_CLOEXEC).context("create", "a pipe");
    let (state_read, state_write) = pipe()?;
    let (stderr_read, stderr_write) = pipe()?;
    // Avoid clone3, because a hook in the container runs under its seccomp filter, which may deny it.
    let Some(pid) = fork().context("fork", "a process for a hook")? else {
        execute(hook, &state_read, &stderr_write)
    };
    let pidfd = pidfd_open(pid).context("open process of hook", &object)?;
    drop((state_read, stderr_write));
    // The hook need not read the state. It is far smaller than the pipe buffer, so this cannot block.
    let _ = File::from(state_write).write_all(&text);
    let in_time = exits_within(&pidfd, hook.timeout_s)?;
    if !in_time {
        pidfd_send_signal(&pidfd, Signal::SIGKILL as i32).context("kill hook", &object)?;
    }
    let status = waitpid(pid, None).context("wait for hook", &object)?;
    if !in_time {
        let seconds = hook.timeout_s.unwrap_or(0);
        return Err(Failure::with_reason(
            "run hook",
            object,
            format!("timed out after {seconds} s"),
        ));
    }
    match status {
        WaitStatus::Exited(_, 0) => Ok(()),
        WaitStatus::Exited(_, code) => {
            let stderr = read_stderr(stderr_read);
            Err(Failure::with_reason(
                "run hook",
                object,
                format!("exit code {code}{stderr}"),
            ))
        }
        other => Err(Failure::with_reason("run hook", object, format!("{other:?}"))),
    }
}

/// Reads the pipe without blocking, because a process that the hook left behind may hold it open forever.
fn read_stderr(pipe: OwnedFd) -> String {
    let mut bytes = Vec::new();
    if crate::stdio::set_nonblocking(&pipe).is_ok() {
        let _ = File::from(pipe).take(STDERR_LENGTH_MAX).read_to_end(&mut bytes);
    }
    let text = String::from_utf8_lossy(&bytes);
    match text.trim() {
        "" => String::new(),
        text => format!(": {text}"),
    }
}

fn exits_within(pidfd: &OwnedFd, timeout_s: Option<u32>) -> Result<bool, Failure> {
    use std::os::fd::AsFd;
    let timeout = timeout_s.map_or(PollTimeout::NONE, |seconds| {
        PollTimeout::try_from(Duration::from_secs(u64::from(seconds))).unwrap_or(PollTimeout::MAX)
    });
    let mut polled = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
    poll(&mut polled, timeout)
        .map(|count| count > 0)
        .context("wait for", "a hook")
}

fn execute(hook: &HookPlan, state: &OwnedFd, stderr: &OwnedFd) -> ! {
    let result = try_execute(hook, state, stderr);
    if let Err(failure) = result {
        eprintln!("{failure}");
    }
    exit_now(127)
}

fn try_execute(hook: &HookPlan, state: &OwnedFd, stderr: &OwnedFd) -> Result<(), Failure> {
    reset_signal_actions();
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None).context("unblock", "signals")?;
    let object = hook.path.display();
    dup2_stdin(state).context("duplicate", "standard input")?;
    dup2_stderr(stderr).context("duplicate", "standard error")?;
    // A container may have no /dev/null, in which case stdout is redirected to stderr.
    match open_null() {
        Ok(null) => dup2_stdout(null),
        Err(_) => dup2_stdout(stderr),
    }
    .context("duplicate", "standard output")?;
    close_at_exec_from(3).context("set close-on-exec on", "descriptors")?;
    let text = |text: &[u8]| {
        CString::new(text)
            .map_err(|_| Failure::with_reason("run hook", &object, "an argument or variable contains a NUL byte"))
    };
    let path = text(hook.path.as_os_str().as_encoded_bytes())?;
    let mut args = hook
        .args
        .iter()
        .map(|argument| text(argument.as_bytes()))
        .collect::<Result<Vec<_>, _>>()?;
    if args.is_empty() {
        args.push(path.clone());
    }
    let env = hook
        .env
        .iter()
        .map(|variable| text(variable.as_bytes()))
        .collect::<Result<Vec<_>, _>>()?;
    execve(&path, &args, &env).map(drop).context("exec", object)
}
