//! Translates the changes of a running pod: the new sizes of its containers, and its ephemeral containers.

use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::Name;
use gantry_model::spec::{
    Container, ImageMount, Join, JoinKind, JoinSource, Mount, ReplicaTemplate, Resize, SharedMount, SharedVolume,
};
use serde_json::Value;

use super::volumes::{non_recursive_read_only, unused_mount};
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

/// Returns the ephemeral container with this index in the template of `input`, for a replica that runs `running`, and the shared volumes
/// that it mounts.
///
/// # Errors
/// Fails with 422 if it has a value that cannot be carried out.
pub(crate) fn ephemeral_container(
    input: &Input<'_>,
    index: usize,
    running: &ReplicaTemplate,
) -> Result<(Container, Vec<SharedVolume>), Status> {
    let pod = input.template.at("spec");
    let source = &pod["ephemeralContainers"][index];
    let path = format!("{}.ephemeralContainers[{index}]", input.path);
    let mut translation = Translation::of(input, &Value::Null);
    translation.errors.clear();
    translation.mounts_token = false;
    if !source.items("volumeDevices").is_empty() {
        let reason = "an ephemeral container cannot have block devices: use `kubectl debug --copy-to`";
        translation
            .errors
            .push(FieldError::forbidden(format!("{path}.volumeDevices"), reason));
    }
    if source
        .items("env")
        .iter()
        .any(|variable| variable.has("valueFrom.fileKeyRef"))
    {
        let reason = "an ephemeral container cannot have variables from files: mount their volume instead";
        translation
            .errors
            .push(FieldError::forbidden(format!("{path}.env"), reason));
    }
    let mut reused = Container::default();
    let mut own_mounts = Vec::new();
    for mount in source.items("volumeMounts") {
        if !share_mount(pod, running, mount, &mut reused) {
            own_mounts.push(mount.clone());
        }
    }
    let mut rest = source.clone();
    rest.set_or_omit("volumeMounts", own_mounts);
    let mut container = translation.container(&path, &rest).unwrap_or_default();
    container.shared_mounts.retain(|own| {
        reused.shared_mounts.iter().all(|other| other.target != own.target) && !reused.spec.mounts_at(&own.target)
    });
    container.shared_mounts.extend(reused.shared_mounts.into_inner());
    container.spec.mounts.extend(reused.spec.mounts);
    container.spec.image_mounts = reused.spec.image_mounts;
    container.spec.non_recursive_read_only = non_recursive_read_only(source, &container).into();
    let mut volumes = translation.spec.template.volumes.into_inner();
    volumes.retain(|volume| container.shared_mounts.iter().any(|mount| mount.volume == volume.name));
    let first = running.first();
    container.spec.hostname.clone_from(&first.spec.hostname);
    container.spec.dns.clone_from(&first.spec.dns);
    container.spec.dns_search.clone_from(&first.spec.dns_search);
    container.spec.dns_opt.clone_from(&first.spec.dns_opt);
    container.spec.extra_hosts.clone_from(&first.spec.extra_hosts);
    let has_own_processes = !pod.is_true("shareProcessNamespace") && !pod.is_true("hostPID");
    if has_own_processes && let Ok(target) = Name::new(source.text("targetContainerName")) {
        container.joins.push(Join {
            source: JoinSource::Container(target),
            kind: JoinKind::Pid,
        });
    }
    match translation.errors.is_empty() {
        true => Ok((container, volumes)),
        false => Err(Status::invalid(input.resource, input.name, &translation.errors)),
    }
}

/// Gives a container the whole volume of `mount` as another container has it, and returns whether there is one. There is one
/// for every claim and image.
fn share_mount(pod: &Value, running: &ReplicaTemplate, mount: &Value, container: &mut Container) -> bool {
    let is_same = |other: &&Value| other.at("name") == mount.at("name");
    let others = pod.items("containers").iter().chain(pod.items("initContainers"));
    let users = others.filter_map(|other| {
        Some((
            running.get(other.text("name"))?,
            other.items("volumeMounts").iter().find(is_same)?,
        ))
    });
    let unused = unused_mount(mount.text("name"));
    let found = users.min_by_key(|(_, used)| used.is_true("readOnly"));
    let (user, used) = found.unwrap_or((running.first(), &unused));
    let has_subpath = used.has("subPath") || used.has("subPathExpr");
    let used = absolute(used.text("mountPath"));
    let target = absolute(mount.text("mountPath"));
    let is_read_only = mount.is_true("readOnly");
    if let Some(found) = user.shared_mounts.iter().find(|found| found.target == used) {
        container.shared_mounts.push(SharedMount {
            target,
            read_only: found.read_only || is_read_only,
            volume: found.volume.clone(),
            subpath: None,
        });
    } else if let Some(found) = user.spec.mounts.iter().find(|found| found.target == used) {
        let mut kind = found.kind.clone();
        if let Some(subpath) = kind.subpath_mut().filter(|_| has_subpath) {
            *subpath = None;
        }
        container.spec.mounts.push(Mount {
            target,
            read_only: found.read_only || is_read_only,
            kind,
        });
    } else if let Some(found) = user.spec.image_mounts.iter().find(|found| found.target == used) {
        container.spec.image_mounts.push(ImageMount {
            target,
            subpath: None,
            ..found.clone()
        });
    } else {
        return false;
    }
    true
}
