//! The leader moves only replicas that lose nothing by it, and its kinds of moves do not keep undoing each other.

use gantry_model::object::{RelocationCause, Replica};
use gantry_model::spec::{Mode, Rebalance};

use super::Checker;

/// The most moves of one slot after the repairs. Two policies that disagree would move it about every ten seconds.
const MOVES_PER_SLOT_MAX: u32 = 6;

impl Checker {
    /// Checks a replica that has just been stopped for its relocation. A client may have released its pod since that was decided.
    pub(super) fn check_moved(&mut self, now: u64, replica: &Replica) {
        let service = self.state.service(replica.service);
        if service.is_some_and(|service| service.metadata.single_replica.is_some()) {
            self.violation(now, "movable", format!("the bare pod {} was moved", replica.object()));
        }
    }

    /// Checks a relocation that has just started.
    pub(super) fn check_mover(&mut self, now: u64, replica: &Replica) {
        if replica
            .relocation()
            .is_none_or(|relocation| relocation.request.cause == RelocationCause::Eviction)
        {
            return;
        }
        let must_stay = self.state.service(replica.service).is_some_and(|service| {
            let spec = &service.spec;
            !matches!(spec.mode, Mode::Replicated { .. })
                || spec.is_pinned()
                || !spec.placement.attached_volumes.is_empty()
                || gantry_reconcile::is_exclusive(spec)
                || spec.placement.gang.is_some()
                || spec.placement.rebalance == Some(Rebalance::Off)
        });
        if must_stay {
            self.violation(now, "movable", format!("{} must not move", replica.object()));
        }
        let moves = self.moves_by_slot.entry((replica.service, replica.slot)).or_default();
        *moves += u32::from(self.repaired_at.is_some());
        if *moves > MOVES_PER_SLOT_MAX {
            self.violation(now, "moves-converge", format!("{} keeps moving", replica.object()));
        }
    }
}
