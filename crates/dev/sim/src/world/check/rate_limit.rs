//! Rebalancing stays within its rate limit.

use gantry_model::object::{RelocationCause, Replica};
use gantry_model::spec::Rebalance;
use gantry_scheduler::rebalance_policy;

use super::Checker;

/// Production counts moves per minute on the wall clock, which may differ by 20 s between leaders here.
const MOVES_WINDOW_MS: u64 = 35_000;
/// Maximum moves per minute for conservative rebalancing.
const MOVES_CONSERVATIVE: usize = 6;
/// Maximum moves per minute for aggressive rebalancing.
const MOVES_AGGRESSIVE: usize = 60;

impl Checker {
    /// Checks that a service moves one replica at a time, and that the cluster stays within its moves per minute.
    pub(super) fn check_move(&mut self, now: u64, replica: &Replica) {
        let cause = replica.relocation().map(|relocation| relocation.request.cause);
        if cause == Some(RelocationCause::Relief) {
            // A shortage waits for no other move. It has a limit of its own, which `relief` checks.
            return;
        }
        let moving = self.state.replicas_of(replica.service);
        let moving = moving.filter(|replica| replica.is_active() && replica.relocation_reason().is_some());
        let moving = moving.count();
        self.moves.push(now);
        let recent = self.moves.iter().filter(|at| **at + MOVES_WINDOW_MS > now).count();
        let service = self.state.service(replica.service);
        let is_aggressive =
            service.is_some_and(|service| rebalance_policy(&self.state, service) == Rebalance::Aggressive);
        let follows_policy = cause == Some(RelocationCause::Balance);
        let limit = if is_aggressive || !follows_policy {
            MOVES_AGGRESSIVE
        } else {
            MOVES_CONSERVATIVE
        };
        if moving > 1 || recent > limit {
            let message = format!(
                "moving {} exceeds a limit: {moving} replicas of its service are moving, {recent} moves are recent",
                replica.object()
            );
            self.violation(now, "rate-limit", message);
        }
    }
}
