//! Translates a workload into the spec of its service.

use std::num::NonZeroU8;

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::limits::{DURATION_MAX, REPLICAS_MAX};
use gantry_model::object::Service;
use gantry_model::spec::{
    Amount, Mode, OneOff, PROGRESS_DEADLINE, PodNaming, Replacement, RolloutEngine, RolloutLimits, ServiceSpec,
    StartOrder, Stateful,
};
use gantry_model::{DurationMs, Name};
use gantry_state::State;
use serde_json::{Value, json};

use super::{injection, template};
use crate::pod_template::wants_lease;
use crate::{Write, pod};

/// The annotation with which the rollouts of a workload wait for the verdict of their trial.
const ANNOTATION_TRIAL: &str = "gantry.io/trial";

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
        let kind = self.resource.built_in_kind();
        let mut spec = match kind {
            KubeKind::Pod => self.pod(write)?,
            KubeKind::Job | KubeKind::CronJob => self.translate_job(write)?,
            _ => self.controller(write)?,
        };
        let can_sleep = matches!(kind, KubeKind::Deployment | KubeKind::StatefulSet);
        if can_sleep {
            let settings = super::demand::settings(self.object);
            spec.demand = settings
                .map_err(|error| Status::invalid(self.resource, self.name(), &[error]))?
                .into();
        }
        if super::demand::is_annotated(self.object.at("spec.template"))
            || (!can_sleep && super::demand::is_annotated(self.object))
        {
            write.warn("the annotations gantry.io/sleep-after, max-concurrency and queue-* apply only to a Deployment or StatefulSet itself".to_string());
        }
        super::updates::follow(kind, self.object, &mut spec)
            .map_err(|error| Status::invalid(self.resource, self.name(), &[error]))?;
        super::updates::warn_of_unread(write, kind, self.object);
        crate::policy::configure(write, self.namespace.as_str(), (kind, self.name()), &mut spec);
        Ok(spec)
    }

    pub(super) fn name(&self) -> &str {
        self.object.text("metadata.name")
    }

    pub(super) fn invalid(&self, path: &str, why: impl std::fmt::Display) -> Status {
        let error = FieldError::invalid(path, self.object.at(path), why);
        Status::invalid(self.resource, self.name(), &[error])
    }

    pub(super) fn pods(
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
        let state = write.state().clone();
        let admitted = injection::admitted_spec(&state, self.existing, template);
        let mut spec = pod::translate(write, &input, admitted)?;
        if let Some(admitted) = admitted {
            crate::policy::keep_defaults(input.template, admitted, &mut spec);
            crate::runtime_classes::keep_class(admitted, &mut spec);
        }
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
        let kind = self.resource.built_in_kind();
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
            KubeKind::DaemonSet => Mode::Global,
            _ => Mode::Replicated {
                replicas: self.count("spec.replicas", 1)?,
            },
        };
        if kind == KubeKind::StatefulSet {
            make_stateful(settings, &mut spec);
        }
        let obeys_trial = super::demand::annotation(self.object, ANNOTATION_TRIAL, "true or false")
            .map_err(|error| Status::invalid(self.resource, self.name(), &[error]))?;
        if template.at("metadata.annotations").get(ANNOTATION_TRIAL).is_some() {
            write.warn(format!(
                "the annotation {ANNOTATION_TRIAL} applies only to the workload itself, not to its pod template"
            ));
        }
        let limits = RolloutLimits {
            obeys_trial: obeys_trial.unwrap_or(false),
            ..limits(kind, settings)
        };
        set_window(limits, &mut spec);
        let kept = number(settings, "revisionHistoryLimit").unwrap_or(0).saturating_add(1);
        spec.revisions_kept = NonZeroU8::new(u8::try_from(kept).unwrap_or(u8::MAX));
        match paused {
            Some(service) => spec.labels.clone_from(&service.spec.labels),
            None if template::hash_label(kind).is_some() => {
                template::record_history(write.state(), self.existing, self.object, &mut spec);
            }
            None => {}
        }
        if kind == KubeKind::StatefulSet && settings.text("updateStrategy.type") == "OnDelete" {
            let earlier = self
                .existing
                .and_then(|service| template::current_revision(write.state(), service));
            let current = earlier.or_else(|| template::revision_name(&spec)).cloned();
            spec.labels
                .extend(current.map(|name| (template::LABEL_CURRENT.to_string(), name)));
        }
        Ok(spec)
    }

    fn naming(&self, state: &State, template: &Value) -> PodNaming {
        let mut prefix = self.name().to_string();
        if self.resource.built_in_kind() == KubeKind::StatefulSet {
            return PodNaming::Ordinal { prefix };
        }
        // The pods of an adopted ReplicaSet keep its name.
        let earlier = template::retained(state, self.existing, template)
            .filter(|_| self.resource.built_in_kind() == KubeKind::Deployment);
        if let Some(prefix) = earlier.and_then(|spec| spec.labels.get(template::LABEL_NAME)).cloned() {
            return PodNaming::Generated { prefix };
        }
        let hash = template.at("metadata.labels")["pod-template-hash"].as_str();
        if let Some(hash) = hash.filter(|_| self.resource.built_in_kind() == KubeKind::Deployment) {
            prefix = format!("{prefix}-{hash}");
        }
        PodNaming::Generated { prefix }
    }

    pub(super) fn count(&self, path: &str, default: u32) -> Result<u32, Status> {
        match number(self.object, path).unwrap_or(default) {
            count @ ..=REPLICAS_MAX => Ok(count),
            _ => Err(self.invalid(path, format_args!("must be at most {REPLICAS_MAX}"))),
        }
    }

    /// Of an existing pod, only the images, the deadline and the tolerations can change, and its replica stays.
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
            None => {
                let new = self.pods(write, &template, "spec", PodNaming::Fixed(self.name().to_string()))?;
                let updated = self.existing.and_then(|service| with_images(&service.spec, &new));
                updated.unwrap_or(new)
            }
        };
        if let Some(submitted) = self.existing.and_then(|service| template::of_pods(&service.spec)) {
            // An update also has the node that the pod was placed on.
            template.set_or_omit("spec.nodeName", submitted.at("spec.nodeName").clone());
            let rules = pod::node_rules(&pod::Input {
                namespace: self.namespace,
                resource: self.resource,
                name: self.name(),
                template: &template,
                path: "spec",
                naming: PodNaming::Fixed(self.name().to_string()),
                claim_templates: &[],
            })?;
            spec.placement.tolerations = rules.tolerations;
            spec.placement.ignores_cordon = rules.ignores_cordon;
        }
        let policy = settings.text("restartPolicy");
        spec.job.replica_deadline = pod::active_deadline(settings);
        let may_end = |container: &gantry_model::spec::Container| container.restarts_on.is_some();
        if matches!(policy, "Never" | "OnFailure") || spec.template.containers.iter().all(may_end) {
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
        set_window(limits(KubeKind::Pod, settings), &mut spec);
        Ok(spec)
    }
}

/// Returns `current` with the images of `new`, if it has a pod template.
fn with_images(current: &ServiceSpec, new: &ServiceSpec) -> Option<ServiceSpec> {
    let mut template = template::of_pods(current)?;
    for list in ["spec.containers", "spec.initContainers"] {
        for container in template.items_mut(list) {
            let image = new.template.get(container.text("name"))?.spec.image.as_str();
            container.set("image", image);
        }
    }
    let mut spec = current.clone();
    spec.source = template.to_string().into();
    spec.image_pull.images.clone_from(&new.image_pull.images);
    for (container, new) in spec.containers_mut().zip(new.containers()) {
        container.image.clone_from(&new.image);
    }
    Some(spec)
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
    spec.placement.slot_offset = number(settings, "ordinals.start").unwrap_or(0);
    spec.template.identity.hostname = None;
    spec.template.identity.subdomain = Some(settings.text("serviceName").to_string()).filter(|name| !name.is_empty());
}

fn set_window(limits: RolloutLimits, spec: &mut ServiceSpec) {
    spec.update = RolloutEngine::Window(limits).into();
    spec.rollback.clone_from(&spec.update);
}

fn limits(kind: KubeKind, settings: &Value) -> RolloutLimits {
    let strategy = settings.at(if kind == KubeKind::Deployment {
        "strategy"
    } else {
        "updateStrategy"
    });
    let (replacement, surge) = match (kind, strategy.text("type")) {
        // A new template applies only to new pods, which need not wait for the ones that they replace.
        (KubeKind::ReplicaSet | KubeKind::ReplicationController, _) => (Replacement::OnDelete, 1),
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
        min_ready: seconds(settings, "minReadySeconds").unwrap_or_default(),
        progress_deadline: seconds(settings, "progressDeadlineSeconds").unwrap_or(PROGRESS_DEADLINE),
        obeys_trial: false,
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

pub(super) fn seconds(value: &Value, path: &str) -> Option<DurationMs> {
    Some(DurationMs::secs(number(value, path)?.into()).min(DURATION_MAX))
}
