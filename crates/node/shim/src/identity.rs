//! Sets a process's identity and limits, and drops its privileges step by step to those in the plan.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use gantry_sys::schedule::Schedule;
use gantry_sys::{capability, process as sys_process, schedule, seccomp};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{Gid, Uid, fchown, setgroups, setresgid, setresuid};

use crate::Failure;
use crate::failure::FailureContext;
use crate::namespaces::UserNamespace;
use crate::plan::{ProcessPlan, UserPlan};
use crate::users::{FILE_LENGTH_MAX, Identity, home_of, resolve};

/// The highest capability number that fits into the two words of the kernel's interface.
const CAPABILITY_MAX: u32 = 63;

/// Resolves the plan's user in the current root, which must be the container's.
pub(crate) fn resolve_user(plan: &ProcessPlan) -> Result<Identity, Failure> {
    let passwd = read_accounts("/etc/passwd")?;
    match &plan.user {
        UserPlan::Named {
            user,
            group,
            group_add,
            adds_memberships,
        } => {
            let groups = read_accounts("/etc/group")?;
            let name = if user.is_empty() { "0" } else { user };
            resolve((name, group.as_deref()), group_add, *adds_memberships, &passwd, &groups)
                .map_err(|unknown| Failure::with_reason("run as", user, unknown))
        }
        UserPlan::Numeric { uid, gid, groups } => Ok(Identity {
            uid: *uid,
            gid: *gid,
            groups: groups.clone(),
            home: home_of(*uid, &passwd),
        }),
    }
}

/// Reads an account file. A missing file is treated as empty. A FIFO or device in its place must not block.
fn read_accounts(path: &str) -> Result<String, Failure> {
    let opened = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(path);
    let file = match opened {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(String::new()),
        Err(error) => return Err(error).context("open", path),
    };
    if !file.metadata().context("stat", path)?.is_file() {
        return Err(Failure::with_reason("read", path, "not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(FILE_LENGTH_MAX)
        .read_to_end(&mut bytes)
        .context("read", path)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sets the plan's resource limits, while this process can still raise them.
pub(crate) fn set_limits(plan: &ProcessPlan) -> Result<(), Failure> {
    for (number, soft, hard) in &plan.rlimits {
        let resource =
            resource_of(*number).ok_or_else(|| Failure::with_reason("set rlimit", number, "unknown resource"))?;
        setrlimit(resource, *soft, *hard).context("set rlimit", format!("{resource:?} to {soft}:{hard}"))?;
    }
    if let Some(adjustment) = plan.oom_score_adj {
        let path = "/proc/self/oom_score_adj";
        std::fs::write(path, adjustment.to_string()).context("write", format!("{adjustment} to {path}"))?;
    }
    schedule(plan)
}

fn schedule(plan: &ProcessPlan) -> Result<(), Failure> {
    if let Some(requested) = plan.scheduler {
        let requested = Schedule {
            policy: requested.policy,
            flags: requested.flags,
            nice: requested.nice,
            priority: requested.priority,
            runtime_ns: requested.runtime_ns,
            deadline_ns: requested.deadline_ns,
            period_ns: requested.period_ns,
        };
        schedule::set(requested).context("set scheduler", format!("{requested:?}"))?;
    }
    if let Some(requested) = plan.io_priority {
        let object = || format!("class {} level {}", requested.class, requested.level);
        schedule::set_io_priority(requested.class, requested.level).context("set io priority", object())?;
    }
    if let Some(persona) = plan.personality {
        sys_process::set_personality(persona).context("set personality", format!("{persona:#x}"))?;
    }
    Ok(())
}

/// Sets the AppArmor profile, which takes effect on exec. The planner has verified that the kernel supports AppArmor.
pub(crate) fn set_apparmor_profile(plan: &ProcessPlan) -> Result<(), Failure> {
    let Some(profile) = &plan.apparmor else { return Ok(()) };
    // Kernels before 5.8 have only the file that all security modules share.
    let path = match "/proc/self/attr/apparmor/exec" {
        own if Path::new(own).exists() => own,
        _ => "/proc/self/attr/exec",
    };
    let mut file = File::options().write(true).open(path).context("open", path)?;
    match file.write_all(format!("exec {profile}").as_bytes()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(Failure::with_reason(
            "apply AppArmor profile",
            profile,
            "no profile of that name is loaded on this node; load it with apparmor_parser",
        )),
        result => result.context("apply AppArmor profile", profile),
    }
}

fn resource_of(number: u32) -> Option<Resource> {
    const ALL: [Resource; 16] = [
        Resource::RLIMIT_CPU,
        Resource::RLIMIT_FSIZE,
        Resource::RLIMIT_DATA,
        Resource::RLIMIT_STACK,
        Resource::RLIMIT_CORE,
        Resource::RLIMIT_RSS,
        Resource::RLIMIT_NPROC,
        Resource::RLIMIT_NOFILE,
        Resource::RLIMIT_MEMLOCK,
        Resource::RLIMIT_AS,
        Resource::RLIMIT_LOCKS,
        Resource::RLIMIT_SIGPENDING,
        Resource::RLIMIT_MSGQUEUE,
        Resource::RLIMIT_NICE,
        Resource::RLIMIT_RTPRIO,
        Resource::RLIMIT_RTTIME,
    ];
    ALL.into_iter().find(|resource| *resource as u32 == number)
}

/// Changes the owner of the standard streams to the process's user, so that it can reopen them by path (`/dev/stdout`).
pub(crate) fn chown_streams(identity: &Identity, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    let (uid, gid) = match userns {
        Some(userns) => (userns.uid(identity.uid)?, userns.gid(identity.gid)?),
        None => (identity.uid, identity.gid),
    };
    let uid = Some(Uid::from_raw(uid));
    let gid = Some(Gid::from_raw(gid));
    let input = std::io::stdin();
    let output = std::io::stdout();
    let error = std::io::stderr();
    for stream in [input.as_fd(), output.as_fd(), error.as_fd()] {
        if !crate::devices::is_null(stream) {
            // If this fails, the process can still use the stream but cannot reopen it.
            let _ = fchown(stream, uid, if is_terminal(stream) { None } else { gid });
        }
    }
    Ok(())
}

/// Fails for a supplementary group that the user namespace lacks, which `setgroups` would only call an invalid argument.
pub(crate) fn check_groups(identity: &Identity, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    let Some(userns) = userns else { return Ok(()) };
    for group in &identity.groups {
        userns.gid(*group)?;
    }
    Ok(())
}

fn is_terminal(stream: impl AsFd) -> bool {
    nix::unistd::isatty(stream).unwrap_or(false)
}

/// Switches to the user and applies the plan's capabilities and seccomp filter. With no_new_privs the filter is loaded
/// last. Otherwise loading it requires CAP_SYS_ADMIN, so it must happen before capabilities are dropped.
pub(crate) fn drop_privileges(plan: &ProcessPlan, identity: &Identity) -> Result<(), Failure> {
    if plan.no_new_privileges {
        prctl::set_no_new_privs().context("set", "no_new_privs")?;
    } else {
        filter(plan)?;
    }
    for number in 0..=CAPABILITY_MAX {
        if plan.capabilities.bounding & 1 << number == 0 && capability::drop_bounding(number).is_err() {
            // The kernel knows no higher capability.
            break;
        }
    }
    prctl::set_keepcaps(true).context("keep", "capabilities")?;
    let groups: Vec<Gid> = identity.groups.iter().copied().map(Gid::from_raw).collect();
    setgroups(&groups).context("set", "supplementary groups")?;
    let uid = Uid::from_raw(identity.uid);
    let gid = Gid::from_raw(identity.gid);
    setresgid(gid, gid, gid).context("switch to group", gid)?;
    setresuid(uid, uid, uid).context("switch to user", uid)?;
    prctl::set_keepcaps(false).context("keep", "capabilities")?;
    let permitted = capability::permitted().context("read", "capabilities")?;
    let sets = plan.capabilities;
    let allowed = sets.permitted & permitted;
    let inheritable = sets.inheritable & permitted;
    capability::set(sets.effective & allowed, allowed, inheritable).context("set", "capabilities")?;
    capability::clear_ambient().context("clear", "ambient capabilities")?;
    for number in (0..=CAPABILITY_MAX).filter(|number| sets.ambient & allowed & inheritable & 1 << number != 0) {
        capability::raise_ambient(number).context("raise", format!("ambient capability {number}"))?;
    }
    if plan.no_new_privileges { filter(plan) } else { Ok(()) }
}

fn filter(plan: &ProcessPlan) -> Result<(), Failure> {
    let Some(filter) = &plan.seccomp else { return Ok(()) };
    let program: Vec<_> = filter.program.iter().copied().map(seccomp::unpack).collect();
    seccomp::load(&program, filter.flags).context("load", "the seccomp filter")
}
