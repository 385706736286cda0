//! Keeps the services of a project on one node if one of them writes to a host path that another mounts.
//!
//! A host path differs from a named volume in that it need not exist only once: it may be a network file system, or be meant to
//! differ between nodes. So the rule yields where that of a volume rejects a service, and `host_paths` warns instead.
//!
//! **Invariant:** it never makes a running replica move, and never overrides a slot's own data or constraints.
//!
//! # Example
//!
//! `writer` mounts `/srv/media`, and `reader` mounts `/srv/media/films` read-only. For a replica of `reader`, [`restrict`] accepts:
//!
//! | The state | Acceptable nodes |
//! |---|---|
//! | Neither has been placed | those on which `writer` can run too, preferably one with room for both. `writer` then follows |
//! | `writer` was placed on alpha | only alpha, even while it is full, drained or down |
//! | The same, but `reader` has the rule `prefer` | all, with alpha preferred |
//! | The same, but the constraints of `reader` exclude alpha | all |

use std::collections::BTreeSet;
use std::path::Path;

use gantry_model::limits::VOLUME_GROUP_MAX;
use gantry_model::object::{Availability, Node, NodeStatus, Replica, Service, Slot, VolumeRecord};
use gantry_model::spec::{DataPath, LocalKind, ServiceAffinityRule, ServiceSpec, VolumeRule};
use gantry_model::{Name, NodeId, ServiceId};
use gantry_scheduler::{Tenant, VolumeDemand, eligible, meets_constraints};
use gantry_state::{State, VolumeClaim};

use super::{Group, Member, has_secrets, replicas, shared_volume, slot_claims, total_reserved};

/// A service and all services that are connected to it by shared host paths, node-local volumes or joins.
pub(crate) struct PathGroup<'a> {
    state: &'a State,
    /// The service itself comes first.
    members: Vec<Member<'a>>,
    /// How many of the first members form the service's own [`Group`], which shares a node in any case.
    inseparable: usize,
    /// The shared path that is closest to the service.
    link: Link<'a>,
}

/// A host path, and two services that share it.
struct Link<'a> {
    path: &'a Path,
    users: [&'a Name; 2],
}

/// Why a node is the place for a group, from the weakest reason to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tie {
    /// A member runs there or has a cache there, and has no reason to leave.
    Presence,
    /// Other data pins a member to it.
    OtherData,
    /// It has the files that the service shares.
    SharedFiles,
}

/// A node to which a member is tied.
struct Anchor {
    node: NodeId,
    tie: Tie,
    /// The key of the record, unless a replica is the tie.
    key: Option<String>,
}

impl<'a> PathGroup<'a> {
    /// Returns `None` if no host path is shared, or if the members have rules against sharing a node.
    pub(crate) fn of(state: &'a State, service: &'a Service, spec: &'a ServiceSpec) -> Option<Self> {
        if !state.has_data_paths(&service.namespace) {
            return None;
        }
        let mut members = Group::of(state, service, spec).members;
        let inseparable = members.len();
        let mut seen: BTreeSet<ServiceId> = members.iter().map(|member| member.service.id).collect();
        seen.extend(service.owner);
        let mut seen_mounts = BTreeSet::new();
        let mut link = None;
        let mut followed = 0;
        while let Some(member) = members.get(followed).copied() {
            followed += 1;
            let namespace = &member.service.namespace;
            for mount in member
                .spec
                .data_paths()
                .filter(|mount| seen_mounts.insert((namespace, *mount)))
            {
                for partner in state.path_partners(member.service, mount) {
                    link.get_or_insert(Link {
                        path: mount.path,
                        users: [&member.service.name, &partner.name],
                    });
                    if !seen.contains(&partner.id) {
                        let connected = Group::of(state, partner, &partner.spec).members.into_iter();
                        members.extend(connected.filter(|other| seen.insert(other.service.id)));
                    }
                    if members.len() > VOLUME_GROUP_MAX {
                        return None;
                    }
                }
            }
        }
        let group = Self {
            state,
            members,
            inseparable,
            link: link?,
        };
        (!group.has_conflict()).then_some(group)
    }

    /// Like [`Self::of`], but only if the service itself is placed with the group. Others may just be followed.
    fn followed_by(state: &'a State, service: &'a Service, spec: &'a ServiceSpec) -> Option<Self> {
        let group = Self::of(state, service, spec)?;
        let mut own = group.members[..group.inseparable].iter();
        own.any(|member| follows_host_paths(state, member.service))
            .then_some(group)
    }

    /// Like [`Self::followed_by`], but only if the service waits for the group's node rather than run elsewhere.
    fn binding(state: &'a State, service: &'a Service, spec: &'a ServiceSpec) -> Option<Self> {
        // Most services have none of these, which spares each of their replicas the search.
        let is_connected =
            spec.data_paths().next().is_some() || spec.has_local_data() || spec.joined_services().next().is_some();
        if !is_connected || spec.placement.volumes != VolumeRule::Stay {
            return None;
        }
        Self::followed_by(state, service, spec)
    }

    fn own(&self) -> Member<'a> {
        self.members[0]
    }

    /// The ids of the members.
    pub(crate) fn services(&self) -> impl Iterator<Item = ServiceId> {
        self.members.iter().map(|member| member.service.id)
    }

    /// For messages: `host path /srv/media, shared by reader and writer`.
    pub(crate) fn describe(&self) -> String {
        let mut users = self.link.users;
        users.sort();
        let [first, second] = users;
        format!("host path {}, shared by {first} and {second}", self.link.path.display())
    }

    /// Whether rules other than constraints could keep the members from running on one node.
    fn has_conflict(&self) -> bool {
        let mut host_ports = BTreeSet::new();
        self.members.iter().any(|member| {
            let ports = member.spec.ports.iter();
            let own: BTreeSet<_> = ports
                .filter_map(|port| Some((port.fixed_host_port()?, port.protocol)))
                .collect();
            !member.spec.fits_one_node()
                || self.has_opposing_affinity(*member)
                || own.into_iter().any(|port| !host_ports.insert(port))
        })
    }

    /// Whether a member must avoid another one, or follow replicas that are placed without regard to the group.
    fn has_opposing_affinity(&self, Member { service, spec }: Member<'_>) -> bool {
        let is_member = |name: &Name| self.members.iter().any(|member| member.service.name == *name);
        let mut by_name = spec.placement.service_affinity.iter();
        let mut by_label = spec.placement.label_affinity.iter();
        by_label.any(|affinity| !matches!(affinity.rule, ServiceAffinityRule::Weight(_)))
            || by_name.any(|affinity| match affinity.rule {
                ServiceAffinityRule::AntiAffinity if affinity.service == service.name => replicas(spec) > 1,
                ServiceAffinityRule::AntiAffinity => is_member(&affinity.service),
                ServiceAffinityRule::Affinity => !is_member(&affinity.service),
                ServiceAffinityRule::Weight(_) => false,
            })
    }

    /// The nodes on which every member can run.
    fn common_nodes(&self) -> Vec<NodeId> {
        let suits_all = |node: &&Node| self.members.iter().all(|member| self.suits(*member, node));
        self.state.nodes().filter(suits_all).map(|node| node.id).collect()
    }

    /// Whether a member can run on the node. A taint that was added after it got there does not release it from the group.
    fn suits(&self, Member { service, spec }: Member<'_>, node: &Node) -> bool {
        let tenant = Tenant::of(self.state, &service.namespace);
        eligible(node, spec, tenant, None).is_ok()
            || (meets_constraints(node, spec, tenant).is_ok()
                && self.state.replicas_on(node.id).any(|other| other.service == service.id))
    }

    /// Where the members have data or replicas, apart from those of the service's slot `except`.
    fn anchors(&self, except: Option<Slot>) -> Vec<Anchor> {
        let state = self.state;
        let Member { service, spec } = self.own();
        let own_claims = except.map_or_else(Vec::new, |slot| slot_claims(state, service, spec, slot));
        let own_members = self.members[..self.inseparable].iter();
        let own_paths: Vec<DataPath<'_>> = own_members.flat_map(|member| member.spec.data_paths()).collect();
        let mut anchors = Vec::new();
        for member in &self.members {
            // The first slot stands for all: in a group that is not split, the others have followed it.
            let mut claims = slot_claims(state, member.service, member.spec, member.spec.first_slot());
            claims.retain(|claim| own_claims.iter().all(|own| own.key != claim.key));
            anchors.extend(claims.into_iter().filter_map(|claim| {
                Some(Anchor {
                    node: state.volume_node(&claim.key)?,
                    tie: tie_of(&claim, &own_paths),
                    key: Some(claim.key),
                })
            }));
            let others = state
                .replicas_of(member.service.id)
                .filter(|other| other.is_active() && (other.service != service.id || Some(other.slot) != except));
            anchors.extend(others.filter_map(|other| other.node).map(|node| Anchor {
                node,
                tie: Tie::Presence,
                key: None,
            }));
        }
        anchors.retain(|anchor| anchor.tie > Tie::Presence || state.node(anchor.node).is_some_and(keeps_replicas));
        anchors
    }

    /// The strongest of the anchors for a slot of the service. They are on several nodes only if the group is split.
    fn homes(&self, slot: Slot) -> Vec<Anchor> {
        let mut anchors = self.anchors(Some(slot));
        let strongest = anchors.iter().map(|anchor| anchor.tie).max();
        anchors.retain(|anchor| Some(anchor.tie) == strongest);
        anchors
    }

    /// The nodes of those `anchors` on which the service can run.
    fn suitable(&self, anchors: &[Anchor]) -> Vec<NodeId> {
        let nodes: BTreeSet<NodeId> = anchors.iter().map(|anchor| anchor.node).collect();
        let nodes = nodes.into_iter().filter_map(|id| self.state.node(id));
        let suitable = nodes.filter(|node| self.suits(self.own(), node));
        suitable.map(|node| node.id).collect()
    }

    /// The records of the shared files that pin a slot of the service.
    fn pins(&self, slot: Slot) -> Vec<Anchor> {
        let mut homes = self.homes(slot);
        homes.retain(|anchor| anchor.tie == Tie::SharedFiles);
        homes
    }

    /// Whether all members are on one node or will be placed on one, and stay together.
    pub(crate) fn is_together(&self) -> bool {
        let stays = |member: &Member<'_>| {
            let mut replicas = self.state.replicas_of(member.service.id);
            let is_kept = (member.spec.is_pinned() && replicas.any(|replica| replica.node.is_some()))
                || member.spec.data_paths().next().is_none()
                || follows_host_paths(self.state, member.service);
            is_kept && member.spec.placement.volumes == VolumeRule::Stay
        };
        let used: BTreeSet<NodeId> = self.anchors(None).iter().map(|anchor| anchor.node).collect();
        let common = self.common_nodes();
        self.members.iter().all(stays)
            && used.len() <= 1
            && !common.is_empty()
            && used.iter().all(|node| common.contains(node))
    }
}

/// Whether the service has several replicas, and they would be spread if it shared no host path.
pub(crate) fn would_spread(state: &State, service: &Service) -> bool {
    replicas(&service.spec) > 1 && shared_volume(state, service, &service.spec).is_none() && state.nodes().count() > 1
}

/// Whether the service, or the one that it is a run of, was created with the rule of this module.
fn follows_host_paths(state: &State, service: &Service) -> bool {
    let user = state.data_user(service);
    let original = state.service_named(&user.namespace, &user.name).unwrap_or(service);
    original.metadata.follows_host_paths
}

fn tie_of(claim: &VolumeClaim, own_paths: &[DataPath<'_>]) -> Tie {
    let is_shared = claim.kind == LocalKind::Bind && own_paths.iter().any(|own| own.overlaps(Path::new(&claim.name)));
    match (claim.pinned, is_shared) {
        (true, true) => Tie::SharedFiles,
        (true, false) => Tie::OtherData,
        (false, _) => Tie::Presence,
    }
}

/// Whether replicas that nothing pins stay on the node.
fn keeps_replicas(node: &Node) -> bool {
    node.status == NodeStatus::Ready && node.availability != Availability::Drain && !node.is_shutting_down()
}

/// Adds what shared host paths require to the demand of a slot's other data, and to the nodes that it prefers.
pub(super) fn restrict(
    state: &State,
    own: Member<'_>,
    slot: Slot,
    preferred: &mut Vec<NodeId>,
    demand: &mut VolumeDemand,
) {
    let Some(group) = PathGroup::followed_by(state, own.service, own.spec) else {
        return;
    };
    let homes = group.homes(slot);
    let mut nodes = match homes.is_empty() {
        true => group.common_nodes(),
        false => group.suitable(&homes),
    };
    nodes.retain(|node| demand.nodes.as_ref().is_none_or(|allowed| allowed.contains(node)));
    if nodes.is_empty() {
        return;
    }
    if homes.is_empty() {
        // The first placement of a batch decides for all.
        let first = group.services().min().unwrap_or(own.service.id);
        demand.keys.push(format!("host-paths@{first}"));
        let counted = group.members.iter().map(|member| (member.spec, replicas(member.spec)));
        demand.reserved = total_reserved(counted);
    }
    // Its own data already requires the same.
    if demand.nodes.as_ref() == Some(&nodes) {
        return;
    }
    if homes.is_empty() {
        demand.description = group.describe();
        // Without a restriction, a machine pool can add a node for the group.
        demand.nodes = (nodes.len() < state.nodes().count()).then_some(nodes);
        return;
    }
    if preferred.is_empty() {
        preferred.clone_from(&nodes);
    }
    if own.spec.placement.volumes == VolumeRule::Stay {
        let is_predecessor = |other: &Replica| other.service == own.service.id && other.slot == slot;
        demand.is_successor = matches!(nodes[..], [home] if state.replicas_on(home).any(is_predecessor));
        demand.description = group.describe();
        demand.nodes = Some(nodes);
    }
}

/// Returns the group if a slot runs on the node that has its shared files, and so waits for that node.
pub(super) fn pinning<'a>(state: &'a State, Member { service, spec }: Member<'a>, slot: Slot) -> Option<PathGroup<'a>> {
    let group = PathGroup::binding(state, service, spec)?;
    let homes = group.suitable(&group.pins(slot));
    let active = state
        .replicas_of(service.id)
        .filter(|replica| replica.slot == slot && replica.is_active());
    // A replica on another node has nothing to wait for, and must remain free to leave.
    let mut nodes = active.filter_map(|replica| replica.node).peekable();
    (nodes.peek().is_some() && nodes.all(|node| homes.contains(&node))).then_some(group)
}

/// The records of the host paths of other services that pin this one.
pub(crate) fn shared_files<'a>(state: &'a State, service: &'a Service) -> Vec<&'a VolumeRecord> {
    let group = PathGroup::binding(state, service, &service.spec);
    let pins = group
        .into_iter()
        .flat_map(|group| group.pins(service.spec.first_slot()));
    pins.filter_map(|anchor| state.volume(&anchor.key?)).collect()
}

/// Whether a service with secrets may follow this one to its node.
pub(super) fn attracts_secrets(state: &State, Member { service, spec }: Member<'_>) -> bool {
    let group = PathGroup::of(state, service, spec);
    group.is_some_and(|group| group.members.iter().any(|member| has_secrets(member.spec)))
}

/// Describes the host path that keeps a replica on its node with other services.
pub(crate) fn explain(state: &State, replica: &Replica) -> Option<String> {
    let node = replica.node.filter(|_| replica.is_active())?;
    let spec = state.effective_spec(replica)?;
    let group = PathGroup::binding(state, state.service(replica.service)?, &spec)?;
    let is_home = group.suitable(&group.homes(replica.slot)).contains(&node);
    is_home.then(|| format!("is kept on node {} by {}", state.node_name(node), group.describe()))
}
