//! Finds and freezes the containers on this node that mount a set of volumes.

use std::path::PathBuf;

use gantry_model::ApiError;

use super::Moves;
use crate::drivers::freezer::{FreezeError, Frozen, Scope};
use crate::host::blocking;
use crate::volume_users::{self, VolumeUser};

impl Moves {
    /// Freezes the users of the volumes in `scope`.
    pub(super) async fn freeze(&self, scope: &Scope) -> Result<Frozen, FreezeError> {
        let find = || {
            let own = self.clone();
            let mut scope = scope.clone();
            blocking(move || {
                let users = own.users(&scope).map_err(|error| FreezeError::List(error.reason))?;
                scope.containers = users.iter().map(|user| (user.id, own.bundle(user))).collect();
                Ok(scope)
            })
        };
        self.replicas.freezer().freeze(find).await
    }

    /// Lists the users of the volumes in `scope`: those of replicas by slot, then the standalone ones. Blocks.
    fn users(&self, scope: &Scope) -> Result<Vec<VolumeUser>, ApiError> {
        let mut users = volume_users::list(&self.shared, &self.engine)?;
        users.retain(|user| {
            user.volumes
                .iter()
                .chain(&user.slot_prefix)
                .any(|name| scope.includes(name))
        });
        users.sort_by_key(|user| user.service.is_none());
        Ok(users)
    }

    fn bundle(&self, user: &VolumeUser) -> PathBuf {
        match user.service {
            Some(_) => self.replicas.bundle(user.id),
            None => self.standalone.bundle(user.id),
        }
    }

    /// Returns the users that may have processes. Blocks.
    pub(super) fn running_users(&self, scope: &Scope) -> Result<Vec<VolumeUser>, ApiError> {
        let mut users = self.users(scope)?;
        users.retain(|user| self.replicas.freezer().may_run(&self.bundle(user)));
        Ok(users)
    }
}
