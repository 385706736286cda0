//! The network namespaces of a node's replicas, and their links to it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_netplan::{Plan, ReplicaInterface, mapped_ipv6};
use tokio::time::timeout;

use super::{LinkSettings, NodeDatapath};
use crate::endpoint::{self, Endpoint, HostEntries};
use crate::{Connections, ListeningPorts, NetworkError, namespace, node, sockets};

/// How long to wait for a plan that includes a new replica. It normally follows the assignment within milliseconds, but
/// may never arrive without a server.
const PLAN_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeDatapath {
    /// Creates the replica's network namespace with its address and returns the namespace file. An existing namespace
    /// is kept and anything missing is added. Briefly waits for a plan that includes the replica, so that its first
    /// packet is not dropped.
    ///
    /// # Errors
    /// Fails before the first [`apply`](Self::apply), or if the kernel rejects a change. A retry resumes where this
    /// call stopped.
    pub async fn attach(&self, replica: ReplicaId, address: Ipv4Addr) -> Result<PathBuf, NetworkError> {
        let planned = timeout(PLAN_WAIT_TIMEOUT, self.wait_until_planned(replica, address)).await;
        let link_settings = self.link_settings.load_full().ok_or(NetworkError::NotApplied)?;
        let path = self.names.namespace(replica);
        let interface = match planned {
            Ok(Some(interface)) => interface,
            // A guess must not replace the addresses that a previous agent has set.
            _ if namespace::exists(&path) => return Ok(path),
            _ => {
                tracing::warn!(%replica, "attaching replica before the rules that allow its traffic are applied");
                self.unplanned.lock().await.insert(replica);
                ReplicaInterface::plain(address)
            }
        };
        let _shared = self.replicas.read().await;
        self.attach_at(&link_settings, replica, &interface).await
    }

    /// Waits until the rules include the replica, whose packets are dropped until then, and returns its interface.
    async fn wait_until_planned(&self, replica: ReplicaId, address: Ipv4Addr) -> Option<ReplicaInterface> {
        let has_replica = |plan: &Arc<Plan>| plan.replicas.get(&replica) == Some(&address);
        let mut plans = self.last_plan.subscribe();
        let plan = plans
            .wait_for(|plan| plan.as_ref().is_some_and(has_replica))
            .await
            .ok()?;
        plan.as_ref()?.interface(replica)
    }

    async fn attach_at(
        &self,
        link_settings: &LinkSettings,
        replica: ReplicaId,
        interface: &ReplicaInterface,
    ) -> Result<PathBuf, NetworkError> {
        let path = self.names.namespace(replica);
        let endpoint = Endpoint {
            name: &self.names.replica_link(replica),
            interface,
            gateway: link_settings.gateway,
            mtu: link_settings.mtu,
            pools: &link_settings.pools,
        };
        let inside = self.spare_namespaces.open_or_take(&path).await?;
        endpoint::attach_namespace(&self.links, &inside, &endpoint).await?;
        Ok(path)
    }

    /// Releases the replica's namespace, if any. Its links disappear once the last process in the namespace has exited.
    ///
    /// # Errors
    /// Fails if the namespace cannot be unmounted.
    pub async fn detach(&self, replica: ReplicaId) -> Result<(), NetworkError> {
        self.unplanned.lock().await.remove(&replica);
        let _shared = self.replicas.read().await;
        // Deleting the link by name takes the kernel 30 ms, whereas destroying the namespace blocks no caller.
        let path = self.names.namespace(replica);
        let released = tokio::task::spawn_blocking(move || namespace::release(&path)).await;
        released.unwrap_or(Ok(()))
    }

    /// Makes the replica use the existing `namespace`, which is already on another network. Call this before attaching.
    ///
    /// # Errors
    /// Fails if the file cannot be mounted or a stale link cannot be removed.
    pub async fn share_namespace(&self, replica: ReplicaId, namespace: &Path) -> Result<(), NetworkError> {
        let _shared = self.replicas.read().await;
        endpoint::share_namespace(&self.links, &self.names, replica, namespace).await
    }

    /// Disconnects a replica from this network while its namespace stays in use. Does nothing if the replica is not
    /// attached.
    ///
    /// # Errors
    /// Fails if the namespace cannot be unmounted or the link cannot be removed.
    pub async fn disconnect(&self, replica: ReplicaId) -> Result<(), NetworkError> {
        let _shared = self.replicas.read().await;
        node::disconnect(&self.links, &self.names, replica).await
    }

    /// Returns the replica's inbound connections, or `None` if it has no namespace on this node.
    ///
    /// # Errors
    /// Fails if the kernel query fails.
    pub async fn connections(&self, replica: ReplicaId) -> Result<Option<Connections>, NetworkError> {
        sockets::connections(&self.names.namespace(replica)).await
    }

    /// Returns the replica's listening TCP ports, or `None` if it has no namespace on this node.
    ///
    /// # Errors
    /// Fails if the kernel query fails.
    pub async fn listening(&self, replica: ReplicaId) -> Result<Option<ListeningPorts>, NetworkError> {
        sockets::listening(&self.names.namespace(replica)).await
    }

    /// Lists the replicas that have a namespace on this node, including stale ones.
    ///
    /// # Errors
    /// Fails if the run directory cannot be read.
    pub fn list(&self) -> Result<Vec<ReplicaId>, NetworkError> {
        self.names.replicas()
    }

    /// Reattaches the replicas whose link, route or neighbor entry is missing, and describes them.
    pub(super) async fn repair_replica_links(&self, plan: &Plan) -> Result<Vec<String>, NetworkError> {
        let link_settings = self.link_settings.load_full().ok_or(NetworkError::NotApplied)?;
        let entries = HostEntries::read(&self.links).await?;
        let ipv6_routes = match plan.replicas_ipv6.is_empty() {
            true => BTreeMap::new(),
            false => self.links.ipv6_host_routes().await?,
        };
        let mut restored = Vec::new();
        for replica in self.names.replicas()? {
            let Some(interface) = plan.interface(replica) else {
                continue;
            };
            let link = entries.link_to(&self.names.replica_link(replica), interface.address);
            let ipv6_link = ipv6_routes.get(&mapped_ipv6(interface.address));
            let is_connected = link.is_some() && (!interface.ipv6 || ipv6_link == link.as_ref());
            if !is_connected && namespace::exists(&self.names.namespace(replica)) {
                self.attach_at(&link_settings, replica, &interface).await?;
                restored.push(format!("link of replica {replica}"));
            }
        }
        Ok(restored)
    }

    /// Gives IPv6 to the running replicas whose service has joined a network that has it, and routes to new pools to the containers that
    /// have a second link.
    pub(super) async fn reconfigure_replicas(&self, before: &Plan, plan: &Plan) -> Result<(), NetworkError> {
        let has_other_pools = before.replica_pools != plan.replica_pools || before.service_pools != plan.service_pools;
        if !has_other_pools && plan.replicas_ipv6.is_subset(&before.replicas_ipv6) {
            return Ok(());
        }
        for replica in plan.replicas.keys() {
            let ipv6 = plan.replicas_ipv6.contains(replica);
            let is_outdated = has_other_pools || (ipv6 && !before.replicas_ipv6.contains(replica));
            if !is_outdated || !before.replicas.contains_key(replica) {
                continue;
            }
            let link_settings = self.link_settings.load_full().ok_or(NetworkError::NotApplied)?;
            let _exclusive = self.replicas.write().await;
            if let Some(interface) = plan.interface(*replica)
                && namespace::exists(&self.names.namespace(*replica))
            {
                self.attach_at(&link_settings, *replica, &interface).await?;
            }
        }
        Ok(())
    }

    /// Gives their interfaces to the replicas that were attached before a plan had them.
    pub(super) async fn complete_unplanned(&self, plan: &Plan) -> Result<(), NetworkError> {
        let unplanned = self.unplanned.lock().await.clone();
        for replica in unplanned {
            let Some(interface) = plan.interface(replica) else {
                continue;
            };
            let link_settings = self.link_settings.load_full().ok_or(NetworkError::NotApplied)?;
            let _exclusive = self.replicas.write().await;
            if namespace::exists(&self.names.namespace(replica)) {
                self.attach_at(&link_settings, replica, &interface).await?;
                self.unplanned.lock().await.remove(&replica);
            }
        }
        Ok(())
    }
}
