//! The rules on which Compose and Kubernetes differ, and that no other field of a spec expresses.
//!
//! A rule that holds for every Kubernetes pod is a method of [`Behavior`], and follows from its [`Semantics`]. A rule that depends on
//! the kind of workload or on a field of the pod is a field.
//!
//! **Invariant:** code behind the translators asks for a rule by its name. Only validation compares the semantics.

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;

/// The orchestrator whose rules a service follows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Semantics {
    /// The rules of Docker, Compose and Swarm.
    #[default]
    Docker,
    /// The rules of Kubernetes.
    Kubernetes,
}

/// How the cluster treats a service and its replicas. With Docker's semantics, every other field must have its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Behavior {
    /// Selects the rules that are methods of this type.
    pub semantics: Semantics,
    /// A slot never has two running replicas. Without a lease, it waits until its unreachable node returns or is removed.
    pub unique_slots: bool,
    /// A replica stays on a node that no longer satisfies its constraints.
    pub constraints_only_at_placement: bool,
    /// The template names a node. A replica that this node has no room for is replaced, at growing intervals.
    pub replaces_rejected_replicas: bool,
    /// The containers that ask for a user namespace have the same one, which lasts as long as the replica.
    pub containers_share_users: bool,
    /// Whether a user is in the groups that the image's `/etc/group` lists it in. By default it is, unless a primary group is given.
    pub adds_image_groups: Option<bool>,
    /// The containers are in a cgroup with the total of their limits, which also binds ephemeral containers and volumes in memory.
    pub containers_share_limits: bool,
    /// The containers have one PID namespace, which lasts as long as the replica.
    pub containers_share_processes: bool,
    /// Each replica gives all files of its volumes to `fs_group`. Otherwise it does so only if a volume's root has another group or mode.
    pub always_applies_fs_group: bool,
    /// A change of nothing but images restarts those containers within their replicas. Otherwise it replaces the replicas.
    pub updates_images_in_place: bool,
    /// ResourceQuotas and LimitRanges decide on each replica when it is due. Otherwise they decide on the write of the service.
    pub limits_bind_replicas: bool,
}

static_default!(Behavior);

/// Each of these rules holds with Kubernetes' semantics, and none with Docker's.
impl Behavior {
    /// No manifest of the namespace lists the service, so pruning or removing a project leaves it alone.
    #[must_use]
    pub const fn outside_project(&self) -> bool {
        self.is_kubernetes()
    }

    /// On the host network, the replicas are still endpoints and clients of the pod network.
    #[must_use]
    pub const fn pod_network_member(&self) -> bool {
        self.is_kubernetes()
    }

    /// A host-mode port leads to the replica on its node even while that is not ready.
    #[must_use]
    pub const fn host_ports_ignore_readiness(&self) -> bool {
        self.is_kubernetes()
    }

    /// Named volumes belong to claims instead of the project. A replica waits for its claims, and a new volume is writable for all users.
    #[must_use]
    pub const fn claimed_volumes(&self) -> bool {
        self.is_kubernetes()
    }

    /// Anonymous volumes are deleted with their replica. Otherwise they pass to the slot's next replica.
    #[must_use]
    pub const fn temporary_anonymous_volumes(&self) -> bool {
        self.is_kubernetes()
    }

    /// A replica that has no workload is not replaced if its node fails or evicts it. It is deleted once it is known to be lost.
    #[must_use]
    pub const fn needs_workload_to_recover(&self) -> bool {
        self.is_kubernetes()
    }

    /// A `NoExecute` taint also stops the replicas that are pinned to the node.
    #[must_use]
    pub const fn evicts_pinned_replicas(&self) -> bool {
        self.is_kubernetes()
    }

    /// Rollout limits without a surge stop each replica before its successor starts, whatever the budgets allow.
    #[must_use]
    pub const fn zero_surge_stops_first(&self) -> bool {
        self.is_kubernetes()
    }

    /// An ordered scale-in halts while a replica that is to remain is not ready, which may preserve a quorum.
    #[must_use]
    pub const fn scale_in_waits_for_readiness(&self) -> bool {
        self.is_kubernetes()
    }

    /// A pull is retried if the image is missing or access is denied, since the image or its secret may be created later.
    #[must_use]
    pub const fn retries_rejected_pulls(&self) -> bool {
        self.is_kubernetes()
    }

    /// A container that fails to start is restarted on its node. Otherwise the replica is placed again.
    #[must_use]
    pub const fn retries_starts_in_place(&self) -> bool {
        self.is_kubernetes()
    }

    /// Sidecars stop one after the other, the last first. Otherwise they stop together.
    #[must_use]
    pub const fn sidecars_stop_in_turn(&self) -> bool {
        self.is_kubernetes()
    }

    /// An init container gets the stop signal and its grace period. Otherwise it is killed.
    #[must_use]
    pub const fn init_containers_stop_gracefully(&self) -> bool {
        self.is_kubernetes()
    }

    /// A container has 2 s between the stop signal and SIGKILL, even if hooks or other containers have used up the grace period.
    #[must_use]
    pub const fn extends_grace_period(&self) -> bool {
        self.is_kubernetes()
    }

    /// If a container that is never restarted fails, the others run to their end. Otherwise they are stopped.
    #[must_use]
    pub const fn containers_fail_alone(&self) -> bool {
        self.is_kubernetes()
    }

    /// On cgroup v2, an OOM kill ends all processes of the container. Otherwise it ends only the one that the kernel selects.
    #[must_use]
    pub const fn oom_kills_container(&self) -> bool {
        self.is_kubernetes()
    }

    /// The status describes even a single container, and its failed probes and hooks are events of their own kinds.
    #[must_use]
    pub const fn reports_each_container(&self) -> bool {
        self.is_kubernetes()
    }

    /// `/etc/hosts` has the kubelet's format, and there is no `/.dockerenv`.
    #[must_use]
    pub const fn managed_hosts_file(&self) -> bool {
        self.is_kubernetes()
    }

    /// The containers have one IPC namespace, which lasts as long as the replica.
    #[must_use]
    pub const fn containers_share_ipc(&self) -> bool {
        self.is_kubernetes()
    }

    /// Probes and hooks connect from the node's network. Otherwise they connect from inside the replica's.
    #[must_use]
    pub const fn probes_from_node(&self) -> bool {
        self.is_kubernetes()
    }

    /// `writable_layer_limit` also counts the log, and the total of these limits also counts the shared volumes on disk.
    #[must_use]
    pub const fn storage_limits_cover_replica(&self) -> bool {
        self.is_kubernetes()
    }

    /// A replica of a job that is deleted, evicted, preempted, stopped by its node or lost with it counts against the backoff limit.
    #[must_use]
    pub const fn interruptions_count_as_failures(&self) -> bool {
        self.is_kubernetes()
    }

    /// The deadline of a job begins again when the job is resumed.
    #[must_use]
    pub const fn resume_restarts_deadline(&self) -> bool {
        self.is_kubernetes()
    }

    /// A job that has ended stops its remaining replicas, and more completions do not reopen it.
    #[must_use]
    pub const fn job_outcome_is_final(&self) -> bool {
        self.is_kubernetes()
    }

    /// Lowering the parallelism of a job stops the replicas that are too many.
    #[must_use]
    pub const fn parallelism_stops_surplus(&self) -> bool {
        self.is_kubernetes()
    }

    /// Messages name the pod of a replica. A Compose service with a Kubernetes store has pods too, but its users know only its slots.
    #[must_use]
    pub const fn names_replicas_as_pods(&self) -> bool {
        self.is_kubernetes()
    }

    /// A job that has ended counts towards no quota.
    #[must_use]
    pub const fn ended_job_releases_quota(&self) -> bool {
        self.is_kubernetes()
    }

    /// Whether a replica that does not listen on its ports stays unready while those that it replaces do. Otherwise it is assumed ready.
    #[must_use]
    pub const fn listens_before_it_replaces(&self) -> bool {
        !self.is_kubernetes()
    }

    const fn is_kubernetes(&self) -> bool {
        matches!(self.semantics, Semantics::Kubernetes)
    }
}
