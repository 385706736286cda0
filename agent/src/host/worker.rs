//! The container of the [workers](gantry_worker) that fetch and decompress for the agent.
//!
//! A worker starts as root, and confines itself before it reads any input. It ends up in an empty file system and an empty network, in a
//! user namespace that maps no ID, as a user that owns nothing. Its seccomp filter allows only to compute, and to use the sockets that it
//! has. It cannot open, connect, fork or signal, so it needs no PID namespace. One that works for a helper shares its cgroup.

use std::fmt::Display;
use std::{fs, io};

use gantry_archive::compression;
use gantry_model::ByteSize;
use gantry_sys::{capability, seccomp};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::{chdir, pivot_root};

use super::confinement::{WORKER, change_user, drop_bounding_set};

/// The address space that a worker may add to that of the binary. Twice the largest window that the xz and zstd decoders accept.
const MEMORY_MAX: ByteSize = ByteSize::mib(256);

const SECCOMP_PROFILE: &str = include_str!("worker_seccomp.json");

/// Where the next root is assembled. Any mount point would do, and this one exists on every node.
pub(super) const NEW_ROOT: &str = "/proc";

const NONE: Option<&str> = None;

/// Runs this process, which an agent has started, as the worker for `job`.
///
/// # Errors
/// Fails if the job is unknown, the process cannot be confined, or the agent has closed its socket.
pub(crate) fn run_worker(job: &str) -> io::Result<()> {
    gantry_sys::process::close_inherited_from(3)?;
    match job {
        gantry_dialer::FETCH_JOB => gantry_dialer::run_fetch_worker(confine),
        compression::WORKER_JOB => compression::run_worker(confine),
        _ => Err(io::Error::other(format!("unknown job '{job}'"))),
    }
}

fn confine() -> io::Result<()> {
    set_limits().map_err(failed("set its limits"))?;
    leave_the_node().map_err(failed("enter an empty file system and network"))?;
    change_user(&WORKER).map_err(failed("change its user"))?;
    let action = "create a user namespace (the sysctl user.max_user_namespaces must allow that)";
    enter_user_namespace().map_err(failed(action))?;
    // A change of credentials resets this. If the agent has exited before, the worker fails to report to it.
    prctl::set_pdeathsig(Signal::SIGKILL).map_err(failed("set its parent-death signal"))?;
    filter_system_calls(SECCOMP_PROFILE, 0).map_err(failed("load its seccomp filter"))
}

pub(super) fn failed<E: Display>(action: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("failed to {action}: {error}"))
}

fn set_limits() -> io::Result<()> {
    prctl::set_name(c"gantry-worker")?;
    prefer_for_oom_kill()?;
    let status = fs::read_to_string("/proc/self/status")?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
    let size_kib = size.and_then(|size| size.trim_end_matches("kB").trim().parse::<u64>().ok());
    let address_space = size_kib.ok_or(io::ErrorKind::InvalidData)? * 1024 + MEMORY_MAX.0;
    setrlimit(Resource::RLIMIT_AS, address_space, address_space)?;
    for resource in [Resource::RLIMIT_CORE, Resource::RLIMIT_NOFILE, Resource::RLIMIT_NPROC] {
        setrlimit(resource, 0, 0)?;
    }
    Ok(())
}

/// The agent's unit protects it from the OOM killer, and children inherit that. With equal values, the kernel kills the largest process.
pub(super) fn prefer_for_oom_kill() -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", "1000")
}

/// These namespaces are created first, so that the worker's user namespace does not own them.
fn leave_the_node() -> nix::Result<()> {
    unshare_privately(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS)?;
    mount_new_root(MsFlags::MS_RDONLY)?;
    enter_new_root()
}

/// Enters new namespaces, and a mount namespace that propagates nothing.
pub(super) fn unshare_privately(others: CloneFlags) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS | others)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
}

pub(super) fn mount_new_root(flags: MsFlags) -> nix::Result<()> {
    mount(Some("tmpfs"), NEW_ROOT, Some("tmpfs"), flags, NONE)
}

pub(super) fn enter_new_root() -> nix::Result<()> {
    chdir(NEW_ROOT)?;
    // Unlike `chroot`, this releases the node's mounts, which the worker would otherwise keep busy.
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")
}

/// The process still has `CAP_SYS_ADMIN`, without which some distributions refuse this. It gets all capabilities in the new namespace.
fn enter_user_namespace() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWUSER)?;
    drop_bounding_set(0)?;
    capability::set(0, 0, 0)
}

/// Loads the rules of a profile that apply with these capabilities.
pub(super) fn filter_system_calls(profile: &str, capabilities: u64) -> io::Result<()> {
    let plan = gantry_runtime::seccomp_plan(profile, capabilities).map_err(io::Error::other)?;
    let program = Vec::from_iter(plan.program.into_iter().map(seccomp::unpack));
    prctl::set_no_new_privs()?;
    Ok(seccomp::load(&program, plan.flags)?)
}
