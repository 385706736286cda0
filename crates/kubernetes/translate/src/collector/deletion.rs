//! Deletes an object as its API would.

use gantry_kube_objects::Status;
use gantry_leader::admission::{self, DeleteScope, owners, resources};
use gantry_leader::tasks::garbage;
use gantry_model::resource::Resource;
use gantry_state::{Key, Object};

use super::batch::refusal;
use crate::{DeleteOptions, ObjectKey, Propagation, Write, document, verbs};

/// Starts the deletion of an object. It writes nothing if that has started already, or if the object ends with another.
pub(super) fn delete(write: &mut Write<'_>, key: &Key) -> Result<(), Status> {
    let object = write.state().get(key).map(|stored| stored.object.clone());
    match object.as_deref() {
        Some(Object::Service(service)) if !service.deleting => {
            let scope = DeleteScope::Named(vec![service.name.clone()]);
            let decision = admission::delete(write.state(), write.env, &service.namespace, &scope).map_err(refusal)?;
            write.add(decision.transaction)
        }
        Some(Object::Replica(replica)) => {
            let service = owners::service_of_released_replica(write.state(), replica).map(|service| service.id);
            service.map_or(Ok(()), |id| delete(write, &Key::Service(id)))
        }
        Some(Object::Resource(resource)) if resource.metadata.deleted_at.is_none() => delete_resource(write, resource),
        _ => Ok(()),
    }
}

fn delete_resource(write: &mut Write<'_>, stored: &Resource) -> Result<(), Status> {
    let key = stored.key();
    let with_settings = garbage::has_settings(&key)
        .then(|| document::type_of(write.state(), &key))
        .flatten();
    let built_in = key.generic_type.as_ref().and_then(document::built_in_type);
    if let Some(resource) = built_in.or(with_settings.as_ref())
        && let Some(old) = verbs::get(
            write.state(),
            resource,
            &ObjectKey::new(&*key.namespace, document::shown_name(resource, &key.name)),
        )
    {
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        // The deletion was authorized with that of its namespace or definition, or when the object got its owners.
        return verbs::handler_of(resource).delete(write, resource, &old.value, &options);
    }
    let admitted = resources::delete(write.state(), write.env, &key, 0).map_err(refusal)?;
    write.add(admitted.transaction)
}
