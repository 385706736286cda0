//! Translates the changes of a running pod: the new sizes of its containers, and its ephemeral containers.

use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::Name;
use gantry_model::spec::{
    Container, ImageMount, Join, JoinKind, JoinSource, Mount, ReplicaTemplate, Resize, SharedMount,
};
use serde_json::Value;

use super::{Input, Translation, absolute};

/// Returns the size of a container in the template of `input`, which runs as `native`.
pub(crate) fn size(input: &Input<'_>, source: &Value, native: &Container) -> Resize {
    let resources = Translation::of(input, &Value::Null).resources(input.path, source);
    let restarts_for = |name: &str| {
        let mut policies = source.items("resizePolicy").iter();
        policies.any(|policy| policy.text("resourceName") == name && policy.text("restartPolicy") == "RestartContainer")
    };
    Resize {
        container: native.name.clone(),
        resources: native.resources.resized(&resources),
        restarts_for_cpu: restarts_for("cpu"),
        restarts_for_memory: restarts_for("memory"),
    }
}

/// Returns the ephemeral container with this index in the template of `input`, for a replica that runs `running`.
///
/// # Errors
/// Fails with 422 if it has a value that cannot be carried out.
pub(crate) fn ephemeral_container(
    input: &Input<'_>,
    index: usize,
    running: &ReplicaTemplate,
) -> Result<Container, Status> {
    let pod = input.template.at("spec");
    let source = &pod["ephemeralContainers"][index];
    let path = format!("{}.ephemeralContainers[{index}]", input.path);
    let mut translation = Translation::of(input, &Value::Null);
    translation.errors.clear();
    translation.mounts_token = false;
    let mut unmounted = source.clone();
    unmounted.remove_at("volumeMounts");
    let container = translation.container(&path, &unmounted);
    let mut errors = translation.errors;
    let mut container = container.unwrap_or_default();
    let first = running.first();
    container.spec.dns.clone_from(&first.spec.dns);
    container.spec.dns_search.clone_from(&first.spec.dns_search);
    container.spec.dns_opt.clone_from(&first.spec.dns_opt);
    container.spec.extra_hosts.clone_from(&first.spec.extra_hosts);
    container
        .shared_mounts
        .retain(|mount| running.volume(&mount.volume).is_some());
    for (position, mount) in source.items("volumeMounts").iter().enumerate() {
        if !share_mount(pod, running, mount, &mut container) {
            let detail = "must be a volume that another container of the pod mounts without a subPath";
            errors.push(FieldError::invalid(
                format!("{path}.volumeMounts[{position}].name"),
                mount.at("name"),
                detail,
            ));
        }
    }
    let has_own_processes = !pod.is_true("shareProcessNamespace") && !pod.is_true("hostPID");
    if has_own_processes && let Ok(target) = Name::new(source.text("targetContainerName")) {
        container.joins.push(Join {
            source: JoinSource::Container(target),
            kind: JoinKind::Pid,
        });
    }
    match errors.is_empty() {
        true => Ok(container),
        false => Err(Status::invalid(input.resource, input.name, &errors)),
    }
}

/// Gives a container the volume of `mount` as another container has it, and returns whether there is one. The replica was placed
/// for the volumes that it mounts, and has no others.
fn share_mount(pod: &Value, running: &ReplicaTemplate, mount: &Value, container: &mut Container) -> bool {
    let is_whole =
        |other: &&Value| other.at("name") == mount.at("name") && !other.has("subPath") && !other.has("subPathExpr");
    let others = pod.items("containers").iter().chain(pod.items("initContainers"));
    let users = others.filter_map(|other| {
        Some((
            running.get(other.text("name"))?,
            other.items("volumeMounts").iter().find(is_whole)?,
        ))
    });
    let Some((user, used)) = users.min_by_key(|(_, used)| used.is_true("readOnly")) else {
        return false;
    };
    let used = absolute(used.text("mountPath"));
    let target = absolute(mount.text("mountPath"));
    let is_read_only = mount.is_true("readOnly");
    container.shared_mounts.retain(|own| own.target != target);
    if let Some(found) = user.shared_mounts.iter().find(|found| found.target == used) {
        container.shared_mounts.push(SharedMount {
            target,
            read_only: found.read_only || is_read_only,
            ..found.clone()
        });
    } else if let Some(found) = user.spec.mounts.iter().find(|found| found.target == used) {
        container.spec.mounts.push(Mount {
            target,
            read_only: found.read_only || is_read_only,
            kind: found.kind.clone(),
        });
    } else if let Some(found) = user.spec.image_mounts.iter().find(|found| found.target == used) {
        container.spec.image_mounts.push(ImageMount {
            target,
            ..found.clone()
        });
    } else {
        return false;
    }
    true
}
