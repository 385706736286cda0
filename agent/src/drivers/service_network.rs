//! [`Network`] implementation backed by the kernel datapath and the DNS process.
//!
//! **Invariant:** a plan counts as applied, and its replicas are attached, only once its names are served.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use gantry_datapath::{
    Connections, Drift, ListeningPorts, MulticastUse, NetworkProblems, NodeDatapath, Report, TunnelStatus,
};
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ReplicaId};
use gantry_netplan::Plan;
use tokio::sync::watch;

use super::Network;
use crate::drivers::dns::DnsProcess;
use crate::host::blocking;
use crate::limits::NAMES_SERVED_TIMEOUT;

/// This node's part of the cluster network.
pub(crate) struct ServiceNetwork {
    datapath: Arc<NodeDatapath>,
    dns: Arc<DnsProcess>,
    served: watch::Sender<ServedNames>,
}

/// What the DNS process serves.
#[derive(Default)]
struct ServedNames {
    /// The latest plan whose names are served.
    plan: Option<Arc<Plan>>,
    /// Whether that plan is from a saved set, which may lack the newest replicas.
    is_saved: bool,
    /// Why a later plan is not served.
    error: Option<ApiError>,
}

impl ServedNames {
    fn record(&mut self, plan: &Arc<Plan>, result: &Result<(), ApiError>) {
        self.is_saved = false;
        self.error = result.clone().err();
        if result.is_ok() {
            self.plan = Some(Arc::clone(plan));
        }
    }
}

impl ServiceNetwork {
    pub(crate) fn new(datapath: NodeDatapath, dns: Arc<DnsProcess>) -> Self {
        Self {
            datapath: Arc::new(datapath),
            dns,
            served: watch::Sender::new(ServedNames::default()),
        }
    }

    /// Starts or updates the DNS server. Must run after the datapath is applied, because it binds the gateway address.
    async fn serve_dns(&self, plan: &Arc<Plan>) -> Result<(), ApiError> {
        let result = self.dns.serve(plan.gateway.address, &plan.zone).await;
        self.served.send_modify(|served| served.record(plan, &result));
        result
    }

    /// Like `serve_dns` for the plan of a saved set.
    async fn resume_dns(&self, plan: &Arc<Plan>) -> Result<(), ApiError> {
        let result = self.dns.resume(plan.gateway.address, &plan.zone).await;
        self.served.send_modify(|served| {
            served.record(plan, &result);
            served.is_saved = true;
        });
        result
    }

    /// Waits until the DNS server has a plan that knows a container. Otherwise its first lookups would miss its services and its own servers.
    async fn wait_for_names(&self, is_current: &(dyn Fn(&Plan) -> bool + Sync)) -> Result<(), ApiError> {
        let mut receiver = self.served.subscribe();
        let has_replica = |served: &ServedNames| served.plan.as_deref().is_some_and(is_current);
        let wait = async { receiver.wait_for(has_replica).await.is_ok() };
        if tokio::time::timeout(NAMES_SERVED_TIMEOUT.to_std(), wait).await.is_ok() {
            return Ok(());
        }
        let served = self.served.borrow();
        match &served.error {
            Some(error) => Err(error.clone()),
            // No newer plan will come without a server, and the previous agent's process may know the replica.
            None if served.is_saved => Ok(()),
            None => {
                let reason = "the node's rules and names do not include the container yet";
                let error = ApiError::unavailable("node network", reason);
                Err(error.hint("see the agent's log for why the network is not applied"))
            }
        }
    }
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

#[async_trait]
impl Network for ServiceNetwork {
    async fn apply(&self, plan: Arc<Plan>) -> Result<(), ApiError> {
        log(&self.datapath.apply(&plan).await?);
        self.serve_dns(&plan).await
    }

    async fn wait_for_drift(&self) -> Drift {
        self.datapath.wait_for_drift().await
    }

    async fn wait_for_silent_peers(&self, known: &BTreeSet<Ipv4Net>) -> BTreeSet<Ipv4Net> {
        self.datapath.wait_for_silent_peers(known).await
    }

    async fn repair(&self, plan: Arc<Plan>, drift: Drift) -> Result<(), ApiError> {
        log(&self.datapath.repair(&plan, drift).await?);
        self.serve_dns(&plan).await
    }

    async fn resume(&self, plan: Arc<Plan>, drift: Drift) -> Result<(), ApiError> {
        log(&self.datapath.resume(&plan, drift).await?);
        self.resume_dns(&plan).await
    }

    fn settled(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.datapath.settled())
    }

    async fn has_recent_clients(&self, address: Ipv4Addr) -> bool {
        self.datapath.has_recent_clients(address).await.unwrap_or(true)
    }

    fn tunnels(&self) -> TunnelStatus {
        self.datapath.tunnels()
    }

    async fn routed_networks(&self) -> Result<Vec<Ipv4Net>, ApiError> {
        Ok(self.datapath.routed_networks().await?)
    }

    fn problems(&self) -> NetworkProblems {
        self.datapath.problems()
    }

    fn prober(&self) -> Option<Arc<gantry_datapath::Prober>> {
        Some(self.datapath.prober())
    }

    fn floating_announcer(&self) -> Option<gantry_datapath::FloatingAnnouncer> {
        Some(self.datapath.floating_announcer())
    }

    fn dns_error(&self) -> Option<ApiError> {
        self.served.borrow().error.clone()
    }

    async fn connections(&self, replica: ReplicaId) -> Result<Option<Connections>, ApiError> {
        Ok(self.datapath.connections(replica).await?)
    }

    async fn listening(&self, replica: ReplicaId) -> Result<Option<ListeningPorts>, ApiError> {
        Ok(self.datapath.listening(replica).await?)
    }

    async fn multicast_use(&self, replica: ReplicaId) -> Result<MulticastUse, ApiError> {
        Ok(self.datapath.multicast_use(replica).await?)
    }

    async fn attach(&self, replica: ReplicaId, address: Ipv4Addr) -> Result<PathBuf, ApiError> {
        self.wait_for_names(&|plan: &Plan| plan.replicas.get(&replica) == Some(&address))
            .await?;
        // The replica was placed at the moment in which the node got a larger subnet.
        let subnet = self.served.borrow().plan.as_ref().map(|plan| plan.gateway.subnet);
        if let Some(subnet) = subnet.filter(|subnet| !subnet.contains(address)) {
            let reason = format!("address {address} is outside the node's subnet {subnet}");
            return Err(ApiError::conflict("node network", reason).hint("restart the service to replace this replica"));
        }
        Ok(self.datapath.attach(replica, address).await?)
    }

    async fn wait_for_membership(&self, address: Ipv4Addr, network: &str, is_member: bool) -> Result<(), ApiError> {
        let is_current = |plan: &Plan| {
            let client = plan.zone.clients.get(&address);
            client.is_some_and(|client| client.networks.contains(network)) == is_member
        };
        self.wait_for_names(&is_current).await
    }

    async fn detach(&self, replica: ReplicaId) -> Result<(), ApiError> {
        Ok(self.datapath.detach(replica).await?)
    }

    async fn share(&self, replica: ReplicaId, namespace: PathBuf) -> Result<(), ApiError> {
        Ok(self.datapath.share_namespace(replica, &namespace).await?)
    }

    async fn leave(&self, replica: ReplicaId) -> Result<(), ApiError> {
        Ok(self.datapath.disconnect(replica).await?)
    }

    async fn attached(&self) -> Result<Vec<ReplicaId>, ApiError> {
        let datapath = Arc::clone(&self.datapath);
        Ok(blocking(move || datapath.list()).await?)
    }
}
