//! The pod of a workload as admission sees it, and the template that results from the changes of mutating webhooks.
//!
//! **Invariant:** a template that has pods keeps its changes, so no write but a new template replaces pods or needs those webhooks.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults, validate};
use gantry_model::object::Service;
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{ServiceSpec, TOKEN_DIRECTORY, TOKEN_SHARED_VOLUME};
use gantry_state::State;
use serde_json::{Value, json};

use super::template;
use crate::pod::service_account;
use crate::{Write, document, support, uid};

/// The name of the volume with the token of the service account. Injectors such as Vault's look for its mount.
const TOKEN_VOLUME: &str = "kube-api-access";

const CONTAINER_LISTS: [&str; 2] = ["spec.containers", "spec.initContainers"];

/// Returns the template of the pods of `workload` if webhooks have changed it. `submitted` has its hash label.
pub(super) fn mutate(
    write: &mut Write<'_>,
    workload: &Value,
    existing: Option<&Service>,
    submitted: &Value,
) -> Result<Option<Value>, Status> {
    if workload.kind() == KubeKind::Pod {
        return Ok(None);
    }
    let is_known = |spec: &&ServiceSpec| {
        (write.mutates_pods() || template::is_mutated(spec)) && template::of_spec(spec).as_ref() == Some(submitted)
    };
    let in_use = existing.map(|service| specs_in_use(write.state(), service));
    if let Some(spec) = in_use.into_iter().flatten().find(is_known) {
        return Ok(template::of_pods(spec).filter(|_| template::is_mutated(spec)));
    }
    if !write.mutates_pods() {
        return Ok(None);
    }
    let pod = first_pod(write.state(), workload, existing, submitted);
    let Some(mutated) = write.mutated_pod(&pod).filter(|mutated| **mutated != pod) else {
        return Ok(None);
    };
    check(write, workload, &pod, mutated)?;
    Ok(Some(template_of(mutated, &pod, submitted)))
}

/// Returns the spec with which the existing pods of a template were admitted.
pub(super) fn admitted_spec<'a>(
    state: &'a State,
    existing: Option<&'a Service>,
    submitted: &Value,
) -> Option<&'a ServiceSpec> {
    let service = existing.filter(|service| state.replicas_of(service.id).next().is_some())?;
    let mut specs = specs_in_use(state, service).into_iter();
    specs.find(|spec| template::of_spec(spec).as_ref() == Some(submitted))
}

/// Returns the current spec of a service, and the earlier ones that still have pods.
fn specs_in_use<'a>(state: &'a State, service: &'a Service) -> Vec<&'a ServiceSpec> {
    let mut specs = vec![&*service.spec];
    for record in state.revisions_of(service.id) {
        let mut replicas = state.replicas_of(service.id);
        if record.number != service.revision
            && replicas.any(|replica| replica.revision == record.number && replica.is_active())
        {
            specs.push(&*record.spec);
        }
    }
    specs
}

/// Returns what the controller of a workload would submit. It has no name, because the answer applies to all pods of the template.
fn first_pod(state: &State, workload: &Value, existing: Option<&Service>, template: &Value) -> Value {
    let name = workload.text("metadata.name");
    let own_uid = workload.text("metadata.uid");
    let hash = template.at("metadata.labels")["pod-template-hash"].text("");
    let owner = match workload.kind() {
        KubeKind::Deployment => {
            let uid = uid::of_view(existing.map_or(0, |service| service.id.0), hash);
            document::owner_reference(KubeKind::ReplicaSet, &format!("{name}-{hash}"), &uid)
        }
        KubeKind::CronJob => document::owner_reference(KubeKind::Job, name, own_uid),
        kind => document::owner_reference(kind, name, own_uid),
    };
    let metadata = json!({
        "generateName": format!("{}-", owner.text("name")),
        "namespace": workload.text("metadata.namespace"),
        "ownerReferences": [owner],
    });
    let mut pod = json!({"kind": KubeKind::Pod, "apiVersion": "v1", "metadata": metadata, "spec": template.at("spec")});
    for path in ["metadata.labels", "metadata.annotations"] {
        pod.set_or_omit(path, template.at(path).clone());
    }
    complete(state, &mut pod);
    if workload.kind() == KubeKind::DaemonSet {
        crate::tolerations::add_for_daemon(pod.at_mut("spec"));
    }
    crate::tolerations::add_defaults(pod.at_mut("spec"));
    pod
}

/// Adds what Kubernetes has added to a pod before webhooks see it: the volumes of claim templates, the account, its token and defaults.
pub(crate) fn complete(state: &State, pod: &mut Value) {
    let account_name = service_account(pod.at("spec")).to_string();
    mount_token(state, pod, TOKEN_VOLUME);
    let mut volumes = pod.items("spec.volumes").to_vec();
    for name in mounted_volumes(pod) {
        if volumes.iter().any(|volume| volume.text("name") == name) {
            continue;
        }
        let claim = format!("{name}-{}0", pod.text("metadata.generateName"));
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
    }
    pod.set_or_omit("spec.volumes", volumes);
    pod.set("spec.serviceAccountName", account_name.as_str());
    pod.set("spec.serviceAccount", account_name);
    defaults::apply(ResourceType::named(KubeKind::Pod), pod);
}

/// Gives a pod that is being submitted the volume with its token, or the one that it has already to containers that lack it.
pub(super) fn add_token(state: &State, pod: &mut Value) {
    let mut names = pod.items("spec.volumes").iter().map(|volume| volume.text("name"));
    let name = names.find(|name| name.starts_with("kube-api-access-"));
    let name = name.map_or_else(|| token_volume_name(state.revision(), pod), str::to_string);
    mount_token(state, pod, &name);
    defaults::apply(ResourceType::named(KubeKind::Pod), pod);
}

/// Mounts the volume `name` in the containers that have nothing at the token's path, unless the pod or its account opts out.
fn mount_token(state: &State, pod: &mut Value, name: &str) {
    let account_name = service_account(pod.at("spec"));
    let account = document::read(
        state,
        KubeKind::ServiceAccount,
        pod.text("metadata.namespace"),
        account_name,
    );
    let settings = [pod.at("spec"), account.as_ref().unwrap_or(&Value::Null)];
    let settings = settings.map(|object| object.at("automountServiceAccountToken").as_bool());
    if settings.into_iter().flatten().next() == Some(false) {
        return;
    }
    for list in CONTAINER_LISTS {
        for container in pod.items_mut(list) {
            let mut mounts = container.items("volumeMounts").to_vec();
            if mounts
                .iter()
                .all(|mount| mount.text("mountPath").trim_end_matches('/') != TOKEN_DIRECTORY)
            {
                mounts.push(json!({"name": name, "readOnly": true, "mountPath": TOKEN_DIRECTORY}));
                container.set("volumeMounts", mounts);
            }
        }
    }
    let mut volumes = pod.items("spec.volumes").to_vec();
    if mounted_volumes(pod).contains(&name) && volumes.iter().all(|volume| volume.text("name") != name) {
        volumes.push(token_volume(name));
        pod.set("spec.volumes", volumes);
    }
}

/// Adds the volume with the token to the pod of a workload, and its mount to the containers that have it in `spec`.
pub(super) fn show_token(pod: &mut Value, spec: &ServiceSpec) {
    // It must not change while the pod exists.
    let name = token_volume_name(0, pod);
    let mut is_mounted = false;
    for list in CONTAINER_LISTS {
        for container in pod.items_mut(list) {
            let native = spec.template.get(container.text("name"));
            let mut shared = native.into_iter().flat_map(|native| native.shared_mounts.iter());
            if shared.any(|mount| mount.volume.as_str() == TOKEN_SHARED_VOLUME) {
                let mut mounts = container.items("volumeMounts").to_vec();
                mounts.push(json!({"name": name, "readOnly": true, "mountPath": TOKEN_DIRECTORY}));
                container.set("volumeMounts", mounts);
                is_mounted = true;
            }
        }
    }
    let mut volumes = pod.items("spec.volumes").to_vec();
    if is_mounted && volumes.iter().all(|volume| volume.text("name") != name) {
        volumes.push(token_volume(&name));
        pod.set("spec.volumes", volumes);
    }
}

/// Returns the name of the volume with the token in a pod that exists. Clients recognize it by the prefix, which five arbitrary characters follow.
fn token_volume_name(seed: u64, pod: &Value) -> String {
    let number = uid::derive(seed, pod["spec"]["containers"][0].text("name"));
    format!("{TOKEN_VOLUME}-{}", uid::name_suffix(number))
}

fn token_volume(name: &str) -> Value {
    let namespace = json!({"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}});
    json!({"name": name, "projected": {"sources": [
        {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [namespace]}},
    ]}})
}

fn mounted_volumes(pod: &Value) -> Vec<&str> {
    let containers = CONTAINER_LISTS.into_iter().flat_map(|list| pod.items(list));
    let mounts = containers.flat_map(|container| container.items("volumeMounts"));
    mounts.map(|mount| mount.text("name")).collect()
}

/// Checks that the changed pod is valid, can be carried out, and still belongs to its workload.
fn check(write: &mut Write<'_>, workload: &Value, pod: &Value, mutated: &Value) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Pod);
    let name = pod.text("metadata.generateName");
    let blame = |mut status: Status| {
        status.message = format!("after the changes of admission webhooks, {}", status.message);
        status
    };
    let mut named = mutated.clone();
    named.set("metadata.name", "pod");
    let errors = validate::validate(resource, "", None, &named);
    if !errors.is_empty() {
        return Err(blame(Status::invalid(resource, name, &errors)));
    }
    let selector = match workload.kind() {
        KubeKind::CronJob => LabelSelector::default(),
        KubeKind::ReplicationController => LabelSelector::from_map(&workload.string_map("spec.selector")),
        _ => LabelSelector::from_json(workload.at("spec.selector")).unwrap_or_default(),
    };
    let label = |pod: &Value, key: &str| pod.at("metadata.labels")[key].clone();
    let hash_label = template::hash_label(workload.kind());
    let mut fixed = selector.keys().chain(hash_label);
    if let Some(key) = fixed.find(|key| label(pod, key) != label(mutated, key)) {
        let why = format!("the label {key} has changed, by which its workload finds it");
        return Err(blame(Status::forbidden(resource, name, why)));
    }
    let known = support::check(resource, pod).unwrap_or_default();
    let mut warnings = support::check(resource, mutated).map_err(blame)?;
    warnings.retain(|warning| !known.contains(warning));
    for path in ["metadata.finalizers", "metadata.ownerReferences"] {
        if pod.at(path) != mutated.at(path) {
            warnings.push(format!("{path} is ignored"));
        }
    }
    for warning in warnings {
        write.warn(format!("in the changes of admission webhooks to its pods: {warning}"));
    }
    Ok(())
}

/// Returns the template of a changed pod, without the volumes that [`complete`] has added and that each replica gets anyway.
fn template_of(mutated: &Value, pod: &Value, submitted: &Value) -> Value {
    let mut template = json!({"metadata": {}, "spec": mutated.at("spec")});
    for path in ["metadata.labels", "metadata.annotations"] {
        template.set_or_omit(path, mutated.at(path).clone());
    }
    let has_volume = |object: &Value, name: &str| {
        let mut volumes = object.items("spec.volumes").iter();
        volumes.any(|volume| volume.text("name") == name)
    };
    let is_added = |name: &str| has_volume(pod, name) && !has_volume(submitted, name);
    for list in CONTAINER_LISTS.into_iter().filter(|_| is_added(TOKEN_VOLUME)) {
        for container in template.items_mut(list) {
            let mut mounts = container.items("volumeMounts").to_vec();
            mounts.retain(|mount| (mount.text("name"), mount.text("mountPath")) != (TOKEN_VOLUME, TOKEN_DIRECTORY));
            container.set_or_omit("volumeMounts", mounts);
        }
    }
    let has_other_mount = mounted_volumes(&template).contains(&TOKEN_VOLUME);
    let mut volumes = template.items("spec.volumes").to_vec();
    volumes.retain(|volume| !is_added(volume.text("name")) || (has_other_mount && volume.text("name") == TOKEN_VOLUME));
    template.set_or_omit("spec.volumes", volumes);
    template
}
