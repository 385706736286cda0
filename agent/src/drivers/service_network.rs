//! [`Network`] implementation backed by the kernel datapath and the embedded DNS server.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_datapath::{
    Connections, DnsServer, DnsSocketHolder, Drift, ListeningPorts, NetworkError, NetworkProblems, NodeDatapath,
    Report, TunnelStatus, Upstreams,
};
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_netplan::{Plan, Zone};
use gantry_rpc::task;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{Network, blocking};

/// The DNS port (RFC 1035, 4.2).
const DNS_PORT: u16 = 53;

/// This node's part of the cluster network.
pub(crate) struct ServiceNetwork {
    datapath: Arc<NodeDatapath>,
    zone: Arc<ArcSwap<Zone>>,
    dns_server: Mutex<Option<DnsTask>>,
    socket_holder: DnsSocketHolder,
    shutdown: CancellationToken,
}

struct DnsTask {
    address: Ipv4Addr,
    task: JoinHandle<()>,
}

impl Drop for DnsTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ServiceNetwork {
    /// Creates the driver. Its DNS server stops at shutdown, and `socket_holder` keeps the sockets open until the next
    /// one starts.
    pub(crate) fn new(datapath: NodeDatapath, socket_holder: DnsSocketHolder, shutdown: CancellationToken) -> Self {
        Self {
            datapath: Arc::new(datapath),
            zone: Arc::default(),
            dns_server: Mutex::default(),
            socket_holder,
            shutdown,
        }
    }

    /// Starts or updates the DNS server. Must run after the datapath is applied, because it binds the gateway address.
    async fn serve_dns(&self, plan: &Plan) -> Result<(), ApiError> {
        self.zone.store(Arc::new(plan.zone.clone()));
        let address = plan.gateway.address;
        let mut dns_server = self.dns_server.lock().await;
        let is_running = dns_server
            .as_ref()
            .is_some_and(|server| server.address == address && !server.task.is_finished());
        if is_running {
            return Ok(());
        }
        *dns_server = None;
        let listen = SocketAddr::from((address, DNS_PORT));
        let zone = Arc::clone(&self.zone);
        let server = DnsServer::bind_persistent(&self.socket_holder, listen, zone, Upstreams::default())
            .await
            .map_err(|error| problem(&error))?;
        let shutdown = self.shutdown.clone();
        let task = task::spawn(async move { server.run(shutdown.cancelled()).await });
        *dns_server = Some(DnsTask { address, task });
        Ok(())
    }
}

pub(crate) fn problem(error: &NetworkError) -> ApiError {
    let mut reason = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(inner) = source {
        reason.push_str(&format!(": {inner}"));
        source = inner.source();
    }
    ApiError::new(ErrorCode::Unavailable, "node network", reason)
}

fn log(report: &Report) {
    if !report.changed {
        return;
    }
    for warning in &report.warnings {
        tracing::warn!(%warning, "network configuration was only partially applied");
    }
    for (subnet, address) in &report.unreachable {
        tracing::warn!(%subnet, %address, "peer node shares no network with this node; its replicas are unreachable");
    }
}

impl Network for ServiceNetwork {
    fn apply(&self, plan: Arc<Plan>) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let report = self.datapath.apply(&plan).await.map_err(|error| problem(&error))?;
            log(&report);
            self.serve_dns(&plan).await
        }
        .boxed()
    }

    fn wait_for_drift(&self) -> BoxFuture<'_, Drift> {
        self.datapath.wait_for_drift().boxed()
    }

    fn repair(&self, plan: Arc<Plan>, drift: Drift) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let repaired = self.datapath.repair(&plan, drift).await;
            log(&repaired.map_err(|error| problem(&error))?);
            self.serve_dns(&plan).await
        }
        .boxed()
    }

    fn resume(&self, plan: Arc<Plan>, drift: Drift) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let report = self
                .datapath
                .resume(&plan, drift)
                .await
                .map_err(|error| problem(&error))?;
            log(&report);
            self.serve_dns(&plan).await
        }
        .boxed()
    }

    fn tunnels(&self) -> TunnelStatus {
        self.datapath.tunnels()
    }

    fn routed_networks(&self) -> BoxFuture<'_, Result<Vec<Ipv4Net>, ApiError>> {
        let networks = self.datapath.routed_networks();
        networks
            .map(|networks| networks.map_err(|error| problem(&error)))
            .boxed()
    }

    fn problems(&self) -> NetworkProblems {
        self.datapath.problems()
    }

    fn connections(&self, replica: ReplicaId) -> BoxFuture<'_, Result<Option<Connections>, ApiError>> {
        let counted = self.datapath.connections(replica);
        counted.map(|counted| counted.map_err(|error| problem(&error))).boxed()
    }

    fn listening(&self, replica: ReplicaId) -> BoxFuture<'_, Result<Option<ListeningPorts>, ApiError>> {
        let ports = self.datapath.listening(replica);
        ports.map(|ports| ports.map_err(|error| problem(&error))).boxed()
    }

    fn attach(&self, replica: ReplicaId, address: Ipv4Addr) -> BoxFuture<'_, Result<PathBuf, ApiError>> {
        async move {
            self.datapath
                .attach(replica, address)
                .await
                .map_err(|error| problem(&error))
        }
        .boxed()
    }

    fn detach(&self, replica: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        let detached = self.datapath.detach(replica);
        detached
            .map(|detached| detached.map_err(|error| problem(&error)))
            .boxed()
    }

    fn share(&self, replica: ReplicaId, namespace: PathBuf) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let shared = self.datapath.share_namespace(replica, &namespace).await;
            shared.map_err(|error| problem(&error))
        }
        .boxed()
    }

    fn leave(&self, replica: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        async move { self.datapath.disconnect(replica).await.map_err(|error| problem(&error)) }.boxed()
    }

    fn attached(&self) -> BoxFuture<'_, Result<Vec<ReplicaId>, ApiError>> {
        let datapath = Arc::clone(&self.datapath);
        blocking(move || datapath.list().map_err(|error| problem(&error))).boxed()
    }
}
