//! [`Bridge`] implementation backed by the kernel, with a DNS forwarder for hosts whose DNS servers are unreachable
//! from containers.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use gantry_datapath::{Drift, LocalAttachment, LocalNetwork, LocalPort};
use gantry_env::System;
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ReplicaId};
use gantry_netplan::{Gateway, Zone};
use tokio::time::MissedTickBehavior;

use super::Bridge;
use crate::drivers::dns::DnsProcess;
use crate::host::blocking;
use crate::host::faults::{self, Attempts};
use crate::limits::{DATAPATH_CHECK_INTERVAL, DATAPATH_REPAIR_PAUSE, DATAPATH_RETRY, HOST_PORTS_POLL_INTERVAL};

/// The bridge network of standalone containers.
#[derive(Clone)]
pub(crate) struct LocalBridge {
    network: Arc<LocalNetwork>,
    forwarder: Arc<DnsProcess>,
}

impl LocalBridge {
    pub(crate) fn new(network: LocalNetwork, forwarder: Arc<DnsProcess>) -> Self {
        Self {
            network: Arc::new(network),
            forwarder,
        }
    }

    /// Starts forwarding the containers' DNS queries to the host's resolvers.
    async fn forward(&self, gateway: Gateway) -> Result<(), ApiError> {
        // Only serve clients in this subnet.
        let zone = Zone {
            pools: vec![gateway.subnet],
            ..Zone::default()
        };
        self.forwarder.serve(gateway.address, &zone).await
    }
}

#[async_trait]
impl Bridge for LocalBridge {
    fn adopt(&self, container: ReplicaId, address: Ipv4Addr, ports: Vec<LocalPort>) {
        self.network.adopt(container, address, ports);
    }

    async fn ready(&self, avoid: Vec<Ipv4Net>) -> Result<Gateway, ApiError> {
        let gateway = self.network.ensure(&avoid).await?;
        // The containers of a previous agent may use its forwarder.
        if self.forwarder.was_started()
            && let Err(error) = self.forward(gateway).await
        {
            tracing::warn!(%error, "failed to take over the DNS forwarder for containers");
        }
        Ok(gateway)
    }

    async fn link(&self) -> Option<(String, u32)> {
        self.network.link().await
    }

    async fn repair_drift(&self) {
        let mut retry = DATAPATH_RETRY;
        let mut full_checks = tokio::time::interval(DATAPATH_CHECK_INTERVAL.to_std());
        full_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let drift = tokio::select! {
                drift = self.network.wait_for_drift() => drift,
                _ = full_checks.tick() => Drift::ALL,
            };
            let attempts = Attempts::new("repair the standalone container network".to_string());
            while let Err(error) = self.network.repair(drift).await {
                attempts.failed(&ApiError::from(error));
                tokio::time::sleep(retry.next_delay(&System)).await;
            }
            drop(attempts);
            retry.reset();
            tokio::time::sleep(DATAPATH_REPAIR_PAUSE.to_std()).await;
        }
    }

    async fn attach(&self, container: ReplicaId, avoid: Vec<Ipv4Net>) -> Result<LocalAttachment, ApiError> {
        Ok(self.network.attach(container, &avoid).await?)
    }

    async fn serve_dns(&self, avoid: Vec<Ipv4Net>) -> Result<(), ApiError> {
        self.forward(self.network.ensure(&avoid).await?).await
    }

    async fn detach(&self, container: ReplicaId) -> Result<(), ApiError> {
        let network = Arc::clone(&self.network);
        Ok(blocking(move || network.detach(container)).await?)
    }

    async fn share(&self, container: ReplicaId, namespace: PathBuf) -> Result<(), ApiError> {
        Ok(self.network.share_namespace(container, &namespace).await?)
    }

    async fn leave(&self, container: ReplicaId) -> Result<(), ApiError> {
        Ok(self.network.disconnect(container).await?)
    }

    async fn publish(&self, ports: Vec<LocalPort>, avoid: Vec<Ipv4Net>) -> Result<(), ApiError> {
        Ok(self.network.publish(&ports, &avoid).await?)
    }

    async fn withdraw(&self, container: ReplicaId) -> Result<(), ApiError> {
        let ports = self.network.ports_of(container);
        Ok(self.network.unpublish(&ports).await?)
    }

    async fn monitor_host_ports(&self) {
        loop {
            let protected = self.network.protect_host_ports().await.map_err(ApiError::from);
            faults::record("protect the ports of host programs", &protected);
            tokio::time::sleep(HOST_PORTS_POLL_INTERVAL.to_std()).await;
        }
    }

    async fn attached(&self) -> Result<Vec<ReplicaId>, ApiError> {
        let network = Arc::clone(&self.network);
        Ok(blocking(move || network.list()).await?)
    }
}
