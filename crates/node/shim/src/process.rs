//! The final setup steps of a container's main process or an exec: streams, environment, identity and program.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::DirBuilder;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use gantry_sys::process::{close_at_exec_from, exit_now, reset_signal_actions};
use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{chdir, getcwd, setsid};

use crate::channel::Channel;
use crate::failure::{ENTER_WORKDIR, FailureContext};
use crate::namespaces::UserNamespace;
use crate::plan::{HookPlan, HookState, ProcessPlan};
use crate::program::PATH_DEFAULT;
use crate::stdio::{ChildStreams, install_streams};
use crate::users::Identity;
use crate::{Failure, hooks, identity, program};

/// The default umask.
const UMASK_DEFAULT: u32 = 0o022;
/// CAP_SYS_ADMIN.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// The role of a process in its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// PID 1. It exits with the shim, and all other processes exit with it.
    Init,
    /// The user's main process, running under the built-in init.
    UnderInit,
    /// An exec.
    Exec,
}

/// A process that is about to execute its program.
#[derive(Debug)]
pub(crate) struct Setup<'a> {
    pub(crate) plan: &'a ProcessPlan,
    pub(crate) role: Role,
    pub(crate) streams: ChildStreams,
    pub(crate) channel: Channel,
    /// The user namespace to enter.
    pub(crate) userns: Option<&'a UserNamespace>,
    /// Whether the process is killed when the shim exits.
    pub(crate) is_supervised: bool,
    /// If set, the process waits before executing its program.
    pub(crate) hold: Option<Hold>,
    /// The hooks to run right before the exec, and their input.
    pub(crate) hooks: Option<(&'a [HookPlan], HookState)>,
}

/// The event that a process waits for before executing its program.
#[derive(Debug)]
pub(crate) enum Hold {
    /// A resume message on its channel.
    Channel,
    /// A connection on this listener, which then becomes its channel.
    Connection(OwnedFd),
}

/// Executes the plan's program, or reports the failure to the shim. Must run inside the container's namespaces and
/// root.
pub(crate) fn execute(setup: Setup<'_>) -> ! {
    let Setup {
        plan,
        role,
        streams,
        mut channel,
        userns,
        is_supervised,
        hold,
        hooks,
    } = setup;
    let result = prepare(plan, role, streams, &channel, userns)
        .and_then(|identity| wait_for_start(hold, plan, &identity, &mut channel).map(|()| identity))
        .and_then(|identity| {
            identity::drop_privileges(plan, &identity)?;
            if let Some((hooks, state)) = &hooks {
                hooks::run_all(hooks, state)?;
            }
            if is_supervised && role == Role::Init {
                // Changing the user clears this setting, so it is set afterwards. Without the shim, nothing would read
                // the output or exit status.
                prctl::set_pdeathsig(Signal::SIGKILL).context("set", "the parent death signal")?;
            }
            run(plan, &identity)
        });
    let Err(failure) = result;
    channel.send_failure(&failure);
    exit_now(failure.exit_code())
}

fn prepare(
    plan: &ProcessPlan,
    role: Role,
    streams: ChildStreams,
    channel: &Channel,
    userns: Option<&UserNamespace>,
) -> Result<Identity, Failure> {
    setsid().context("start", "a session")?;
    install_streams(streams, plan, channel, role != Role::Exec)?;
    let identity = identity::resolve_user(plan)?;
    identity::chown_streams(&identity, userns)?;
    identity::check_groups(&identity, userns)?;
    identity::set_limits(plan)?;
    identity::set_apparmor_profile(plan)?;
    enter_working_dir(&plan.cwd, role)?;
    reset_signals()?;
    umask(Mode::from_bits_truncate(plan.umask.unwrap_or(UMASK_DEFAULT)));
    // This works under a seccomp filter too, because close_range is on its allow list.
    close_at_exec_from(3 + plan.passed_fds).context("set close-on-exec on", "descriptors")?;
    if let Some(userns) = userns {
        // An exec joins the mount namespace that the init process created.
        userns.enter(role != Role::Exec && plan.capabilities.bounding & CAP_SYS_ADMIN != 0)?;
    }
    Ok(identity)
}

/// Waits for the start signal. Checks the program first, so that a failure is reported while the creator is still
/// listening.
fn wait_for_start(
    hold: Option<Hold>,
    plan: &ProcessPlan,
    identity: &Identity,
    channel: &mut Channel,
) -> Result<(), Failure> {
    let Some(hold) = hold else { return Ok(()) };
    program::find(plan, &environment(plan, identity))?;
    channel.send_created()?;
    match hold {
        Hold::Channel => channel.wait(),
        Hold::Connection(listener) => {
            let connection = gantry_sys::socket::accept_blocking(&listener).context("wait for", "the start signal")?;
            *channel = Channel::from_connection(connection);
            channel.wait()
        }
    }
}

fn reset_signals() -> Result<(), Failure> {
    reset_signal_actions();
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None).context("unblock", "signals")
}

/// Enters the working directory. As in Docker, it is created if missing for the main process, but not for an exec.
fn enter_working_dir(cwd: &Path, role: Role) -> Result<(), Failure> {
    let cwd = if cwd.as_os_str().is_empty() {
        Path::new("/")
    } else {
        cwd
    };
    let object = cwd.display();
    match chdir(cwd) {
        Err(Errno::ENOENT) if role != Role::Exec => {
            let mut builder = DirBuilder::new();
            builder.recursive(true).mode(0o755);
            builder.create(cwd).context("create working directory", &object)?;
            chdir(cwd).context(ENTER_WORKDIR, &object)?;
        }
        result => result.context(ENTER_WORKDIR, &object)?,
    }
    // `getcwd` fails for a directory outside the root, which prevents an escape through a host descriptor.
    getcwd().map(drop).context("verify working directory", object)
}

fn run(plan: &ProcessPlan, identity: &Identity) -> Result<Infallible, Failure> {
    let environment = environment(plan, identity);
    let program = plan.args.first().map_or("", String::as_str);
    let c_string = |text: &String| {
        CString::new(text.as_str())
            .map_err(|_| Failure::with_reason("exec", program, "an argument or variable contains a NUL byte"))
    };
    let args = plan.args.iter().map(c_string).collect::<Result<Vec<_>, _>>()?;
    let variables = environment.iter().map(c_string).collect::<Result<Vec<_>, _>>()?;
    program::execute(plan, &args, &variables, &environment)
}

/// Returns the plan's variables, followed by the defaults that the plan does not set.
fn environment(plan: &ProcessPlan, identity: &Identity) -> Vec<String> {
    let mut variables = plan.env.clone();
    let mut add_missing = |name: &str, value: &str| {
        let is_set = variables
            .iter()
            .any(|variable| variable.split('=').next() == Some(name));
        if !is_set && !value.is_empty() {
            variables.push(format!("{name}={value}"));
        }
    };
    if plan.add_default_env {
        let host_name = nix::unistd::gethostname().unwrap_or_default();
        add_missing("PATH", PATH_DEFAULT);
        add_missing("HOSTNAME", &host_name.to_string_lossy());
        add_missing("TERM", if plan.tty { "xterm" } else { "" });
    }
    add_missing("HOME", &identity.home);
    variables
}
