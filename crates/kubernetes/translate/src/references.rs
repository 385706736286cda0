//! Checks that the author of a pod template or an Ingress may read the ConfigMaps and Secrets that it refers to.
//!
//! The native API has the same rule, since a user who controls a container can read what it mounts. The token of a service account in the
//! same namespace needs no permission, as in Kubernetes.

use std::collections::BTreeSet;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::spec::DataKind;
use serde_json::Value;

use crate::data::{may_get, plural};
use crate::network::annotated_secrets;
use crate::{ObjectKey, Write, pod};

/// Checks a write. One that leaves the pod's spec or the Secrets of an Ingress as they are, such as a change of scale, needs nothing.
pub(crate) fn check(
    write: &Write<'_>,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let path = match resource.built_in_kind() {
        KubeKind::Ingress | KubeKind::Pod => "spec",
        KubeKind::CronJob => "spec.jobTemplate.spec.template.spec",
        KubeKind::DaemonSet
        | KubeKind::Deployment
        | KubeKind::Job
        | KubeKind::ReplicaSet
        | KubeKind::ReplicationController
        | KubeKind::StatefulSet => "spec.template.spec",
        _ => return Ok(()),
    };
    let is_ingress = resource.built_in_kind() == KubeKind::Ingress;
    let is_same = |old: &Value| !is_ingress || annotated_secrets(old) == annotated_secrets(new);
    if old.is_some_and(|old| old.at(path) == new.at(path) && is_same(old)) {
        return Ok(());
    }
    let key = ObjectKey::of(new);
    let may_get = |kind: DataKind, name: &str| may_get(write, &key.namespace, kind, name);
    if may_get(DataKind::Config, "") && may_get(DataKind::Secret, "") {
        return Ok(());
    }
    let references = match resource.built_in_kind() {
        KubeKind::Ingress => ingress_secrets(new),
        _ => pod::references(resource, new, new.at(path))?,
    };
    let Some((kind, name)) = references.iter().find(|(kind, name)| !may_get(*kind, name)) else {
        return Ok(());
    };
    let user = &write.principal.name;
    let plural = plural(*kind);
    let why = format!("it refers to {plural} {name:?}, which User {user:?} cannot get");
    Err(Status::forbidden(resource, &key.name, why))
}

fn ingress_secrets(ingress: &Value) -> BTreeSet<(DataKind, String)> {
    let names = ingress.items("spec.tls").iter().map(|tls| tls.text("secretName"));
    let names = names.filter(|name| !name.is_empty());
    let names = names.map(str::to_string).chain(annotated_secrets(ingress));
    names.map(|name| (DataKind::Secret, name)).collect()
}
