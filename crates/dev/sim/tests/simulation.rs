//! Tests of the simulator: determinism, detection of injected bugs, and regression scripts.

use gantry_model::object::RelocationCause;
use gantry_sim::{Feature, InjectedBug, Occurrences, Script, run, shrink};
use serde_json::json;

/// Every injected bug must be detected within this many seeds.
const SEEDS_PER_BUG: u64 = 400;

#[test]
fn runs_are_deterministic() {
    for seed in [0, 16] {
        let script = Script::from_seed(seed);
        assert_eq!(script, Script::from_seed(seed));
        let first = run(&script, None, false);
        let two = run(&script, None, false);
        assert_eq!(first, two, "seed {seed}");
        assert_ne!(first.hash, run(&Script::from_seed(seed + 100), None, false).hash);
    }
}

#[test]
fn first_seeds_violate_no_invariant() {
    for seed in 0..12 {
        let verdict = run(&Script::native(seed), None, false);
        assert_eq!(verdict.violation, None, "native seed {seed}");
    }
}

/// Runs a script that must violate no invariant.
#[track_caller]
fn run_clean(script: &Script) -> Occurrences {
    let result = run(script, None, false);
    assert_eq!(
        result.violation, None,
        "seed {} with {:?}",
        script.seed, script.features
    );
    result.occurrences
}

#[test]
fn first_kubernetes_seeds_violate_no_invariant() {
    for seed in 16..24 {
        run_clean(&Script::with_features(seed, &[Feature::Kubernetes]));
    }
}

#[test]
fn every_feature_acts_in_the_first_combined_seeds() {
    let mut idle = Vec::from(Feature::ALL);
    for seed in 0..12 {
        let acted = run_clean(&Script::from_seed(seed)).features;
        idle.retain(|feature| !acted.contains(feature));
    }
    assert_eq!(idle, []);
}

#[test]
fn members_hand_over_and_a_switchover_before_the_pause_is_detected() {
    let scripts = || (0..6).map(|seed| Script::with_features(seed, &[Feature::Roles]));
    let switchovers = scripts().filter(|script| run_clean(script).features.contains(&Feature::Roles));
    assert!(switchovers.count() >= 2);
    let mut scripts = (0..SEEDS_PER_BUG).map(|seed| Script::with_features(seed, &[Feature::Roles]));
    assert!(scripts.any(|script| violated_invariant(&script, Some(InjectedBug::AckEarly)) == Some("roles")));
}

#[test]
fn clients_wake_sleeping_services() {
    let mut scripts = (0..8).map(|seed| Script::with_features(seed, &[Feature::Sleep]));
    assert!(scripts.any(|script| run(&script, None, false).wake_ups > 0));
}

#[test]
fn sleep_that_cuts_a_connection_is_detected() {
    let bug = Some(InjectedBug::HiddenConnections);
    let mut scripts = (0..SEEDS_PER_BUG).map(|seed| Script::with_features(seed, &[Feature::Native, Feature::Sleep]));
    assert!(scripts.any(|script| violated_invariant(&script, bug) == Some("sleep")));
}

#[test]
fn replicas_rebalance_to_new_nodes() {
    let mut moves = 0;
    let is_enough = (0..24).any(|seed| {
        let causes = run_clean(&Script::native(seed)).moves;
        moves += causes
            .iter()
            .filter(|cause| **cause == RelocationCause::Balance)
            .count();
        moves >= 5
    });
    assert!(is_enough, "{moves} in 24 runs");
}

#[test]
fn rollouts_converge_while_nodes_prepare_images() {
    let mut prepared = 0;
    for (seed, api) in [(15, Feature::Native), (31, Feature::Kubernetes), (39, Feature::Native)] {
        let result = run(&Script::with_features(seed, &[api]), None, false);
        assert_eq!(result.violation, None, "seed {seed}");
        prepared += result.prepared_images;
    }
    assert!(prepared > 0);
}

#[test]
fn regression_scripts_pass() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/seeds");
    let mut paths: Vec<_> = std::fs::read_dir(dir)
        .expect("read the seeds directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        let text = std::fs::read_to_string(&path).expect("read script");
        let script: Script = serde_json::from_str(&text).expect("a script");
        assert_eq!(run(&script, None, false).violation, None, "{}", path.display());
    }
}

/// Lists each bug with the invariant that it violates and the first seed to try.
#[test]
fn injected_bugs_are_detected() {
    let expected = [
        (InjectedBug::AckEarly, "drain", 0),
        (InjectedBug::SkipDrain, "drain", 0),
        (InjectedBug::Overbook, "placement", 0),
        (InjectedBug::Diverge, "equal-states", 0),
        (InjectedBug::Unsaved, "once", 0),
        (InjectedBug::OldRoutes, "stale-route", 71),
        (InjectedBug::EarlyResponse, "linearizable", 0),
        (InjectedBug::Unfenced, "exclusive", 22),
        (InjectedBug::LoseVolumes, "data", 16),
        (InjectedBug::NoFence, "surge", 48),
        (InjectedBug::AllAtOnce, "budget", 0),
        (InjectedBug::EarlySuccessor, "exclusive", 6),
        (InjectedBug::Unordered, "order", 0),
    ];
    for (bug, invariant, first) in expected {
        let violates = |seed| {
            run(&Script::native(seed), Some(bug), false)
                .violation
                .is_some_and(|violation| violation.invariant == invariant)
        };
        assert!(
            (first..first + SEEDS_PER_BUG).any(violates),
            "{bug:?} was not found within {SEEDS_PER_BUG} seeds"
        );
    }
}

#[test]
fn terminating_pods_that_exceed_the_parallelism_are_detected() {
    let bug = Some(InjectedBug::UncountedTerminating);
    let mut scripts = (16..SEEDS_PER_BUG).map(|seed| Script::with_features(seed, &[Feature::Kubernetes]));
    assert!(scripts.any(|script| violated_invariant(&script, bug) == Some("job-parallelism")));
}

/// Loads a regression script.
fn load_script(name: &str) -> Script {
    let path = format!("{}/seeds/{name}.json", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).expect("a file of this crate");
    serde_json::from_str(&text).expect("a script")
}

/// Returns the invariant that a script violates, if any.
fn violated_invariant(script: &Script, bug: Option<InjectedBug>) -> Option<&'static str> {
    run(script, bug, false).violation.map(|violation| violation.invariant)
}

/// No seed covers this: a machine is lost while its agent's registration is in flight.
#[test]
fn ready_node_without_session_does_not_block_convergence() {
    let script = load_script("ready-without-session");
    assert_eq!(
        violated_invariant(&script, Some(InjectedBug::NoLease)),
        Some("convergence")
    );
    assert_eq!(violated_invariant(&script, None), None);
}

/// Only one seed in several hundred has a write to a node in flight when the leader marks the node down.
#[test]
fn marking_a_node_down_loses_no_concurrent_write() {
    let fault = |fault| json!({ "at": 2000, "action": { "fault": { "fault": fault, "duration_ms": 12_000 } } });
    let mut steps = vec![fault(json!({ "agent_down": 0 }))];
    steps.extend((0..3).map(|server| fault(json!({ "slow_disk": [server, 200] }))));
    steps.extend((30..110_u64).map(|tick| {
        let action = match tick % 4 {
            2 => json!({ "write": { "node": 0, "value": tick } }),
            _ => json!({ "read": { "node": 0 } }),
        };
        json!({ "at": tick * 100, "action": action })
    }));
    let script = |seed| serde_json::from_value(json!({ "seed": seed, "steps": steps })).expect("a script");
    let is_detected =
        |script: &Script| violated_invariant(script, Some(InjectedBug::StaleNode)) == Some("linearizable");
    let found = (0..20).map(script).find(is_detected);
    assert_eq!(violated_invariant(&found.expect("the bug is detected"), None), None);
}

/// Only servers 0 and 1 have a write when the second loses it, and the first is down when the third returns.
#[test]
fn server_that_has_lost_entries_elects_no_leader_without_them() {
    let fault = |at: u64, duration_ms: u64, fault| json!({ "at": at, "action": { "fault": { "fault": fault, "duration_ms": duration_ms } } });
    for loss in [
        fault(8_000, 300, json!({ "log_damage": [1, 20] })),
        fault(4_000, 4_000, json!({ "server_rollback": 1 })),
    ] {
        let steps = [
            fault(3_000, 5_500, json!({ "server_down": 2 })),
            json!({ "at": 6_000, "action": { "write": { "node": 0, "value": 7 } } }),
            fault(7_900, 6_000, json!({ "server_down": 0 })),
            loss,
        ];
        let script: Script = serde_json::from_value(json!({ "seed": 1, "steps": steps })).expect("a script");
        assert_eq!(
            violated_invariant(&script, Some(InjectedBug::DamagedVoter)),
            Some("one-log")
        );
        assert_eq!(violated_invariant(&script, None), None);
    }
}

/// Each server in turn stalls for longer than an election, so that one of them resumes as a deposed leader.
#[test]
fn leader_that_resumes_from_a_stall_commits_nothing() {
    let with_only_stalls = |seed| {
        let mut script = serde_json::to_value(Script::native(seed)).expect("a script is serializable");
        let steps = script["steps"].as_array_mut().expect("a list");
        steps.retain(|step| step["action"].get("fault").is_none());
        steps.extend((0..6_u64).map(|turn| {
            let fault = json!({ "fault": { "stall": turn % 3 }, "duration_ms": 3_000 });
            json!({ "at": 3_000 + turn * 3_500, "action": { "fault": fault } })
        }));
        serde_json::from_value::<Script>(script).expect("a script")
    };
    let is_detected = |script: &Script| violated_invariant(script, Some(InjectedBug::NoFence)).is_some();
    let found = (0..SEEDS_PER_BUG).map(with_only_stalls).find(is_detected);
    let found = found.expect("the bug is detected");
    assert_eq!(violated_invariant(&found, None), None, "seed {}", found.seed);
}

/// The machine is back within its lease, so its earlier acknowledgements still count. The script makes that likely, but
/// a request is misrouted in only about one run in seven, so many seeds are tried.
#[test]
fn rebooted_node_does_not_route_to_stopped_replicas() {
    const TRIALS: u64 = 60;
    let script = load_script("15097");
    let mut trials = (0..TRIALS).map(|seed| Script { seed, ..script.clone() });
    assert!(
        trials.any(|script| violated_invariant(&script, Some(InjectedBug::StaleBoot)) == Some("drain")),
        "not found in {TRIALS} runs"
    );
}

#[test]
fn shrunk_script_is_shorter_and_violates_the_same_invariant() {
    let bug = Some(InjectedBug::Overbook);
    let mut scripts = (0..SEEDS_PER_BUG).map(Script::native);
    let original = scripts
        .find(|script| violated_invariant(script, bug) == Some("placement"))
        .expect("the injected bug is detected");
    let shrunk = shrink(&original, bug, "placement", 12);
    assert!(shrunk.steps.len() < original.steps.len());
    assert_eq!(violated_invariant(&shrunk, bug), Some("placement"));
}

#[test]
fn drain_covers_two_frontends_of_one_service() {
    let scripts = || (0..8).map(|run| Script::native(run * 8 + 2));
    for script in scripts() {
        assert_eq!(violated_invariant(&script, None), None, "seed {}", script.seed);
    }
    assert!(scripts().any(|script| violated_invariant(&script, Some(InjectedBug::SkipDrain)) == Some("drain")));
}

#[test]
fn traffic_follows_replicas_that_are_relabeled_released_and_adopted() {
    let mut released = 0;
    let mut adopted = 0;
    for seed in (2..8).map(|run| run * 8 + 3) {
        let result = run(&Script::native(seed), None, false);
        assert_eq!(result.violation, None, "native seed {seed}");
        released += result.transfers.0;
        adopted += result.transfers.1;
    }
    assert!(released > 0 && adopted > 0, "{released} released, {adopted} adopted");
}

/// Without a Service nothing routes to the pod, and with one its removal waits for all nodes.
#[test]
fn evicted_pod_is_drained_if_a_service_selects_it() {
    let labels = json!({"workload": "solo"});
    let metadata = json!({"namespace": "default", "name": "solo", "labels": labels});
    let containers = json!([{"name": "main", "image": "app:1"}]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}});
    let spec = json!({"selector": labels, "ports": [{"port": 80}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
    let steps = json!([
        {"at": 3_000, "action": {"kubernetes": {"apply": service}}},
        {"at": 4_000, "action": {"kubernetes": {"apply": pod}}},
        {"at": 8_000, "action": {"kubernetes": {"evict_pod": 0}}},
    ]);
    let mut script: Script = serde_json::from_value(json!({"seed": 1, "steps": steps})).expect("a script");
    assert_eq!(violated_invariant(&script, None), None);
    assert_eq!(violated_invariant(&script, Some(InjectedBug::AckEarly)), Some("drain"));
    script.steps.remove(0);
    assert_eq!(violated_invariant(&script, None), None);
}

#[test]
fn eviction_counts_a_drained_pod_and_its_successor_once() {
    assert_eq!(violated_invariant(&load_script("16287"), None), None);
}

#[test]
fn removed_node_does_not_register_again() {
    assert_eq!(violated_invariant(&load_script("1442"), None), None);
}

#[test]
fn recreate_does_not_restore_the_revision_of_a_scaled_in_slot() {
    assert_eq!(violated_invariant(&load_script("4063"), None), None);
}

#[test]
fn rollout_does_not_stop_both_a_drained_pod_and_its_successor() {
    assert_eq!(violated_invariant(&load_script("6394"), None), None);
}

#[test]
fn services_do_not_chase_the_same_load() {
    assert_eq!(violated_invariant(&load_script("9996"), None), None);
}
