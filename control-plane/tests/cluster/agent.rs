//! A fake agent that runs nothing. It opens a session, acknowledges every assignment set, and reports replicas as
//! running or stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::assignment::{Assignment, AssignmentKey, FrontendAssignment, ReplicaAssignment};
use gantry_model::object::NodeFacts;
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{ByteSize, MilliCpu, ReplicaId};
use gantry_pki::Identity;
use gantry_proto::Convert;
use gantry_proto::api::{Chunk, ImageInfo};
use gantry_proto::internal::reverse_tunnels_client::ReverseTunnelsClient;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{
    AgentMessage, Applied, Assignments, Heartbeat, Hello, Inventory, Status, Statuses, agent_message, server_message,
};
use gantry_rpc::{Credentials, RetryPolicy, ServerPool, WithLimits};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use crate::servers::DEADLINE;

/// The image that every fake agent reports.
pub const IMAGE_DIGEST: &str = "sha256:00000000000000000000000000000000000000000000000000000000000000aa";
pub const IMAGE: &str = "docker.io/library/app:v1";

/// The assignments that the agent received, for assertions.
#[derive(Debug, Default)]
pub struct Received {
    pub replicas: BTreeMap<ReplicaId, ReplicaAssignment>,
    pub services: BTreeMap<String, FrontendAssignment>,
    /// Replicas that were stopped while still in this node's endpoints. Must stay empty.
    pub stopped_while_routed: Vec<String>,
    /// The number of complete sets, one for each session.
    pub complete_sets: usize,
    /// The addresses in the latest welcome.
    pub servers: Vec<String>,
    seen: BTreeSet<AssignmentKey>,
    applied: u64,
}

pub struct FakeAgent {
    pub identity: Identity,
    pub received: Arc<Mutex<Received>>,
    task: JoinHandle<()>,
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FakeAgent {
    /// Joins with a token and keeps a session open with the current leader.
    pub async fn start(servers: Vec<String>, token: &str, name: &str) -> Self {
        let enrolled = gantry_rpc::enroll(&servers, token, name, RetryPolicy::DAEMON)
            .await
            .expect("enroll with the join token");
        let received = Arc::new(Mutex::new(Received::default()));
        let session = Session {
            identity: enrolled.identity.clone(),
            servers,
            name: name.into(),
            received: received.clone(),
        };
        Self {
            identity: enrolled.identity,
            received,
            task: tokio::spawn(session.run()),
        }
    }

    /// Waits until the received assignments satisfy the predicate.
    pub async fn until(&self, predicate: impl Fn(&Received) -> bool) {
        let polling = async {
            while !predicate(&self.received.lock().expect("lock is not poisoned")) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let found = tokio::time::timeout(DEADLINE, polling).await;
        assert!(found.is_ok(), "last received: {:#?}", self.received.lock());
    }
}

struct Session {
    identity: Identity,
    servers: Vec<String>,
    name: String,
    received: Arc<Mutex<Received>>,
}

fn message(message: agent_message::Message) -> AgentMessage {
    AgentMessage { message: Some(message) }
}

impl Session {
    async fn run(self) {
        let credentials = Credentials::new(self.identity.clone()).expect("usable credentials");
        let pool = ServerPool::new(self.servers.clone(), credentials);
        for address in self.servers.iter().cycle() {
            let _ = self.session(&pool, address).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn session(&self, pool: &ServerPool, address: &str) -> Result<(), tonic::Status> {
        let mut client = SessionClient::new(pool.channel(address)).with_limits();
        let (sender, receiver) = mpsc::channel(16);
        let facts = NodeFacts {
            cpu: MilliCpu::cores(4),
            memory: ByteSize::mib(4096),
            ..NodeFacts::default()
        };
        let hello = Hello {
            name: self.name.clone(),
            address: "127.0.0.1:1".into(),
            facts: gantry_proto::session::encode_facts(&facts),
            // The fake agent keeps no state between sessions.
            digest: Vec::new(),
            revocations_seen: 0,
            clock_ms: System.now().millis(),
        };
        let image = ImageInfo {
            digest: IMAGE_DIGEST.into(),
            config_digest: IMAGE_DIGEST.into(),
            ..ImageInfo::default()
        };
        let inventory = Inventory { images: vec![image] };
        for first in [
            agent_message::Message::Hello(hello),
            agent_message::Message::Inventory(inventory),
        ] {
            let _ = sender.send(message(first)).await;
        }
        let mut incoming = client.open(ReceiverStream::new(receiver)).await?.into_inner();
        let mut parts = gantry_proto::Reassembler::default();
        let mut heartbeat = tokio::time::interval(Duration::from_millis(500));
        loop {
            tokio::select! {
                _ = heartbeat.tick() => {
                    let _ = sender.send(message(agent_message::Message::Heartbeat(Heartbeat::default()))).await;
                }
                next = incoming.next() => {
                    let Some(next) = next else { return Ok(()) };
                    let whole = parts.join(next?).expect("parts of a message");
                    match whole.and_then(|whole| whole.message) {
                        Some(server_message::Message::Assignments(set)) => {
                            for reply in self.apply(&set) {
                                let _ = sender.send(message(reply)).await;
                            }
                        }
                        Some(server_message::Message::Welcome(welcome)) => {
                            self.received.lock().expect("lock is not poisoned").servers = welcome.servers;
                        }
                        // It serves nothing, so calls should fail at once.
                        Some(server_message::Message::TunnelRequests(requests)) => {
                            for server in requests.servers {
                                let mut tunnels = ReverseTunnelsClient::new(pool.channel(&server));
                                tokio::spawn(async move { tunnels.offer(tokio_stream::empty::<Chunk>()).await.map(drop) });
                            }
                        }
                        Some(_) | None => {}
                    }
                }
            }
        }
    }

    fn apply(&self, set: &Assignments) -> Vec<agent_message::Message> {
        let mut received = self.received.lock().expect("lock is not poisoned");
        if set.applies_to == 0 {
            *received = Received {
                stopped_while_routed: std::mem::take(&mut received.stopped_while_routed),
                complete_sets: received.complete_sets + 1,
                servers: std::mem::take(&mut received.servers),
                ..Received::default()
            };
        } else if set.applies_to != received.applied {
            return vec![agent_message::Message::Applied(Applied { set: 0, resync: true })];
        }
        received.applied = set.results_in;
        let items = set.decode_put().expect("valid assignments");
        let mut changed = Vec::new();
        for (item, _) in items {
            received.seen.insert(item.key());
            match item {
                Assignment::Replica(replica) => {
                    changed.push(replica.id);
                    received.replicas.insert(replica.id, replica);
                }
                Assignment::Frontend(service) => {
                    received
                        .services
                        .insert(service.name.to_string(), Arc::unwrap_or_clone(service));
                }
                Assignment::Node(_)
                | Assignment::Peer(_)
                | Assignment::Data(_)
                | Assignment::Route(_)
                | Assignment::Gateway(_) => {}
            }
        }
        for (change, _) in set.decode_changes().expect("valid changes") {
            let service = received.services.values_mut().find(|service| service.id == change.id);
            service.expect("change refers to a known service").apply_delta(&change);
        }
        let mut removed = Vec::new();
        for key in &set.removed {
            match AssignmentKey::from_proto(*key).expect("a key") {
                AssignmentKey::Replica(id) => {
                    received.replicas.remove(&id);
                    removed.push(id);
                }
                AssignmentKey::Frontend(id) => received.services.retain(|_, service| service.id != id),
                AssignmentKey::Node
                | AssignmentKey::Peer(_)
                | AssignmentKey::Data(_)
                | AssignmentKey::Route(_)
                | AssignmentKey::Gateway(_) => {}
            }
        }
        let items = changed.iter().map(|id| report(&mut received, *id)).collect();
        vec![
            agent_message::Message::Applied(Applied {
                set: set.results_in,
                resync: false,
            }),
            agent_message::Message::Statuses(Statuses {
                items,
                warnings: Vec::new(),
            }),
        ]
    }
}

/// Returns the status message of the service `quoted`, which repeats its settings as the error of a runtime may.
fn quote(replica: &ReplicaAssignment) -> String {
    if replica.service_name.as_str() != "quoted" {
        return String::new();
    }
    let spec = &replica.spec.template.first().spec;
    format!("the agent runs {:?} with {:?}", spec.command, spec.environment)
}

fn report(received: &mut Received, id: ReplicaId) -> Status {
    let replica = received.replicas[&id].clone();
    let routed = received
        .services
        .values()
        .flat_map(|service| &service.endpoints)
        .any(|endpoint| endpoint.replica == id);
    let running = matches!(replica.desired, Desired::Run | Desired::Drain);
    if !running && routed {
        received.stopped_while_routed.push(replica.name());
    }
    let observed = Observed {
        phase: if running { Phase::Running } else { Phase::Stopped },
        sequence: 1,
        ready: running,
        message: quote(&replica).into(),
        ..Observed::default()
    };
    Status::new(id, (replica.desired != Desired::Remove).then_some(&observed))
}
