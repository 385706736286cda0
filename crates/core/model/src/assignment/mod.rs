//! Assignments: the desired state that a server sends to an agent, limited to what the node needs.
//!
//! A session starts with a complete assignment set, followed by deltas. Each delta names its base set and its resulting
//! set, so an agent that missed one requests a complete set instead of drifting.

mod ingress;
mod list_delta;
mod pod_names;
mod roles;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use ingress::{FrontendIngress, GatewayAssignment, PreviousRoute, RouteAssignment, TrafficSplit};
pub use list_delta::ListDelta;
pub use pod_names::PodNames;
pub use roles::RoleRoutes;

use crate::container::AttachedContainer;
use crate::floating_pool::FloatingAddress;
use crate::net::Ipv4Net;
use crate::object::{DataRecord, MapDiff, ServiceNetwork, Slot};
use crate::phase::Desired;
use crate::resource::TrafficPolicy;
use crate::spec::{
    Balance, Container, EndpointMode, PolicyPorts, PolicyRule, PortMapping, PortSpec, Protocol, Resize, ServiceSpec,
    SharedVolume, SubmittedVolume,
};
use crate::stable_address::{StableAddress, StableReplica};
use crate::volume_move::MoveAssignment;
use crate::{
    BoxedOrDefault, ByteSize, DataId, DurationMs, Encryption, KeyEpoch, MilliCpu, Name, NodeId, ReplicaId, ServiceId,
    SmallMap, TunnelKey,
};

/// One entry of an agent's assignment set. The tag is not `kind`, because configs and secrets have a field of that
/// name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "item", rename_all = "snake_case")]
#[expect(
    clippy::large_enum_variant,
    reason = "entries are only in this form while they are sent or saved"
)]
pub enum Assignment {
    /// The agent's own node.
    Node(NodeAssignment),
    /// A replica to run or stop on this node.
    Replica(ReplicaAssignment),
    /// A frontend that this node can route to; shared by all sessions that need it.
    Frontend(Arc<FrontendAssignment>),
    /// A peer node and its subnet.
    Peer(PeerAssignment),
    /// A config or secret that this node uses.
    Data(DataRecord),
    /// A stored route, for a node that runs the ingress.
    Route(Arc<RouteAssignment>),
    /// A gateway.
    Gateway(Arc<GatewayAssignment>),
}

/// Identifies an [`Assignment`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", content = "id", rename_all = "snake_case")]
pub enum AssignmentKey {
    /// The agent's own node.
    Node,
    /// A replica.
    Replica(ReplicaId),
    /// A frontend. That of a service has the service's id, and a stored one its uid.
    Frontend(ServiceId),
    /// A peer node.
    Peer(NodeId),
    /// A config or secret.
    Data(DataId),
    /// A stored route, by its uid.
    Route(ServiceId),
    /// A gateway, by its uid.
    Gateway(ServiceId),
}

impl Assignment {
    /// Returns the assignment's key.
    #[must_use]
    pub fn key(&self) -> AssignmentKey {
        match self {
            Self::Node(_) => AssignmentKey::Node,
            Self::Replica(item) => AssignmentKey::Replica(item.id),
            Self::Frontend(item) => AssignmentKey::Frontend(item.id),
            Self::Peer(item) => AssignmentKey::Peer(item.id),
            Self::Data(item) => AssignmentKey::Data(item.id),
            Self::Route(item) => AssignmentKey::Route(item.id),
            Self::Gateway(item) => AssignmentKey::Gateway(item.id),
        }
    }
}

/// The cluster's configuration for the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeAssignment {
    /// Node id.
    pub id: NodeId,
    /// Node name in the cluster.
    pub name: String,
    /// The subnet of the node's replicas; the first usable address is the gateway and DNS server.
    pub subnet: Ipv4Net,
    /// The pools of the nodes' subnets.
    pub replica_pools: Vec<Ipv4Net>,
    /// The pools of virtual IPs.
    pub service_pools: Vec<Ipv4Net>,
    /// Which traffic to other nodes is encrypted.
    #[serde(default)]
    pub encryption: Encryption,
    /// The current tunnel key epoch.
    #[serde(default)]
    pub key_epoch: KeyEpoch,
    /// Labels, used for templates and the node's zone. The leader adds `gantry.ingress=false` if the node must not run
    /// the ingress.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Networks that the node's standalone containers are attached to. The set includes all services on these networks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub attached: BTreeSet<String>,
    /// The attached networks that are user-defined.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub user_defined: BTreeSet<Name>,
    /// The attached networks that have no external connectivity.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub internal: BTreeSet<Name>,
    /// The static addresses that the node's standalone containers were granted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub static_addresses: BTreeSet<Ipv4Addr>,
    /// Those that they were refused, with the reasons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refused_addresses: BTreeMap<Ipv4Addr, String>,
    /// The volume moves that the node is the source or the target of, in order of id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_moves: Vec<MoveAssignment>,
    /// The time of the cluster's last recovery, once its volumes are reconciled. The node [forks](crate::volume_copy::Lineage::fork)
    /// the copies that its replicas use after that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<crate::Timestamp>,
    /// The volumes of services that a recovery has yet to reconcile. `volume prune` keeps them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified_volumes: Vec<String>,
    /// The node's volumes that a service which can sleep needs at its next wake-up, each with that service as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sleeping_volumes: BTreeMap<String, String>,
    /// See [`crate::object::IngressRole::Draining`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ingress_draining: bool,
    /// The images that replicas will soon need here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images_to_prepare: Vec<crate::object::ImageRequest>,
    /// See [`crate::object::ClusterConfig::allowed_addresses`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<crate::net::AddressRange>,
    /// See [`crate::object::ClusterConfig::dns_rules`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_rules: Vec<crate::dns_rule::DnsRule>,
    /// See [`crate::object::ClusterConfig::signature_rules`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signature_rules: Vec<crate::object::SignatureRule>,
    /// The isolated namespaces of the cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub isolated: crate::resource::IsolatedNamespaces,
    /// Set if the node has CSI drivers or attachments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<Arc<crate::csi::CsiAssignment>>,
}

impl NodeAssignment {
    /// Returns the pools of both kinds.
    #[must_use]
    pub fn pools(&self) -> Vec<Ipv4Net> {
        [self.replica_pools.as_slice(), self.service_pools.as_slice()].concat()
    }
}

/// A replica assigned to this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaAssignment {
    /// Replica id.
    pub id: ReplicaId,
    /// Service id.
    pub service: ServiceId,
    /// Namespace of the service.
    pub namespace: Name,
    /// Name of the service.
    pub service_name: Name,
    /// The replica's slot.
    pub slot: Slot,
    /// The revision that `spec` belongs to.
    pub revision: u32,
    /// The replica's IP address.
    pub address: Ipv4Addr,
    /// See [`crate::object::ReplicaExtra::stable_addresses`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stable_addresses: Vec<StableAddress>,
    /// Desired state.
    pub desired: Desired,
    /// Replaces the grace period of its containers. Set only if `desired` is at least `Stop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<DurationMs>,
    /// See [`crate::object::Replica::is_watched`]. Set only if `desired` is at least `Stop`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_watched: bool,
    /// The spec of the replica's revision; see [`Self::extended_spec`]. In the record of a worker, it has the changes carried out so far.
    pub spec: Arc<ServiceSpec>,
    /// Set if the template [uses these values](crate::spec::ReplicaTemplate::uses_assigned_values), or the replica differs from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Arc<PodAssignment>>,
}

/// The values that a pod can refer to and that only the leader knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodAssignment {
    /// The node's address.
    pub host_ip: Option<IpAddr>,
    /// The node's allocatable CPU.
    pub node_cpu: MilliCpu,
    /// The node's allocatable memory.
    pub node_memory: ByteSize,
    /// The node's disk space.
    pub node_disk: ByteSize,
    /// The certificates that the API's clients trust, in PEM.
    pub ca_certificate: String,
    /// Its names in the Kubernetes API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<Box<PodNames>>,
    /// How its labels differ from those of its template.
    #[serde(default, skip_serializing_if = "MapDiff::is_empty")]
    pub labels: MapDiff,
    /// How its annotations differ.
    #[serde(default, skip_serializing_if = "MapDiff::is_empty")]
    pub annotations: MapDiff,
    /// The types of its conditions that are true.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// The granted sizes of its containers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sizes: Vec<Resize>,
    /// Its [ephemeral containers](crate::object::EphemeralContainer) whose images have been pulled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ephemeral_containers: Vec<Container>,
    /// The shared volumes that only they mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ephemeral_volumes: Vec<SharedVolume>,
    /// The images that its containers have instead of those in the template, once they have been pulled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<crate::object::PulledImage>,
    /// See [`crate::object::TemplateChanges::deadline`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<DurationMs>,
    /// What it mounts in place of the volumes of its claims.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub submitted_volumes: Vec<SubmittedVolume>,
    /// The devices that it was granted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<crate::spec::DeviceGrant>,
    /// See [`crate::object::ReplicaExtra::is_initializer`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_initializer: bool,
    /// See [`crate::object::ReplicaExtra::predecessors`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<ReplicaId>,
    /// Whether it is stopped for a successor that takes over its writable layers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_layers: bool,
    /// See [`crate::object::ReplicaExtra::member_tasks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_tasks: Option<Box<crate::member::MemberTasks>>,
}

impl ReplicaAssignment {
    /// Returns the spec with the replica's own sizes and images, and its ephemeral containers.
    #[must_use]
    pub fn extended_spec(&self) -> Arc<ServiceSpec> {
        self.with_container_changes(self.with_current_images().as_ref().unwrap_or(&self.spec))
    }

    /// Replaces `pod`, and writes its sizes and ephemeral containers into `spec`. The images stay, since a new one has to be fetched first.
    pub fn update_containers(&mut self, pod: Arc<PodAssignment>) {
        self.pod = Some(pod);
        self.spec = self.with_container_changes(&self.spec);
    }

    fn with_container_changes(&self, base: &Arc<ServiceSpec>) -> Arc<ServiceSpec> {
        let pod = self.pod.as_ref();
        match pod.map(|pod| base.changed(&pod.sizes, &pod.ephemeral_containers)) {
            Some(Cow::Owned(mut spec)) => {
                for volume in pod.iter().flat_map(|pod| &pod.ephemeral_volumes) {
                    spec.template.declare(volume);
                }
                Arc::new(spec)
            }
            Some(Cow::Borrowed(_)) | None => Arc::clone(base),
        }
    }

    /// Returns the spec with the images that its containers are to restart with; `None` if those cannot have changed.
    #[must_use]
    pub fn with_current_images(&self) -> Option<Arc<ServiceSpec>> {
        let images = self.pod.as_ref().map_or(&[][..], |pod| &pod.images);
        let may_differ = self.spec.behavior.updates_images_in_place || !images.is_empty();
        let mut spec = may_differ.then(|| Arc::clone(&self.spec))?;
        for own in images {
            Arc::make_mut(&mut spec).set_image(&own.container, &own.image, Some(own.digest.clone()));
        }
        Some(spec)
    }

    /// Returns the address that its programs take for their own.
    #[must_use]
    pub fn own_address(&self) -> Ipv4Addr {
        let stable = self.stable_addresses.first();
        stable.map_or(self.address, |stable| stable.address)
    }

    /// `web.3`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}", self.service_name, self.slot)
    }

    /// Returns the readiness gates whose conditions are not true.
    #[must_use]
    pub fn closed_gates(&self) -> Vec<String> {
        let is_closed = |gate: &&String| self.pod.as_ref().is_none_or(|pod| !pod.conditions.contains(*gate));
        self.spec
            .template
            .readiness_gates
            .iter()
            .filter(is_closed)
            .cloned()
            .collect()
    }
}

/// A frontend as seen by a node's data path. That of a service also carries the service's network membership and policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendAssignment {
    /// Frontend id.
    pub id: ServiceId,
    /// Namespace.
    pub namespace: Name,
    /// Frontend name.
    pub name: Name,
    /// How the service name resolves.
    pub endpoint_mode: EndpointMode,
    /// How connections are balanced across endpoints.
    #[serde(default, skip_serializing_if = "Balance::is_default")]
    pub balance: Balance,
    /// Which connections the node accepts, and which endpoints it chooses from.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub traffic: BoxedOrDefault<TrafficPolicy>,
    /// Virtual IP and DNS names per network.
    #[serde(default)]
    pub networks: SmallMap<String, ServiceNetwork>,
    /// Published ports, with all port numbers allocated.
    #[serde(default)]
    pub ports: Vec<PortSpec>,
    /// Replicas that may receive traffic, sorted by id.
    #[serde(default)]
    pub endpoints: Vec<Endpoint>,
    /// Sorted addresses of replicas that may be alive, ready or not, per attached network. While a service's networks
    /// change, its replicas are on different networks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, Vec<Ipv4Addr>>,
    /// The replicas whose DNS names do not follow from `endpoints`: those that are not ready or have a hostname. Sorted by id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<ReplicaHost>,
    /// Set if the service has ingress rules, or any rule leads to the frontend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<FrontendIngress>,
    /// The ports of the virtual IPs. If there are none, every port is forwarded unchanged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vip_ports: Vec<PortMapping>,
    /// Whether the endpoints are selected or listed. Their network membership and policies then come from the assignments of their
    /// services, and `members` only specifies which endpoints are on which network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_selector: bool,
    /// For a one-off command, its service. A policy that admits that service also admits the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_off_of: Option<Name>,
    /// The endpoints whose port for a mapping with a target name is not the mapping's `target`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub target_overrides: Vec<TargetOverride>,
    /// The name that the frontend's name on the pod network is an alias of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_name: Option<String>,
    /// What the network policies allow the service's replicas. The first entry is for all that no other lists. If there is none,
    /// any peer on a shared network may connect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<ReplicaPolicy>,
    /// The exceptions to the isolation between its replicas and the nodes.
    #[serde(default, skip_serializing_if = "NodeAccess::is_default")]
    pub node_access: NodeAccess,
    /// Its floating address, at which `ports` publishes the ports of the virtual IPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating: Option<Arc<FloatingAddress>>,
    /// Set if it leads to a service that sleeps, scales on demand or limits its concurrent requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demand: Option<Box<crate::demand::DemandPolicy>>,
    /// The split of a rollout with a trial, which concerns connections too. It replaces that of `ingress`. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial_split: Option<Box<TrafficSplit>>,
    /// The members whose stable addresses lead to them alone, or to their successors, sorted by id. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stable_replicas: Vec<StableReplica>,
    /// For a stateful service with one slot, the address of that slot, which its name resolves to. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_slot_address: Option<Ipv4Addr>,
    /// Set if the slots of its service have roles. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<Box<RoleRoutes>>,
    /// Its replicas on nodes that are down, sorted by id. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostReplica>,
}

/// The exceptions to the isolation between a frontend's replicas and the nodes. The default makes none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeAccess {
    /// For a service with a policy, the container ports that every node publishes. Each node applies the policy to the clients that it
    /// forwards, and may then connect to these ports from its own address.
    pub published_targets: BTreeSet<PolicyPorts>,
    /// For a service with a policy, whether an ingress rule leads to it, so that the ingress nodes may connect.
    pub is_routed: bool,
    /// Whether the replicas of a service may connect to link-local and metadata addresses.
    pub allows_link_local: bool,
    /// The published ports that also answer on a node's loopback addresses.
    pub loopback_ports: BTreeSet<u16>,
    /// Whether it belongs to a gateway: the endpoints are the ingress nodes themselves, and replicas on every network may connect.
    pub is_gateway: bool,
}

impl NodeAccess {
    /// Returns whether there is no exception.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The container port that has a name in one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetOverride {
    /// Replica id.
    pub replica: ReplicaId,
    /// The protocol of the port.
    pub protocol: Protocol,
    /// The name of the port.
    pub name: String,
    /// Its number; `None` if the replica has no such port.
    pub port: Option<u16>,
}

impl PortMapping {
    /// Returns a function from an endpoint to its container port for this mapping, if it has one.
    pub fn targets(&self, overrides: &[TargetOverride]) -> impl Fn(ReplicaId) -> Option<u16> + use<> {
        let own = overrides
            .iter()
            .filter(|entry| entry.protocol == self.protocol && Some(&entry.name) == self.target_name.as_ref());
        let ports: BTreeMap<ReplicaId, Option<u16>> = own.map(|entry| (entry.replica, entry.port)).collect();
        let target = self.target;
        move |replica| ports.get(&replica).copied().unwrap_or(Some(target))
    }
}

/// The result of the network policies that select some replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaPolicy {
    /// The addresses of the replicas.
    pub addresses: Vec<Ipv4Addr>,
    /// The connections that they accept, as lists of rules that other replicas may have too; all if there is no list.
    pub ingress: Vec<Vec<PolicyRule>>,
    /// If there are any, a connection must match one of these lists as well.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required_ingress: Vec<Vec<PolicyRule>>,
    /// Like `ingress`, the connections that they may open, with the destinations as peers.
    pub egress: Vec<Vec<PolicyRule>>,
}

/// A delta for a frontend whose only change is in its replicas. Replicas change one at a time, and a service may have
/// many.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendDelta {
    /// Frontend id.
    pub id: ServiceId,
    /// Changes to the endpoints.
    #[serde(default, skip_serializing_if = "ListDelta::is_empty")]
    pub endpoints: ListDelta<Endpoint>,
    /// Changes to the members, by network.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, ListDelta<Ipv4Addr>>,
    /// Changes to the hosts.
    #[serde(default, skip_serializing_if = "ListDelta::is_empty")]
    pub hosts: ListDelta<ReplicaHost>,
    /// Changes to the lost replicas, if there are any. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<ListDelta<LostReplica>>,
}

impl FrontendAssignment {
    /// Returns how the traffic is divided between two revisions, if it is divided or compared.
    #[must_use]
    pub fn split(&self) -> Option<&TrafficSplit> {
        self.trial_split
            .as_deref()
            .or_else(|| self.ingress.as_ref()?.split.as_ref())
    }

    /// Returns the delta from `self` to `after`, or `None` if more than the replicas changed or a delta would not be
    /// smaller.
    #[must_use]
    pub fn delta_to(&self, after: &Self) -> Option<FrontendDelta> {
        let endpoints = ListDelta::between(&self.endpoints, &after.endpoints)?;
        if endpoints.len() > after.endpoints.len() / 2 || !self.eq_ignoring_replicas(after) {
            return None;
        }
        let mut members = BTreeMap::new();
        let new = after
            .members
            .keys()
            .filter(|network| !self.members.contains_key(*network));
        for network in self.members.keys().chain(new) {
            let [was, is] = [self, after].map(|item| item.members.get(network).map_or(&[][..], Vec::as_slice));
            let difference = ListDelta::between(was, is)?;
            if !difference.is_empty() {
                members.insert(network.clone(), difference);
            }
        }
        let id = self.id;
        let hosts = ListDelta::between(&self.hosts, &after.hosts)?;
        let lost = Some(ListDelta::between(&self.lost, &after.lost)?).filter(|lost| !lost.is_empty());
        Some(FrontendDelta {
            id,
            endpoints,
            members,
            hosts,
            lost,
        })
    }

    fn eq_ignoring_replicas(&self, other: &Self) -> bool {
        let Self {
            id,
            namespace,
            name,
            endpoint_mode,
            balance,
            traffic,
            networks,
            ports,
            endpoints: _,
            members: _,
            hosts: _,
            ingress,
            vip_ports,
            has_selector,
            one_off_of,
            target_overrides,
            external_name,
            policies,
            node_access,
            floating,
            demand,
            trial_split,
            stable_replicas,
            only_slot_address,
            roles,
            lost: _,
        } = other;
        (&self.id, &self.namespace, &self.name) == (id, namespace, name)
            && (&self.endpoint_mode, &self.balance, &self.networks) == (endpoint_mode, balance, networks)
            && (&self.traffic, &self.ports, &self.ingress) == (traffic, ports, ingress)
            && (&self.vip_ports, &self.has_selector, &self.one_off_of) == (vip_ports, has_selector, one_off_of)
            && (&self.target_overrides, &self.external_name) == (target_overrides, external_name)
            && (&self.policies, &self.node_access, &self.floating) == (policies, node_access, floating)
            && (&self.demand, &self.trial_split) == (demand, trial_split)
            && (&self.stable_replicas, &self.only_slot_address) == (stable_replicas, only_slot_address)
            && self.roles == *roles
    }

    /// Applies a delta.
    pub fn apply_delta(&mut self, change: &FrontendDelta) {
        change.endpoints.apply(&mut self.endpoints);
        change.hosts.apply(&mut self.hosts);
        if let Some(lost) = &change.lost {
            lost.apply(&mut self.lost);
        }
        for (network, difference) in &change.members {
            difference.apply(self.members.entry(network.clone()).or_default());
        }
        self.members.retain(|_, addresses| !addresses.is_empty());
    }
}

/// A replica as DNS knows it, ready or not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaHost {
    /// Replica id, which is also the default hostname.
    pub replica: ReplicaId,
    /// The replica's IP address.
    pub address: Ipv4Addr,
    /// The replica's slot.
    pub slot: Slot,
    /// The hostname of its spec, with placeholders expanded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
}

/// A replica that has not ended, on a node that is down.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LostReplica {
    /// Its address and names.
    pub host: ReplicaHost,
    /// Whether it will be stopped if its node returns. Otherwise it continues.
    pub is_replaced: bool,
}

/// A replica that may receive traffic, or an address outside the cluster; see [`Endpoint::external`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// Replica id.
    pub replica: ReplicaId,
    /// The replica's node.
    pub node: NodeId,
    /// The replica's IP address.
    pub address: Ipv4Addr,
    /// The replica's slot.
    pub slot: Slot,
    /// The published ports of its revision, if they differ from those of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_ports: Option<Box<[PortSpec]>>,
}

impl Endpoint {
    /// Returns the endpoint for an address that belongs to no replica. The address serves as its id, and it has no node.
    #[must_use]
    pub fn external(address: Ipv4Addr) -> Self {
        Self {
            replica: ReplicaId(address.to_bits().into()),
            node: NodeId(0),
            address,
            slot: Slot::Index(0),
            earlier_ports: None,
        }
    }

    /// Returns whether it was created by [`Self::external`].
    #[must_use]
    pub fn is_external(&self) -> bool {
        *self == Self::external(self.address)
    }
}

impl FrontendAssignment {
    /// Returns the published ports that only endpoints of earlier revisions have, sorted.
    #[must_use]
    pub fn retained_ports(&self) -> BTreeSet<&PortSpec> {
        let earlier = self
            .endpoints
            .iter()
            .filter_map(|endpoint| endpoint.earlier_ports.as_deref());
        earlier.flatten().filter(|port| !self.ports.contains(port)).collect()
    }

    /// The endpoints that serve a port of the virtual IPs, each with its container port.
    pub fn mapped_backends<'a>(&'a self, mapping: &'a PortMapping) -> impl Iterator<Item = (&'a Endpoint, u16)> {
        let port_of = mapping.targets(&self.target_overrides);
        let endpoints = self.endpoints.iter();
        endpoints.filter_map(move |endpoint| Some((endpoint, port_of(endpoint.replica)?)))
    }

    /// The endpoints that serve a published port, each with its container port.
    ///
    /// An endpoint serves it if its revision publishes the same number or the same container port. If no revision does, all endpoints
    /// are returned: a program may listen on a port that its manifest did not publish.
    #[must_use]
    pub fn backends(&self, port: &PortSpec) -> Vec<(&Endpoint, u16)> {
        let mut named = self.vip_ports.iter().filter(|mapping| mapping.target_name.is_some());
        if let Some(mapping) = named.find(|mapping| (&mapping.name, mapping.protocol) == (&port.name, port.protocol)) {
            return self.mapped_backends(mapping).collect();
        }
        let address = |candidate: &PortSpec| (candidate.published, candidate.host_ip, candidate.interface);
        let find_target = |ports: &[PortSpec]| {
            let candidates = || ports.iter().filter(|candidate| candidate.protocol == port.protocol);
            let found = candidates().find(|candidate| address(candidate) == address(port));
            let found = found.or_else(|| candidates().find(|candidate| candidate.target == port.target));
            let found = found.or_else(|| candidates().find(|candidate| candidate.published == port.published));
            found.map(|candidate| candidate.target)
        };
        let current = find_target(&self.ports);
        let target = |endpoint: &Endpoint| endpoint.earlier_ports.as_deref().map_or(current, find_target);
        let all = self.endpoints.iter();
        let serving: Vec<_> = all
            .clone()
            .filter_map(|endpoint| Some((endpoint, target(endpoint)?)))
            .collect();
        if serving.is_empty() {
            return all.map(|endpoint| (endpoint, port.target)).collect();
        }
        serving
    }
}

/// A peer node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerAssignment {
    /// Node id.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// The subnet of the peer's replicas.
    pub subnet: Ipv4Net,
    /// The peer's address on the underlay network.
    pub address: IpAddr,
    /// The port of the peer's agent.
    pub port: u16,
    /// Public key of the peer's first encrypted link, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_key: Option<TunnelKey>,
    /// Public key of the peer's second encrypted link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_tunnel_key: Option<TunnelKey>,
    /// Whether those links are the kernel's rather than userspace ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_kernel_wireguard: bool,
    /// The peer's zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The peer's standalone containers that are attached to cluster networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached: Vec<AttachedContainer>,
    /// Whether the peer runs the ingress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_ingress: bool,
    /// See [`crate::object::IngressRole::Draining`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ingress_draining: bool,
}

#[cfg(test)]
mod tests;
