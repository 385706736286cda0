//! The metrics of this server's Raft replica.

use std::path::Path;

use gantry_raft::{Health, Member};
use gantry_telemetry::Scrape;

use crate::context::Context;
use crate::recovery::repairs;

/// Adds the quorum and the log and, on the leader, the progress of each server.
pub fn describe(scrape: &mut Scrape, context: &Context, health: Health) {
    let members = context.raft.members();
    let disk = context.raft.disk_stats();
    let is_leader = health.leader == Some(context.server);
    let applied = context.raft.shared_state().revision();
    for (name, help, value) in [
        (
            "raft_has_quorum",
            "Whether this server reaches a leader that a majority follows",
            u64::from(health.has_quorum()),
        ),
        (
            "raft_is_leader",
            "Whether this server is the leader, and a majority follows it",
            u64::from(is_leader),
        ),
        ("raft_term", "The newest term that this server knows", members.term),
        ("raft_voters", "Voting servers", members.voters().count() as u64),
        (
            "raft_last_index",
            "Index of the newest entry in the log",
            members.last_index,
        ),
        ("raft_applied_index", "Revision of this server's state", applied),
    ] {
        scrape.gauge(name, help, value as f64);
    }
    scrape.counter("raft_log_entries", "Entries written to the log", disk.entries as f64);
    scrape.counter(
        "raft_log_fsyncs",
        "Synchronizations of the log to disk",
        disk.fsyncs as f64,
    );

    let labeled = |member: &Member| vec![("server", member.id.to_string()), ("address", member.address.clone())];
    let servers = members.servers.iter().filter(|_| is_leader);
    let servers = scrape.rows(servers.map(|member| (labeled(member), member)));
    scrape.gauges(
        "raft_member_reachable",
        "Whether a server responds to the leader",
        &servers,
        |member| member.reachable.map(f64::from),
    );
    scrape.gauges(
        "raft_member_lag_entries",
        "Entries of the leader's log that a server lacks",
        &servers,
        |member| {
            member
                .matched
                .map(|matched| members.last_index.saturating_sub(matched) as f64)
        },
    );
}

/// Adds this server's repairs and, on the leader, the last comparison of the servers' states.
pub fn describe_agreement(scrape: &mut Scrape, context: &Context, is_leader: bool, data_dir: &Path) {
    scrape.gauge(
        "raft_is_recovering",
        "Whether this server may have lost entries, and has not caught up yet",
        f64::from(context.raft.is_recovering()),
    );
    let repairs = repairs::list(data_dir);
    let divergences = repairs.iter().filter(|repair| repair.is_divergence).count();
    let causes = [("damage", repairs.len() - divergences), ("divergence", divergences)];
    let causes = scrape.rows(causes.map(|(cause, count)| (vec![("cause", cause.to_string())], count)));
    scrape.gauges(
        "raft_repairs",
        "Repairs of this server that no operator has acknowledged",
        &causes,
        |count| Some(*count as f64),
    );
    if let Some(comparison) = context.comparisons.last.load_full().filter(|_| is_leader) {
        scrape.gauge(
            "raft_state_agreeing_servers",
            "Servers that had the most common checksum in the last comparison",
            comparison.agreeing.len() as f64,
        );
        scrape.gauge(
            "raft_state_differing_servers",
            "Servers that had another checksum in the last comparison",
            comparison.differing.len() as f64,
        );
    }
}
