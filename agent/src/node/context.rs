//! State shared by all tasks of an agent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use gantry_model::ReplicaId;
use gantry_model::version::VersionRange;
use gantry_model::volume_move::MoveAssignment;
use tokio::sync::{broadcast, watch};

use crate::csi::CsiVolumes;
use crate::data_dir::Disk;
use crate::drivers::Drivers;
use crate::drivers::volumes::gate::MoveGate;
use crate::host::blocking;
use crate::host::clock::Clock;
use crate::kubelet_dirs::KubeletDirs;
use crate::node::cluster_view::ClusterView;
use crate::node::demand::{DemandMeter, Occasion};
use crate::node::docker_sockets::DockerSockets;
use crate::node::ingress::NodeIngress;
use crate::node::lease::Lease;
use crate::node::one_off::OneOffs;
use crate::node::outbox::StatusOutbox;
use crate::node::pod_tokens::PodTokens;
use crate::node::report::NodeDynamicInfo;
use crate::node::shutdown::NodeShutdown;

/// The agent's shared state and dependencies.
pub struct Shared {
    /// The host drivers.
    pub drivers: Drivers,
    /// Status reports waiting to be sent.
    pub outbox: StatusOutbox,
    /// Persistent state.
    pub disk: Disk,
    /// Where other programs look for a kubelet's files.
    pub kubelet_dirs: KubeletDirs,
    /// The agent's clock.
    pub clock: Clock,
    /// The parts of the assignment set that replicas need in addition to their own assignment.
    pub cluster_view: ArcSwap<ClusterView>,
    /// The HTTP ingress.
    pub ingress: NodeIngress,
    /// The connections to the virtual IPs and published ports of the frontends that have a demand policy.
    pub connection_demand: gantry_datapath::ConnectionDemand,
    /// The trials that this node observes.
    pub trials: super::trials::NodeTrials,
    /// The demand that has not been reported yet.
    pub demand: DemandMeter,
    /// The lease that exclusive replicas run under.
    pub lease: Lease,
    /// Node information that is sent to the leader whenever it changes.
    pub dynamic_info: watch::Sender<NodeDynamicInfo>,
    /// The replicas that the node evicts, each with its status message.
    pub evictions: watch::Sender<BTreeMap<ReplicaId, String>>,
    /// The shutdown of the machine.
    pub node_shutdown: NodeShutdown,
    /// What users ask of the containers of replicas, such as a restart in place.
    pub requests: broadcast::Sender<(ReplicaId, gantry_lifecycle::Event)>,
    /// Whether a leader has sent a set. Notifies whenever a config, a secret or the assignment of a pod changes in `cluster_view`.
    pub pod_data: watch::Sender<bool>,
    /// The service account tokens of the pods.
    pub pod_tokens: PodTokens,
    /// The Docker sockets of the replicas.
    pub docker_sockets: DockerSockets,
    /// The moves from and to this node; `None` until a leader has sent a set.
    pub volume_moves: watch::Sender<Option<Vec<MoveAssignment>>>,
    /// The volume names that moves have reserved.
    pub volume_gate: MoveGate,
    /// The CSI drivers and their volumes.
    pub csi: CsiVolumes,
    /// The one-off commands that start with a client attached.
    pub one_offs: OneOffs,
    /// Whether a session with the leader is open.
    pub has_session: AtomicBool,
    /// The address of the server that accepted the latest session.
    pub session_server: watch::Sender<Option<std::net::SocketAddr>>,
    /// The standalone containers; set once the engine is open.
    pub standalone: std::sync::OnceLock<std::sync::Weak<dyn crate::drivers::StandaloneContainers>>,
    /// The cluster versions that the agent supports.
    pub versions: VersionRange,
}

impl Shared {
    /// Takes what the ingress and the data path have counted, and queues the samples that are due.
    pub(crate) async fn report_demand(&self, occasion: Occasion) {
        let (requests, mut connections) = tokio::join!(self.ingress.take_demand(), self.connection_demand.take());
        let mut requests = requests.unwrap_or_else(|| self.demand.assume_in_use());
        if self.cluster_view.load().is_excluded_from_ingress() {
            // The leader ignores the requests of this node, but those that still drain must wake their services.
            for (frontend, flow) in std::mem::take(&mut requests) {
                let total = connections.entry(frontend).or_default();
                total.active = total.active.saturating_add(flow.active);
                total.waiting = total.waiting.saturating_add(flow.waiting);
            }
        }
        let samples = self.demand.record(&requests, &connections, occasion, self.clock.now());
        self.outbox.add_demand(samples);
    }

    /// Runs an operation on the data directory in the blocking thread pool.
    pub(crate) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        operation: impl FnOnce(&Disk) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(self);
        blocking(move || operation(&shared.disk)).await
    }
}
