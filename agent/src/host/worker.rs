//! The container of the [workers](gantry_worker) that fetch and decompress for the agent.
//!
//! A worker starts as root, and confines itself before it reads any input. It ends up in an empty file system and an empty network, in a
//! user namespace that maps no ID, as a user that owns nothing. Its seccomp filter allows only to compute, and to use the sockets that it
//! has. It cannot open, connect, fork or signal, so it needs no PID namespace and no cgroup of its own.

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

/// Runs this process, which an agent has started, as the worker for `job`.
///
/// # Errors
/// Fails if the job is unknown, the process cannot be confined, or the agent has closed its socket.
pub fn run_worker(job: &str) -> io::Result<()> {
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
    filter_system_calls().map_err(failed("load its seccomp filter"))
}

fn failed<E: Display>(action: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("failed to {action}: {error}"))
}

fn set_limits() -> io::Result<()> {
    prctl::set_name(c"gantry-worker")?;
    // The agent's unit protects it from the OOM killer, and children inherit that.
    fs::write("/proc/self/oom_score_adj", "1000")?;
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

/// These namespaces are created first, so that the worker's user namespace does not own them.
fn leave_the_node() -> nix::Result<()> {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    // Any mount point would do, and this one exists on every node.
    mount(Some("tmpfs"), "/proc", Some("tmpfs"), MsFlags::MS_RDONLY, NONE)?;
    chdir("/proc")?;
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

fn filter_system_calls() -> io::Result<()> {
    let plan = gantry_runtime::seccomp_plan(SECCOMP_PROFILE, 0).map_err(io::Error::other)?;
    let program = Vec::from_iter(plan.program.into_iter().map(seccomp::unpack));
    prctl::set_no_new_privs()?;
    Ok(seccomp::load(&program, plan.flags)?)
}
