//! Translates a workload into the spec of its service.

use std::num::NonZeroU8;

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::limits::{CRON_HISTORY_MAX, DURATION_MAX, REPLICAS_MAX};
use gantry_model::object::Service;
use gantry_model::spec::{
    Amount, Concurrency, CronSchedule, CronSpec, Mode, OneOff, PodNaming, Replacement, RolloutLimits, ServiceSpec,
    StartOrder, Stateful, UpdateConfig, UpdateOrder,
};
use gantry_model::{DurationMs, Name};
use gantry_state::State;
use serde_json::{Value, json};

use super::{injection, template};
use crate::{Write, pod};

/// A workload and the service that it is about to get.
pub(super) struct Workload<'a> {
    pub(super) resource: &'a ResourceType,
    pub(super) object: &'a Value,
    pub(super) namespace: &'a Name,
    pub(super) service_name: &'a Name,
    pub(super) existing: Option<&'a Service>,
}

impl Workload<'_> {
    /// Returns the spec of the service.
    pub(super) fn translate(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        match self.resource.kind.as_str() {
            "Pod" => self.pod(write),
            "Job" => self.job(write, "spec"),
            "CronJob" => self.cron_job(write),
            _ => self.controller(write),
        }
    }

    fn name(&self) -> &str {
        self.object.text("metadata.name")
    }

    fn invalid(&self, path: &str, why: impl std::fmt::Display) -> Status {
        let error = FieldError::invalid(path, self.object.at(path), why);
        Status::invalid(self.resource, self.name(), &[error])
    }

    fn pods(
        &self,
        write: &mut Write<'_>,
        template: &Value,
        path: &str,
        naming: PodNaming,
    ) -> Result<ServiceSpec, Status> {
        let mutated = injection::mutate(write, self.object, self.existing, template)?;
        let input = pod::Input {
            namespace: self.namespace,
            resource: self.resource,
            name: self.name(),
            template: mutated.as_ref().unwrap_or(template),
            path,
            naming,
            claim_templates: self.object.items("spec.volumeClaimTemplates"),
        };
        let mut spec = pod::translate(write, &input)?;
        if let Some(mutated) = &mutated {
            spec.source = template::mutated_source(template, mutated).into();
        }
        // These pods never run twice. Only a lease lets them be replaced while their node is down.
        if spec.behavior.unique_slots && wants_lease(input.template) {
            spec.stateful = Some(Stateful {
                start: StartOrder::Parallel,
                exclusive: true,
            });
        }
        Ok(spec)
    }

    /// Translates an object that keeps a number of pods running.
    fn controller(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        let kind = self.resource.kind.as_str();
        let settings = self.object.at("spec");
        let paused = self.existing.filter(|_| settings.is_true("paused"));
        let template = paused
            .and_then(|service| template::of_spec(&service.spec))
            .unwrap_or_else(|| {
                template::with_hash(
                    write.state(),
                    self.existing,
                    (kind, self.name()),
                    settings.at("template"),
                )
            });
        let mut spec = self.pods(
            write,
            &template,
            "spec.template.spec",
            self.naming(write.state(), &template),
        )?;
        spec.mode = match kind {
            "DaemonSet" => Mode::Global,
            _ => Mode::Replicated {
                replicas: self.count("spec.replicas", 1)?,
            },
        };
        if kind == "StatefulSet" {
            make_stateful(settings, &mut spec);
        }
        let update = update_config(kind, settings, &spec);
        spec.update = update.clone().into();
        spec.rollback = update.into();
        crate::policy::configure(write, self.namespace.as_str(), (kind, self.name()), &mut spec);
        let kept = number(settings, "revisionHistoryLimit").unwrap_or(0).saturating_add(1);
        spec.revisions_kept = NonZeroU8::new(u8::try_from(kept).unwrap_or(u8::MAX));
        match paused {
            Some(service) => spec.labels.clone_from(&service.spec.labels),
            None if template::hash_label(kind).is_some() => {
                template::record_history(write.state(), self.existing, self.object, &mut spec);
            }
            None => {}
        }
        Ok(spec)
    }

    fn naming(&self, state: &State, template: &Value) -> PodNaming {
        let mut prefix = self.name().to_string();
        if self.resource.kind == "StatefulSet" {
            let start = number(self.object, "spec.ordinals.start").unwrap_or(0);
            return PodNaming::Ordinal { prefix, start };
        }
        // The pods of an adopted ReplicaSet keep its name.
        let earlier = template::retained(state, self.existing, template).filter(|_| self.resource.kind == "Deployment");
        if let Some(prefix) = earlier.and_then(|spec| spec.labels.get(template::LABEL_NAME)).cloned() {
            return PodNaming::Generated { prefix };
        }
        let hash = template.at("metadata.labels")["pod-template-hash"].as_str();
        if let Some(hash) = hash.filter(|_| self.resource.kind == "Deployment") {
            prefix = format!("{prefix}-{hash}");
        }
        PodNaming::Generated { prefix }
    }

    fn count(&self, path: &str, default: u32) -> Result<u32, Status> {
        match number(self.object, path).unwrap_or(default) {
            count @ ..=REPLICAS_MAX => Ok(count),
            _ => Err(self.invalid(path, format_args!("must be at most {REPLICAS_MAX}"))),
        }
    }

    /// A new revision would run a job again, so its containers are translated only for a new template.
    fn job(&self, write: &mut Write<'_>, path: &str) -> Result<ServiceSpec, Status> {
        let settings = self.object.at(path);
        let prefix = self.name().to_string();
        let template = template::with_hash(write.state(), self.existing, ("Job", ""), settings.at("template"));
        let is_same = |service: &&Service| {
            service.spec.cron.is_none() && template::of_spec(&service.spec).as_ref() == Some(&template)
        };
        let naming = match settings.text("completionMode") {
            "Indexed" => PodNaming::Ordinal { prefix, start: 0 },
            _ => PodNaming::Generated { prefix },
        };
        let mut spec = match self.existing.filter(is_same) {
            Some(service) => ServiceSpec::clone(&service.spec),
            None => self.pods(write, &template, &format!("{path}.template.spec"), naming)?,
        };
        let parallelism = self.count(&format!("{path}.parallelism"), 1)?.max(1);
        let earlier = self
            .existing
            .filter(is_same)
            .and_then(|service| service.spec.mode.slots());
        let completions = self.count(&format!("{path}.completions"), earlier.unwrap_or(parallelism))?;
        if completions > 1 && !settings.has("completions") {
            write.warn(format!(
                "{path}.completions is not set: all {completions} pods must succeed, not only one"
            ));
        }
        spec.mode = Mode::ReplicatedJob {
            completions,
            parallelism,
        };
        spec.job.backoff_limit = Some(number(settings, "backoffLimit").unwrap_or(6));
        spec.job.deadline = seconds(settings, "activeDeadlineSeconds");
        spec.job.ttl = seconds(settings, "ttlSecondsAfterFinished");
        Ok(spec)
    }

    fn cron_job(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        let settings = self.object.at("spec");
        if is_suspended(settings.at("jobTemplate")) {
            return Err(self.invalid(
                "spec.jobTemplate.spec",
                "Gantry cannot create suspended Jobs on a schedule",
            ));
        }
        let schedule = native_schedule(settings.text("schedule")).parse::<CronSchedule>();
        let mut cron = CronSpec::with_defaults(schedule.map_err(|error| self.invalid("spec.schedule", error))?);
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
        let mut spec = self.job(write, "spec.jobTemplate.spec")?;
        spec.cron = Some(Box::new(cron));
        spec.labels = settings.string_map("jobTemplate.metadata.labels");
        Ok(spec)
    }

    /// Only new images replace the replica of a pod.
    fn pod(&self, write: &mut Write<'_>) -> Result<ServiceSpec, Status> {
        let settings = self.object.at("spec");
        let mut template = json!({"metadata": {"uid": self.object.text("metadata.uid")}, "spec": settings});
        for path in ["metadata.labels", "metadata.annotations"] {
            template.set_or_omit(path, self.object.at(path).clone());
        }
        let is_same =
            |service: &&Service| template::of_pods(&service.spec).is_some_and(|old| images(&old) == images(&template));
        let mut spec = match self.existing.filter(is_same) {
            Some(service) => ServiceSpec::clone(&service.spec),
            None => self.pods(write, &template, "spec", PodNaming::Fixed(self.name().to_string()))?,
        };
        let policy = settings.text("restartPolicy");
        spec.job.replica_deadline = pod::active_deadline(settings);
        if matches!(policy, "Never" | "OnFailure") {
            spec.mode = Mode::ReplicatedJob {
                completions: 1,
                parallelism: 1,
            };
            spec.job.one_off = (policy == "Never").then(|| OneOff {
                service: self.service_name.clone(),
                attached: false,
            });
            return Ok(spec);
        }
        // Stop-first, because the successor has the same name.
        let update = update_config("Pod", settings, &spec);
        spec.update = update.clone().into();
        spec.rollback = update.into();
        Ok(spec)
    }
}

/// Whether a Job is to have no pods. Natively, a parallelism of 0 is unlimited.
pub(super) fn is_suspended(job: &Value) -> bool {
    job.is_true("spec.suspend") || job.integer("spec.parallelism") == Some(0)
}

/// Whether the pods of a template tolerate an unreachable node for no time.
fn wants_lease(template: &Value) -> bool {
    let mut tolerations = template.items("spec.tolerations").iter();
    tolerations.any(|toleration| {
        toleration.text("key") == "node.kubernetes.io/unreachable" && toleration.integer("tolerationSeconds") == Some(0)
    })
}

/// Rewrites the two day fields. If both are restricted, either suffices. `*/2` is a restriction in Kubernetes, but not in crontab(5).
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
    format!(
        "{minute} {hour} {} {month} {}",
        explicit(day, "1-31"),
        explicit(weekday, "0-6")
    )
}

fn images(template: &Value) -> Vec<&str> {
    let containers = template.items("spec.containers").iter();
    let all = containers.chain(template.items("spec.initContainers"));
    all.map(|container| container.text("image")).collect()
}

fn make_stateful(settings: &Value, spec: &mut ServiceSpec) {
    let start = match settings.text("podManagementPolicy") {
        "Parallel" => StartOrder::Parallel,
        _ => StartOrder::Ordered,
    };
    let exclusive = spec.is_exclusive();
    spec.stateful = Some(Stateful { start, exclusive });
    spec.template.identity.hostname = None;
    spec.template.identity.subdomain = Some(settings.text("serviceName").to_string()).filter(|name| !name.is_empty());
}

fn update_config(kind: &str, settings: &Value, spec: &ServiceSpec) -> UpdateConfig {
    let limits = limits(kind, settings);
    let starts_first = limits.surge(1) > 0 && !spec.is_single_writer();
    let default = UpdateConfig::default();
    UpdateConfig {
        order: if starts_first {
            UpdateOrder::StartFirst
        } else {
            UpdateOrder::StopFirst
        },
        monitor: seconds(settings, "minReadySeconds").unwrap_or_default(),
        progress_deadline: seconds(settings, "progressDeadlineSeconds").unwrap_or(default.progress_deadline),
        limits: Some(limits),
        ..default
    }
}

fn limits(kind: &str, settings: &Value) -> RolloutLimits {
    let strategy = settings.at(if kind == "Deployment" {
        "strategy"
    } else {
        "updateStrategy"
    });
    let (replacement, surge) = match (kind, strategy.text("type")) {
        // A new template applies only to new pods, which need not wait for the ones that they replace.
        ("ReplicaSet" | "ReplicationController", _) => (Replacement::OnDelete, 1),
        (_, "OnDelete") => (Replacement::OnDelete, 0),
        (_, "Recreate") => (Replacement::Recreate, 0),
        _ => (Replacement::Rolling, 0),
    };
    let partition = number(strategy, "rollingUpdate.partition").unwrap_or(0);
    RolloutLimits {
        replacement,
        max_surge: amount(strategy.at("rollingUpdate.maxSurge")).unwrap_or(Amount::Count(surge)),
        max_unavailable: amount(strategy.at("rollingUpdate.maxUnavailable")).unwrap_or(Amount::Count(0)),
        partition: if settings.is_true("paused") {
            u32::MAX
        } else {
            partition
        },
    }
}

/// Reads a number or a percentage. More than all replicas is the same as all.
fn amount(value: &Value) -> Option<Amount> {
    match value.as_str() {
        Some(text) => Some(Amount::Percent(text.strip_suffix('%')?.parse::<u32>().ok()?.min(100))),
        None => Some(Amount::Count(number(value, "")?.min(REPLICAS_MAX))),
    }
}

/// Reads a number that is not negative, saturating.
pub(super) fn number(value: &Value, path: &str) -> Option<u32> {
    Some(u32::try_from(value.at(path).as_u64()?).unwrap_or(u32::MAX))
}

fn seconds(value: &Value, path: &str) -> Option<DurationMs> {
    Some(DurationMs::secs(number(value, path)?.into()).min(DURATION_MAX))
}
