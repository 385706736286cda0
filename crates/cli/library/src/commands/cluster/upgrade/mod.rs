//! `gantry cluster upgrade`: upgrades the servers, the leader last, and then the agents.
//!
//! **Invariant:** the command stores nothing. What remains to be done follows from the binaries that the members run.
//! Out of scope: rollbacks, and whether a server may stop. Members decide both, so that the command can be interrupted at any time.

mod member;
mod package;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Args;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::NodeStatus;
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_proto::api::{ClusterStatusReply, UpgradeStatus};
use serde_json::json;
use tokio::task::JoinSet;

use self::member::{Member, POLL_INTERVAL, has_binary, is_transient};
use self::package::Binary;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output;

/// The members whose status is requested at once.
const INSPECTIONS_MAX: usize = 64;

// Arguments of `gantry cluster upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// The .deb or .tar.gz of a release, or a gantry binary next to its BINARY.minisig; one for each architecture in the cluster
    #[arg(required = true, value_name = "BINARY|PACKAGE")]
    files: Vec<PathBuf>,
    /// Time for a member to become ready before it is rolled back
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    timeout: DurationMs,
    /// Number of agents to upgrade at a time
    #[arg(long, value_name = "AGENTS", default_value = "1")]
    parallelism: NonZeroUsize,
    /// Also restart the members that already run this binary
    #[arg(long)]
    force: bool,
    /// List the members to upgrade, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// What to do with each member.
#[derive(Default)]
struct Plan {
    servers: Vec<(Member, Binary)>,
    agents: Vec<(Member, Binary)>,
    /// The number of members that have the binary.
    current: usize,
    /// The members that cannot be upgraded, each with the reason.
    skipped: Vec<String>,
}

/// Runs the command.
pub async fn run(global: &Global, args: &UpgradeArgs) -> Outcome {
    if !(5_000..=3_600_000).contains(&args.timeout.0) {
        return Err(ApiError::invalid("--timeout", "expected 5s to 1h").into());
    }
    let mut binaries = BTreeMap::new();
    for path in &args.files {
        let binary = Binary::read(path)?;
        if let Some(other) = binaries.insert(binary.architecture.clone(), binary) {
            let reason = format!("is the second binary for {}", other.architecture);
            return Err(ApiError::invalid(path.display().to_string(), reason).into());
        }
    }
    let client = Client::open(global).await?;
    let before = wait_healthy(&client, u32::MAX, args.timeout).await?;
    let mut plan = plan(&client, &before, &binaries, args).await?;
    plan.servers.sort_by_key(|(member, _)| is_leader(member, &before));
    let members = plan.servers.iter().chain(&plan.agents);
    let pending: Vec<String> = members.map(|(member, _)| member.object.clone()).collect();
    if !args.dry_run {
        upgrade(&client, &mut plan, missing_replicas(&before), args).await?;
    }
    let json =
        json!({ "upgraded": pending, "current": plan.current, "skipped": plan.skipped, "dry_run": args.dry_run });
    global.print(&before.name, &json, || {
        let verb = if args.dry_run { "Would upgrade" } else { "Upgraded" };
        let lines: String = pending.iter().map(|member| format!("{verb} {member}\n")).collect();
        format!("{lines}Members that already had the binary: {}\n", plan.current)
    })?;
    if !plan.skipped.is_empty() {
        let reason = format!("some members cannot be upgraded: {}", plan.skipped.join("; "));
        let error = ApiError::conflict("cluster", reason);
        return Err(error
            .hint("upgrade them on their machines, or run the command again when they are back")
            .into());
    }
    if let Some(version) = client.status().await.ok().and_then(|status| status.available_version) {
        output::note(&format!(
            "note: `gantry cluster update --cluster-version {version}` completes the upgrade and ends the option to downgrade"
        ));
    }
    Ok(())
}

/// Checks all members before any is changed.
async fn plan(
    client: &Client,
    status: &ClusterStatusReply,
    binaries: &BTreeMap<String, Binary>,
    args: &UpgradeArgs,
) -> Result<Plan, ApiError> {
    let member = |id: String, object: String| Member {
        client: client.clone(),
        id,
        object,
        timeout: args.timeout,
    };
    let mut plan = Plan::default();
    let mut members = Vec::new();
    for server in &status.servers {
        members.push(member(
            format!("server/{}", server.id),
            format!("server {}", server.address),
        ));
    }
    for node in client.nodes().await? {
        let object = format!("node {}", node.name);
        match node.status {
            NodeStatus::Ready => members.push(member(format!("node/{}", node.name), object)),
            NodeStatus::Down => plan.skipped.push(format!("{object} is down")),
        }
    }
    for batch in members.chunks(INSPECTIONS_MAX) {
        let mut inspections = JoinSet::new();
        for member in batch.iter().cloned() {
            inspections.spawn(async move { (member.settled().await, member) });
        }
        for (status, member) in inspections.join_all().await {
            plan.add(member, &status?, binaries, args)?;
        }
    }
    plan.servers.sort_by_key(|(member, _)| member.object.clone());
    plan.agents.sort_by_key(|(member, _)| member.object.clone());
    let pending: Vec<_> = plan.servers.iter().chain(&plan.agents).collect();
    let mut outcomes = Vec::new();
    for batch in pending.chunks(INSPECTIONS_MAX) {
        let checks = batch.iter().map(|(member, binary)| member.check(binary));
        outcomes.extend(futures::future::join_all(checks).await);
    }
    first_failure(outcomes)?;
    Ok(plan)
}

impl Plan {
    fn add(
        &mut self,
        member: Member,
        status: &UpgradeStatus,
        binaries: &BTreeMap<String, Binary>,
        args: &UpgradeArgs,
    ) -> Result<(), ApiError> {
        match binaries.get(&status.architecture) {
            Some(binary) if has_binary(status, binary) && !args.force => self.current += 1,
            _ if !status.refusal.is_empty() => self.skipped.push(format!("{} {}", member.object, status.refusal)),
            Some(binary) if member.id.starts_with("server/") => self.servers.push((member, binary.clone())),
            Some(binary) => self.agents.push((member, binary.clone())),
            None => {
                let reason = format!("runs on {}, and no file is for that architecture", status.architecture);
                return Err(
                    ApiError::invalid(member.object, reason).hint("pass one binary or package for each architecture")
                );
            }
        }
        Ok(())
    }
}

async fn upgrade(client: &Client, plan: &mut Plan, missing: u32, args: &UpgradeArgs) -> Result<(), ApiError> {
    while !plan.servers.is_empty() {
        // The leader may have changed.
        let status = wait_healthy(client, missing, args.timeout).await?;
        let next = plan.servers.iter().position(|(member, _)| !is_leader(member, &status));
        let (member, binary) = plan.servers.remove(next.unwrap_or_default());
        member.upgrade(binary, args.force).await?;
    }
    for batch in plan.agents.chunks(args.parallelism.get()) {
        wait_healthy(client, missing, args.timeout).await?;
        let mut upgrades = JoinSet::new();
        for (member, binary) in batch.iter().cloned() {
            upgrades.spawn(member.upgrade(binary, args.force));
        }
        first_failure(upgrades.join_all().await)?;
    }
    wait_healthy(client, missing, args.timeout).await.map(drop)
}

/// Returns the first error, and prints the others.
fn first_failure(outcomes: Vec<Result<(), ApiError>>) -> Result<(), ApiError> {
    let mut failures = outcomes.into_iter().filter_map(Result::err);
    let first = failures.next();
    failures.for_each(|error| output::note(&format!("warning: {error}")));
    first.map_or(Ok(()), Err)
}

fn is_leader(member: &Member, status: &ClusterStatusReply) -> bool {
    member.id.strip_prefix("server/") == Some(status.leader.as_str())
}

fn missing_replicas(status: &ClusterStatusReply) -> u32 {
    status.replicas_desired.saturating_sub(status.replicas_running)
}

/// Waits until all servers are healthy, and at most `missing` replicas are not ready.
async fn wait_healthy(client: &Client, missing: u32, timeout: DurationMs) -> Result<ClusterStatusReply, ApiError> {
    let deadline = System.monotonic().0 + timeout.0;
    let mut is_reported = false;
    loop {
        let reason = match client.status().await {
            Ok(status) => match unhealthy(&status, missing) {
                Some(reason) => reason,
                None => return Ok(status),
            },
            Err(error) if is_transient(&error) => error.to_string(),
            Err(error) => return Err(error),
        };
        if System.monotonic().0 > deadline {
            return Err(
                ApiError::new(ErrorCode::Timeout, "cluster", format!("is not healthy: {reason}"))
                    .hint("run `gantry doctor` and `gantry ps`, and then this command again to resume"),
            );
        }
        if !std::mem::replace(&mut is_reported, true) {
            output::note(&format!("waiting: {reason}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn unhealthy(status: &ClusterStatusReply, missing: u32) -> Option<String> {
    if status.leader.is_empty() {
        return Some("there is no quorum".to_string());
    }
    if let Some(server) = status.servers.iter().find(|server| !server.reachable || server.lagging) {
        return Some(format!("server {} is unreachable or lags", server.address));
    }
    let now = missing_replicas(status);
    (now > missing).then(|| format!("{now} replicas are not ready, up from {missing} before the upgrade"))
}

#[cfg(test)]
mod tests {
    use gantry_proto::api::ServerStatus;

    use super::*;

    #[test]
    fn the_gate_tolerates_only_the_replicas_that_were_missing_before() {
        let mut status = ClusterStatusReply {
            leader: "a".to_string(),
            replicas_desired: 5,
            replicas_running: 3,
            ..ClusterStatusReply::default()
        };
        assert_eq!(unhealthy(&status, 2), None);
        assert!(unhealthy(&status, 1).is_some());
        status.servers.push(ServerStatus::default());
        assert!(unhealthy(&status, 2).is_some());
    }
}
