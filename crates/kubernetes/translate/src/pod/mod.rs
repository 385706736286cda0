//! Translates a pod template into the spec of a service. See `docs/reference/kubernetes/pods.md`.
//!
//! The template has been defaulted and validated. Configs and secrets are not read here: the spec refers to them by name.

mod claims;
mod container;
mod environment;
mod gang;
mod gpu_fraction;
mod host_paths;
pub(crate) mod in_place;
pub(crate) mod mountable_secrets;
pub(crate) mod network;
mod placement;
mod probes;
mod projections;
mod security;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::strategy::pod_path;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::csi::ClaimAccess;
use gantry_model::limits::{DURATION_MAX, SPEC_BYTES_MAX};
use gantry_model::spec::{
    Behavior, DataKind, Identity, PodNaming, RestartCondition, RestartPolicy, Semantics, ServiceSpec,
    TOKEN_SHARED_VOLUME,
};
use gantry_model::{DurationMs, Name};
use serde_json::Value;

use crate::input::amount;
use crate::{Write, document, runtime_classes};

pub(crate) use self::placement::node_rules;
pub use crate::input::Input;

/// The default of a token's `expirationSeconds`, as in kube-apiserver.
pub(crate) const TOKEN_LIFETIME_DEFAULT: DurationMs = DurationMs::secs(3600);

/// The kubelet's delay before the second restart of a container, and its maximum.
const RESTART_DELAY: DurationMs = DurationMs::secs(10);
const RESTART_DELAY_MAX: DurationMs = DurationMs::secs(300);

/// The conditions that follow from the status of a replica.
pub(crate) const COMPUTED_CONDITIONS: [&str; 7] = [
    "PodResizePending",
    "PodResizeInProgress",
    "PodScheduled",
    "PodReadyToStartContainers",
    "Initialized",
    "ContainersReady",
    "Ready",
];

/// The annotation of a pod that sets how long its stop signal waits for requests in flight.
const ANNOTATION_DRAIN_TIMEOUT: &str = "gantry.io/drain-timeout";

/// Returns a spec with everything that follows from a pod template. The caller sets the mode and how it is updated. `admitted` is the spec
/// of the pods that this template already has, which a changed account must not replace.
///
/// # Errors
/// Fails with 422 if the template has a value that cannot be carried out.
pub fn translate(
    write: &mut Write<'_>,
    input: &Input<'_>,
    admitted: Option<&ServiceSpec>,
) -> Result<ServiceSpec, Status> {
    let name = service_account(input.template.at("spec"));
    let account = document::read(write.state(), KubeKind::ServiceAccount, input.namespace.as_str(), name);
    let mut account = account.unwrap_or_default();
    if let Some(admitted) = admitted {
        let mut mounts = admitted
            .template
            .all()
            .flat_map(|container| container.shared_mounts.iter());
        let has_token = mounts.any(|mount| mount.volume.as_str() == TOKEN_SHARED_VOLUME);
        account.set("automountServiceAccountToken", has_token);
    } else {
        let checked = mountable_secrets::check(&account, input.template.at("spec"));
        checked.map_err(|why| Status::forbidden(input.resource, input.name, why))?;
    }
    crate::storage::check_templates(write, input)?;
    let classed = runtime_classes::complete_template(write.state(), input)?;
    let classed = Input {
        template: &classed,
        ..input.clone()
    };
    let limited = Input {
        template: &crate::policy::with_defaults(write.state(), input),
        ..input.clone()
    };
    let mut translation = Translation::of(&limited, &account);
    translation.spec.source = input.template.to_string().into();
    if !translation.errors.is_empty() {
        return Err(Status::invalid(input.resource, input.name, &translation.errors));
    }
    for warning in translation.warnings {
        write.warn(warning);
    }
    if let Some(admitted) = admitted {
        keep_host_name(write, input, admitted, &mut translation.spec);
    }
    translation.spec.template.runtime = runtime_classes::of_pod(write.state(), input.template.at("spec"));
    runtime_classes::reserve_overhead(classed.template.at("spec"), &mut translation.spec);
    placement::apply(write, &classed, &mut translation.spec)?;
    network::attach(input, &mut translation.spec)?;
    crate::provided::keep_referenced(write, input.namespace.as_str(), &translation.spec)?;
    Ok(translation.spec)
}

/// Release 0.1.0 stored `hostnameOverride` without effect. A write that leaves the template as it is must not replace those pods.
fn keep_host_name(write: &mut Write<'_>, input: &Input<'_>, admitted: &ServiceSpec, spec: &mut ServiceSpec) {
    if admitted.template.first().spec.hostname.is_none() && spec.template.first().spec.hostname.is_some() {
        spec.containers_mut().for_each(|container| container.hostname = None);
        let path = input.path;
        write.warn(format!("{path}.hostnameOverride: takes effect with the next rollout"));
    }
}

/// Checks the pod template of a valid object as far as that needs no cluster. It is the first step of [`translate`].
///
/// # Errors
/// Fails with 422 if the template has a value that no cluster can carry out.
pub fn check(resource: &ResourceType, object: &Value) -> Result<(), Status> {
    let kind = resource.built_in_kind();
    let path = pod_path(kind);
    let is_run = !path.is_empty() && kind != KubeKind::PodTemplate;
    let Some(namespace) = Name::new(object.text("metadata.namespace")).ok().filter(|_| is_run) else {
        return Ok(());
    };
    let name = object.text("metadata.name");
    let input = Input {
        namespace: &namespace,
        resource,
        name,
        template: object.at(path.strip_suffix(".spec").unwrap_or_default()),
        path,
        naming: PodNaming::Fixed(name.to_string()),
        claim_templates: object.items("spec.volumeClaimTemplates"),
    };
    let mut translation = Translation::of(&input, &Value::Null);
    if !translation.errors.is_empty() {
        return Err(Status::invalid(resource, name, &translation.errors));
    }
    network::attach(&input, &mut translation.spec)
}

/// Returns the configs and secrets that the containers of `pod`, a `PodSpec` in `object`, can read. Fails with 422 if it is too
/// large to find all of them.
pub(crate) fn references(
    resource: &ResourceType,
    object: &Value,
    pod: &Value,
) -> Result<BTreeSet<(DataKind, String)>, Status> {
    let Ok(namespace) = Name::new(object.text("metadata.namespace")) else {
        return Ok(BTreeSet::new());
    };
    let input = Input {
        namespace: &namespace,
        resource,
        name: object.text("metadata.name"),
        template: &serde_json::json!({"spec": pod}),
        path: "spec",
        naming: PodNaming::Fixed(String::new()),
        claim_templates: object.items("spec.volumeClaimTemplates"),
    };
    let translation = Translation::of(&input, &Value::Null);
    if translation.bytes_left.is_none() {
        return Err(Status::invalid(resource, input.name, &translation.errors));
    }
    let references = translation.spec.template.references();
    let of_drivers = translation.spec.template.csi_secrets();
    Ok(references
        .map(|reference| (reference.kind, reference.name.clone()))
        .chain(of_drivers.map(|name| (DataKind::Secret, name.to_string())))
        .collect())
}

/// Returns the name of the service account of a `PodSpec`.
pub(crate) fn service_account(pod: &Value) -> &str {
    let names = ["serviceAccountName", "serviceAccount"].map(|key| pod.text(key));
    names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
}

/// The containers and volumes of a template, which depend on no state but its service account.
struct Translation<'a> {
    input: &'a Input<'a>,
    /// The `PodSpec`.
    pod: &'a Value,
    mounts_token: bool,
    /// How the containers so far use each claim, by its volume.
    claims: BTreeMap<String, ClaimAccess>,
    spec: ServiceSpec,
    /// What [`Self::spend`] has left; `None` once it has failed.
    bytes_left: Option<usize>,
    errors: Vec<FieldError>,
    warnings: Vec<String>,
}

impl<'a> Translation<'a> {
    fn of(input: &'a Input<'a>, account: &Value) -> Self {
        let pod = input.template.at("spec");
        let automount = [pod, account].map(|object| object.at("automountServiceAccountToken").as_bool());
        let mut translation = Self {
            input,
            pod,
            mounts_token: automount.into_iter().flatten().next().unwrap_or(true),
            claims: BTreeMap::new(),
            spec: ServiceSpec::default(),
            bytes_left: Some(SPEC_BYTES_MAX),
            errors: Vec::new(),
            warnings: Vec::new(),
        };
        translation.spec.template.labels = input.template.string_map("metadata.labels");
        translation.spec.template.identity = identity(input).into();
        translation.spec.template.fs_group = number(pod, "securityContext.fsGroup");
        translation.spec.behavior = behavior(input).into();
        translation.spec.restart = restart_policy(pod).into();
        if let Some(deadline) = active_deadline(pod) {
            translation.spec.job.replica_deadline = Some(deadline);
        }
        translation.spec.template.readiness_gates = readiness_gates(pod).into();
        translation.spec.template.containers = translation.containers("containers");
        translation.spec.template.init_containers = translation.containers("initContainers");
        if let Err(error) = gpu_fraction::reserve(input, &mut translation.spec.template) {
            translation.errors.push(error);
        }
        translation.keep_unused_volumes();
        translation.list_claim_access();
        translation.spec.template.resources = translation.pod_resources();
        translation.spec.template.drain_timeout = translation.drain_timeout();
        translation.pull_secrets(account);
        translation
    }

    fn drain_timeout(&mut self) -> Option<DurationMs> {
        let annotations = self.input.template.at("metadata.annotations");
        let value = annotations.get(ANNOTATION_DRAIN_TIMEOUT)?;
        let reason = match value.as_str()?.parse::<DurationMs>() {
            Ok(timeout) if timeout <= DURATION_MAX => return Some(timeout),
            Ok(_) => format!("must be at most {DURATION_MAX}"),
            Err(error) => error.to_string(),
        };
        let template_path = self.input.path.strip_suffix("spec").unwrap_or_default();
        let path = format!("{template_path}metadata.annotations[{ANNOTATION_DRAIN_TIMEOUT}]");
        self.errors.push(FieldError::invalid(path, value, reason));
        None
    }

    /// As in Kubernetes, those of the service account apply only to a pod that has none.
    fn pull_secrets(&mut self, account: &Value) {
        let own = self.pod.items("imagePullSecrets");
        let secrets = match own {
            [] => account.items("imagePullSecrets"),
            own => own,
        };
        for secret in secrets.iter().filter(|secret| !secret.text("name").is_empty()) {
            match Name::new(secret.text("name")) {
                Ok(name) => self.spec.image_pull.secrets.push(name),
                Err(error) => self.warn(&format!("{}.imagePullSecrets", self.input.path), error),
            }
        }
    }

    /// Accounts for a value that the spec gets once per reference to it. Returns `None` from the moment that these copies alone
    /// exceed the size of a spec, and the caller must then make no more.
    fn spend(&mut self, path: &str, bytes: usize) -> Option<()> {
        self.bytes_left = self.bytes_left?.checked_sub(bytes);
        if self.bytes_left.is_none() {
            let detail = format!("the pod exceeds {SPEC_BYTES_MAX} bytes when each reference is replaced by its value");
            self.errors.insert(0, FieldError::forbidden(path, detail));
        }
        self.bytes_left.map(|_| ())
    }

    fn warn(&mut self, path: &str, warning: impl std::fmt::Display) {
        self.warnings.push(format!("{path}: {warning}"));
    }

    /// Returns the name of a container or volume.
    fn name(&mut self, path: &str, named: &Value) -> Option<Name> {
        let invalid = |error| FieldError::invalid(format!("{path}.name"), named.at("name"), error);
        let name = Name::new(named.text("name"));
        name.map_err(|error| self.errors.push(invalid(error))).ok()
    }
}

fn identity(input: &Input<'_>) -> Identity {
    let pod = input.template.at("spec");
    Identity {
        naming: Some(input.naming.clone()),
        hostname: optional_text(pod, "hostname"),
        subdomain: optional_text(pod, "subdomain"),
        is_hostname_qualified: pod.is_true("setHostnameAsFQDN"),
        service_account: Some(service_account(pod).to_string()),
    }
}

/// Returns the rules of Kubernetes for this kind of workload and this pod.
fn behavior(input: &Input<'_>) -> Behavior {
    Behavior {
        semantics: Semantics::Kubernetes,
        unique_slots: matches!(
            input.resource.built_in_kind(),
            KubeKind::Pod | KubeKind::Job | KubeKind::CronJob | KubeKind::StatefulSet
        ),
        constraints_only_at_placement: input.resource.built_in_kind() != KubeKind::DaemonSet,
        replaces_rejected_replicas: input.resource.built_in_kind() == KubeKind::StatefulSet
            && input.template.has("spec.nodeName"),
        containers_share_users: input.template.at("spec.hostUsers").as_bool() == Some(false),
        adds_image_groups: Some(input.template.text("spec.securityContext.supplementalGroupsPolicy") != "Strict"),
        containers_share_limits: container::has_total_limit(input.template.at("spec")),
        containers_share_processes: input.template.is_true("spec.shareProcessNamespace"),
        updates_images_in_place: input.resource.built_in_kind() == KubeKind::Pod,
        always_applies_fs_group: input.template.text("spec.securityContext.fsGroupChangePolicy") != "OnRootMismatch",
        limits_bind_replicas: input.resource.built_in_kind() != KubeKind::Pod,
    }
}

/// Returns the `activeDeadlineSeconds` of a `PodSpec`.
pub(crate) fn active_deadline(pod: &Value) -> Option<DurationMs> {
    seconds(pod, "activeDeadlineSeconds").map(|deadline| deadline.min(DURATION_MAX))
}

/// A computed condition is true whenever the containers are ready, so it needs no gate.
fn readiness_gates(pod: &Value) -> Vec<String> {
    let gates = pod
        .items("readinessGates")
        .iter()
        .map(|gate| gate.text("conditionType"));
    gates
        .filter(|gate| !COMPUTED_CONDITIONS.contains(gate))
        .map(str::to_string)
        .collect()
}

/// Parses the `restartPolicy` of a pod or container.
fn restart_condition(policy: &str) -> RestartCondition {
    match policy {
        "Never" => RestartCondition::None,
        "OnFailure" => RestartCondition::OnFailure,
        _ => RestartCondition::Any,
    }
}

fn restart_policy(pod: &Value) -> RestartPolicy {
    RestartPolicy {
        condition: restart_condition(pod.text("restartPolicy")),
        delay: RESTART_DELAY,
        delay_max: RESTART_DELAY_MAX,
        is_first_immediate: true,
        ..RestartPolicy::default()
    }
}

fn optional_text(value: &Value, path: &str) -> Option<String> {
    Some(value.text(path).to_string()).filter(|text| !text.is_empty())
}

fn number<T: TryFrom<i64>>(value: &Value, path: &str) -> Option<T> {
    T::try_from(value.integer(path)?).ok()
}

fn seconds(value: &Value, path: &str) -> Option<DurationMs> {
    number::<u64>(value, path).map(|seconds| DurationMs(seconds.saturating_mul(1000)))
}

/// Kubernetes resolves a relative path in a container from the root.
fn absolute(path: &str) -> String {
    format!("/{}", path.trim_start_matches('/'))
}
