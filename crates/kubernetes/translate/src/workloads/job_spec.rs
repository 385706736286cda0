//! Translates a Job or CronJob into the spec of its service.

use std::collections::BTreeMap;

use gantry_kube_objects::json::parse_time;
use gantry_kube_objects::{Json, KubeKind, Status};
use gantry_model::limits::CRON_HISTORY_MAX;
use gantry_model::object::Service;
use gantry_model::spec::{
    Concurrency, ConditionPattern, CronSchedule, CronSpec, FailureEffect, FailureRule, IndexRange, Mode, PodNaming,
    ServiceSpec, SuccessRule,
};
use gantry_model::{DurationMs, Name};
use serde_json::{Value, json};

use super::spec::{Workload, number, seconds};
use super::template;
use crate::Write;

/// The label of a spec with what the Jobs of a CronJob show besides their labels and pod template, as JSON.
pub(super) const LABEL_JOB: &str = "gantry.kubernetes.job";

/// The `managedBy` of the Jobs that the cluster runs itself.
const JOB_CONTROLLER: &str = "kubernetes.io/job-controller";

impl Workload<'_> {
    /// Returns the spec of a Job or CronJob.
    pub(super) fn translate_job(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        match self.resource.built_in_kind() {
            KubeKind::CronJob => self.cron_job(write),
            _ => self.job(write, "spec"),
        }
    }

    /// A new revision would run a job again, so its containers are translated only for a new template, or before it has pods.
    fn job(&self, write: &mut Write<'_>, path: &str) -> Result<ServiceSpec, Status> {
        let settings = self.object.at(path);
        let prefix = self.name().to_string();
        let template = template::with_hash(
            write.state(),
            self.existing,
            (KubeKind::Job, ""),
            settings.at("template"),
        );
        let is_same = |service: &&Service| {
            let has_run = service.job.ended.is_some() || write.state().replicas_of(service.id).next().is_some();
            (has_run || service.is_cron_run())
                && service.spec.cron.is_none()
                && template::of_spec(&service.spec).as_ref() == Some(&template)
        };
        let naming = match settings.text("completionMode") {
            "Indexed" => PodNaming::Indexed { prefix },
            _ => PodNaming::Generated { prefix },
        };
        let kept = self.existing.filter(is_same);
        let mut spec = match kept {
            Some(service) => ServiceSpec::clone(&service.spec),
            None => self.pods(write, &template, &format!("{path}.template.spec"), naming)?,
        };
        self.set_job_limits(path, &mut spec)?;
        Ok(spec)
    }

    /// Translates every field of the `JobSpec` at `path` except its pod template.
    pub(super) fn set_job_limits(&self, path: &str, spec: &mut ServiceSpec) -> Result<(), Status> {
        let settings = self.object.at(path);
        let parallelism = self.count(&format!("{path}.parallelism"), 1)?.max(1);
        // A work queue keeps its slots, since one of them may have succeeded.
        let earlier = spec.mode.slots().filter(|_| spec.job.is_work_queue).unwrap_or(0);
        let completions = self.count(&format!("{path}.completions"), earlier.max(parallelism))?;
        spec.mode = Mode::ReplicatedJob {
            completions,
            parallelism,
        };
        let job = &mut *spec.job;
        job.is_work_queue = !settings.has("completions");
        job.backoff_limit_per_slot = number(settings, "backoffLimitPerIndex");
        job.backoff_limit = number(settings, "backoffLimit").or(job.backoff_limit_per_slot.is_none().then_some(6));
        job.failed_slots_max = number(settings, "maxFailedIndexes");
        job.failure_rules = settings
            .items("podFailurePolicy.rules")
            .iter()
            .map(failure_rule)
            .collect();
        job.awaits_exit = settings.has("podFailurePolicy") || settings.text("podReplacementPolicy") == "Failed";
        job.deadline = seconds(settings, "activeDeadlineSeconds");
        job.ttl = seconds(settings, "ttlSecondsAfterFinished");
        let rules: Option<Vec<SuccessRule>> = settings.items("successPolicy.rules").iter().map(success_rule).collect();
        job.success_rules = rules.ok_or_else(|| {
            self.invalid(
                &format!("{path}.successPolicy"),
                "each rule needs a count, or indexes such as 0,2-4",
            )
        })?;
        Ok(())
    }

    fn cron_job(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        let settings = self.object.at("spec");
        let job = settings.at("jobTemplate");
        let mut cron = CronSpec::with_defaults(self.schedule(write)?);
        if settings.has("timeZone") {
            cron.time_zone = settings.text("timeZone").to_string();
            let zone = gantry_reconcile::time_zone(&cron.time_zone);
            zone.ok_or_else(|| self.invalid("spec.timeZone", "unknown time zone"))?;
        }
        cron.concurrency = match settings.text("concurrencyPolicy") {
            "Forbid" => Concurrency::Forbid,
            "Replace" => Concurrency::Replace,
            _ => Concurrency::Allow,
        };
        cron.starting_deadline = seconds(settings, "startingDeadlineSeconds");
        let limit = |path, default: u32| number(settings, path).unwrap_or(default).min(CRON_HISTORY_MAX);
        cron.history_succeeded = limit("successfulJobsHistoryLimit", cron.history_succeeded);
        cron.history_failed = limit("failedJobsHistoryLimit", cron.history_failed);
        cron.suspend = settings.is_true("suspend");
        cron.catches_up = true;
        cron.suspends_runs = is_suspended(job) || is_managed_elsewhere(job);
        let mut spec = self.job(write, "spec.jobTemplate.spec")?;
        spec.cron = Some(Box::new(cron));
        spec.labels = run_labels(job);
        Ok(spec)
    }

    fn schedule(&self, write: &Write<'_>) -> Result<CronSchedule, Status> {
        let text = self.object.text("spec.schedule");
        let invalid = |why: String| self.invalid("spec.schedule", why);
        let native = match text.strip_prefix("@every ") {
            Some(interval) => {
                let interval = interval
                    .parse::<DurationMs>()
                    .map_err(|error| invalid(error.to_string()))?;
                let created_at = parse_time(self.object.text("metadata.creationTimestamp"));
                let origin = created_at.unwrap_or_else(|| write.env.now().0) / 1000;
                format!("@every {} from {origin}", (interval.0 / 1000).max(1))
            }
            None => native_schedule(text),
        };
        native
            .parse::<CronSchedule>()
            .map_err(|error| invalid(error.to_string()))
    }
}

/// Whether a Job is to have no pods. Natively, a parallelism of 0 is unlimited.
pub(super) fn is_suspended(job: &Value) -> bool {
    job.is_true("spec.suspend") || job.integer("spec.parallelism") == Some(0)
}

/// Whether another controller runs a Job and writes its status.
pub(super) fn is_managed_elsewhere(job: &Value) -> bool {
    !matches!(job.text("spec.managedBy"), "" | JOB_CONTROLLER)
}

/// Returns the labels of the spec of a CronJob's run, given that Job or its template.
pub(super) fn run_labels(job: &Value) -> BTreeMap<String, String> {
    let mut rest = json!({"annotations": job.at("metadata.annotations"), "spec": job.at("spec")});
    rest.remove_at("spec.template");
    rest.set_or_omit("owners", job.at("metadata.ownerReferences").clone());
    rest.set_or_omit("status", job.at("status").clone());
    let mut labels = job.string_map("metadata.labels");
    labels.insert(LABEL_JOB.to_string(), rest.to_string());
    labels
}

fn failure_rule(rule: &Value) -> FailureRule {
    let pattern = |pattern: &Value| ConditionPattern {
        kind: pattern.text("type").to_string(),
        status: match pattern.text("status") {
            "False" => Some(false),
            "Unknown" => None,
            _ => Some(true),
        },
    };
    let codes = rule.items("onExitCodes.values").iter();
    FailureRule {
        effect: match rule.text("action") {
            "Ignore" => FailureEffect::Ignore,
            "FailIndex" => FailureEffect::FailSlot,
            "FailJob" => FailureEffect::FailJob,
            _ => FailureEffect::Count,
        },
        container: Name::new(rule.text("onExitCodes.containerName")).ok(),
        exit_codes: codes.filter_map(|code| i32::try_from(code.as_i64()?).ok()).collect(),
        is_inverted: rule.text("onExitCodes.operator") == "NotIn",
        conditions: rule.items("onPodConditions").iter().map(pattern).collect(),
    }
}

/// Returns `None` if the rule is malformed, or would hold before any pod has succeeded.
fn success_rule(rule: &Value) -> Option<SuccessRule> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = IndexRange {
            first: first.parse().ok()?,
            last: last.parse().ok()?,
        };
        (range.first <= range.last).then_some(range)
    };
    let parts = rule.text("succeededIndexes").split_terminator(',');
    let indexes = parts.map(range).collect::<Option<Vec<IndexRange>>>()?;
    let sizes = indexes.iter().map(|range| (range.last - range.first).saturating_add(1));
    let count = number(rule, "succeededCount").unwrap_or_else(|| sizes.fold(0, u32::saturating_add));
    (count > 0).then_some(SuccessRule { indexes, count })
}

/// Rewrites the two day fields. If both are restricted, either suffices. `*/2` is a restriction in Kubernetes, but not in crontab(5).
/// A day that no month has, such as 31 February, is a common way to write a CronJob that is only run manually.
fn native_schedule(schedule: &str) -> String {
    let [minute, hour, day, month, weekday] = schedule.split_whitespace().collect::<Vec<_>>()[..] else {
        return schedule.to_string();
    };
    let explicit = |field: &str, range: &str| {
        if field.split(',').any(|part| matches!(part, "*" | "?" | "*/1" | "?/1")) {
            "*".to_string()
        } else {
            field.replace(['*', '?'], range)
        }
    };
    let in_month = |month: &str| {
        format!(
            "{minute} {hour} {} {month} {}",
            explicit(day, "1-31"),
            explicit(weekday, "0-6")
        )
    };
    let is_valid = |text: &str| text.parse::<CronSchedule>().is_ok();
    let native = in_month(month);
    let is_never_due = !is_valid(&native) && is_valid(&in_month("*")) && is_valid(&format!("0 0 * {month} *"));
    if is_never_due { "@never".to_string() } else { native }
}
