//! Runs the agent's core against fake drivers, with or without a server.

use std::path::Path;
use std::sync::Arc;

use gantry_env::System;
use gantry_model::assignment::{Assignment, AssignmentKey, ReplicaAssignment};
use gantry_model::object::{NodeFacts, Role};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{DurationMs, NodeId, ReplicaId};
use gantry_proto::api;
use gantry_rpc::{Channels, Credentials, ServerPool};
use gantry_runtime::since_boot_ms;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::data_dir::Disk;
use crate::host::clock::Clock;
use crate::limits::INCOMING_QUEUE_CAPACITY;
use crate::network::applier::{Datapath, DesiredNetwork, SetNumber};
use crate::node::context::Shared;
use crate::node::lease::Lease;
use crate::node::outbox::{StatusOutbox, StatusUpdate};
use crate::replica::supervisor::{self, Ack, Incoming, Supervisor};
use crate::session::{self, NodeInfo, Session};
use crate::testing::machine::FakeHost;
use crate::testing::server::Cluster;
use crate::testing::{node, replica, until};
use gantry_lifecycle::Update;

/// The disk and fake drivers, which outlive agents.
pub(super) struct Fixture {
    data: TempDir,
    run: TempDir,
    pub(super) machine: FakeHost,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self {
            data: tempfile::tempdir().expect("a temp dir"),
            run: tempfile::tempdir().expect("a temp dir"),
            machine: FakeHost::new(),
        }
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.data.path()
    }

    /// Simulates a reboot by removing all volatile state.
    pub(super) fn reboot(&self) {
        let dir = std::fs::read_dir(self.run.path()).expect("readable");
        for entry in dir.map(|entry| entry.expect("an entry").path()) {
            std::fs::remove_file(&entry).expect("these are files");
        }
        let mut state = self.machine.state();
        state.containers.clear();
        state.attached.clear();
    }

    pub(super) fn shared(&self) -> Arc<Shared> {
        Arc::new(Shared {
            kubelet_dirs: crate::kubelet_dirs::KubeletDirs::private(self.data.path()),
            drivers: self.machine.drivers(),
            outbox: StatusOutbox::default(),
            disk: Disk::open(self.data.path(), self.run.path(), Default::default())
                .expect("the previous agent has exited"),
            clock: Clock::new(Arc::new(System)),
            cluster_view: Default::default(),
            ingress: Default::default(),
            connection_demand: Default::default(),
            trials: Default::default(),
            lease: Lease::open(self.run.path()),
            dynamic_info: Default::default(),
            evictions: Default::default(),
            node_shutdown: Default::default(),
            one_offs: Default::default(),
            demand: Default::default(),
            requests: tokio::sync::broadcast::Sender::new(crate::limits::REPLICA_REQUESTS_MAX),
            pod_data: Default::default(),
            pod_tokens: Default::default(),
            docker_sockets: Default::default(),
            volume_moves: Default::default(),
            volume_gate: Default::default(),
            csi: Default::default(),
            has_session: Default::default(),
            session_server: Default::default(),
            standalone: Default::default(),
            versions: Default::default(),
        })
    }

    /// Starts the core and the datapath, without a session.
    pub(super) fn start(&self) -> Agent {
        self.start_with(self.shared())
    }

    fn start_with(&self, shared: Arc<Shared>) -> Agent {
        let (incoming, from_session) = mpsc::channel(INCOMING_QUEUE_CAPACITY);
        let (acks, to_session) = watch::channel(Ack::default());
        let (desired, to_datapath) = watch::channel(DesiredNetwork::default());
        let (applied, from_datapath) = watch::channel(SetNumber::default());
        let shutdown = CancellationToken::new();
        let channels = supervisor::Channels {
            incoming: from_session,
            acks,
            desired,
            applied: from_datapath,
        };
        let saved = shared.disk.load_set();
        let records = shared.disk.records().expect("readable");
        let core = Supervisor::new(Arc::clone(&shared), channels, saved, records, shutdown.clone());
        let core = tokio::spawn(async move { core.run().await.expect("no worker crashes") });
        let datapath = tokio::spawn(Datapath::new(Arc::clone(&shared), to_datapath, applied).run());
        Agent {
            shared,
            incoming,
            acks: to_session,
            shutdown,
            stopped: CancellationToken::new(),
            tasks: vec![core, datapath],
            epoch: 0,
            number: 0,
        }
    }

    /// Starts the core, the datapath, and a session with the servers.
    pub(super) fn start_in(&self, cluster: &Cluster, servers: Vec<String>) -> Agent {
        let shared = self.shared();
        let mut agent = self.start_with(Arc::clone(&shared));
        let identity = cluster.identity(Role::Agent, &NodeId(1).to_string());
        let credentials = Credentials::new(identity).expect("usable");
        let servers = ServerPool::with_channels(servers, Channels::new(credentials));
        let node_info = NodeInfo {
            name: "alpha".into(),
            address: "127.0.0.1:1".into(),
            facts: NodeFacts::default(),
        };
        let image = api::ImageInfo {
            digest: "sha256:0".into(),
            ..api::ImageInfo::default()
        };
        let (inventory, to_session) = watch::channel(Arc::new(vec![image]));
        let channels = session::SessionChannels {
            incoming: agent.incoming.clone(),
            acks: agent.acks.clone(),
            inventory: to_session,
        };
        let session = Session::new(shared, servers, node_info, channels, agent.shutdown.clone());
        let stopped = agent.stopped.clone();
        agent.tasks.push(tokio::spawn(async move {
            session.await.run(stopped).await;
            drop(inventory);
        }));
        agent
    }
}

/// One run of an agent.
pub(super) struct Agent {
    pub(super) shared: Arc<Shared>,
    incoming: mpsc::Sender<Incoming>,
    pub(super) acks: watch::Receiver<Ack>,
    shutdown: CancellationToken,
    stopped: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
    epoch: u64,
    pub(super) number: u64,
}

impl Agent {
    pub(super) async fn begin_session(&mut self) {
        self.begin_session_with(false).await;
    }

    pub(super) async fn begin_recovered_session(&mut self) {
        self.begin_session_with(true).await;
    }

    async fn begin_session_with(&mut self, is_recovered: bool) {
        self.epoch += 1;
        self.number = 0;
        self.shared.lease.begin(since_boot_ms(), DurationMs::secs(60));
        let (held, _) = oneshot::channel();
        let epoch = self.epoch;
        for event in [
            Incoming::SessionOpening { held },
            Incoming::SessionStarted { epoch, is_recovered },
        ] {
            self.incoming.send(event).await.expect("the core runs");
        }
    }

    pub(super) async fn send_full(&mut self, items: Vec<Assignment>) {
        self.number += 1;
        let update = Update {
            applies_to: 0,
            results_in: self.number,
            put: std::iter::once(Assignment::Node(node())).chain(items).collect(),
            ..Update::default()
        };
        self.update(update).await;
    }

    pub(super) async fn send_delta(&mut self, put: Vec<Assignment>, remove: Vec<AssignmentKey>) {
        let applies_to = self.number;
        self.number += 1;
        let update = Update {
            applies_to,
            results_in: self.number,
            put,
            remove,
            ..Update::default()
        };
        self.update(update).await;
    }

    pub(super) async fn update(&mut self, update: Update) {
        let epoch = self.epoch;
        let assignments = Incoming::Assignments { epoch, update };
        self.incoming.send(assignments).await.expect("the core runs");
    }

    pub(super) fn acknowledged(&self) -> u64 {
        let applied = self.acks.borrow().applied;
        if applied.epoch == self.epoch { applied.number } else { 0 }
    }

    pub(super) async fn until_acknowledged(&self) {
        until("an acknowledgement of the last set", || {
            self.acknowledged() == self.number
        })
        .await;
    }

    pub(super) async fn until_phase(&self, id: u64, phase: Phase) {
        let what = format!("replica {id} is {phase}");
        until(&what, || self.shared.outbox.phase(ReplicaId(id)) == Some(phase)).await;
    }

    /// Returns the last report of a replica, or the initial status if there is none yet.
    pub(super) fn observed(&self, id: u64) -> Observed {
        self.shared.outbox.resend_all();
        let update = self
            .shared
            .outbox
            .take(usize::MAX)
            .into_iter()
            .find_map(|update| match update {
                StatusUpdate::Observed(of, observed) if of == ReplicaId(id) => Some(observed),
                StatusUpdate::Observed(..) | StatusUpdate::Removed(_) => None,
            });
        update.unwrap_or_default()
    }

    /// Begins to stop the agent, as if a task took until [`Self::stop`] to end.
    pub(super) fn begin_stop(&self) {
        self.shutdown.cancel();
    }

    /// Stops the agent as a service manager would, and waits until it releases the disk.
    pub(super) async fn stop(self) {
        self.shutdown.cancel();
        self.stopped.cancel();
        for task in self.tasks {
            task.await.expect("no task crashes");
        }
        drop(self.incoming);
        until("the disk is released", || Arc::strong_count(&self.shared) == 1).await;
    }
}

pub(super) fn item(slot: u32) -> Assignment {
    Assignment::Replica(replica(slot))
}

pub(super) fn wanted(slot: u32, desired: Desired) -> Assignment {
    Assignment::Replica(ReplicaAssignment {
        desired,
        ..replica(slot)
    })
}
