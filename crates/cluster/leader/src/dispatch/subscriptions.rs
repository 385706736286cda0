//! Fans state changes out to sessions: which nodes a change affects, and under which assignment keys.
//!
//! Each session takes its pending changes when it is ready, so changes are coalesced and an unaffected session does no
//! work.
//!
//! **Invariant:** a node with nothing pending has been sent everything that affects it up to [`Subscriptions::state`], except
//! for recently joined peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::assignment::AssignmentKey;
use gantry_model::event::EventKind;
use gantry_model::id_map::IdMap;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{DataRecord, Node, Replica, Service};
use gantry_model::panic::contain;
use gantry_model::resource::Kind;
use gantry_model::{NodeId, ObjectRef, ReplicaId, ServiceId};
use gantry_state::{Change, Claimant, NewEvent, Object, Op, State};

use super::addresses;
use super::assignment_cache::SharedAssignments;
use super::assignments::{assigned_state, changes_set, changes_status, data_keys};
use super::cache::Cache;
use super::frontends::may_be_policed;
use super::hashes::assignment_hashes;
use super::ingress;
use super::ingress_changes::IngressChanges;
use super::network_policy::PolicyNamespaces;
use super::node_access;
use super::peers::changes_peer;
use super::sent::settings_mark;
use crate::record_once;

/// The number of hashes, of 24 bytes each, after which no further node's set is prepared.
const PREPARED_HASHES_MAX: usize = 1 << 20;

/// The assignments of one node that may have changed since its last delta.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pending {
    /// The assignments to recompute.
    pub keys: BTreeSet<AssignmentKey>,
    /// The node's network membership may have changed.
    pub networks: bool,
    /// The node left a network and may have rejoined it, missing changes in between.
    pub left: bool,
    /// The position of the first peer that the node does not know.
    pub new_peers: Option<u64>,
    /// Anything may have changed, so a full set is required.
    pub everything: bool,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.networks && !self.everything
    }
}

/// The pending changes of all sessions.
#[derive(Debug, Default)]
pub struct Subscriptions {
    state: State,
    /// Assignments shared by many nodes.
    shared: SharedAssignments,
    policy_namespaces: PolicyNamespaces,
    sessions: IdMap<NodeId, Subscriber>,
    /// The peer position up to which sessions have been woken.
    announced: u64,
}

/// A node with a session.
#[derive(Debug, Default)]
struct Subscriber {
    pending: Pending,
    /// The position up to which the node knows its peers.
    known_peers: u64,
}

impl Subscriptions {
    /// Creates the subscriptions for a state, without sessions.
    #[must_use]
    pub fn of(state: State) -> Self {
        let mut subscriptions = Self::default();
        subscriptions.resync(state);
        subscriptions
    }

    /// Builds the assignments of services in advance, and then the hashes of the nodes' full sets, for as long as `has_time` returns true.
    pub fn fill_cache(&mut self, has_time: impl Fn() -> bool) {
        for service in self.state.services().take_while(|_| has_time()) {
            self.shared
                .assignment(&self.state, &AssignmentKey::Frontend(service.id));
            self.shared.revision_summary(&self.state, service.id, service.revision);
        }
        let mut total = 0;
        for node in self.state.nodes().filter(|node| self.state.is_ready(node.id)) {
            if total >= PREPARED_HASHES_MAX || !has_time() {
                break;
            }
            let networks = self.shared.members.networks_of(node.id).cloned().unwrap_or_default();
            // The node's session meets the same panic, and reports it.
            if let Ok(mut hashes) = contain(|| assignment_hashes(&self.state, &mut self.shared, node.id, &networks)) {
                hashes.shrink_to_fit();
                total += hashes.len();
                self.shared.prepared.insert(node.id, hashes);
            }
        }
    }

    /// Returns whether the node is subscribed.
    #[must_use]
    pub fn is_open(&self, node: NodeId) -> bool {
        self.sessions.contains_key(&node)
    }

    /// Returns the state from which the next deltas are computed.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns the inputs for computing deltas.
    pub(crate) const fn parts(&mut self) -> (&State, &mut SharedAssignments) {
        (&self.state, &mut self.shared)
    }

    /// Subscribes a node whose session starts with a full set.
    pub fn open(&mut self, node: NodeId) {
        let subscriber = Subscriber {
            pending: Pending::default(),
            known_peers: self.shared.peers.end(),
        };
        self.sessions.insert(node, subscriber);
    }

    /// Unsubscribes a node.
    pub fn close(&mut self, node: NodeId) {
        self.sessions.remove(&node);
    }

    /// Takes a node's pending changes. The caller must send them.
    pub fn take(&mut self, node: NodeId) -> Pending {
        let Some(subscriber) = self.sessions.get_mut(&node) else {
            return Pending::default();
        };
        let mut pending = std::mem::take(&mut subscriber.pending);
        let end = self.shared.peers.end();
        pending.new_peers =
            Some(std::mem::replace(&mut subscriber.known_peers, end)).filter(|known_peers| *known_peers < end);
        pending
    }

    /// Whether a pending change affects the node's own replicas.
    #[must_use]
    pub fn affects_replicas_of(&self, node: NodeId) -> bool {
        let replicas = AssignmentKey::Replica(ReplicaId(0))..=AssignmentKey::Replica(ReplicaId(u64::MAX));
        let pending = self.sessions.get(&node).map(|subscriber| &subscriber.pending);
        pending.is_some_and(|pending| pending.everything || pending.keys.range(replicas).next().is_some())
    }

    /// Whether there are new peers for which no session has been woken.
    #[must_use]
    pub fn has_new_peers(&self) -> bool {
        self.shared.peers.end() > self.announced
    }

    /// Returns the sessions that lack new peers, so that they can be woken once per batch.
    pub fn announce_peers(&mut self) -> BTreeSet<NodeId> {
        let end = self.shared.peers.end();
        self.announced = end;
        let outdated = self
            .sessions
            .iter()
            .filter(|(_, subscriber)| subscriber.known_peers < end);
        outdated.map(|(node, _)| *node).collect()
    }

    /// Evicts the cached assignments that were not used since the previous call.
    pub fn evict_unused(&mut self) {
        self.shared.evict_unused();
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Resynchronizes from `state` when the changes are unknown. All sessions then need full sets.
    pub fn resync(&mut self, state: State) {
        self.shared = SharedAssignments::of(&state);
        self.policy_namespaces = PolicyNamespaces::of(&state);
        self.announced = self.shared.peers.end();
        self.state = state;
        for subscriber in self.sessions.values_mut() {
            subscriber.pending.everything = true;
        }
    }

    /// Processes state changes and returns the affected nodes that have a session. For new peers, see
    /// [`Subscriptions::announce_peers`].
    pub fn changed(&mut self, state: State, changes: &[Change]) -> BTreeSet<NodeId> {
        contain(|| self.follow(state.clone(), changes)).unwrap_or_else(|_| {
            self.resync(state);
            self.sessions.keys().copied().collect()
        })
    }

    /// Records that a node's set could not be computed. Its pending changes are lost, so it needs a full set.
    pub(crate) fn quarantine(&mut self, node: NodeId, reason: &str) {
        self.sessions.entry(node).or_default().pending.everything = true;
        let name = self.state.node_name(node);
        let message = format!("assignments not sent: {reason}");
        let message = truncate(&message, MESSAGE_BYTES_MAX);
        self.shared
            .failures
            .push(NewEvent::new(ObjectRef::node(&name), EventKind::Quarantined, message));
    }

    /// Returns the operations that record the items that could not be built since the last call.
    pub fn take_failures(&mut self) -> Vec<Op> {
        let failures = std::mem::take(&mut self.shared.failures).into_iter();
        failures.filter_map(|event| record_once(&self.state, event)).collect()
    }

    fn follow(&mut self, state: State, changes: &[Change]) -> BTreeSet<NodeId> {
        let mut fanout = ChangeFanout::default();
        let mut of_ingress = IngressChanges::default();
        for change in changes {
            self.shared.changed(&state, change);
            of_ingress.note([&self.state, &state], &self.shared.ingress, change);
            self.note(&state, change, &mut fanout);
            note_credentials(&state, change, &mut fanout);
            note_node_access(&state, change, &mut fanout);
            for node in super::demand::nodes_with_sleeping_volumes([&self.state, &state], change) {
                fanout.of(node).keys.insert(AssignmentKey::Node);
            }
            for node in super::csi::affected_nodes(&state, change) {
                fanout.of(node).keys.insert(AssignmentKey::Node);
            }
            fanout.frontends.extend(addresses::affected(&state, change));
            fanout.frontends.extend(super::dual_stack::affected(&state, change));
        }
        of_ingress.note_default_certificate([&self.state, &state]);
        of_ingress.stored.iter().for_each(|key| self.shared.invalidate(key));
        // Also for the other nodes, which may start or cease to run the ingress before their next delta.
        fanout
            .all_nodes
            .extend(of_ingress.stored.into_iter().chain(of_ingress.secrets));
        fanout.frontends.extend(of_ingress.services);
        fanout.reconfigured.extend(of_ingress.frontends);
        let before = std::mem::replace(&mut self.state, state);
        self.reconfigure(&before, &mut fanout);
        let states = [&before, &self.state];
        let mut frontends = std::mem::take(&mut fanout.frontends);
        for id in std::mem::take(&mut fanout.services) {
            let selecting = states.into_iter().flat_map(|state| state.frontends_selecting(id));
            frontends.extend(selecting.map(|frontend| frontend.id).chain([id]));
        }
        let policed = self.policy_namespaces.follow(
            (&mut self.shared.policies, &mut self.shared.failures),
            states,
            changes,
            &frontends,
        );
        frontends.extend(policed);
        for service in frontends {
            self.shared.ensure_base_version(&before, service);
            self.shared.invalidate(&AssignmentKey::Frontend(service));
            self.notify_routing_nodes(service, &mut fanout);
        }
        self.deliver(fanout)
    }

    /// Updates the scope of the frontends whose configuration may have changed.
    fn reconfigure(&mut self, before: &State, fanout: &mut ChangeFanout) {
        let mut ids = std::mem::take(&mut fanout.reconfigured);
        // The rules for an alias lead to its target.
        let mut related = Vec::new();
        for state in [before, &self.state] {
            for frontend in ids.iter().filter_map(|id| state.frontend(*id)) {
                let others = state
                    .aliases_of(frontend)
                    .into_iter()
                    .chain(state.alias_target(frontend));
                related.extend(others.map(|other| other.id));
            }
        }
        ids.extend(related);
        let mut policed = Vec::new();
        for state in [before, &self.state] {
            for id in &ids {
                if let Some(frontend) = state.frontend(*id).filter(|frontend| frontend.owner().is_none()) {
                    let behind = state.services_behind(frontend).into_iter();
                    policed.extend(
                        behind
                            .filter(|service| may_be_policed(service))
                            .map(|service| service.id),
                    );
                }
            }
        }
        ids.extend(policed);
        for id in ids {
            if self.shared.update_scope(&self.state, id) {
                fanout.all_nodes.insert(AssignmentKey::Frontend(id));
            }
            fanout.frontends.insert(id);
        }
    }

    fn note(&mut self, state: &State, change: &Change, fanout: &mut ChangeFanout) {
        let objects = (change.before.as_deref(), change.after.as_deref());
        match objects {
            (Some(Object::Replica(_)), _) | (_, Some(Object::Replica(_))) => self.note_replica(state, change, fanout),
            (Some(Object::Service(service)), _) | (_, Some(Object::Service(service))) => {
                note_replica_settings(state, service.id, change, fanout);
                self.note_claimant(change, fanout);
            }
            (Some(Object::Resource(_)), _) | (_, Some(Object::Resource(_))) => self.note_claimant(change, fanout),
            (Some(Object::Node(node)), _) | (_, Some(Object::Node(node))) => {
                let pending = fanout.of(node.id);
                pending.keys.insert(AssignmentKey::Node);
                let membership_changed = self
                    .shared
                    .members
                    .attach(node_in(&change.before), node_in(&change.after));
                pending.networks |= membership_changed;
                pending.left |= membership_changed;
                if change.before.is_some() && changes_peer(state, change) {
                    fanout.all_nodes.insert(AssignmentKey::Peer(node.id));
                }
                if changes_status(change) {
                    fanout
                        .services
                        .extend(state.replicas_on(node.id).map(|replica| replica.service));
                }
            }
            (Some(Object::Cluster(before)), Some(Object::Cluster(after)))
                if before.config.version != after.config.version =>
            {
                fanout.all_nodes.insert(AssignmentKey::Node);
                fanout.services.extend(state.services().map(|service| service.id));
            }
            (Some(Object::Cluster(before)), Some(Object::Cluster(after)))
                if before.config == after.config
                    && before.tunnels.epoch == after.tunnels.epoch
                    && before.recovery == after.recovery => {}
            (Some(Object::Cluster(_)), _) | (_, Some(Object::Cluster(_))) => {
                fanout.all_nodes.insert(AssignmentKey::Node);
            }
            (Some(Object::VolumeMove(record)), _) | (_, Some(Object::VolumeMove(record))) => {
                let transfer = &record.transfer;
                for node in [transfer.source, transfer.target]
                    .into_iter()
                    .chain(transfer.cloned_node())
                {
                    fanout.of(node).keys.insert(AssignmentKey::Node);
                }
            }
            // No revision is pinned to a new config or secret yet.
            (None, Some(Object::Data(data))) => self.note_data(state, data, fanout),
            (Some(Object::Data(data)), _) => {
                self.note_data(state, data, fanout);
                fanout.all_nodes.insert(AssignmentKey::Data(data.id));
            }
            _ => {}
        }
    }

    /// Pods use the newest version, so they get it and no longer need the others.
    fn note_data(&self, state: &State, data: &DataRecord, fanout: &mut ChangeFanout) {
        for node in self.shared.referrers.nodes(state, data) {
            let newest =
                [&self.state, state].map(|snapshot| snapshot.data_named(data.kind, &data.namespace, &data.name));
            let keys = newest
                .into_iter()
                .flatten()
                .map(|record| AssignmentKey::Data(record.id));
            fanout.of(node).keys.extend(keys);
        }
    }

    fn note_replica(&mut self, state: &State, change: &Change, fanout: &mut ChangeFanout) {
        let before = replica_in(&change.before);
        let after = replica_in(&change.after);
        let preparations = [before, after].map(|replica| replica?.preparation());
        if preparations[0] != preparations[1] {
            for preparation in preparations.into_iter().flatten() {
                fanout.of(preparation.node).keys.insert(AssignmentKey::Node);
            }
        }
        if !changes_set(change) {
            return;
        }
        self.note_frontends(state, [before, after], fanout);
        let membership_changed = self.shared.members.replace(before, after);
        let was_there = before.is_some_and(|before| before.node.is_some() && before.holds_resources());
        // A replica's node never changes once assigned. No node knows an unassigned replica.
        let Some((replica, node)) = after.or(before).and_then(|replica| Some((replica, replica.node?))) else {
            return;
        };
        let pending = fanout.of(node);
        pending.networks |= membership_changed;
        pending.left |= membership_changed && was_there;
        // Do not echo the node's own reports back to it, apart from the end of a replica.
        let assigned = |replica: &Replica| {
            (
                replica.node,
                replica.desired,
                assigned_state(replica),
                replica.metadata().version,
                replica.extra.member_tasks.clone(),
            )
        };
        if before.map(assigned) != after.map(assigned) {
            pending.keys.insert(AssignmentKey::Replica(replica.id));
            pending.keys.extend(data_keys(state, replica));
        }
        if after.is_none() {
            // Its revision may be gone too, or a newer version may have replaced the one that the node has.
            pending.keys.extend(data_keys(&self.state, replica));
        }
    }

    /// Notes the frontends that a replica was or is behind.
    fn note_frontends(&self, state: &State, replicas: [Option<&Replica>; 2], fanout: &mut ChangeFanout) {
        let is_relabeled = replicas.into_iter().flatten().any(Replica::is_relabeled);
        let [old, new] = replicas.map(|side| side.map(|replica| (replica.service, &replica.metadata().labels)));
        // Other frontends may now select the service, which determines the nodes that apply its policy.
        let is_reselected = old != new && (is_relabeled || old.and(new).is_some());
        for (replica, state) in replicas.into_iter().zip([&self.state, state]) {
            let Some(replica) = replica else { continue };
            if is_reselected {
                fanout.reconfigured.insert(replica.service);
            }
            if is_relabeled {
                // Each replica of a service may have a frontend of its own.
                let selecting = state.frontends_of(replica).into_iter().map(|frontend| frontend.id);
                fanout.frontends.extend(selecting.chain([replica.service]));
            } else if replica.node.is_some() {
                fanout.services.insert(replica.service);
            }
        }
    }

    /// Notes the change of a service, stored frontend or gateway.
    fn note_claimant(&mut self, change: &Change, fanout: &mut ChangeFanout) {
        let [before, after] = [&change.before, &change.after].map(|object| Claimant::of(object.as_deref()?));
        let Some(claimant) = after.or(before) else { return };
        if claimant.frontend().is_none() {
            return;
        }
        fanout.reconfigured.insert(claimant.id);
        fanout.services.insert(claimant.id);
        let [before, after] = [before, after].map(|claimant| claimant?.frontend());
        if before
            .zip(after)
            .is_some_and(|(before, after)| before.networks.keys().eq(after.networks.keys()))
        {
            return;
        }
        // Notify the members of the networks that it leaves.
        self.notify_routing_nodes(claimant.id, fanout);
        for node in self.shared.members.join(claimant.id, after) {
            let pending = fanout.of(node);
            pending.networks = true;
            pending.left = true;
        }
    }

    /// Marks the service as changed for all nodes that route to it.
    fn notify_routing_nodes(&self, service: ServiceId, fanout: &mut ChangeFanout) {
        if self.shared.is_routed_everywhere(service) {
            fanout.all_nodes.insert(AssignmentKey::Frontend(service));
            return;
        }
        for node in self.shared.members.nodes_with(service) {
            fanout.of(node).keys.insert(AssignmentKey::Frontend(service));
        }
    }

    /// Merges the fan-out into the sessions' pending changes, and discards the prepared sets that it affects.
    fn deliver(&mut self, fanout: ChangeFanout) -> BTreeSet<NodeId> {
        let mut affected = BTreeSet::new();
        if !fanout.all_nodes.is_empty() {
            self.shared.prepared = Cache::default();
            for (node, subscriber) in &mut self.sessions {
                subscriber.pending.keys.extend(&fanout.all_nodes);
                affected.insert(*node);
            }
        }
        for (node, changes) in fanout.nodes {
            self.shared.prepared.remove(&node);
            if let Some(subscriber) = self.sessions.get_mut(&node)
                && !changes.is_empty()
            {
                if subscriber.pending.keys.is_empty() {
                    subscriber.pending.keys = changes.keys;
                } else {
                    // Not `append`, which rebuilds the whole set: a slow session may have many pending keys.
                    subscriber.pending.keys.extend(changes.keys);
                }
                subscriber.pending.networks |= changes.networks;
                subscriber.pending.left |= changes.left;
                affected.insert(node);
            }
        }
        affected
    }
}

/// Resends the pods at each step of a CA rotation.
fn note_credentials(state: &State, change: &Change, fanout: &mut ChangeFanout) {
    if let (Some(Object::Cluster(before)), Some(Object::Cluster(after))) =
        (change.before.as_deref(), change.after.as_deref())
        && before.keys.ca_generation != after.keys.ca_generation
    {
        let workloads = state.services().filter(|service| {
            let mut revisions = state.revisions_of(service.id);
            revisions.any(|revision| revision.spec.template.uses_assigned_values())
        });
        let replicas = workloads.flat_map(|service| state.replicas_of(service.id));
        for (replica, node) in replicas.filter_map(|replica| Some((replica.id, replica.node?))) {
            fanout.of(node).keys.insert(AssignmentKey::Replica(replica));
        }
    }
}

/// Resends the assignments that depend on the settings of a namespace or on the choice of ingress nodes.
fn note_node_access(state: &State, change: &Change, fanout: &mut ChangeFanout) {
    if let Some(namespace) = node_access::changed_namespace(change) {
        fanout
            .services
            .extend(state.services_in(&namespace).map(|service| service.id));
        let stored = state.stored_claimants(Kind::Frontend, &namespace);
        fanout.services.extend(stored.iter().map(|frontend| frontend.id));
    }
    if change.isolation_of().is_some() {
        fanout.all_nodes.insert(AssignmentKey::Node);
    }
    if ingress::changes_selection(change) {
        fanout
            .all_nodes
            .extend(state.nodes().map(|node| AssignmentKey::Peer(node.id)));
    }
}

/// Resends the replicas of a service whose agents must start or stop measuring them, or get a new deadline, stop timeout or restart
/// policy.
fn note_replica_settings(state: &State, id: ServiceId, change: &Change, fanout: &mut ChangeFanout) {
    if service_in(&change.before)
        .zip(service_in(&change.after))
        .is_some_and(|(before, after)| {
            settings_mark(&before.spec) != settings_mark(&after.spec)
                || (after.metadata.stop_timeout.is_some()
                    && before.metadata.stop_timeout != after.metadata.stop_timeout)
        })
    {
        for (replica, node) in state
            .replicas_of(id)
            .filter_map(|replica| Some((replica.id, replica.node?)))
        {
            fanout.of(node).keys.insert(AssignmentKey::Replica(replica));
        }
    }
}

fn node_in(object: &Option<Arc<Object>>) -> Option<&Node> {
    object.as_ref()?.as_node()
}

fn service_in(object: &Option<Arc<Object>>) -> Option<&Service> {
    object.as_ref()?.as_service()
}

fn replica_in(object: &Option<Arc<Object>>) -> Option<&Replica> {
    object.as_ref()?.as_replica()
}

/// The nodes and keys affected by a batch of changes.
#[derive(Debug, Default)]
struct ChangeFanout {
    nodes: IdMap<NodeId, Pending>,
    all_nodes: BTreeSet<AssignmentKey>,
    /// Frontends to update on all nodes that route to them. That of a service implies those that select it.
    services: BTreeSet<ServiceId>,
    /// The same without that implication.
    frontends: BTreeSet<ServiceId>,
    /// Frontends of which more than the replicas may have changed.
    reconfigured: BTreeSet<ServiceId>,
}

impl ChangeFanout {
    fn of(&mut self, node: NodeId) -> &mut Pending {
        self.nodes.entry(node).or_default()
    }
}
