//! Services without a stored object: those of the native API, and the runs of cron jobs.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, ResourceType, Status, defaults};
use gantry_model::object::Service;
use gantry_model::resource::LABEL_SERVICE;
use gantry_model::spec::{Concurrency, Container, Mode, PodNaming, RestartCondition, ServiceSpec};
use gantry_state::{Key, State};
use serde_json::{Value, json};

use super::{cron_runs, host_access, object_of, template};
use crate::{Object, document};

/// Returns the error for a change of a view.
pub(super) fn read_only(resource: &ResourceType, service: &Service) -> Status {
    let why = match service.is_cron_run() {
        true => "it is a run of a Compose file's cron job, which can only be deleted",
        false => {
            "it is a Gantry service, which kubectl can only scale: change its Compose file, or use `gantry service`"
        }
    };
    Status::forbidden(resource, service.name.as_str(), why)
}

/// Renders a service as an object without a status.
pub(super) fn render(state: &State, resource: &ResourceType, service: &Service) -> Object {
    let mut native = service.object_meta();
    native.labels = service.spec.public_labels(&native.labels);
    let mut metadata = document::render_metadata(&native, Value::Null);
    metadata.set("generation", service.generation());
    if let Some(cron_job) = service.owner.and_then(|id| state.service(id)) {
        let (kind, name, uid) = object_of(state, cron_job);
        metadata.set("ownerReferences", vec![document::owner_reference(kind, &name, &uid)]);
    }
    let spec = spec_of(service);
    let mut value =
        json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata, "spec": spec});
    cron_runs::show(&mut value, service);
    defaults::apply(resource, &mut value);
    let version = state.modified(&Key::Service(service.id));
    Object::new(value, version)
}

fn spec_of(service: &Service) -> Value {
    let native = &service.spec;
    let name = service.name.as_str();
    let key = match native.source.is_empty() {
        false => "batch.kubernetes.io/job-name",
        true => LABEL_SERVICE,
    };
    let mut spec = json!({"selector": {"matchLabels": {key: name}}, "template": pod_template(name, native)});
    if template::is_mutated(native) {
        show_submitted(spec.at_mut("template"), native);
    }
    if let Mode::ReplicatedJob {
        completions,
        parallelism,
    } = native.mode
    {
        spec.set("completions", completions);
        spec.set("parallelism", if parallelism == 0 { completions } else { parallelism });
        spec.set("backoffLimit", native.job.backoff_limit.unwrap_or(0));
    }
    let limits = [
        ("activeDeadlineSeconds", native.job.deadline),
        ("ttlSecondsAfterFinished", native.job.ttl),
    ];
    for (key, limit) in limits {
        if let Some(limit) = limit {
            spec.set(key, limit.0 / 1000);
        }
    }
    if matches!(native.template.identity.naming, Some(PodNaming::Indexed { .. })) {
        spec.set("completionMode", "Indexed");
    }
    let Some(cron) = &native.cron else { return spec };
    spec.remove_at("selector");
    json!({
        "schedule": cron.schedule.to_string(),
        "timeZone": cron.time_zone,
        "concurrencyPolicy": match cron.concurrency {
            Concurrency::Allow => "Allow",
            Concurrency::Forbid => "Forbid",
            Concurrency::Replace => "Replace",
        },
        "successfulJobsHistoryLimit": cron.history_succeeded,
        "failedJobsHistoryLimit": cron.history_failed,
        "jobTemplate": {"metadata": {}, "spec": spec},
    })
}

/// Undoes the changes of mutating webhooks in a pod template.
fn show_submitted(pods: &mut Value, spec: &ServiceSpec) {
    let mutated = template::of_pods(spec).unwrap_or_default();
    let mut submitted = template::of_spec(spec).unwrap_or_default();
    let mut labels = pods.string_map("metadata.labels");
    labels.retain(|key, _| mutated.at("metadata.labels").get(key).is_none());
    labels.extend(submitted.string_map("metadata.labels"));
    submitted.set_or_omit("metadata.labels", from_string_map(&labels));
    *pods = submitted;
}

/// Returns the template of a service's pods. Without a submitted one, it describes the images, commands, resources and privileges.
/// All readers share it, so it has nothing confidential.
pub(super) fn pod_template(service_name: &str, spec: &ServiceSpec) -> Value {
    let labels = from_string_map(&spec.public_labels(&spec.template.labels));
    let spec = &*spec.concealed();
    if let Some(mut template) = template::of_pods(spec) {
        template.set_or_omit("metadata.labels", labels);
        return template;
    }
    let containers = |list: &[Container]| list.iter().map(container).collect::<Value>();
    let policy = match spec.restart.condition {
        _ if !spec.mode.is_job() => "Always",
        RestartCondition::None => "Never",
        RestartCondition::OnFailure | RestartCondition::Any => "OnFailure",
    };
    let pod = json!({"containers": containers(&spec.template.containers), "restartPolicy": policy});
    let mut template = json!({"metadata": {"labels": labels}, "spec": pod});
    template::set_entry(&mut template, "metadata.labels", LABEL_SERVICE, service_name);
    template.set_or_omit("spec.initContainers", containers(&spec.template.init_containers));
    template.set_or_omit("spec.hostNetwork", spec.host_network);
    host_access::show(&mut template, spec);
    template
}

fn container(native: &Container) -> Value {
    let spec = &native.spec;
    let resources = &native.resources;
    let mut container = json!({"name": native.name.as_str(), "image": spec.image, "resources": {}});
    container.set_or_omit("command", spec.entrypoint.clone());
    container.set_or_omit("args", spec.command.clone());
    container.set_or_omit("workingDir", spec.working_dir.clone());
    container.set_or_omit("stdin", spec.stdin_open);
    container.set_or_omit("tty", spec.tty);
    container.set_or_omit("restartPolicy", native.sidecar.then_some("Always"));
    let cpu = |amount: u64| (amount > 0).then(|| Quantity::from_milli(amount).to_string());
    let memory = |amount: u64| (amount > 0).then(|| Quantity::from_bytes(amount).to_string());
    container.set_or_omit(
        "resources.limits.cpu",
        resources.cpu_limit.and_then(|limit| cpu(limit.0)),
    );
    container.set_or_omit(
        "resources.limits.memory",
        resources.memory_limit.and_then(|limit| memory(limit.0)),
    );
    container.set_or_omit("resources.requests.cpu", cpu(resources.cpu_reservation.0));
    container.set_or_omit("resources.requests.memory", memory(resources.memory_reservation.0));
    container
}
