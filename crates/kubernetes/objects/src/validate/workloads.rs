//! The checks of workloads, autoscalers and disruption budgets that involve several fields.

use serde_json::{Value, json};

use super::field::Field;
use super::formats::amount;
use super::{pod, schedule, section};
use crate::Json;
use crate::defaults::JOB_LABELS;
use crate::json::is_empty;
use crate::kind::KubeKind;
use crate::selector::LabelSelector;

/// Maximum length of the name of a CronJob. Its Jobs have a suffix of 11 characters, and their names are label values.
const CRON_JOB_NAME_MAX: usize = 52;

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    match kind {
        KubeKind::ReplicationController if field.has("spec.template") => {
            let spec = field.get("spec");
            selects_template(&spec, &json!({"matchLabels": spec["selector"]}));
            long_running(&spec);
        }
        KubeKind::ReplicaSet => has_selector(&field.get("spec")),
        KubeKind::Deployment => deployment(&field.get("spec")),
        KubeKind::DaemonSet => daemon_set(&field.get("spec.updateStrategy")),
        KubeKind::StatefulSet => stateful_set(&field.get("spec")),
        KubeKind::Job => job(field),
        KubeKind::CronJob => cron_job(field),
        KubeKind::HorizontalPodAutoscaler => {
            let is_inverted = field.integer("spec.maxReplicas") < field.integer("spec.minReplicas");
            field
                .get("spec.maxReplicas")
                .invalid_if(is_inverted, "must be greater than or equal to minReplicas");
            let mut metrics = field.items("spec.metrics").iter();
            let needs_pods = !metrics.any(|metric| matches!(metric.text("type"), "Object" | "External"));
            if field.integer("spec.minReplicas") == Some(0) && needs_pods {
                field.get("spec.minReplicas").check("1..");
                field
                    .get("spec.metrics")
                    .forbidden("scaling to zero needs an Object or External metric");
            }
            let target = field.get("spec.scaleTargetRef");
            let has_group =
                target.text("apiVersion").contains('/') || target["kind"] == KubeKind::ReplicationController.as_str();
            target
                .get("apiVersion")
                .invalid_if(!has_group, "must specify an API group");
        }
        KubeKind::ControllerRevision if field.has("data") && !field["data"].is_object() => {
            field.get("data").required("must be an object");
        }
        KubeKind::PodDisruptionBudget if field.has("spec.minAvailable") && field.has("spec.maxUnavailable") => {
            field
                .get("spec")
                .invalid("minAvailable and maxUnavailable cannot be both set");
        }
        _ => {}
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "Workload" => workload(field),
        "JobSpec" => job_spec(field),
        "FailureRule" => failure_rule(field),
        "Metric" => metric(field),
        _ => {}
    }
}

fn workload(spec: &Field<'_>) {
    let selector = spec.get("selector");
    selector.invalid_if(selector.is_object() && is_empty(&selector), "must not be empty");
    selects_template(spec, &selector);
    long_running(spec);
}

fn selects_template(spec: &Field<'_>, selector: &Value) {
    let labels = spec.get("template.metadata.labels");
    let differs = LabelSelector::from_json(selector).is_ok_and(|selector| !selector.matches_json(&labels));
    labels.invalid_if(differs, "`selector` does not match template `labels`");
}

/// kube-apiserver reports this for the selector as a whole, except in a DaemonSet or ReplicationController.
fn has_selector(spec: &Field<'_>) {
    let selector = spec.get("selector");
    selector.required_if(true, "");
    if let Err(error) = LabelSelector::from_json(&selector) {
        selector.invalid(&error.to_string());
    }
}

fn long_running(spec: &Field<'_>) {
    spec.get("template.spec.restartPolicy").one_of(&["Always"]);
    spec.get("template.spec.activeDeadlineSeconds")
        .forbidden_if(true, "is only supported in Pods and Jobs");
}

fn deployment(spec: &Field<'_>) {
    has_selector(spec);
    let strategy = spec.get("strategy");
    let rolling = spec.get("strategy.rollingUpdate");
    match strategy.text("type") {
        "Recreate" => rolling.forbidden_if(true, "may not be specified when strategy `type` is 'Recreate'"),
        "RollingUpdate" => {
            let is_zero = |value: &Value| amount(value).or(value.text("").parse().ok()).unwrap_or(0) == 0;
            let is_stuck = is_zero(&rolling["maxUnavailable"]) && is_zero(&rolling["maxSurge"]);
            rolling
                .get("maxUnavailable")
                .invalid_if(is_stuck, "may not be 0 when `maxSurge` is 0");
        }
        _ => strategy
            .get("type")
            .reported_at(&strategy)
            .one_of(&["Recreate", "RollingUpdate"]),
    }
    let deadline = spec.get("progressDeadlineSeconds");
    let is_too_short = deadline.as_i64() <= spec.integer("minReadySeconds").or(Some(0));
    deadline.invalid_if(is_too_short, "must be greater than minReadySeconds");
}

fn daemon_set(strategy: &Field<'_>) {
    strategy
        .get("type")
        .reported_at(strategy)
        .one_of(&["RollingUpdate", "OnDelete"]);
    let unavailable = strategy.get("rollingUpdate.maxUnavailable");
    let surge = strategy.get("rollingUpdate.maxSurge");
    match (amount(&unavailable).unwrap_or(0), amount(&surge).unwrap_or(0)) {
        _ if strategy["type"] != "RollingUpdate" => {}
        (0, 0) => unavailable.required("cannot be 0 when maxSurge is 0"),
        (0, _) | (_, 0) => {}
        _ => surge.invalid("may not be set when maxUnavailable is non-zero"),
    }
}

fn stateful_set(spec: &Field<'_>) {
    has_selector(spec);
    workload(spec);
    pod::template(&spec.get("template"), spec.items("volumeClaimTemplates"));
    let policy = spec.get("podManagementPolicy");
    let strategy = spec.get("updateStrategy");
    policy.invalid_if(
        !matches!(policy.text(""), "OrderedReady" | "Parallel"),
        "must be OrderedReady or Parallel",
    );
    let rolling = strategy.get("rollingUpdate");
    match strategy.text("type") {
        "RollingUpdate" => {}
        "OnDelete" => rolling.invalid_if(!rolling.is_null(), "only allowed for updateStrategy 'RollingUpdate'"),
        _ => strategy.invalid("the type must be RollingUpdate or OnDelete"),
    }
    for claim in spec.each("volumeClaimTemplates") {
        let name = claim.get("metadata.name");
        if spec.old.is_none() {
            section("ClaimSpec", &claim.get("spec"));
        } else if !name.is_null() {
            continue;
        }
        let volume =
            claim.reported_at(&spec.get(&claim.path.replace("spec.volumeClaimTemplates", "template.spec.volumes")));
        super::apply(&name.reported_at(&volume.get("name")), &["required", "label"]);
        name.reported_at(&volume.get("persistentVolumeClaim.claimName"))
            .required_if(true, "");
    }
    let fixed = ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"];
    spec.forbidden_if(
        fixed.iter().any(|field| spec.get(field).is_changed()),
        "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', \
         'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
    );
}

fn job(job: &Field<'_>) {
    let spec = job.get("spec");
    has_selector(&spec);
    selects_template(&spec, &spec["selector"]);
    let is_indexed = spec["completionMode"] == "Indexed";
    let Some(old) = job.old else {
        let labels = spec.get("template.metadata.labels");
        for (key, source) in JOB_LABELS.into_iter().filter(|_| !spec.is_true("manualSelector")) {
            labels.key(key).invalid_if(
                labels[key] != job.text(source),
                &format!("must be the {source} of the Job"),
            );
        }
        let generated: Value = JOB_LABELS
            .iter()
            .map(|(key, source)| (*key, job.text(source)))
            .collect();
        let is_manual =
            LabelSelector::from_json(&spec["selector"]).is_ok_and(|selector| !selector.matches_json(&generated));
        return spec.get("selector").invalid_if(
            is_manual && !spec.is_true("manualSelector"),
            "`selector` not auto-generated",
        );
    };
    if !is_indexed || spec["completions"] != spec["parallelism"] {
        spec.get("completions").immutable();
    }
    // The placement of a suspended Job can be changed until it first starts.
    let may_move = old.is_true("spec.suspend") && !old.has("status.startTime");
    let fixed_part = |job: &Value| {
        let mut template = job.at("spec.template").clone();
        let movable = "metadata spec.nodeSelector spec.tolerations spec.schedulingGates spec.affinity";
        movable
            .split(' ')
            .filter(|_| may_move)
            .for_each(|path| drop(template.remove_at(path)));
        template
    };
    spec.get("template")
        .invalid_if(fixed_part(old) != fixed_part(job), "field is immutable");
}

fn job_spec(spec: &Field<'_>) {
    let restart = spec.get("template.spec.restartPolicy");
    match restart.text("") {
        "Always" => restart.required("valid values: \"OnFailure\", \"Never\""),
        "OnFailure" => restart.invalid_if(
            spec.has("podFailurePolicy"),
            "must be Never when podFailurePolicy is specified",
        ),
        _ => restart.one_of(&["OnFailure", "Never"]),
    }
    job_limits(spec);
}

fn job_limits(spec: &Field<'_>) {
    if spec["completionMode"] != "Indexed" {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            spec.get(field)
                .invalid_if(spec.has(field), "requires indexed completion mode");
        }
    } else if !spec.has("completions") {
        spec.get("completions").required("when completion mode is Indexed");
    }
    let failed_max = spec.get("maxFailedIndexes");
    failed_max.invalid_if(
        spec.has("completions") && failed_max.as_i64() > spec.integer("completions"),
        "must be less than or equal to completions",
    );
    for name in spec
        .each("podFailurePolicy.rules")
        .map(|rule| rule.get("onExitCodes.containerName"))
    {
        let mut containers = spec
            .items("template.spec.containers")
            .iter()
            .chain(spec.items("template.spec.initContainers"));
        name.invalid_if(
            !name.is_null() && !containers.any(|container| container["name"] == *name),
            "must be the name of a container of the template",
        );
    }
    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        spec.get("backoffLimitPerIndex")
            .required("when maxFailedIndexes is specified");
    }
    if spec.has("podFailurePolicy") && spec.has("podReplacementPolicy") {
        spec.get("podReplacementPolicy").one_of(&["Failed"]);
    }
}

fn failure_rule(rule: &Field<'_>) {
    let is_ambiguous = rule.has("onExitCodes") != rule.items("onPodConditions").is_empty();
    rule.invalid_if(is_ambiguous, "must specify either onExitCodes or onPodConditions");
    let codes = rule.get("onExitCodes.values");
    codes.invalid_if(
        rule.has("onExitCodes") && is_empty(&codes),
        "at least one value is required",
    );
    codes.invalid_if(!codes.items("").is_sorted_by_key(Value::as_i64), "must be ordered");
    for code in codes.each("") {
        code.invalid_if(
            *code == 0 && rule.text("onExitCodes.operator") == "In",
            "must not be 0 for the In operator",
        );
    }
}

fn cron_job(object: &Field<'_>) {
    let name = object.get("metadata.name");
    let job = object.get("spec.jobTemplate.spec");
    name.invalid_if(
        name.text("").len() > CRON_JOB_NAME_MAX,
        "must be no more than 52 characters",
    );
    schedule::check(&object.get("spec"));
    job.get("selector")
        .invalid_if(job.has("selector"), "`selector` will be auto-generated");
    if job.is_true("manualSelector") {
        job.get("manualSelector").one_of(&["nil", "false"]);
    }
}

fn metric(metric: &Field<'_>) {
    for key in ["object", "external", "pods", "resource", "containerResource"] {
        let source = metric.get(key);
        let is_selected = metric.text("type").eq_ignore_ascii_case(key);
        source.required_if(is_selected, "must populate information for the given metric source");
        source.forbidden_if(
            !is_selected && metric.as_object().is_some_and(|all| all.len() > 2),
            "does not match the type",
        );
        if source.is_null() {
            continue;
        }
        let target = source.get("target");
        let is_known = matches!(target.text("type"), "Utilization" | "Value" | "AverageValue");
        target
            .get("type")
            .invalid_if(!is_known, "must be either Utilization, Value, or AverageValue");
        let (needed, alternative) = match key {
            "pods" => ("averageValue", "averageValue"),
            "object" | "external" => ("averageValue", "value"),
            _ => ("averageUtilization", "averageValue"),
        };
        if !target.has(needed) && !target.has(alternative) {
            target.get(needed).required("must set a target");
        }
        let is_ambiguous = target.has("averageUtilization") && needed == "averageUtilization";
        target
            .get("averageValue")
            .forbidden_if(is_ambiguous, "may not be set together with averageUtilization");
        for value in [target.get("value"), target.get("averageValue")] {
            value.invalid_if(*value == "0" || value.text("").starts_with('-'), "must be positive");
        }
    }
}
