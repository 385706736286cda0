//! Lists the cluster's replicas.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Query};
use gantry_env::{Env, System};
use gantry_model::member::MemberRole;
use gantry_model::object::{
    ConditionKind, Node, NodeStatus, PreparationState, Replica, ReplicaStatus, Service, ServiceStatus, Slot,
};
use gantry_model::phase::{Desired, Health, OomCause, Phase};
use gantry_model::{ApiError, NodeId, ReplicaId, ServiceId, Timestamp};

use super::names;
use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Table, age};

// Replica selection.
#[derive(Debug, Args)]
pub struct ReplicaArgs {
    /// Only show these services or replicas
    #[arg(value_name = "SERVICE", add = ArgValueCompleter::new(complete::replicas))]
    pub services: Vec<String>,
    /// Show all, including exited ones
    #[arg(short, long)]
    pub all: bool,
}

/// Prints the selected replicas, or only their IDs.
pub async fn show(global: &Global, args: &ReplicaArgs, is_quiet: bool) -> Outcome {
    let client = Client::open(global).await?;
    let replicas = replicas(global, &client, args).await?;
    if is_quiet {
        return Ok(output::emit(&replicas.first_column())?);
    }
    let namespace = global.namespace();
    let may_be_unknown = replicas.rows.is_empty() && args.services.is_empty() && !namespace.is_empty();
    let if_empty = if may_be_unknown && client.services(&namespace).await?.is_empty() {
        format!("no services found in namespace {namespace}; list namespaces with `gantry namespace ls`")
    } else if args.all {
        "no replicas found".to_string()
    } else {
        "no running replicas; use -a to show exited ones".to_string()
    };
    global.print_list(&replicas, &if_empty)
}

/// Returns the table of the selected replicas.
pub async fn replicas(global: &Global, client: &Client, args: &ReplicaArgs) -> Result<Table, ApiError> {
    let mut replicas = Vec::new();
    if args.services.is_empty() {
        replicas = client.replicas(&global.namespace(), "").await?;
    }
    for text in &args.services {
        let (namespace, name) = names::resolve(global, client, text).await?;
        replicas.extend(client.replicas(&namespace, &name).await?);
    }
    replicas.sort_by_cached_key(order);
    replicas.dedup_by_key(|replica| replica.id);
    let statuses = statuses(client, &replicas).await;
    if !args.all {
        let asleep = sleeping(&replicas, &statuses);
        let mut last = None;
        replicas.retain(|replica| {
            let slot_key = Some((replica.service, replica.slot));
            let is_newest = std::mem::replace(&mut last, slot_key) != slot_key;
            match statuses.get(&replica.service).is_some_and(ServiceStatus::is_asleep) {
                true => asleep.contains(&replica.id) || !replica.observed.phase.is_terminal(),
                false => is_shown(replica, is_newest),
            }
        });
    }
    let nodes = client.nodes().await?;
    let names: BTreeMap<_, _> = nodes.iter().map(|node| (node.id, node.name.clone())).collect();
    let down = nodes.iter().filter(|node| node.status == NodeStatus::Down);
    let down_since: BTreeMap<_, _> = down.map(|node| (node.id, node.status_since)).collect();
    let progress = image_progress(&replicas, &statuses, &nodes);
    Ok(table(
        replicas,
        (&statuses, &progress),
        &names,
        &down_since,
        System.now(),
    ))
}

/// Describes for each serving replica how far the node of its successor is with the images. A caller who may not read the reports of
/// nodes gets the summary of the service instead, for one replica.
fn image_progress(
    replicas: &[Replica],
    statuses: &BTreeMap<ServiceId, ServiceStatus>,
    nodes: &[Node],
) -> BTreeMap<ReplicaId, String> {
    let nodes: BTreeMap<NodeId, &Node> = nodes.iter().map(|node| (node.id, node)).collect();
    let mut summarized = BTreeSet::new();
    let mut messages = BTreeMap::new();
    for replica in replicas
        .iter()
        .filter(|replica| replica.is_ready() && replica.observed.message.is_empty())
    {
        let Some(preparation) = replica.preparation() else {
            continue;
        };
        let node = nodes.get(&preparation.node);
        if let Some(node) = node.filter(|node| !node.facts.prepared_images.is_empty()) {
            let report = preparation
                .images
                .keys()
                .filter_map(|digest| node.prepared_image(&replica.namespace, digest))
                .filter(|report| report.state != PreparationState::Ready)
                .min_by_key(|report| report.state != PreparationState::Failed);
            messages.extend(report.map(|report| (replica.id, format!("node {}: {}", node.name, report.message))));
        } else if let Some(summary) = statuses
            .get(&replica.service)
            .and_then(|status| status.preparation_of(replica))
            && summarized.insert(replica.service)
        {
            messages.insert(replica.id, summary.to_string());
        }
    }
    messages
}

/// Returns the statuses of the replicas' services, as far as the caller may list them.
async fn statuses(client: &Client, replicas: &[Replica]) -> BTreeMap<ServiceId, ServiceStatus> {
    let namespaces: BTreeSet<&str> = replicas.iter().map(|replica| replica.namespace.as_str()).collect();
    let scope = match (namespaces.first(), namespaces.len()) {
        (None, _) => return BTreeMap::new(),
        (Some(only), 1) => *only,
        (Some(_), _) => "",
    };
    let listed = client
        .list::<(Service, Option<ServiceStatus>)>(&Query::namespace(scope))
        .await;
    let statuses = listed.unwrap_or_default().into_iter().filter_map(|(_, status)| status);
    statuses.map(|status| (status.service, status)).collect()
}

/// Returns the replica that went to sleep last in each slot of a sleeping service. `replicas` are in [`order`].
fn sleeping(replicas: &[Replica], statuses: &BTreeMap<ServiceId, ServiceStatus>) -> BTreeSet<ReplicaId> {
    let mut slots = BTreeSet::new();
    let is_asleep = |replica: &&Replica| {
        statuses
            .get(&replica.service)
            .is_some_and(|status| status.is_asleep_with(replica))
    };
    let newest = replicas
        .iter()
        .filter(is_asleep)
        .filter(|replica| slots.insert((replica.service, replica.slot)));
    newest.map(|replica| replica.id).collect()
}

/// Non-terminal replicas are shown even if no longer desired, because they are still running. For a desired slot, the
/// last failed attempt is shown until it is replaced.
const fn is_shown(replica: &Replica, is_newest: bool) -> bool {
    let has_failed = matches!(replica.observed.phase, Phase::Failed | Phase::Rejected | Phase::Lost);
    !replica.observed.phase.is_terminal() || is_newest && has_failed && matches!(replica.desired, Desired::Run)
}

/// Returns the sort key: service, then slot, then newest first.
pub fn order(replica: &Replica) -> (String, String, Slot, std::cmp::Reverse<Timestamp>, ReplicaId) {
    (
        replica.namespace.to_string(),
        replica.service_name.to_string(),
        replica.slot,
        std::cmp::Reverse(replica.created_at),
        replica.id,
    )
}

fn table(
    replicas: Vec<Replica>,
    (statuses, progress): (&BTreeMap<ServiceId, ServiceStatus>, &BTreeMap<ReplicaId, String>),
    nodes: &BTreeMap<NodeId, String>,
    down_since: &BTreeMap<NodeId, Timestamp>,
    now: Timestamp,
) -> Table {
    let mut table = Table::new(&["ID", "NAME", "NODE", "STATUS", "RESTARTS", "MESSAGE"])
        .wide(&["ADDRESS"])
        .column("REVISION", lists_former_revision(&replicas))
        .wide(&["DESIRED", "CREATED"]);
    let asleep = sleeping(&replicas, statuses);
    for replica in replicas {
        let node = replica
            .node
            .map(|id| nodes.get(&id).cloned().unwrap_or_else(|| format!("{id} (removed)")));
        let name = name(&replica, nodes);
        let node = node.unwrap_or_default();
        // The last report of a node that is down is stale.
        let unreachable = replica.node.filter(|_| !replica.observed.phase.is_terminal());
        let (state, status, message) = match unreachable.and_then(|id| down_since.get(&id)) {
            Some(since) => (
                "unknown".to_string(),
                format!("unknown {}", age::since(now, *since)),
                format!("node {node} is down; last reported as {}", replica.observed.phase),
            ),
            None if asleep.contains(&replica.id) => (
                replica.observed.phase.to_string(),
                format!("asleep {}", age::since(now, replica.observed.at)),
                "the next request or connection wakes it".to_string(),
            ),
            None => {
                let of_service = statuses.get(&replica.service);
                let message = match progress.get(&replica.id) {
                    Some(progress) => progress.clone(),
                    None => replica.status_message().into_owned(),
                };
                let (status, message) =
                    impaired(&replica, of_service, now).unwrap_or_else(|| (status(&replica, now), message));
                (replica.observed.phase.to_string(), status, message)
            }
        };
        // Field names as in `docker service ps`.
        let docker = serde_json::json!({
            "Node": node, "CurrentState": status, "DesiredState": desired_name(replica.desired), "Error": message,
            "Names": name, "State": state,
        });
        let mut json = serde_json::json!(replica);
        json["state"] = state.into();
        let cells = [
            replica.id.to_string(),
            name.clone(),
            node,
            status,
            replica.observed.total_restarts().to_string(),
            message,
            replica.address.map(|address| address.to_string()).unwrap_or_default(),
            replica.revision.to_string(),
            desired_name(replica.desired).to_string(),
            age::ago(now, replica.created_at),
        ];
        table.push(name, cells, json);
        table.add_docker(docker);
    }
    table
}

/// Returns whether a stopped replica is listed under the same name as one of another revision. `replicas` are in [`order`].
fn lists_former_revision(replicas: &[Replica]) -> bool {
    replicas.array_windows().any(|[newer, older]| {
        let has_stopped = newer.observed.phase == Phase::Stopped || older.observed.phase == Phase::Stopped;
        newer.service == older.service && newer.slot == older.slot && newer.revision != older.revision && has_stopped
    })
}

/// Returns the status and the message of a replica that is ready but does not work, such as `running 3m (wrong port)`.
fn impaired(replica: &Replica, status: Option<&ServiceStatus>, now: Timestamp) -> Option<(String, String)> {
    let label = status?.impairment_of(replica)?;
    let since = age::since(now, replica.observed.started_at.get()?);
    let message = match replica.observed.message.as_str() {
        "" => status?.condition(ConditionKind::Degraded)?.message.as_str(),
        own => own,
    };
    Some((format!("running {since} ({label})"), message.to_string()))
}

/// `shop/web.3`.
fn name(replica: &Replica, nodes: &BTreeMap<NodeId, String>) -> String {
    format!("{}/{}", replica.namespace, short_name(replica, nodes))
}

/// `web.3`; a global service's replicas are named after their nodes.
pub fn short_name(replica: &Replica, nodes: &BTreeMap<NodeId, String>) -> String {
    let slot = match replica.slot {
        Slot::Index(index) => index.to_string(),
        Slot::Node(node) => nodes.get(&node).cloned().unwrap_or_else(|| node.to_string()),
    };
    format!("{}.{slot}", replica.service_name)
}

/// `running 3m (healthy)`, `failed 2h ago (exit 1)`.
fn status(replica: &Replica, now: Timestamp) -> String {
    let observed = &replica.observed;
    let status = replica.status(false);
    if let ReplicaStatus::Restarting(exit) = status {
        return format!("restarting {}{}", age::since(now, exit.at), exit_suffix(&exit));
    }
    let since = match observed.phase {
        Phase::Pending => age::since(now, replica.created_at),
        Phase::Assigned | Phase::Preparing | Phase::Starting => {
            age::since(now, replica.assigned_at.get().unwrap_or(replica.created_at))
        }
        Phase::Running => age::since(now, observed.started_at.get().unwrap_or(observed.at)),
        Phase::Completed | Phase::Stopped | Phase::Failed | Phase::Rejected | Phase::Lost => age::ago(now, observed.at),
    };
    let phase = match status {
        ReplicaStatus::Draining => "draining".to_string(),
        ReplicaStatus::Stopping => "stopping".to_string(),
        ReplicaStatus::Paused => return format!("running {since} (paused)"),
        _ => observed.phase.to_string(),
    };
    let awaited = observed
        .containers
        .iter()
        .filter(|container| replica.is_active() && container.is_awaited());
    let awaited: Vec<&str> = awaited.map(|container| container.name.as_str()).collect();
    let detail = match (observed.phase, observed.health) {
        (Phase::Running, Health::None | Health::Healthy) if !awaited.is_empty() => {
            format!(" (not ready: {})", awaited.join(", "))
        }
        (Phase::Running, Health::Healthy) if replica.held => " (healthy, held by the rollout)".to_string(),
        (Phase::Running, Health::Healthy) => " (healthy)".to_string(),
        (Phase::Running, Health::Unhealthy) => " (unhealthy)".to_string(),
        (Phase::Running, Health::Starting) => " (health: starting)".to_string(),
        (Phase::Running, Health::None) if !observed.ready => " (not ready)".to_string(),
        // The rollout has not switched traffic to this replica yet.
        (Phase::Running, Health::None) if replica.held => " (held by the rollout)".to_string(),
        (Phase::Failed, _) => observed.last_exit.map(|exit| exit_suffix(&exit)).unwrap_or_default(),
        _ => String::new(),
    };
    // The epoch distinguishes the primary from one that has been deposed and does not know that yet.
    let role = match (
        replica.claimed_role(),
        observed.member().map_or(0, |member| member.epoch),
    ) {
        (Some(role @ MemberRole::Primary), epoch @ 1..) => format!(", {role} in epoch {epoch}"),
        (Some(role), _) => format!(", {role}"),
        (None, _) => String::new(),
    };
    format!("{phase} {since}{detail}{role}")
}

fn exit_suffix(exit: &gantry_model::phase::Exit) -> String {
    if exit.oom_killed {
        return format!(" (out of memory{})", OomCause::remark(exit.oom_cause));
    }
    format!(" (exit {})", exit.code)
}

const fn desired_name(desired: Desired) -> &'static str {
    match desired {
        Desired::Run => "run",
        Desired::Drain => "drain",
        Desired::Stop => "stop",
        Desired::Remove => "remove",
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Name;
    use gantry_model::explain::Explanation;
    use gantry_model::object::{NodeFacts, Preparation, PreparedImage};
    use gantry_model::phase::{Exit, Observed};

    use super::*;

    fn replica(slot: u32, observed: Observed) -> Replica {
        let name = |text: &str| Name::new(text).expect("a valid name");
        let placed = observed.phase != Phase::Pending;
        Replica {
            id: ReplicaId(slot.into()),
            service: ServiceId(1),
            namespace: name("shop"),
            service_name: name("web"),
            slot: Slot::Index(slot),
            revision: 1,
            node: placed.then_some(NodeId(1)),
            address: None,
            desired: Desired::Run,
            desired_reason: Default::default(),
            observed,
            explanation: Some(std::sync::Arc::new(Explanation {
                summary: "no suitable node: 1 node is drained".to_string(),
                ..Explanation::default()
            })),
            created_at: Timestamp(0),
            assigned_at: Default::default(),
            desired_since: Default::default(),
            held: false,
            is_watched: false,
            extra: Default::default(),
        }
    }

    #[test]
    fn earlier_replicas_have_their_revision_and_a_removed_node_is_marked() {
        let stopped = Observed {
            phase: Phase::Stopped,
            ..Observed::default()
        };
        let mut replicas = vec![replica(1, stopped.clone()), replica(1, stopped)];
        replicas[1].revision = 2;
        let empty = (&BTreeMap::new(), &BTreeMap::new());
        let text = table(replicas, empty, &BTreeMap::new(), &BTreeMap::new(), Timestamp(0)).render(false);
        let revisions = text.lines().filter_map(|line| line.split_whitespace().last());
        assert_eq!(Vec::from_iter(revisions), ["REVISION", "1", "2"]);
        assert!(text.contains("0000000000001 (removed)"), "{text}");
    }

    #[test]
    fn replica_table_shows_status_and_message() {
        let running = Observed {
            phase: Phase::Running,
            ready: true,
            health: Health::Healthy,
            started_at: Timestamp(0).into(),
            ..Observed::default()
        };
        let failed = Observed {
            phase: Phase::Failed,
            restarts: 3,
            message: "gave up".into(),
            last_exit: Some(Exit {
                code: 1,
                oom_killed: false,
                oom_cause: None,
                vanished: false,
                at: Timestamp(0),
            })
            .into(),
            ..Observed::default()
        };
        let replicas = vec![replica(1, running), replica(2, Observed::default()), replica(3, failed)];
        let nodes = [(NodeId(1), "alpha".to_string())].into();
        let expected = "\
ID              NAME         NODE    STATUS                   RESTARTS   MESSAGE
0000000000001   shop/web.1   alpha   running 3m (healthy)     0          -
0000000000002   shop/web.2   -       pending 3m               0          no suitable node: 1 node is drained
0000000000003   shop/web.3   alpha   failed 3m ago (exit 1)   3          gave up
";
        let text = table(
            replicas,
            (&BTreeMap::new(), &BTreeMap::new()),
            &nodes,
            &BTreeMap::new(),
            Timestamp(180_000),
        )
        .render(false);
        assert_eq!(text, expected);
    }

    #[test]
    fn a_replica_shows_only_the_progress_of_its_successors_node() {
        let mut replicas = Vec::new();
        let mut nodes: Vec<Node> = Vec::new();
        for (slot, state) in [
            (1_u32, PreparationState::Fetching),
            (2, PreparationState::Fetching),
            (3, PreparationState::Ready),
        ] {
            let id = NodeId(slot.into());
            let running = Observed {
                phase: Phase::Running,
                ready: true,
                ..Observed::default()
            };
            let mut serving = replica(slot, running);
            serving.extra.preparation = Some(Box::new(Preparation {
                node: id,
                is_fallback: false,
                revision: 2,
                images: [("digest".to_string(), "web:2".to_string())].into(),
            }));
            let report = PreparedImage {
                namespace: serving.namespace.clone(),
                digest: "digest".to_string(),
                state,
                message: format!("{slot} MiB"),
            };
            let facts = NodeFacts {
                prepared_images: vec![report],
                ..NodeFacts::default()
            };
            let node = serde_json::json!({
                "id": id, "name": format!("n{slot}"), "address": "192.0.2.1:7601", "subnet": "10.128.0.0/24",
                "status": "ready", "status_since": 1, "joined_at": 1, "facts": facts,
            });
            nodes.push(serde_json::from_value(node).expect("a valid node"));
            replicas.push(serving);
        }
        let progress = image_progress(&replicas, &BTreeMap::new(), &nodes);
        assert_eq!(
            Vec::from_iter(progress.into_values()),
            ["node n1: 1 MiB", "node n2: 2 MiB"]
        );
    }

    #[test]
    fn exited_container_shows_as_restarting_and_failed_attempt_is_listed() {
        let exit = Exit {
            code: 3,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: Timestamp(2_000),
        };
        let mut read = replica(
            1,
            Observed {
                phase: Phase::Running,
                started_at: Timestamp(1_000).into(),
                last_exit: Some(exit).into(),
                ..Observed::default()
            },
        );
        assert_eq!(status(&read, Timestamp(5_000)), "restarting 3s (exit 3)");
        read.observed.started_at = Timestamp(4_000).into();
        assert_eq!(status(&read, Timestamp(5_000)), "running 1s (not ready)");
        read.observed.phase = Phase::Rejected;
        assert!(is_shown(&read, true) && !is_shown(&read, false));
        read.desired = Desired::Stop;
        assert!(!is_shown(&read, true), "the replica is no longer desired");
    }

    #[test]
    fn undesired_replica_is_stopping_until_it_exits() {
        let mut read = replica(
            1,
            Observed {
                phase: Phase::Running,
                ready: true,
                ..Observed::default()
            },
        );
        read.desired = Desired::Stop;
        assert_eq!(status(&read, Timestamp(1000)), "stopping 1s");
        read.observed.phase = Phase::Stopped;
        assert_eq!(status(&read, Timestamp(1000)), "stopped 1s ago");
    }

    #[test]
    fn replica_on_a_down_node_is_unknown_unless_it_has_exited() {
        let at = |phase| Observed {
            phase,
            ..Observed::default()
        };
        let replicas = vec![replica(1, at(Phase::Running)), replica(2, at(Phase::Failed))];
        let nodes = [(NodeId(1), "alpha".to_string())].into();
        let down_since = [(NodeId(1), Timestamp(60_000))].into();
        let table = table(
            replicas,
            (&BTreeMap::new(), &BTreeMap::new()),
            &nodes,
            &down_since,
            Timestamp(240_000),
        );
        let [running, failed] = [0, 1].map(|row| &table.rows[row].cells);
        assert_eq!(running[3], "unknown 3m");
        assert_eq!(running[5], "node alpha is down; last reported as running");
        assert_eq!(failed[3], "failed 4m ago");
    }
}
