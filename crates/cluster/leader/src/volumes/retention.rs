//! Decides when old and standby copies leave their disks, and finds the volumes that need an operator.
//!
//! **Invariant:** a copy that no user has deleted is removed only while a node that is up has a copy that includes it.
//! Out of scope: deleted copies, which their nodes remove.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::claim_volumes::original_name;
use gantry_model::object::{Node, NodeCondition, Replica, VolumeFault, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind};
use gantry_model::{NodeId, Timestamp};
use gantry_reconcile::copies::{self, Located};
use gantry_state::State;

use crate::refused_nodes;

/// A copy that its node must remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expendable {
    /// The node that has it.
    pub node: NodeId,
    /// Its name there.
    pub name: String,
    /// A node whose copy includes it.
    pub successor: NodeId,
    /// Whether disk pressure ends its retention period early.
    pub is_early: bool,
}

/// The current and the deleted copies of all nodes, by the last component of their volume's name. An adoption or a rename may change
/// the rest.
struct Successors<'a>(BTreeMap<&'a str, Vec<Located<'a>>>);

impl<'a> Successors<'a> {
    fn new(state: &'a State) -> Self {
        let mut by_name: BTreeMap<&str, Vec<Located<'_>>> = BTreeMap::new();
        for located in state
            .nodes()
            .flat_map(Located::on)
            .filter(|candidate| !is_leftover(candidate))
        {
            by_name.entry(last_component(&located)).or_default().push(located);
        }
        Self(by_name)
    }

    fn of(&self, leftover: Located<'a>) -> impl Iterator<Item = &Located<'a>> {
        let candidates = self.0.get(last_component(&leftover)).into_iter().flatten();
        candidates.filter(move |candidate| leftover.is_covered_by(&candidate.copy.lineage))
    }
}

fn last_component<'a>(located: &Located<'a>) -> &'a str {
    let volume = located.copy.volume.as_str();
    match gantry_model::spec::is_anonymous_volume(volume) {
        true => volume.rsplit('.').next().unwrap_or(volume),
        false => original_name(volume),
    }
}

fn is_leftover(located: &Located<'_>) -> bool {
    matches!(located.copy.kind, CopyKind::Old | CopyKind::Standby)
}

/// Returns the copies to remove now, oldest first. Reads the copies of every node.
#[must_use]
pub fn expendable(state: &State, now: Timestamp) -> Vec<Expendable> {
    let successors = std::cell::LazyCell::new(|| Successors::new(state));
    let is_heard = |candidate: &Located<'_>| state.is_ready(candidate.node.id) && !candidate.node.facts.is_outdated;
    // A standby copy may have the last of the writes that a restore or an adoption has given up.
    let is_repeated = |candidate: &Located<'_>| {
        let has_same_writes = |other: Located<'_>| {
            other.copy.kind != CopyKind::Standby
                && other.copy.lineage.step == candidate.copy.lineage.step
                && other.copy.lineage.includes(&candidate.copy.lineage)
                && last_component(&other) == last_component(candidate)
        };
        let heard = state
            .nodes()
            .filter(|node| state.is_ready(node.id) && !node.facts.is_outdated);
        candidate.copy.kind == CopyKind::Standby && heard.flat_map(Located::on).any(has_same_writes)
    };
    let is_early = |candidate: &Located<'_>| now.since(candidate.copy.at) < COPY_RETENTION && !is_repeated(candidate);
    let is_due = |candidate: &Located<'_>| {
        let is_disputed = || {
            let record = state.record_of(&candidate.copy.volume);
            record.is_some_and(|record| copies::dispute(state, record).is_some())
        };
        is_leftover(candidate)
            && is_heard(candidate)
            && !candidate.is_in_move(state)
            && (!is_early(candidate) || candidate.node.facts.conditions.contains(&NodeCondition::DiskPressure))
            && !is_disputed()
    };
    let mut due: Vec<Located<'_>> = state.nodes().flat_map(Located::on).filter(is_due).collect();
    due.sort_by_key(|candidate| candidate.copy.at);
    let expendable = due.iter().filter_map(|candidate| {
        Some(Expendable {
            node: candidate.node.id,
            name: candidate.name.to_string(),
            successor: successors.of(*candidate).find(|newer| is_heard(newer))?.node.id,
            is_early: is_early(candidate),
        })
    });
    expendable.collect()
}

/// A volume or a copy that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Such as `volume shop/shop_data`.
    pub object: String,
    /// What is wrong.
    pub reason: String,
    /// What to do. Its commands remove no data from a disk.
    pub remedy: String,
    /// Whether replicas wait because of it.
    pub is_blocking: bool,
}

/// Returns the disputed, missing, outdated, lost, separated, duplicate and unowned volumes, and the refused nodes that may have others.
#[must_use]
pub fn findings(state: &State) -> Vec<Finding> {
    let successors = Successors::new(state);
    let of_records = state
        .volumes("")
        .filter_map(|record| check_record(state, &successors, record));
    let is_unowned = |candidate: &Located<'_>| match candidate.copy.kind {
        CopyKind::Deleted => false,
        CopyKind::Current => {
            candidate.is_unverified() && !candidate.copy.user.is_empty() && !has_owner(state, candidate)
        }
        CopyKind::Old | CopyKind::Standby => !candidate.is_in_move(state) && successors.of(*candidate).next().is_none(),
    };
    let disputed = state
        .volumes("")
        .filter(|record| copies::dispute(state, record).is_some());
    let candidates = disputed.flat_map(|record| copies::of(state, record));
    let candidates: BTreeSet<(NodeId, &str)> = candidates
        .map(|candidate| (candidate.node.id, candidate.name))
        .collect();
    let unowned = state.nodes().flat_map(Located::on).filter(is_unowned);
    let unowned = unowned.filter(|candidate| !candidates.contains(&(candidate.node.id, candidate.name)));
    let of_copies = unowned.map(|candidate| Finding {
        object: format!("node {}", candidate.node.name),
        reason: format!("{candidate} belongs to no service, and no other copy has its data"),
        remedy: format!(
            "if its service is missing, apply its manifest; it is kept until you remove it, and `gantry volume inspect {} --node {}` shows its directory",
            candidate.name, candidate.node.name
        ),
        is_blocking: false,
    });
    let pending = state
        .replicas()
        .filter(|replica| replica.node.is_none() && replica.is_active());
    let of_replicas = pending.filter_map(|replica| check_together(state, replica));
    let of_nodes = refused_nodes::find_if_recovered(state).into_iter().map(|id| Finding {
        object: format!("node {id}"),
        reason: "joined after the state that the cluster was recovered from, and may have newer replicas and volumes"
            .to_string(),
        remedy:
            "restart its agent with a token from `gantry cluster token create agent`; `gantry events` has its address"
                .to_string(),
        is_blocking: false,
    });
    let unrecorded = state.nodes().flat_map(|node| check_unrecorded(state, node));
    let of_volumes = of_records.chain(unrecorded);
    of_volumes.chain(of_replicas).chain(of_copies).chain(of_nodes).collect()
}

/// Returns the volumes that a node misses and that no record reports, such as those of standalone containers.
fn check_unrecorded(state: &State, node: &Node) -> Vec<Finding> {
    let is_unrecorded = |name: &&String| state.records_on(node.id, name).all(|record| record.fault.is_none());
    let finding = |name: &String| Finding {
        object: format!("volume {name}"),
        reason: format!(
            "no container starts on it: {}",
            VolumeFault::Missing.describe(&node.name)
        ),
        remedy: format!(
            "mount the disk that has it; if the data is gone, run `gantry volume rm {name} --node {}`",
            node.name
        ),
        is_blocking: false,
    };
    let missing = node.facts.missing_volumes.iter();
    missing.filter(is_unrecorded).map(finding).collect()
}

/// Volumes are adopted one at a time, which may leave those of a replica on different nodes.
fn check_together(state: &State, replica: &Replica) -> Option<Finding> {
    let claims = state.claims_of(replica);
    let records = claims
        .iter()
        .filter(|claim| claim.pinned)
        .filter_map(|claim| state.volume(&claim.key));
    let records: Vec<&VolumeRecord> = records.filter(|record| record.lost.is_none()).collect();
    let named = records.iter().find(|record| record.kind == LocalKind::Named)?;
    let other = records.iter().find(|record| record.node != named.node)?;
    let here = &state.node(named.node)?.name;
    let there = &state.node(other.node)?.name;
    let volume = format!("{}/{}", replica.namespace, named.name);
    Some(Finding {
        object: format!("volume {volume}"),
        reason: format!(
            "is on node {here}, but {} also needs {} on node {there}",
            replica.object(),
            other.kind.describe(&other.name)
        ),
        remedy: format!("run `gantry volume move {volume} {there}`"),
        is_blocking: true,
    })
}

fn has_owner(state: &State, located: &Located<'_>) -> bool {
    state.record_of(located.name).is_some() || state.volumes(located.name).any(|record| located.is_owned_by(record))
}

fn check_record(state: &State, successors: &Successors<'_>, record: &VolumeRecord) -> Option<Finding> {
    let is_moving = state.move_of(&record.key).is_some_and(|current| {
        !current.phase.has_outcome() || (current.phase.is_running() && state.is_ready(current.transfer.source))
    });
    let object = || format!("volume {}/{}", record.user.namespace, record.key.trim_end_matches('.'));
    if let Some(fault) = copies::explain_fault(state, record).filter(|_| !is_moving) {
        return Some(Finding {
            object: object(),
            reason: format!("no replica starts on it: {}", fault.summary),
            remedy: fault.hint,
            is_blocking: true,
        });
    }
    if record.kind == LocalKind::Bind || !record.pinned || record.deleted_at.is_some() || is_moving {
        return None;
    }
    let dispute = copies::dispute(state, record);
    let is_blocking = dispute.is_some();
    let lost = || {
        let reason = record.lost.as_ref().filter(|_| state.has_users(record))?;
        Some(format!(
            "is lost, so its next replica starts on an empty volume: {reason}"
        ))
    };
    let list = copies::list_command(record);
    let duplicate = || {
        let named = successors.0.get(record.key.as_str())?;
        let is_other =
            |candidate: &Located<'_>| candidate.copy.kind == CopyKind::Current && !candidate.is_bound(record);
        let mut others = named.iter().any(is_other).then(|| copies::of(state, record))?;
        others.retain(is_other);
        let first = others.first()?;
        // Adopting the bound copy would restart its users, and leave an unrelated duplicate.
        let remedy = format!(
            "if the duplicate has the data to keep, `{list} --node {node}` switches to it; \
             otherwise `gantry volume rm {} --node {node}` deletes it. The other data remains for 24 hours",
            first.name,
            node = first.node.name
        );
        Some((
            format!("has a duplicate that no service uses: {}", copies::list(&others)),
            remedy,
        ))
    };
    let choose = || format!("start any node that is missing; `{list}` lists its copies, and how to choose one");
    let reason = dispute.map(|reason| format!("no replica starts on it: {reason}"));
    let (reason, remedy) = reason
        .or_else(lost)
        .map(|reason| (reason, choose()))
        .or_else(duplicate)?;
    Some(Finding {
        object: object(),
        reason,
        remedy,
        is_blocking,
    })
}
