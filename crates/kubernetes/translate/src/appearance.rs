//! The object that a service appears as, and the service that runs the pods of an object.

use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_model::object::Service;
use gantry_model::spec::Mode;
use gantry_model::{Name, Uid};
use gantry_state::{Key, State};

use crate::{ObjectKey, document, uid};

/// Returns the service that runs the pods of an object.
#[must_use]
pub fn service_of<'a>(state: &'a State, resource: &ResourceType, key: &ObjectKey) -> Option<&'a Service> {
    let Some(stored) = document::stored(state, resource, key) else {
        let service = state.service_named(&Name::new(&key.namespace).ok()?, &Name::new(&key.name).ok()?)?;
        return (is_view(service) && kind_by_mode(service) == resource.built_in_kind()).then_some(service);
    };
    let uid = stored.metadata.uid;
    state.owned_by(uid).find_map(|dependent| {
        let Key::Service(id) = dependent else { return None };
        let service = state.service(*id)?;
        let is_own = service.managing_owner()?.uid == uid && service.namespace.as_str() == key.namespace;
        is_own.then_some(service)
    })
}

/// Returns the kind, name and uid of the object that a service appears as.
#[must_use]
pub fn object_of(_state: &State, service: &Service) -> (KubeKind, String, String) {
    let (kind, name, uid) = identity(service);
    (kind, name.to_string(), uid::format(uid))
}

pub(crate) fn identity(service: &Service) -> (KubeKind, &Name, Uid) {
    let owned = service.managing_owner().and_then(|owner| {
        let gantry_model::resource::OwnerKind::Generic(generic) = &owner.kind else {
            return None;
        };
        Some((
            document::built_in_type(generic)?.built_in_kind(),
            &owner.name,
            owner.uid,
        ))
    });
    owned.unwrap_or_else(|| (kind_by_mode(service), &service.name, Uid(service.id.0)))
}

pub(crate) fn kind_by_mode(service: &Service) -> KubeKind {
    match service.spec.mode {
        Mode::Replicated { .. } => KubeKind::Deployment,
        Mode::Global => KubeKind::DaemonSet,
        Mode::ReplicatedJob { .. } | Mode::GlobalJob if service.spec.cron.is_some() => KubeKind::CronJob,
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => KubeKind::Job,
    }
}

/// Whether the service appears as an object of its own name.
pub(crate) fn is_view(service: &Service) -> bool {
    let is_held = service.is_cron_run() && !service.metadata.finalizers.is_empty();
    (is_held || !service.deleting) && (service.spec.source.is_empty() || service.is_cron_run())
}
