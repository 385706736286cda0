//! Calls of the `Keys` service, and the context's part in a CA rotation.

use std::path::Path;

use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_rpc::{Credentials, ServerPool, renewal};

use super::Client;
use crate::context::{self, Config, Context};

impl Client {
    /// Gives the context the cluster's roots, and a certificate of the root that signs now. Returns false, and does nothing, if a
    /// bearer token takes precedence over the context, or the context has a session.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or the context cannot be written.
    pub async fn sync_trust(config: impl Into<Config>) -> Result<bool, ApiError> {
        let config: Config = config.into();
        if context::access_token()?.is_some() || context::session::Target::read(&config).is_some() {
            return Ok(false);
        }
        let (identity, servers) = Context::load(&config)?;
        let credentials = Credentials::new(identity)?;
        let pool = ServerPool::new(servers, credentials.clone());
        sync_context(&credentials, &config.read_dir_path(), &pool).await?;
        Ok(true)
    }
}

/// Leaves the identity of a server or an agent to its daemon, which would not use the result.
pub(super) async fn sync_context(credentials: &Credentials, dir: &Path, pool: &ServerPool) -> Result<(), ApiError> {
    let before = credentials.identity();
    let synced = match before.role {
        Role::Admin | Role::User => renewal::sync_trust(credentials, dir, pool).await,
        Role::Server | Role::Agent => Ok(()),
    };
    let after = credentials.identity();
    if after != before {
        context::docker::refresh(dir, &after)?;
    }
    synced
}
