//! The scheduler cache: nodes and their reservations, synchronized with the state.
//!
//! **Invariant:** an incrementally updated cache equals a cache built from the resulting state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::id_map::IdMap;
use gantry_model::object::{ClusterConfig, MapDiff, Node, Replica, Service};
use gantry_model::panic::{Panic, contain};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::{Isolation, Kind, Resource};
use gantry_model::spec::{ConstraintKey, PortSpec, ServiceAffinityRule, ServiceSpec, Strategy};
use gantry_model::{ByteSize, MilliCpu, Name, NodeId, ReplicaId, ServiceId};
use gantry_state::{Change, Key, Object, State};

use crate::allocation::{Allocation, ServiceUsage};
use crate::allocations::Allocations;
use crate::classes::Classes;
use crate::cost::ReplicaSizes;
use crate::fragmentation::DeviceDemand;
use crate::image::Image;
use crate::load::{Estimate, Measured};
use crate::nodes::Nodes;
use crate::reservation::Reservation;
use crate::topology::Topologies;
use crate::vacancy::Vacancy;

/// The scheduler's view of the cluster. Clones are independent and can be used for dry runs.
#[derive(Debug, Clone, Default)]
pub struct SchedulerCache {
    pub(crate) nodes: Nodes,
    /// Images by manifest digest.
    pub(crate) images: BTreeMap<String, Image>,
    /// The default placement strategy.
    pub(crate) strategy: Strategy,
    pub(crate) vacancy: Vacancy,
    /// The nodes on which moves make room, with the service that it is for.
    pub(crate) held_nodes: BTreeMap<NodeId, ServiceId>,
    pub(crate) allocations: Allocations,
    pub(crate) device_demand: DeviceDemand,
    pub(crate) replica_sizes: ReplicaSizes,
    pub(crate) services: IdMap<ServiceId, ServiceUsage>,
    specs: IdMap<(ServiceId, u32), Arc<ServiceSpec>>,
    reservations: BTreeMap<(ServiceId, u32), Arc<Reservation>>,
    pub(crate) service_info: BTreeMap<ServiceId, ServiceInfo>,
    /// The stored usage estimates.
    pub(crate) measured: IdMap<ServiceId, Measured>,
    /// Number of services per priority.
    priorities: BTreeMap<i32, usize>,
    names: BTreeMap<(Name, Name), ServiceId>,
    /// The services that have anti-affinity to each named service.
    anti_affine: BTreeMap<(Name, Name), BTreeSet<ServiceId>>,
    /// The services that have anti-affinity to labels, by namespace.
    pub(crate) label_anti_affine: BTreeSet<(Name, ServiceId)>,
    /// Those of them whose rules reach other namespaces.
    pub(crate) anti_affine_across_namespaces: BTreeSet<ServiceId>,
    /// The labels of the namespaces that have any.
    pub(crate) namespace_labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The settings of the isolated namespaces.
    pub(crate) isolated: BTreeMap<String, Arc<Isolation>>,
    /// How the labels of placed replicas differ from those of their templates, if they do.
    pub(crate) own_labels: BTreeMap<(ServiceId, ReplicaId), MapDiff>,
    /// What the replicas that wait for their victims will hold.
    pub(crate) nominations: BTreeMap<ReplicaId, Allocation>,
    /// Replicas whose revision has not been seen yet.
    unknown: BTreeMap<(ServiceId, u32), BTreeSet<ReplicaId>>,
    /// See [`SchedulerCache::omitted`].
    omitted: BTreeMap<Key, Panic>,
    /// Derived data, cached for speed.
    pub(crate) classes: Classes,
    pub(crate) topologies: Topologies,
}

/// The fields of a service that scheduling needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceInfo {
    pub(crate) namespace: Name,
    pub(crate) name: Name,
    ports: Vec<PortSpec>,
    pub(crate) spec: Arc<ServiceSpec>,
}

impl SchedulerCache {
    /// The view of a whole state, without the objects that cannot be processed; afterwards call [`SchedulerCache::follow`] with the changes.
    #[must_use]
    pub fn from_state(state: &State) -> Self {
        Self::build(state, |_| {})
    }

    /// Builds the view, and starts over without the culprit after each panic. Tests inject panics through `inspect`.
    fn build(state: &State, inspect: impl Fn(&Key)) -> Self {
        let mut omitted = BTreeMap::new();
        loop {
            let mut current = Key::Cluster;
            let built = contain(|| {
                Self::build_without(state, &omitted, |key| {
                    current = key;
                    inspect(&current);
                })
            });
            match built {
                Ok(cache) => return Self { omitted, ..cache },
                Err(reason) => {
                    let repeated = omitted.insert(current, reason);
                    assert!(repeated.is_none(), "an omitted object is not read again");
                }
            }
        }
    }

    /// `blame` is called before each step with the object to omit if that step panics.
    fn build_without(state: &State, omitted: &BTreeMap<Key, Panic>, mut blame: impl FnMut(Key)) -> Self {
        let mut cache = Self::default();
        cache.configure(state.cluster().map(|cluster| &cluster.config));
        let mut admit = |key: Key| {
            let is_included = !omitted.contains_key(&key);
            if is_included {
                blame(key);
            }
            is_included
        };
        for node in state.nodes().filter(|node| admit(Key::Node(node.id))) {
            cache.nodes.set_record(node.id, Some(node.clone()));
        }
        for namespace in state.resources(Kind::Namespace) {
            cache.set_namespace(namespace.metadata.name.as_str(), Some(namespace));
        }
        for image in state.images().filter(|image| admit(Key::Image(image.digest.clone()))) {
            cache.images.insert(image.digest.clone(), Image::of(image));
        }
        for service in state.services().filter(|service| admit(Key::Service(service.id))) {
            cache.upsert_service(service);
            if let Some(stored) = state.usage_estimate(service.id) {
                cache.measured.insert(service.id, Measured::of(stored));
            }
        }
        for revision in state
            .revisions()
            .filter(|revision| admit(Key::Service(revision.service)))
        {
            cache
                .specs
                .insert((revision.service, revision.number), revision.spec.clone());
        }
        for replica in state.replicas() {
            // A replica of an omitted service still holds its address. If that fails too, its node is omitted and gets no replicas.
            if admit(Key::Service(replica.service)) || replica.node.is_some_and(|node| admit(Key::Node(node))) {
                cache.update_replica(replica);
            }
        }
        cache
    }

    /// Returns the nodes, images and services that could not be processed, with the reason. An omitted node gets no replicas.
    #[must_use]
    pub const fn omitted(&self) -> &BTreeMap<Key, Panic> {
        &self.omitted
    }

    /// Follows the changes that led to `state`. Rebuilds the view if one of them panics or concerns an omitted object.
    pub fn follow(&mut self, state: &State, changes: &[Change]) {
        let is_omitted = |change: &Change| match change.key {
            Key::Revision(service, _) => self.omitted.contains_key(&Key::Service(service)),
            _ => self.omitted.contains_key(&change.key),
        };
        if changes.iter().any(is_omitted) || contain(|| changes.iter().for_each(|change| self.apply(change))).is_err() {
            *self = Self::from_state(state);
        }
        for change in changes {
            if let Key::UsageEstimate(service) = change.key {
                self.update_estimate(state, service);
            }
        }
    }

    /// Counts the replicas of a service with its stored estimate. Those that are only assumed follow when they are committed.
    fn update_estimate(&mut self, state: &State, service: ServiceId) {
        let measured = state.usage_estimate(service).map(Measured::of);
        match measured {
            Some(usage) => self.measured.insert(service, usage),
            None => self.measured.remove(&service),
        };
        self.clear_reservations(service);
        for replica in state.replicas_of(service) {
            // Only newly inserted allocations share their reservation.
            let Some(before) = self.allocations.remove(replica.id) else {
                continue;
            };
            let mut held = before.clone();
            Arc::make_mut(&mut held.reservation).measured = measured;
            self.hold(replica.id, held);
            self.release(&before);
        }
    }

    /// Follows one change of the state, except that of a usage estimate, which needs [`SchedulerCache::follow`].
    pub fn apply(&mut self, change: &Change) {
        match (&change.key, change.after.as_deref()) {
            (_, Some(Object::Cluster(cluster))) => self.configure(Some(&cluster.config)),
            (_, Some(Object::Node(node))) => self.nodes.set_record(node.id, Some(Node::clone(node))),
            (_, Some(Object::Replica(replica))) if keeps_allocation(change, replica) => {}
            (_, Some(Object::Replica(replica))) => self.update_replica(replica),
            (_, Some(Object::Service(service))) => self.upsert_service(service),
            (_, Some(Object::Image(image))) => {
                self.images.insert(image.digest.clone(), Image::of(image));
            }
            (_, Some(Object::Revision(revision))) => {
                let key = (revision.service, revision.number);
                self.specs.insert(key, revision.spec.clone());
                self.reservations.remove(&key);
                self.recompute_unknown(key);
            }
            (Key::Resource(key), after) if key.kind == Kind::Namespace => {
                self.set_namespace(key.name.as_str(), after.and_then(Object::as_resource));
            }
            (Key::Cluster, None) => self.configure(None),
            (Key::Node(id), None) => self.nodes.set_record(*id, None),
            (Key::Replica(id), None) => {
                self.nominations.remove(id);
                self.remove_replica(*id);
            }
            (Key::Service(id), None) => self.remove_service(*id),
            (Key::Image(digest), None) => {
                self.images.remove(digest);
            }
            (Key::Revision(service, number), None) => {
                self.specs.remove(&(*service, *number));
                self.reservations.remove(&(*service, *number));
                self.classes.remove_service(*service, *number);
            }
            // Other tables do not affect placement.
            (_, Some(_) | None) => {}
        }
    }

    /// Resets these replicas to their committed state, discarding decisions about them.
    pub fn restore(&mut self, state: &State, replicas: &[ReplicaId]) {
        for id in replicas {
            match state.replica(*id) {
                Some(replica) => self.update_replica(replica),
                None => self.remove_replica(*id),
            }
        }
    }

    /// Returns the reservation of one replica of the service with this spec.
    pub(crate) fn reservation_of(&self, service: ServiceId, spec: &ServiceSpec) -> Reservation {
        Reservation {
            measured: self.measured.get(&service).copied(),
            ..Reservation::of(spec, self.service_info.get(&service).map_or(&[], |known| &known.ports))
        }
    }

    /// Returns the spec of a revision, if it is retained.
    pub(crate) fn spec_of(&self, service: ServiceId, revision: u32) -> Option<Arc<ServiceSpec>> {
        self.specs.get(&(service, revision)).cloned()
    }

    /// Looks up a service ID by namespace and name.
    pub(crate) fn service_named(&self, namespace: &Name, name: &Name) -> Option<ServiceId> {
        self.names.get(&(namespace.clone(), name.clone())).copied()
    }

    /// Iterates over the services of a namespace.
    pub(crate) fn services_in<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = ServiceId> {
        let lowest = Name::new("0").expect("a valid name");
        let from = self.names.range((namespace.clone(), lowest)..);
        from.map_while(move |((other, _), id)| (other == namespace).then_some(*id))
    }

    /// Returns the ID, name and topology key of each service with anti-affinity to the named service.
    pub(crate) fn anti_affine_services(
        &self,
        namespace: &Name,
        name: &Name,
    ) -> Vec<(ServiceId, String, Option<ConstraintKey>)> {
        let anti_affine = self.anti_affine.get(&(namespace.clone(), name.clone()));
        let mut found = Vec::new();
        for id in anti_affine.into_iter().flatten() {
            let Some(known) = self.service_info.get(id) else {
                continue;
            };
            let rules = known.spec.placement.service_affinity.iter();
            for rule in rules.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity && rule.service == *name) {
                found.push((*id, known.name.to_string(), rule.within.clone()));
            }
        }
        found
    }

    fn configure(&mut self, config: Option<&ClusterConfig>) {
        self.strategy = config.map_or_else(Strategy::default, |config| config.placement);
        self.vacancy = config.map_or(Vacancy::None, |config| Vacancy::of(&config.consolidation));
    }

    fn set_namespace(&mut self, name: &str, namespace: Option<&Resource>) {
        match namespace.and_then(Resource::isolation) {
            Some(isolation) => self.isolated.insert(name.to_string(), Arc::new(isolation.clone())),
            None => self.isolated.remove(name),
        };
        let labels = namespace.map(|namespace| &namespace.metadata.labels);
        match labels.filter(|labels| !labels.is_empty()) {
            Some(labels) => self.namespace_labels.insert(name.to_string(), labels.clone()),
            None => self.namespace_labels.remove(name),
        };
    }

    fn update_replica(&mut self, replica: &Replica) {
        let Some(node) = replica.node else {
            self.remove_replica(replica.id);
            return;
        };
        let before = self.allocations.get(replica.id);
        if let Some(before) = &before {
            self.own_labels.remove(&(before.service, replica.id));
        }
        if replica.is_relabeled() && replica.holds_resources() {
            self.own_labels
                .insert((replica.service, replica.id), replica.metadata().labels.clone());
        }
        let failed = matches!(replica.observed.phase, Phase::Failed | Phase::Rejected);
        let held = Allocation {
            node: self.nodes.ensure(node),
            service: replica.service,
            revision: replica.revision,
            address: replica.address,
            reservation: self
                .resized_reservation(replica, before.as_ref())
                .with_granted(&replica.extra.devices),
            holds: replica.holds_resources(),
            wanted: replica.desired == Desired::Run,
            failed_at: failed.then_some(replica.observed.at),
        };
        // The leader has already assumed its own decisions.
        if before.as_ref() != Some(&held) {
            self.hold(replica.id, held);
        }
    }

    /// Like [`Self::reservation_held`], with the sizes that the replica was granted.
    fn resized_reservation(&mut self, replica: &Replica, held: Option<&Allocation>) -> Arc<Reservation> {
        let mut reservation = self.reservation_held(replica, held);
        let measured = self.measured.get(&replica.service).copied();
        if reservation.measured != measured {
            Arc::make_mut(&mut reservation).measured = measured;
        }
        if !replica.metadata().changes.granted.is_empty()
            && let Some(spec) = self.specs.get(&(replica.service, replica.revision))
        {
            let own = Arc::make_mut(&mut reservation);
            let resized = replica.effective_spec(spec);
            (own.cpu, own.memory) = resized.reserved();
            own.estimate = Estimate::of(&resized);
        }
        reservation
    }

    /// Returns the CPU and memory of a node that no replica reserves.
    #[must_use]
    pub fn free_on(&self, node: NodeId) -> Option<(MilliCpu, ByteSize)> {
        let used = self.nodes.by_id(node)?;
        Some((used.cpu_free(), used.memory_free()))
    }

    /// Returns a placed replica's reservation, which is fixed at placement time until its revision changes.
    fn reservation_held(&mut self, replica: &Replica, held: Option<&Allocation>) -> Arc<Reservation> {
        if let Some(held) = held.filter(|held| held.revision == replica.revision) {
            return held.reservation.clone();
        }
        let key = (replica.service, replica.revision);
        if let Some(known) = self.reservations.get(&key) {
            return known.clone();
        }
        let Some(spec) = self.specs.get(&key) else {
            self.unknown.entry(key).or_default().insert(replica.id);
            return Arc::default();
        };
        let reservation = Arc::new(self.reservation_of(replica.service, spec));
        self.reservations.insert(key, reservation.clone());
        reservation
    }

    pub(crate) fn hold(&mut self, replica: ReplicaId, held: Allocation) {
        self.nominations.remove(&replica);
        let service = self.services.entry(held.service).or_default();
        service.allocate(&held);
        if held.holds {
            self.device_demand.add(&held.reservation);
            self.replica_sizes.add(&held.reservation);
        }
        self.nodes.edit(held.node, |used| used.allocate(&held));
        if let Some(before) = self.allocations.insert(replica, held) {
            self.release(&before);
        }
    }

    pub(crate) fn remove_replica(&mut self, replica: ReplicaId) {
        let Some(held) = self.allocations.remove(replica) else {
            return;
        };
        self.own_labels.remove(&(held.service, replica));
        let key = (held.service, held.revision);
        if let Some(waiting) = self.unknown.get_mut(&key) {
            waiting.remove(&replica);
            if waiting.is_empty() {
                self.unknown.remove(&key);
            }
        }
        self.release(&held);
    }

    fn release(&mut self, held: &Allocation) {
        if let Some(service) = self.services.get_mut(&held.service) {
            service.release(held);
            if service.is_empty() {
                self.services.remove(&held.service);
            }
        }
        if held.holds {
            self.device_demand.subtract(&held.reservation);
            self.replica_sizes.subtract(&held.reservation);
        }
        self.nodes.edit(held.node, |used| used.release(held));
        self.nodes.remove_if_empty(held.node);
    }

    fn upsert_service(&mut self, service: &Service) {
        let known = ServiceInfo {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            ports: service.ports.clone(),
            spec: service.spec.clone(),
        };
        let before = self.service_info.get(&service.id);
        if before.is_none_or(|before| before.ports != known.ports) {
            self.clear_reservations(service.id);
        }
        self.set_anti_affine(service.id, false);
        self.names
            .insert((service.namespace.clone(), service.name.clone()), service.id);
        *self.priorities.entry(known.spec.placement.priority).or_default() += 1;
        if let Some(before) = self.service_info.insert(service.id, known) {
            self.remove_priority(&before);
        }
        self.set_anti_affine(service.id, true);
    }

    fn set_anti_affine(&mut self, id: ServiceId, anti_affine: bool) {
        let Some(known) = self.service_info.get(&id) else {
            return;
        };
        let by_label = known.spec.placement.label_affinity.iter();
        for rule in by_label.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity) {
            let key = (known.namespace.clone(), id);
            if anti_affine {
                self.label_anti_affine.insert(key);
                self.anti_affine_across_namespaces
                    .extend((!rule.is_local()).then_some(id));
            } else {
                self.label_anti_affine.remove(&key);
                self.anti_affine_across_namespaces.remove(&id);
            }
        }
        let rules = known.spec.placement.service_affinity.iter();
        for rule in rules.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity) {
            let key = (known.namespace.clone(), rule.service.clone());
            let services = self.anti_affine.entry(key.clone()).or_default();
            if anti_affine {
                services.insert(id);
            } else {
                services.remove(&id);
            }
            if services.is_empty() {
                self.anti_affine.remove(&key);
            }
        }
    }

    fn remove_service(&mut self, id: ServiceId) {
        self.set_anti_affine(id, false);
        if let Some(known) = self.service_info.remove(&id) {
            self.remove_priority(&known);
            // An uncommitted service may have lost its name to another service.
            let name = (known.namespace, known.name);
            if self.names.get(&name) == Some(&id) {
                self.names.remove(&name);
            }
        }
        self.clear_reservations(id);
    }

    fn remove_priority(&mut self, known: &ServiceInfo) {
        let priority = known.spec.placement.priority;
        if let Some(count) = self.priorities.get_mut(&priority) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&priority);
            }
        }
    }

    /// The lowest priority that any service has.
    pub(crate) fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    fn clear_reservations(&mut self, service: ServiceId) {
        let range = (service, 0)..=(service, u32::MAX);
        let keys: Vec<(ServiceId, u32)> = self.reservations.range(range).map(|(key, _)| *key).collect();
        for key in keys {
            self.reservations.remove(&key);
        }
    }

    fn recompute_unknown(&mut self, key: (ServiceId, u32)) {
        let Some(spec) = self.specs.get(&key).cloned() else {
            return;
        };
        let waiting = self.unknown.remove(&key).unwrap_or_default();
        if waiting.is_empty() {
            return;
        }
        let reservation = Arc::new(self.reservation_of(key.0, &spec));
        for replica in waiting {
            if let Some(mut held) = self.allocations.get(replica) {
                held.reservation = reservation.clone().with_granted(held.reservation.granted_devices());
                self.hold(replica, held);
            }
        }
    }
}

/// Whether the change that has led to `replica` leaves its allocation as it is, as most status reports do.
fn keeps_allocation(change: &Change, replica: &Replica) -> bool {
    let before = change.before.as_deref().and_then(Object::as_replica);
    before.is_some_and(|before| {
        before.holds_resources()
            && replica.holds_resources()
            && (before.service, before.revision, before.desired) == (replica.service, replica.revision, replica.desired)
            && before.extra == replica.extra
    })
}

/// A history-independent form of the cache, with nodes keyed by ID instead of index.
#[derive(PartialEq, Eq)]
struct Canonical<'a> {
    nodes: BTreeMap<NodeId, &'a crate::node_usage::NodeUsage>,
    held: BTreeMap<ReplicaId, (NodeId, Allocation)>,
    counts: BTreeMap<(ServiceId, NodeId, u32), crate::allocation::Count>,
    failures: BTreeMap<(ServiceId, NodeId, gantry_model::Timestamp), u32>,
}

impl SchedulerCache {
    fn canonical(&self) -> Canonical<'_> {
        let id = |number| self.nodes.get(number).map_or(NodeId(0), |used| used.id);
        let held = self.allocations.iter().map(|(replica, held)| {
            let numberless = Allocation {
                node: 0,
                ..held.clone()
            };
            (replica, (id(held.node), numberless))
        });
        let mut canonical = Canonical {
            nodes: self.nodes.iter().map(|(_, used)| (used.id, used)).collect(),
            held: held.collect(),
            counts: BTreeMap::new(),
            failures: BTreeMap::new(),
        };
        for (service, used) in &self.services {
            let counts = used.counts.iter();
            canonical
                .counts
                .extend(counts.map(|((node, revision), count)| ((*service, id(*node), *revision), *count)));
            let failures = used.failures();
            canonical
                .failures
                .extend(failures.map(|(node, at, count)| ((*service, id(node), at), count)));
        }
        canonical
    }
}

impl PartialEq for SchedulerCache {
    /// Compares the cached contents. Linear in cluster size; intended for tests.
    fn eq(&self, other: &Self) -> bool {
        self.canonical() == other.canonical()
            && self.device_demand == other.device_demand
            && self.replica_sizes == other.replica_sizes
            && self.images == other.images
            && self.strategy == other.strategy
            && self.vacancy == other.vacancy
            && self.specs == other.specs
            && self.measured == other.measured
            && self.service_info == other.service_info
            && self.priorities == other.priorities
            && self.names == other.names
            && self.anti_affine == other.anti_affine
            && self.namespace_labels == other.namespace_labels
            && self.own_labels == other.own_labels
            && self.unknown == other.unknown
    }
}

impl Eq for SchedulerCache {}

#[cfg(test)]
mod tests {
    use gantry_model::object::{ImageRecord, ManifestMetadata};
    use gantry_model::{ByteSize, Timestamp};
    use gantry_state::{Op, Transaction};

    use super::*;

    fn hold(digest: &str, node: u64) -> Op {
        let image = ImageRecord {
            digest: digest.to_string(),
            config_digest: String::new(),
            size: ByteSize(1),
            platform: "linux/amd64".to_string(),
            created_at: None,
            nodes: BTreeSet::new(),
            pinned_on: BTreeSet::new(),
            removing_since: None,
            manifest: ManifestMetadata::default(),
            verification: None,
        };
        Op::AddImageLocation {
            image: Box::new(image),
            node: NodeId(node),
        }
    }

    #[test]
    fn panicking_object_is_omitted_until_it_changes() {
        let mut state = State::default();
        state.apply(
            1,
            1,
            &Transaction::new(Timestamp(1), vec![hold("bad", 1), hold("good", 1)]),
        );
        let bad = Key::Image("bad".to_string());
        let mut cache = SchedulerCache::build(&state, |key| assert!(*key != bad, "injected"));
        assert_eq!(Vec::from_iter(cache.images.keys()), ["good"]);
        assert!(cache.omitted()[&bad].to_string().contains("injected"));

        let (_, changes) = state.apply(2, 1, &Transaction::new(Timestamp(2), vec![hold("bad", 2)]));
        cache.follow(&state, &changes);
        assert!(cache.omitted().is_empty());
        assert_eq!(cache.images.len(), 2);
    }
}
