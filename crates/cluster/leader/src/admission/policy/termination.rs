//! A namespace that is being deleted accepts no new objects.

use gantry_model::resource::{Kind, ResourceKey};
use gantry_model::{ApiError, Name};
use gantry_state::{Object, Op, State};

/// Returns whether a namespace is being deleted.
#[must_use]
pub fn is_terminating(state: &State, namespace: &str) -> bool {
    let stored = state.resource(&ResourceKey::new(Kind::Namespace, "", namespace));
    stored.is_some_and(|stored| stored.metadata.deleted_at.is_some())
}

/// Checks that the operations create nothing in a namespace that is being deleted. What a concurrent write creates is deleted with the
/// rest.
pub(super) fn check(state: &State, ops: &[Op]) -> Result<(), ApiError> {
    for op in ops {
        if let Op::Put(object) = op
            && let Some(namespace) = created_in(state, object)
            && is_terminating(state, namespace.as_str())
        {
            let object = format!("namespace {namespace}");
            let error = ApiError::denied(object, "is being deleted, and accepts no new objects");
            return Err(error.hint("wait until it is gone; `kubectl get namespace` lists it until then"));
        }
    }
    Ok(())
}

/// Returns the namespace of a new service or resource.
fn created_in<'a>(state: &State, object: &'a Object) -> Option<&'a Name> {
    if let Object::Service(service) = object {
        return state.service(service.id).is_none().then_some(&service.namespace);
    }
    let resource = object.as_resource()?;
    // Any update of a Service or an Ingress stores its frontend or route again, even one that removes a finalizer.
    let is_derived = matches!(resource.kind(), Kind::Frontend | Kind::Route) && !resource.metadata.owners.is_empty();
    if is_derived || state.resource(&resource.key()).is_some() {
        return None;
    }
    resource.metadata.namespace.as_ref()
}
