//! Watches the space on the node's disk, and in the volumes that have a size of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gantry_history::SpaceTrend;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::{ByteSize, DurationMs, Timestamp};
use gantry_proto::internal::SpaceWarning;

use crate::drivers::volumes;
use crate::node::context::Shared;
use crate::replica::containers;

/// The interval between measurements.
pub(super) const INTERVAL: DurationMs = DurationMs::secs(30);

/// The warnings in one reply.
const WARNINGS_MAX: usize = 100;

/// A volume and a service that mounts it. The default is the node's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Space {
    volume: String,
    namespace: String,
    service: String,
}

/// One measurement of a space.
#[derive(Clone, Copy)]
pub(super) struct Room {
    available: ByteSize,
    total: ByteSize,
}

/// The recent measurements of all spaces.
#[derive(Default)]
pub(super) struct Spaces(BTreeMap<Space, SpaceTrend>);

impl Spaces {
    /// Adds measurements, and forgets the spaces that have none.
    pub(super) fn record(&mut self, now: Timestamp, measured: BTreeMap<Space, Room>) {
        self.0.retain(|space, _| measured.contains_key(space));
        for (space, room) in measured {
            self.0.entry(space).or_default().record(now, room.available, room.total);
        }
    }

    pub(super) fn warnings(&self, now: Timestamp) -> Vec<SpaceWarning> {
        let warning = |(space, trend): (&Space, &SpaceTrend)| {
            let warning = trend.warning()?;
            Some(SpaceWarning {
                volume: space.volume.clone(),
                namespace: space.namespace.clone(),
                service: space.service.clone(),
                available_bytes: warning.available.0,
                total_bytes: warning.total.0,
                full_in_ms: warning.full_in.map(|time| time.0),
                age_ms: now.since(warning.since).0,
            })
        };
        self.0.iter().filter_map(warning).take(WARNINGS_MAX).collect()
    }
}

/// Returns the names on the node of the volumes that a replica mounts by name.
pub(super) fn volumes_of(shared: &Shared, replica: &ReplicaAssignment) -> BTreeSet<String> {
    let containers = containers(shared, replica);
    containers
        .iter()
        .flat_map(|spec| volumes::named(Some(&replica.namespace), spec))
        .collect()
}

/// Measures the disk, and the volumes of the running replicas. Blocks.
pub(super) fn measure(shared: &Shared) -> BTreeMap<Space, Room> {
    let disk = room_at(shared.disk.data_dir());
    let mut measured = BTreeMap::from_iter(disk.map(|room| (Space::default(), room)));
    let mut sizes = shared.dynamic_info.borrow().measured_sizes.clone();
    for replica in shared.cluster_view.load_full().running() {
        for volume in volumes_of(shared, replica) {
            let Some(used) = sizes.remove(&volume) else { continue };
            // With a project quota, or on a disk of its own, a volume has other figures than the node.
            let own = room_at(&shared.disk.volume_data(&volume));
            let own = own.filter(|room| disk.is_none_or(|disk| disk.total != room.total));
            let policy = replica.spec.volume_policy(&replica.namespace, &volume);
            let declared = policy.and_then(|policy| policy.size).map(|total| Room {
                available: ByteSize(total.0.saturating_sub(used.0)),
                total,
            });
            let space = Space {
                volume,
                namespace: replica.namespace.to_string(),
                service: replica.service_name.to_string(),
            };
            let tightest = own.into_iter().chain(declared).min_by_key(|room| room.available);
            measured.extend(tightest.map(|room| (space, room)));
        }
    }
    measured
}

/// Asks the CSI drivers about the volumes of the running replicas. A file system of theirs may hang, so the agent does not look itself.
pub(super) async fn measure_csi(shared: &Shared) -> BTreeMap<Space, Room> {
    let all = shared.csi.stats().await;
    let view = shared.cluster_view.load_full();
    let mut measured = BTreeMap::new();
    for stats in all.into_iter().filter(|stats| stats.bytes.total > 0) {
        let Some(replica) = view.running().find(|replica| Some(replica.id) == stats.writer) else {
            continue;
        };
        let space = Space {
            volume: stats.claim.map_or(stats.name, |(_namespace, name)| name),
            namespace: replica.namespace.to_string(),
            service: replica.service_name.to_string(),
        };
        let room = Room {
            available: ByteSize(stats.bytes.available.try_into().unwrap_or(0)),
            total: ByteSize(stats.bytes.total.unsigned_abs()),
        };
        measured.insert(space, room);
    }
    measured
}

fn room_at(path: &Path) -> Option<Room> {
    let stat = rustix::fs::statvfs(path).ok()?;
    let [available, total] =
        [stat.f_bavail, stat.f_blocks].map(|blocks| ByteSize(blocks.saturating_mul(stat.f_frsize)));
    Some(Room { available, total })
}
