//! Finds and freezes the containers on this node that mount a set of volumes.

use std::path::PathBuf;

use gantry_model::spec::{ContainerSpec, MountKind, anonymous_prefix};
use gantry_model::{ApiError, Name, ReplicaId, ServiceId};

use super::Moves;
use crate::data_dir::Record;
use crate::drivers::blocking;
use crate::drivers::freezer::{FreezeError, Frozen, Scope};
use crate::drivers::volumes::name_on_node;
use crate::replica::containers;

/// A container that mounts a volume whenever it runs.
pub(super) struct User {
    pub(super) id: ReplicaId,
    /// The service of its replica; `None` for a standalone container.
    pub(super) service: Option<ServiceId>,
    pub(super) bundle: PathBuf,
}

impl Moves {
    /// Freezes the users of the volumes in `scope`.
    pub(super) async fn freeze(&self, scope: &Scope) -> Result<Frozen, FreezeError> {
        let find = || {
            let own = self.clone();
            let mut scope = scope.clone();
            blocking(move || {
                let users = own.users(&scope).map_err(|error| FreezeError::List(error.reason))?;
                scope.containers = users.into_iter().map(|user| (user.id, user.bundle)).collect();
                Ok(scope)
            })
        };
        self.replicas.freezer().freeze(find).await
    }

    /// Lists the users of the volumes in `scope`: those of replicas by slot, then the standalone ones. Blocks.
    pub(super) fn users(&self, scope: &Scope) -> Result<Vec<User>, ApiError> {
        let mut records = self.shared.disk.records()?;
        records.sort_by_cached_key(|record| record.item.name());
        let mut users: Vec<User> = records.iter().flat_map(|record| self.users_in(record, scope)).collect();
        for record in self.engine.records() {
            let shared = self.engine.context().volumes.shared(record.id);
            if mounts(None, &record.spec.container, scope) || shared.iter().any(|name| scope.includes(name)) {
                users.push(User {
                    id: record.id,
                    service: None,
                    bundle: self.standalone.bundle(record.id),
                });
            }
        }
        Ok(users)
    }

    /// Returns the users that may have processes. Blocks.
    pub(super) fn running_users(&self, scope: &Scope) -> Result<Vec<User>, ApiError> {
        let mut users = self.users(scope)?;
        users.retain(|user| self.replicas.freezer().may_run(&user.bundle));
        Ok(users)
    }

    /// All containers of a slot count as users of its anonymous volumes.
    fn users_in(&self, record: &Record, scope: &Scope) -> Vec<User> {
        let item = &record.item;
        let has_slot = scope.includes(&anonymous_prefix(item.service, item.slot));
        let inherits = |id: ReplicaId| {
            let mut joined = record.joined_volumes.iter();
            joined
                .any(|(index, names)| record.container(*index).1 == id && names.iter().any(|name| scope.includes(name)))
        };
        let all = (item.spec.template.container_ids(item.id)).zip(containers(&self.shared, item));
        all.filter(|(id, spec)| has_slot || inherits(*id) || mounts(Some(&item.namespace), spec, scope))
            .map(|(id, _)| User {
                id,
                service: Some(item.service),
                bundle: self.replicas.bundle(id),
            })
            .collect()
    }
}

fn mounts(namespace: Option<&Name>, container: &ContainerSpec, scope: &Scope) -> bool {
    container.mounts.iter().any(|mount| match &mount.kind {
        MountKind::Volume { name, node_name, .. } => {
            name_on_node(namespace, name.as_ref(), node_name.as_deref()).is_some_and(|name| scope.includes(&name))
        }
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => false,
    })
}
