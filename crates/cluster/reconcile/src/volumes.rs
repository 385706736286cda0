//! Placement constraints from node-local data: which services must share a node, which node that is, and conflicts.
//!
//! **Invariant:** a pinned replica is placed only on the node that has its data. If one user of a volume is pinned, all are.
//! Out of scope: recording where data is (`state`), choosing a node for new data (`scheduler`).

use std::collections::BTreeSet;

use gantry_model::claim_volumes::claim_of;
use gantry_model::explain::Explanation;
use gantry_model::limits::VOLUME_GROUP_MAX;
use gantry_model::object::{Availability, Node, NodeStatus, Replica, Service, Slot, VolumeRecord};
use gantry_model::spec::{
    DataKind, LocalKind, Mode, PortMode, ServiceAffinityRule, ServiceSpec, VOLUME_SLOT, VolumeRule,
};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ApiError, ByteSize, Cause, ErrorCode, MilliCpu, NodeId, ServiceId};
use gantry_scheduler::{VolumeDemand, eligible, may_stay, meets_constraints};
use gantry_state::{State, VolumeClaim};

use crate::{copies, joins, released};

/// The opt-out that messages recommend.
const OPT_OUT: &str = "set x-gantry.placement.volumes to prefer";

/// A service and all services that are connected to it by shared node-local volumes or by joins.
struct Group<'a> {
    state: &'a State,
    /// The service itself comes first.
    members: Vec<(&'a Service, &'a ServiceSpec)>,
    /// Global services that mount one of the volumes. Their replicas cannot follow it, so they only restrict the choice.
    global: Vec<&'a Service>,
}

impl<'a> Group<'a> {
    fn of(state: &'a State, service: &'a Service, spec: &'a ServiceSpec) -> Self {
        let shares = |spec: &ServiceSpec| spec.placement.volumes != VolumeRule::Ignore;
        let mut members = vec![(service, spec)];
        let mut global = Vec::new();
        let mut seen: BTreeSet<_> = [service.id].into_iter().chain(service.owner).collect();
        let mut volumes = Vec::new();
        if shares(spec) && !is_global(spec) {
            volumes.extend(spec.local_volumes(&service.namespace));
        }
        let mut visited = BTreeSet::new();
        // The members before this index have had their joins followed.
        let mut followed = usize::from(!shares(spec) || is_global(spec));
        loop {
            let others: Vec<&Service> = if let Some(volume) = volumes.pop() {
                if !visited.insert(volume.clone()) || state.static_claim(&volume).is_some() {
                    continue;
                }
                state.volume_users(&volume).collect()
            } else if let Some(&(member, spec)) = members.get(followed) {
                followed += 1;
                let sources = joins::sources(state, &member.namespace, spec);
                sources.chain(joins::users(state, member)).collect()
            } else {
                break;
            };
            for other in others {
                // A cron job represents its runs, and a service its one-off commands.
                let is_run = other.owner.is_some() || other.spec.is_one_off();
                if is_run || !shares(&other.spec) || !seen.insert(other.id) {
                    continue;
                }
                if is_global(&other.spec) {
                    global.push(other);
                } else {
                    volumes.extend(other.spec.local_volumes(&other.namespace));
                    members.push((other, &other.spec));
                }
            }
        }
        Self { state, members, global }
    }

    /// The claims of all members for a slot.
    fn claims(&self, slot: Slot) -> Vec<VolumeClaim> {
        let claims = |(service, spec): &(&Service, &ServiceSpec)| slot_claims(self.state, service, spec, slot);
        self.members.iter().flat_map(claims).collect()
    }

    /// The specs of all services of the group, its own first.
    fn specs(&self) -> impl Iterator<Item = &'a ServiceSpec> {
        let members = self.members.iter().map(|(_, spec)| *spec);
        members.chain(self.global.iter().map(|service| &*service.spec))
    }

    /// What the service's namespace has been given, if it is isolated. Only an administrator can add members of another one.
    fn isolation(&self) -> Option<&'a gantry_model::resource::Isolation> {
        self.state.isolation(&self.members[0].0.namespace)
    }

    /// The node that has the data: the recorded one, or else the one that reports the most recently used volume of that name, such as
    /// one created with `gantry volume create`.
    fn locate(&self, claim: &VolumeClaim) -> Option<NodeId> {
        self.state.volume_node(&claim.key).or_else(|| {
            let occupied = released::occupied_nodes(self.state, &claim.name);
            let rank = |node: &Node| {
                let last_used = node
                    .facts
                    .volumes
                    .get(&claim.name)
                    .filter(|_| !occupied.contains(&node.id))?;
                let is_allowed = self
                    .specs()
                    .all(|spec| meets_constraints(node, spec, self.isolation()).is_ok());
                Some((is_allowed, *last_used, node.id))
            };
            let holders = claim.is_shared().then(|| self.state.nodes().filter_map(rank))?;
            holders.max().map(|(_, _, node)| node)
        })
    }

    /// The nodes on which the other services can run; `None` if that is all of them.
    fn allowed_nodes(&self) -> Option<Vec<NodeId>> {
        self.specs().nth(1)?;
        let is_eligible = |node: &&Node| {
            self.specs()
                .skip(1)
                .all(|spec| eligible(node, spec, self.isolation(), None).is_ok())
        };
        let (allowed, excluded): (Vec<&Node>, Vec<&Node>) = self.state.nodes().partition(is_eligible);
        (!excluded.is_empty()).then(|| allowed.iter().map(|node| node.id).collect())
    }

    /// What the replicas that share a node reserve in total.
    fn reserved(&self) -> (MilliCpu, ByteSize) {
        let mut cpu = 0u64;
        let mut memory = 0u64;
        for (service, spec) in &self.members {
            let count = shared_volume(self.state, service, spec).map_or(1, |_| replicas(spec).max(1));
            let each = spec.reserved();
            cpu = cpu.saturating_add(each.0.0.saturating_mul(count.into()));
            memory = memory.saturating_add(each.1.0.saturating_mul(count.into()));
        }
        (MilliCpu(cpu), ByteSize(memory))
    }

    /// Whether a replica of another slot uses the volume on the node and will stay there.
    fn is_held(&self, claim: &VolumeClaim, node: NodeId, slot: Slot) -> bool {
        let state = self.state;
        let Some(node) = state.node(node) else { return false };
        let holds = |other: &Replica| {
            let is_other = (other.service, other.slot) != (self.members[0].0.id, slot);
            let revision = state.revision_of(other.service, other.revision);
            is_other
                && other.is_active()
                && state.claims_of(other).iter().any(|other| other.key == claim.key)
                && revision
                    .is_some_and(|revision| may_stay(node, &revision.spec, state.isolation(&other.namespace)).is_ok())
        };
        let is_usable = node.status == NodeStatus::Ready && node.availability != Availability::Drain;
        is_usable && claim.is_shared() && state.replicas_on(node.id).any(holds)
    }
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

/// The [`group_keys`] of a replica.
pub(crate) fn keys_of(state: &State, replica: &Replica) -> Vec<String> {
    let service = state.service(replica.service);
    let revision = state.revision_of(replica.service, replica.revision);
    let known = service.zip(revision);
    known.map_or_else(Vec::new, |(service, revision)| {
        group_keys(state, service, &revision.spec, replica.slot)
    })
}

/// The service and those that must share its node.
pub(crate) fn group_services(state: &State, service: &Service) -> Vec<ServiceId> {
    let members = Group::of(state, service, &service.spec).members;
    members.into_iter().map(|(member, _)| member.id).collect()
}

/// Whether a move has taken data of the slot's group from the node. Replicas that ended there no longer have their volumes.
fn has_left(state: &State, (service, spec): (&Service, &ServiceSpec), slot: Slot, node: NodeId) -> bool {
    let keys = std::cell::LazyCell::new(|| group_keys(state, service, spec, slot));
    let outgoing = state
        .volume_moves()
        .filter(|volume_move| volume_move.transfer.source == node);
    let mut moved = outgoing.flat_map(|volume_move| &volume_move.keys);
    moved.any(|key| keys.contains(key) && state.volume_node(key).is_some_and(|home| home != node))
}

/// Whether a modified file pins the slot's replica with `spec`.
fn has_modified_file(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> bool {
    !state.file_claims(service.id, spec, slot).is_empty()
}

/// Whether the service's current spec mounts a modified file that pins one of its slots.
pub(crate) fn has_modified_files(state: &State, service: &Service) -> bool {
    let is_modified = |replica: &Replica| has_modified_file(state, service, &service.spec, replica.slot);
    service.spec.has_writable_copies() && state.replicas_of(service.id).any(is_modified)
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

/// Whether the service has no replicas until it is scaled out manually, which is checked for conflicts.
fn is_scaled_to_zero(spec: &ServiceSpec) -> bool {
    replicas(spec) == 0 && spec.autoscale.is_none()
}

/// A volume that all slots of the service mount.
fn shared_volume(state: &State, service: &Service, spec: &ServiceSpec) -> Option<String> {
    let mut volumes = spec.local_volumes(&service.namespace);
    volumes.find(|name| {
        !name.contains(VOLUME_SLOT)
            && state.static_claim(name).is_none()
            && spec.placement.volumes != VolumeRule::Ignore
    })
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

/// Whether a slot's replica with `spec` waits for the node of its data, by its own rule or that of a service it shares a volume with.
pub(crate) fn is_pinned(state: &State, service: &Service, spec: &ServiceSpec, slot: Slot) -> bool {
    let spec = &*spec.with_submitted(&state.submitted_volumes(spec, slot), slot);
    let by_group = || {
        let members = Group::of(state, service, spec).members;
        members.iter().any(|(_, spec)| spec.is_pinned())
    };
    let shares = spec.has_local_data() || spec.joined_services().next().is_some();
    (shares && (spec.is_pinned() || by_group())) || has_modified_file(state, service, spec, slot)
}

/// Why a replica that is not pinned must follow a shared volume to another node.
pub(crate) fn moved_away(state: &State, replica: &Replica, spec: &ServiceSpec) -> Option<String> {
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

/// The node that a replica prefers for its data, and what it requires. `predecessor` is the slot's last replica that had data.
pub(crate) fn demand(
    state: &State,
    (service, spec): (&Service, &ServiceSpec),
    slot: Slot,
    predecessor: Option<&Replica>,
) -> (Vec<NodeId>, VolumeDemand) {
    let has_data = spec.has_local_data() || has_modified_file(state, service, spec, slot);
    if matches!(slot, Slot::Node(_)) && spec.claimed_volumes(slot).next().is_none() {
        return Default::default();
    }
    let joined = joins::nodes(state, &service.namespace, spec);
    let is_joined = || slot == Slot::Index(1) && joins::users(state, service).next().is_some();
    if !has_data && joined.is_none() && !is_joined() {
        return Default::default();
    }
    let group = Group::of(state, service, spec);
    let own = slot_claims(state, service, spec, slot);
    let claims = group.claims(slot);
    let predecessor = predecessor.filter(|_| !own.iter().any(|claim| released::is_new(state, claim)));
    let inherited = predecessor
        .map(|previous| state.claims_of(previous))
        .unwrap_or_default();
    let locate = |claim: &VolumeClaim| {
        // No record was written while the rule was `ignore`.
        let is_inherited = state.volume(&claim.key).is_none()
            && inherited.iter().any(|old| old.name == claim.name)
            && own.iter().any(|own| own.key == claim.key);
        let last = predecessor.filter(|_| is_inherited).and_then(|previous| previous.node);
        last.or_else(|| group.locate(claim))
    };
    let located: Vec<(&VolumeClaim, NodeId)> = claims
        .iter()
        .filter_map(|claim| Some((claim, locate(claim)?)))
        .collect();
    let pins = || located.iter().filter(|(claim, _)| claim.pinned);
    let own_pins = || pins().filter(|(claim, _)| own.iter().any(|own| own.key == claim.key));
    let held = || located.iter().find(|(claim, node)| group.is_held(claim, *node, slot));
    let fixed = own_pins().next().or_else(|| pins().next()).or_else(held);
    let nodes = match (joined, fixed) {
        (Some(mut nodes), _) => {
            nodes.retain(|node| own_pins().all(|(_, other)| other == node));
            nodes.retain(|node| !has_left(state, (service, spec), slot, *node));
            Some(nodes)
        }
        (None, Some((_, node))) if own_pins().any(|(_, other)| other != node) => Some(Vec::new()),
        (None, Some((_, node))) => Some(vec![*node]),
        (None, None) => group.allowed_nodes(),
    };
    let preferred = fixed.or(located.first()).map(|(_, node)| *node);
    let demand = VolumeDemand {
        nodes: released::without_occupied(state, &claims, nodes),
        keys: claims.iter().map(|claim| claim.key.clone()).collect(),
        exclusive_keys: Vec::new(),
        reserved: group.reserved(),
        is_successor: fixed.is_some_and(|(_, node)| predecessor.is_some_and(|previous| previous.node == Some(*node))),
        is_resuming: false,
        description: describe_slot(&own, spec),
    };
    (Vec::from_iter(preferred.or_else(|| predecessor?.node)), demand)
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
    let has_secrets = |spec: &ServiceSpec| {
        let mut references = spec.template.references();
        spec.template.identity.service_account.is_some()
            || references.any(|reference| reference.kind == DataKind::Secret)
            || spec.containers().any(|container| !container.secrets.is_empty())
    };
    if !group.specs().any(has_secrets) {
        return Vec::new();
    }
    let is_eligible = |node: &Node| {
        group
            .specs()
            .all(|spec| meets_constraints(node, spec, group.isolation()).is_ok())
    };
    let unconfirmed = |claim: VolumeClaim| {
        let mut external = group.specs().flat_map(|spec| spec.external_volumes.iter());
        let is_known = claim.kind != LocalKind::Named
            || state.volumes(&claim.name).any(|record| record.name == claim.name)
            || external.any(|name| name.replace(VOLUME_SLOT, &slot.to_string()) == claim.name);
        if is_known {
            return None;
        }
        let holder = group.locate(&claim)?;
        let has_choice = state.nodes().any(|node| node.id != holder && is_eligible(node));
        has_choice.then(|| claim.into_record(holder, state.data_user(service)))
    };
    group.claims(slot).into_iter().filter_map(unconfirmed).collect()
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
            "if that is your data, run '{} --node {node}'; otherwise 'gantry volume rm {name} --node {node}', or remove the node",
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
    let (_, mut demand) = demand(state, (service, &*service.spec), slot, None);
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
    let home = modified
        .iter()
        .find(|volume| volume.lost.is_none())
        .map(|volume| volume.node);
    home.or_else(|| {
        predecessor
            .filter(|previous| previous.revision != replica.revision)?
            .node
    })
}

/// Why a replica stays on a node that it would otherwise leave, and a hint.
pub(crate) fn explain(state: &State, replica: &Replica) -> Option<(String, String)> {
    let node = state.node(replica.node.filter(|_| replica.is_active())?)?;
    let spec = &state.revision_of(replica.service, replica.revision)?.spec;
    let service = state.service(replica.service)?;
    if is_global(spec) || !is_pinned(state, service, spec, replica.slot) {
        return None;
    }
    let name = &node.name;
    let what = describe_slot(&slot_claims(state, service, spec, replica.slot), spec);
    if node.status == NodeStatus::Down {
        let claims = state.claims_of(replica);
        let replace = claims.iter().find_map(|claim| {
            let is_standby = |located: &copies::Located<'_>| located.copy.kind == CopyKind::Standby;
            let record = state.volume(&claim.key)?;
            let has_copy = copies::of(state, record).into_iter().find(is_standby);
            let has_backup = || record.backup.as_ref()?.succeeded_at;
            let command = has_copy
                .map(|_| "promote")
                .or_else(|| has_backup().map(|_| "restore"))?;
            Some(format!(
                "if it is off, 'gantry volume {command} --force {}' continues from a copy; ",
                copies::argument(record)
            ))
        });
        let replace = replace.unwrap_or_default();
        let hint =
            format!("start node {name} again; {replace}to discard the data, 'gantry node rm --abandon-volumes {name}'");
        let status = if node.was_shut_down() {
            "was shut down"
        } else {
            "is down"
        };
        return Some((
            format!("waiting for node {name}, which {status}: pinned by {what}"),
            hint,
        ));
    }
    let (state, first) = match node.availability {
        Availability::Drain => (
            "is drained".to_string(),
            format!("updates of pinned replicas wait for 'gantry node activate {name}'; "),
        ),
        Availability::Active | Availability::Pause => (
            may_stay(node, spec, state.isolation(&replica.namespace)).err()?,
            String::new(),
        ),
    };
    Some((
        format!("stays on node {name}, which {state}: pinned by {what}"),
        format!("{first}to stop a pinned replica, scale its service to 0; to move it without its data, {OPT_OUT}"),
    ))
}

/// Checks that a service can run with its node-local data and with the services of `state` that share it.
///
/// # Errors
/// [`ErrorCode::Conflict`] if placement rules or the rollout strategy contradict the volumes.
pub fn check_volumes(state: &State, service: &Service) -> Result<(), ApiError> {
    let spec = &*service.spec;
    if !(spec.has_local_data() || has_modified_files(state, service) || spec.joined_services().next().is_some()) {
        return Ok(());
    }
    let group = Group::of(state, service, spec);
    if group.members.len() > VOLUME_GROUP_MAX {
        let reason = format!("shares node-local volumes with too many services: the limit is {VOLUME_GROUP_MAX}");
        return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason)
            .caused_by(Cause::SharedVolume)
            .hint("use separate volumes, or set x-gantry.placement.volumes to ignore"));
    }
    let conflict = if is_scaled_to_zero(spec) {
        // Without replicas, it still pins the other services.
        fencing_conflict(&group)
    } else {
        check_volume_records(state, service)?;
        blue_green_conflict(state, service)
            .or_else(|| replica_conflict(state, service))
            .or_else(|| anti_affinity_conflict(&group))
            .or_else(|| fencing_conflict(&group))
            .or_else(|| location_conflict(&group))
            .or_else(|| constraint_conflict(&group))
    };
    conflict.map_or(Ok(()), |(reason, hint, cause)| {
        let mut error = ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint(hint);
        error.details.cause = cause;
        Err(error)
    })
}

/// Checks the size of the records that locate a service's data: each slot has its own copy of the names while it is placed.
///
/// # Errors
/// [`ErrorCode::Invalid`] if the names of the volumes and host paths, times the highest replica count, exceed 32 MiB.
fn check_volume_records(state: &State, service: &Service) -> Result<(), ApiError> {
    /// Allows the largest service (100,000 replicas) five volumes with names of 63 bytes.
    const BYTES_MAX: u64 = 32 << 20;
    let spec = &*service.spec;
    if !spec.has_local_data() {
        return Ok(());
    }
    let count = match (&spec.autoscale, spec.mode) {
        (Some(scale), _) => scale.max,
        (None, Mode::ReplicatedJob { completions, .. }) => completions,
        (None, Mode::Replicated { .. } | Mode::Global | Mode::GlobalJob) => replicas(spec),
    };
    let claims = Group::of(state, service, spec).claims(Slot::Index(1));
    let bytes: u64 = claims.iter().map(|claim| claim.key.len() as u64).sum();
    if bytes * u64::from(count) <= BYTES_MAX {
        return Ok(());
    }
    let reason =
        format!("{count} replicas with {bytes} bytes of volume names and host paths each exceed the limit of 32 MiB");
    Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason)
        .hint("use fewer replicas or fewer writable mounts"))
}

/// A reason, a hint, and the cause if the hint names a setting.
type Conflict = (String, String, Option<Cause>);

fn blue_green_conflict(state: &State, service: &Service) -> Option<Conflict> {
    let spec = &*service.spec;
    let has_private_data = spec.has_private_data() || has_modified_files(state, service);
    (has_private_data && spec.is_blue_green()).then(|| {
        let reason = "a blue-green rollout would run two replicas on the same writable volume".to_string();
        (
            reason,
            format!("use a rolling update; if the data is a cache, {OPT_OUT}"),
            Some(Cause::LocalData),
        )
    })
}

/// Replicas that share a volume, but cannot share a node.
fn replica_conflict(state: &State, service: &Service) -> Option<Conflict> {
    let spec = &*service.spec;
    let count = spec.autoscale.as_ref().map_or(replicas(spec), |scale| scale.max);
    let volume = shared_volume(state, service, spec).filter(|_| count > 1)?;
    let limit = spec.placement.max_replicas_per_node;
    let is_fixed = |port: &&gantry_model::spec::PortSpec| port.mode == PortMode::Host && port.published_last.is_none();
    let conflict_reason = match spec.ports.iter().filter(is_fixed).find_map(|port| port.published) {
        _ if (1..count).contains(&limit) => format!("max_replicas_per_node is {limit}"),
        Some(port) => format!("each publishes host port {port}"),
        None => return None,
    };
    Some((
        format!("its {count} replicas share the node-local volume {volume} and must run on one node, but {conflict_reason}"),
        "give each replica its own volume with 'x-gantry: {per_slot: true}' on the volume, or use a network file system".to_string(), Some(Cause::SharedVolume),
    ))
}

fn anti_affinity_conflict(group: &Group<'_>) -> Option<Conflict> {
    let running = || group.members.iter().filter(|(_, spec)| !is_scaled_to_zero(spec));
    running().find_map(|(service, spec)| {
        let anti_affinity = spec.placement.service_affinity.iter();
        let mut anti_affinity = anti_affinity.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity);
        let other = anti_affinity.find(|rule| match rule.service == service.name {
            true => replicas(spec) > 1 && shared_volume(group.state, service, spec).is_some(),
            false => running().any(|(other, _)| other.namespace == service.namespace && other.name == rule.service),
        })?;
        let reason = format!(
            "{} has anti-affinity to {}, but they share a node-local volume",
            service.name, other.service
        );
        Some((
            reason,
            "remove the rule, or use a network file system".to_string(),
            None,
        ))
    })
}

/// An exclusive service that is pinned only by another one. Its agent would stop it in a partition, although no successor can start.
fn fencing_conflict(group: &Group<'_>) -> Option<Conflict> {
    let mut running = group.members.iter().filter(|(_, spec)| !is_scaled_to_zero(spec));
    let (leased, _) = running.find(|(_, spec)| spec.is_leased() && !spec.is_pinned())?;
    let (pinned, _) = group.members.iter().find(|(_, spec)| spec.is_pinned())?;
    // Any other member is not at fault, and must remain editable.
    [leased.id, pinned.id].contains(&group.members[0].0.id).then(|| {
        let leased = leased.object();
        let pinned = pinned.object();
        let reason = format!(
            "{leased} is exclusive and may move, but shares a node-local volume with {pinned}, which is pinned: \
             it would stop in a network partition without a successor"
        );
        let hint = "set x-gantry.placement.volumes to stay for both services, or to prefer for both";
        (reason, hint.to_string(), Some(Cause::LocalData))
    })
}

/// Existing data that is on different nodes, or on a node that the constraints exclude.
fn location_conflict(group: &Group<'_>) -> Option<Conflict> {
    let state = group.state;
    let (service, spec) = group.members[0];
    let filled = state.replicas_of(service.id).map(|replica| replica.slot);
    let mut slots: BTreeSet<Slot> = filled.chain([spec.first_slot()]).collect();
    slots.retain(|slot| {
        spec.position_of(*slot)
            .is_some_and(|position| position < replicas(spec))
    });
    slots.into_iter().find_map(|slot| {
        let claims = group.claims(slot);
        // A volume from a lost history gets its record, and can be moved, only once a replica waits for it.
        let is_unsettled = |claim: &VolumeClaim| {
            state.volume(&claim.key).is_none() && copies::unverified(state).any(|located| located.name == claim.name)
        };
        let pinned = claims.iter().filter(|claim| claim.pinned && !is_unsettled(claim));
        let mut located = pinned.filter_map(|claim| Some((claim, state.node(group.locate(claim)?)?)));
        let (claim, node) = located.next()?;
        let place = |claim: &VolumeClaim, node: &Node| format!("{} on node {}", describe([claim]), node.name);
        let mut hint = format!("to start on another node without the data, {OPT_OUT}");
        let separated = located.find(|(_, other)| other.id != node.id);
        let mut movable = [claim].into_iter().chain(separated.map(|(other, _)| other));
        if let Some(named) = movable.find(|volume| volume.kind == LocalKind::Named) {
            // Only a volume that a replica has been placed on can move.
            let first = match state.volume(&named.key) {
                Some(_) => "first",
                None => "first start a service with that volume on its node, and then",
            };
            hint = format!(
                "to take the data along, {first} run 'gantry volume move {} NODE'; {hint}",
                named.name
            );
        }
        let here = place(claim, node);
        let reason = match separated {
            Some((other, elsewhere)) => format!("is pinned to two nodes, by {here} and by {}", place(other, elsewhere)),
            None => format!(
                "is pinned by {here}, which {}",
                meets_constraints(node, spec, group.isolation()).err()?
            ),
        };
        Some((reason, hint, Some(Cause::LocalData)))
    })
}

/// Services that share a volume and have no node in common.
fn constraint_conflict(group: &Group<'_>) -> Option<Conflict> {
    let (service, spec) = group.members[0];
    group.specs().nth(1)?;
    let meets = |node: &Node, spec: &ServiceSpec| meets_constraints(node, spec, group.isolation()).is_ok();
    let nodes = || group.state.nodes();
    let own: Vec<&Node> = nodes().filter(|node| meets(node, spec)).collect();
    // The service is at fault only if it excludes nodes that would otherwise do. Rejecting it for a conflict among the others would
    // keep an operator from correcting the services one at a time.
    let excludes = |others: &[&ServiceSpec]| {
        let is_eligible = |node: &Node| others.iter().all(|other| meets(node, other));
        nodes().any(is_eligible) && !own.iter().copied().any(is_eligible)
    };
    let others: Vec<&ServiceSpec> = group.specs().skip(1).collect();
    if own.is_empty() || !(excludes(&others) || others.chunks(1).any(excludes)) {
        return None;
    }
    let members = group.members.iter().skip(1).map(|(other, _)| *other);
    let others: Vec<String> = members
        .chain(group.global.iter().copied())
        .map(Service::object)
        .collect();
    let volumes: BTreeSet<String> = spec.local_volumes(&service.namespace).collect();
    let shared = match volumes.is_empty() {
        true => "volumes or namespaces".to_string(),
        false => format!("the node-local volume {}", Vec::from_iter(volumes).join(", ")),
    };
    let reason = format!(
        "shares {shared} with {}, but no node satisfies the constraints of all of them",
        others.join(", ")
    );
    let hint = "change the constraints or node labels so that one node suits all, or use a network file system";
    Some((reason, hint.to_string(), None))
}
