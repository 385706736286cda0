//! Gives pods the submitted PersistentVolumes of their claims, in place of provisioned ones.
//!
//! **Invariant:** a spec is changed without a new revision only while no replica of that revision holds resources.

use std::sync::Arc;

use gantry_kube_objects::{Json, Status};
use gantry_model::Name;
use gantry_model::claim_volumes::{claim_key, claim_of, volume_of};
use gantry_model::object::{RevisionRecord, Service};
use gantry_model::resource::StaticClaim;
use gantry_model::spec::{Constraint, ConstraintSet, HostPathType, MountKind, Propagation, ServiceSpec, VolumeDevice};
use gantry_state::{Key, Object, Op, State};
use serde_json::Value;

use crate::input::host_path_type;
use crate::{ObjectKey, Write, node_terms};

/// The sources of a volume that nodes can mount.
pub(super) const SOURCES: [&str; 3] = ["spec.hostPath", "spec.local", "spec.nfs"];

/// Returns the terms of a volume's node affinity; `None` if constraints cannot express them.
pub(super) fn nodes(volume: &Value) -> Option<Vec<ConstraintSet>> {
    let translate = |term: &Value| {
        let constraints: Result<Vec<Constraint>, _> = node_terms::constraints(term).collect();
        let constraints = constraints.ok().filter(|constraints| !constraints.is_empty())?;
        Some(ConstraintSet { constraints })
    };
    let terms = volume.items("spec.nodeAffinity.required.nodeSelectorTerms");
    terms.iter().map(translate).collect()
}

/// Returns the settings of a claim in `namespace` that is bound to a volume.
pub(super) fn settings(namespace: &str, volume: &Value) -> StaticClaim {
    let bind = |path: &str, path_type: Option<HostPathType>| MountKind::Bind {
        source: volume.text(path).to_string(),
        create_host_path: path_type.is_none(),
        propagation: Propagation::Rprivate,
        subpath: None,
        path_type,
    };
    let source = if volume.has("spec.hostPath") {
        Some(bind(
            "spec.hostPath.path",
            host_path_type(volume.text("spec.hostPath.type")),
        ))
    } else if volume.has("spec.local") {
        Some(bind("spec.local.path", Some(HostPathType::Directory)))
    } else {
        volume.has("spec.nfs").then(|| share(namespace, volume))
    };
    let nodes = nodes(volume);
    StaticClaim {
        volume: Some(volume.text("metadata.name").to_string()),
        source: source.filter(|_| nodes.is_some()),
        is_read_only: volume.is_true("spec.nfs.readOnly"),
        nodes: nodes.unwrap_or_default(),
    }
}

fn share(namespace: &str, volume: &Value) -> MountKind {
    let mut options = vec![format!("addr={}", volume.text("spec.nfs.server"))];
    options.extend(volume.strings("spec.mountOptions"));
    MountKind::Volume {
        name: None,
        node_name: Some(format!("{namespace}_PV.{}", volume.text("metadata.name"))),
        no_copy: true,
        subpath: None,
        device: Some(Box::new(VolumeDevice {
            kind: "nfs".to_string(),
            device: format!(":{}", volume.text("spec.nfs.path")),
            options: options.join(","),
        })),
    }
}

fn claim_settings(state: &State, namespace: &str, claim: &str) -> Option<StaticClaim> {
    state.resource(&claim_key(namespace, claim)).and_then(StaticClaim::of)
}

/// Gives a newly translated spec the submitted volumes of its claims. `fixed` is the stored spec of an object whose volumes cannot
/// change: it keeps them even if the claims are gone, because a changed mount would run it again.
pub(crate) fn mount_submitted(state: &State, namespace: &Name, fixed: Option<&ServiceSpec>, spec: &mut ServiceSpec) {
    if let Some(fixed) = fixed.filter(|fixed| !fixed.placement.bound_claims.is_empty()) {
        for container in spec.template.all_mut() {
            if let Some(stored) = fixed.template.all().find(|stored| stored.name == container.name) {
                container.spec.mounts.clone_from(&stored.spec.mounts);
            }
        }
        spec.placement.bound_claims.clone_from(&fixed.placement.bound_claims);
    }
    let mut claims = spec.placement.bound_claims.clone();
    let mut replaced = Vec::new();
    for mount in spec.containers_mut().flat_map(|container| &mut container.mounts) {
        let MountKind::Volume {
            name,
            node_name: Some(volume),
            subpath,
            ..
        } = mount.kind.clone()
        else {
            continue;
        };
        let Some((_, claim)) = claim_of(&volume) else { continue };
        let settings = claim_settings(state, namespace.as_str(), &claim).unwrap_or_default();
        let Some(source) = settings.source else { continue };
        mount.kind = source;
        mount.read_only |= settings.is_read_only;
        if let Some(part) = mount.kind.subpath_mut() {
            *part = subpath;
        }
        if let MountKind::Volume { name: key, .. } = &mut mount.kind {
            key.clone_from(&name);
        }
        replaced.extend(name);
        claims.push(claim);
    }
    if claims.is_empty() {
        return;
    }
    claims.sort();
    claims.dedup();
    for settings in claims
        .iter()
        .filter_map(|claim| claim_settings(state, namespace.as_str(), claim))
    {
        settings.restrict(&mut spec.placement);
    }
    spec.placement.bound_claims = claims;
    let mut policies = spec.volume_policies.to_vec();
    policies.retain(|policy| !replaced.contains(&policy.volume));
    spec.volume_policies = policies.into();
}

/// Gives its volume to the services that were written before a claim was bound. Their pods have waited for that.
pub(crate) fn update_waiting(write: &mut Write<'_>, claim: &ObjectKey) -> Result<(), Status> {
    let state = write.state().clone();
    for service in state.volume_users(&volume_of(&claim.namespace, &claim.name)) {
        let updated = |spec: &ServiceSpec| {
            let mut changed = spec.clone();
            mount_submitted(&state, &service.namespace, None, &mut changed);
            (changed != *spec).then(|| Arc::new(changed))
        };
        let is_running = |revision: u32| {
            let mut replicas = state.replicas_of(service.id);
            replicas.any(|replica| replica.revision == revision && replica.holds_resources())
        };
        let Some(spec) = updated(&service.spec).filter(|_| !is_running(service.revision)) else {
            continue;
        };
        let mut ops = Vec::new();
        for revision in state
            .revisions_of(service.id)
            .filter(|revision| !is_running(revision.number))
        {
            ops.extend(updated(&revision.spec).map(|spec| {
                Op::put(Object::Revision(RevisionRecord {
                    spec,
                    ..revision.clone()
                }))
            }));
        }
        ops.push(Op::put(Service {
            spec,
            ..service.clone()
        }));
        write.depend_on(Key::Service(service.id));
        write.add_ops(ops)?;
    }
    Ok(())
}

/// Returns whether a replica has the submitted volume of a claim mounted.
pub(super) fn is_mounted(state: &State, namespace: &Name, claim: &str) -> bool {
    state.services_in(namespace).any(|service| {
        let running = state
            .replicas_of(service.id)
            .filter(|replica| replica.holds_resources());
        let mut revisions = running.filter_map(|replica| state.revision_of(service.id, replica.revision));
        revisions.any(|revision| revision.spec.placement.bound_claims.iter().any(|name| name == claim))
    })
}
