//! The metrics of the whole cluster and of its nodes.

use std::collections::BTreeSet;

use gantry_model::object::{NodeCondition, NodeStatus, RolloutState};
use gantry_state::State;
use gantry_telemetry::{Scrape, seconds};

/// Adds the totals. On a server without a quorum they may be out of date.
pub fn describe_totals(scrape: &mut Scrape, state: &State) {
    let counts = state.counts();
    for (name, help, value) in [
        ("services", "Services and jobs", counts.services),
        (
            "replicas_desired",
            "Desired replicas of all services and jobs",
            counts.replicas_desired(),
        ),
        (
            "replicas_ready",
            "Replicas that may receive traffic",
            counts.replicas_running,
        ),
        (
            "scheduler_pending_replicas",
            "Replicas that wait for a node",
            counts.replicas_pending,
        ),
    ] {
        scrape.gauge(name, help, value as f64);
    }

    let help = "Whether scheduling waits for `gantry cluster resume`";
    scrape.gauge("scheduler_paused", help, f64::from(state.recovery_hold().is_some()));
    let help = "When the last backup succeeded; 0 if there was none";
    scrape.gauge(
        "backup_last_success_timestamp_seconds",
        help,
        state.last_backup_at().map_or(0.0, seconds),
    );

    let nodes = [
        (NodeStatus::Ready, counts.nodes_ready),
        (NodeStatus::Down, counts.nodes_down),
    ];
    let nodes = scrape.rows(nodes.map(|(status, count)| (vec![("status", status.to_string())], count)));
    scrape.gauges("nodes", "Nodes by status", &nodes, |count| Some(*count as f64));

    let rollouts = [("running", RolloutState::Running), ("paused", RolloutState::Paused)];
    let rollouts = scrape.rows(rollouts.map(|(name, wanted)| (vec![("state", name.to_string())], wanted)));
    scrape.gauges("rollouts", "Unfinished rollouts by state", &rollouts, |wanted| {
        let all = state.services().filter_map(|service| service.rollout.as_ref());
        Some(all.filter(|rollout| rollout.state == *wanted).count() as f64)
    });
}

/// Adds the series of each node. Nodes that are down come first, so that the limit on series does not hide them.
pub fn describe_nodes(scrape: &mut Scrape, state: &State) {
    let mut all: Vec<_> = state.nodes().collect();
    all.sort_by_key(|node| node.status == NodeStatus::Ready);
    let nodes = scrape.rows(all.iter().map(|node| (vec![("node", node.name.clone())], *node)));
    scrape.gauges("node_ready", "Whether a node holds its lease", &nodes, |node| {
        Some(f64::from(node.status == NodeStatus::Ready))
    });
    scrape.gauges(
        "node_schedulable",
        "Whether a node accepts new replicas",
        &nodes,
        |node| Some(f64::from(node.is_schedulable())),
    );
    scrape.gauges(
        "node_allocatable_cpu_cores",
        "CPU that replicas may reserve",
        &nodes,
        |node| Some(node.allocatable_cpu().0 as f64 / 1000.0),
    );
    scrape.gauges(
        "node_allocatable_memory_bytes",
        "Memory that replicas may reserve",
        &nodes,
        |node| Some(node.allocatable_memory().0 as f64),
    );

    let conditions = scrape.rows(all.iter().flat_map(|node| {
        let kinds: BTreeSet<&str> = node.facts.conditions.iter().map(NodeCondition::kind).collect();
        let labeled = |kind: &str| (vec![("node", node.name.clone()), ("condition", kind.to_string())], ());
        kinds.into_iter().map(labeled).collect::<Vec<_>>()
    }));
    scrape.gauges("node_condition", "A problem that a node reports", &conditions, |()| {
        Some(1.0)
    });
}
