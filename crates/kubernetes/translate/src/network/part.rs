//! The frontend of a Service or the route of an Ingress: a resource with the object's name that the object owns.

use gantry_kube_objects::{KubeKind, ResourceType, Status};
use gantry_leader::admission::frontends::check_server_ports;
use gantry_leader::admission::resources::{self, Admitted};
use gantry_model::resource::{Kind, OwnerKind, OwnerReference, Resource, ResourceKey, Spec};
use gantry_model::{ApiError, Name};
use gantry_state::State;

use crate::{ObjectKey, Write, document, status_of};

/// Identifies the part of an object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part<'a> {
    pub(super) resource: &'a ResourceType,
    pub(super) key: &'a ObjectKey,
    pub(super) kind: Kind,
}

/// Returns whether a frontend or route was created for an object of this type, which may be gone.
pub(super) fn is_part_of(resource: &ResourceType, stored: &Resource) -> bool {
    let kind = OwnerKind::Generic(document::generic_type(resource));
    stored.metadata.owners.iter().any(|owner| owner.kind == kind)
}

impl Part<'_> {
    pub(super) fn resource_key(self) -> ResourceKey {
        ResourceKey::new(self.kind, &self.key.namespace, &self.key.name)
    }

    pub(super) fn stored(self, state: &State) -> Option<&Resource> {
        state
            .resource(&self.resource_key())
            .filter(|stored| is_part_of(self.resource, stored))
    }

    /// Returns how the part would be stored with this spec and owner, without adding it to the write.
    pub(super) fn admit(
        self,
        write: &Write<'_>,
        spec: Spec,
        owner: Option<OwnerReference>,
    ) -> Result<Admitted, ApiError> {
        let state = write.state();
        let invalid = |error| ApiError::invalid(self.resource_key().to_string(), format!("{error}"));
        let namespace = Name::new(&self.key.namespace).map_err(invalid)?;
        let name = Name::new(&self.key.name).map_err(invalid)?;
        let mut requested = Resource::new(Some(namespace), name, spec);
        requested.metadata.owners.extend(owner);
        let admitted = match self.stored(state) {
            Some(_) => resources::update(state, write.env, &requested, 0)?,
            None => resources::create(state, write.env, &requested)?,
        };
        check_server_ports(state, &admitted.resource, write.server_ports)?;
        Ok(admitted)
    }

    /// Stores the part after its object has been written. It is deleted if the object is gone or `spec` is `None`.
    pub(super) fn sync(self, write: &mut Write<'_>, spec: Option<Spec>) -> Result<(), Status> {
        let owner = document::stored(write.state(), self.resource, self.key).map(document::as_owner);
        let admitted = match (spec, owner) {
            (Some(spec), Some(owner)) => self.admit(write, spec, Some(owner)),
            _ if self.stored(write.state()).is_none() => return Ok(()),
            _ => resources::delete(write.state(), write.env, &self.resource_key(), 0),
        };
        let admitted = admitted.map_err(|error| self.status(&error))?;
        write.add(admitted.transaction)
    }

    /// Deletes the part if its object is gone, so that the name, ports and hosts are free at once.
    pub(super) fn delete_if_orphaned(self, write: &mut Write<'_>) -> Result<(), Status> {
        match document::stored(write.state(), self.resource, self.key) {
            Some(_) => Ok(()),
            None => self.sync(write, None),
        }
    }

    pub(super) fn status(self, error: &ApiError) -> Status {
        status_of(self.resource, &self.key.name, error)
    }
}

/// Returns the part of a Service.
pub(super) fn frontend_of(key: &ObjectKey) -> Part<'_> {
    Part {
        resource: ResourceType::named(KubeKind::Service),
        key,
        kind: Kind::Frontend,
    }
}
