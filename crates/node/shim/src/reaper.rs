//! The built-in init for containers with `init: true`. It starts the user's process as its child, forwards signals to
//! it, reaps orphans and exits with the child's status.

use gantry_sys::process::{close_inherited_from, exit_now, fork, reap, reset_signal_actions};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, sigprocmask};
use nix::unistd::Pid;

use crate::failure::FailureContext;
use crate::namespaces::UserNamespace;
use crate::plan::ProcessPlan;
use crate::process::Setup;
use crate::{Failure, identity, process};

/// The name under which the shim is the first process of a PID namespace that containers share.
pub const PAUSE_PROGRAM: &str = "/pause";

/// Reaps orphans until the process is killed.
pub(crate) fn pause() -> ! {
    let all = SigSet::all();
    let _ = all.thread_block();
    loop {
        while let Ok(Some(_)) = reap() {}
        let _ = all.wait();
    }
}

pub(crate) fn fork_user_process(setup: Setup<'_>) -> ! {
    let forked = fork().context("fork", "the user's process");
    match forked {
        Ok(None) => process::execute(Setup {
            role: process::Role::UnderInit,
            ..setup
        }),
        Ok(Some(child)) => {
            let Setup {
                plan,
                streams,
                channel,
                userns,
                is_supervised,
                hold,
                ..
            } = setup;
            // Close these copies, so that the streams reach EOF when the user's process and its children exit.
            drop((streams, hold));
            let ready = drop_init_privileges(plan, userns, is_supervised);
            if let Err(failure) = &ready {
                channel.send_failure(failure);
                exit_now(failure.exit_code());
            }
            drop(channel);
            // Host directories and the shim's lock were only needed during setup.
            let _ = close_inherited_from(3);
            supervise(child)
        }
        Err(failure) => {
            setup.channel.send_failure(&failure);
            exit_now(failure.exit_code())
        }
    }
}

fn drop_init_privileges(
    plan: &ProcessPlan,
    userns: Option<&UserNamespace>,
    is_supervised: bool,
) -> Result<(), Failure> {
    reset_signal_actions();
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None).context("block", "signals")?;
    let identity = identity::resolve_user(plan)?;
    let null = crate::stdio::open_null()?;
    nix::unistd::dup2_stdin(&null).context("duplicate", "standard input")?;
    nix::unistd::dup2_stdout(&null).context("duplicate", "standard output")?;
    nix::unistd::dup2_stderr(&null).context("duplicate", "standard error")?;
    if let Some(userns) = userns {
        userns.enter(false)?;
    }
    identity::drop_privileges(plan, &identity)?;
    if is_supervised {
        prctl::set_pdeathsig(Signal::SIGKILL).context("set", "the parent death signal")?;
    }
    Ok(())
}

/// Forwards signals and reaps children until the user's process exits.
fn supervise(child: Pid) -> ! {
    let all = SigSet::all();
    loop {
        match all.wait() {
            Ok(Signal::SIGCHLD) => {
                while let Ok(Some((pid, code))) = reap() {
                    if pid == child {
                        // The kernel kills the remaining processes in this PID namespace.
                        exit_now(code);
                    }
                }
            }
            // If the child has exited, the next SIGCHLD reaps it.
            Ok(signal) => drop(kill(child, signal)),
            // A real-time signal, which `Signal` cannot represent.
            Err(_) => {}
        }
    }
}
