//! A cgroup: the same path under every hierarchy that has a controller Gantry uses.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::error::{read, write};
use crate::layout::{Hierarchy, V2Support};
use crate::path::CgroupPath;
use crate::{
    CgroupError, Controller, Layout, Limits, OomSource, OomWatch, cpu, cpuset, device_filter, freezer, hugetlb, io,
    memory, network, pids, rdma, unified,
};

/// Timeout for killed processes to leave their cgroup. A dying process can be blocked on disk I/O.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval while waiting for a cgroup to become empty.
const EMPTY_POLL: Duration = Duration::from_micros(500);

/// A cgroup managed by Gantry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    layout: Layout,
    /// `parent/name`, relative to each hierarchy's mount point.
    path: PathBuf,
}

impl Group {
    /// Refers to the cgroup `name` under `parent` (`gantry`, or another agent's parent), whether or not it exists.
    #[must_use]
    pub fn at(layout: &Layout, parent: &str, name: &str) -> Self {
        Self {
            layout: layout.clone(),
            path: Path::new(parent.trim_matches('/')).join(name),
        }
    }

    /// Creates the cgroup, or adopts an existing one, and sets its limits.
    ///
    /// # Errors
    /// Fails if a directory cannot be created or a limit is rejected. Anything already created is left for
    /// [`Group::remove`].
    pub fn create(layout: &Layout, parent: &str, name: &str, limits: &Limits) -> Result<Self, CgroupError> {
        let group = Self::at(layout, parent, name);
        if let Some(mount) = layout.unified() {
            group.enable_in_unified(mount, &group.controllers_in_unified())?;
        }
        for dir in group.dirs() {
            create_dir(&dir)?;
        }
        if let Ok(Hierarchy::V1(mount)) = layout.hierarchy(Controller::Cpuset) {
            cpuset::inherit_v1(mount, &mount.join(&group.path))?;
        }
        group.update(limits)?;
        Ok(group)
    }

    /// Returns the path relative to each hierarchy's mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the hierarchies that the cgroup is in.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns whether the cgroup exists in any hierarchy.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.dirs().iter().any(|dir| dir.exists())
    }

    /// Returns the controllers to enable in the unified hierarchy.
    fn controllers_in_unified(&self) -> BTreeSet<&'static str> {
        let listed = Controller::ALL.into_iter().filter_map(|controller| {
            let is_in_v2 = matches!(self.layout.hierarchy(controller), Ok(Hierarchy::V2(_)));
            match controller.in_v2() {
                V2Support::Listed(name) if is_in_v2 => Some(name),
                V2Support::Listed(_) | V2Support::Core | V2Support::Absent => None,
            }
        });
        listed.collect()
    }

    /// Enables controllers in every ancestor, as v2 requires. They are enabled one at a time, so that one failure does
    /// not block the others. A missing optional controller is reported when its file is written.
    fn enable_in_unified(&self, mount: &Path, wanted: &BTreeSet<&str>) -> Result<(), CgroupError> {
        let mut dir = mount.to_path_buf();
        for part in &self.path {
            create_dir(&dir)?;
            let control = dir.join("cgroup.subtree_control");
            let enabled = read(&control)?;
            let is_missing = |name: &&&str| !enabled.split_whitespace().any(|have| have == **name);
            for controller in wanted.iter().filter(is_missing) {
                let outcome = write(&control, &format!("+{controller}"));
                if matches!(*controller, "cpu" | "memory" | "pids") {
                    outcome?;
                }
            }
            dir.push(part);
        }
        Ok(())
    }

    /// Creates the cgroup in a hybrid setup's unified hierarchy if a limit needs it, and moves running processes there.
    /// This is done lazily because that hierarchy has few useful controllers, and joining it takes longer than joining
    /// all others.
    fn extend_to_unified(&self, limits: &Limits) -> Result<(), CgroupError> {
        let in_v2 = |controller| matches!(self.layout.hierarchy(controller), Ok(Hierarchy::V2(_)));
        let mut wanted: BTreeSet<&str> = unified::controllers(&limits.unified).collect();
        if !limits.hugetlb.is_empty() && in_v2(Controller::HugeTlb) {
            wanted.insert("hugetlb");
        }
        if !limits.rdma.is_empty() && in_v2(Controller::Rdma) {
            wanted.insert("rdma");
        }
        if wanted.is_empty() && limits.unified.is_empty() {
            return Ok(());
        }
        let Some(mount) = self.layout.unified_mount() else {
            return Ok(());
        };
        let dir = mount.join(&self.path);
        let is_new = !dir.exists();
        self.enable_in_unified(mount, &wanted)?;
        create_dir(&dir)?;
        if is_new {
            for process in self.processes()? {
                write(&dir.join("cgroup.procs"), &process.to_string())?;
            }
        }
        Ok(())
    }

    /// Sets the given limits and leaves the others unchanged. Works while processes are running.
    ///
    /// # Errors
    /// Fails if a limit is rejected. Limits of earlier controllers (in the order of [`Limits`]) remain set.
    pub fn update(&self, limits: &Limits) -> Result<(), CgroupError> {
        self.extend_to_unified(limits)?;
        if limits.cpu != Default::default() {
            cpu::apply(&self.dir(Controller::Cpu)?, &limits.cpu)?;
        }
        if limits.cpuset != Default::default() {
            cpuset::apply(&self.dir(Controller::Cpuset)?, &limits.cpuset)?;
        }
        if limits.memory != Default::default() {
            memory::apply(&self.dir(Controller::Memory)?, &limits.memory)?;
        }
        if let Some(limit) = limits.pids {
            pids::apply(self.dir(Controller::Pids)?.path(), limit)?;
        }
        if limits.io != Default::default() {
            io::apply(&self.dir(Controller::Io)?, &limits.io)?;
        }
        if !limits.hugetlb.is_empty() {
            hugetlb::apply(&self.dir(Controller::HugeTlb)?, &limits.hugetlb)?;
        }
        if !limits.rdma.is_empty() {
            rdma::apply(self.dir(Controller::Rdma)?.path(), &limits.rdma)?;
        }
        network::apply(&self.layout, self.path(), &limits.network)?;
        if let Some(policy) = &limits.devices {
            device_filter::apply(&self.dir(Controller::Devices)?, policy)?;
        }
        self.apply_unified(limits)
    }

    fn apply_unified(&self, limits: &Limits) -> Result<(), CgroupError> {
        let Some((name, value)) = limits.unified.first_key_value() else {
            return Ok(());
        };
        let mount = self.layout.unified_mount().ok_or_else(|| CgroupError::Unsupported {
            controller: "unified",
            setting: name.clone(),
            value: value.clone(),
            reason: "cgroup v2 is not mounted",
            hint: "use the equivalent v1 limits",
        })?;
        unified::apply(&mount.join(&self.path), &limits.unified)
    }

    /// Makes the memory reservations of its children effective. In v2, no child is protected from reclaim by more than its parent is. A
    /// parent with more than their sum would share the rest among all children, including those without a reservation.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn protect_reservations(&self) -> Result<(), CgroupError> {
        match self.dir(Controller::Memory)? {
            CgroupPath::V2(group) => memory::protect_children(&group),
            CgroupPath::V1(_) => Ok(()),
        }
    }

    /// Returns the files, one per hierarchy, that a single-threaded process writes `0` to in order to join.
    ///
    /// The v1 files move only the calling thread. This avoids waiting for all concurrently forking or exiting
    /// processes, which can take a kernel grace period and would dominate container start time. In v2 the wait can be
    /// avoided by cloning into the cgroup.
    #[must_use]
    pub fn join_files(&self) -> Vec<PathBuf> {
        let unified = self.unified_dir();
        let file = |dir: &PathBuf| {
            if Some(dir) == unified.as_ref() {
                "cgroup.procs"
            } else {
                "tasks"
            }
        };
        self.dirs().iter().map(|dir| dir.join(file(dir))).collect()
    }

    /// Returns the `cgroup.procs` file of each hierarchy, which lists the processes and accepts a PID to move.
    #[must_use]
    pub fn procs_files(&self) -> Vec<PathBuf> {
        self.dirs().into_iter().map(|dir| dir.join("cgroup.procs")).collect()
    }

    /// Returns the v2 or freezer directory, in which child cgroups can be created for processes that must be killed
    /// together.
    ///
    /// # Errors
    /// Fails if there is no such hierarchy.
    pub fn subgroup_dir(&self) -> Result<PathBuf, CgroupError> {
        Ok(self.dir(Controller::Freezer)?.path().to_path_buf())
    }

    /// Moves a process into the cgroup.
    ///
    /// # Errors
    /// Fails if the process does not exist or the kernel rejects the move.
    pub fn add(&self, process: u32) -> Result<(), CgroupError> {
        self.procs_files()
            .iter()
            .try_for_each(|file| write(file, &process.to_string()))
    }

    /// Returns the location of the OOM kill counter.
    ///
    /// # Errors
    /// Fails if there is no memory controller.
    pub fn oom_source(&self) -> Result<OomSource, CgroupError> {
        Ok(OomSource::of(&self.dir(Controller::Memory)?))
    }

    /// Returns the number of OOM kills.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        self.oom_source()?.count()
    }

    /// Returns a mark for [`Self::has_reached_memory_limit`]. On cgroup v1 it resets a peak that has reached the limit, so only the
    /// latest mark applies.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn mark_memory_limit(&self) -> Result<u64, CgroupError> {
        crate::oom::mark_limit(&self.dir(Controller::Memory)?)
    }

    /// Returns whether the cgroup has run out of memory at its own limit since `mark`. cgroup v1 does not count that, so there it is
    /// whether the usage, with the page cache, has reached the limit.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn has_reached_memory_limit(&self, mark: u64) -> Result<bool, CgroupError> {
        crate::oom::has_reached_limit(&self.dir(Controller::Memory)?, mark)
    }

    /// Returns the enclosing cgroup, unless it has a child with the name `sibling`.
    #[must_use]
    pub fn parent_without(&self, sibling: &str) -> Option<Self> {
        let mut group = Self {
            layout: self.layout.clone(),
            path: self.path.with_file_name(sibling),
        };
        (!group.exists() && group.path.pop()).then_some(group)
    }

    /// Subscribes to OOM kill notifications.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn watch_oom(&self) -> Result<OomWatch, CgroupError> {
        OomWatch::open(&self.dir(Controller::Memory)?)
    }

    /// Returns the PIDs in the cgroup and its descendants, in this process's PID namespace.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn processes(&self) -> Result<Vec<i32>, CgroupError> {
        freezer::processes(self.dir(Controller::Freezer)?.path())
    }

    /// Freezes all processes and waits until they are frozen.
    ///
    /// # Errors
    /// Returns [`CgroupError::NotFrozen`] if a process does not freeze within 10 s.
    pub fn freeze(&self) -> Result<(), CgroupError> {
        freezer::set_frozen(&self.dir(Controller::Freezer)?, true)
    }

    /// Thaws all processes.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn thaw(&self) -> Result<(), CgroupError> {
        freezer::set_frozen(&self.dir(Controller::Freezer)?, false)
    }

    /// Returns whether the cgroup is frozen.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        freezer::is_frozen(&self.dir(Controller::Freezer)?)
    }

    /// Sends a signal to every process in the cgroup and its descendants.
    ///
    /// # Errors
    /// Fails if the signal is invalid.
    pub fn signal_all(&self, signal: i32) -> Result<(), CgroupError> {
        freezer::signal_all(self.dir(Controller::Freezer)?.path(), signal)
    }

    /// Kills all processes, including frozen ones, and waits until the cgroup is empty.
    ///
    /// # Errors
    /// Returns [`CgroupError::Busy`] if a process does not exit within 10 s.
    pub fn kill_all(&self) -> Result<(), CgroupError> {
        let at = self.dir(Controller::Freezer)?;
        if !at.path().exists() {
            return Ok(());
        }
        let mut waited = Duration::ZERO;
        loop {
            let processes = freezer::processes(at.path())?;
            if processes.is_empty() {
                return Ok(());
            }
            if waited >= EMPTY_TIMEOUT {
                return Err(CgroupError::Busy {
                    path: at.path().to_path_buf(),
                    processes,
                });
            }
            freezer::kill_once(&at)?;
            std::thread::sleep(EMPTY_POLL);
            waited += EMPTY_POLL;
        }
    }

    /// Removes the cgroup and its descendants. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if processes remain in it.
    pub fn remove(&self) -> Result<(), CgroupError> {
        self.dirs().iter().try_for_each(|dir| remove(dir))
    }

    pub(crate) fn dir(&self, controller: Controller) -> Result<CgroupPath, CgroupError> {
        Ok(match self.layout.hierarchy(controller)? {
            Hierarchy::V2(mount) => CgroupPath::V2(mount.join(&self.path)),
            Hierarchy::V1(mount) => CgroupPath::V1(mount.join(&self.path)),
        })
    }

    /// Returns the cgroup's directory in the unified hierarchy, if it has one.
    pub(crate) fn unified_dir(&self) -> Option<PathBuf> {
        let dir = self.layout.unified_mount()?.join(&self.path);
        (self.layout.unified().is_some() || dir.exists()).then_some(dir)
    }

    /// Returns the cgroup's directory in each hierarchy, without duplicates.
    fn dirs(&self) -> BTreeSet<PathBuf> {
        let in_v1 = Controller::ALL
            .into_iter()
            .filter_map(|controller| match self.dir(controller) {
                Ok(CgroupPath::V1(path)) => Some(path),
                Ok(CgroupPath::V2(_)) | Err(_) => None,
            });
        in_v1.chain(self.unified_dir()).collect()
    }
}

fn create_dir(dir: &Path) -> Result<(), CgroupError> {
    fs::create_dir_all(dir).map_err(|source| CgroupError::Create {
        path: dir.to_path_buf(),
        source,
    })
}

/// Removes a cgroup directory, retrying while it is busy: a reaped process may briefly still be counted.
fn remove(dir: &Path) -> Result<(), CgroupError> {
    let mut waited = Duration::ZERO;
    loop {
        match remove_once(dir) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == ErrorKind::ResourceBusy && waited < EMPTY_TIMEOUT => {
                std::thread::sleep(EMPTY_POLL);
                waited += EMPTY_POLL;
            }
            Err(source) => {
                return Err(CgroupError::Remove {
                    path: dir.to_path_buf(),
                    source,
                });
            }
        }
    }
}

/// Most cgroups have no children, so these are only scanned if the cgroup is busy.
fn remove_once(group: &Path) -> std::io::Result<()> {
    match fs::remove_dir(group) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            freezer::for_each_subgroup(group, |entry| {
                Ok(unlinkat(entry.parent, entry.name, UnlinkatFlags::RemoveDir)?)
            })?;
            fs::remove_dir(group)
        }
        outcome => outcome,
    }
}
