//! State shared by the leader's sessions and its controller during one term.

mod encoded;
mod fast_path;
mod lag;
mod registration;
mod report_limiter;
mod reports;
mod send_limiter;
mod warmup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use gantry_leader::clocks::NodeClocks;
use gantry_leader::dispatch::{Acknowledgements, Subscriptions};
use gantry_leader::tasks::machines;
use gantry_leader::{Leases, MetricSample, Session};
use gantry_model::id_map::IdMap;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::{ApiError, DurationMs, NodeId, ServiceId, Timestamp};
use gantry_rpc::{reverse_tunnel, task};
use gantry_state::{Change, Object, Op, State};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use encoded::EncodingCache;
use fast_path::FastPathSlot;
pub use fast_path::{ReplySender, WriteRequest};
pub use lag::EventLoopLag;
use lag::SessionRuntimeLag;
pub use registration::RegistrationBatcher;
pub use report_limiter::{ReportKind, ReportLimiter};
use reports::ReportQueue;
pub use reports::{Reporter, Turn};
use send_limiter::SendLimiter;
pub use send_limiter::{Permit, Priority, Waiter};
pub use warmup::Warmup;

/// Maximum number of reports queued for the controller. A full queue blocks the session and applies backpressure to its
/// agent.
pub const REPORTS_MAX: usize = 4096;

/// While agents resume their sessions, a scan of the whole state waits 1 ms for each node beyond this many.
const POSTPONE_NODES_MIN: u64 = 100;

/// Upper bound of that delay: the time in which 5,000 nodes resume their sessions on two cores (`tests/bench/scale`).
const POSTPONE_MAX: DurationMs = DurationMs::secs(5);

/// Returns how long a new leader postpones the scans that rarely find anything, so that the agents are served first.
#[must_use]
pub fn first_scan_delay(state: &State) -> DurationMs {
    DurationMs(state.counts().nodes_ready.saturating_sub(POSTPONE_NODES_MIN)).min(POSTPONE_MAX)
}

/// A handle to one term of leadership.
#[derive(Debug)]
pub struct TermHandle {
    /// The Raft term.
    pub term: u64,
    /// Cancelled when leadership is lost. All sessions then close, and agents look for the new leader.
    pub ended: CancellationToken,
    /// Agent reports, converted to operations.
    pub reports: ReportQueue,
    /// Notified when an acknowledgement may unblock a drain.
    pub acknowledged: Notify,
    /// Notified when a node reports that requests or connections wait for a replica.
    pub demand_waits: Notify,
    /// Pending registrations of new nodes.
    pub registrations: RegistrationBatcher,
    /// Limits the rate of the reports of each node.
    pub report_limiter: ReportLimiter,
    /// Cache of encoded assignments.
    pub encoding_cache: EncodingCache,
    /// Fast path from API writes to the controller.
    pub fast_path: FastPathSlot,
    /// Limits how many sessions compute assignment updates at once.
    pub send_limiter: SendLimiter,
    /// Scheduling delay of the session runtime, which delays heartbeats.
    pub session_lag: SessionRuntimeLag,
    /// The addresses of the servers. Sessions pass changes on to their agents.
    pub servers: watch::Sender<Vec<String>>,
    /// The addresses of the followers that did not respond at the last check. A change also notifies `servers`.
    pub unreachable: ArcSwap<Vec<String>>,
    /// The explanations of the machine pools.
    pub machines: ArcSwap<machines::Report>,
    image_checks: Mutex<BTreeMap<ServiceId, (Timestamp, String)>>,
    leases: Mutex<Leases>,
    node_clocks: Mutex<NodeClocks>,
    sources: Mutex<IdMap<NodeId, IpAddr>>,
    acks: Mutex<Acknowledgements>,
    /// The connections of the replicas of services that scale in.
    pub client_counts: ArcSwap<gantry_leader::ClientCounts>,
    /// Agent metrics that the controller has not consumed yet.
    report_metrics: Mutex<Vec<MetricSample>>,
    subscribers: Mutex<Subscribers>,
    /// The revision from which assignment sets are computed.
    revision: watch::Sender<u64>,
}

/// The change subscriptions and notifiers of all sessions.
///
/// **Invariant:** this lock is taken before the acknowledgements lock, never after it, so that a session cannot take
/// its pending changes while it is being recorded as up to date.
#[derive(Debug, Default)]
pub struct Subscribers {
    /// Maps changes to the affected nodes.
    pub subscriptions: Subscriptions,
    notifiers: IdMap<NodeId, Arc<SessionNotifier>>,
    /// Nodes without a session whose replicas have changed. Their first set is urgent.
    awaited: BTreeSet<NodeId>,
}

/// Wakes a session that has pending changes.
#[derive(Debug, Default)]
pub struct SessionNotifier {
    /// Signals changes on other nodes, which may be batched.
    pub batched: Notify,
    /// Signals changes to the node's own replicas, or that the session was superseded.
    pub urgent: Notify,
    /// Signals requests for reverse tunnels.
    pub tunnel_requested: Notify,
    /// The addresses of the servers that have made them.
    tunnel_requests: Mutex<Vec<String>>,
}

impl SessionNotifier {
    /// Locks the requests for reverse tunnels. Never hold the guard across an await.
    pub fn tunnel_requests(&self) -> MutexGuard<'_, Vec<String>> {
        self.tunnel_requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscribers {
    /// Registers the notifier of a node's session, and wakes the superseded session one last time.
    fn subscribe(&mut self, node: NodeId) -> Arc<SessionNotifier> {
        let notifier = Arc::new(SessionNotifier::default());
        if let Some(older) = self.notifiers.insert(node, notifier.clone()) {
            older.urgent.notify_one();
        }
        if self.awaited.remove(&node) {
            notifier.urgent.notify_one();
        }
        notifier
    }

    /// Unregisters a closed session.
    pub fn unsubscribe(&mut self, node: NodeId, notifier: &Arc<SessionNotifier>) {
        if self
            .notifiers
            .get(&node)
            .is_some_and(|current| Arc::ptr_eq(current, notifier))
        {
            self.notifiers.remove(&node);
            self.subscriptions.close(node);
        }
    }

    /// Lets the nodes whose replicas changed overtake the others that wait for their first set, as all do after a failover.
    fn prioritize_unserved(&mut self, changes: &[Change]) {
        let assignment = |object: Option<&Object>| match object {
            Some(Object::Replica(replica)) => replica.node.map(|node| (node, replica.desired)),
            _ => None,
        };
        for change in changes {
            let after = assignment(change.after.as_deref());
            let Some((node, _)) = after else { continue };
            if after == assignment(change.before.as_deref()) || self.subscriptions.is_open(node) {
                continue;
            }
            if let Some(notifier) = self.notifiers.get(&node) {
                notifier.urgent.notify_one();
            } else {
                self.awaited.insert(node);
            }
        }
    }

    fn notify_nodes(&self, nodes: &BTreeSet<NodeId>) {
        for node in nodes {
            match self.notifiers.get(node) {
                Some(notifier) if self.subscriptions.affects_replicas_of(*node) => notifier.urgent.notify_one(),
                Some(notifier) => notifier.batched.notify_one(),
                None => {}
            }
        }
    }
}

impl TermHandle {
    /// Creates a term and the receiver of its reports. Sessions block until [`TermHandle::start`] provides a
    /// state.
    #[must_use]
    pub fn new(term: u64) -> (Self, mpsc::Receiver<Vec<Op>>) {
        let (reports, receiver) = mpsc::channel(REPORTS_MAX);
        let handle = Self {
            term,
            ended: CancellationToken::new(),
            reports: ReportQueue::new(reports),
            acknowledged: Notify::new(),
            demand_waits: Notify::new(),
            registrations: RegistrationBatcher::default(),
            report_limiter: ReportLimiter::default(),
            encoding_cache: EncodingCache::default(),
            fast_path: FastPathSlot::default(),
            send_limiter: SendLimiter::default(),
            session_lag: SessionRuntimeLag::default(),
            servers: watch::Sender::new(Vec::new()),
            unreachable: ArcSwap::default(),
            machines: ArcSwap::default(),
            image_checks: Mutex::default(),
            leases: Mutex::default(),
            node_clocks: Mutex::default(),
            sources: Mutex::default(),
            acks: Mutex::default(),
            client_counts: ArcSwap::default(),
            report_metrics: Mutex::default(),
            subscribers: Mutex::default(),
            revision: watch::Sender::new(0),
        };
        (handle, receiver)
    }

    /// Locks the time and result of the last check of each service that follows its image.
    pub fn image_checks(&self) -> MutexGuard<'_, BTreeMap<ServiceId, (Timestamp, String)>> {
        self.image_checks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces a service's entry of [`Self::image_checks`].
    pub fn record_image_check(&self, service: ServiceId, at: Timestamp, result: &str) {
        self.image_checks()
            .insert(service, (at, truncate(result, MESSAGE_BYTES_MAX).to_string()));
    }

    /// Locks the wall clocks that the nodes have reported. Never hold the guard across an await.
    pub fn node_clocks(&self) -> MutexGuard<'_, NodeClocks> {
        self.node_clocks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Provides the first state, and admits sessions.
    pub fn start(&self, subscriptions: Subscriptions) {
        let revision = subscriptions.state().revision();
        self.subscribers().subscriptions = subscriptions;
        self.acks().routed(revision, &BTreeSet::new());
        self.publish_revision(revision);
    }

    /// Subscribes a node's session to changes.
    ///
    /// # Errors
    /// Fails if the node has opened a newer session. An older session can get here last; if it replaced the notifier,
    /// the newer session would never be woken again.
    pub fn subscribe(&self, node: NodeId, session: &Session) -> Result<Arc<SessionNotifier>, ApiError> {
        let mut subscribers = self.subscribers();
        session.check_current(&self.leases())?;
        Ok(subscribers.subscribe(node))
    }

    /// Asks a node's agent to open a reverse tunnel to a server. Returns whether the node has a session.
    pub fn request_tunnel(&self, node: NodeId, server: &str) -> bool {
        let Some(notifier) = self.subscribers().notifiers.get(&node).cloned() else {
            return false;
        };
        let mut requests = notifier.tunnel_requests();
        if requests.len() < reverse_tunnel::REQUESTS_MAX {
            requests.push(server.to_string());
        }
        notifier.tunnel_requested.notify_one();
        true
    }

    /// Evicts cached assignments that have not been used since the last call.
    pub fn evict_unused(&self) {
        self.encoding_cache.evict_unused();
        self.subscribers().subscriptions.evict_unused();
    }

    /// Returns whether there are new nodes that have not been announced to the sessions.
    pub fn has_new_nodes(&self) -> bool {
        self.subscribers().subscriptions.has_new_peers()
    }

    /// Announces the new nodes to all sessions. Returns the number of sessions.
    pub fn announce_new_nodes(&self) -> usize {
        let mut subscribers = self.subscribers();
        let affected = subscribers.subscriptions.announce_peers();
        subscribers.notify_nodes(&affected);
        subscribers.subscriptions.sessions()
    }

    /// Handles a state change: wakes the affected sessions and marks all others as up to date.
    pub fn changed(&self, state: State, changes: &[Change]) {
        let revision = state.revision();
        let mut subscribers = self.subscribers();
        let affected = subscribers.subscriptions.changed(state, changes);
        self.acks().routed(revision, &affected);
        subscribers.prioritize_unserved(changes);
        subscribers.notify_nodes(&affected);
        drop(subscribers);
        self.publish_revision(revision);
    }

    /// Handles a state change without a diff: resynchronizes all sessions.
    pub fn resync(&self, state: State) {
        let revision = state.revision();
        let mut subscribers = self.subscribers();
        subscribers.subscriptions.resync(state);
        let all = subscribers.notifiers.keys().copied().collect();
        self.acks().routed(revision, &all);
        subscribers.notify_nodes(&all);
        drop(subscribers);
        self.publish_revision(revision);
    }

    fn publish_revision(&self, revision: u64) {
        self.revision.send_replace(revision);
        self.acknowledged.notify_one();
    }

    /// Waits until assignment sets are computed from `revision` or later. Returns false if the term ends first.
    pub async fn wait_for_revision(&self, revision: u64) -> bool {
        let mut now = self.revision.subscribe();
        tokio::select! {
            () = self.ended.cancelled() => false,
            wait_for_revision = now.wait_for(|now| *now >= revision) => wait_for_revision.is_ok(),
        }
    }

    /// Runs a future until it ends or the term does. It is for `runner`, which also catches the panics of a task.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        task::spawn(self.ended.clone().run_until_cancelled_owned(work));
    }

    /// Locks the session subscriptions. Never hold the guard across an await.
    pub fn subscribers(&self) -> MutexGuard<'_, Subscribers> {
        self.subscribers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the leases. Never hold the guard across an await.
    pub fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the source addresses of the nodes' latest sessions. Never hold the guard across an await.
    pub fn sources(&self) -> MutexGuard<'_, IdMap<NodeId, IpAddr>> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues metrics reported by an agent.
    pub fn report_metrics(&self, samples: Vec<MetricSample>) {
        let mut waiting = self.report_metrics.lock().unwrap_or_else(PoisonError::into_inner);
        let is_awaited =
            |sample: &MetricSample| matches!(sample, MetricSample::Demand { sample, .. } if sample.waiting() > 0);
        if samples.iter().any(is_awaited) {
            self.demand_waits.notify_one();
        }
        waiting.extend(samples);
    }

    /// Takes the queued metrics.
    #[must_use]
    pub fn take_metrics(&self) -> Vec<MetricSample> {
        std::mem::take(&mut self.report_metrics.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Locks the acknowledgements. Never hold the guard across an await.
    pub fn acks(&self) -> MutexGuard<'_, Acknowledgements> {
        self.acks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use gantry_model::object::Node;
    use gantry_model::{DurationMs, ReplicaId, ServiceId, SessionId, Timestamp};
    use gantry_state::Transaction;

    const HERE: NodeId = NodeId(1);

    fn node(id: u64, address: &str) -> Op {
        let node: Node = serde_json::from_value(serde_json::json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": address, "subnet": format!("10.128.{id}.0/24"),
            "status": "ready", "status_since": 1, "joined_at": 1, "facts": gantry_model::object::NodeFacts::default(),
        }))
        .expect("a node");
        Op::put(node)
    }

    fn write(state: &mut State, ops: Vec<Op>) -> Vec<Change> {
        let index = state.revision() + 1;
        state.apply(index, 1, &Transaction::new(Timestamp(index), ops)).1
    }

    /// Returns a term with one node and no sessions.
    fn term() -> (State, TermHandle) {
        let mut state = State::default();
        write(&mut state, vec![node(1, "192.0.2.1:7601")]);
        let (term, _) = TermHandle::new(1);
        term.resync(state.clone());
        (state, term)
    }

    fn open(term: &TermHandle, id: u64) -> Session {
        let deadline = DurationMs::secs(5);
        Session::open(HERE, SessionId(id), deadline, &mut term.leases(), &mut term.acks())
    }

    /// Returns whether `notify` was notified since the last call.
    fn was_notified(notify: &Notify) -> bool {
        let rung = pin!(notify.notified());
        rung.poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
    }

    /// Happens when the first attempt to open a session is processed after the second.
    #[test]
    fn stale_session_does_not_replace_newer_notifier() {
        let (mut state, term) = term();
        let older = open(&term, 1);
        let mut newer = open(&term, 2);
        let notifier = term.subscribe(HERE, &newer).expect("newest session");
        assert!(term.subscribe(HERE, &older).is_err());
        let begun = newer.begin(term.leases(), &mut term.subscribers().subscriptions, || term.acks());
        assert!(begun.is_ok());
        assert!(!was_notified(&notifier.batched));
        let changes = write(&mut state, vec![node(1, "192.0.2.9:7601")]);
        term.changed(state, &changes);
        assert!(
            was_notified(&notifier.batched),
            "the session is notified of relevant changes"
        );
    }

    #[test]
    fn closing_older_session_keeps_newer_notifier() {
        let (mut state, term) = term();
        let older = open(&term, 1);
        let first = term.subscribe(HERE, &older).expect("only session");
        let mut newer = open(&term, 2);
        let second = term.subscribe(HERE, &newer).expect("newest session");
        assert!(was_notified(&first.urgent), "the superseded session is woken");
        assert!(
            newer
                .begin(term.leases(), &mut term.subscribers().subscriptions, || term.acks())
                .is_ok()
        );
        term.subscribers().unsubscribe(HERE, &first);
        let changes = write(&mut state, vec![node(1, "192.0.2.9:7601")]);
        term.changed(state, &changes);
        assert!(was_notified(&second.batched));
    }

    fn placement() -> Op {
        let replica = serde_json::json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "node": HERE, "address": "10.128.1.5", "created_at": 1,
        });
        Op::put(Object::Replica(serde_json::from_value(replica).expect("a replica")))
    }

    #[test]
    fn first_set_is_urgent_only_after_a_placement() {
        for (is_placed, is_connected) in [(false, false), (true, false), (true, true)] {
            let (mut state, term) = term();
            let connect = || term.subscribe(HERE, &open(&term, 1)).expect("only session");
            let early = is_connected.then(connect);
            let changes = write(&mut state, is_placed.then(placement).into_iter().collect());
            term.changed(state, &changes);
            assert_eq!(was_notified(&early.unwrap_or_else(connect).urgent), is_placed);
        }
    }

    #[test]
    fn own_replica_changes_are_urgent() {
        let (mut state, term) = term();
        let mut session = open(&term, 1);
        let notifier = term.subscribe(HERE, &session).expect("only session");
        assert!(
            session
                .begin(term.leases(), &mut term.subscribers().subscriptions, || term.acks())
                .is_ok()
        );
        let changes = write(&mut state, vec![placement()]);
        term.changed(state, &changes);
        assert!(was_notified(&notifier.urgent) && !was_notified(&notifier.batched));
    }

    #[test]
    fn new_nodes_wake_no_session_until_announced() {
        let (mut state, term) = term();
        let mut session = open(&term, 1);
        let notifier = term.subscribe(HERE, &session).expect("only session");
        assert!(
            session
                .begin(term.leases(), &mut term.subscribers().subscriptions, || term.acks())
                .is_ok()
        );
        for id in 2..5 {
            let changes = write(&mut state, vec![node(id, "192.0.2.2:7601")]);
            term.changed(state.clone(), &changes);
        }
        assert!(!was_notified(&notifier.batched) && term.has_new_nodes());
        assert_eq!(term.announce_new_nodes(), 1);
        assert!(was_notified(&notifier.batched) && !term.has_new_nodes());
    }
}
