//! What has been written, and which writes an operator has given up.
//!
//! **Invariant:** the oracle knows only contents and commands, never a lineage or a decision of the leader.

use crate::models::disk::{Contents, WriteId};

/// What an operator's command means for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiver {
    /// Replicas may start without it, but its last copy must be kept.
    Skipped,
    /// It is deleted or replaced, so its last copy may also go after the retention period.
    Released,
}

#[derive(Debug)]
struct Write {
    /// The [`series`] of its volume.
    series: String,
    /// Whether every replica must find it.
    is_required: bool,
    is_released: bool,
}

/// All acknowledged writes.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    writes: Vec<Write>,
    /// The writes that a rollback has taken from a disk.
    pub(super) rolled_back: Contents,
}

/// Returns what a user takes for one volume: its name, or the mount point of an anonymous one, whichever service ID it has.
fn series(volume: &str) -> &str {
    volume.rsplit('.').next().unwrap_or(volume)
}

impl Oracle {
    /// Adds a write to a copy. Clients have then seen all its writes, which are therefore required again.
    pub(super) fn write(&mut self, volume: &str, contents: &mut Contents) {
        contents.insert(self.writes.len());
        self.writes.push(Write {
            series: series(volume).to_string(),
            is_required: true,
            is_released: false,
        });
        for write in contents.iter() {
            self.writes[*write].is_required = true;
            self.rolled_back.remove(write);
        }
    }

    pub(super) fn give_up(&mut self, writes: Contents, waiver: Waiver) {
        for write in writes {
            self.writes[write].is_required = false;
            self.writes[write].is_released |= waiver == Waiver::Released;
        }
    }

    pub(super) fn is_released(&self, write: WriteId) -> bool {
        self.writes[write].is_released
    }

    /// Returns the writes that replicas need not find.
    pub(super) fn waived(&self) -> Contents {
        (0..self.writes.len())
            .filter(|write| !self.writes[*write].is_required)
            .collect()
    }

    /// Skips the writes that are not among the `heard` copies. A volume whose latest writes are skipped falls back to an earlier state:
    /// that of its latest reported write, or that of the backup, in which the writes in `waived` were given up.
    pub(super) fn skip_unheard(&mut self, heard: &[&Contents], waived: &Contents) {
        let is_heard = |write: &WriteId| heard.iter().any(|copy| copy.contains(write));
        for write in self.all().into_iter().filter(|write| !is_heard(write)) {
            if self.writes[write].is_required {
                let own = self.of(&self.writes[write].series);
                let copies = heard.iter().filter(|copy| !copy.is_disjoint(&own));
                let latest = copies.max_by_key(|copy| copy.last());
                let mut kept = latest.map(|copy| *copy - waived).unwrap_or_default();
                // Only the unheard copy may have made them required again.
                kept.retain(|write| !self.writes[*write].is_released);
                self.give_up(&own - &kept, Waiver::Skipped);
            }
        }
    }

    /// Gives up the rolled back writes that are not among the `heard` copies. A restored cluster has no other evidence of the rollback,
    /// so the volume that it continues with supersedes them (`docs/design/faults.md`).
    pub(super) fn release_unheard_rollbacks(&mut self, heard: &[&Contents]) {
        let mut unheard = self.rolled_back.clone();
        unheard.retain(|write| !heard.iter().any(|copy| copy.contains(write)));
        self.give_up(unheard, Waiver::Released);
    }

    pub(super) fn all(&self) -> Contents {
        (0..self.writes.len()).collect()
    }

    /// Returns the writes to a volume.
    pub(super) fn of(&self, volume: &str) -> Contents {
        let own = (0..self.writes.len()).filter(|write| self.writes[*write].series == series(volume));
        own.collect()
    }

    /// Returns the required writes to a volume that a copy lacks.
    pub(super) fn missing(&self, volume: &str, contents: &Contents) -> Contents {
        let mut missing = self.of(volume);
        missing.retain(|write| self.writes[*write].is_required && !contents.contains(write));
        missing
    }
}
