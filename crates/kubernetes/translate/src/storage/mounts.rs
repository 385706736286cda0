//! What pods mount for a submitted PersistentVolume, and which claims of a spec are file shares.
//!
//! **Invariant:** a spec is changed without a new revision only while no replica of that revision holds resources.

use std::sync::Arc;

use gantry_kube_objects::{Json, Status};
use gantry_model::object::{RevisionRecord, Service};
use gantry_model::resource::{ClaimSettings, StaticClaim};
use gantry_model::spec::{Constraint, ConstraintSet, HostPathType, MountKind, Propagation, ServiceSpec, VolumeDevice};
use gantry_state::{Key, Object, Op, State};
use serde_json::{Value, json};

use super::csi;
use crate::input::host_path_type;
use crate::{Write, node_terms};

/// The sources of a volume that nodes mount without a driver.
pub(super) const SOURCES: [&str; 3] = ["spec.hostPath", "spec.local", "spec.nfs"];

/// Returns the terms of a volume's node affinity; `None` if constraints cannot express them.
pub(super) fn nodes(volume: &Value) -> Option<Vec<ConstraintSet>> {
    let terms = volume.items("spec.nodeAffinity.required.nodeSelectorTerms");
    terms.iter().map(constraint_set).collect()
}

/// Returns the terms of the `allowedTopologies` of a class; `None` if constraints cannot express them.
pub(super) fn topologies(class: &Value) -> Option<Vec<ConstraintSet>> {
    let translate = |term: &Value| {
        let mut expressions = term.items("matchLabelExpressions").to_vec();
        for expression in &mut expressions {
            expression.set("operator", "In");
        }
        constraint_set(&json!({"matchExpressions": expressions}))
    };
    class.items("allowedTopologies").iter().map(translate).collect()
}

/// Returns the terms that select one node; `None` if no node can have that name.
pub(super) fn only_node(name: &str) -> Option<Vec<ConstraintSet>> {
    let term = json!({"matchFields": [{"operator": "In", "values": [name]}]});
    Some(vec![constraint_set(&term)?])
}

fn constraint_set(term: &Value) -> Option<ConstraintSet> {
    let constraints: Result<Vec<Constraint>, _> = node_terms::constraints(term).collect();
    let constraints = constraints.ok().filter(|constraints| !constraints.is_empty())?;
    Some(ConstraintSet { constraints })
}

/// Returns why no pod can mount a volume, if so.
pub(super) fn obstacle(volume: &Value) -> Option<String> {
    let has_driver = csi::volume_id(volume).is_some();
    if !has_driver && !SOURCES.iter().any(|source| volume.has(source)) {
        Some("Gantry mounts csi, hostPath, local and nfs volumes".to_string())
    } else if !has_driver && volume.text("spec.volumeMode") == "Block" {
        Some("it has the volumeMode Block: use Filesystem, or a CSI driver".to_string())
    } else {
        let why = "Gantry cannot match the values in spec.nodeAffinity";
        nodes(volume).is_none().then(|| why.to_string())
    }
}

/// Returns the settings of a claim that is bound to a volume.
pub(super) fn settings(claim: &Value, volume: &Value) -> StaticClaim {
    let bind = |path: &str, path_type: Option<HostPathType>| MountKind::Bind {
        source: volume.text(path).to_string(),
        create_host_path: path_type.is_none(),
        propagation: Propagation::Rprivate,
        subpath: None,
        path_type,
    };
    let csi_volume = csi::bound_volume(claim, volume);
    let source = if let Some(csi_volume) = &csi_volume {
        Some(MountKind::Volume {
            name: None,
            node_name: Some(csi_volume.claim.clone()),
            no_copy: true,
            subpath: None,
            device: None,
        })
    } else if volume.has("spec.hostPath") {
        Some(bind(
            "spec.hostPath.path",
            host_path_type(volume.text("spec.hostPath.type")),
        ))
    } else if volume.has("spec.local") {
        Some(bind("spec.local.path", Some(HostPathType::Directory)))
    } else {
        volume
            .has("spec.nfs")
            .then(|| share(claim.text("metadata.namespace"), volume))
    };
    let nodes = nodes(volume);
    let obstacle = obstacle(volume);
    StaticClaim {
        volume: Some(volume.text("metadata.name").to_string()),
        source: source.filter(|_| obstacle.is_none()),
        hint: obstacle.unwrap_or_default(),
        is_read_only: volume.is_true("spec.nfs.readOnly") || csi::is_read_only(claim, volume),
        applies_fs_group: volume.has("spec.local"),
        nodes: nodes.unwrap_or_default(),
        csi: csi_volume.map(Box::new),
        ..StaticClaim::default()
    }
}

fn share(namespace: &str, volume: &Value) -> MountKind {
    let mut options = vec![format!("addr={},vers=auto", volume.text("spec.nfs.server"))];
    options.extend(volume.strings("spec.mountOptions"));
    MountKind::Volume {
        name: None,
        node_name: Some(format!("{namespace}_PV.{}", volume.text("metadata.uid"))),
        no_copy: true,
        subpath: None,
        device: Some(Box::new(VolumeDevice {
            kind: "nfs".to_string(),
            device: format!(":{}", volume.text("spec.nfs.path")),
            options: options.join(","),
        })),
    }
}

fn volume_names(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| mount.kind.node_name())
}

/// Returns the file shares of a spec. A volume that `stored` mounts too stays what it is there.
fn file_shares(state: &State, stored: Option<&ServiceSpec>, spec: &ServiceSpec) -> Vec<String> {
    let is_share = |volume: &&str| match stored.filter(|stored| volume_names(stored).any(|name| name == *volume)) {
        Some(stored) => stored.is_file_share(volume),
        None => state.claim_settings(volume).is_some_and(ClaimSettings::is_file_share),
    };
    let mut shares: Vec<String> = volume_names(spec).filter(is_share).map(String::from).collect();
    shares.sort();
    shares.dedup();
    shares
}

/// Like [`file_shares`], for the attached volumes.
fn attached_volumes(state: &State, stored: Option<&ServiceSpec>, spec: &ServiceSpec) -> Vec<String> {
    let is_attached = |volume: &&str| match stored.filter(|stored| volume_names(stored).any(|name| name == *volume)) {
        Some(stored) => stored.is_attached_volume(volume),
        None => state.needs_attachment(spec, volume),
    };
    let mut attached: Vec<String> = volume_names(spec).filter(is_attached).map(String::from).collect();
    attached.sort();
    attached.dedup();
    attached
}

/// Lists the file shares and attached volumes in a newly translated spec. Only [`update_shares`] changes those of the `stored` one,
/// because a changed spec would replace pods and run a job again.
pub(crate) fn mark_file_shares(state: &State, stored: Option<&ServiceSpec>, spec: &mut ServiceSpec) {
    spec.placement.file_shares = file_shares(state, stored, spec);
    let attached = attached_volumes(state, stored, spec);
    if attached != spec.placement.attached_volumes {
        spec.placement.attached_volumes = attached;
        crate::pod_template::update_lease(spec);
    }
}

fn is_outdated(state: &State, spec: &ServiceSpec) -> bool {
    spec.behavior.claimed_volumes()
        && (file_shares(state, None, spec) != spec.placement.file_shares
            || attached_volumes(state, None, spec) != spec.placement.attached_volumes)
}

/// Returns whether a claim of the service has become a file share or an attached volume, or is none any more.
pub(crate) fn has_outdated_shares(state: &State, service: &Service) -> bool {
    volume_names(&service.spec).next().is_some()
        && state
            .revisions_of(service.id)
            .any(|revision| is_outdated(state, &revision.spec))
}

/// Updates the file shares of the revisions that no pod runs. Their pods have waited for that.
pub(crate) fn update_shares(write: &mut Write<'_>, service: &Service) -> Result<(), Status> {
    let state = write.state().clone();
    let is_running = |number: u32| {
        let mut replicas = state.replicas_of(service.id);
        replicas.any(|replica| replica.revision == number && replica.holds_resources())
    };
    let updated = |spec: &ServiceSpec| {
        let mut changed = spec.clone();
        mark_file_shares(&state, None, &mut changed);
        Arc::new(changed)
    };
    let mut ops = Vec::new();
    for revision in state.revisions_of(service.id) {
        if is_outdated(&state, &revision.spec) && !is_running(revision.number) {
            ops.push(Op::put(Object::Revision(RevisionRecord {
                spec: updated(&revision.spec),
                ..revision.clone()
            })));
        }
    }
    let Some(mut current) = state.service(service.id).filter(|_| !ops.is_empty()).cloned() else {
        return Ok(());
    };
    if !is_running(current.revision) {
        current.spec = updated(&current.spec);
    }
    ops.push(Op::put(current));
    write.depend_on(Key::Service(service.id));
    write.add_ops(ops)
}
