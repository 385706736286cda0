//! Writes and shows the changes of a pod that do not replace its replica: the subresources `resize` and `ephemeralcontainers`, and the
//! mutable fields of a pod that was not submitted.
//!
//! **Invariant:** only the replica stores them. They are laid over a pod when it is read, and taken off before its document is written.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::in_place::{self, Request};
use gantry_model::Bytes64;
use gantry_model::object::{Node, Replica};
use gantry_model::resource::{Setting, format_amount, resource_names};
use gantry_model::spec::{Container, PodNaming, ServiceSpec};
use gantry_state::State;
use serde_json::{Value, json};

use super::scheduling::spec_without_gates;
use super::{replica_named, spec_without_changes};
use crate::pod::in_place::{ephemeral_container, size};
use crate::pod::{Input, active_deadline, node_rules};
use crate::{ObjectKey, Write, document, runtime_classes, status_of};

const CONTAINER_LISTS: [&str; 2] = ["spec.containers", "spec.initContainers"];
const EPHEMERAL_CONTAINERS: &str = "spec.ephemeralContainers";

/// The fields of a container that a resize changes.
const SIZE_FIELDS: [&str; 2] = ["resources", "resizePolicy"];

/// The fields of a `PodSpec` that select nodes. Apart from the tolerations, they change only while the pod has scheduling gates.
const PLACEMENT_FIELDS: [&str; 3] = ["tolerations", "nodeSelector", "affinity"];

const DEADLINE: &str = "activeDeadlineSeconds";

/// Returns whether a subresource changes a pod in place.
pub(super) fn is_in_place(subresource: &str) -> bool {
    matches!(subresource, "ephemeralcontainers" | "resize")
}

/// Returns the stored form: `ephemeralContainers`, `sizes` and `images` by container, other `fields` of the spec, and the number of
/// `updates`. It is null without changes.
fn overlay(replica: &Replica) -> Value {
    match replica.metadata().changes.source.0.as_slice() {
        [] => Value::Null,
        source => serde_json::from_slice(source).unwrap_or_default(),
    }
}

/// Stores what a valid update changes.
pub(super) fn put(write: &mut Write<'_>, resource: &ResourceType, old: &Value, new: &Value) -> Result<(), Status> {
    if old.at("spec") == new.at("spec") || spec_without_gates(old) == spec_without_gates(new) {
        return Ok(());
    }
    let state = write.state().clone();
    let key = ObjectKey::of(new);
    let replica = replica_named(&state, &key.namespace, &key.name);
    let Some((replica, spec)) = replica.and_then(|replica| Some((replica, spec_without_changes(&state, replica)?)))
    else {
        // The document of a gated pod becomes its template, with the new sizes.
        if old.has("spec.schedulingGates") && !new.has(EPHEMERAL_CONTAINERS) {
            return Ok(());
        }
        return Err(Status::new(503, "ServiceUnavailable", "the pod has no status yet"));
    };
    let input = Input {
        namespace: &replica.namespace,
        resource,
        name: &key.name,
        template: new,
        path: "spec",
        naming: PodNaming::Fixed(key.name.clone()),
        claim_templates: &[],
    };
    let mut overlay = overlay(replica);
    let mut request = Request::default();
    for list in CONTAINER_LISTS {
        let pairs = old.items(list).iter().zip(new.items(list));
        for (before, container) in pairs.filter(|(before, after)| before != after) {
            let name = container.text("name");
            let Some(native) = spec.template.get(name) else {
                continue;
            };
            let image = container.text("image");
            if image == before.text("image") {
                request.sizes.push(size(&input, container, native));
                copy_size(container, &mut overlay["sizes"][name]);
            } else {
                let may_pull = container.text("imagePullPolicy") != "Never";
                request.images.push((native.name.clone(), image.to_string(), may_pull));
                overlay["images"][name] = image.into();
            }
        }
    }
    read_fields(&state, &input, old, (&mut request, &mut overlay))?;
    for (index, container) in new.items(EPHEMERAL_CONTAINERS).iter().enumerate() {
        if !old.items(EPHEMERAL_CONTAINERS).contains(container) {
            let may_pull = container.text("imagePullPolicy") != "Never";
            let (added, volumes) = ephemeral_container(&input, index, &spec.template)?;
            request.added.push((added, may_pull));
            request.volumes.extend(volumes);
        }
    }
    overlay.set("updates", overlay.integer("updates").unwrap_or(0) + 1);
    overlay.set_or_omit("ephemeralContainers", new.at(EPHEMERAL_CONTAINERS).clone());
    request.source = Bytes64(overlay.to_string().into_bytes());
    let decision = in_place::change(&state, write.env.now(), replica, request);
    write.add_decision(decision.map_err(|error| status_of(resource, &key.name, &error))?)?;
    warn_of_images(write, replica);
    Ok(())
}

/// Adds the changes of the placement and the deadline to a request and to the stored form.
fn read_fields(
    state: &State,
    input: &Input<'_>,
    old: &Value,
    (request, overlay): (&mut Request, &mut Value),
) -> Result<(), Status> {
    let new = input.template.at("spec");
    let is_changed = |field: &&str| old.at("spec").at(field) != new.at(field);
    if PLACEMENT_FIELDS.iter().any(is_changed) {
        // The template of a workload does not show what its RuntimeClass adds.
        let of_workload = Input {
            resource: ResourceType::named(KubeKind::ReplicaSet),
            ..input.clone()
        };
        let classed = runtime_classes::complete_template(state, &of_workload)?;
        request.placement = Some(Box::new(node_rules(&Input {
            template: &classed,
            ..input.clone()
        })?));
    }
    request.deadline = active_deadline(new).filter(|_| is_changed(&DEADLINE));
    for field in PLACEMENT_FIELDS.into_iter().chain([DEADLINE]).filter(is_changed) {
        overlay["fields"][field] = new.at(field).clone();
    }
    Ok(())
}

/// Warns of the changed images of a replica that it cannot start with.
fn warn_of_images(write: &mut Write<'_>, replica: &Replica) {
    let state = write.state().clone();
    let Some(replica) = state.replica(replica.id) else {
        return;
    };
    for changed in &replica.metadata().changes.images {
        if changed.pull.failed {
            write.warn(format!(
                "container {:?}: {}",
                changed.container.as_str(),
                changed.pull.error
            ));
        } else if spec_without_changes(&state, replica).is_some_and(|spec| spec.image_pull.pending) {
            write.warn("the pod still waits for the images of its template: change that instead");
        }
    }
}

fn copy_size(from: &Value, to: &mut Value) {
    for field in SIZE_FIELDS {
        match from.at(field) {
            Value::Null => drop(to.remove_at(field)),
            value => to.set(field, value.clone()),
        }
    }
}

/// Lays the changes of its replica over a pod.
pub(super) fn show(pod: &mut Value, replica: &Replica) {
    let overlay = overlay(replica);
    let Some(updates) = overlay.integer("updates") else {
        return;
    };
    pod.set(
        "metadata.generation",
        pod.integer("metadata.generation").unwrap_or(1) + updates,
    );
    pod.set_or_omit(EPHEMERAL_CONTAINERS, overlay["ephemeralContainers"].clone());
    for list in CONTAINER_LISTS {
        for container in pod.items_mut(list) {
            if let Some(resized) = overlay["sizes"].get(container.text("name")) {
                copy_size(resized, container);
            }
            if let Some(image) = overlay["images"].get(container.text("name")) {
                container.set("image", image.clone());
            }
        }
    }
    for (field, value) in overlay["fields"].as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
}

/// Returns the document to store for a submitted pod: `pod` without the changes of its replica.
pub(super) fn without_changes(state: &State, pod: &Value) -> Value {
    let mut pod = pod.clone();
    let key = ObjectKey::of(&pod);
    let overlay = replica_named(state, &key.namespace, &key.name)
        .map(overlay)
        .unwrap_or_default();
    let Some(updates) = overlay.integer("updates") else {
        return pod;
    };
    let stored = document::read(state, KubeKind::Pod, &key.namespace, &key.name).unwrap_or_default();
    pod.set(
        "metadata.generation",
        pod.integer("metadata.generation").unwrap_or(1) - updates,
    );
    pod.remove_at(EPHEMERAL_CONTAINERS);
    for list in CONTAINER_LISTS {
        for (container, submitted) in pod.items_mut(list).iter_mut().zip(stored.items(list)) {
            copy_size(submitted, container);
        }
    }
    pod
}

/// Adds to the status of a pod the resources of its containers, and the conditions of a resize that has not completed.
pub(super) fn show_sizes(status: &mut Value, spec: &ServiceSpec, replica: &Replica, node: &Node) {
    let changes = &replica.metadata().changes;
    let granted = replica.effective_spec(spec);
    let mut obstacle = None;
    for list in ["containerStatuses", "initContainerStatuses"] {
        for shown in status.items_mut(list) {
            let name = shown.text("name");
            let Some((original, container)) = spec.template.get(name).zip(granted.template.get(name)) else {
                continue;
            };
            let observed = replica
                .observed
                .containers
                .iter()
                .find(|observed| observed.name == container.name);
            let reported = observed.and_then(|observed| observed.resources.as_deref());
            let actual = reported.unwrap_or(&original.resources).cpu_and_memory();
            shown.set_or_omit("allocatedResources", amounts(container, Setting::Request));
            if actual == container.resources.cpu_and_memory() {
                show_resources(shown, container);
                continue;
            }
            let resources = container.resources.resized(&actual);
            show_resources(
                shown,
                &Container {
                    resources,
                    ..container.clone()
                },
            );
            let error = observed.map_or("", |observed| observed.resize_error.as_str());
            obstacle = obstacle.max(Some(error));
        }
    }
    if !replica.is_active() || changes.desired().is_empty() {
        return;
    }
    let since = format_time(changes.resized_at.unwrap_or(replica.created_at).0);
    let mut conditions = status.items("conditions").to_vec();
    let mut add = |kind: &str, reason: &str, message: &str| {
        let mut condition = json!({"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": since});
        condition.set_or_omit("reason", reason);
        condition.set_or_omit("message", message);
        conditions.push(condition);
    };
    if changes.lacks_room {
        let (cpu, memory) = spec.changed(&changes.requested, []).reserved();
        let (reason, message) = match cpu > node.allocatable_cpu() || memory > node.allocatable_memory() {
            true => ("Infeasible", "Node didn't have enough capacity"),
            false => ("Deferred", "Node didn't have enough resource"),
        };
        add("PodResizePending", reason, message);
    }
    if let Some(error) = obstacle {
        add(
            "PodResizeInProgress",
            if error.is_empty() { "" } else { "Error" },
            error,
        );
    }
    status.set("conditions", conditions);
}

fn show_resources(status: &mut Value, container: &Container) {
    for (path, setting) in [
        ("resources.limits", Setting::Limit),
        ("resources.requests", Setting::Request),
    ] {
        let amounts = amounts(container, setting);
        if !amounts.is_null() {
            status.set(path, amounts);
        }
    }
}

/// Returns the requests or limits of a container; null if it has none.
fn amounts(container: &Container, setting: Setting) -> Value {
    let mut amounts = Value::Null;
    for name in resource_names(container) {
        let amount = setting.of(container, name);
        if amount > 0 {
            amounts[name] = Quantity::parse(&format_amount(name, amount))
                .unwrap_or_default()
                .to_string()
                .into();
        }
    }
    amounts
}
