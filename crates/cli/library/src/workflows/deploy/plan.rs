//! Shows the plan of an apply, the remaining headroom, and the impact of removing nodes.

use gantry_client::Client;
use gantry_model::{ByteSize, DurationMs, Name, plural};
use gantry_proto::Convert;
use gantry_proto::api::change::Action;
use gantry_proto::api::{
    Change, ChangeDetail, Headroom, Kind, NodeRemovalImpact, PlanReply, PlanRequest, PlannedMove, PlannedPlacement,
    PlannedVolumeMove,
};
use serde_json::{Value, json};

use super::binds::Binds;
use super::ensure_images::Step;
use super::{Prepared, spare_copies};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};
use crate::workflows::changes::{changes_json, changes_text};

/// The rate per second that estimates of copy times assume: about that of gigabit Ethernet.
const ASSUMED_RATE: ByteSize = ByteSize::mib(100);

/// Prints the plan of an application, with the options of `request`.
pub async fn preview(global: &Global, prepared: Prepared, mut request: PlanRequest) -> Outcome {
    let Prepared {
        client,
        application,
        steps,
        binds,
        ..
    } = prepared;
    if steps.iter().any(Step::adds_new_image) {
        return print_steps_only(global, &application.namespace, &steps, &binds);
    }
    request.application = Some(application.to_proto());
    let removes_nodes = !request.without_nodes.is_empty();
    let mut reply = client.cluster().plan(&request).await?;
    let copies = spare_copies::on_nodes(&client, &request.without_nodes).await?;
    for step in &steps {
        for (name, spec) in &application.services {
            if spec.uses_image(step.image()) {
                mark_rebuilt(&mut reply.changes, name.as_str(), step.image());
            }
        }
    }
    let namespace = application.namespace.to_string();
    let placements: Vec<Value> = reply.placements.iter().map(placement_json).collect();
    let json = json!({
        "namespace": namespace, "images": steps.iter().map(Step::json).collect::<Vec<_>>(),
        "changes": changes_json(&reply.changes), "placements": placements, "bind_mounts": binds.notes,
        "headroom": reply.headroom.iter().map(headroom_json).collect::<Vec<_>>(), "node_removal": impacts_json(&reply.removal_impacts),
        "volume_moves": moves_json(&reply.volume_moves), "moves": replica_moves_json(&reply.moves), "spare_copies": copies,
    });
    global.print(&namespace, &json, || {
        let mut text = steps_text(&steps, &binds) + &plan_text(&namespace, &reply);
        text.push_str(&headroom_text(&reply.headroom));
        if removes_nodes {
            text.push('\n');
            text.push_str(&impacts_text(&reply.removal_impacts));
            text.push_str(&moves_text(&reply.volume_moves));
            text.push_str(&spare_copies::text(&copies));
        }
        text
    })
}

/// Adds a build to the change of an existing service. The cluster has planned with the previous build.
fn mark_rebuilt(changes: &mut [Change], service: &str, image: &str) {
    for change in changes {
        if change.kind() == Kind::Service && change.name == service && change.action() != Action::Create {
            change.set_action(Action::Update);
            change.details.push(ChangeDetail {
                text: format!("rollout if the build changes image {image}"),
                ..ChangeDetail::default()
            });
        }
    }
}

/// Returns which volumes a drain of these nodes leaves behind and what their services start on, how much data it copies, and
/// what it waits for.
///
/// # Errors
/// Fails if a node does not exist or the cluster does not respond.
pub async fn drain_notes(
    client: &Client,
    nodes: &[String],
    keeps_volumes: bool,
) -> Result<Vec<String>, gantry_model::ApiError> {
    let request = PlanRequest {
        without_nodes: nodes.to_vec(),
        ..PlanRequest::default()
    };
    let reply = client.cluster().plan(&request).await?;
    let staying = reply.volume_moves.iter().filter(|planned| planned.target.is_empty());
    let mut notes: Vec<String> = staying.map(staying_text).collect();
    if reply.removal_impacts.iter().any(|impact| impact.losing_volumes > 0) {
        notes.push("with 'x-gantry: {placement: {volumes: stay}}', a drain moves the volumes of a service".to_string());
    }
    notes.extend(estimate(&reply.volume_moves).filter(|_| !keeps_volumes));
    let moved = reply
        .volume_moves
        .iter()
        .filter(|planned| !keeps_volumes && !planned.target.is_empty());
    let waiting = moved.filter(|planned| !planned.reason.is_empty());
    notes.extend(
        waiting.map(|planned| format!("the move of {} will be {}", planned.volumes.join(", "), planned.reason)),
    );
    Ok(notes)
}

/// Returns how much a drain copies and how long that takes; `None` if no volume moves.
fn estimate(moves: &[PlannedVolumeMove]) -> Option<String> {
    let moved = moves.iter().filter(|volume_move| !volume_move.target.is_empty());
    let count: usize = moved.clone().map(|volume_move| volume_move.volumes.len()).sum();
    let is_measured = moved.clone().all(|volume_move| volume_move.size_bytes > 0);
    let size = ByteSize(
        moved
            .map(|volume_move| volume_move.size_bytes)
            .fold(0, u64::saturating_add),
    );
    let time = output::age::short(DurationMs::secs(size.0.div_ceil(ASSUMED_RATE.0).max(1)));
    let volumes = plural(count, "volume");
    (count > 0).then(|| match is_measured {
        true => format!("a drain moves {volumes} of {size}, which takes about {time} at {ASSUMED_RATE}/s"),
        false => format!("a drain moves {volumes}, whose size is not known yet"),
    })
}

/// Returns the volume moves for `--output json`.
pub fn moves_json(moves: &[PlannedVolumeMove]) -> Vec<Value> {
    let json = |volume_move: &PlannedVolumeMove| json!({ "volumes": volume_move.volumes, "source": volume_move.source, "target": volume_move.target, "size": volume_move.size_bytes, "reason": volume_move.reason });
    moves.iter().map(json).collect()
}

/// Formats the volume moves as a table, with an estimate of their duration.
pub fn moves_text(moves: &[PlannedVolumeMove]) -> String {
    if moves.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["VOLUMES", "SIZE", "NODE", "DRAINED TO", "REASON"]);
    for volume_move in moves {
        let size = (volume_move.size_bytes > 0).then(|| ByteSize(volume_move.size_bytes).to_string());
        let names = volume_move.volumes.join(", ");
        let size = size.unwrap_or_default();
        table.push(
            &names,
            [
                &names,
                &size,
                &volume_move.source,
                &volume_move.target,
                &volume_move.reason,
            ],
            Value::Null,
        );
    }
    let estimate = estimate(moves).map(|line| format!("{line}\n")).unwrap_or_default();
    format!("\n{}{estimate}", table.render(false))
}

fn staying_text(staying: &PlannedVolumeMove) -> String {
    let volumes = staying.volumes.join(", ");
    let node = &staying.source;
    format!("the data of {volumes} stays on node {node}: {}", staying.reason)
}

/// Prints only the image steps, because the cluster cannot plan with images that it does not have yet.
fn print_steps_only(global: &Global, namespace: &Name, steps: &[Step], binds: &Binds) -> Outcome {
    let images: Vec<Value> = steps.iter().map(Step::json).collect();
    let json = json!({ "namespace": namespace, "images": images, "bind_mounts": binds.notes });
    global.print(namespace.as_str(), &json, || {
        let rest = "the changes can be planned once the cluster has these images\n";
        format!("{}{rest}", steps_text(steps, binds))
    })
}

/// Formats one line per image to build or pull, and per project-relative bind source.
fn steps_text(steps: &[Step], binds: &Binds) -> String {
    let lines = steps
        .iter()
        .map(|step| step.line(false))
        .chain(binds.notes.iter().cloned());
    lines.map(|line| format!("* {line}\n")).collect()
}

fn placement_json(placement: &PlannedPlacement) -> Value {
    json!({
        "service": placement.service, "node": placement.node, "count": placement.count, "reason": placement.reason,
    })
}

fn headroom_json(headroom: &Headroom) -> Value {
    json!({ "service": headroom.service, "more": headroom.additional, "limit": headroom.limit })
}

/// Returns the impact of removing nodes for `--output json`.
pub fn impacts_json(impacts: &[NodeRemovalImpact]) -> Vec<Value> {
    let json = |impact: &NodeRemovalImpact| {
        json!({
            "namespace": impact.namespace, "service": impact.service, "moved": impact.moved, "unschedulable": impact.unschedulable,
            "losing_volumes": impact.losing_volumes, "reason": impact.reason,
        })
    };
    impacts.iter().map(json).collect()
}

fn plan_text(namespace: &str, reply: &PlanReply) -> String {
    let mut text = changes_text(namespace, &reply.changes, "no changes\n");
    if reply.placements.is_empty() {
        return text;
    }
    let mut table = Table::new(&["SERVICE", "REPLICAS", "NODE", "REASON"]);
    for placement in &reply.placements {
        let node = if placement.node.is_empty() {
            "(pending)"
        } else {
            placement.node.as_str()
        };
        let cells = [
            placement.service.clone(),
            placement.count.to_string(),
            node.to_string(),
            placement.reason.clone(),
        ];
        table.push(placement.service.as_str(), cells, Value::Null);
    }
    text.push('\n');
    text.push_str(&table.render(false));
    text.push_str(&replica_moves_text(&reply.moves));
    text
}

/// Returns the moves of replicas for `--output json`.
pub fn replica_moves_json(moves: &[PlannedMove]) -> Vec<Value> {
    moves
        .iter()
        .map(|planned| json!({ "replica": planned.replica, "source": planned.source, "target": planned.target }))
        .collect()
}

/// Formats the moves of replicas as a table after an empty line, unless there are none.
pub fn replica_moves_text(moves: &[PlannedMove]) -> String {
    if moves.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["REPLICA TO MOVE", "FROM", "TO"]);
    for planned in moves {
        let replica = match planned.replica.as_str() {
            "" => "(in another namespace)",
            name => name,
        };
        table.push(
            replica,
            [replica, planned.source.as_str(), planned.target.as_str()],
            Value::Null,
        );
    }
    format!("\n{}", table.render(false))
}

fn headroom_text(headrooms: &[Headroom]) -> String {
    if headrooms.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["SERVICE", "HEADROOM", "LIMITED BY"]);
    for headroom in headrooms {
        let (more, limited_by) = match headroom.limit.as_str() {
            "" => (format!("{}+", headroom.additional), String::new()),
            limit => (headroom.additional.to_string(), limit.to_string()),
        };
        table.push(
            headroom.service.as_str(),
            [headroom.service.clone(), more, limited_by],
            Value::Null,
        );
    }
    format!("\n{}", table.render(false))
}

/// Formats the impact of removing nodes as a table.
pub fn impacts_text(impacts: &[NodeRemovalImpact]) -> String {
    if impacts.is_empty() {
        return "no replicas would be affected\n".to_string();
    }
    let mut table = Table::new(&["SERVICE", "RESCHEDULED", "UNSCHEDULABLE", "REASON"]);
    for impact in impacts {
        let name = format!("{}/{}", impact.namespace, impact.service);
        let reason = match impact.moved_with_volumes {
            0 => impact.reason.clone(),
            count if count == impact.unschedulable => "pinned by volumes, which a drain would move".to_string(),
            count => format!("a drain would move {count} with the volumes; {}", impact.reason),
        };
        let cells = [
            name.clone(),
            impact.moved.to_string(),
            impact.unschedulable.to_string(),
            match impact.losing_volumes {
                0 => reason,
                count => [format!("{count} would lose their volume data"), reason]
                    .join("; ")
                    .trim_end_matches("; ")
                    .to_string(),
            },
        ];
        table.push(name, cells, Value::Null);
    }
    table.render(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_shows_changes_and_placements() {
        let change = |action: Action, name: &str, details: &[&str], rollout| Change {
            action: action.into(),
            kind: gantry_proto::api::Kind::Service.into(),
            name: name.to_string(),
            details: details
                .iter()
                .map(|line| gantry_model::ChangeDetail::note(*line).to_proto())
                .collect(),
            warnings: Vec::new(),
            rollout,
        };
        let placement = |node: &str, count, reason: &str| PlannedPlacement {
            service: "web".to_string(),
            node: node.to_string(),
            count,
            reason: reason.to_string(),
        };
        let reply = PlanReply {
            changes: vec![
                change(Action::Update, "web", &["container.image: web:v1 -> web:v2"], true),
                change(Action::Unchanged, "redis", &[], false),
                change(Action::Delete, "old", &[], false),
            ],
            placements: vec![placement("alpha", 2, ""), placement("", 1, "no node has 4 GiB free")],
            ..PlanReply::default()
        };
        let expected = "\
~ service shop/web (rollout)
    container.image: web:v1 -> web:v2
= service shop/redis (unchanged)
- service shop/old

SERVICE   REPLICAS   NODE        REASON
web       2          alpha       -
web       1          (pending)   no node has 4 GiB free
";
        assert_eq!(plan_text("shop", &reply), expected);
        assert_eq!(plan_text("shop", &PlanReply::default()), "no changes\n");
    }

    #[test]
    fn estimate_counts_only_the_volumes_that_move() {
        let planned = |target: &str| PlannedVolumeMove {
            volumes: vec!["shop_data".to_string()],
            target: target.to_string(),
            size_bytes: ByteSize::mib(2048).0,
            ..PlannedVolumeMove::default()
        };
        let expected = "a drain moves 1 volume of 2 GiB, which takes about 21s at 100 MiB/s";
        assert_eq!(estimate(&[planned("beta"), planned("")]).as_deref(), Some(expected));
        assert_eq!(estimate(&[planned("")]), None);
    }

    #[test]
    fn what_if_shows_headroom_and_node_removal_impact() {
        let headroom = |service: &str, additional, limit: &str| Headroom {
            service: service.to_string(),
            additional,
            limit: limit.to_string(),
        };
        let expected = "
SERVICE   HEADROOM   LIMITED BY
db        1000+      -
web       3          no suitable node: 2 nodes lack memory
";
        let headrooms = [
            headroom("db", 1000, ""),
            headroom("web", 3, "no suitable node: 2 nodes lack memory"),
        ];
        assert_eq!(headroom_text(&headrooms), expected);
        let impact = NodeRemovalImpact {
            namespace: "shop".to_string(),
            service: "web".to_string(),
            moved: 2,
            unschedulable: 1,
            reason: "no suitable node".to_string(),
            losing_volumes: 2,
            moved_with_volumes: 0,
        };
        let expected = "\
SERVICE    RESCHEDULED   UNSCHEDULABLE   REASON
shop/web   2             1               2 would lose their volume data; no suitable node
";
        assert_eq!(impacts_text(&[impact]), expected);
        assert_eq!(impacts_text(&[]), "no replicas would be affected\n");
    }

    #[test]
    fn rebuilt_service_is_not_reported_as_unchanged() {
        let mut changes = ["db", "web"].map(|name| Change {
            action: Action::Unchanged.into(),
            kind: Kind::Service.into(),
            name: name.to_string(),
            ..Change::default()
        });
        mark_rebuilt(&mut changes, "web", "shop-web");
        assert_eq!(
            changes_text("shop", &changes, ""),
            "= service shop/db (unchanged)\n~ service shop/web\n    rollout if the build changes image shop-web\n"
        );
    }
}
