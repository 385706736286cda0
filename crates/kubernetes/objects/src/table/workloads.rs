//! The rows of workloads and their autoscalers.

use serde_json::{Value, json};

use super::{NONE, Row, duration, plain, pod};
use crate::Json;
use crate::json::parse_time;
use crate::kind::KubeKind;

/// Returns the cells as a list, or `None` if the kind is not a workload.
pub(super) fn of(kind: KubeKind, row: &Row<'_>) -> Option<Value> {
    let containers = match kind {
        KubeKind::CronJob => "spec.jobTemplate.spec.template.spec.containers",
        KubeKind::PodTemplate => "template.spec.containers",
        _ => "spec.template.spec.containers",
    };
    let names = row.each(containers, "name");
    let images = row.each(containers, "image");
    let status = |field: &str| row.object["status"][field].as_i64().unwrap_or_default();
    let is_asleep = |condition: &Value| condition.text("type") == "Asleep";
    let ready = || match row.object.items("status.conditions").iter().any(is_asleep) {
        true => "asleep".to_string(),
        false => format!("{}/{}", status("readyReplicas"), row.number("spec.replicas")),
    };
    let mut cells: Vec<Value> = match kind {
        KubeKind::Pod => return Some(pod::cells(row)),
        KubeKind::HorizontalPodAutoscaler => return Some(autoscaler(row)),
        KubeKind::PodTemplate => {
            return Some(json!([
                row.name(),
                names,
                images,
                row.labels("template.metadata.labels")
            ]));
        }
        KubeKind::StatefulSet => return Some(json!([row.name(), ready(), row.age(), names, images])),
        KubeKind::Deployment => vec![
            ready().into(),
            status("updatedReplicas").into(),
            status("availableReplicas").into(),
        ],
        KubeKind::ReplicaSet | KubeKind::ReplicationController => {
            let counts = [row.number("spec.replicas"), status("replicas"), status("readyReplicas")];
            counts.map(Value::from).into()
        }
        KubeKind::DaemonSet => daemon_set(row),
        KubeKind::Job => job(row),
        KubeKind::CronJob => cron_job(row),
        _ => return None,
    };
    let selector = match kind {
        KubeKind::ReplicationController => row.labels("spec.selector"),
        KubeKind::CronJob => row.selector("spec.jobTemplate.spec.selector"),
        _ => row.selector("spec.selector"),
    };
    cells.insert(0, row.name().into());
    cells.extend([row.age(), names, images, selector].map(Value::from));
    Some(cells.into())
}

fn daemon_set(row: &Row<'_>) -> Vec<Value> {
    vec![
        row.number("status.desiredNumberScheduled").into(),
        row.number("status.currentNumberScheduled").into(),
        row.number("status.numberReady").into(),
        row.number("status.updatedNumberScheduled").into(),
        row.number("status.numberAvailable").into(),
        row.labels("spec.template.spec.nodeSelector").into(),
    ]
}

fn job(row: &Row<'_>) -> Vec<Value> {
    let states = [
        "Complete",
        "Failed",
        "Terminating",
        "Suspended",
        "FailureTarget",
        "SuccessCriteriaMet",
    ];
    let applies = |state: &&str| row.has_condition(state) || (*state == "Terminating" && row.is_deleted());
    let succeeded = row.number("status.succeeded");
    let completions = match (row.object.integer("spec.completions"), row.number("spec.parallelism")) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism @ 2..) => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    };
    let end_ms = parse_time(row.text("status.completionTime")).unwrap_or(row.now_ms);
    let elapsed = parse_time(row.text("status.startTime")).map(|start_ms| duration(start_ms, end_ms));
    let state = states.into_iter().find(applies).unwrap_or("Running");
    vec![state.into(), completions.into(), elapsed.unwrap_or_default().into()]
}

fn cron_job(row: &Row<'_>) -> Vec<Value> {
    let last = row.object.at("status.lastScheduleTime").as_str();
    vec![
        row.text("spec.schedule").into(),
        row.text_or("spec.timeZone", NONE).into(),
        if row.object.is_true("spec.suspend") {
            "True"
        } else {
            "False"
        }
        .into(),
        row.count("status.active").into(),
        last.map_or_else(|| NONE.into(), |time| row.since(time)).into(),
    ]
}

fn autoscaler(row: &Row<'_>) -> Value {
    let metrics = row.object.items("spec.metrics");
    let current = row.object.at("status.currentMetrics");
    let shown = metrics.iter().enumerate().take(2);
    let shown: Vec<String> = shown.map(|(index, target)| metric(target, &current[index])).collect();
    let targets = match metrics.len() {
        0 => NONE.into(),
        1 | 2 => shown.join(", "),
        total => format!("{} + {} more...", shown.join(", "), total - 2),
    };
    let target = row.object.at("spec.scaleTargetRef");
    json!([
        row.name(),
        format!("{}/{}", target.text("kind"), target.text("name")),
        targets,
        plain(row.object.at("spec.minReplicas"), "<unset>"),
        row.number("spec.maxReplicas"),
        row.number("status.currentReplicas"),
        row.age(),
    ])
}

fn metric(spec: &Value, status: &Value) -> String {
    let source = match spec.text("type") {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return "<unknown type>".into(),
    };
    let spec = &spec[source];
    let current = &status[source]["current"];
    let (field, unit) = match source {
        _ if spec.has("target.averageValue") => ("averageValue", ""),
        "resource" | "containerResource" => ("averageUtilization", "%"),
        _ => ("value", ""),
    };
    let show = |value: &Value, default: &str| match value {
        Value::Null => default.to_string(),
        _ => plain(value, "") + unit,
    };
    let ratio = format!(
        "{}/{}",
        show(&current[field], "<unknown>"),
        show(&spec["target"][field], "<auto>")
    );
    match source {
        "resource" | "containerResource" => format!("{}: {ratio}", spec.text("name")),
        "object" | "external" if field == "averageValue" => format!("{ratio} (avg)"),
        _ => ratio,
    }
}
