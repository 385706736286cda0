//! The controller: turns what is stored into what is to be done.
//!
//! One transaction in flight at a time. A pass looks at the services that something happened to, lets `reconcile` decide and
//! `scheduler` place, and proposes everything as one transaction that only this term may commit. What a pass wrote comes back
//! through the change feed before the next pass decides, so that no pass decides on a view without its own writes. A write whose
//! fate is not known may be made later; it is waited out by a write of its own before anything is decided again.
//!
//! **Invariant:** nothing here outlives the term, and nothing that matters is only here.

mod escort;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::phase::Desired;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{Acks, Breach, View, breaches, reconcile};
use gantry_scheduler::{Fleet, Reasons, Request};
use gantry_state::{Change, Key, Object, Op, Outcome, Precondition, Refusal, State, Transaction};

use crate::autoscale::{Autoscaler, Figure};
use crate::operations::{anticipated, limit_new, service_record, weight};
use crate::rebalance::Rebalancer;
use crate::work::Work;

/// Pause after a write that failed, so that a cluster without quorum is not hammered.
const PAUSE_AFTER_FAILURE: DurationMs = DurationMs(100);

/// Operations in one transaction at most: larger plans are written in several passes, so that no entry blocks the log.
const OPS_PER_PASS: usize = 2000;

/// Services looked at in one pass at most. A new leader has all of them to look at, and does not keep what is new waiting for that; 250 of
/// 20 replicas each take some 10 ms.
const SERVICES_PER_PASS: usize = 250;

/// About the bytes of reports in one transaction at most. With a pass of the largest size they stay below the largest entry.
const REPORT_BYTES_MAX: usize = 768 * 1024;

/// The leader's two clocks.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// For records and people; it may jump.
    pub now: Timestamp,
    /// Never jumps back.
    pub monotonic: DurationMs,
}

/// What the leader knows of nodes, and is stored nowhere.
#[derive(Clone, Copy)]
pub struct Memory<'a> {
    /// The revision up to which a node's data path is known to be.
    pub applied: &'a dyn Fn(NodeId) -> u64,
    /// Until when a node may take itself to have its lease, on the monotonic clock.
    pub promised: &'a dyn Fn(NodeId) -> DurationMs,
}

/// A write whose fate is not known: it may have been made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failed;

/// Whether the term goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It does.
    GoOn,
    /// Another leader has been elected.
    TermEnded,
}

/// See the module.
pub struct Controller {
    term: u64,
    state: State,
    fleet: Fleet,
    work: Work,
    autoscaler: Autoscaler,
    rebalancer: Rebalancer,
    /// Nodes that were stored as ready since they were asked for.
    arrived: BTreeSet<NodeId>,
    /// Reports and node changes to be written.
    pending: VecDeque<Op>,
    /// Those among the transaction in flight: written again if it is refused.
    in_flight: Vec<Op>,
    /// What else is in that transaction: decided anew if it is refused.
    decided: Decided,
    /// A transaction is in flight.
    proposing: bool,
    /// An earlier write of this term may still come: of a former controller when leadership lapsed and came back within the
    /// term, or one whose fate was not heard. Nothing is decided before a write of this controller's own has gone through, which
    /// has all earlier ones before it in the log.
    uncertain: bool,
    /// No pass before the state has come this far.
    awaited: u64,
    /// The last pass found nothing to do and did not see all there is to look at.
    has_more: bool,
    /// Nodes may have more in effect than when that was last looked at.
    acknowledged: bool,
    /// The node that was furthest behind then.
    laggard: Option<NodeId>,
    paused_until: DurationMs,
}

/// What was decided in one pass, and came to nothing if its transaction did.
#[derive(Debug, Default)]
struct Decided {
    /// Services that were looked at.
    services: Vec<ServiceId>,
    /// Replicas that the fleet has as if the transaction were committed.
    replicas: Vec<ReplicaId>,
    /// Other objects that it has so.
    others: Vec<Key>,
}

/// Acknowledgements as `reconcile` asks for them.
struct LiveAcks<'a> {
    state: &'a State,
    /// What every ready node has in effect, asked for once in a pass however many replicas drain.
    least: &'a OnceCell<u64>,
    memory: Memory<'a>,
    monotonic: DurationMs,
}

/// The revision that every ready node has in effect.
fn least_applied(state: &State, applied: &dyn Fn(NodeId) -> u64) -> u64 {
    ready(state).map(applied).min().unwrap_or(u64::MAX)
}

impl Acks for LiveAcks<'_> {
    /// Every ready node has in effect a set computed after the replica began to drain.
    fn drained(&self, replica: &Replica) -> bool {
        let since = self.state.modified(&Key::Replica(replica.id));
        *self
            .least
            .get_or_init(|| least_applied(self.state, self.memory.applied))
            >= since
    }

    fn without_lease(&self, node: NodeId) -> Option<DurationMs> {
        let promised = (self.memory.promised)(node);
        (promised <= self.monotonic).then(|| self.monotonic - promised)
    }
}

impl Controller {
    /// The controller of a term, from the state as this server has it.
    #[must_use]
    pub fn begin(term: u64, state: State) -> Self {
        let fleet = Fleet::from_state(&state);
        Self::with_fleet(term, state, fleet)
    }

    /// The same with a fleet that has followed all changes up to that state: then no replica needs to be looked at.
    #[must_use]
    pub fn with_fleet(term: u64, state: State, fleet: Fleet) -> Self {
        debug_assert_eq!(state.violations(), [], "a term begins on a sound state");
        debug_assert_eq!(state.services().flat_map(|one| state.contested(one)).next(), None);
        let mut autoscaler = Autoscaler::default();
        autoscaler.look_at(&state);
        Self {
            autoscaler,
            rebalancer: Rebalancer::begin(&state),
            term,
            arrived: ready(&state).collect(),
            fleet,
            work: Work::everything(&state),
            state,
            pending: VecDeque::new(),
            in_flight: Vec::new(),
            decided: Decided::default(),
            proposing: false,
            uncertain: true,
            awaited: 0,
            has_more: false,
            acknowledged: false,
            laggard: None,
            paused_until: DurationMs::ZERO,
        }
    }

    /// The state as the controller knows it.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// The nodes and what is reserved on them, as the controller knows them.
    #[must_use]
    pub const fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// The state went on.
    pub fn changed(&mut self, state: State, changes: &[Change]) {
        self.work.note(&state, changes);
        for change in changes {
            self.fleet.apply(change);
            self.autoscaler.note(change);
            self.rebalancer.note(change);
            if let Key::Node(id) = change.key {
                // One that went need not acknowledge any more.
                self.acknowledged = true;
                let is_ready = |node: &Node| node.status == NodeStatus::Ready;
                if matches!(change.after.as_deref(), Some(Object::Node(node)) if is_ready(node)) {
                    self.arrived.insert(id);
                }
            }
        }
        self.state = state;
    }

    /// The state went on, and what changed is not known.
    pub fn start_over(&mut self, state: State) {
        self.fleet = Fleet::from_state(&state);
        self.work = Work::everything(&state);
        self.autoscaler.look_at(&state);
        self.rebalancer.look_again();
        self.arrived.extend(ready(&state));
        self.state = state;
    }

    /// Nodes that are ready, and may have no lease: whoever registers a node opens its session afterwards, and may not come so far.
    pub fn take_arrived(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.arrived)
    }

    /// Something to be written as it is.
    pub fn report(&mut self, ops: Vec<Op>) {
        self.pending.extend(ops);
    }

    /// An agent said what it measured; nothing that is written.
    pub fn measured(&mut self, figure: Figure, at: DurationMs) {
        self.autoscaler.measured(figure, at);
    }

    /// An acknowledgement came.
    pub const fn acknowledged(&mut self) {
        self.acknowledged = true;
    }

    /// The node's lease has run out. Says whether that is news.
    pub fn take_down(&mut self, id: NodeId) -> bool {
        let Some(node) = self.state.node(id).filter(|node| node.status == NodeStatus::Ready) else {
            return false;
        };
        let ready_since = node.status_since;
        self.pending.push_back(Op::TakeDown { node: id, ready_since });
        true
    }

    /// When a service wants to be looked at next.
    #[must_use]
    pub fn next_wake(&self) -> Option<Timestamp> {
        self.work.next_wake()
    }

    /// Whether to ask for the next transaction again at once, though there was none.
    #[must_use]
    pub const fn has_more(&self) -> bool {
        self.has_more
    }

    /// The next transaction, if there is something to write and nothing in flight; its fate is to be told by
    /// [`Controller::proposed`]. `ids` makes fresh ids for replicas of a service.
    pub fn propose(
        &mut self,
        moment: Moment,
        memory: Memory<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Option<Transaction> {
        self.has_more = false;
        // Reports wait for its last write to come back, too: while they kept coming, there would always be one that has not.
        let is_behind = !self.uncertain && self.state.revision() < self.awaited;
        if self.proposing || is_behind || moment.monotonic < self.paused_until {
            return None;
        }
        self.in_flight = self.take_reports();
        let mut transaction = Transaction::new(moment.now, Vec::new()).requiring(Precondition::Term(self.term));
        let knows_all = !self.uncertain;
        if knows_all {
            // Before anything else is decided: what follows is looked at with the rest in the next pass.
            for (unchanged, ops) in self.adjust(moment) {
                transaction.require.push(unchanged);
                transaction.ops.extend(ops);
            }
        }
        if knows_all && std::mem::take(&mut self.acknowledged) {
            self.heed_acknowledgements(memory.applied);
        }
        if knows_all && transaction.ops.is_empty() && self.work.is_pending(moment.now) {
            self.decide(&mut transaction, (memory, moment.monotonic), ids);
            self.decided.replicas = transaction.ops.iter().filter_map(anticipated).collect();
            self.has_more = transaction.ops.is_empty() && self.in_flight.is_empty() && self.work.has_unseen();
        }
        // After what was decided without them: a replica that a report says is ready must not be ended as one that serves nobody.
        transaction.ops.extend(self.in_flight.iter().cloned());
        if transaction.ops.is_empty() && !self.uncertain {
            self.decided = Decided::default();
            return None;
        }
        self.proposing = true;
        Some(transaction)
    }

    /// The promises broken by the transaction that it has just made; for the simulator and debug builds.
    #[must_use]
    pub fn breaches(&self, made: &Transaction) -> Vec<Breach> {
        let decided = made.ops.len().saturating_sub(self.in_flight.len());
        breaches(&self.state, &made.ops[..decided], made.at)
    }

    /// Looks whether all nodes have in effect what a draining replica waits for. There is an acknowledgement of each node, and the
    /// others need not be asked as long as the one that was behind still is.
    fn heed_acknowledgements(&mut self, applied: &dyn Fn(NodeId) -> u64) {
        let Some(awaited) = self.work.awaited_revision() else {
            return;
        };
        let is_ready = |id| self.state.node(id).is_some_and(|node| node.status == NodeStatus::Ready);
        if self.laggard.is_some_and(|id| is_ready(id) && applied(id) < awaited) {
            return;
        }
        let last = ready(&self.state).map(|id| (applied(id), id)).min();
        self.laggard = last.map(|(_, id)| id);
        self.work
            .note_acknowledgement(last.map_or(u64::MAX, |(revision, _)| revision));
    }

    /// What nobody asked for and the cluster does by itself, each with what must still be true of the service.
    fn adjust(&mut self, moment: Moment) -> Vec<(Precondition, Vec<Op>)> {
        if self.autoscaler.is_due(moment.monotonic) {
            return self.autoscaler.decide(&self.state, moment);
        }
        if self.rebalancer.is_due(moment.monotonic) {
            return self.rebalancer.decide(&self.state, &mut self.fleet, moment);
        }
        Vec::new()
    }

    /// As many reports as one transaction takes, and at least one.
    fn take_reports(&mut self) -> Vec<Op> {
        let mut bytes = 0;
        let fits = |op: &&Op| {
            bytes += weight(op);
            bytes <= REPORT_BYTES_MAX
        };
        let count = self.pending.iter().take_while(fits).count().max(1);
        self.pending.drain(..count.min(self.pending.len())).collect()
    }

    /// What became of the transaction in flight.
    pub fn proposed(&mut self, result: Result<Outcome, Failed>, monotonic: DurationMs) -> Verdict {
        self.proposing = false;
        let decided = std::mem::take(&mut self.decided);
        match result {
            Ok(Outcome::Committed { revision }) => {
                self.awaited = revision;
                self.uncertain = false;
            }
            Ok(Outcome::Refused(Refusal::Term { .. })) => return Verdict::TermEnded,
            // A person was faster: the service is decided on again, as it is now. Reports are true all the same.
            Ok(Outcome::Refused(_)) => self.decide_anew(decided),
            // Whether it was made is not known; what is stored will tell, and reports may be written twice.
            Err(Failed) => {
                self.paused_until = monotonic + PAUSE_AFTER_FAILURE;
                self.uncertain = true;
                self.decide_anew(decided);
            }
        }
        Verdict::GoOn
    }

    /// Costs what had been decided, not what there is: in a large cluster people are often faster.
    fn decide_anew(&mut self, decided: Decided) {
        for report in std::mem::take(&mut self.in_flight).into_iter().rev() {
            self.pending.push_front(report);
        }
        self.fleet.restore(&self.state, &decided.replicas);
        for key in decided.others {
            let after = self.state.get(&key).map(|stored| stored.object.clone());
            self.fleet.apply(&Change {
                revision: self.state.revision(),
                key,
                before: None,
                after,
            });
        }
        self.work.put_back(decided.services.into_iter());
    }

    /// One pass: what each service needs, and where new replicas go.
    fn decide(
        &mut self,
        transaction: &mut Transaction,
        (memory, monotonic): (Memory<'_>, DurationMs),
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) {
        let mut left = self.work.take(transaction.at, SERVICES_PER_PASS);
        let mut homeless: Vec<Request> = Vec::new();
        let (state, least) = (self.state.clone(), OnceCell::new());
        let acks = LiveAcks {
            state: &state,
            least: &least,
            memory,
            monotonic,
        };
        let (mut written, mut later) = (BTreeSet::new(), Vec::new());
        while let Some(service) = left.pop_front() {
            if self.in_flight.len() + transaction.ops.len() + homeless.len() >= OPS_PER_PASS {
                left.push_front(service);
                break;
            }
            match self.decide_service(service, transaction, &acks, (ids, &mut written)) {
                Some(requests) => {
                    homeless.extend(requests);
                    self.decided.services.push(service);
                }
                None => later.push(service),
            }
        }
        self.work.put_back(later.into_iter().chain(left));
        self.place(&homeless, transaction);
    }

    /// Finds nodes for the replicas of all services of the pass together, so that what matters more goes first and what goes
    /// well together is packed together. What is refused may have others of lower priority give way.
    fn place(&mut self, homeless: &[Request], transaction: &mut Transaction) {
        let requests: BTreeMap<ReplicaId, &Request> = homeless.iter().map(|one| (one.replica, one)).collect();
        let mut reasons = Reasons::default();
        for decision in self.fleet.place_before(homeless, self.work.backlog(), transaction.at) {
            transaction.ops.extend(decision.op_among(&self.state, &mut reasons));
            let refused = requests.get(&decision.replica).filter(|_| decision.result.is_err());
            let Some(request) = refused else { continue };
            self.work.lacks_room(request.service);
            if let Some(displacement) = self.fleet.displace(&self.state, request, transaction.at) {
                transaction.ops.extend(displacement.ops(&self.state));
            }
        }
    }

    /// What the service needs, and replicas that need a place. None when somebody else has written a record in this pass that it would
    /// write too: made from the same state, the later one would undo the earlier. So it is with a port or an address that both found free.
    fn decide_service(
        &mut self,
        service: ServiceId,
        transaction: &mut Transaction,
        acks: &LiveAcks<'_>,
        (ids, written): (&mut dyn FnMut(ServiceId) -> ReplicaId, &mut BTreeSet<ServiceId>),
    ) -> Option<Vec<Request>> {
        let view = View {
            state: &self.state,
            now: transaction.at,
            acks,
        };
        let mut plan = reconcile(&view, service, &mut || ids(service));
        let records: BTreeSet<ServiceId> = plan.ops.iter().filter_map(service_record).collect();
        let is_claimed =
            |one: &Precondition| matches!(one, Precondition::Unclaimed { .. }) && transaction.require.contains(one);
        if !records.is_disjoint(written) || plan.require.iter().any(is_claimed) {
            return None;
        }
        written.extend(records);
        let left = limit_new(&mut plan, OPS_PER_PASS);
        self.work.planned(&self.state, service, left);
        self.work.wake(service, plan.wake_at);
        if self.work.may_drain(service) {
            self.work.set_draining(service, draining_since(&self.state, service));
        }
        transaction.require.extend(plan.require);
        for op in &plan.ops {
            // Whoever has to give way later in this pass is chosen knowing who is on the way out already.
            if let Op::Desire { replica, .. } = op {
                self.fleet.leaves(*replica);
            }
        }
        transaction.ops.extend(plan.ops);
        Some(plan.place)
    }
}

/// Since which revision the first of the service's replicas drains that do.
fn draining_since(state: &State, service: ServiceId) -> Option<u64> {
    let draining = state.replicas_of(service).filter(|one| one.desired == Desired::Drain);
    draining.map(|one| state.modified(&Key::Replica(one.id))).min()
}

fn ready(state: &State) -> impl Iterator<Item = NodeId> + '_ {
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    ready.map(|node| node.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::object::{RevisionRecord, Service};
    use gantry_model::phase::{Observed, Phase};
    use gantry_model::spec::Mode;
    use gantry_model::{ByteSize, MilliCpu};

    /// A leader that has heard of nobody.
    pub(super) const NOTHING: Memory<'_> = Memory {
        applied: &|_| 0,
        promised: &|_| DurationMs(u64::MAX),
    };

    pub(super) fn moment(ms: u64) -> Moment {
        Moment {
            now: Timestamp(ms),
            monotonic: DurationMs(ms),
        }
    }

    pub(super) fn next(controller: &mut Controller, ms: u64) -> Option<Transaction> {
        controller.propose(moment(ms), NOTHING, &mut |_| ReplicaId(ms))
    }

    /// A state with a node and a service of one replica, by way of the log.
    pub(super) fn state() -> State {
        let node = serde_json::from_value::<Node>(serde_json::json!({
            "id": NodeId(1), "name": "alpha", "address": "192.0.2.1:7420", "subnet": "10.128.0.0/24", "status": "ready",
            "status_since": 1, "joined_at": 1,
            "facts": { "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 4000, "memory": ByteSize::mib(1024) },
        }));
        let spec =
            serde_json::json!({ "mode": { "replicated": { "replicas": 1 } }, "container": { "image": "app:1" } });
        let revision = serde_json::from_value(serde_json::json!({
            "service": ServiceId(5), "number": 1, "spec": spec, "created_at": 1, "cause": "apply",
        }));
        let service = serde_json::from_value(serde_json::json!({
            "id": ServiceId(5), "namespace": "shop", "name": "web", "spec": spec, "revision": 1, "created_at": 1, "updated_at": 1,
        }));
        let objects = [
            Object::from(node.expect("a node")),
            Object::Revision(revision.expect("a revision")),
            Object::Service(service.expect("a service")),
        ];
        let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        state
    }

    #[test]
    fn a_node_that_becomes_ready_is_named_once_whether_or_not_a_session_follows() {
        let mut controller = Controller::begin(1, state());
        assert_eq!(controller.take_arrived(), BTreeSet::from([NodeId(1)]));
        assert_eq!(controller.take_arrived(), BTreeSet::new());
        let mut state = state();
        let known = state.node(NodeId(1)).expect("it is there").clone();
        let mut write = |index, status, at| {
            let status_since = Timestamp(at);
            let node = Node {
                status,
                status_since,
                ..known.clone()
            };
            let put = Op::put(node);
            let (_, changes) = state.apply(index, 1, &Transaction::new(Timestamp(at), vec![put]));
            controller.changed(state.clone(), &changes);
            controller.take_arrived()
        };
        assert_eq!(write(2, NodeStatus::Down, 2), BTreeSet::new());
        assert_eq!(write(3, NodeStatus::Ready, 3), BTreeSet::from([NodeId(1)]));
        controller.start_over(state);
        assert_eq!(
            controller.take_arrived(),
            BTreeSet::from([NodeId(1)]),
            "what changed is not known"
        );
    }

    #[test]
    fn nothing_is_decided_before_earlier_writes_of_the_term_are_known() {
        let mut controller = Controller::begin(1, state());
        let barrier = next(&mut controller, 10).expect("a write of its own comes first");
        assert_eq!(barrier.ops, []);
        assert_eq!(next(&mut controller, 20), None, "one at a time");
        let verdict = controller.proposed(Ok(Outcome::Committed { revision: 2 }), DurationMs(30));
        assert_eq!(verdict, Verdict::GoOn);
        assert_eq!(next(&mut controller, 40), None, "its own write has not come back");
        let mut state = state();
        state.skip(2);
        controller.changed(state, &[]);
        let decision = next(&mut controller, 50).expect("a replica is wanted");
        assert!(
            decision.ops.iter().any(|op| matches!(op, Op::Assign { .. })),
            "{decision:?}"
        );

        controller.proposed(Err(Failed), DurationMs(60));
        assert_eq!(next(&mut controller, 70), None, "a pause after a failure");
        let barrier = next(&mut controller, 1_000).expect("the fate of the last write has to be known");
        assert_eq!(barrier.ops, []);
    }

    #[test]
    fn a_plan_that_was_overtaken_is_made_anew_as_if_it_had_never_been() {
        let mut state = state();
        let mut controller = Controller::begin(1, state.clone());
        next(&mut controller, 10).expect("a write of its own comes first");
        controller.proposed(Ok(Outcome::Committed { revision: 1 }), DurationMs(10));
        next(&mut controller, 20).expect("a replica is wanted");
        assert!(
            *controller.fleet() != Fleet::from_state(&state),
            "it counts on its plan"
        );

        let overtaken = Outcome::Refused(Refusal::Changed(Key::Service(ServiceId(5))));
        assert_eq!(controller.proposed(Ok(overtaken), DurationMs(20)), Verdict::GoOn);
        assert!(*controller.fleet() == Fleet::from_state(&state));
        let again = next(&mut controller, 30).expect("the replica is still wanted");
        let (outcome, _) = state.apply(2, 1, &again);
        assert_eq!(outcome, Outcome::Committed { revision: 2 });
        assert_eq!(state.replicas_of(ServiceId(5)).count(), 1);
    }

    /// Two passes of replicas that want much processor, then two of such as want much memory: a node holds 5 of one shape, or 4 of each.
    #[test]
    fn a_pass_leaves_room_for_the_services_that_wait_behind_it() {
        let mut state = state();
        let alpha = state.node(NodeId(1)).expect("it is there").clone();
        let nodes = (2..=1_000).map(|number: u32| Node {
            id: NodeId(number.into()),
            name: format!("n{number}"),
            subnet: format!("10.{}.{}.0/24", 129 + number / 256, number % 256)
                .parse()
                .expect("a subnet"),
            ..alpha.clone()
        });
        state.apply(2, 1, &Transaction::new(Timestamp(1), nodes.map(Op::put).collect()));
        let web = state.service(ServiceId(5)).expect("it is there").clone();
        let first = state.revision_of(web.id, 1).expect("it is there").clone();
        let services = (0..40).flat_map(|number| {
            let (cpu, mib) = if number < 20 { (750, 56) } else { (220, 192) };
            let mut spec = (*web.spec).clone();
            spec.mode = Mode::Replicated { replicas: 100 };
            spec.resources.cpu_reservation = MilliCpu(cpu);
            spec.resources.memory_reservation = ByteSize::mib(mib);
            let (id, spec) = (ServiceId(100 + number), std::sync::Arc::new(spec));
            let name = format!("s{number}").parse().expect("a name");
            let revision = RevisionRecord {
                service: id,
                spec: spec.clone(),
                ..first.clone()
            };
            [
                Op::put(Object::Revision(revision)),
                Op::put(Service {
                    id,
                    name,
                    spec,
                    ..web.clone()
                }),
            ]
        });
        let write = Transaction::new(Timestamp(2), services.collect());

        let nodes_used = |is_told: bool| {
            let mut state = state.clone();
            let mut controller = Controller::begin(1, state.clone());
            let (_, changes) = state.apply(3, 1, &write);
            if is_told {
                controller.changed(state.clone(), &changes);
            } else {
                controller.start_over(state.clone());
            }
            let mut numbers = 1..;
            let mut ids = |_| ReplicaId(numbers.next().unwrap_or_default());
            while let Some(pass) = controller.propose(moment(10), NOTHING, &mut ids) {
                let (outcome, changes) = state.apply(state.revision() + 1, 1, &pass);
                controller.proposed(Ok(outcome), DurationMs(10));
                controller.changed(state.clone(), &changes);
            }
            assert_eq!(controller.work.backlog(), Default::default());
            let nodes: Vec<NodeId> = state.replicas().filter_map(|replica| replica.node).collect();
            assert_eq!(nodes.len(), 4_001);
            BTreeSet::from_iter(nodes).len()
        };
        let (blind, told) = (nodes_used(false), nodes_used(true));
        assert!(told + 20 < blind, "{told} nodes against {blind}");
    }

    #[test]
    fn what_a_pass_leaves_of_a_large_service_still_waits() {
        let mut state = state();
        let mut web = state.service(ServiceId(5)).expect("it is there").clone();
        let spec = std::sync::Arc::make_mut(&mut web.spec);
        spec.mode = Mode::Replicated {
            replicas: OPS_PER_PASS as u32 + 7,
        };
        spec.resources.cpu_reservation = MilliCpu(1);
        let left = gantry_scheduler::Backlog::of(spec, 7);
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(web)]));
        let mut controller = Controller::begin(1, state);
        next(&mut controller, 10).expect("a write of its own comes first");
        controller.proposed(Ok(Outcome::Committed { revision: 2 }), DurationMs(10));
        let mut numbers = 1..;
        controller.propose(moment(20), NOTHING, &mut |_| {
            ReplicaId(numbers.next().unwrap_or_default())
        });
        assert_eq!(controller.work.backlog(), left);
    }

    /// A run of a cron job ends while that is deleted: both write the run's record, each from what it was.
    #[test]
    fn a_record_is_written_once_in_a_pass() {
        let service = |id: u64, more: serde_json::Value| -> Op {
            let spec = serde_json::json!({
                "mode": { "replicated_job": { "completions": 1, "parallelism": 1 } }, "container": { "image": "app:1" },
            });
            let mut service = serde_json::json!({
                "id": ServiceId(id), "namespace": "shop", "name": format!("s{id}"), "spec": spec, "revision": 1, "created_at": 1,
                "updated_at": 1,
            });
            service
                .as_object_mut()
                .expect("a map")
                .extend(more.as_object().cloned().expect("a map"));
            Op::put(serde_json::from_value::<Service>(service).expect("a service"))
        };
        for (owner, run) in [(3, 7), (7, 3)] {
            let mut state = state();
            let revision = serde_json::json!({
                "service": ServiceId(run), "number": 1, "created_at": 1, "cause": "apply",
                "spec": { "mode": { "replicated_job": { "completions": 1, "parallelism": 1 } }, "container": { "image": "app:1" } },
            });
            let replica = serde_json::json!({
                "id": ReplicaId(9), "service": ServiceId(run), "namespace": "shop", "service_name": format!("s{run}"),
                "slot": { "index": 1 }, "revision": 1, "created_at": 1, "node": NodeId(1), "address": "10.128.0.2",
            });
            let revision: RevisionRecord = serde_json::from_value(revision).expect("a revision");
            let replica: Replica = serde_json::from_value(replica).expect("a replica");
            let observed = Observed {
                phase: Phase::Completed,
                sequence: 9,
                ..Observed::default()
            };
            let replica_id = replica.id;
            let ops = vec![
                service(owner, serde_json::json!({ "deleting": true })),
                service(run, serde_json::json!({ "owner": ServiceId(owner) })),
                Op::put(Object::Revision(RevisionRecord {
                    service: ServiceId(owner),
                    ..revision.clone()
                })),
                Op::Put(Box::new(Object::Revision(revision))),
                Op::Put(Box::new(Object::Replica(replica))),
                Op::Observe {
                    replica: replica_id,
                    observed,
                },
            ];
            let (outcome, _) = state.apply(2, 1, &Transaction::new(Timestamp(2), ops));
            assert_eq!(outcome, Outcome::Committed { revision: 2 });
            let mut controller = Controller::begin(1, state.clone());
            for index in 3..30 {
                let Some(transaction) = next(&mut controller, index * 1_000) else {
                    continue;
                };
                let mut records: Vec<ServiceId> = transaction.ops.iter().filter_map(service_record).collect();
                let count = records.len();
                records.sort_unstable();
                records.dedup();
                assert_eq!(records.len(), count, "{transaction:?}");
                let (outcome, changes) = state.apply(index, 1, &transaction);
                controller.changed(state.clone(), &changes);
                controller.proposed(Ok(outcome), DurationMs(index * 1_000));
            }
            let run = state.service(ServiceId(run));
            assert!(run.is_none_or(|run| run.deleting), "it goes with its cron job: {run:?}");
        }
    }

    /// Each of them acknowledges, and only one is looked at while it is behind.
    #[test]
    fn all_nodes_are_asked_once_for_each_that_turns_out_to_be_behind() {
        let mut state = State::default();
        let node = |id: u64| -> Op {
            let node: Node = serde_json::from_value(serde_json::json!({
                "id": NodeId(id), "name": format!("n{id}"), "address": "192.0.2.1:7420", "subnet": format!("10.128.{id}.0/24"),
                "status": "ready", "status_since": 1, "joined_at": 1, "facts": gantry_model::object::NodeFacts::default(),
            }))
            .expect("a node");
            Op::put(node)
        };
        state.apply(1, 1, &Transaction::new(Timestamp(1), (0..100).map(node).collect()));
        let mut controller = Controller::begin(1, state);
        controller.work.set_draining(ServiceId(5), Some(7));
        let asked = std::cell::Cell::new(0);
        let mut looks = |reached: u64| {
            asked.set(0);
            controller.heed_acknowledgements(&|node| {
                asked.set(asked.get() + 1);
                if node.0 < reached { 7 } else { 6 }
            });
            (asked.get(), controller.work.is_pending(Timestamp(0)))
        };
        assert_eq!(looks(0), (100, false), "node 0 is the first that is behind");
        assert_eq!(looks(0), (1, false));
        assert_eq!(looks(60), (101, false), "it is not any more, node 60 is");
        assert_eq!(looks(60), (1, false));
        assert_eq!(looks(100), (101, true));
        assert_eq!(looks(100), (0, true), "nothing is awaited any more");
    }

    #[test]
    fn reports_are_written_in_entries_of_a_bounded_size_and_none_is_lost() {
        let mut controller = Controller::begin(1, State::default());
        let op = |number: usize| Op::Record(gantry_state::NewEvent::new(format!("node {number}"), "joined", ""));
        let all: Vec<Op> = (0..10_000).map(op).collect();
        controller.report(all.clone());
        let mut written = Vec::new();
        for ms in 1.. {
            let Some(transaction) = next(&mut controller, ms) else {
                break;
            };
            assert!(
                transaction.ops.len() <= REPORT_BYTES_MAX / 384,
                "{}",
                transaction.ops.len()
            );
            written.extend(transaction.ops);
            controller.proposed(Ok(Outcome::Committed { revision: ms }), DurationMs(ms));
            assert_eq!(next(&mut controller, ms), None, "its write has not come back");
            let mut state = State::default();
            state.skip(ms);
            controller.changed(state, &[]);
        }
        assert!(written == all);
    }

    #[test]
    fn a_service_of_any_size_is_made_in_passes() {
        let mut state = state();
        let mut service = state.service(ServiceId(5)).expect("it is there").clone();
        let mut spec = (*service.spec).clone();
        spec.mode = gantry_model::spec::Mode::Replicated { replicas: 5_000 };
        service.spec = std::sync::Arc::new(spec);
        let put = Op::put(service);
        state.apply(2, 1, &Transaction::new(Timestamp(2), vec![put]));
        let mut controller = Controller::begin(1, state.clone());
        let mut made = 0;
        for index in 3..30 {
            let mut id = 0;
            let transaction = controller.propose(moment(index), NOTHING, &mut |_| {
                id += 1;
                ReplicaId(index * 100_000 + id)
            });
            let Some(transaction) = transaction else { break };
            let new = |op: &&Op| matches!(op, Op::Put(object) if matches!(object.as_ref(), Object::Replica(_)));
            let count = transaction.ops.iter().filter(new).count();
            assert!(count <= OPS_PER_PASS, "{count}");
            made += count;
            let (outcome, changes) = state.apply(index, 1, &transaction);
            controller.changed(state.clone(), &changes);
            controller.proposed(Ok(outcome), DurationMs(index));
        }
        assert_eq!(made, 5_000);
    }

    #[test]
    fn reports_are_written_again_after_a_failure() {
        let mut controller = Controller::begin(1, State::default());
        let op = Op::Record(gantry_state::NewEvent::new("node alpha", "joined", ""));
        controller.report(vec![op.clone()]);
        let first = next(&mut controller, 10).expect("a report to write");
        assert_eq!(first.ops, std::slice::from_ref(&op));
        controller.proposed(Err(Failed), DurationMs(10));
        let second = next(&mut controller, 1_000).expect("the report again");
        assert_eq!(second.ops, [op]);
    }
}
