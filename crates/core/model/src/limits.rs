//! Limits on everything that users and agents can make the control plane store. `docs/reference/limits.md` lists them for users.
//!
//! They exist to bound memory, the size of Raft entries and arithmetic, and are far above what real projects need.

use crate::{ByteSize, DurationMs, MilliCpu};

/// Services in one application.
pub const SERVICES_MAX: usize = 10_000;
/// Networks, volumes, configs or secrets in one application, each.
pub const DECLARATIONS_MAX: usize = 10_000;
/// Replicas of one service; also bounds job completions, parallelism and autoscaling.
pub const REPLICAS_MAX: u32 = 100_000;
/// Replicas of all services of one application, with autoscaled services at their maximum.
pub const APPLICATION_REPLICAS_MAX: u64 = 250_000;
/// The highest `--max-replicas` of a node. Its subnet is then a /19, and takes the place of 32 nodes in a pool.
pub const NODE_REPLICAS_MAX: u32 = 5_000;
/// Desired replicas in the cluster: twice the largest benchmark.
pub const CLUSTER_REPLICAS_MAX: u64 = 2_000_000;

/// Size of one service spec as JSON, in bytes. A Raft entry holds it twice: in the service and in its revision.
pub const SPEC_BYTES_MAX: usize = 1 << 20;
/// Length of any string in a spec, in bytes. The longest in practice is a seccomp profile; Docker's has 15 KB.
pub const STRING_BYTES_MAX: usize = 256 << 10;
/// Length of one command argument or `NAME=VALUE` pair, in bytes: Linux's `MAX_ARG_STRLEN` without the terminator.
pub const ARGUMENT_BYTES_MAX: usize = (128 << 10) - 1;
/// Length of a path in bytes: Linux's `PATH_MAX` without the terminator.
pub const PATH_BYTES_MAX: usize = 4095;
/// Length of an identifier that is not a [`crate::Name`], in bytes: label keys, resource kinds, media types, platforms.
pub const IDENTIFIER_BYTES_MAX: usize = 255;
/// Characters of an ID that select a node. A shorter text, such as `db1`, is always a name.
pub const NODE_ID_PREFIX_MIN: usize = 6;

/// Maximum number of volume backups and checks that run on a node at a time. Each takes up to about 100 MiB.
pub const NODE_BACKUPS_MAX: usize = 4;

/// How many of those may belong to one namespace. The second keeps a large volume from delaying the namespace's others.
pub const NAMESPACE_BACKUPS_MAX: usize = 2;

// The slow repository of one namespace must leave room for the others.
const _: () = assert!(NAMESPACE_BACKUPS_MAX < NODE_BACKUPS_MAX);
/// Items of any list or map in a spec that has no lower limit.
pub const ITEMS_MAX: usize = 16_384;
/// Published ports of one service: a range of media ports such as 10000-20000 fits.
pub const PORTS_PER_SERVICE_MAX: usize = ITEMS_MAX;
/// Published ports of one application: more than there are port numbers, since addresses and protocols multiply them.
pub const PORTS_MAX: usize = 100_000;
/// Entries of one application that publish the same port number, on different addresses or in host mode.
pub const PORT_BINDINGS_MAX: usize = 1024;
/// Ports and virtual IPs that one request may examine in search of free ones. A normal request needs a few per port.
pub const ALLOCATION_STEPS_MAX: usize = 1_000_000;
/// Services that are connected by shared node-local volumes, and so run on one node. Each is checked against all others.
pub const VOLUME_GROUP_MAX: usize = 256;
/// Containers of a replica template; also its init containers with sidecars, and its volumes.
pub const CONTAINERS_MAX: usize = 64;
/// Hooks of one kind per container, and headers of a probe or hook.
pub const HOOKS_MAX: usize = 64;
/// Items of a list that the leader evaluates per node or per pass: constraints, affinities, tolerations, networks, schedules.
pub const RULES_MAX: usize = 256;

/// Maximum encoded size of the metadata that a replica has besides that of its template. It is Kubernetes' limit for annotations.
pub const REPLICA_METADATA_BYTES_MAX: usize = 256 << 10;
/// Values that placeholders such as `{{.Service.Labels.KEY}}` insert into a spec, in bytes.
pub const EXPANSION_BYTES_MAX: usize = 256 << 10;
/// Files that the configs and secrets of one replica create. Every mount has its own copies on the node.
pub const MOUNTED_FILES_MAX: usize = 4096;
/// Paths and contents of those files together, in bytes.
pub const MOUNTED_BYTES_MAX: usize = 16 << 20;
/// Processes and threads of a container that sets no limit, unless its agent has another default. As in OpenShift, and an eighth of
/// the kernel's default `pid_max`.
pub const PIDS_DEFAULT: u32 = 4096;
/// The highest limit on processes and threads that an editor can set below the Pod Security level `privileged`: half of the kernel's default `pid_max`.
pub const PIDS_UNPRIVILEGED_MAX: u32 = 16_384;
/// The limit that stands for `-1`, which lifts the default.
pub const PIDS_UNLIMITED: u32 = u32::MAX;
/// Finished runs that a cron job keeps, per outcome. Each run is a stored service.
pub const CRON_HISTORY_MAX: u32 = 1000;

/// Any duration: ten years, so that adding it to a clock cannot overflow.
pub const DURATION_MAX: DurationMs = DurationMs::secs(10 * 365 * 24 * 3600);

/// Different service account tokens of one pod. Its node requests each from a server.
pub const POD_TOKENS_MAX: usize = 16;

/// Length of the audience of a pod's token. With this length, a token fits into a request header.
pub const AUDIENCE_BYTES_MAX: usize = 512;

/// Shortest lifetime of a pod's token, and the lowest limit that a cluster can set. It bounds the rate of renewals.
pub const TOKEN_LIFETIME_MIN: DurationMs = DurationMs::secs(10);
/// Any amount of CPU, of a container or a node.
pub const CPU_MAX: MilliCpu = MilliCpu::cores(100_000);
/// Any amount of memory, disk space or a generic resource: 1 PiB, so that the sum over 16,000 nodes fits 64 bits.
pub const SIZE_MAX: ByteSize = ByteSize(1 << 50);

/// Labels of a node, network, volume, config or secret.
pub const LABELS_MAX: usize = 256;
/// Keys and values of those labels together, in bytes.
pub const LABELS_BYTES_MAX: usize = 64 << 10;

/// Length of an event message or a replica's status message, in bytes; the rest is cut off.
pub const MESSAGE_BYTES_MAX: usize = 4096;
/// Length of the status message of one container of a replica, in bytes; the rest is cut off.
pub const CONTAINER_MESSAGE_BYTES_MAX: usize = 512;
/// Size of the termination message of a container, as in the kubelet.
pub const TERMINATION_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Size of the termination messages of a replica, of which each container gets an equal part, as in the kubelet.
pub const TERMINATION_MESSAGES_BYTES_MAX: usize = 12 << 10;
/// Size of an agent's description of its node as JSON, in bytes: room for about 10,000 volumes.
pub const NODE_FACTS_BYTES_MAX: usize = 1 << 20;
/// CDI device names that a node reports. Eight GPUs with seven partitions each have about 130.
pub const NODE_DEVICES_MAX: usize = 1024;
/// Images that the cluster records for one node, and so also in one report of an agent.
pub const NODE_IMAGES_MAX: usize = 20_000;
/// Estimated size of those records together, in bytes: room for [`NODE_IMAGES_MAX`] images of 40 layers.
pub const NODE_IMAGES_BYTES_MAX: usize = 128 << 20;
/// Size of an image manifest, in bytes: what registries must accept (OCI distribution specification, "Pushing Manifests").
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Distinct blobs or manifests that one image manifest refers to. overlayfs mounts at most 500 layers.
pub const MANIFEST_REFERENCES_MAX: usize = 3000;
/// `VOLUME` paths in an agent's description of one image.
pub const IMAGE_VOLUMES_MAX: usize = 1024;
/// Length of those paths together, in bytes.
pub const IMAGE_VOLUMES_BYTES_MAX: usize = 64 << 10;
/// `EXPOSE` ports in an agent's description of one image.
pub const IMAGE_PORTS_MAX: usize = 32;
/// Length of the keys and values of the labels in an agent's description of one image, in bytes.
pub const IMAGE_LABELS_BYTES_MAX: usize = 4 << 10;

const _: () = assert!(ARGUMENT_BYTES_MAX < STRING_BYTES_MAX && STRING_BYTES_MAX < SPEC_BYTES_MAX);
const _: () =
    assert!(REPLICAS_MAX as u64 <= APPLICATION_REPLICAS_MAX && APPLICATION_REPLICAS_MAX <= CLUSTER_REPLICAS_MAX);

/// Returns the longest prefix of `text` that has at most `bytes_max` bytes and ends at a character boundary.
#[must_use]
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}
