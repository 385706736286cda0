//! Decides from the lineages of a volume's copies which of them is the volume, after a recovery has lost a part of the history.
//!
//! **Invariant:** a pinned replica is placed only if the bound copy includes every copy that has changed in the lost history, apart from
//! those that a user has deleted. Otherwise the newest copy is adopted, or the replica waits for an operator.
//! Out of scope: the steps of an adoption (`leader`).
//!
//! # Example
//!
//! After a recovery, the record of `shop_data` names node alpha and has lineage A. A copy is *bound* if the record refers to it, and
//! *unverified* if the lost history may have changed it. [`verdict`] compares only such copies:
//!
//! | Alpha reports | Beta reports | Verdict |
//! |---|---|---|
//! | A, as before | nothing | `Unchanged` |
//! | an old copy A | unverified B, which a move has made from A | `Newest`: beta's |
//! | nothing yet | the same | `Newest`: beta's, since it includes the record's lineage |
//! | an unverified fork of A | the same | `Disputed`: each has writes that the other lacks |
//! | a deleted copy A | nothing | `Disputed`: it was deleted after the backup |
//!
//! If beta's copy appears only after the cluster has resumed on alpha's, the volume is disputed although B includes A: a replica may
//! just have written to alpha's.

use std::collections::BTreeMap;
use std::fmt;

use gantry_model::claim_volumes::{claim_of, original_name};
use gantry_model::explain::Explanation;
use gantry_model::object::{Node, Replica, VolumeFault, VolumeRecord};
use gantry_model::spec::{LocalKind, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, Lineage, RetiredName, VolumeCopy};
use gantry_model::volume_move::{MovePhase, ReplacedCopy};
use gantry_model::{ByteSize, Hint, NodeId, Remedy, RemedyTarget, Timestamp, hint};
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
        node.facts
            .copies
            .iter()
            .map(move |(name, copy)| Self { node, name, copy })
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
        let Some(name) = RetiredName::parse(self.name).filter(|name| name.kind == CopyKind::Standby) else {
            return false;
        };
        let has_not_ended = state
            .volume_move(name.id)
            .is_some_and(|volume_move| !volume_move.phase.has_ended());
        // The node may still hold it for a move that has ended, or that a recovery has lost.
        has_not_ended || self.node.move_report(name.id).is_some()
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

/// Returns whether a copy is one of the record's data, and not of other data with the same name.
fn belongs_to(state: &State, located: &Located<'_>, record: &VolumeRecord) -> bool {
    let is_covered = record.covers(&located.copy.volume);
    if record.kind == LocalKind::Anonymous {
        is_covered || is_of_predecessor(located.copy, record)
    } else if is_covered {
        located.is_bound(record) || !has_other_owner(state, located, record)
    } else {
        is_renamed_unnoticed(state, located.copy, record)
    }
}

/// Returns whether another record owns the copy. A global service, or one that ignores volumes, has a volume of the same name on each
/// node.
fn has_other_owner(state: &State, located: &Located<'_>, record: &VolumeRecord) -> bool {
    state
        .volumes(&located.copy.volume)
        .any(|other| other.key != record.key && located.is_owned_by(other))
}

/// Returns whether the copy is an anonymous volume of the record's slot, from an earlier service with the same name.
fn is_of_predecessor(copy: &VolumeCopy, record: &VolumeRecord) -> bool {
    is_anonymous_volume(&copy.volume)
        && slot_of(&copy.volume) == slot_of(&record.key)
        && copy.user == record.user.to_string()
}

/// Returns the slot in the name or the prefix of an anonymous volume. It follows the ID of the service.
fn slot_of(anonymous_volume: &str) -> Option<&str> {
    anonymous_volume.split('.').nth(2)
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
    Disputed(Dispute),
}

/// Why no copy of a volume can be chosen automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Dispute {
    /// A new claim would inherit a copy of its predecessor.
    #[error("its claim was deleted while another copy existed")]
    ClaimDeleted,
    /// No node has the winners of all of the record's volumes.
    #[error("its newest copies are on different nodes")]
    DifferentNodes,
    /// A replica may have written to a losing copy.
    #[error("a newer copy has appeared since the cluster resumed on an older one")]
    LateCopy,
    /// Only the restored record still has the volume.
    #[error("it was deleted after the cluster's backup")]
    Deleted,
    /// Some known writes are in no current copy.
    #[error("no node has reported its newest copy")]
    NewestMissing,
    /// Any choice may lose writes.
    #[error("several copies have writes that the others lack")]
    Diverged,
}

/// The copies of each of a record's volumes. Only the record of anonymous volumes has several.
type CopiesByVolume<'a> = BTreeMap<String, Vec<Located<'a>>>;

/// Compares the copies of a record.
#[must_use]
pub fn verdict<'a>(state: &'a State, record: &VolumeRecord) -> Verdict<'a> {
    if !is_in_doubt(state, record) {
        return Verdict::Unchanged;
    }
    let by_volume = copies_by_volume(state, record);
    if has_rival_of_deleted_claim(state, record, &by_volume) {
        return Verdict::Disputed(Dispute::ClaimDeleted);
    }
    let mut winners = Vec::new();
    for (volume, copies) in &by_volume {
        match newest(record, volume, copies) {
            Ok(winner) => winners.extend(winner),
            Err(reason) => return Verdict::Disputed(reason),
        }
    }
    if winners.iter().any(|winner| winner.node.id != winners[0].node.id) {
        return Verdict::Disputed(Dispute::DifferentNodes);
    }
    // Until the recovery is reconciled no pinned replica is placed, so the lineages show all writes.
    let has_resumed = state.recovery().is_some_and(|recovery| recovery.is_reconciled);
    if has_resumed
        && (may_have_unreported_copy(state, record, &winners) || may_use_losing_copy(record, &by_volume, &winners))
    {
        return Verdict::Disputed(Dispute::LateCopy);
    }
    Verdict::Newest(winners)
}

fn copies_by_volume<'a>(state: &'a State, record: &VolumeRecord) -> CopiesByVolume<'a> {
    let mut by_volume = CopiesByVolume::new();
    // A recorded volume gets an entry even without a copy, so that its absence is noticed.
    if record.lost.is_none() {
        for volume in record.lineages.keys() {
            by_volume.insert(volume.clone(), Vec::new());
        }
    }
    for located in of(state, record) {
        by_volume.entry(located.volume_in(record)).or_default().push(located);
    }
    by_volume
}

/// Returns whether the record is of a new Kubernetes claim, whose predecessor was deleted while an unverified copy existed. A new volume
/// does not inherit the rival of one that a user has deleted.
fn has_rival_of_deleted_claim(state: &State, record: &VolumeRecord, by_volume: &CopiesByVolume<'_>) -> bool {
    if !record.lineages.is_empty() || claim_of(&record.name).is_none() {
        return false;
    }
    let mut has_deleted_copy = false;
    let mut has_rival = false;
    for located in by_volume.values().flatten() {
        has_deleted_copy |= is_deleted_since_recovery(state, record, located);
        has_rival |= located.copy.kind == CopyKind::Current && located.is_unverified();
    }
    has_deleted_copy && has_rival
}

/// Returns whether a user has deleted the copy in the current history, as opposed to the lost one.
fn is_deleted_since_recovery(state: &State, record: &VolumeRecord, located: &Located<'_>) -> bool {
    located.copy.kind == CopyKind::Deleted
        && state.recovery().is_some_and(|recovery| located.copy.at > recovery.at)
        && !located.is_unverified()
        && record.covers(&located.copy.volume)
}

/// Returns whether the winners are on another node, while a replica may have started on a new copy that its node has yet to report.
fn may_have_unreported_copy(state: &State, record: &VolumeRecord, winners: &[Located<'_>]) -> bool {
    record.used
        && record.lost.is_none()
        && record.lineages.is_empty()
        && winners.iter().any(|winner| winner.node.id != record.node)
        && state.node(record.node).is_some_and(|node| !node.facts.is_outdated)
        && state.is_mounted(record)
}

/// Returns whether a bound copy that is no winner may be in use. It may have been written a moment ago, before its node has forked it.
/// A node that has not reported since the recovery has been given no replica.
fn may_use_losing_copy(record: &VolumeRecord, by_volume: &CopiesByVolume<'_>, winners: &[Located<'_>]) -> bool {
    by_volume
        .values()
        .flatten()
        .any(|located| located.is_bound(record) && !located.node.facts.is_outdated && !is_among(located, winners))
}

fn is_among(located: &Located<'_>, copies: &[Located<'_>]) -> bool {
    copies
        .iter()
        .any(|other| other.node.id == located.node.id && other.name == located.name)
}

/// Returns whether the copies of a record need to be compared. Caches, host paths and volumes that exist once per node never do.
fn is_in_doubt(state: &State, record: &VolumeRecord) -> bool {
    let exists_once =
        record.kind == LocalKind::Anonymous || (record.kind == LocalKind::Named && record.key == record.name);
    let is_checked = state.recovery().is_some() && exists_once && record.pinned && record.deleted_at.is_none();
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

/// Returns the current copy of one volume that includes the others; `None` if nothing of the volume needs to be kept. The error is the
/// reason of a dispute.
fn newest<'a>(record: &VolumeRecord, volume: &str, copies: &[Located<'a>]) -> Result<Option<Located<'a>>, Dispute> {
    // The winner must have the writes of these. Any other copy is unchanged since the backup, or a user has given up its writes.
    let relevant: Vec<&Located<'a>> = copies
        .iter()
        .filter(|located| located.is_unverified() || located.is_bound(record))
        .filter(|located| !is_deleted(copies, &located.copy.lineage))
        .collect();
    let recorded = record.lineages.get(volume).filter(|_| record.lost.is_none());
    // It must also have the writes that the record knows of, since their node may not have reported yet.
    let required = recorded.filter(|recorded| !is_deleted(copies, recorded));
    if relevant.is_empty() && required.is_none() {
        return match recorded {
            None => Ok(None),
            Some(_) => Err(Dispute::Deleted),
        };
    }

    let mut current_count = 0_usize;
    let mut winners = Vec::new();
    for candidate in relevant.iter().filter(|located| located.copy.kind == CopyKind::Current) {
        current_count += 1;
        let lineage = &candidate.copy.lineage;
        if relevant.iter().all(|other| other.is_covered_by(lineage))
            && required.is_none_or(|required| lineage.includes(required))
        {
            winners.push(**candidate);
        }
    }
    match winners.as_slice() {
        [winner] => Ok(Some(*winner)),
        _ if current_count <= 1 => Err(Dispute::NewestMissing),
        // Two copies at the same step include each other, but a replica may have written to either.
        _ => Err(Dispute::Diverged),
    }
}

/// Returns whether a user has deleted one of `copies` that has all writes of `lineage`.
fn is_deleted(copies: &[Located<'_>], lineage: &Lineage) -> bool {
    copies
        .iter()
        .any(|located| located.copy.kind == CopyKind::Deleted && located.copy.lineage.includes(lineage))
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
    if record.csi.is_some() {
        return None;
    }
    match verdict(state, record) {
        Verdict::Newest(winners) if !winners.iter().all(|winner| winner.is_bound(record)) => {
            Some((format!("adopting the newest copy: {}", list(&winners)), String::new()))
        }
        // The record refers to the right copy, so only a fault of its node's disk is left.
        Verdict::Unchanged | Verdict::Newest(_) => {
            let fault = record.fault?;
            Some((fault.describe(&state.node_name(record.node)), String::new()))
        }
        Verdict::Disputed(reason) => Some(describe_dispute(state, record, reason)),
    }
}

/// Returns the full reason of a dispute, and the clause that lists the copies.
fn describe_dispute(state: &State, record: &VolumeRecord, reason: Dispute) -> (String, String) {
    let copies = of(state, record);
    let full_reason = match later_claim(state, record) {
        Some(claim) => format!(
            "it was bound to {claim} after the cluster's backup (that claim gets the data if you create it without a volumeName)"
        ),
        None if copies.is_empty() => format!("{reason}, and no other copy is known"),
        None => reason.to_string(),
    };
    if copies.is_empty() {
        return (full_reason, String::new());
    }
    (full_reason, format!("; the copies are {}", list(&copies)))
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
    if record.fault.is_some() || record.lost.is_some() {
        return record.fault;
    }
    let standby = state.standby_of(&record.key)?;
    let report = state.move_report(standby.transfer.target, standby.id())?;
    if !report.is_original_lost {
        return None;
    }
    // The report does not specify which volume of the copy it means. If one is known to be damaged, the others are not suspected.
    let is_explained = standby
        .keys
        .iter()
        .filter_map(|key| state.volume(key))
        .any(|volume| volume.lost.is_some() || volume.fault.is_some());
    (!is_explained).then_some(VolumeFault::Outdated)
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
        let promote = Remedy::PromoteVolume {
            volume: volume.clone(),
            force: false,
        };
        choices.push(hint!("{} to use the standby copy", promote));
    }
    choices.extend(adopt_other_copy(state, record).map(Hint::from));
    if state.backup_policy(record).is_some() {
        let restore = Remedy::RestoreVolume {
            volume: volume.clone(),
            force: false,
        };
        choices.push(hint!("{} to use the latest snapshot", restore));
    }
    let is_per_node = record.kind != LocalKind::Anonymous && record.key != record.name;
    let last_resort = match fault {
        VolumeFault::Missing if is_per_node => {
            format!("`gantry volume rm {} --node {node}` to start empty", record.name)
        }
        VolumeFault::Missing => format!("`gantry volume adopt {volume} --empty` to start empty"),
        VolumeFault::Outdated => {
            format!("`gantry volume adopt {volume} --node {node}` to accept the data that is there")
        }
    };
    choices.push(last_resort.into());
    let hint = hint!(
        "mount the disk with its latest data on node {node}, and the replicas start by themselves; \
         if that data is gone, run {}",
        Hint::join(choices, ", or ")
    );
    Some(Explanation::without_reason(fault.describe(&node), hint))
}

/// Returns the remedy that uses the newest other copy of a volume, if a node has reported one.
fn adopt_other_copy(state: &State, record: &VolumeRecord) -> Option<String> {
    let best = state
        .nodes()
        .flat_map(Located::on)
        .filter(|located| is_other_copy(located, record))
        .max_by_key(Preference::of)?;
    let selection = if best.copy.kind == CopyKind::Current {
        String::new()
    } else {
        format!(" --copy {}", best.name)
    };
    let volume = argument(record);
    let node = &best.node.name;
    Some(format!(
        "`gantry volume adopt {volume} --node {node}{selection}` to use the copy on node {node}"
    ))
}

/// Returns whether a copy descends from the record's volume, and is not a current one on the record's node.
fn is_other_copy(located: &Located<'_>, record: &VolumeRecord) -> bool {
    let is_bound = located.node.id == record.node && located.copy.kind == CopyKind::Current;
    let known = record.lineages.get(&located.copy.volume);
    !is_bound && known.is_some_and(|known| known.uid == located.copy.lineage.uid)
}

/// Orders the copies of one volume by these fields in turn; the greatest is recommended. The names only break ties.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference<'a> {
    generation: u32,
    checkpoint: u64,
    is_current: bool,
    node: &'a str,
    name: &'a str,
}

impl<'a> Preference<'a> {
    fn of(located: &Located<'a>) -> Self {
        Self {
            generation: located.copy.lineage.generation,
            checkpoint: located.copy.lineage.checkpoint,
            is_current: located.copy.kind == CopyKind::Current,
            node: &located.node.name,
            name: located.name,
        }
    }
}

/// Explains why a replica must not start, if the data of one of its volumes is missing or outdated.
pub(crate) fn await_data(state: &State, replica: &Replica) -> Option<Explanation> {
    for claim in state.claims_of(replica) {
        let Some(record) = state.volume(&claim.key) else {
            continue;
        };
        // A replica that uses the data as a cache may start on another node.
        let needs_this_copy = claim.pinned || replica.node == Some(record.node);
        if needs_this_copy && let Some(fault) = explain_fault(state, record) {
            let data = record.kind.describe(&record.name);
            return Some(Explanation {
                summary: format!("no replica starts on {data}: {}", fault.summary),
                ..fault
            });
        }
    }
    None
}

/// Returns the command that lists the copies of a record, and changes nothing.
#[must_use]
pub fn list_command(record: &VolumeRecord) -> String {
    format!("gantry volume adopt {}", argument(record))
}

/// Returns the argument by which a command finds the record, also in the directory of another project.
#[must_use]
pub fn argument(record: &VolumeRecord) -> RemedyTarget {
    RemedyTarget::new(record.user.namespace.as_str(), record.key.trim_end_matches('.'))
}

/// Returns what a placement on undisputed volumes depends on: that no node makes its first report, or joins, before it is committed.
pub(crate) fn preconditions(state: &State, replica: &Replica) -> Vec<Precondition> {
    if records_of(state, replica).is_empty() {
        return Vec::new();
    }
    state
        .nodes()
        .filter(|node| node.facts.is_outdated)
        .map(|node| Key::Node(node.id))
        .chain([Key::Cluster])
        .map(|key| Precondition::Unchanged {
            modified: state.modified(&key),
            key,
        })
        .collect()
}

/// Explains why a replica must not start, if one of its volumes is disputed or not yet reconciled.
pub(crate) fn hold(state: &State, replica: &Replica) -> Option<Explanation> {
    await_data(state, replica).or_else(|| await_reconciliation(state, replica))
}

fn await_reconciliation(state: &State, replica: &Replica) -> Option<Explanation> {
    for record in records_of(state, replica) {
        if let Some(reason) = dispute(state, &record) {
            return Some(explain_dispute(state, &record, &reason));
        }
        // Until then its node would not fork the copy, so a successor from the lost history would seem to have the coming writes.
        let is_reconciling = state
            .recovery()
            .is_some_and(|recovery| recovery.hold.is_none() && !recovery.is_reconciled);
        if is_reconciling {
            return Some(Explanation {
                summary: "waiting until the recovered cluster has reconciled its volumes".to_string(),
                ..Explanation::default()
            });
        }
    }
    None
}

fn explain_dispute(state: &State, record: &VolumeRecord, reason: &str) -> Explanation {
    let is_adopting = state
        .move_of(&record.key)
        .is_some_and(|volume_move| volume_move.phase.is_running() && volume_move.phase != MovePhase::Retiring);
    let hint = if is_adopting {
        String::new()
    } else {
        format!(
            "start any node that is missing, or choose a copy: `{}` lists them",
            list_command(record)
        )
    };
    Explanation {
        summary: format!("no replica starts on {}: {reason}", record.kind.describe(&record.name)),
        hint,
        ..Explanation::default()
    }
}
