//! The cgroups in which the kernel counts the work of each namespace, apart from its replicas.
//!
//! ```text
//! PARENT/work/ns-NAME/              has the limits; `node` is for work that belongs to no namespace
//! PARENT/work/ns-NAME/helpers       helpers and their workers
//! PARENT/work/ns-NAME/steps/        the containers of builds, within what the namespace's quota leaves
//! PARENT/unthrottled/ns-NAME/…      a backup, while the writers of its volume are frozen
//! ```
//!
//! **Invariant:** all work of a namespace on this node shares one cgroup, so starting more of it gains nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_cgroup::{Access, CgroupError, DeviceKind, DevicePolicy, DeviceRule, Group, Layout, Limits};
use gantry_model::spec::Resources;
use gantry_model::{ByteSize, MilliCpu, Name};

/// The largest weight of cgroup v1, which is also converted to the largest of v2.
const CPU_SHARES_MAX: u64 = 262_144;

/// A quarter of the weight of a container without a reservation. Less would keep a busy node from unpacking the images of new replicas.
const YIELDING_CPU_SHARES: u64 = 256;

/// What the work of one namespace may use on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkLimits {
    /// The memory at which the kernel kills its largest process.
    pub memory: ByteSize,
    /// Its CPU time. Without a limit, busy namespaces get equal shares.
    pub cpu: Option<MilliCpu>,
}

/// Whether work competes for the CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// Replicas wait for it.
    Unthrottled,
}

impl Priority {
    /// Returns the weight of all such work together, against that of the replicas.
    const fn cpu_shares(self) -> u64 {
        match self {
            Self::Normal => YIELDING_CPU_SHARES,
            Self::Unthrottled => CPU_SHARES_MAX,
        }
    }

    const fn directory(self) -> &'static str {
        match self {
            Self::Normal => "work",
            Self::Unthrottled => "unthrottled",
        }
    }
}

/// The work cgroups of one agent.
#[derive(Debug)]
pub(crate) struct Cgroups {
    layout: Layout,
    parent: String,
    limits: WorkLimits,
    /// The number of users of each cgroup that exists, by its path below the parent.
    users: Mutex<BTreeMap<String, usize>>,
}

impl Cgroups {
    /// Kills and removes what an earlier agent has left. A failure is logged, and the cgroup is then used as it is.
    pub(crate) fn open(layout: Layout, parent: String, limits: WorkLimits) -> Self {
        for priority in [Priority::Normal, Priority::Unthrottled] {
            remove(&Group::at(&layout, &parent, priority.directory()));
        }
        Self {
            layout,
            parent,
            limits,
            users: Mutex::default(),
        }
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn create(&self, path: &str, resources: &Resources) -> Result<Group, CgroupError> {
        Group::create(&self.layout, &self.parent, path, &Limits::of(resources)?)
    }
}

/// The cgroup of a namespace, which exists until the last of these is dropped.
#[derive(Debug)]
pub(crate) struct WorkCgroup {
    cgroups: Arc<Cgroups>,
    namespace: Option<Name>,
    path: String,
}

impl WorkCgroup {
    pub(crate) fn enter(
        cgroups: &Arc<Cgroups>,
        namespace: Option<&Name>,
        priority: Priority,
    ) -> Result<Self, CgroupError> {
        // The prefix keeps a namespace from being named like a file of the kernel, such as `tasks`.
        let name = namespace.map_or_else(|| "node".to_string(), |namespace| format!("ns-{namespace}"));
        let path = format!("{}/{name}", priority.directory());
        let mut users = cgroups.users();
        if !users.contains_key(&path) {
            create_groups(cgroups, &path, namespace, priority)?;
        }
        *users.entry(path.clone()).or_default() += 1;
        Ok(Self {
            cgroups: Arc::clone(cgroups),
            namespace: namespace.cloned(),
            path,
        })
    }

    /// Returns the cgroup of the same namespace for work that replicas wait for.
    pub(crate) fn unthrottled(&self) -> Result<Self, CgroupError> {
        Self::enter(&self.cgroups, self.namespace.as_ref(), Priority::Unthrottled)
    }

    pub(crate) fn helpers(&self) -> Group {
        let path = format!("{}/helpers", self.path);
        Group::at(&self.cgroups.layout, &self.cgroups.parent, &path)
    }

    /// Creates or updates the cgroup for the containers of builds.
    pub(crate) fn into_steps(self, cpu: Option<MilliCpu>, memory: Option<ByteSize>) -> Result<StepCgroup, CgroupError> {
        let limits = self.cgroups.limits;
        let resources = Resources {
            // cgroup v1 rejects a quota above that of the parent.
            cpu_limit: cpu.map(|cpu| limits.cpu.map_or(cpu, |limit| cpu.min(limit))),
            memory_limit: memory,
            ..Resources::default()
        };
        let name = format!("{}/steps", self.path);
        self.cgroups.create(&name, &resources)?;
        Ok(StepCgroup {
            name,
            quota_memory: memory,
            work: self,
        })
    }

    /// Describes the memory limit, and how to raise it.
    pub(crate) fn memory_hint(&self) -> String {
        let owner = match &self.namespace {
            Some(namespace) => format!("of namespace {namespace}"),
            None => "without a namespace".to_string(),
        };
        format!(
            "the builds, imports, copies and backups {owner} share {} on this node; run fewer at a time, or have an admin raise \
             `gantry agent --work-memory-limit`",
            self.cgroups.limits.memory
        )
    }
}

fn create_groups(
    cgroups: &Cgroups,
    path: &str,
    namespace: Option<&Name>,
    priority: Priority,
) -> Result<(), CgroupError> {
    let mut resources = Resources {
        memory_limit: Some(cgroups.limits.memory),
        ..Resources::default()
    };
    // The node's own work includes `commit`, which pauses its container.
    if priority == Priority::Normal {
        resources.cpu_limit = namespace.and(cgroups.limits.cpu);
    }
    let weight = Resources {
        cpu_shares: Some(priority.cpu_shares()),
        ..Resources::default()
    };
    cgroups.create(priority.directory(), &weight)?;
    cgroups.create(path, &resources)?;
    // Layers and volumes can have device nodes, which a helper must create but never open.
    let create_only = [DeviceKind::Block, DeviceKind::Character].map(|kind| DeviceRule {
        kind,
        major: None,
        minor: None,
        access: Access::MKNOD,
    });
    let limits = Limits {
        devices: Some(DevicePolicy::only(&create_only)),
        ..Limits::default()
    };
    Group::create(&cgroups.layout, &cgroups.parent, &format!("{path}/helpers"), &limits).map(drop)
}

impl Drop for WorkCgroup {
    fn drop(&mut self) {
        let mut users = self.cgroups.users();
        let count = users.entry(self.path.clone()).or_insert(1);
        *count -= 1;
        if *count == 0 {
            users.remove(&self.path);
            remove(&Group::at(&self.cgroups.layout, &self.cgroups.parent, &self.path));
        }
    }
}

/// A step that has failed may have left processes.
fn remove(group: &Group) {
    if let Err(error) = group.kill_all().and_then(|()| group.remove()) {
        tracing::warn!(%error, "failed to remove the cgroup of a namespace's work");
    }
}

/// The cgroup for the containers of a namespace's builds. Keep it until the container has been deleted.
#[derive(Debug)]
pub struct StepCgroup {
    name: String,
    /// What the namespace's quota leaves for its builds.
    quota_memory: Option<ByteSize>,
    work: WorkCgroup,
}

impl StepCgroup {
    /// Returns its path below the agent's parent cgroup.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a hint for a container that the kernel has killed for lack of memory, which names the lower of its two limits.
    #[must_use]
    pub fn memory_hint(&self) -> String {
        match self.quota_memory.filter(|left| *left < self.work.cgroups.limits.memory) {
            Some(left) => format!(
                "the namespace's services leave {left} of its memory quota for builds; lower their limits, or have an admin raise the quota"
            ),
            None => self.work.memory_hint(),
        }
    }
}
