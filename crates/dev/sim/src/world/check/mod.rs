//! Invariant checks against ground truth: the committed log, the containers that ran, and the routes that were in
//! effect. Each submodule checks one invariant; this module holds their state and invokes them.
//!
//! Invariants of the stored state are checked by `gantry_state`, and those of a single decision by `gantry_reconcile`.

mod acknowledged;
mod adoption;
mod agreement;
mod attachments;
mod availability;
mod claims;
mod convergence;
mod data;
mod deleted;
mod drain;
mod exclusive;
mod jobs;
mod moves;
mod once;
mod order;
mod placement;
mod pods;
mod pool;
mod rate_limit;
mod relief;
mod roles;
mod scale;
mod sleep;
mod surge;
mod trials;

use std::collections::{BTreeMap, BTreeSet};

use gantry_linearizable::History;
use gantry_model::object::{MachinePhase, Node as NodeRecord, NodeStatus, Replica, Service, Slot, StopCause};
use gantry_model::phase::Desired;
use gantry_model::{Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::{Change, Object, State};

pub use self::relief::UsageReports;
use crate::bugs;
use crate::coverage::Occurrences;
use crate::world::node::Node;

/// Maximum number of entries by which a decision can trail a concurrent write that it did not see.
const RACE_ENTRIES: usize = 4;

/// Maximum time for which a decision can be in flight.
const RACE_MS: u64 = 5_000;

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Simulated time, in milliseconds.
    pub at: u64,
    /// The name of the invariant.
    pub invariant: &'static str,
    /// Details of the violation.
    pub message: String,
}

/// The state of the invariant checks.
#[derive(Default)]
pub struct Checker {
    /// The latest state that any server has reached.
    pub state: State,
    /// The state before the latest entry.
    before: State,
    /// Reads and writes of registers.
    pub history: History,
    /// The first violation.
    pub violation: Option<Violation>,
    /// Whether the run completed successfully.
    pub finished: bool,
    /// When the repair phase started.
    pub repaired_at: Option<u64>,
    /// Start of the current period without writes, and the number of entries at that time.
    pub idle_since: Option<(u64, usize)>,
    /// The moves, stops and features that the log has shown.
    pub occurrences: Occurrences,
    entries: Vec<(u64, Option<u64>)>,
    fingerprints: BTreeMap<usize, u64>,
    drained_at: BTreeMap<ReplicaId, usize>,
    /// Replicas that served until they were stopped after every node acknowledged their removal from routing.
    drained: BTreeSet<ReplicaId>,
    ready_since: BTreeMap<NodeId, usize>,
    nodes_changed: BTreeMap<NodeId, u64>,
    replica_nodes: BTreeMap<ReplicaId, usize>,
    retired: BTreeMap<ServiceId, BTreeSet<Slot>>,
    /// Creation time of the newest replica of each slot that has served. Its record may have been deleted with its
    /// node.
    served: BTreeMap<(ServiceId, Slot), Timestamp>,
    /// How many slots each service's rollout may replace at once.
    batches: BTreeMap<ServiceId, usize>,
    /// Index of the entry since which each service has been exclusive.
    exclusive_since: BTreeMap<ServiceId, usize>,
    /// Index of the entry that assigned each replica to its node.
    placed_by: BTreeMap<ReplicaId, usize>,
    /// Replicas without a lease that had ended, and whose earlier record the rollback of a disk has brought back.
    revived: BTreeSet<ReplicaId>,
    pub(crate) database: roles::Database,
    writes: data::Writes,
    pods: pods::Pods,
    jobs: jobs::Histories,
    /// Cron job runs by name, which encodes the scheduled time.
    runs: BTreeSet<(ServiceId, Name)>,
    /// Times at which rebalancing moves started.
    moves: Vec<u64>,
    /// How often each slot has moved since the repairs.
    moves_by_slot: BTreeMap<(ServiceId, Slot), u32>,
    /// Numbers of released and of adopted replicas.
    pub(crate) transfers: (usize, usize),
    /// Number of times that a sleeping service was woken before the repairs.
    pub(crate) wake_ups: usize,
    /// How often a node has reported a held connection, by service and the revision at which that went to sleep.
    ignored_demand: BTreeMap<(NodeId, ServiceId, u64), u32>,
}

impl Checker {
    /// Returns whether the run has finished, with or without a violation.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.finished || self.violation.is_some()
    }

    /// Returns the number of committed entries that any server has applied.
    #[must_use]
    pub fn committed(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn violation(&mut self, at: u64, invariant: &'static str, message: String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { at, invariant, message });
        }
    }

    fn first_applied(&mut self, now: u64, index: usize, changes: &[Change], nodes: &[Node]) {
        for violation in self.state.violations_of(changes) {
            self.violation(now, "state", violation.to_string());
        }
        let mut touched = BTreeSet::new();
        for change in changes {
            self.occurrences.note(&self.state, change);
            match (change.before.as_deref(), change.after.as_deref()) {
                (before, Some(Object::Node(node))) => {
                    self.node_changed(now, index, before, node);
                    // A rollout proceeds without the node, which may come back before that is committed.
                    if node.status == NodeStatus::Down {
                        touched.extend(self.state.replicas_on(node.id).map(|replica| replica.service));
                    }
                }
                // The node's data is abandoned, even if the machine joins again.
                (Some(Object::Node(node)), None) => self.writes.node_removed(index, node.id),
                (Some(Object::Replica(before)), Some(Object::Replica(after))) => {
                    self.replica_changed(now, index, before, after, nodes);
                    self.pod_changed(now, before, after);
                    if after.observed.member().is_some() {
                        self.member_changed(now, index, before, after, nodes);
                    }
                    touched.insert(after.service);
                }
                (before, Some(Object::Service(service))) => {
                    self.service_changed(before, index, service);
                    self.check_claims(now, service);
                    // The slots of a rollout are counted when it starts.
                    touched.insert(service.id);
                    match before {
                        Some(Object::Service(before)) => {
                            self.check_scale(now, before, service);
                            self.check_sleep(now, before, service, nodes);
                            self.check_verdict(now, before, service);
                            self.job_changed(now, before, service);
                        }
                        Some(_) | None => self.check_run(now, service),
                    }
                }
                (_, Some(Object::Replica(after))) => {
                    self.pod_created(now, after);
                    if let Some(node) = after.node {
                        self.placed_by.insert(after.id, index);
                        self.check_placement(now, after, node);
                        self.data_placed(index, after, node);
                    }
                    touched.insert(after.service);
                }
                (Some(Object::Machine(before)), Some(Object::Machine(after)))
                    if before.phase == MachinePhase::Draining && after.phase == MachinePhase::Deleting =>
                {
                    self.check_retirement(now, after, nodes);
                }
                (None, Some(Object::CsiAttachment(_))) => self.check_attachments(now),
                (_, _) => {}
            }
        }
        for service in touched {
            self.check_slots(now, service);
            self.check_rollout(now, service);
            self.check_trial(now, service);
        }
    }

    fn node_changed(&mut self, now: u64, index: usize, before: Option<&Object>, node: &NodeRecord) {
        let was = match before {
            Some(Object::Node(before)) => Some(before.status),
            _ => None,
        };
        if node.status == NodeStatus::Ready && was != Some(NodeStatus::Ready) {
            self.ready_since.insert(node.id, index);
        }
        self.nodes_changed.insert(node.id, now);
    }

    fn replica_changed(&mut self, now: u64, index: usize, before: &Replica, after: &Replica, nodes: &[Node]) {
        if before.node.is_none()
            && let Some(node) = after.node
        {
            self.placed_by.insert(after.id, index);
            self.check_placement(now, after, node);
            self.data_placed(index, after, node);
        }
        if before.service != after.service {
            self.check_transfer(now, before, after);
        }
        if before.slot != after.slot {
            // The slots that a rollout has taken out of service have other numbers now.
            self.retired.remove(&after.service);
        }
        if before.desired < Desired::Drain && bugs::drains(after) {
            self.drained_at.insert(after.id, index);
        }
        if before.desired <= Desired::Drain && after.desired > Desired::Drain {
            self.check_stop(now, after, nodes);
        }
        if after.observed.ready_since.get().is_some() {
            let newest = self.served.entry((after.service, after.slot)).or_default();
            *newest = after.created_at.max(*newest);
        }
        if before.relocation().is_none() && after.relocation().is_some() {
            self.check_move(now, after);
            self.check_mover(now, after);
        }
        if before.is_endpoint() && after.desired_reason.is(StopCause::Relocated) {
            self.check_successor(now, after);
            self.check_moved(now, after);
        }
        if before.desired == Desired::Run && before.is_endpoint() && after.desired_reason.is(StopCause::Replaced) {
            self.retired.entry(after.service).or_default().insert(after.slot);
        }
    }

    fn service_changed(&mut self, before: Option<&Object>, index: usize, service: &Service) {
        if service.spec.is_exclusive() {
            self.exclusive_since.entry(service.id).or_insert(index);
        } else {
            self.exclusive_since.remove(&service.id);
        }

        let same = |previous: &Service| {
            let target = |service: &Service| {
                service
                    .rollout
                    .as_deref()
                    .map(|rollout| (rollout.to, rollout.started_at))
            };
            previous.spec == service.spec && target(previous) == target(service)
        };
        if !matches!(before, Some(Object::Service(previous)) if same(previous)) {
            self.retired.remove(&service.id);
            self.batches.remove(&service.id);
        }
    }

    pub(crate) fn final_checks(&mut self, now: u64) {
        let contested = self
            .state
            .services()
            .flat_map(|service| self.state.claim_violations(service));
        let stored = self.state.violations().into_iter().chain(contested).next();
        let found = [
            ("state", stored.map(|status| status.message)),
            ("deleted", self.orphan()),
            ("placement", self.misplaced()),
            ("linearizable", self.linearizability_violation()),
        ];
        for (invariant, message) in found {
            if let Some(message) = message {
                self.violation(now, invariant, message);
            }
        }
    }

    /// Returns a human-readable dump of the state.
    #[must_use]
    pub fn describe(&self) -> String {
        let services = self.state.services().map(|service| {
            format!(
                "  {} r{} {:?} deleting {} rollout {:?}\n",
                service.object(),
                service.revision,
                service.spec.mode,
                service.deleting,
                service.rollout
            )
        });
        let replicas = self.state.replicas().map(|replica| {
            let observed = &replica.observed;
            format!(
                "  {} {} r{} node {:?} {:?} ({}) {} ready {} '{}' {:?}\n",
                replica.object(),
                replica.id,
                replica.revision,
                replica.node,
                replica.desired,
                replica.desired_reason,
                observed.phase,
                observed.ready,
                observed.message,
                replica.explanation.as_ref().map(|why| &why.summary)
            )
        });
        let nodes = self.state.nodes().map(|node| {
            format!(
                "  node {} {} {} {:?}\n",
                node.id, node.status, node.availability, node.labels
            )
        });
        services.chain(replicas).chain(nodes).collect()
    }
}
