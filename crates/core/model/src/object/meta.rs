//! The common metadata of services, revisions, replicas and nodes, which have tables and compact records of their own.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Node, Replica, RevisionRecord, Service};
use crate::resource::{Kind, LABEL_SERVICE, ObjectMeta, OwnerKind, OwnerReference, RecordMeta, ResourceKey};
use crate::spec::ServiceSpec;
use crate::{Name, ObjectRef, Uid};

impl Service {
    /// Returns the common metadata. The run of a cron job does not list the cron job, which deletes its runs itself.
    #[must_use]
    pub fn object_meta(&self) -> ObjectMeta {
        let mut labels = self.spec.labels.clone();
        labels.extend(self.metadata.labels.clone());
        let deleted_at = self.metadata.deleted_at.unwrap_or(self.updated_at);
        ObjectMeta {
            uid: Uid(self.id.0),
            namespace: Some(self.namespace.clone()),
            name: self.name.clone(),
            labels,
            annotations: self.metadata.annotations.clone(),
            generation: self.generation(),
            owners: self.metadata.owners.clone(),
            finalizers: self.metadata.finalizers.clone(),
            created_at: self.created_at,
            deleted_at: self.deleting.then_some(deleted_at),
            document: Default::default(),
        }
    }

    /// Replaces the labels, annotations, owners and finalizers. The labels of the spec cannot be removed this way.
    pub fn set_object_meta(&mut self, requested: &ObjectMeta) {
        let mut labels = requested.labels.clone();
        labels.retain(|key, value| self.spec.labels.get(key) != Some(&*value));
        let metadata = RecordMeta {
            labels,
            annotations: requested.annotations.clone(),
            owners: requested.owners.clone(),
            finalizers: requested.finalizers.clone(),
            ..RecordMeta::clone(&self.metadata)
        };
        self.metadata = metadata.into();
    }

    /// Returns the generation, which starts at 1. Unlike the revision, it also increases with scaling and rollbacks.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.metadata.spec_changes + 1
    }

    /// Replaces the spec and starts a new generation.
    pub fn set_spec(&mut self, spec: Arc<ServiceSpec>) {
        self.spec = spec;
        self.metadata.stop_timeout = None;
        self.metadata.spec_changes += 1;
    }

    /// Returns the owner that defines the service, such as a Deployment; see [`RecordMeta::managed_by`].
    #[must_use]
    pub fn managing_owner(&self) -> Option<&OwnerReference> {
        let uid = self.metadata.managed_by?;
        self.metadata.owners.iter().find(|owner| owner.uid == uid)
    }

    /// Makes `owner` the one that defines the service.
    pub fn set_managing_owner(&mut self, owner: OwnerReference) {
        self.metadata.managed_by = Some(owner.uid);
        if !self.metadata.owners.contains(&owner) {
            self.metadata.owners.push(owner);
        }
    }

    /// Returns whether the service has outlived the owner that defined it.
    #[must_use]
    pub fn is_orphan(&self) -> bool {
        self.metadata.managed_by.is_some() && self.managing_owner().is_none()
    }

    /// Returns the type and name of [`Self::managing_owner`], such as `deployments` and `web`.
    #[must_use]
    pub fn managing_object(&self) -> Option<ObjectRef> {
        let owner = self.managing_owner()?;
        let OwnerKind::Generic(generic) = &owner.kind else {
            return None;
        };
        Some(ObjectRef::new(generic.kind.as_str().into(), &owner.name))
    }

    /// Returns the key of the resource that stores [`Self::managing_owner`].
    #[must_use]
    pub fn managing_owner_key(&self) -> Option<ResourceKey> {
        let owner = self.managing_owner()?;
        let OwnerKind::Generic(generic) = &owner.kind else {
            return None;
        };
        let key = ResourceKey::new(Kind::Generic, self.namespace.as_str(), owner.name.as_str());
        Some(key.with_type(Some(generic.clone())))
    }

    /// Returns the reference that an object owned by this service holds.
    #[must_use]
    pub fn owner_reference(&self) -> OwnerReference {
        OwnerReference {
            kind: OwnerKind::Service,
            name: self.name.clone(),
            uid: Uid(self.id.0),
        }
    }
}

impl RevisionRecord {
    /// Returns the common metadata, with the name `SERVICE.NUMBER`.
    #[must_use]
    pub fn object_meta(&self, service: &Service) -> ObjectMeta {
        let name = Name::long(format!("{}.{}", service.name, self.number)).unwrap_or_else(|_| service.name.clone());
        let uid = Uid(service.id.0.wrapping_add(self.number.into()));
        ObjectMeta {
            labels: self.spec.labels.clone(),
            owners: vec![service.owner_reference()],
            ..ObjectMeta::derived(uid, Some(service.namespace.clone()), name, self.created_at)
        }
    }
}

impl Replica {
    /// Returns the common metadata, with the name `SERVICE.SLOT.ID`, given the labels of its template. The first owner is its service.
    #[must_use]
    pub fn object_meta(&self, template: &BTreeMap<String, String>) -> ObjectMeta {
        let own = self.metadata();
        let mut labels = own.labels.apply(template).into_owned();
        labels.insert(LABEL_SERVICE.to_string(), self.service_name.to_string());
        let name = Name::long(format!("{}.{}", self.name(), self.id)).unwrap_or_else(|_| self.id.into());
        let service = OwnerReference {
            kind: OwnerKind::Service,
            name: self.service_name.clone(),
            uid: Uid(self.service.0),
        };
        ObjectMeta {
            labels,
            annotations: own.annotations.set.clone(),
            owners: std::iter::once(service).chain(own.owners.clone()).collect(),
            finalizers: own.finalizers.clone(),
            deleted_at: self.desired_since.get(),
            ..ObjectMeta::derived(Uid(self.id.0), Some(self.namespace.clone()), name, self.created_at)
        }
    }
}

impl Node {
    /// Returns the common metadata. A node has no owners or finalizers, because its removal revokes its identity.
    #[must_use]
    pub fn object_meta(&self) -> ObjectMeta {
        let by_id = |_| Name::new(self.id.to_string()).expect("every id is a valid name");
        let name = Name::long(&self.name).unwrap_or_else(by_id);
        ObjectMeta {
            labels: self.labels.clone(),
            annotations: self.metadata.annotations.clone(),
            generation: self.metadata.spec_changes + 1,
            ..ObjectMeta::derived(Uid(self.id.0), None, name, self.joined_at)
        }
    }
}
