//! `gantry cluster status` and `gantry system info`: the servers, the leader, the object counts and the problems.

use gantry_client::{Client, Config, Context};
use gantry_env::{Env, System};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{ClusterStatusReply, ListProblemsRequest, Problem, ServerStatus};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};

/// Prints the status, and fails without a quorum.
pub async fn status(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let mut reply = client.status().await?;
    if reply.leader.is_empty() && client.add_servers(&Config::from(global), &reply) {
        reply = client.status().await?;
    }
    if !reply.leader.is_empty() {
        Context::from_status(&reply).update_servers(&Config::from(global));
        let problems = problems(global, &client).await;
        let mut json = status_json(&reply);
        json["problems"] = problems.iter().map(problem_json).collect();
        return global.print(&reply.name, &json, || {
            format_status(&reply) + &format_problems(&problems, System.now())
        });
    }
    // The list of servers may be out of date, so it is not saved.
    global.print(&reply.name, &status_json(&reply), || format_status(&reply))?;
    let reason = "no quorum: no server that responds has a leader with a majority of the servers";
    let hint = "bring back a majority of the servers; `gantry doctor` shows why they do not respond";
    Err(ApiError::unavailable("cluster", reason).hint(hint).into())
}

/// Returns what keeps clients from being served. The status must not fail for lack of it, as it would with servers of 0.1.0.
async fn problems(global: &Global, client: &Client) -> Vec<Problem> {
    let request = ListProblemsRequest {
        namespace: global.namespace(),
    };
    match client.usage().list_problems(&request).await {
        Ok(reply) => reply.problems,
        Err(error) => {
            output::note(&format!(
                "warning: the problems of services are unknown: {}",
                error.reason
            ));
            Vec::new()
        }
    }
}

fn object_of(problem: &Problem) -> String {
    match problem.namespace.as_str() {
        "" => format!("node {}", problem.name),
        namespace => format!("service {namespace}/{}", problem.name),
    }
}

fn problem_json(problem: &Problem) -> serde_json::Value {
    let status = problem.status.clone().unwrap_or_default();
    json!({
        "object": object_of(problem), "problem": status.label, "reason": status.reason,
        "since": age::precise(Timestamp(problem.since_ms)), "hint": problem.hint,
    })
}

fn format_problems(problems: &[Problem], now: Timestamp) -> String {
    let mut text = String::from(if problems.is_empty() { "" } else { "\nProblems:\n" });
    for entry in problems {
        let status = entry.status.clone().unwrap_or_default();
        let since = age::ago(now, Timestamp(entry.since_ms));
        text += &format!(
            "  {}: {}, since {since}\n    {}\n    {}\n",
            object_of(entry),
            status.label,
            status.reason,
            entry.hint
        );
    }
    text
}

/// Prints a status, and saves its servers in the context.
pub fn show(global: &Global, reply: &ClusterStatusReply) -> Outcome {
    Context::from_status(reply).update_servers(&Config::from(global));
    global.print(&reply.name, &status_json(reply), || format_status(reply))
}

/// Returns a status for `--output json`.
pub fn status_json(reply: &ClusterStatusReply) -> serde_json::Value {
    let servers: Vec<_> = reply.servers.iter().map(server_json).collect();
    json!({
        "name": reply.name, "quorum": !reply.leader.is_empty(), "leader": reply.leader, "term": reply.term, "applied": reply.applied,
        "servers": servers, "version": reply.version, "available_version": reply.available_version,
        "nodes_ready": reply.nodes_ready, "nodes_down": reply.nodes_down, "services": reply.services,
        "replicas_running": reply.replicas_running, "replicas_desired": reply.replicas_desired,
        "replicas_unknown": reply.replicas_unknown, "recovery_hold": reply.recovery_hold,
    })
}

const fn server_state(server: &ServerStatus) -> &'static str {
    match (server.unknown, server.reachable, server.lagging) {
        (true, _, _) => "unknown",
        (false, _, true) => "lagging",
        (false, false, false) => "unreachable",
        (false, true, false) => "reachable",
    }
}

fn server_json(server: &ServerStatus) -> serde_json::Value {
    json!({
        "id": server.id, "address": server.address, "voter": server.voter, "leader": server.leader,
        "matched": server.matched, "reachable": server.reachable, "status": server_state(server),
        "release": server.release, "cluster_versions": cluster_versions(server),
    })
}

fn cluster_versions(server: &ServerStatus) -> Option<VersionRange> {
    VersionRange::from_proto(server.cluster_versions?).ok()
}

fn format_status(reply: &ClusterStatusReply) -> String {
    let leader = match reply.leader.as_str() {
        "" => "no quorum and no leader; last known state".to_string(),
        leader => format!("leader {leader}, term {}", reply.term),
    };
    let mut table = Table::new(&["SERVER", "ADDRESS", "ROLE", "STATUS", "LOG", "VERSION"]);
    for server in &reply.servers {
        let role = match (server.leader, server.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let log = if server.matched == 0 {
            String::new()
        } else {
            server.matched.to_string()
        };
        let cells = [
            server.id.clone(),
            server.address.clone(),
            role.into(),
            server_state(server).into(),
            log,
            cluster_versions(server)
                .map(|versions| output::version(&server.release, versions))
                .unwrap_or_default(),
        ];
        table.push(server.id.as_str(), cells, serde_json::Value::Null);
    }
    let unknown = match reply.replicas_unknown {
        0 => String::new(),
        count => format!(", {count} unknown"),
    };
    let paused = match reply.recovery_hold.as_str() {
        "" => String::new(),
        reason => format!("\nPaused     {reason}"),
    };
    let raise = reply
        .available_version
        .map(|next| format!(", can be raised with `gantry cluster update --cluster-version {next}`"));
    format!(
        "Cluster {}: {leader}, revision {}\nVersion    {}{}\nNodes      {} ready, {} down\nServices   {}\nReplicas   {} of {} ready{unknown}{paused}\n\n{}",
        reply.name,
        reply.applied,
        reply.version,
        raise.unwrap_or_default(),
        reply.nodes_ready,
        reply.nodes_down,
        reply.services,
        reply.replicas_running,
        reply.replicas_desired,
        table.render(true)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_formatted_as_summary_and_table() {
        let server = |id: &str, leader, voter, reachable: bool, matched| ServerStatus {
            id: id.to_string(),
            address: format!("{id}:7600"),
            voter,
            leader,
            matched,
            reachable,
            unknown: id == "dd",
            lagging: id == "cc",
            release: "0.1.0".to_string(),
            cluster_versions: reachable.then_some(gantry_proto::api::VersionRange { min: 3, max: 4 }),
        };
        let reply = ClusterStatusReply {
            name: "prod".to_string(),
            leader: "aa".to_string(),
            term: 3,
            servers: vec![
                server("aa", true, true, true, 12),
                server("bb", false, false, false, 0),
                server("cc", false, true, true, 3),
                server("dd", false, true, false, 0),
            ],
            applied: 12,
            nodes_ready: 2,
            nodes_down: 1,
            services: 4,
            replicas_running: 7,
            replicas_desired: 9,
            replicas_unknown: 2,
            version: 3,
            available_version: Some(4),
            recovery_hold: String::new(),
        };
        let expected = "\
Cluster prod: leader aa, term 3, revision 12
Version    3, can be raised with `gantry cluster update --cluster-version 4`
Nodes      2 ready, 1 down
Services   4
Replicas   7 of 9 ready, 2 unknown

SERVER   ADDRESS   ROLE      STATUS        LOG   VERSION
aa       aa:7600   leader    reachable     12    0.1.0 (3-4)
bb       bb:7600   learner   unreachable   -     -
cc       cc:7600   voter     lagging       3     0.1.0 (3-4)
dd       dd:7600   voter     unknown       -     -
";
        assert_eq!(format_status(&reply), expected);
    }
}
