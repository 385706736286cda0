//! Node information that changes while the agent runs: tunnel keys, volumes, devices, routes, and standalone
//! containers on cluster networks. The session reports every change to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_datapath::TunnelStatus;
use gantry_model::assignment::NodeAssignment;
use gantry_model::container::{AttachedContainer, network_id};
use gantry_model::csi::CsiReport;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{NODE_CONDITIONS_MAX, NodeCondition, NodeFacts, PreparedImage};
use gantry_model::volume_copy::VolumeCopy;
use gantry_model::volume_move::{MOVE_REPORTS_MAX, MoveReport};
use gantry_model::{ByteSize, MoveId, Name, ReplicaId, Timestamp};
use gantry_netplan::{LocalDomain, NodeNetwork};
use serde::{Deserialize, Serialize};

/// A network that connects only standalone containers of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalNetwork {
    /// 64 random hexadecimal digits.
    pub id: String,
    /// Creation time.
    pub created_at: Timestamp,
    /// Whether it has no external connectivity.
    pub internal: bool,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// The subnets from which containers get static addresses.
    pub pools: Vec<AddressPool>,
    /// The settings that a Docker client has requested, which it expects to read back.
    pub docker: serde_json::Value,
}

/// A subnet of a local network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressPool {
    /// The addresses that containers may request.
    pub subnet: Ipv4Net,
    /// The part from which the others get an address.
    pub range: Ipv4Net,
    /// The address at which containers reach the node.
    pub gateway: Ipv4Addr,
    /// Addresses that no container gets.
    pub excluded: Vec<Ipv4Addr>,
}

impl AddressPool {
    /// Returns whether a container may have this address.
    #[must_use]
    pub fn allows(&self, address: Ipv4Addr) -> bool {
        let broadcast = self.subnet.base() | !self.subnet.netmask();
        let is_special = [self.subnet.base(), self.gateway, broadcast].contains(&address);
        self.subnet.contains(address) && !is_special && !self.excluded.contains(&address)
    }

    /// Iterates over the addresses for containers that request none.
    pub fn assignable(&self) -> impl Iterator<Item = Ipv4Addr> {
        let addresses = (0..self.range.size()).filter_map(|index| self.range.address(index));
        addresses.filter(|address| self.allows(*address))
    }
}

impl LocalNetwork {
    /// Returns the pool of a static address.
    #[must_use]
    pub fn pool_of(&self, address: Ipv4Addr) -> Option<&AddressPool> {
        self.pools.iter().find(|pool| pool.subnet.contains(address))
    }

    /// Returns the name of a local network in the data path. The name of a cluster network never starts with `_`.
    #[must_use]
    pub fn key(name: &str) -> String {
        format!("_{:.16}", network_id(name))
    }
}

/// The changing part of the node's information.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeDynamicInfo {
    /// The state of the encrypted tunnels.
    pub tunnels: TunnelStatus,
    /// The local networks by name. The leader learns neither of them nor of their members.
    pub local_networks: BTreeMap<String, LocalNetwork>,
    /// Standalone containers on local and cluster networks, keyed by container and network.
    pub attached: BTreeMap<(ReplicaId, String), AttachedContainer>,
    /// The DNS servers that those containers have chosen. The leader does not need them.
    pub attached_dns: BTreeMap<ReplicaId, Vec<IpAddr>>,
    /// The link aliases of those containers, each with the name that it stands for.
    pub attached_links: BTreeMap<ReplicaId, BTreeMap<Name, Name>>,
    /// Named volumes, each with the time a replica last started using it or its creation time. This lets a recreated
    /// service find its data.
    pub volumes: BTreeMap<String, Timestamp>,
    /// When each running backup started, by the name of its volume.
    pub volume_backups: BTreeMap<String, Timestamp>,
    /// The approximate sizes of the volumes.
    pub volume_sizes: BTreeMap<String, ByteSize>,
    /// Their sizes as last measured. The leader does not get them.
    pub measured_sizes: BTreeMap<String, ByteSize>,
    /// The copies of volumes, by their names.
    pub copies: BTreeMap<String, VolumeCopy>,
    /// The latest copies that were removed early because of disk pressure.
    pub reclaimed_copies: Vec<String>,
    /// The volumes that have left the disk although no user has deleted them.
    pub missing_volumes: BTreeSet<String>,
    /// What the node has done for each move that it has a record of.
    pub volume_moves: BTreeMap<MoveId, MoveReport>,
    /// The images that the node is asked to prepare, by namespace and digest, with the report once there is one.
    pub prepared_images: BTreeMap<(Name, String), Option<PreparedImage>>,
    /// The CSI drivers and volumes.
    pub csi: CsiReport,
    /// The CDI devices.
    pub devices: crate::drivers::cdi::Inventory,
    /// The destinations of the machine's own routes.
    pub routed_networks: Vec<Ipv4Net>,
    /// The floating addresses that the node holds.
    pub floating_addresses: Vec<Ipv4Addr>,
    /// Current problems of the host.
    pub conditions: BTreeSet<NodeCondition>,
}

impl NodeDynamicInfo {
    /// Returns whether the container is on any cluster network.
    #[must_use]
    pub fn is_attached(&self, container: ReplicaId) -> bool {
        self.attached.keys().any(|(id, _)| *id == container)
    }

    /// Returns the container's attachment on each of its networks.
    pub fn attached_mut(&mut self, container: ReplicaId) -> impl Iterator<Item = &mut AttachedContainer> {
        let matching = self.attached.iter_mut().filter(move |((id, _), _)| *id == container);
        matching.map(|(_, attached)| attached)
    }

    /// Adds the attached containers and their local networks to the node's network.
    pub(crate) fn add_containers(&self, network: &mut NodeNetwork, node: &NodeAssignment) {
        for ((id, name), attached) in &self.attached {
            let mut attached = attached.clone();
            if let Some(local) = self.local_networks.get(name) {
                attached.network = LocalNetwork::key(name);
                let domain = LocalDomain {
                    suffix: name.parse().unwrap_or_else(|_| Name::from(*id)),
                    is_internal: local.internal,
                    subnets: local.pools.iter().map(|pool| pool.subnet).collect(),
                };
                network.local.entry(attached.network.clone()).or_insert(domain);
            } else {
                attached
                    .static_address
                    .take_if(|address| !node.static_addresses.contains(address));
            }
            network.add_attached(*id, &attached);
        }
        for (id, links) in &self.attached_links {
            if let Some(container) = network.replicas.get_mut(id) {
                container.links.clone_from(links);
            }
        }
        for (id, servers) in &self.attached_dns {
            if let Some(container) = network.replicas.get_mut(id) {
                container.dns.clone_from(servers);
            }
        }
    }

    /// Replaces the conditions that `is_replaced` selects with `current`. Returns whether anything changed.
    pub fn replace_conditions(
        &mut self,
        is_replaced: impl Fn(&NodeCondition) -> bool,
        current: impl IntoIterator<Item = NodeCondition>,
    ) -> bool {
        let kept = self.conditions.iter().filter(|condition| !is_replaced(condition));
        let conditions = kept.cloned().chain(current).collect();
        std::mem::replace(&mut self.conditions, conditions) != self.conditions
    }

    /// Returns `facts` with the dynamic information filled in.
    #[must_use]
    pub fn merge_into(&self, facts: &NodeFacts) -> NodeFacts {
        let [first, second] = self.tunnels.keys;
        let is_on_cluster = |member: &&AttachedContainer| !self.local_networks.contains_key(&member.network);
        NodeFacts {
            tunnel_key: first,
            second_tunnel_key: second,
            has_kernel_wireguard: self.tunnels.is_in_kernel,
            tunnel_renewed_in: self.tunnels.rotated_in,
            attached: self.attached.values().filter(is_on_cluster).cloned().collect(),
            volumes: self.volumes.clone(),
            volume_backups: self.volume_backups.clone(),
            volume_sizes: self.volume_sizes.clone(),
            copies: self.copies.clone(),
            reclaimed_copies: self.reclaimed_copies.clone(),
            missing_volumes: self.missing_volumes.clone(),
            volume_moves: self.volume_moves.values().take(MOVE_REPORTS_MAX).cloned().collect(),
            prepared_images: self.prepared_images.values().flatten().cloned().collect(),
            routed_networks: self.routed_networks.clone(),
            floating_addresses: self.floating_addresses.clone(),
            devices: Some(self.devices.names.clone()),
            device_aliases: self.devices.aliases.clone(),
            conditions: self.conditions.iter().take(NODE_CONDITIONS_MAX).cloned().collect(),
            csi: self.csi.clone().into(),
            ..facts.clone()
        }
    }
}
