//! Names anonymous volumes as Docker does.

use gantry_env::{Env, System};
use gantry_model::{ApiError, ReplicaId};

use super::LocalVolumes;

impl LocalVolumes {
    /// Gives a container's anonymous volume a name of 64 hexadecimal digits, by which scripts recognize it, and returns that.
    pub(crate) async fn name_anonymous(&self, owner: ReplicaId, target: String) -> Result<String, ApiError> {
        let name = ReplicaId(System.random_u64()).to_hex();
        self.manage(name, move |own, name| {
            own.share_as(owner, &target, Some(name.to_string()))
        })
        .await
    }
}
