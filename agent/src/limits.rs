//! The agent's limits and timeouts.

use std::time::Duration;

use gantry_env::Backoff;
use gantry_model::{ByteSize, DurationMs, MilliCpu};

/// Connections to the node's Docker socket, of which clients keep one for each attach, wait and log. Further ones wait, so that a leak
/// cannot take all of the agent's descriptors.
pub(crate) const DOCKER_CONNECTIONS_MAX: usize = 4096;

/// Concurrent copies of one namespace. Each occupies a thread of the agent's blocking pool for as long as its client stalls.
pub(crate) const NAMESPACE_COPIES_MAX: usize = 16;

/// Forwarded connections of one namespace on a node. Each can buffer a flow control window on the server and on the agent.
pub(crate) const NAMESPACE_FORWARDS_MAX: usize = 128;

/// Requests for the containers of replicas that a worker can fall behind by. The caller of one that it misses times out.
pub(crate) const REPLICA_REQUESTS_MAX: usize = 256;

/// Capacity of the queue of messages from the leader. When it is full the session stops reading, which applies
/// backpressure.
pub const INCOMING_QUEUE_CAPACITY: usize = 16;
/// Maximum status reports per message. At about 300 bytes each, this is well under gRPC's 4 MiB limit.
pub const STATUSES_PER_MESSAGE: usize = 1000;
/// The average interval between status messages, in which a burst shares one message and one entry in the leader's log. The first
/// message after a pause does not wait.
pub const REPORT_INTERVAL: DurationMs = DurationMs(10);
/// How far messages may run ahead of that interval while no further status is expected, as at the end of a burst.
pub const REPORT_LEAD_MAX: DurationMs = DurationMs(30);
/// After a boot, saved replicas wait this long for a server to confirm that the host is not a clone. They start anyway
/// if none responds.
pub const VERIFY_TIMEOUT: DurationMs = DurationMs(10_000);
/// Interval between scans of the host's routes.
pub const ROUTES_POLL_INTERVAL: DurationMs = DurationMs(3_000);
/// Interval between scans of the host's CDI specs.
pub const DEVICES_POLL_INTERVAL: DurationMs = DurationMs(5_000);
/// Interval between checks of the host's listening sockets. A check costs up to four `sock_diag` requests.
pub const HOST_PORTS_POLL_INTERVAL: DurationMs = DurationMs(1_000);
/// Interval between checks of shipped files for modifications.
pub const DISK_POLL_INTERVAL: DurationMs = DurationMs(1_000);

/// Interval at which the agent checks that its disk accepts writes, and reports the operations that keep failing.
pub const HEALTH_POLL_INTERVAL: DurationMs = DurationMs(1_000);
/// Interval at which that check writes and syncs a file although nothing has failed. It is all that an idle node writes.
pub const DISK_WRITE_INTERVAL: DurationMs = DurationMs(60_000);
/// A save that takes this long causes such a write at the next check.
pub const DISK_SLOW_SAVE: DurationMs = DurationMs(1_000);
/// A disk that takes this long for that write counts as unwritable.
pub const DISK_HANG_TIMEOUT: DurationMs = DurationMs(7_000);
const _: () = assert!(
    DISK_SLOW_SAVE.0 + HEALTH_POLL_INTERVAL.0 + DISK_HANG_TIMEOUT.0 < 10_000,
    "a disk that hangs is reported within ten seconds"
);
/// Consecutive writes after which a disk counts as writable again, so that the condition of an almost full one does not flap.
pub const DISK_RECOVERY_WRITES: u32 = 5;
/// Delay before the record of a replica or container is saved again after a failure.
pub const RECORD_SAVE_RETRY: DurationMs = DurationMs(1_000);
/// Maximum number of failing operations that a node reports.
pub const FAULTS_REPORTED_MAX: usize = 16;
/// Interval at which the unpacked layers that are in use are read and checked, beginning with the start of the agent.
pub const LAYER_CHECK_INTERVAL: DurationMs = DurationMs::secs(7 * 24 * 3600);

/// Interval between checks of the available disk space, memory and process IDs.
pub const PRESSURE_POLL_INTERVAL: DurationMs = DurationMs(1_000);
/// Minimum interval between saves of the assignment set, which is only needed if the agent starts while no server is
/// reachable.
pub const SET_SAVE_INTERVAL: DurationMs = DurationMs(1_000);
/// Saving the set may take at most 1/N of the time. A set of 10,000 services is about 20 MB.
pub const SET_SAVE_SHARE: u64 = 50;
/// A saved set may list replicas that have since stopped. If no ingress is running yet, it waits this long for a set
/// from the leader before using the saved one.
pub const INGRESS_RESUME_DELAY: DurationMs = DurationMs(2_000);
/// Delays before an ingress process that has exited is restarted, or a failed update of one is retried.
pub const INGRESS_RESTART: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));
/// An ingress process that has run for this long is restarted with the shortest delay again.
pub const INGRESS_STABLE_PERIOD: DurationMs = DurationMs(60_000);
/// After a reboot, endpoints known only from disk are withheld for this long. This is well above the default lease (5
/// s), after which no leader relies on the node. If all servers are down, services cannot reach each other during this
/// time.
pub const SAVED_ENDPOINTS_DELAY: DurationMs = DurationMs(20_000);
/// How long a container waits until the node serves its names, before its start fails. This normally takes milliseconds, and
/// up to 17 s if a hung DNS process has to be replaced.
pub const NAMES_SERVED_TIMEOUT: DurationMs = DurationMs::secs(30);
/// Delays before retrying a failed datapath update. A new assignment set is applied at once.
pub const DATAPATH_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// Minimum interval between checks for drift, so that a burst of kernel events causes few checks.
pub const DATAPATH_REPAIR_PAUSE: DurationMs = DurationMs(200);
const _: () = assert!(
    DATAPATH_REPAIR_PAUSE.0 <= 200,
    "externally removed state is restored within two seconds"
);
/// Interval at which the whole datapath is checked for drift, because some changes cause no kernel event.
pub const DATAPATH_CHECK_INTERVAL: DurationMs = DurationMs(60_000);
/// The shorter intervals while other nodes have yet to respond to a new tunnel key, which causes no event either.
pub const REKEY_CHECK: Backoff = Backoff::new(Duration::from_secs(2), DATAPATH_CHECK_INTERVAL.to_std());
/// The searches in logs that one namespace may have open. Each holds the current log files, and waits for its client.
pub const LOG_SEARCHES_MAX: usize = 32;
/// Interval at which expired logs of removed replicas are deleted.
pub const LOG_EXPIRY_INTERVAL: DurationMs = DurationMs(60_000);
/// Attempts to release a replica's network and rootfs before its address is freed regardless.
pub const RELEASE_ATTEMPTS: u32 = 5;
/// Delay between release attempts.
pub const RELEASE_RETRY: DurationMs = DurationMs(200);
/// Interval between connection checks of a draining replica. Each check costs a thread and two kernel requests.
pub const CONNECTIONS_POLL_INTERVAL: DurationMs = DurationMs(50);
/// How long a replica that has clients must have no active connections before it is signalled to stop. A client may have resolved its
/// address just before the removal, and a packet may be queued in a busy kernel; 10 ms was observed on two busy cores.
pub const CONNECTIONS_QUIET_PERIOD: DurationMs = DurationMs(100);
/// The same for an evicted replica. It is still an endpoint when its drain begins, until the nodes learn that it is unready.
pub const EVICTION_QUIET_PERIOD: DurationMs = DurationMs(1_000);
/// How long a drain looks for a moment at which no persistent connection is in the middle of an exchange. A busy pool has none.
pub const EXCHANGE_WAIT_MAX: DurationMs = DurationMs(1_000);
/// How long a replica keeps serving after API watchers were sent its removal, even if no request arrives. Traefik applies a change up
/// to 2 s late by default (`providersThrottleDuration`).
pub const PROXY_DELAY_MIN: DurationMs = DurationMs(3_000);
/// The same while requests keep arriving. Later ones are taken to be from clients that will never move by themselves.
pub const PROXY_DELAY_MAX: DurationMs = DurationMs(10_000);
/// Connections have stopped arriving if none was accepted for this long. Probes count too, and their shortest period is 1 s.
pub const PROXY_QUIET_PERIOD: DurationMs = DurationMs(750);
/// Drains shorter than this produce no status message.
pub const DRAIN_REPORT_DELAY: DurationMs = DurationMs(1_000);
/// Maximum wait for an exited container's unsent data. Clients that are gone never acknowledge it.
pub const LINGER_MAX: DurationMs = DurationMs(2_000);
/// The first interval of the checks for a listener and for unsent data. It doubles up to the regular interval.
pub const POLL_INTERVAL_FIRST: DurationMs = DurationMs(2);
/// Interval for checking whether a started program without a health check accepts connections.
pub const LISTEN_POLL_INTERVAL: DurationMs = DurationMs(20);
/// The same interval between the failing health checks of a starting program.
pub const CHECKED_PORT_POLL_INTERVAL: DurationMs = DurationMs(100);
/// The same interval after the program has been assumed ready without listening.
pub const LISTEN_POLL_INTERVAL_SLOW: DurationMs = DurationMs(2_000);
/// Delay before a worker re-reads the container state after a crashed operation.
pub const WORKER_RECOVERY_WAIT: DurationMs = DurationMs(1_000);
/// Time to wait for the output of a command that has exited. A background process may keep its pipes open.
pub const EXEC_OUTPUT_WAIT: DurationMs = DurationMs(500);
/// Time after which a command or request of a lifecycle hook fails.
pub const HOOK_TIMEOUT: DurationMs = DurationMs::secs(3600);
/// Maximum retained output of a health check, as in Docker.
pub const PROBE_OUTPUT_MAX: usize = 4096;

/// How often a check that failed during a freeze is repeated. Without a limit, frequent freezes would hide a container that hangs.
pub const FROZEN_CHECK_RETRIES: u32 = 3;
/// Size of one blob or archive chunk.
pub const CHUNK_BYTES: usize = 256 * 1024;
/// Timeout for a source node's response and for each subsequent chunk, after which another node is tried.
pub const BLOB_TIMEOUT: DurationMs = DurationMs(20_000);
/// Maximum concurrent transfers of large blobs to other nodes. This many saturate a link; more would only slow each one
/// down. A rejected node tries another source, or waits until another node has the image.
pub const BLOB_READERS_MAX: usize = 6;
/// The part of those transfers that one node can have, so that a node that stops reading leaves room for others.
pub const BLOB_READERS_PER_NODE_MAX: usize = 4;
const _: () = assert!(FETCHES_MAX <= BLOB_READERS_PER_NODE_MAX && BLOB_READERS_PER_NODE_MAX < BLOB_READERS_MAX);
/// Blobs up to this size, such as manifests and configs, are exempt from the transfer limit.
pub const BLOB_SMALL_BYTES: u64 = 1 << 20;
/// The pieces in which a damaged blob is compared and fetched again.
pub const BLOB_PIECE_BYTES: usize = 1 << 20;
/// Maximum concurrent passes over a blob for other nodes, to hash it or make a delta. Each takes up to two CPUs.
pub const BLOB_PASSES_MAX: usize = 2;

/// Returns the timeout for such a pass over a blob of this many bytes. It allows for a busy node that reads 5 MB per second.
#[must_use]
pub const fn blob_pass_timeout(bytes: u64) -> DurationMs {
    DurationMs(BLOB_TIMEOUT.0 + bytes / 5000)
}

/// Maximum concurrent blob fetches per image.
pub const FETCHES_MAX: usize = 3;
/// Maximum rounds of asking an image's holders while all are at their transfer limit. With the pauses, this takes
/// several minutes.
pub const FETCH_ROUNDS_MAX: usize = 400;
/// Pause between rounds. Jitter extends it to up to twice as long, so that waiting nodes do not retry in lockstep.
pub const FETCH_PAUSE: DurationMs = DurationMs(400);
/// How long content fetched from other nodes is protected from garbage collection.
pub const FETCH_LEASE: DurationMs = DurationMs(3_600_000);
/// Retention time of uploads, and of uploaded blobs that no manifest references.
pub const UPLOAD_TTL: DurationMs = DurationMs(24 * 3_600_000);
/// How long an uploaded image is retained while the cluster does not reference it. Covers the remaining uploads of one
/// `gantry apply`; a longer time only delays the deletion of unused content.
pub const UPLOAD_GRACE: DurationMs = DurationMs::secs(600);
/// Timeout for asking a server which nodes have an image, after which the image's registry is used.
pub const LOCATE_TIMEOUT: DurationMs = DurationMs(3_000);
/// Timeout for asking a server whether a tag has moved, after which this node's image is used. It delays every `run` on a node that is
/// cut off. A server without a quorum waits as long before it responds with what may be an outdated tag.
pub const TAG_CHECK_TIMEOUT: DurationMs = DurationMs(1_000);
/// Default memory reserved for the host itself: the agent and its shims (about 2 MiB each).
pub const RESERVE_MEMORY_DEFAULT: ByteSize = ByteSize::mib(128);
/// By default, the work of one namespace may use the node's memory divided by this, but at least [`WORK_MEMORY_DEFAULT_MIN`].
pub const WORK_MEMORY_DIVISOR: u64 = 2;
/// Room for four layers that are decompressed at a time with a window of 128 MiB, the largest that zstd accepts by default.
pub const WORK_MEMORY_DEFAULT_MIN: ByteSize = ByteSize::mib(512);
/// With less, a helper could hardly start, so that no image could be unpacked.
pub const WORK_MEMORY_MIN: ByteSize = ByteSize::mib(32);
/// The smallest quota of the kernel: 1 ms in each period of 100 ms.
pub const WORK_CPU_MIN: MilliCpu = MilliCpu(10);
/// Maximum length of a link name (`IFNAMSIZ` without the trailing NUL, linux/if.h).
pub const LINK_NAME_MAX: usize = 15;
/// Timeout for the leader to acknowledge a network that a standalone container joins. This normally takes tens of
/// milliseconds.
pub const NETWORK_ACK_TIMEOUT: DurationMs = DurationMs(5_000);
/// Poll interval while waiting for that acknowledgement.
pub const NETWORK_ACK_POLL_INTERVAL: DurationMs = DurationMs(5);
/// Minimum size of the standalone container pool: network, gateway, one container and broadcast.
pub const LOCAL_POOL_SIZE_MIN: u64 = 4;
/// Delay before a locally created image name is reported again if the first report failed.
pub const NAME_SYNC_DELAY: DurationMs = DurationMs(2_000);
/// Delay before an image name is offered again that the cluster rejected because it points to a different image there.
pub const NAME_SYNC_RETRY: DurationMs = DurationMs(60_000);
/// Interval between disk space checks. Images are garbage collected only when space is low.
pub const GC_INTERVAL: DurationMs = DurationMs(300_000);
/// Delay before a garbage collection that has failed is repeated.
pub const GC_RETRY: DurationMs = DurationMs(3_000);

/// Interval between the regular reports of the usage of autoscaled replicas, and of demand.
pub const USAGE_INTERVAL: DurationMs = DurationMs(5_000);

const _: () = assert!(REPORT_INTERVAL.0 <= 10, "reports must not be delayed noticeably");
