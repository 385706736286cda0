//! Decides from the lineages of a volume's copies which of them is the volume, after a recovery has lost a part of the history.
//!
//! **Invariant:** a pinned replica is placed only if the bound copy includes every copy that has changed in the lost history, apart from
//! those that a user has deleted. Otherwise the newest copy is adopted, or the replica waits for an operator.
//! Out of scope: the steps of an adoption (`leader`).

use std::collections::BTreeMap;
use std::fmt;

use gantry_model::claim_volumes::{claim_of, original_name};
use gantry_model::explain::Explanation;
use gantry_model::object::{Node, Replica, VolumeFault, VolumeRecord};
use gantry_model::spec::{LocalKind, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, Lineage, RetiredName, VolumeCopy};
use gantry_model::volume_move::{MovePhase, ReplacedCopy};
use gantry_model::{ByteSize, NodeId, Timestamp};
use gantry_state::{Key, Precondition, State};

/// Maximum number of copies that a message names.
const NAMED_MAX: usize = 5;

/// A copy with its node.
#[derive(Debug, Clone, Copy)]
pub struct Located<'a> {
    /// The node that has reported it.
    pub node: &'a Node,
    /// Its name there.
    pub name: &'a str,
    /// The copy.
    pub copy: &'a VolumeCopy,
}

impl<'a> Located<'a> {
    /// Iterates over the copies on a node.
    pub fn on(node: &'a Node) -> impl Iterator<Item = Self> {
        let copies = node.facts.copies.iter();
        copies.map(move |(name, copy)| Self { node, name, copy })
    }

    /// Whether it has changed in a lost history, and is not yet reconciled.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.node.facts.unverified_copies.contains(self.name)
    }

    /// Whether the record's name refers to it.
    #[must_use]
    pub fn is_bound(&self, record: &VolumeRecord) -> bool {
        self.node.id == record.node && self.copy.kind == CopyKind::Current && record.covers(self.name)
    }

    /// Whether the record's name refers to it, and the record knows no other volume under that name.
    #[must_use]
    pub fn is_owned_by(&self, record: &VolumeRecord) -> bool {
        let known = record.lineages.get(self.name);
        self.is_bound(record) && known.is_none_or(|known| known.uid == self.copy.lineage.uid)
    }

    /// Whether a standby policy or a move still uses it.
    #[must_use]
    pub fn is_in_move(&self, state: &State) -> bool {
        let retired = RetiredName::parse(self.name).filter(|name| name.kind == CopyKind::Standby);
        retired.is_some_and(|name| {
            state
                .volume_move(name.id)
                .is_some_and(|volume_move| !volume_move.phase.has_ended())
                || self.node.move_report(name.id).is_some()
        })
    }

    /// When a replica last started on a current copy, or when another kind received its last write.
    #[must_use]
    pub fn used_at(&self) -> Timestamp {
        let retired = RetiredName::parse(self.name);
        let taken_at = retired.and_then(|name| self.node.move_report(name.id)?.taken_at);
        let started_at = self.node.facts.volumes.get(self.name).copied();
        self.copy.at.max(taken_at.or(started_at).unwrap_or_default())
    }

    /// Its approximate size, once the node has measured it.
    #[must_use]
    pub fn size(&self) -> Option<ByteSize> {
        self.node.facts.volume_sizes.get(self.name).copied()
    }

    /// Whether `lineage` has all writes of this copy. An old copy was replaced, so only a later step does.
    #[must_use]
    pub fn is_covered_by(&self, lineage: &Lineage) -> bool {
        match self.copy.kind {
            CopyKind::Old => lineage.supersedes(&self.copy.lineage),
            CopyKind::Current | CopyKind::Deleted | CopyKind::Standby => lineage.includes(&self.copy.lineage),
        }
    }

    /// The record's volume that it is a copy of. The anonymous volumes of a service that was created again have another prefix,
    /// and the renamed volume of a claim has a suffix.
    #[must_use]
    pub fn volume_in(&self, record: &VolumeRecord) -> String {
        match self.copy.volume.rsplit_once('.') {
            Some((_, hash)) if record.kind == LocalKind::Anonymous => format!("{}{hash}", record.key),
            _ if original_name(&self.copy.volume) == record.name => record.name.clone(),
            _ => self.copy.volume.clone(),
        }
    }

    /// Returns it as a copy that a move of the record's volumes replaces.
    #[must_use]
    pub fn replaced_in(&self, record: &VolumeRecord) -> ReplacedCopy {
        ReplacedCopy {
            volume: self.volume_in(record),
            lineage: self.copy.lineage.clone(),
        }
    }
}

impl fmt::Display for Located<'_> {
    /// Writes `volume shop_data on node alpha (generation 2, 1GiB, last started 2026-01-31 12:00 UTC)`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.copy.kind;
        let generation = self.copy.lineage.generation;
        write!(
            formatter,
            "{kind} {} on node {} (generation {generation}",
            self.name, self.node.name
        )?;
        if let Some(size) = self.size() {
            write!(formatter, ", {size}")?;
        }
        let used_at = i64::try_from(self.used_at().0).ok().filter(|at| *at > 0);
        if let Some(at) = used_at.and_then(|at| jiff::Timestamp::from_millisecond(at).ok()) {
            let event = if kind == CopyKind::Current {
                "last started"
            } else {
                "retired"
            };
            write!(formatter, ", {event} {}", at.strftime("%Y-%m-%d %H:%M UTC"))?;
        }
        formatter.write_str(")")
    }
}

/// Lists copies in one line.
#[must_use]
pub fn list(copies: &[Located<'_>]) -> String {
    let mut named: Vec<String> = copies.iter().take(NAMED_MAX).map(Located::to_string).collect();
    if copies.len() > NAMED_MAX {
        named.push(format!("{} more", copies.len() - NAMED_MAX));
    }
    named.join("; ")
}

/// Returns all copies of the record's volumes, the most recently used first. Reads the copies of every node.
#[must_use]
pub fn of<'a>(state: &'a State, record: &VolumeRecord) -> Vec<Located<'a>> {
    let all = state.nodes().flat_map(Located::on);
    let mut copies: Vec<Located<'_>> = all.filter(|located| belongs_to(state, located, record)).collect();
    copies.sort_by_key(|located| std::cmp::Reverse(located.used_at()));
    copies
}

fn belongs_to(state: &State, located: &Located<'_>, record: &VolumeRecord) -> bool {
    let volume = located.copy.volume.as_str();
    if record.kind != LocalKind::Anonymous {
        // A global service, or one that ignores volumes, has a volume of the same name on each node.
        let is_own = |other: &VolumeRecord| other.key != record.key && located.is_owned_by(other);
        return match record.covers(volume) {
            true => located.is_bound(record) || !state.volumes(volume).any(is_own),
            false => is_renamed_unnoticed(state, located.copy, record),
        };
    }
    let is_of_predecessor = || {
        is_anonymous_volume(volume)
            && volume.split('.').nth(2) == record.key.split('.').nth(2)
            && located.copy.user == record.user.to_string()
    };
    record.covers(volume) || is_of_predecessor()
}

/// Returns whether a lost history has released and renamed the record's volume.
fn is_renamed_unnoticed(state: &State, copy: &VolumeCopy, record: &VolumeRecord) -> bool {
    original_name(&copy.volume) == record.name
        && record.renamed_from.is_none()
        && state.volume(&copy.volume).is_none()
        && record.lineages.values().any(|known| known.uid == copy.lineage.uid)
}

/// What the copies of a record prove.
#[derive(Debug)]
pub enum Verdict<'a> {
    /// No copy has changed in a lost history.
    Unchanged,
    /// These current copies, all on one node, include every other.
    Newest(Vec<Located<'a>>),
    /// An operator must choose, for this reason.
    Disputed(&'static str),
}

/// Compares the copies of a record.
#[must_use]
pub fn verdict<'a>(state: &'a State, record: &VolumeRecord) -> Verdict<'a> {
    if !is_in_doubt(state, record) {
        return Verdict::Unchanged;
    }
    let mut by_volume: BTreeMap<String, Vec<Located<'_>>> = BTreeMap::new();
    let bound = record.lineages.keys().filter(|_| record.lost.is_none());
    by_volume.extend(bound.map(|volume| (volume.clone(), Vec::new())));
    for located in of(state, record) {
        by_volume.entry(located.volume_in(record)).or_default().push(located);
    }
    // A new volume does not inherit the rival of one that a user has deleted.
    let is_deleted_since = |located: &Located<'_>| {
        let is_recent = state.recovery().is_some_and(|recovery| located.copy.at > recovery.at);
        located.copy.kind == CopyKind::Deleted
            && is_recent
            && !located.is_unverified()
            && record.covers(&located.copy.volume)
    };
    let is_rival = |located: &Located<'_>| located.copy.kind == CopyKind::Current && located.is_unverified();
    let all = || by_volume.values().flatten();
    if record.lineages.is_empty()
        && claim_of(&record.name).is_some()
        && all().any(is_deleted_since)
        && all().any(is_rival)
    {
        return Verdict::Disputed("its claim was deleted while another copy existed");
    }
    let mut winners = Vec::new();
    for (volume, copies) in &by_volume {
        match newest(record, volume, copies) {
            Ok(winner) => winners.extend(winner),
            Err(reason) => return Verdict::Disputed(reason),
        }
    }
    if winners.iter().any(|winner| winner.node.id != winners[0].node.id) {
        return Verdict::Disputed("its newest copies are on different nodes");
    }
    // The bound copy may have been written a moment ago, before its node has forked it.
    let is_reconciled = state.recovery().is_some_and(|recovery| recovery.is_reconciled);
    let is_in_use = |located: &Located<'_>| {
        let is_winner = winners
            .iter()
            .any(|winner| (winner.node.id, winner.name) == (located.node.id, located.name));
        located.is_bound(record) && !located.node.facts.is_outdated && !is_winner
    };
    // A replica may also have started on a new copy that its node has yet to report.
    let has_unreported_copy = record.used
        && record.lost.is_none()
        && record.lineages.is_empty()
        && winners.iter().any(|winner| winner.node.id != record.node)
        && state.node(record.node).is_some_and(|node| !node.facts.is_outdated)
        && state.is_mounted(record);
    match is_reconciled && (has_unreported_copy || by_volume.values().flatten().any(is_in_use)) {
        true => Verdict::Disputed("a newer copy has appeared since the cluster resumed on an older one"),
        false => Verdict::Newest(winners),
    }
}

fn is_in_doubt(state: &State, record: &VolumeRecord) -> bool {
    let is_single =
        record.kind == LocalKind::Anonymous || (record.kind == LocalKind::Named && record.key == record.name);
    let is_checked = state.recovery().is_some() && is_single && record.pinned && record.deleted_at.is_none();
    is_checked && (record.is_missing || unverified(state).any(|located| belongs_to(state, &located, record)))
}

/// Iterates over the unverified copies of all nodes.
pub fn unverified(state: &State) -> impl Iterator<Item = Located<'_>> {
    state.nodes_with_unverified_copies().flat_map(|node| {
        node.facts.unverified_copies.iter().filter_map(move |name| {
            let copy = node.facts.copies.get(name)?;
            Some(Located { node, name, copy })
        })
    })
}

/// Returns the current copy of one volume that includes the others; `None` if nothing of the volume needs to be kept.
fn newest<'a>(
    record: &VolumeRecord,
    volume: &str,
    copies: &[Located<'a>],
) -> Result<Option<Located<'a>>, &'static str> {
    let deleted = || copies.iter().filter(|located| located.copy.kind == CopyKind::Deleted);
    let is_deleted = |lineage: &Lineage| deleted().any(|located| located.copy.lineage.includes(lineage));
    let is_relevant = |located: &&Located<'_>| {
        (located.is_unverified() || located.is_bound(record)) && !is_deleted(&located.copy.lineage)
    };
    let relevant: Vec<&Located<'_>> = copies.iter().filter(is_relevant).collect();
    let recorded = record.lineages.get(volume).filter(|_| record.lost.is_none());
    let includes_all = |candidate: &&Located<'_>| {
        let lineage = &candidate.copy.lineage;
        relevant.iter().all(|other| other.is_covered_by(lineage))
            && recorded.is_none_or(|recorded| lineage.includes(recorded) || is_deleted(recorded))
    };
    let current = || {
        relevant
            .iter()
            .copied()
            .filter(|located| located.copy.kind == CopyKind::Current)
    };
    let winners: Vec<&Located<'_>> = current().filter(includes_all).collect();
    match (&winners[..], current().count()) {
        ([winner], _) => Ok(Some(**winner)),
        (_, 0) if relevant.is_empty() && recorded.is_none() => Ok(None),
        (_, 0) if relevant.is_empty() && recorded.is_some_and(is_deleted) => {
            Err("it was deleted after the cluster's backup")
        }
        (_, 0 | 1) => Err("no node has reported its newest copy"),
        _ => Err("several copies have writes that the others lack"),
    }
}

/// Returns the records that a pending replica depends on. Data that has none yet gets one on `NodeId(0)`, which no node is.
#[must_use]
pub fn records_of(state: &State, replica: &Replica) -> Vec<VolumeRecord> {
    let Some(service) = state.service(replica.service).filter(|_| state.recovery().is_some()) else {
        return Vec::new();
    };
    let claims = state.claims_of(replica).into_iter().filter(|claim| claim.pinned);
    let records = claims.map(|claim| match state.volume(&claim.key) {
        Some(record) => VolumeRecord {
            pinned: true,
            ..record.clone()
        },
        None => claim.into_record(NodeId(0), state.data_user(service)),
    });
    records.collect()
}

/// Returns why the record's data must not be mounted, moved or copied until a copy is adopted.
#[must_use]
pub fn dispute(state: &State, record: &VolumeRecord) -> Option<String> {
    let (reason, copies) = dispute_and_copies(state, record)?;
    Some(reason + &copies)
}

/// Like [`dispute`], with the clause that lists the copies apart from the reason.
#[must_use]
pub fn dispute_and_copies(state: &State, record: &VolumeRecord) -> Option<(String, String)> {
    let without_copies = || Some((record.fault?.describe(&state.node_name(record.node)), String::new()));
    let reason = match verdict(state, record) {
        Verdict::Unchanged => return without_copies(),
        Verdict::Newest(winners) if winners.iter().all(|located| located.is_bound(record)) => return without_copies(),
        Verdict::Newest(winners) => {
            return Some((format!("adopting the newest copy: {}", list(&winners)), String::new()));
        }
        Verdict::Disputed(reason) => reason,
    };
    let copies = of(state, record);
    let listed = (!copies.is_empty()).then(|| format!("; the copies are {}", list(&copies)));
    let reason = match later_claim(state, record) {
        Some(claim) => format!(
            "it was bound to {claim} after the cluster's backup (that claim gets the data if you create it without a volumeName)"
        ),
        None if copies.is_empty() => format!("{reason}, and no other copy is known"),
        None => reason.to_string(),
    };
    Some((reason, listed.unwrap_or_default()))
}

/// Describes the other claim under whose name a node has the record's volume. It names nothing of another namespace.
fn later_claim(state: &State, record: &VolumeRecord) -> Option<String> {
    let (own_namespace, _) = claim_of(&record.name)?;
    let uid = record.lineages.get(&record.name)?.uid;
    let renamed = state.nodes().flat_map(Located::on).find(|located| {
        located.copy.kind == CopyKind::Current
            && located.copy.lineage.uid == uid
            && located.name != record.name
            && located.name == original_name(located.name)
    })?;
    let (namespace, name) = claim_of(renamed.name)?;
    Some(match namespace == own_namespace {
        true => format!("the claim {name:?}"),
        false => "a claim of another namespace".to_string(),
    })
}

/// Returns the record's fault, or else the one that its standby node has found. That node may know a later checkpoint than the record.
#[must_use]
pub fn fault_of(state: &State, record: &VolumeRecord) -> Option<VolumeFault> {
    record.fault.or_else(|| {
        let standby = state.standby_of(&record.key).filter(|_| record.lost.is_none())?;
        let report = state.move_report(standby.transfer.target, standby.id())?;
        let is_explained = |key: &String| {
            state
                .volume(key)
                .is_some_and(|other| other.lost.is_some() || other.fault.is_some())
        };
        (report.is_original_lost && !standby.keys.iter().any(is_explained)).then_some(VolumeFault::Outdated)
    })
}

/// Describes the record's fault, with its remedies in the order of the data that they give up.
#[must_use]
pub fn explain_fault(state: &State, record: &VolumeRecord) -> Option<Explanation> {
    let fault = fault_of(state, record)?;
    let node = state.node_name(record.node);
    let volume = argument(record);
    let mut choices = Vec::new();
    let standby = state.standby_of(&record.key);
    if standby.is_some_and(|standby| state.standby_taken_at(standby).is_some()) {
        choices.push(format!("`gantry volume promote {volume}` to use the standby copy"));
    }
    choices.extend(adopt_other_copy(state, record));
    if state.backup_policy(record).is_some() {
        choices.push(format!("`gantry volume restore {volume}` to use the latest snapshot"));
    }
    let is_per_node = record.kind != LocalKind::Anonymous && record.key != record.name;
    choices.push(match fault {
        VolumeFault::Missing if is_per_node => {
            format!("`gantry volume rm {} --node {node}` to start empty", record.name)
        }
        VolumeFault::Missing => format!("`gantry volume adopt {volume} --empty` to start empty"),
        VolumeFault::Outdated => {
            format!("`gantry volume adopt {volume} --node {node}` to accept the data that is there")
        }
    });
    Some(Explanation {
        summary: fault.describe(&node),
        hint: format!(
            "mount the disk with its latest data on node {node}, and the replicas start by themselves; if that data is gone, run {}",
            choices.join(", or ")
        ),
        ..Explanation::default()
    })
}

/// Returns the remedy that uses the newest other copy of a volume, if a node has reported one.
fn adopt_other_copy(state: &State, record: &VolumeRecord) -> Option<String> {
    let mut found = Vec::new();
    for node in state.nodes() {
        for (name, copy) in &node.facts.copies {
            let is_bound = node.id == record.node && copy.kind == CopyKind::Current;
            let known = record.lineages.get(&copy.volume);
            if !is_bound && known.is_some_and(|known| known.uid == copy.lineage.uid) {
                found.push((
                    copy.lineage.generation,
                    copy.lineage.checkpoint,
                    copy.kind == CopyKind::Current,
                    &node.name,
                    name,
                ));
            }
        }
    }
    let (_, _, is_current, node, name) = found.into_iter().max()?;
    let selection = if is_current {
        String::new()
    } else {
        format!(" --copy {name}")
    };
    let volume = argument(record);
    Some(format!(
        "`gantry volume adopt {volume} --node {node}{selection}` to use the copy on node {node}"
    ))
}

/// Explains why a replica must not start, if the data of one of its volumes is missing or outdated.
pub(crate) fn await_data(state: &State, replica: &Replica) -> Option<Explanation> {
    state.claims_of(replica).iter().find_map(|claim| {
        let record = state.volume(&claim.key)?;
        let fault = explain_fault(state, record).filter(|_| claim.pinned || replica.node == Some(record.node))?;
        Some(Explanation {
            summary: format!(
                "no replica starts on {}: {}",
                record.kind.describe(&record.name),
                fault.summary
            ),
            ..fault
        })
    })
}

/// Returns the command that lists the copies of a record, and changes nothing.
#[must_use]
pub fn list_command(record: &VolumeRecord) -> String {
    format!("gantry volume adopt {}", argument(record))
}

/// Returns the argument by which a command finds the record, also in the directory of another project.
pub(crate) fn argument(record: &VolumeRecord) -> String {
    format!("{}/{}", record.user.namespace, record.key.trim_end_matches('.'))
}

/// Returns what a placement on undisputed volumes depends on: that no node makes its first report, or joins, before it is committed.
pub(crate) fn preconditions(state: &State, replica: &Replica) -> Vec<Precondition> {
    if records_of(state, replica).is_empty() {
        return Vec::new();
    }
    let outdated = state.nodes().filter(|node| node.facts.is_outdated);
    let keys = outdated.map(|node| Key::Node(node.id)).chain([Key::Cluster]);
    let unchanged = |key| Precondition::Unchanged {
        modified: state.modified(&key),
        key,
    };
    keys.map(unchanged).collect()
}

/// Explains why a replica must not start, if one of its volumes is disputed or not yet reconciled.
pub(crate) fn hold(state: &State, replica: &Replica) -> Option<Explanation> {
    await_data(state, replica).or_else(|| await_reconciliation(state, replica))
}

fn await_reconciliation(state: &State, replica: &Replica) -> Option<Explanation> {
    records_of(state, replica).iter().find_map(|record| {
        let Some(reason) = dispute(state, record) else {
            // Until then its node would not fork the copy, so a successor from the lost history would seem to have the coming writes.
            let is_early = state
                .recovery()
                .is_some_and(|recovery| recovery.hold.is_none() && !recovery.is_reconciled);
            return is_early.then(|| Explanation {
                summary: "waiting until the recovered cluster has reconciled its volumes".to_string(),
                ..Explanation::default()
            });
        };
        let is_adopting = state
            .move_of(&record.key)
            .is_some_and(|volume_move| volume_move.phase.is_running() && volume_move.phase != MovePhase::Retiring);
        let hint = format!(
            "start any node that is missing, or choose a copy: '{}' lists them",
            list_command(record)
        );
        Some(Explanation {
            summary: format!("no replica starts on {}: {reason}", record.kind.describe(&record.name)),
            hint: if is_adopting { String::new() } else { hint },
            ..Explanation::default()
        })
    })
}
