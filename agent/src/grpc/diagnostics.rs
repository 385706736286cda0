//! Measures this node for `gantry doctor`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use gantry_env::{Env, System};
use gantry_model::system_ports::pod_address;
use gantry_model::{Encryption, NodeId};
use gantry_netplan::PeerTransport;
use gantry_proto::api::degraded_path::Transport;
use gantry_proto::api::{DegradedPath, FailedConnection, MemberReport};
use gantry_rpc::{Channels, Credentials, Remote, ServerPool};

use crate::network::probes::NetworkProbes;
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;
use crate::node::health;

/// How many other agents an agent connects to. Each takes its successors in the order of IDs, so every agent is also a target.
const PEERS_PROBED_MAX: usize = 4;

/// Maximum number of paths in a report.
const PATHS_MAX: usize = 64;

/// What a report needs in addition to [`Shared`].
#[derive(Clone)]
pub(crate) struct Diagnostics {
    pub(crate) node: NodeId,
    pub(crate) credentials: Credentials,
    pub(crate) servers: ServerPool,
    pub(crate) data_dir: PathBuf,
    /// The run directory of the network of standalone containers.
    pub(crate) local_run_dir: PathBuf,
    pub(crate) probes: Arc<NetworkProbes>,
}

impl Diagnostics {
    pub(super) async fn report(&self, shared: &Shared) -> MemberReport {
        let view = shared.cluster_view.load_full();
        // Each may be a mount point.
        let mut directories = vec![self.data_dir.clone()];
        directories.extend(["images", "replicas", "volumes"].map(|name| self.data_dir.join(name)));
        let common = gantry_rpc::diagnostics::report(&self.credentials, shared.versions, directories).await;
        let (failed_connections, data_path) = tokio::join!(self.failed_connections(&view), self.probes.report());
        let problems = shared.drivers.network.problems();
        let nodes: BTreeMap<_, _> = view.peers.values().map(|peer| (peer.subnet, peer.id)).collect();
        let paths = problems.paths.iter().filter_map(|path| {
            Some(DegradedPath {
                node: nodes.get(&path.subnet)?.to_string(),
                transport: transport(path.transport).into(),
                tunnel_down: path.is_tunnel_down,
                path_mtu: path.path_mtu,
                link_mtu: path.link_mtu,
            })
        });
        let degraded_paths = paths.take(PATHS_MAX).collect();
        let is_auto = view
            .node
            .as_ref()
            .is_some_and(|node| node.encryption == Encryption::Auto);
        MemberReport {
            finished_at_ms: System.now().0,
            has_session: shared.has_session.load(Ordering::Relaxed),
            failed_connections,
            pool_overlaps: super::pool_overlaps::find(shared, &self.local_run_dir),
            degraded_paths,
            unencrypted_paths: problems.unencrypted_paths as u64,
            lacks_kernel_wireguard: is_auto && !shared.drivers.network.tunnels().is_in_kernel,
            firewall_problems: problems.firewall,
            data_path,
            write_error: health::write_error(shared).unwrap_or_default(),
            ..common
        }
    }

    async fn failed_connections(&self, view: &ClusterView) -> Vec<FailedConnection> {
        let channels = Channels::new(self.credentials.clone());
        let probes = self.targets(view).into_iter();
        let probes: Vec<_> = probes.map(|(address, node)| probe(&channels, address, node)).collect();
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the addresses of the servers, and those of some agents with their nodes.
    fn targets(&self, view: &ClusterView) -> Vec<(String, Option<NodeId>)> {
        let peers = view.peers_after(self.node).take(PEERS_PROBED_MAX);
        let peers = peers.map(|peer| (SocketAddr::new(peer.address, peer.port).to_string(), Some(peer.id)));
        let servers = self.servers.addresses();
        servers
            .iter()
            .map(|address| (address.clone(), None))
            .chain(peers)
            .collect()
    }
}

/// Connects to an agent, or to a server and then to its port for pods.
async fn probe(channels: &Channels, mut address: String, node: Option<NodeId>) -> Option<FailedConnection> {
    let remote = node.map_or(Remote::AnyServer, Remote::Agent);
    let mut probed = channels.probe(&address, remote).await;
    if probed.is_ok() && node.is_none() {
        address = pod_address(&address)?;
        probed = channels.probe(&address, remote).await;
    }
    let failure = probed.err()?;
    Some(FailedConnection {
        address,
        node: node.map(|id| id.to_string()).unwrap_or_default(),
        error: failure.to_error("").reason,
    })
}

const fn transport(transport: PeerTransport) -> Transport {
    match transport {
        PeerTransport::Direct => Transport::Direct,
        PeerTransport::Vxlan => Transport::Vxlan,
        PeerTransport::WireGuard => Transport::Wireguard,
        PeerTransport::Blocked => Transport::Blocked,
    }
}
