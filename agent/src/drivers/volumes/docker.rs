//! Names and removes anonymous volumes as Docker does.

use gantry_env::{Env, System};
use gantry_lifecycle::Failure;
use gantry_model::{ApiError, ReplicaId};

use super::{LocalVolumes, USED, io_failure};

impl LocalVolumes {
    /// Gives a container's anonymous volume a name of 64 hexadecimal digits, by which scripts recognize it, and returns that.
    pub(crate) async fn name_anonymous(&self, owner: ReplicaId, target: String) -> Result<String, ApiError> {
        let name = ReplicaId(System.random_u64()).to_hex();
        self.manage(name, move |own, name| {
            own.share_as(owner, &target, Some(name.to_string()))
        })
        .await
    }

    pub(super) fn discard_named(&self, name: &str) -> Result<(), Failure> {
        let dir = self.dir_of(name)?;
        if dir.join(USED).exists() || dir.is_symlink() {
            return self.delete_named(name).map(drop);
        }
        let _removal = self.gate.begin(name);
        let removed = self
            .known
            .remove_with(name, || gantry_sys::tree::remove_if_exists(&dir));
        removed.map_err(|error| io_failure("remove", &dir, &error))
    }
}
