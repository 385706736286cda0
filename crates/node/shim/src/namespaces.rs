//! Creates and joins namespaces.
//!
//! A new user namespace is created by a dedicated holder process, together with the namespaces that it must own. The
//! container's init process stays privileged until everything is mounted and enters the user namespace last.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use gantry_sys::capability::keep_across_setuid;
use gantry_sys::process::{CloneResult, clone_process, pidfd_send_signal};
use gantry_sys::{Errno, loopback};
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::sys::wait::waitpid;
use nix::unistd::{Gid, Pid, Uid, pause, setfsgid, setfsuid};

use crate::Failure;
use crate::failure::FailureContext;
use crate::plan::{IdRange, IdRanges, NamespacePlan, NamespacesPlan, UserNamespacePlan};

/// A user namespace other than the host's.
#[derive(Debug)]
pub(crate) struct UserNamespace {
    pub(crate) namespace: OwnedFd,
    pub(crate) ranges: IdRanges,
}

impl UserNamespace {
    /// Returns the user namespace of a process, or `None` if it is the same as this process's.
    pub(crate) fn of_process(pid: i32) -> Result<Option<Self>, Failure> {
        let own = fs::read_link("/proc/self/ns/user").context("stat", "the user namespace")?;
        let path = format!("/proc/{pid}/ns/user");
        if fs::read_link(&path).context("stat", &path)? == own {
            return Ok(None);
        }
        let ranges = |name: &str| -> Result<Vec<IdRange>, Failure> {
            let path = format!("/proc/{pid}/{name}");
            let text = fs::read_to_string(&path).context("read", &path)?;
            Ok(text.lines().filter_map(parse_range).collect())
        };
        Ok(Some(Self {
            namespace: open_namespace(Path::new(&path))?,
            ranges: IdRanges {
                uids: ranges("uid_map")?,
                gids: ranges("gid_map")?,
            },
        }))
    }

    /// Makes this process create files as the namespace's root user, while keeping its privileges. Host IDs are
    /// unmapped in an ID-mapped mount.
    pub(crate) fn set_fs_ids_to_root(&self) -> Result<(), Failure> {
        let uid = self.uid(0)?;
        let gid = self.gid(0)?;
        keep_across_setuid().context("keep", "capabilities")?;
        setfsgid(Gid::from_raw(gid));
        setfsuid(Uid::from_raw(uid));
        // `setfsuid` only returns the previous value, so call it again to verify the change.
        if setfsuid(Uid::from_raw(uid)) == Uid::from_raw(uid) {
            Ok(())
        } else {
            Err(Failure::new("set fsuid to", uid, Errno::EPERM))
        }
    }

    pub(crate) fn uid(&self, inside: u32) -> Result<u32, Failure> {
        let outside = self.ranges.uid_outside(inside);
        outside.ok_or_else(|| unmapped("use user ID", inside, &self.ranges.uids))
    }

    pub(crate) fn gid(&self, inside: u32) -> Result<u32, Failure> {
        let outside = self.ranges.gid_outside(inside);
        outside.ok_or_else(|| unmapped("use group ID", inside, &self.ranges.gids))
    }

    /// Enters the namespace, gaining all capabilities inside and losing those outside. With `mounts`, also creates a
    /// mount namespace owned by it, which a container that may mount needs. Existing mounts are then locked and cannot
    /// be unmounted separately.
    pub(crate) fn enter(&self, mounts: bool) -> Result<(), Failure> {
        setns(&self.namespace, CloneFlags::CLONE_NEWUSER).context("enter", "the user namespace")?;
        if mounts {
            unshare(CloneFlags::CLONE_NEWNS).context("unshare", "the mount namespace")?;
        }
        Ok(())
    }
}

fn unmapped(action: &str, id: u32, ranges: &[IdRange]) -> Failure {
    let mut mapped = Vec::new();
    for range in ranges {
        let last = range.inside.saturating_add(range.count.saturating_sub(1));
        mapped.push(format!("{} to {last}", range.inside));
    }
    let reason = format!(
        "the container's user namespace has only the IDs {}; use one of those in the manifest or the image",
        mapped.join(", ")
    );
    Failure::with_reason(action, id, reason)
}

fn parse_range(line: &str) -> Option<IdRange> {
    let mut numbers = line.split_whitespace().map(str::parse::<u32>);
    Some(IdRange {
        inside: numbers.next()?.ok()?,
        outside: numbers.next()?.ok()?,
        count: numbers.next()?.ok()?,
    })
}

/// A process that keeps namespaces alive until they are joined. Killed on drop.
#[derive(Debug)]
pub(crate) struct NamespaceHolder {
    pid: Pid,
    pidfd: OwnedFd,
    flags: CloneFlags,
}

impl NamespaceHolder {
    fn start(flags: CloneFlags) -> Result<Self, Failure> {
        match clone_process(flags).context("clone", "a process for namespaces")? {
            CloneResult::Child => {
                // Wait to be killed by the parent or when the parent exits.
                let _ = prctl::set_pdeathsig(Signal::SIGKILL);
                loop {
                    pause();
                }
            }
            CloneResult::Parent { pid, pidfd } => Ok(Self { pid, pidfd, flags }),
        }
    }

    fn map(&self, ranges: &IdRanges) -> Result<(), Failure> {
        for (file, ranges) in [("uid_map", &ranges.uids), ("gid_map", &ranges.gids)] {
            let path = format!("/proc/{}/{file}", self.listed_pid()?);
            // The kernel accepts a map only once, in a single write.
            let text: String = ranges.iter().map(|range| range.line()).collect();
            fs::write(&path, text).context("write", &path)?;
        }
        Ok(())
    }

    /// Returns the holder's PID as listed in `/proc`. During setup, the container's init process still sees the host's
    /// `/proc`, whereas [`Self::pid`] is in the container's PID namespace.
    fn listed_pid(&self) -> Result<i32, Failure> {
        let path = format!("/proc/self/fdinfo/{}", self.pidfd.as_raw_fd());
        let text = fs::read_to_string(&path).context("read", &path)?;
        let pid = text
            .lines()
            .find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
        pid.ok_or_else(|| Failure::with_reason("read", path, "no PID found"))
    }

    fn user_namespace(&self) -> Result<OwnedFd, Failure> {
        open_namespace(Path::new(&format!("/proc/{}/ns/user", self.listed_pid()?)))
    }

    /// Joins the holder's namespaces, except the user namespace.
    pub(crate) fn join(&self) -> Result<(), Failure> {
        let flags = self.flags - CloneFlags::CLONE_NEWUSER;
        if flags.is_empty() {
            return Ok(());
        }
        setns(&self.pidfd, flags).context("join", "the container's namespaces")
    }
}

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        // SIGKILL always works. A copy of this value in another process does not block, because the holder is not its
        // child.
        let _ = pidfd_send_signal(&self.pidfd, Signal::SIGKILL as i32);
        let _ = waitpid(self.pid, None);
    }
}

/// The namespaces that are created before the container's init process.
#[derive(Debug, Default)]
pub(crate) struct PreparedNamespaces {
    pub(crate) user: Option<UserNamespace>,
    pub(crate) holder: Option<NamespaceHolder>,
    /// A pre-created network namespace with its loopback up.
    pub(crate) network: Option<OwnedFd>,
}

impl PreparedNamespaces {
    /// Creates or opens the user namespace and the namespaces that it owns. A pre-created network namespace is used if
    /// the plan needs a new one owned by the host's user namespace.
    pub(crate) fn create(plan: &NamespacesPlan, network: Option<OwnedFd>) -> Result<Self, Failure> {
        match &plan.user {
            UserNamespacePlan::Host => Ok(Self {
                network: network.filter(|_| plan.network == NamespacePlan::New),
                ..Self::default()
            }),
            UserNamespacePlan::Path { path, ranges } => Ok(Self {
                user: Some(UserNamespace {
                    namespace: open_namespace(path)?,
                    ranges: ranges.clone(),
                }),
                ..Self::default()
            }),
            UserNamespacePlan::New(ranges) => {
                let holder = NamespaceHolder::start(CloneFlags::CLONE_NEWUSER | new_in_user_namespace(plan))?;
                holder.map(ranges)?;
                let namespace = holder.user_namespace()?;
                Ok(Self {
                    user: Some(UserNamespace {
                        namespace,
                        ranges: ranges.clone(),
                    }),
                    holder: Some(holder),
                    network: None,
                })
            }
        }
    }

    /// Returns the clone flags for the container's init process.
    pub(crate) fn clone_flags(&self, plan: &NamespacesPlan) -> CloneFlags {
        let mut flags = CloneFlags::CLONE_NEWNS;
        if plan.pid == NamespacePlan::New {
            flags |= CloneFlags::CLONE_NEWPID;
        }
        if let UserNamespacePlan::New(_) = plan.user {
            return flags;
        }
        flags |= new_in_user_namespace(plan);
        if self.network.is_some() {
            flags -= CloneFlags::CLONE_NEWNET;
        }
        flags
    }

    /// Joins the remaining namespaces. Runs in the container's init process.
    pub(crate) fn join(&self, plan: &NamespacesPlan) -> Result<(), Failure> {
        self.holder.as_ref().map_or(Ok(()), NamespaceHolder::join)?;
        join(plan)?;
        match &self.network {
            Some(network) => setns(network, CloneFlags::CLONE_NEWNET).context("join", "the network namespace"),
            None if plan.network == NamespacePlan::New => loopback::bring_up().context("bring up", "lo"),
            None => Ok(()),
        }
    }
}

/// Creates a network namespace with only a loopback interface. The calling process stays in its own namespace.
pub(crate) fn new_network() -> Result<OwnedFd, Failure> {
    let current = || open_namespace(Path::new("/proc/self/ns/net"));
    let own = current()?;
    unshare(CloneFlags::CLONE_NEWNET).context("unshare", "the network namespace")?;
    let created = current()?;
    loopback::bring_up().context("bring up", "lo")?;
    setns(own, CloneFlags::CLONE_NEWNET).context("return to", "the network namespace")?;
    Ok(created)
}

/// Creates a user namespace that is used only for its ID mapping.
pub(crate) fn mapping(ranges: &IdRanges) -> Result<OwnedFd, Failure> {
    let holder = NamespaceHolder::start(CloneFlags::CLONE_NEWUSER)?;
    holder.map(ranges)?;
    holder.user_namespace()
}

fn new_in_user_namespace(plan: &NamespacesPlan) -> CloneFlags {
    let kinds = [
        (&plan.network, CloneFlags::CLONE_NEWNET),
        (&plan.ipc, CloneFlags::CLONE_NEWIPC),
        (&plan.uts, CloneFlags::CLONE_NEWUTS),
    ];
    kinds
        .into_iter()
        .filter(|(kind, _)| **kind == NamespacePlan::New)
        .fold(CloneFlags::empty(), |flags, (_, flag)| flags | flag)
}

/// Joins the namespaces that the plan names by path, and creates those that the process must unshare itself.
fn join(plan: &NamespacesPlan) -> Result<(), Failure> {
    for (kind, flag, name) in [
        (&plan.network, CloneFlags::CLONE_NEWNET, "network"),
        (&plan.ipc, CloneFlags::CLONE_NEWIPC, "ipc"),
        (&plan.uts, CloneFlags::CLONE_NEWUTS, "uts"),
        (&plan.cgroup, CloneFlags::CLONE_NEWCGROUP, "cgroup"),
        (
            &plan.time,
            CloneFlags::from_bits_retain(nix::libc::CLONE_NEWTIME),
            "time",
        ),
    ] {
        if let NamespacePlan::Path(path) = kind {
            let object = || format!("{name} namespace {}", path.display());
            setns(open_namespace(path)?, flag).context("join", object())?;
        }
    }
    if plan.cgroup == NamespacePlan::New {
        // Must follow joining the cgroups, so that the container's cgroup becomes the namespace's root.
        unshare(CloneFlags::CLONE_NEWCGROUP).context("unshare", "the cgroup namespace")?;
    }
    create_time_namespace(plan)
}

/// Creates the time namespace. Its offsets can only be set until the first process enters it.
fn create_time_namespace(plan: &NamespacesPlan) -> Result<(), Failure> {
    if plan.time != NamespacePlan::New {
        return Ok(());
    }
    let flag = CloneFlags::from_bits_retain(nix::libc::CLONE_NEWTIME);
    unshare(flag).context("unshare", "the time namespace")?;
    for offset in &plan.time_offsets {
        let text = format!("{} {} {}", offset.clock, offset.seconds, offset.nanoseconds);
        fs::write("/proc/self/timens_offsets", &text).context("set clock offset", text)?;
    }
    let namespace = open_namespace(Path::new("/proc/self/ns/time_for_children"))?;
    setns(namespace.as_fd(), flag).context("enter", "the time namespace")
}

/// Opens a namespace file.
pub(crate) fn open_namespace(path: &Path) -> Result<OwnedFd, Failure> {
    open(path, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty()).context("open namespace", path.display())
}
