//! Generates the reservations of nodes.

use super::{FAULT_PHASE_MS, NODES, Rng, ScriptAction, Step};

/// The namespaces of services and of Kubernetes objects, and one without workloads.
const NAMESPACES: [&str; 3] = ["shop", "default", "other"];

/// In a fifth of the runs, reserves nodes and opens them again. Uses a separate RNG.
pub(super) fn add(steps: &mut Vec<Step>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0x7E4A);
    if !rng.one_in(5) {
        return;
    }
    for _ in 0..rng.between(1, 5) {
        let chosen = NAMESPACES.into_iter().filter(|_| rng.one_in(2));
        let namespaces = chosen.map(str::to_string).collect();
        let node = rng.below(NODES as u64) as usize;
        let at = rng.between(3_000, FAULT_PHASE_MS);
        let action = ScriptAction::Reserve { node, namespaces };
        steps.push(Step { at, action });
    }
}
