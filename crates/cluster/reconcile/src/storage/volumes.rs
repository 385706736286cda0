//! Placement constraints from node-local data: which services must share a node, and which node that is. [`conflicts`] rejects
//! services that contradict them, and [`path_group`] adds the services that share a host path.
//!
//! **Invariant:** a pinned replica is placed only on the node that has its data. If one user of a volume is pinned, all are.
//! Out of scope: recording where data is (`state`), choosing a node for new data (`scheduler`).
//!
//! # Example
//!
//! `db` mounts the volume `data`, `backup` mounts `data` and `dumps`, and `upload` mounts `dumps`. The three form one [`Group`], although
//! `db` and `upload` have no volume in common. For a replica of `upload`, [`demand`] accepts:
//!
//! | The data | Acceptable nodes |
//! |---|---|
//! | No volume exists yet | those on which `db` and `backup` can run too |
//! | `data` is on alpha, and `dumps` does not exist yet | only alpha, even while it is down |
//! | `data` is on alpha and `dumps` on beta | only beta: a replica's own data comes first |
//! | Both are on alpha, and all three have the rule `prefer` | only alpha while another replica stays there on a volume; otherwise as in the first row, with alpha preferred |
//!
//! A replica whose own volumes are on two nodes, like that of `backup` in the third row, has no acceptable node.

mod conflicts;
pub(crate) mod path_group;

use std::collections::BTreeSet;

use gantry_model::claim_volumes::claim_of;
use gantry_model::explain::Explanation;
use gantry_model::object::{Availability, Node, NodeStatus, Replica, Service, Slot, VolumeRecord};
use gantry_model::spec::{DataKind, LocalKind, Mode, ServiceSpec, VOLUME_SLOT, VolumeRule};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ByteSize, Hint, MilliCpu, NodeId, Remedy, ServiceId, hint};
use gantry_scheduler::{Tenant, VolumeDemand, eligible, may_stay, meets_constraints};
use gantry_state::{State, VolumeClaim};

use crate::storage::usable_copies::SpareCopy;
use crate::storage::{copies, csi_placement, joins, released_volumes};
pub use conflicts::check_volumes;

/// The opt-out that messages recommend.
const OPT_OUT: &str = "set x-gantry.placement.volumes to prefer";

/// A service and all services that are connected to it by shared node-local volumes or by joins.
struct Group<'a> {
    state: &'a State,
    /// The service itself comes first.
    members: Vec<Member<'a>>,
    /// Global services that mount one of the volumes. Their replicas cannot follow it, so they only restrict the choice.
    global: Vec<&'a Service>,
}

/// A service of a [`Group`]. Only the first one's spec may be that of another revision than the current one.
#[derive(Clone, Copy)]
struct Member<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
}

impl<'a> Group<'a> {
    /// Follows volumes and joins from the service until no further service is found.
    fn of(state: &'a State, service: &'a Service, spec: &'a ServiceSpec) -> Self {
        let mut group = Self {
            state,
            members: vec![Member { service, spec }],
            global: Vec::new(),
        };
        if !shares_volumes(spec) || is_global(spec) {
            return group;
        }
        let mut seen_services: BTreeSet<ServiceId> = [service.id].into_iter().chain(service.owner).collect();
        let mut seen_volumes = BTreeSet::new();
        let mut pending_volumes: Vec<String> = spec.local_volumes(&service.namespace).collect();
        // The members before this index have had their joins followed.
        let mut followed = 0;
        loop {
            let connected: Vec<&Service> = if let Some(volume) = pending_volumes.pop() {
                // A claim that is bound to a submitted PersistentVolume has no node-local volume of its own.
                if !seen_volumes.insert(volume.clone()) || state.static_claim(&volume).is_some() {
                    continue;
                }
                state.volume_users(&volume).collect()
            } else if let Some(member) = group.members.get(followed).copied() {
                followed += 1;
                let sources = joins::sources(state, &member.service.namespace, member.spec);
                sources.chain(joins::users(state, member.service)).collect()
            } else {
                return group;
            };
            for other in connected {
                // A cron job represents its runs, and a service its one-off commands.
                let is_run = other.owner.is_some() || other.spec.is_one_off();
                if is_run || !shares_volumes(&other.spec) || !seen_services.insert(other.id) {
                    continue;
                }
                if is_global(&other.spec) {
                    group.global.push(other);
                } else {
                    pending_volumes.extend(other.spec.local_volumes(&other.namespace));
                    group.members.push(Member {
                        service: other,
                        spec: &other.spec,
                    });
                }
            }
        }
    }

    /// The service for which the group was built.
    fn own(&self) -> Member<'a> {
        self.members[0]
    }

    /// Whether it has only that service.
    fn is_single(&self) -> bool {
        self.members.len() == 1 && self.global.is_empty()
    }

    /// The claims of all members for a slot.
    fn claims(&self, slot: Slot) -> Vec<VolumeClaim> {
        self.members
            .iter()
            .flat_map(|member| slot_claims(self.state, member.service, member.spec, slot))
            .collect()
    }

    /// The specs of all services of the group, its own first.
    fn specs(&self) -> impl Iterator<Item = &'a ServiceSpec> {
        let members = self.members.iter().map(|member| member.spec);
        members.chain(self.global.iter().map(|service| &*service.spec))
    }

    /// The service's namespace. Only an administrator can add members of another one.
    fn tenant(&self) -> Tenant<'a> {
        Tenant::of(self.state, &self.own().service.namespace)
    }

    /// Whether the node meets the constraints of all services.
    fn allows(&self, node: &Node) -> bool {
        self.specs()
            .all(|spec| meets_constraints(node, spec, self.tenant()).is_ok())
    }

    /// The node that has the data: the recorded one, or else the one that reports the most recently used volume of that name, such as
    /// one created with `gantry volume create`.
    fn locate(&self, claim: &VolumeClaim) -> Option<NodeId> {
        if let Some(recorded) = self.state.volume_node(&claim.key) {
            return Some(recorded);
        }
        // Where each slot has its own copy, a name does not show whose data a volume is.
        if !claim.is_shared() {
            return None;
        }
        // On these nodes the name is that of a deleted Kubernetes claim's volume.
        let occupied = released_volumes::occupied_nodes(self.state, &claim.name);
        // A node that the constraints allow is preferred to one with a more recent volume.
        self.state
            .nodes()
            .filter(|node| node.facts.volumes.contains_key(&claim.name) && !occupied.contains(&node.id))
            .max_by_key(|node| (self.allows(node), node.facts.volumes.get(&claim.name).copied(), node.id))
            .map(|node| node.id)
    }

    /// The nodes on which the other services can run; `None` if that is all of them.
    fn allowed_nodes(&self) -> Option<Vec<NodeId>> {
        if self.is_single() {
            return None;
        }
        let mut allowed = Vec::new();
        let mut is_any_excluded = false;
        for node in self.state.nodes() {
            let mut others = self.specs().skip(1);
            if others.all(|spec| eligible(node, spec, self.tenant(), None).is_ok()) {
                allowed.push(node.id);
            } else {
                is_any_excluded = true;
            }
        }
        is_any_excluded.then_some(allowed)
    }

    /// What the replicas that share a node reserve in total.
    fn reserved(&self) -> (MilliCpu, ByteSize) {
        total_reserved(self.members.iter().map(|member| {
            // With a volume for each slot, only one replica of the service has to share the node.
            match shared_volume(self.state, member.service, member.spec) {
                Some(_) => (member.spec, replicas(member.spec)),
                None => (member.spec, 1),
            }
        }))
    }

    /// Whether a replica of another slot uses the volume on the node and will stay there.
    fn is_held(&self, claim: &VolumeClaim, node: NodeId, slot: Slot) -> bool {
        let Some(node) = self.state.node(node) else {
            return false;
        };
        let is_usable = node.status == NodeStatus::Ready && node.availability != Availability::Drain;
        if !is_usable || !claim.is_shared() {
            return false;
        }
        let own_service = self.own().service.id;
        self.state
            .replicas_on(node.id)
            .filter(|other| other.service != own_service || other.slot != slot)
            .any(|other| stays_on_volume(self.state, node, other, claim))
    }

    /// Whether `claim` is of a named volume that has no record, and that no service declares as external.
    fn is_unrecorded(&self, claim: &VolumeClaim, slot: Slot) -> bool {
        claim.kind == LocalKind::Named
            && !self.state.volumes(&claim.name).any(|record| record.name == claim.name)
            && !self
                .specs()
                .flat_map(|spec| spec.external_volumes.iter())
                .any(|name| name.replace(VOLUME_SLOT, &slot.to_string()) == claim.name)
    }
}

/// What the given numbers of replicas of each spec reserve in total. A service that is scaled to zero counts as one replica.
fn total_reserved<'a>(counted: impl Iterator<Item = (&'a ServiceSpec, u32)>) -> (MilliCpu, ByteSize) {
    let mut cpu = 0u64;
    let mut memory = 0u64;
    for (spec, count) in counted {
        let count = u64::from(count.max(1));
        let (MilliCpu(cpu_each), ByteSize(memory_each)) = spec.reserved();
        cpu = cpu.saturating_add(cpu_each.saturating_mul(count));
        memory = memory.saturating_add(memory_each.saturating_mul(count));
    }
    (MilliCpu(cpu), ByteSize(memory))
}

/// Whether a replica on the node uses the claim's data, and has no reason to leave.
fn stays_on_volume(state: &State, node: &Node, replica: &Replica, claim: &VolumeClaim) -> bool {
    replica.is_active()
        && state.claims_of(replica).iter().any(|used| used.key == claim.key)
        && state
            .effective_spec(replica)
            .is_some_and(|spec| may_stay(node, &spec, Tenant::of(state, &replica.namespace)).is_ok())
}

/// Whether a volume name means the same data for this service as for others. Otherwise it uses whatever its node has.
fn shares_volumes(spec: &ServiceSpec) -> bool {
    spec.placement.volumes != VolumeRule::Ignore
}

/// The data of a slot's replica with `spec`, including the shipped files that the slot has modified.
fn slot_claims(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> Vec<VolumeClaim> {
    let mut claims = state.volume_claims(service, spec, slot);
    claims.extend(state.file_claims(service.id, spec, slot));
    claims
}

/// The keys of the data that a slot's replica with `spec` must share a node with. A join binds every slot to the first.
pub(crate) fn group_keys(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> Vec<String> {
    let group = Group::of(state, service, spec);
    let has_joins = group.specs().any(|spec| spec.joined_services().next().is_some());
    let first = has_joins.then(|| group.claims(Slot::Index(1))).into_iter().flatten();
    let claims = group.claims(slot).into_iter().chain(first);
    claims.map(|claim| claim.key).collect()
}

/// The [`group_keys`] of a replica, and the keys of its CSI volumes, which a restore may replace.
pub(crate) fn keys_of(state: &State, replica: &Replica) -> Vec<String> {
    let Some(service) = state.service(replica.service) else {
        return Vec::new();
    };
    let Some(revision) = state.revision_without_changes(replica) else {
        return Vec::new();
    };
    let mut keys = group_keys(state, service, &revision.spec, replica.slot);
    let claims = revision.spec.claimed_volumes(replica.slot);
    keys.extend(claims.filter(|claim| state.csi_volume(claim).is_some()));
    keys
}

/// The service and those that must share its node.
pub(crate) fn group_services(state: &State, service: &Service) -> Vec<ServiceId> {
    let members = Group::of(state, service, &service.spec).members;
    members.into_iter().map(|member| member.service.id).collect()
}

/// Whether a move has taken data of the slot's group from the node. Replicas that ended there no longer have their volumes.
fn has_left(state: &State, member: Member<'_>, slot: Slot, node: NodeId) -> bool {
    // Usually nothing has moved off the node, and the keys are not needed.
    let keys = std::cell::LazyCell::new(|| group_keys(state, member.service, member.spec, slot));
    state
        .volume_moves()
        .filter(|volume_move| volume_move.transfer.source == node)
        .flat_map(|volume_move| &volume_move.keys)
        .any(|key| keys.contains(key) && state.volume_node(key).is_some_and(|home| home != node))
}

/// Whether a modified file pins the slot's replica with `spec`.
fn has_modified_file(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> bool {
    !state.file_claims(service.id, spec, slot).is_empty()
}

/// Whether the service's current spec mounts a modified file that pins one of its slots.
pub(crate) fn has_modified_files(state: &State, service: &Service) -> bool {
    service.spec.has_writable_copies()
        && state
            .replicas_of(service.id)
            .any(|replica| has_modified_file(state, service, &service.spec, replica.slot))
}

/// Like [`ServiceSpec::is_single_writer`], but also true for a slot with a modified file.
pub(crate) fn is_single_writer(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> bool {
    spec.is_single_writer() || (has_modified_file(state, service, spec, slot) && !spec.is_blue_green())
}

/// Whether [`is_single_writer`] holds for any slot with the service's current spec.
pub(crate) fn has_single_writer(state: &State, service: &Service) -> bool {
    service.spec.is_single_writer() || (has_modified_files(state, service) && !service.spec.is_blue_green())
}

fn is_global(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, Mode::Global | Mode::GlobalJob)
}

/// The number of long-running replicas.
fn replicas(spec: &ServiceSpec) -> u32 {
    match spec.mode {
        Mode::Replicated { replicas } => replicas,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => 1,
    }
}

/// A volume that all slots of the service mount.
fn shared_volume(state: &State, service: &Service, spec: &ServiceSpec) -> Option<String> {
    spec.local_volumes(&service.namespace)
        .find(|name| !name.contains(VOLUME_SLOT) && state.static_claim(name).is_none() && shares_volumes(spec))
}

fn describe<'a>(claims: impl IntoIterator<Item = &'a VolumeClaim>) -> String {
    let names: BTreeSet<String> = claims
        .into_iter()
        .map(|claim| match claim_of(&claim.name) {
            Some((_, name)) => format!("volume claim {name}"),
            None => claim.kind.describe(&claim.name),
        })
        .collect();
    Vec::from_iter(names).join(", ")
}

/// Describes what binds a slot to its node.
fn describe_slot(claims: &[VolumeClaim], spec: &ServiceSpec) -> String {
    let mut parts = vec![describe(claims), joins::describe(spec)];
    parts.retain(|part| !part.is_empty());
    match parts.is_empty() {
        true => "the data of the services that share its node".to_string(),
        false => parts.join(", "),
    }
}

/// Whether a slot's replica with `spec` waits for the node of its data, by its own rule or that of a service it shares data with.
pub(crate) fn is_pinned(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> bool {
    let spec = &*spec.with_submitted(&state.submitted_volumes(spec, slot), slot);
    let has_data_or_joins = spec.has_local_data() || spec.joined_services().next().is_some();
    // The service's own rule is checked first, because building the group is expensive.
    if has_data_or_joins && (spec.is_pinned() || is_pinned_by_group(state, service, spec)) {
        return true;
    }
    has_modified_file(state, service, spec, slot)
        || path_group::pinning(state, Member { service, spec }, slot).is_some()
}

fn is_pinned_by_group(state: &State, service: &Service, spec: &ServiceSpec) -> bool {
    let group = Group::of(state, service, spec);
    group.members.iter().any(|member| member.spec.is_pinned())
}

/// Why a replica that is not pinned must follow a shared volume to another node.
pub(crate) fn moved_away(state: &State, replica: &Replica, spec: &ServiceSpec) -> Option<String> {
    if let Some(reason) = csi_placement::held_elsewhere(state, replica) {
        return Some(reason);
    }
    let has_data = spec.has_local_data();
    if (has_data && spec.is_pinned()) || spec.mode.is_job() {
        return None;
    }
    let joined = joins::moved_away(state, replica, spec);
    if joined.is_some() || !has_data {
        return joined;
    }
    let mut shared = state.claims_of(replica).into_iter().filter(VolumeClaim::is_shared);
    shared.find_map(|claim| {
        let home = state
            .volume_node(&claim.key)
            .filter(|home| Some(*home) != replica.node)?;
        Some(format!(
            "volume {} moved to node {}",
            claim.name,
            state.node(home)?.name
        ))
    })
}

/// A service with the spec that one of its replicas runs, which may be that of an earlier revision.
#[derive(Clone, Copy)]
pub(crate) struct ServiceRevision<'a> {
    pub(crate) service: &'a Service,
    pub(crate) spec: &'a ServiceSpec,
}

impl<'a> ServiceRevision<'a> {
    pub(crate) fn new(service: &'a Service, spec: &'a ServiceSpec) -> Self {
        Self { service, spec }
    }
}

/// The node that a replica prefers for its data, and what it requires. `predecessor` is the slot's last replica that had data.
pub(crate) fn demand(
    state: &State,
    ServiceRevision { service, spec }: ServiceRevision<'_>,
    slot: Slot,
    predecessor: Option<&Replica>,
) -> (Vec<NodeId>, VolumeDemand) {
    let has_data = spec.has_local_data() || has_modified_file(state, service, spec, slot);
    // The slot of a global service is its node.
    if matches!(slot, Slot::Node(_)) && spec.claimed_volumes(slot).next().is_none() {
        return Default::default();
    }
    let joined = joins::nodes(state, &service.namespace, spec);
    let has_data_paths = spec.data_paths().next().is_some();
    let (mut preferred, mut demand) = if has_data || joined.is_some() || is_joined_by_others(state, service, slot) {
        demand_of_group(state, ServiceRevision { service, spec }, slot, predecessor, joined)
    } else if has_data_paths {
        Default::default()
    } else {
        return Default::default();
    };
    path_group::restrict(state, Member { service, spec }, slot, &mut preferred, &mut demand);
    (preferred, demand)
}

/// The part of [`demand`] that follows from the slot's [`Group`]. `joined` are the nodes of the containers that it joins.
fn demand_of_group(
    state: &State,
    ServiceRevision { service, spec }: ServiceRevision<'_>,
    slot: Slot,
    predecessor: Option<&Replica>,
    joined: Option<Vec<NodeId>>,
) -> (Vec<NodeId>, VolumeDemand) {
    let group = Group::of(state, service, spec);
    let own = slot_claims(state, service, spec, slot);
    let mut claims = group.claims(slot);
    if spec.placement.volumes != service.spec.placement.volumes {
        pin_as_current_revision(state, service, slot, &mut claims);
    }
    // A Kubernetes claim that was created again has nothing to do with the predecessor's data.
    let predecessor = predecessor.filter(|_| !own.iter().any(|claim| released_volumes::is_new(state, claim)));
    let existing = locate_all(&group, &claims, &own, predecessor);
    let required = required_node(&group, &existing, slot);
    let nodes = match (joined, required) {
        (Some(mut nodes), _) => {
            nodes.retain(|node| has_all_own_data(&existing, *node) && !has_left(state, group.own(), slot, *node));
            Some(nodes)
        }
        (None, Some(node)) if has_all_own_data(&existing, node) => Some(vec![node]),
        // Starting on either node would hide a part of its data.
        (None, Some(_)) => Some(Vec::new()),
        (None, None) => group.allowed_nodes(),
    };

    let previous_node = predecessor.and_then(|previous| previous.node);
    let preferred = required.or(existing.first().map(|data| data.node)).or(previous_node);
    let demand = VolumeDemand {
        nodes: released_volumes::without_occupied(state, &claims, nodes),
        keys: claims.iter().map(|claim| claim.key.clone()).collect(),
        exclusive_keys: Vec::new(),
        reserved: group.reserved(),
        is_successor: required.is_some() && required == previous_node,
        is_resuming: false,
        description: describe_slot(&own, spec),
        csi: None,
    };
    (Vec::from_iter(preferred), demand)
}

/// Pins those `claims` that the service's current spec pins. A replica of an earlier revision, for which a volume was a cache, would
/// otherwise start elsewhere and take the volume's record along.
fn pin_as_current_revision(state: &State, service: &Service, slot: Slot, claims: &mut [VolumeClaim]) {
    let current = state.volume_claims(service, &service.spec, slot);
    for claim in claims {
        claim.pinned |= current.iter().any(|other| other.pinned && other.key == claim.key);
    }
}

/// Whether other services must run on the node of this slot. They join only the first.
fn is_joined_by_others(state: &State, service: &Service, slot: Slot) -> bool {
    slot == Slot::Index(1) && joins::users(state, service).next().is_some()
}

/// Data of a group that is known to be on a node.
struct ExistingData<'a> {
    claim: &'a VolumeClaim,
    node: NodeId,
    /// Whether the replica itself mounts it, and not only another member of the group.
    is_own: bool,
}

/// Returns those of the group's `claims` whose data exists. `own` are the claims of the replica.
fn locate_all<'a>(
    group: &Group<'_>,
    claims: &'a [VolumeClaim],
    own: &[VolumeClaim],
    predecessor: Option<&Replica>,
) -> Vec<ExistingData<'a>> {
    let state = group.state;
    let previous_claims = predecessor
        .map(|previous| state.claims_of(previous))
        .unwrap_or_default();
    let mut existing = Vec::new();
    for claim in claims {
        let is_own = own.iter().any(|own| own.key == claim.key);
        // No record was written while the rule was `ignore`, but the predecessor shows where the data is.
        let is_inherited = is_own
            && state.volume(&claim.key).is_none()
            && previous_claims.iter().any(|previous| previous.name == claim.name);
        let inherited_node = predecessor.filter(|_| is_inherited).and_then(|previous| previous.node);
        if let Some(node) = inherited_node.or_else(|| group.locate(claim)) {
            existing.push(ExistingData { claim, node, is_own });
        }
    }
    existing
}

/// Returns the node on which the data requires the replica to run: that of its own pinned data, or else of another member's, or else
/// that of a volume which is in use. Leaving such a volume would split it in two.
fn required_node(group: &Group<'_>, existing: &[ExistingData<'_>], slot: Slot) -> Option<NodeId> {
    existing
        .iter()
        .find(|data| data.claim.pinned && data.is_own)
        .or_else(|| existing.iter().find(|data| data.claim.pinned))
        .or_else(|| existing.iter().find(|data| group.is_held(data.claim, data.node, slot)))
        .map(|data| data.node)
}

/// Whether all existing data that pins the replica itself is on the node.
fn has_all_own_data(existing: &[ExistingData<'_>], node: NodeId) -> bool {
    existing
        .iter()
        .filter(|data| data.claim.pinned && data.is_own)
        .all(|data| data.node == node)
}

/// Returns the records that a slot would get only because a node reports a volume that no replica has created. Its replica waits for
/// an operator, since volume names are predictable and the node would receive its secrets.
///
/// There are none without secrets, for external volumes, if no other node is eligible, or if a recovery may have lost the records.
#[must_use]
pub fn unconfirmed_volumes(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> Vec<VolumeRecord> {
    if !spec.has_local_data() || matches!(slot, Slot::Node(_)) || state.recovery().is_some() {
        return Vec::new();
    }
    let group = Group::of(state, service, spec);
    if !group.specs().any(has_secrets) && !path_group::attracts_secrets(state, group.own()) {
        return Vec::new();
    }
    let mut unconfirmed = Vec::new();
    for claim in group.claims(slot) {
        // If no other node is allowed, the report has no influence on who gets the secrets.
        if group.is_unrecorded(&claim, slot)
            && let Some(holder) = group.locate(&claim)
            && state.nodes().any(|node| node.id != holder && group.allows(node))
        {
            unconfirmed.push(claim.into_record(holder, state.data_user(service)));
        }
    }
    unconfirmed
}

/// Whether the node of a replica receives a secret or the token of a service account.
fn has_secrets(spec: &ServiceSpec) -> bool {
    let mut references = spec.template.references();
    spec.template.identity.service_account.is_some()
        || references.any(|reference| reference.kind == DataKind::Secret)
        || spec.containers().any(|container| !container.secrets.is_empty())
}

/// Explains why a slot's replica is not placed, if it has [`unconfirmed_volumes`].
pub(crate) fn await_confirmation(
    state: &State,
    service: &Service,
    spec: &ServiceSpec,
    slot: Slot,
) -> Option<Explanation> {
    let record = unconfirmed_volumes(state, service, spec, slot).pop()?;
    let node = &state.node(record.node)?.name;
    let name = &record.name;
    Some(Explanation {
        summary: format!(
            "node {node} reports volume {name}, which no replica has created, and would receive the secrets"
        ),
        hint: format!(
            "if that is your data, run `{} --node {node}`; otherwise `gantry volume rm {name} --node {node}`, or remove the node",
            copies::list_command(&record)
        ),
        ..Explanation::default()
    })
}

/// What node-local data requires of every further slot of a service. Only shared volumes restrict a slot that has no data yet.
#[must_use]
pub fn demand_of_new_slot(state: &State, service: &Service) -> VolumeDemand {
    // Slots are numbered from 1.
    let slot = Slot::Index(0);
    let (_, mut demand) = demand(state, ServiceRevision::new(service, &service.spec), slot, None);
    let mut shared = state.volume_claims(service, &service.spec, slot);
    shared.retain(VolumeClaim::is_shared);
    demand.description = describe_slot(&shared, &service.spec);
    demand.keys = shared.into_iter().map(|claim| claim.key).collect();
    demand
}

/// The node that a replica with writable shipped files prefers: the one with a modified file, or in an update its predecessor's, which
/// may still write to them.
pub(crate) fn home_of_copies(state: &State, replica: &Replica, predecessor: Option<&Replica>) -> Option<NodeId> {
    let modified = state.modified_files(replica.service, replica.slot);
    if let Some(volume) = modified.iter().find(|volume| volume.lost.is_none()) {
        return Some(volume.node);
    }
    predecessor
        .filter(|previous| previous.revision != replica.revision)
        .and_then(|previous| previous.node)
}

/// The remedy for a replica that is pinned to a node which its namespace may no longer use.
const LEAVE_LOST_NODE: &str = "ask a cluster admin to run `gantry volume move VOLUME NODE`; until then, do not stop the replica, \
                               because it cannot start again on this node";

/// Why a replica stays on a node that it would otherwise leave, and a hint.
pub(crate) fn explain(state: &State, replica: &Replica) -> Option<(String, Hint)> {
    if !replica.is_active() {
        return None;
    }
    let node = state.node(replica.node.or_else(|| replaceable_home(state, replica))?)?;
    let spec = &state.effective_spec(replica)?;
    let service = state.service(replica.service)?;
    if is_global(spec) || !is_pinned(state, service, spec, replica.slot) {
        return None;
    }
    let name = &node.name;
    let claims = slot_claims(state, service, spec, replica.slot);
    let what = match path_group::pinning(state, Member { service, spec }, replica.slot) {
        Some(group) if !spec.is_pinned() => group.describe(),
        Some(_) | None => describe_slot(&claims, spec),
    };
    if node.status == NodeStatus::Down {
        let failover = failover_hint(state, replica).unwrap_or_default();
        let status = if node.was_shut_down() {
            "was shut down"
        } else {
            "is down"
        };
        let standby = standby_promotion_obstacle(state, replica, spec).unwrap_or_default();
        return Some((
            format!("waiting for node {name}, which {status}: pinned by {what}{standby}"),
            hint!(
                "start node {name} again; {}to discard the data, {}",
                failover,
                Remedy::abandon_node(name)
            ),
        ));
    }
    let remedy = format!("to stop a pinned replica, scale its service to 0; to move it without its data, {OPT_OUT}");
    match node.availability {
        Availability::Drain => Some((
            format!("stays on node {name}, which is drained: pinned by {what}"),
            hint!(
                "updates of pinned replicas wait for {}; {remedy}",
                Remedy::ActivateNode(name.clone())
            ),
        )),
        Availability::Active | Availability::Pause => {
            let tenant = Tenant::of(state, &replica.namespace);
            let reason = may_stay(node, spec, tenant).err()?;
            let remedy = if tenant.may_use(node) { &remedy } else { LEAVE_LOST_NODE };
            Some((
                format!("stays on node {name}, which {reason}: pinned by {what}"),
                remedy.into(),
            ))
        }
    }
}

/// Returns the node that has the data of an unplaced replica, if it is down and a copy could take its place. The scheduler's explanation
/// does not cover copies.
fn replaceable_home(state: &State, replica: &Replica) -> Option<NodeId> {
    let claims = state.claims_of(replica);
    let mut homes = claims.iter().filter_map(|claim| state.volume_node(&claim.key));
    let home = homes.find(|node| !state.is_ready(*node))?;
    failover_hint(state, replica).map(|_| home)
}

/// The clause that explains why a standby copy has not replaced the replica's volumes, if its policy promises that.
fn standby_promotion_obstacle(state: &State, replica: &Replica, spec: &ServiceSpec) -> Option<String> {
    if !spec.promotes_automatically() {
        return None;
    }
    let claims = state.claims_of(replica);
    let standby = claims.iter().find_map(|claim| state.standby_of(&claim.key))?;
    let target = state.node_name(standby.transfer.target);
    Some(format!(
        "; standby copy on node {target}: {}",
        standby.failure.as_ref()?
    ))
}

/// The part of a hint that continues without a node that is down, if a volume of the replica has a spare copy or a backup.
fn failover_hint(state: &State, replica: &Replica) -> Option<Hint> {
    for claim in state.claims_of(replica) {
        let Some(record) = state.volume(&claim.key) else {
            continue;
        };
        let spares = SpareCopy::of(state, record);
        let has_standby = spares.iter().any(|spare| spare.kind == CopyKind::Standby);
        let volume = copies::argument(record);
        let remedy = if has_standby {
            Remedy::PromoteVolume { volume, force: true }
        } else if record
            .backup
            .as_ref()
            .is_some_and(|backup| backup.succeeded_at.is_some())
        {
            Remedy::RestoreVolume { volume, force: true }
        } else if spares.iter().any(|spare| spare.node.id != record.node) {
            let list = copies::list_command(record);
            return Some(hint!("if it is off, `{list}` lists the older copies on other nodes; "));
        } else {
            continue;
        };
        return Some(hint!("if it is off, {} continues from a copy; ", remedy));
    }
    None
}
