//! The copies of volumes on a node's disk, and the lineage that shows which of two copies is newer. See `docs/design/volumes.md`.
//!
//! **Invariant:** a copy that another one [supersedes](Lineage::supersedes) has no write that the other lacks, except those that an
//! operator or a policy has given up.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{DurationMs, MoveId, Timestamp, Uid};

/// How long a deleted or replaced copy can be recovered.
pub const COPY_RETENTION: DurationMs = DurationMs::secs(24 * 3600);

/// Number of former steps that a lineage remembers. An older copy counts as unrelated, so it is kept.
pub const ANCESTORS_MAX: usize = 32;

/// Longest name of a directory (`NAME_MAX`, linux/limits.h).
pub const NAME_BYTES_MAX: usize = 255;

/// The identity and the history of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lineage {
    /// Distinguishes a volume from a later one of the same name. Moves and restores keep it.
    pub uid: Uid,
    /// 1 for a new volume. It rises with each move, promotion, restore and adoption.
    pub generation: u32,
    /// Identifies the latest of these events. Only the node that took it knows it, so a node cannot claim a history that it has not seen.
    pub step: Uid,
    /// The steps of the copies that this one continues or has replaced, latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Uid>,
    /// The last recovery of the cluster after which a replica has used the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Timestamp>,
    /// Rises before a standby copy or a snapshot takes the data. It is flushed first, so only a rollback of the disk lowers it.
    #[serde(default)]
    pub checkpoint: u64,
}

impl Lineage {
    /// Creates the lineage of a new volume.
    #[must_use]
    pub const fn new(uid: Uid) -> Self {
        Self {
            uid,
            generation: 1,
            step: uid,
            ancestors: Vec::new(),
            recovery: None,
            checkpoint: 0,
        }
    }

    /// Returns whether this copy continues `other`, or has replaced it.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.step != other.step && self.ancestors.contains(&other.step)
    }

    /// Returns whether this copy is at the step of `other` or supersedes it, and has not been rolled back.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        // A fork gives up no writes, so it does not make up for a rollback.
        let is_current = self.checkpoint >= other.checkpoint || self.generation > other.generation;
        (self.step == other.step || self.supersedes(other)) && is_current
    }

    /// Returns the lineage of a copy that a move makes the volume, in place of the `replaced` copies. Repeating it changes nothing.
    #[must_use]
    pub fn advance(&self, id: MoveId, replaced: &[Self]) -> Self {
        // A restored cluster may repeat a move with a later copy, which must not get the step of its own ancestor.
        let step_after = |parent: Uid| Uid(id.0 ^ parent.0.rotate_left(1));
        if self
            .ancestors
            .first()
            .is_some_and(|parent| self.step == step_after(*parent))
        {
            return self.clone();
        }
        let parents = || std::iter::once(self).chain(replaced);
        let highest = parents().map(|parent| parent.generation).max().unwrap_or_default();
        let steps = parents().map(|parent| parent.step);
        let older = parents().flat_map(|parent| parent.ancestors.iter().copied());
        Self {
            generation: highest.saturating_add(1),
            step: step_after(self.step),
            ancestors: distinct(steps.chain(older)),
            ..self.clone()
        }
    }

    /// Returns the lineage of a copy that stays in use although a successor may exist. That successor then no longer supersedes it.
    #[must_use]
    pub fn fork(&self, step: Uid) -> Self {
        Self {
            step,
            ancestors: distinct([self.step].into_iter().chain(self.ancestors.iter().copied())),
            ..self.clone()
        }
    }
}

fn distinct(steps: impl Iterator<Item = Uid>) -> Vec<Uid> {
    let mut kept = Vec::new();
    for step in steps {
        if kept.len() < ANCESTORS_MAX && !kept.contains(&step) {
            kept.push(step);
        }
    }
    kept
}

/// What a copy is to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyKind {
    /// It has the volume's name. No other kind can be mounted.
    Current,
    /// A user has deleted it. Its node removes it after [`COPY_RETENTION`], or under disk pressure.
    Deleted,
    /// Another copy has replaced it. The leader has it removed after [`COPY_RETENTION`], if a newer copy still exists.
    Old,
    /// A complete copy that never became the volume. Once no move uses it, the leader has it removed if the volume still exists.
    Standby,
}

impl CopyKind {
    const RETIRED: [(Self, &str); 3] = [
        (Self::Deleted, "deleted"),
        (Self::Old, "moved"),
        (Self::Standby, "standby"),
    ];

    /// Returns the name of a copy's directory: that of the volume, or `deleted.ID.NAME`, `moved.ID.NAME` or `standby.ID.NAME`. A name
    /// that is too long for a directory is cut.
    #[must_use]
    pub fn copy_name(self, id: MoveId, volume: &str) -> String {
        let prefix = Self::RETIRED.iter().find(|(kind, _)| *kind == self);
        let name = prefix.map_or_else(|| volume.to_string(), |(_, prefix)| format!("{prefix}.{id}.{volume}"));
        crate::limits::truncate(&name, NAME_BYTES_MAX).to_string()
    }

    /// Returns the kind of the copy with this name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        RetiredName::parse(name).map_or(Self::Current, |retired| retired.kind)
    }
}

impl fmt::Display for CopyKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Current => "volume",
            Self::Deleted => "deleted copy",
            Self::Old => "old copy",
            Self::Standby => "standby copy",
        })
    }
}

/// The parts of the name of a copy that is not [`CopyKind::Current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetiredName<'a> {
    /// Why it does not have the volume's name.
    pub kind: CopyKind,
    /// The move or the deletion that has left it.
    pub id: MoveId,
    /// The volume's name.
    pub volume: &'a str,
}

impl<'a> RetiredName<'a> {
    /// The inverse of [`CopyKind::copy_name`]; `None` for the name of a volume.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (prefix, rest) = name.split_once('.')?;
        let (kind, _) = CopyKind::RETIRED.into_iter().find(|(_, known)| *known == prefix)?;
        let (id, volume) = rest.split_once('.')?;
        let id = id.parse().ok()?;
        Some(Self { kind, id, volume })
    }
}

/// A copy as its node reports it, under its [name](CopyKind::copy_name).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeCopy {
    /// The volume's name.
    pub volume: String,
    /// What the copy is to its node.
    pub kind: CopyKind,
    /// Its identity and history.
    pub lineage: Lineage,
    /// When a current copy was created on its node, or when another kind received its last write. 0 while a standby copy is updated.
    pub at: Timestamp,
    /// The service that last mounted it, as `NAMESPACE/NAME`; empty if none has.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
}

impl VolumeCopy {
    /// Returns the lineage with which an old or a standby copy becomes a volume again, without a move.
    #[must_use]
    pub fn undeleted_lineage(&self, step: Uid) -> Lineage {
        match self.kind {
            // Its original may have later writes, so it must not supersede that.
            CopyKind::Standby => Lineage {
                step,
                ..self.lineage.clone()
            },
            CopyKind::Current | CopyKind::Deleted | CopyKind::Old => self.lineage.fork(step),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_supersedes_its_ancestors_until_they_fork() {
        let first = Lineage::new(Uid(1));
        let other = Lineage::new(Uid(2));
        let moved = first.advance(MoveId(300), &[]);
        assert!(moved.supersedes(&first) && !first.includes(&moved) && !moved.includes(&other));
        assert_eq!((moved.uid, moved.generation), (Uid(1), 2));
        assert_eq!(moved.advance(MoveId(300), &[]), moved);

        let forked = first.fork(Uid(4));
        assert!(forked.supersedes(&first) && !forked.includes(&moved) && !moved.includes(&forked));

        let chosen = other.advance(MoveId(5_000), &[moved.clone(), forked.clone()]);
        assert!([first, other, moved, forked].iter().all(|old| chosen.supersedes(old)));
        assert_eq!((chosen.uid, chosen.generation), (Uid(2), 3));
    }

    #[test]
    fn a_repeated_move_of_a_later_copy_takes_a_new_step() {
        let returned = Lineage::new(Uid(1)).advance(MoveId(8), &[]).advance(MoveId(64), &[]);
        let repeated = returned.advance(MoveId(8), &[]);
        assert!(repeated.supersedes(&returned) && !returned.includes(&repeated));
    }

    #[test]
    fn a_rolled_back_copy_includes_the_later_one_only_after_replacing_it() {
        let earlier = Lineage::new(Uid(1));
        let mut later = earlier.clone();
        later.checkpoint += 1;
        assert!(later.includes(&earlier) && !earlier.includes(&later));
        assert!(!earlier.fork(Uid(2)).includes(&later));
        assert!(
            earlier
                .advance(MoveId(8), std::slice::from_ref(&later))
                .includes(&later)
        );
    }

    #[test]
    fn a_long_history_forgets_its_oldest_steps() {
        let first = Lineage::new(Uid(1));
        let last = (2..100).fold(first.clone(), |lineage, id| lineage.advance(MoveId(id), &[]));
        assert_eq!(last.ancestors.len(), ANCESTORS_MAX);
        assert!(!last.includes(&first));
    }

    #[test]
    fn a_name_gives_the_kind_of_its_copy() {
        for (kind, _) in CopyKind::RETIRED {
            let name = kind.copy_name(MoveId(7), "shop_data.1");
            let retired = RetiredName::parse(&name).expect("a retired name");
            assert_eq!(
                (retired.kind, retired.id, retired.volume),
                (kind, MoveId(7), "shop_data.1")
            );
            assert_eq!(kind.copy_name(MoveId(7), &"a".repeat(255)).len(), 255);
        }
        for name in ["data", "deleted.data", "moved.1.data"] {
            assert_eq!(CopyKind::of(name), CopyKind::Current);
        }
    }
}
