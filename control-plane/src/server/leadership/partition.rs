//! Tests that a leader partitioned from the quorum commits nothing and steps down in time, and that a partitioned server
//! misses no revocation.

mod reports;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures::future::BoxFuture;
use gantry_env::{Env, FreshIds, System};
use gantry_leader::admission::Decision;
use gantry_model::event::EventKind;
use gantry_model::object::{ClusterConfig, ClusterRecord, IdentityRecord, Node, NodeFacts, NodeStatus, Role};
use gantry_model::{ApiError, DurationMs, ErrorCode, NodeId, ObjectRef, ServerId, Timestamp};
use gantry_pki::{CertificateAuthority, Subject, Validity};
use gantry_raft::wire::{Request, Response, SnapshotHeader, Vote};
use gantry_raft::{Options, Peer, Replicated, Transport, TransportError};
use gantry_rpc::{Caller, Channels, Credentials, task};
use gantry_state::{NewEvent, Object, Op, Outcome, Precondition, State, Transaction};
use hyper::HeaderMap;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::follow;
use crate::access::{Audit, HttpCall, Layer, Refusal, Requirement};
use crate::context::{Components, Context};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three times the maximum quorum grace period. A new leader marks a silent node down this long after its term starts.
const LEASE: DurationMs = DurationMs::secs(6);

const NODE: NodeId = NodeId(1);

/// The simulated network: all servers, and the isolated one.
#[derive(Default)]
pub(super) struct Net {
    servers: Mutex<BTreeMap<ServerId, Replicated>>,
    isolated: Mutex<Option<ServerId>>,
}

impl Net {
    fn server(&self, from: ServerId, to: ServerId) -> Result<Replicated, TransportError> {
        let isolated = *self.isolated.lock().unwrap_or_else(PoisonError::into_inner);
        let servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        let found = servers
            .get(&to)
            .filter(|_| isolated != Some(from) && isolated != Some(to));
        let refused = || TransportError::NotSent(format!("no route from {from} to {to}"));
        found.cloned().ok_or_else(refused)
    }

    fn isolate(&self, server: Option<ServerId>) {
        *self.isolated.lock().unwrap_or_else(PoisonError::into_inner) = server;
    }
}

struct TestTransport {
    net: Arc<Net>,
    from: ServerId,
}

impl Transport for TestTransport {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: Request,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, TransportError>> {
        Box::pin(async move {
            let server = self.net.server(self.from, peer.id)?;
            let response = server.handle(peer.id, request).await;
            let response = response.map_err(|error| TransportError::NotSent(error.to_string()))?;
            // If the partition starts while the request is in flight, the response is lost too.
            let arrived = self.net.server(peer.id, self.from);
            arrived
                .map(|_| response)
                .map_err(|error| TransportError::Lost(error.to_string()))
        })
    }

    fn send_snapshot<'a>(
        &'a self,
        peer: &'a Peer,
        _header: SnapshotHeader,
        _chunks: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vote, TransportError>> {
        let refused = TransportError::NotSent(format!("unexpected snapshot transfer to {}", peer.id));
        Box::pin(async move { Err(refused) })
    }
}

pub(super) struct Server {
    pub(super) credentials: Credentials,
    pub(super) context: Arc<Context>,
    following: JoinHandle<()>,
    stop: CancellationToken,
    pub(super) dir: TempDir,
}

impl Server {
    async fn start(id: ServerId, net: &Arc<Net>, credentials: Credentials) -> Self {
        let dir = TempDir::new().expect("create temp dir");
        let wire = TestTransport {
            net: net.clone(),
            from: id,
        };
        let options = Options::new(id, format!("server-{id}"), dir.path());
        let raft = Replicated::open(options, Arc::new(wire))
            .await
            .expect("open Raft store");
        let mut servers = net.servers.lock().unwrap_or_else(PoisonError::into_inner);
        servers.insert(id, raft.clone());
        drop(servers);
        let components = Components {
            pending_tunnels: Default::default(),
            receivers: Default::default(),
            signature_limiter: Default::default(),
            comparisons: Default::default(),
            measured_symptoms: Default::default(),
            issuers: Default::default(),
            allows_device_flow: false,
            backup_schedule: Default::default(),
            machine_pools: Vec::new(),
            clock_history: Default::default(),
            listen_port: 0,
            server: id,
            env: Arc::new(System),
            channels: Channels::new(credentials.clone()),
            term: ArcSwapOption::empty(),
            term_started: Default::default(),
            warmup: Default::default(),
            pending_audit: Default::default(),
            admission_rules: Default::default(),
            ingress_writes: Default::default(),
            isolation: Default::default(),
            instruments: Default::default(),
            task_statuses: Default::default(),
            peer_addresses: Default::default(),
            peer_builds: Default::default(),
            watches: Default::default(),
        };
        let context = Arc::new(Context::new(raft, components));
        let stop = CancellationToken::new();
        Self {
            following: task::spawn(follow(context.clone(), stop.clone())),
            context,
            stop,
            dir,
            credentials,
        }
    }

    pub(super) async fn shutdown(self) {
        self.context.raft.clone().shutdown().await;
        self.stop.cancel();
        self.following.await.expect("leadership task does not panic");
    }
}

pub(super) async fn eventually<T>(what: &str, poll: impl Fn() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = poll() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, polling).await;
    found.unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?} waiting for: {what}"))
}

fn node() -> Node {
    Node {
        id: NODE,
        name: "alpha".to_string(),
        address: "127.0.0.1:1".to_string(),
        subnet: "10.128.0.0/24".parse().expect("a network"),
        labels: Default::default(),
        availability: Default::default(),
        status: NodeStatus::Ready,
        status_since: Timestamp(1),
        facts: NodeFacts::default(),
        metadata: Default::default(),
        joined_at: Timestamp(1),
        keeps_volumes: false,
        ingress_draining_since: None,
    }
}

/// Starts servers and registers a node that has no session.
pub(super) async fn cluster(net: &Arc<Net>, size: u64) -> Vec<Server> {
    let ca = CertificateAuthority::generate("test", &System).expect("generate CA");
    let subject = Subject {
        role: Role::Server,
        id: System.server_id().to_string(),
    };
    let validity = Validity::starting(System.now(), DurationMs::secs(3600));
    let identity = ca.issue(&subject, validity, &System).expect("an identity");
    let credentials = Credentials::new(identity).expect("usable credentials");
    let mut servers = Vec::new();
    for number in 1..=size {
        servers.push(Server::start(ServerId(number), net, credentials.clone()).await);
    }
    let first = &servers[0].context.raft;
    first.bootstrap().await.expect("a new cluster");
    for number in 2..=size {
        let id = ServerId(number);
        first.add_server(id, format!("server-{id}")).await.expect("a member");
        first.promote_learner(id).await.expect("a voter");
    }
    let record = ClusterRecord {
        name: "test".to_string(),
        created_at: Timestamp(1),
        keys: Default::default(),
        root: ca.to_root(),
        config: ClusterConfig {
            lease: LEASE,
            ..ClusterConfig::default()
        },
        subnets_allocated: 1,
        last_backup_at: None,
        recovery: None,
        tunnels: Default::default(),
    };
    let objects = [Object::from(record), Object::from(node())];
    let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
    let written = first.propose(Transaction::new(System.now(), ops)).await;
    written.expect("quorum is available");
    servers
}

/// Checks the order of events, not their duration. A partitioned leader ends its term after its 750 ms leader lease
/// plus the grace period. Its successor is elected only after that lease expires, and only then starts waiting for the
/// nodes.
#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_steps_down_before_successor_marks_node_down() {
    assert!(2 * gantry_rpc::timeouts::quorum_grace(LEASE).0 < LEASE.0);
    let net = Arc::<Net>::default();
    let servers = cluster(&net, 3).await;
    let leading = |server: &Server| server.context.term.load_full();
    let (old, term) = eventually("a leader", || {
        servers
            .iter()
            .enumerate()
            .find_map(|(index, server)| leading(server).map(|term| (index, term)))
    })
    .await;
    let isolated = &servers[old].context;
    net.isolate(Some(isolated.server));
    // This entry reaches only the log of the isolated leader.
    let event = Op::Record(NewEvent::new(
        ObjectRef::node("alpha"),
        EventKind::from("decided"),
        "while cut off",
    ));
    let decision = Transaction::new(System.now(), vec![event]).requiring(Precondition::Term(term.term));
    let proposing = task::spawn({
        let raft = isolated.raft.clone();
        async move { raft.propose(decision).await }
    });

    let others = || servers.iter().enumerate().filter(|(index, _)| *index != old);
    let is_down = |server: &Server| {
        let status = server.context.raft.state().node(NODE).map(|node| node.status);
        (status == Some(NodeStatus::Down)).then_some(())
    };
    eventually("the new leader marks the node down", || {
        others().find_map(|(_, server)| is_down(server))
    })
    .await;
    assert!(term.ended.is_cancelled(), "the old leader's term is still active");
    assert!(
        leading(&servers[old]).is_none(),
        "the old leader still accepts sessions"
    );
    let newer = others().find_map(|(_, server)| leading(server));
    assert!(newer.is_some_and(|newer| newer.term > term.term));

    net.isolate(None);
    let outcome = proposing.await.expect("proposal task does not panic");
    assert!(!matches!(outcome, Ok(Outcome::Committed { .. })), "{outcome:?}");
    let read = isolated.raft.linearizable().await.expect("quorum is restored");
    assert!(read.events().all(|event| event.kind != EventKind::from("decided")));
    for server in servers {
        server.shutdown().await;
    }
}

/// Repeats an operation while the cluster has no leader, and returns its result.
async fn with_leader<T>(operation: impl AsyncFn() -> Result<T, ApiError>) -> Result<T, ApiError> {
    let retrying = async {
        loop {
            match operation().await {
                Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                result => return result,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, retrying)
        .await
        .expect("a leader is elected")
}

/// Commits one operation.
async fn commit(context: &Context, op: &Op) -> Result<(), ApiError> {
    let decide = |_: &State| -> Result<Decision, ApiError> {
        Ok(Decision::from(Transaction::new(System.now(), vec![op.clone()])))
    };
    with_leader(async || context.commit(decide).await.map(drop)).await
}

/// Admits a request with the certificate of an admin.
async fn admit(context: &Arc<Context>, admin: &IdentityRecord, audit: Audit) -> Result<HttpCall, ApiError> {
    let caller = Caller {
        peer: Some(gantry_pki::Peer {
            role: admin.role,
            id: admin.id.clone(),
            not_before: admin.issued_at,
            not_after: admin.expires_at,
        }),
        remote: ([192, 0, 2, 9], 1024).into(),
        closed: CancellationToken::new(),
        share: Default::default(),
    };
    let layer = Layer::new(context);
    let headers = HeaderMap::new();
    let admitted = layer
        .admit((&caller, &headers), "test", Requirement::default(), audit)
        .await;
    admitted.map_err(|refusal| match refusal {
        Refusal::Other(error) | Refusal::Unauthenticated(error) => error,
        Refusal::Forbidden(user, permission) => panic!("{user} lacks {permission:?}"),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_missed_a_revocation_lets_the_admin_neither_write_nor_read_keys() {
    let net = Arc::<Net>::default();
    let servers = cluster(&net, 3).await;
    let connected = &servers[0].context;
    let isolated = &servers[2].context;
    let admin = IdentityRecord::new(Role::Admin, "laptop", "laptop", Timestamp(1), Timestamp(u64::MAX));
    let write = Op::Record(NewEvent::new(ObjectRef::cluster(), EventKind::Updated, "by the admin"));
    let admit_write = async || admit(isolated, &admin, Audit::Write).await;
    let completed = with_leader(&admit_write).await.expect("the admin is valid");
    let committed = completed.call.clone().scope(commit(isolated, &write)).await;
    committed.expect("the admin is valid");
    let delayed = with_leader(&admit_write).await.expect("the admin is valid");

    net.isolate(Some(isolated.server));
    let revoked = IdentityRecord {
        revoked_at: Some(System.now()),
        ..admin.clone()
    };
    commit(connected, &Op::put(revoked))
        .await
        .expect("two servers are a quorum");
    let read = admit(isolated, &admin, Audit::Read).await;
    assert!(read.is_ok(), "a read needs no quorum");
    let refusals = tokio::join!(admit_write(), admit(isolated, &admin, Audit::Before));
    for refusal in [refusals.0, refusals.1] {
        assert_eq!(refusal.err().map(|error| error.code), Some(ErrorCode::Unavailable));
    }

    net.isolate(None);
    let committed = delayed.call.clone().scope(commit(isolated, &write)).await;
    for refusal in [committed.err(), with_leader(&admit_write).await.err()] {
        let refusal = refusal.expect("the admin is revoked");
        assert_eq!(refusal.reason, "this identity is revoked");
    }
    for server in servers {
        server.shutdown().await;
    }
}
