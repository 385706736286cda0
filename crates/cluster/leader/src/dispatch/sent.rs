//! Records just enough of what was sent to a node to detect changes.
//!
//! There is an entry for each of a node's replicas and for every service on their networks, which makes this the
//! leader's largest structure in a large cluster. Hence one map per kind of assignment, with small keys and a hash of
//! the content.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use gantry_model::assignment::{Assignment, AssignmentKey, Endpoint, FrontendAssignment, ReplicaAssignment};
use gantry_model::id_map::{IdHasher, mix};
use gantry_model::object::Replica;
use gantry_model::phase::Desired;
use gantry_model::spec::{RestartCondition, ServiceSpec};
use gantry_model::{DurationMs, ServiceId, SmallMap};
use gantry_state::State;

/// An assignment with its content hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedAssignment {
    /// The assignment, shared between nodes where possible.
    pub assignment: Arc<Assignment>,
    /// Distinguishes it from other versions with the same key.
    pub hash: u64,
}

impl HashedAssignment {
    /// Hashes an assignment.
    pub fn new(assignment: Assignment) -> Self {
        let hash = match &assignment {
            Assignment::Replica(replica) => mark(replica),
            Assignment::Peer(_)
            | Assignment::Node(_)
            | Assignment::Frontend(_)
            | Assignment::Data(_)
            | Assignment::Route(_)
            | Assignment::Gateway(_) => fingerprint(&assignment),
        };
        let assignment = Arc::new(assignment);
        Self { assignment, hash }
    }
}

fn mark(replica: &ReplicaAssignment) -> u64 {
    replica_mark(replica.desired, replica.stop_timeout, settings_mark(&replica.spec))
}

/// Encodes all mutable fields of a replica's assignment that matter to its agent. `is_watched` arrives with the stop.
pub fn replica_mark(desired: Desired, stop_timeout: Option<DurationMs>, settings: u64) -> u64 {
    let timeout = stop_timeout.map_or(0, |timeout| timeout.0.saturating_add(1));
    // The bits in between belong to the other marks.
    desired as u64 | settings.wrapping_add(timeout << 40)
}

/// Encodes the settings that can change within a revision, for [`replica_mark`].
pub fn settings_mark(spec: &ServiceSpec) -> u64 {
    let deadline = spec.job.replica_deadline.map_or(0, |deadline| deadline.0 / 1000 + 1);
    let images = spec.behavior.updates_images_in_place.then(|| {
        let mut hasher = DefaultHasher::new();
        spec.images().for_each(|image| image.hash(&mut hasher));
        hasher.finish()
    });
    // Within a revision, the restart policy changes only between the two defaults that follow from how a service scales.
    let stays_down = u64::from(spec.restart.condition == RestartCondition::None) << 63;
    (u64::from(spec.needs_replica_metrics()) << 7 | deadline.wrapping_add(images.unwrap_or(0)) << 40) ^ stays_down
}

/// Returns the bits of a replica's hash that change with a pod's CA certificates. [`replica_mark`] leaves them zero.
pub fn credentials_mark(state: &State, has_credentials: bool) -> u8 {
    let cluster = state.cluster().filter(|_| has_credentials);
    cluster.map_or(0, |cluster| (cluster.keys.ca_generation.to_le_bytes()[0] & 0xf) << 2)
}

/// Returns the bits of a replica's hash that change with its metadata, its service and its tasks as a member. They start
/// at bit 8, and are zero for an untouched replica.
pub fn metadata_mark(replica: &Replica) -> u64 {
    let tasks = replica.extra.member_tasks.as_ref().map_or(0, |tasks| {
        let mut hasher = DefaultHasher::new();
        hash_json(serde_json::to_vec(tasks), &mut hasher);
        hasher.finish()
    });
    replica.metadata().version.wrapping_add(tasks) << u8::BITS
}

/// Computes a 64-bit hash. Missing an update through a collision is less likely than losing it to a disk failure.
fn fingerprint(item: &Assignment) -> u64 {
    let mut hasher = DefaultHasher::new();
    match item {
        Assignment::Frontend(service) => hash_service(service, &mut hasher),
        Assignment::Node(_)
        | Assignment::Replica(_)
        | Assignment::Peer(_)
        | Assignment::Data(_)
        | Assignment::Route(_)
        | Assignment::Gateway(_) => hash_json(serde_json::to_vec(item), &mut hasher),
    }
    hasher.finish()
}

fn hash_json(json: serde_json::Result<Vec<u8>>, hasher: &mut DefaultHasher) {
    let json = json.expect("model types have string keys and infallible serializers");
    hasher.write(&json);
}

/// Hashes a service, with a fast path for its endpoints, which are numerous and change most often.
fn hash_service(service: &FrontendAssignment, hasher: &mut DefaultHasher) {
    let FrontendAssignment {
        id,
        namespace,
        name,
        endpoint_mode,
        balance,
        traffic,
        networks,
        ports,
        endpoints,
        members,
        hosts,
        ingress,
        vip_ports,
        has_selector,
        one_off_of,
        target_overrides,
        external_name,
        policies,
        node_access,
        floating,
        demand,
        trial_split,
        stable_replicas,
        only_slot_address,
        roles,
        lost,
    } = service;
    (id, namespace, name, members, hosts, one_off_of, demand).hash(hasher);
    // Empty values add nothing, so that the hashes that agents have saved stay valid.
    stable_replicas.iter().for_each(|replica| replica.hash(hasher));
    only_slot_address.iter().for_each(|address| address.hash(hasher));
    roles.iter().for_each(|roles| roles.hash(hasher));
    lost.iter().for_each(|replica| replica.hash(hasher));
    // Cluster-assigned IDs need no collision-resistant hash.
    let mut all = 0;
    for Endpoint {
        replica,
        node,
        address,
        slot,
        earlier_ports,
    } in endpoints
    {
        let endpoint_hash =
            BuildHasherDefault::<IdHasher>::default().hash_one((replica, node, address.to_bits(), slot, earlier_ports));
        all = mix(all ^ endpoint_hash);
    }
    hasher.write_u64(all);
    let rest = (
        endpoint_mode,
        balance,
        networks,
        ports,
        ingress,
        vip_ports,
        has_selector,
    );
    hash_json(serde_json::to_vec(&rest), hasher);
    if !target_overrides.is_empty() || external_name.is_some() || !policies.is_empty() {
        hash_json(serde_json::to_vec(&(target_overrides, external_name, policies)), hasher);
    }
    if !node_access.is_default() || !traffic.is_default() || floating.is_some() {
        hash_json(serde_json::to_vec(&(node_access, traffic, floating)), hasher);
    }
    if trial_split.is_some() {
        hash_json(serde_json::to_vec(trial_split), hasher);
    }
}

/// What must be sent to bring a node's assignment up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The node is up to date.
    Nothing,
    /// The whole assignment.
    Full,
    /// The whole assignment, or a delta from the version with this hash, which the node has.
    DeltaFrom(u64),
}

/// The hashes of the assignments sent to one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SentHashes {
    /// Their [`mark`]s by the bytes of the id, which need no padding.
    replicas: SmallMap<[u8; 8], u8>,
    services: SmallMap<ServiceId, u64>,
    /// The node itself, configs, secrets, routes, gateways, and the replicas with a [`metadata_mark`].
    others: SmallMap<AssignmentKey, u64>,
}

impl SentHashes {
    /// Records the hashes of a full set.
    pub fn of(hashes: &[(AssignmentKey, u64)]) -> Self {
        let mut replicas = Vec::new();
        let mut services = Vec::with_capacity(hashes.len());
        let mut others = Vec::new();
        for &(key, hash) in hashes {
            match key {
                AssignmentKey::Peer(_) => {}
                AssignmentKey::Replica(id) => match u8::try_from(hash) {
                    Ok(mark) => replicas.push((id.0.to_be_bytes(), mark)),
                    Err(_) => others.push((key, hash)),
                },
                AssignmentKey::Frontend(id) => services.push((id, hash)),
                AssignmentKey::Node | AssignmentKey::Data(_) | AssignmentKey::Route(_) | AssignmentKey::Gateway(_) => {
                    others.push((key, hash))
                }
            }
        }
        Self {
            replicas: replicas.into_iter().collect(),
            services: services.into_iter().collect(),
            others: others.into_iter().collect(),
        }
    }

    /// Records that the node should have this assignment, and returns what must be sent.
    ///
    /// Peers are not recorded, since that would take quadratic memory. A changed peer is always sent.
    pub fn put(&mut self, hashed: &HashedAssignment) -> Need {
        let hash = hashed.hash;
        let is_new = match hashed.assignment.as_ref() {
            Assignment::Peer(_) => true,
            Assignment::Replica(replica) => match u8::try_from(hash) {
                Ok(mark) => self.replicas.insert(replica.id.0.to_be_bytes(), mark) != Some(mark),
                Err(_) => {
                    self.replicas.remove(&replica.id.0.to_be_bytes());
                    self.others.insert(hashed.assignment.key(), hash) != Some(hash)
                }
            },
            Assignment::Frontend(service) => match self.services.insert(service.id, hash) {
                Some(previous) if previous != hash => return Need::DeltaFrom(previous),
                previous => previous.is_none(),
            },
            Assignment::Node(_) | Assignment::Data(_) | Assignment::Route(_) | Assignment::Gateway(_) => {
                self.others.insert(hashed.assignment.key(), hash) != Some(hash)
            }
        };
        if is_new { Need::Full } else { Need::Nothing }
    }

    /// Records that the node should have no assignment for `key`. Returns whether it may have had one.
    pub fn remove(&mut self, key: &AssignmentKey) -> bool {
        match key {
            AssignmentKey::Peer(_) => true,
            AssignmentKey::Replica(id) => {
                self.replicas.remove(&id.0.to_be_bytes()).is_some() || self.others.remove(key).is_some()
            }
            AssignmentKey::Frontend(id) => self.services.remove(id).is_some(),
            AssignmentKey::Node | AssignmentKey::Data(_) | AssignmentKey::Route(_) | AssignmentKey::Gateway(_) => {
                self.others.remove(key).is_some()
            }
        }
    }

    /// The keys of all recorded assignments.
    #[cfg(test)]
    pub fn keys(&self) -> impl Iterator<Item = AssignmentKey> + '_ {
        let replicas = self
            .replicas
            .keys()
            .map(|id| gantry_model::ReplicaId(u64::from_be_bytes(*id)));
        let services = self.services().map(AssignmentKey::Frontend);
        replicas
            .map(AssignmentKey::Replica)
            .chain(services)
            .chain(self.others.keys().copied())
    }

    /// The services that the node routes to.
    pub fn services(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.services.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::NodeId;
    use serde_json::{from_value, json};

    fn hashed(value: serde_json::Value) -> HashedAssignment {
        HashedAssignment::new(from_value(value).expect("an assignment"))
    }

    #[test]
    fn only_changed_assignments_are_resent() {
        let service = |vip: &str| {
            hashed(json!({
                "item": "frontend", "id": ServiceId(1), "namespace": "a", "name": "s", "endpoint_mode": "vip", "ports": [],
                "networks": { "x": { "vip": vip, "names": [] } }, "endpoints": [],
            }))
        };
        let mut sent = SentHashes::default();
        assert_eq!(sent.put(&service("10.96.0.1")), Need::Full);
        assert_eq!(
            sent.put(&service("10.96.0.1")),
            Need::Nothing,
            "equal, although rebuilt"
        );
        let previous = service("10.96.0.1").hash;
        assert_eq!(sent.put(&service("10.96.0.2")), Need::DeltaFrom(previous));
        assert_eq!(sent.services().collect::<Vec<_>>(), [ServiceId(1)]);
        let key = AssignmentKey::Frontend(ServiceId(1));
        assert!(sent.remove(&key) && !sent.remove(&key));
        assert_eq!(sent, SentHashes::default());
    }

    #[test]
    fn peers_are_not_recorded_and_always_sent() {
        let peer = hashed(json!({
            "item": "peer", "id": NodeId(2), "name": "b", "subnet": "10.1.2.0/24", "address": "192.0.2.2", "port": 7601,
        }));
        let mut sent = SentHashes::default();
        assert_eq!([sent.put(&peer), sent.put(&peer)], [Need::Full; 2]);
        assert_eq!(sent, SentHashes::default());
        assert!(sent.remove(&peer.assignment.key()));
    }
}
