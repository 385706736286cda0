//! The rules on which Compose and Kubernetes differ, and that no other field of a spec expresses.
//!
//! **Invariant:** code behind the translators reads the field for the rule that it applies, and never asks which API wrote a service.

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;

/// How the cluster treats a service and its replicas. The defaults are Docker's rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Behavior {
    /// No manifest of the namespace lists the service, so pruning or removing a project leaves it alone.
    pub outside_project: bool,
    /// On the host network, the replicas are still endpoints and clients of the pod network.
    pub pod_network_member: bool,
    /// A host-mode port leads to the replica on its node even while that is not ready.
    pub host_ports_ignore_readiness: bool,
    /// Named volumes belong to claims instead of the project. A replica waits for its claims, and a new volume is writable for all users.
    pub claimed_volumes: bool,
    /// Anonymous volumes are deleted with their replica. Otherwise they pass to the slot's next replica.
    pub temporary_anonymous_volumes: bool,
    /// A slot never has two running replicas. Without a lease, it waits until its unreachable node returns or is removed.
    pub unique_slots: bool,
    /// A replica that has no workload is not replaced if its node fails or evicts it. It is deleted once it is known to be lost.
    pub needs_workload_to_recover: bool,
    /// A `NoExecute` taint also stops the replicas that are pinned to the node.
    pub evicts_pinned_replicas: bool,
    /// A replica stays on a node that no longer satisfies its constraints.
    pub constraints_only_at_placement: bool,
    /// Rollout limits without a surge stop each replica before its successor starts, whatever the budgets allow.
    pub zero_surge_stops_first: bool,
    /// An ordered scale-in halts while a replica that is to remain is not ready, which may preserve a quorum.
    pub scale_in_waits_for_readiness: bool,
    /// The template names a node. A replica that this node has no room for is replaced, at growing intervals.
    pub replaces_rejected_replicas: bool,
    /// A pull is retried if the image is missing or access is denied, since the image or its secret may be created later.
    pub retries_rejected_pulls: bool,
    /// A container that fails to start is restarted on its node. Otherwise the replica is placed again.
    pub retries_starts_in_place: bool,
    /// Sidecars stop one after the other, the last first. Otherwise they stop together.
    pub sidecars_stop_in_turn: bool,
    /// An init container gets the stop signal and its grace period. Otherwise it is killed.
    pub init_containers_stop_gracefully: bool,
    /// A container has 2 s between the stop signal and SIGKILL, even if hooks or other containers have used up the grace period.
    pub extends_grace_period: bool,
    /// If a container that is never restarted fails, the others run to their end. Otherwise they are stopped.
    pub containers_fail_alone: bool,
    /// The status describes even a single container, and its failed probes and hooks are events of their own kinds.
    pub reports_each_container: bool,
    /// `/etc/hosts` has the kubelet's format, and there is no `/.dockerenv`.
    pub managed_hosts_file: bool,
    /// The containers that ask for a user namespace have the same one, which lasts as long as the replica.
    pub containers_share_users: bool,
    /// Whether a user is in the groups that the image's `/etc/group` lists it in. By default it is, unless a primary group is given.
    pub adds_image_groups: Option<bool>,
    /// The containers are in a cgroup with the total of their limits, which also binds ephemeral containers and volumes in memory.
    pub containers_share_limits: bool,
    /// The containers have one PID namespace, which lasts as long as the replica.
    pub containers_share_processes: bool,
    /// The containers have one IPC namespace, which lasts as long as the replica.
    pub containers_share_ipc: bool,
    /// Probes and hooks connect from the node's network. Otherwise they connect from inside the replica's.
    pub probes_from_node: bool,
    /// `writable_layer_limit` also counts the log, and the total of these limits also counts the shared volumes on disk.
    pub storage_limits_cover_replica: bool,
    /// Each replica gives all files of its volumes to `fs_group`. Otherwise it does so only if a volume's root has another group or mode.
    pub always_applies_fs_group: bool,
    /// A change of nothing but images restarts those containers within their replicas. Otherwise it replaces the replicas.
    pub updates_images_in_place: bool,
    /// A replica of a job that is deleted, evicted, preempted, stopped by its node or lost with it counts against the backoff limit.
    pub interruptions_count_as_failures: bool,
    /// The deadline of a job begins again when the job is resumed.
    pub resume_restarts_deadline: bool,
    /// A job that has ended stops its remaining replicas, and more completions do not reopen it.
    pub job_outcome_is_final: bool,
    /// Lowering the parallelism of a job stops the replicas that are too many.
    pub parallelism_stops_surplus: bool,
    /// ResourceQuotas and LimitRanges decide on each replica when it is due. Otherwise they decide on the write of the service.
    pub limits_bind_replicas: bool,
    /// A job that has ended counts towards no quota.
    pub ended_job_releases_quota: bool,
}

static_default!(Behavior);
