//! Tests that an old report of a node never overrides a newer one, whether a deposed leader, a superseded session or a stalled
//! follower delivers it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use gantry_env::{Env, System};
use gantry_model::event::EventKind;
use gantry_model::object::{NodeFacts, Role};
use gantry_model::{ErrorCode, MilliCpu, ObjectRef, Timestamp};
use gantry_proto::api::ImageInfo;
use gantry_proto::internal::{AgentMessage, Hello, Inventory, agent_message};
use gantry_rpc::Caller;
use gantry_state::{NewEvent, Op, State, Transaction};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use super::{NODE, Net, Server, TIMEOUT, cluster, eventually, node, with_leader};
use crate::context::Context;
use crate::context::term::TermHandle;
use crate::session::SessionService;

/// An agent that retries faster would exceed the rate of reports that a node is allowed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The agent's end of a session.
struct Agent {
    outgoing: mpsc::Sender<Bytes>,
    incoming: Body,
}

impl Agent {
    /// Opens a session of [`NODE`] at a server.
    async fn open(context: &Arc<Context>, hello: agent_message::Message) -> Result<Self, Box<Status>> {
        let (outgoing, frames) = mpsc::channel(4);
        outgoing.send(frame(hello)).await.expect("the receiver exists");
        let body = axum::body::Body::from_stream(ReceiverStream::new(frames).map(Ok::<Bytes, Infallible>));
        let caller = Caller {
            peer: Some(gantry_pki::Peer {
                role: Role::Agent,
                id: NODE.to_string(),
                not_before: Timestamp(1),
                not_after: Timestamp(u64::MAX),
            }),
            remote: ([192, 0, 2, 1], 1024).into(),
            closed: CancellationToken::new(),
            share: Default::default(),
        };
        let request = hyper::Request::post("/gantry.internal.v1.Session/Open").extension(caller);
        let request = request.body(Body::new(body)).expect("a valid request");
        let service = SessionService::new(context.clone(), Arc::default());
        let Ok(response) = service.oneshot(request).await;
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(Box::new(status)),
            None => Ok(Self {
                outgoing,
                incoming: response.into_body(),
            }),
        }
    }

    async fn send(&self, message: agent_message::Message) {
        self.outgoing.send(frame(message)).await.expect("the session is open");
    }

    /// Waits until the server has handled all messages.
    async fn close(self) {
        drop(self.outgoing);
        let rest = axum::body::to_bytes(axum::body::Body::new(self.incoming), usize::MAX);
        drop(tokio::time::timeout(TIMEOUT, rest).await.expect("the session ends"));
    }
}

fn frame(message: agent_message::Message) -> Bytes {
    let encoded = AgentMessage { message: Some(message) }.encode_to_vec();
    let length = u32::try_from(encoded.len()).expect("a small message");
    [&[0][..], &length.to_be_bytes(), &encoded].concat().into()
}

/// Returns a hello that was sent at second `number`. Its number of CPUs shows which hello the state has.
fn hello(agent_run: &str, number: u64) -> agent_message::Message {
    let facts = NodeFacts {
        cpu: MilliCpu::cores(number),
        agent_run: agent_run.to_string(),
        ..NodeFacts::default()
    };
    agent_message::Message::Hello(Hello {
        name: node().name,
        address: node().address,
        facts: gantry_proto::session::encode_facts(&facts),
        clock_ms: number * 1_000,
        ..Hello::default()
    })
}

async fn stored_hello(context: &Context) -> u64 {
    let state = with_leader(async || Ok(context.raft.linearizable().await?)).await;
    let state = state.expect("there is a quorum");
    state.node(NODE).expect("it is stored").facts.cpu.0 / 1_000
}

/// Waits for a leader of a term after `term`.
async fn leader_after(servers: &[Server], term: u64) -> (Arc<Context>, Arc<TermHandle>) {
    let newer_leader = |server: &Server| {
        let handle = server.context.term.load_full().filter(|handle| handle.term > term)?;
        Some((server.context.clone(), handle))
    };
    eventually("a leader", || servers.iter().find_map(newer_leader)).await
}

/// Opens a session at the leader of a term after `term`. A busy machine may depose that leader at any time.
async fn open_at_leader(servers: &[Server], term: u64, hello: &agent_message::Message) -> (Arc<Context>, Agent) {
    let opening = async {
        loop {
            let (leader, _) = leader_after(servers, term).await;
            match Agent::open(&leader, hello.clone()).await {
                Ok(agent) => return (leader, agent),
                Err(status) => assert_ne!(status.code(), tonic::Code::InvalidArgument, "{status}"),
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, opening).await.expect("a session opens")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_that_resumes_commits_neither_a_report_nor_a_decision() {
    let net = Arc::<Net>::default();
    let servers = cluster(&net, 3).await;
    let (old, term) = leader_after(&servers, 0).await;
    net.isolate(Some(old.server));
    let (_, _newer) = open_at_leader(&servers, term.term, &hello("run", 2)).await;
    net.isolate(None);
    term.ended.cancelled().await;
    assert_eq!(stored_hello(&old).await, 2);

    // After a stall, Raft may follow the new leader before the task that ends the term has run.
    let (stalled, _reports) = TermHandle::new(term.term);
    stalled.resync(far_ahead(&old));
    old.term.store(Some(Arc::new(stalled)));
    if let Ok(agent) = Agent::open(&old, hello("run", 2)).await {
        agent.send(hello("run", 1)).await;
        agent.close().await;
    }
    assert_eq!(stored_hello(&old).await, 2, "a hello in a session was stored");
    assert!(Agent::open(&old, hello("earlier run", 3)).await.is_err());
    assert_eq!(stored_hello(&old).await, 2, "the first hello of a session was stored");

    let event = Op::Record(NewEvent::new(ObjectRef::cluster(), EventKind::from("decided"), "late"));
    let decide = |_: &State| Transaction::new(System.now(), vec![event.clone()]);
    for server in &servers {
        let failure = server.context.in_term(term.term).commit_step(decide).await;
        assert!(failure.is_err_and(|error| matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout)));
    }
    let committed = with_leader(async || old.commit_step(decide).await).await;
    assert_eq!(committed, Ok(true), "the write of a client is forwarded");
    for server in servers {
        server.shutdown().await;
    }
}

/// Returns a server's state with a revision that no write reaches. Without the task that feeds a term, sessions would wait for theirs.
fn far_ahead(context: &Context) -> State {
    let mut state = context.raft.state();
    state.skip(u64::from(u32::MAX));
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_run_follows_the_reports_of_the_last_and_a_delayed_hello_is_refused() {
    let net = Arc::<Net>::default();
    let servers = cluster(&net, 3).await;
    let (leader, first) = open_at_leader(&servers, 0, &hello("first", 1)).await;
    let digest = format!("sha256:{}", "a".repeat(64));
    let images = vec![ImageInfo {
        config_digest: digest.clone(),
        digest: digest.clone(),
        ..ImageInfo::default()
    }];
    first
        .send(agent_message::Message::Inventory(Inventory { images }))
        .await;
    first.close().await;

    let (_, second) = open_at_leader(&servers, 0, &hello("second", 300)).await;
    assert!(leader.raft.state().image(&digest).is_some());
    assert!(Agent::open(&leader, hello("second", 200)).await.is_err());
    assert_eq!(stored_hello(&leader).await, 300);

    // After the node has shut down, a stalled follower releases two attempts at once.
    second.close().await;
    for number in [1, 100] {
        assert!(Agent::open(&leader, hello("second", number)).await.is_err());
    }
    assert_eq!(stored_hello(&leader).await, 300);

    // An agent whose clock was set back retries, each time with its current time.
    let booted_at = System.monotonic();
    let retrying = async {
        loop {
            let mut attempt = hello("third", 2);
            if let agent_message::Message::Hello(hello) = &mut attempt {
                hello.clock_ms += (System.monotonic() - booted_at).0;
            }
            let (leader, _) = leader_after(&servers, 0).await;
            if Agent::open(&leader, attempt).await.is_ok() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::time::timeout(TIMEOUT, retrying).await.expect("a session opens");
    assert_eq!(stored_hello(&leader).await, 2);
    for server in servers {
        server.shutdown().await;
    }
}
