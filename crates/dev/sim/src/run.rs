//! Runs a single script or a range of seeds, and shrinks failing scripts.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use gantry_model::panic::contain;

use crate::bugs::InjectedBug;
use crate::coverage::Occurrences;
use crate::script::{Script, Step};
use crate::world::World;
use crate::world::check::Violation;
use crate::world::trace::Trace;

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunResult {
    /// The invariant violation, if any.
    pub violation: Option<Violation>,
    /// Hash of the event trace.
    pub hash: u64,
    /// Number of committed entries.
    pub entries: usize,
    /// The moves, stops and features that have occurred.
    pub occurrences: Occurrences,
    /// Number of times that a sleeping service was woken.
    pub wake_ups: usize,
    /// Numbers of released and of adopted replicas.
    pub transfers: (usize, usize),
    /// Number of images that nodes have prepared.
    pub prepared_images: usize,
    /// Simulated duration in milliseconds.
    pub ended_at: u64,
}

/// Runs a script.
#[must_use]
pub fn run(script: &Script, bug: Option<InjectedBug>, verbose: bool) -> RunResult {
    let mut world = World::new(script.clone(), bug, Trace::new(verbose));
    if let Err(panic) = contain(|| while world.process_next_event() {}) {
        world.check.violation(world.now, "panic", panic.to_string());
    }
    if world.check.violation.is_some() {
        world
            .trace
            .log(world.now, || format!("final state:\n{}", world.check.describe()));
    }
    let last = world.check.state.fingerprint();
    world.trace.hash_u64(last);
    RunResult {
        violation: world.check.violation.clone(),
        hash: world.trace.hash(),
        entries: world.check.committed(),
        occurrences: world.check.occurrences.clone(),
        wake_ups: world.check.wake_ups,
        transfers: world.check.transfers,
        prepared_images: world.nodes.iter().map(|node| node.prepared_count).sum(),
        ended_at: world.now,
    }
}

/// Shrinks a failing script by removing ever smaller chunks of steps while the same invariant is violated, in at most
/// `runs_max` runs.
#[must_use]
pub fn shrink(script: &Script, bug: Option<InjectedBug>, invariant: &str, runs_max: usize) -> Script {
    let fails = |steps: &[Step]| {
        let script = Script {
            steps: steps.to_vec(),
            ..script.clone()
        };
        run(&script, bug, false)
            .violation
            .is_some_and(|violation| violation.invariant == invariant)
    };
    Script {
        steps: shrink_steps(script.steps.clone(), fails, runs_max),
        ..script.clone()
    }
}

pub(crate) fn shrink_steps<T: Clone>(mut steps: Vec<T>, fails: impl Fn(&[T]) -> bool, runs_max: usize) -> Vec<T> {
    let mut chunk = steps.len().div_ceil(2);
    let mut runs = 0;
    while chunk > 0 && runs < runs_max {
        let mut at = 0;
        while at < steps.len() && runs < runs_max {
            let mut fewer = steps.clone();
            fewer.drain(at..(at + chunk).min(fewer.len()));
            runs += 1;
            if fails(&fewer) {
                steps = fewer;
            } else {
                at += chunk;
            }
        }
        chunk = if chunk == 1 { 0 } else { chunk.div_ceil(2) };
    }
    steps
}

/// Runs the seeds on `threads` threads and returns the failures ordered by seed.
#[must_use]
pub fn run_all(
    seeds: std::ops::Range<u64>,
    run: impl Fn(u64) -> Option<Violation> + Sync,
    threads: usize,
    failures_max: usize,
) -> Vec<(u64, Violation)> {
    let next = AtomicU64::new(seeds.start);
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let full = failures.lock().map_or(true, |failures| failures.len() >= failures_max);
                    if seed >= seeds.end || full {
                        return;
                    }
                    if let (Some(violation), Ok(mut failures)) = (run(seed), failures.lock()) {
                        failures.push((seed, violation));
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().unwrap_or_default();
    failures.sort_by_key(|(seed, _)| *seed);
    failures
}
