//! Tests of the scenario for the contents of volumes: the first seeds, the injected bugs, and regression scripts.

use gantry_sim::InjectedBug;
use gantry_sim::data::{Script, run};

/// Every injected bug must be detected within this many seeds.
const SEEDS_PER_BUG: u64 = 200;

#[test]
fn first_seeds_violate_no_invariant() {
    for seed in 0..40 {
        let violation = run(&Script::from_seed(seed), None, false);
        assert_eq!(violation, None, "replay with gantry-sim --data --seed {seed} --trace");
    }
}

/// Lists each bug with the invariant that it violates and the first seed to try.
#[test]
fn injected_bugs_are_detected() {
    let expected = [
        (InjectedBug::DiscardStandby, "last-copy", 85),
        (InjectedBug::NoLineage, "older-data", 2),
        (InjectedBug::NoRetention, "last-copy", 2),
        (InjectedBug::PruneOldCopies, "last-copy", 3),
        (InjectedBug::UnannouncedStop, "planned-stop", 2),
        (InjectedBug::RemoveLastCopy, "node-removal", 2),
    ];
    for (bug, invariant, first) in expected {
        let violates = |seed| {
            run(&Script::from_seed(seed), Some(bug), false).is_some_and(|failure| failure.invariant == invariant)
        };
        assert!(
            (first..first + SEEDS_PER_BUG).any(violates),
            "{bug:?} was not found within {SEEDS_PER_BUG} seeds"
        );
    }
}

#[test]
fn regression_scripts_pass() {
    let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/data-seeds"));
    for entry in dir.expect("a directory of this crate") {
        let path = entry.expect("an entry").path();
        let text = std::fs::read_to_string(&path).expect("a file");
        let script: Script = serde_json::from_str(&text).expect("a script");
        assert_eq!(run(&script, None, false), None, "{}", path.display());
    }
}
