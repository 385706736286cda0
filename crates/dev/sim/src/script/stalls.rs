//! Suspends servers, so that a leader resumes with reports, decisions and proposals of a term that has ended.

use super::{FAULT_PHASE_MS, Fault, SERVERS, ScriptAction, Step};
use crate::rng::Rng;

/// Within a leader's lease, until its successor leads, until the agents have left it, and beyond the leases of the nodes.
const DURATIONS_MS: [u64; 4] = [500, 2_000, 6_000, 14_000];

/// Adds stalls to a fifth of the runs. Uses a separate RNG, so that the seed's other steps stay the same.
pub(super) fn add(steps: &mut Vec<Step>, seed: u64) {
    if seed % 5 != 4 {
        return;
    }
    let mut rng = Rng::new(seed ^ 0x57A1);
    for _ in 0..rng.between(2, 5) {
        let action = ScriptAction::Fault {
            fault: Fault::Stall(rng.below(SERVERS as u64) as usize),
            duration_ms: rng.pick(&DURATIONS_MS).unwrap_or_default(),
        };
        let at = rng.between(3_000, FAULT_PHASE_MS);
        steps.push(Step { at, action });
    }
}
