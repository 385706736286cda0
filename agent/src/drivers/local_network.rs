//! [`Bridge`] implementation backed by the kernel, with a DNS forwarder for hosts whose DNS servers are unreachable
//! from containers.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_datapath::{Drift, LocalAttachment, LocalNetwork, LocalPort};
use gantry_env::System;
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ReplicaId};
use gantry_netplan::{Gateway, Zone};
use tokio::time::MissedTickBehavior;

use super::Bridge;
use super::service_network::to_api_error;
use crate::drivers::dns::DnsProcess;
use crate::host::blocking;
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

impl Bridge for LocalBridge {
    fn adopt(&self, container: ReplicaId, address: Ipv4Addr, ports: Vec<LocalPort>) {
        self.network.adopt(container, address, ports);
    }

    fn ready(&self, avoid: Vec<Ipv4Net>) -> BoxFuture<'_, Result<Ipv4Addr, ApiError>> {
        async move {
            let gateway = self
                .network
                .ensure(&avoid)
                .await
                .map_err(|error| to_api_error(&error))?;
            // The containers of a previous agent may use its forwarder.
            if self.forwarder.was_started()
                && let Err(error) = self.forward(gateway).await
            {
                tracing::warn!(%error, "failed to take over the DNS forwarder for containers");
            }
            Ok(gateway.address)
        }
        .boxed()
    }

    fn repair_drift(&self) -> BoxFuture<'_, ()> {
        async move {
            let mut retry = DATAPATH_RETRY;
            let mut full_checks = tokio::time::interval(DATAPATH_CHECK_INTERVAL.to_std());
            full_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let drift = tokio::select! {
                    drift = self.network.wait_for_drift() => drift,
                    _ = full_checks.tick() => Drift::ALL,
                };
                while let Err(error) = self.network.repair(drift).await {
                    tracing::warn!(error = %to_api_error(&error), "failed to repair the standalone container network, retrying");
                    tokio::time::sleep(retry.next_delay(&System)).await;
                }
                retry.reset();
                tokio::time::sleep(DATAPATH_REPAIR_PAUSE.to_std()).await;
            }
        }
        .boxed()
    }

    fn attach(&self, container: ReplicaId, avoid: Vec<Ipv4Net>) -> BoxFuture<'_, Result<LocalAttachment, ApiError>> {
        async move {
            let attached = self.network.attach(container, &avoid).await;
            attached.map_err(|error| to_api_error(&error))
        }
        .boxed()
    }

    fn serve_dns(&self, avoid: Vec<Ipv4Net>) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let gateway = self
                .network
                .ensure(&avoid)
                .await
                .map_err(|error| to_api_error(&error))?;
            self.forward(gateway).await
        }
        .boxed()
    }

    fn detach(&self, container: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        let network = Arc::clone(&self.network);
        blocking(move || network.detach(container).map_err(|error| to_api_error(&error))).boxed()
    }

    fn share(&self, container: ReplicaId, namespace: PathBuf) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let shared = self.network.share_namespace(container, &namespace).await;
            shared.map_err(|error| to_api_error(&error))
        }
        .boxed()
    }

    fn leave(&self, container: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            self.network
                .disconnect(container)
                .await
                .map_err(|error| to_api_error(&error))
        }
        .boxed()
    }

    fn publish(&self, ports: Vec<LocalPort>, avoid: Vec<Ipv4Net>) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let published = self.network.publish(&ports, &avoid).await;
            published.map_err(|error| to_api_error(&error))
        }
        .boxed()
    }

    fn withdraw(&self, container: ReplicaId) -> BoxFuture<'_, Result<(), ApiError>> {
        async move {
            let ports = self.network.ports_of(container);
            self.network
                .unpublish(&ports)
                .await
                .map_err(|error| to_api_error(&error))
        }
        .boxed()
    }

    fn monitor_host_ports(&self) -> BoxFuture<'_, ()> {
        async move {
            loop {
                if let Err(error) = self.network.protect_host_ports().await {
                    tracing::warn!(error = %to_api_error(&error), "failed to protect the ports of host programs");
                }
                tokio::time::sleep(HOST_PORTS_POLL_INTERVAL.to_std()).await;
            }
        }
        .boxed()
    }

    fn attached(&self) -> BoxFuture<'_, Result<Vec<ReplicaId>, ApiError>> {
        let network = Arc::clone(&self.network);
        blocking(move || network.list().map_err(|error| to_api_error(&error))).boxed()
    }
}
