//! Calls of the `Keys` service, and the context's part in a CA rotation.

use std::path::Path;

use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_proto::api::keys_client::KeysClient;
use gantry_rpc::{BearerChannel, Credentials, Idempotency, REPLY_BYTES_MAX, ServerPool, renewal};
use tonic::{Response, Status};

use super::Client;
use crate::context::{self, Config, Context};

impl Client {
    /// Like [`Client::call`], for the `Keys` service, whose methods are all idempotent. Each attempt gets a copy of the request.
    ///
    /// # Errors
    /// Returns the server's error, or the reason why no server is reachable.
    pub async fn keys<R: Clone, T, F, Fut>(&self, request: &R, call: F) -> Result<T, ApiError>
    where
        F: Fn(KeysClient<BearerChannel>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let sent = self.pool.call(Idempotency::Idempotent, |channel| {
            let client = KeysClient::new(self.bearer.attach(channel)).max_decoding_message_size(REPLY_BYTES_MAX);
            call(client, request.clone())
        });
        sent.await
    }

    /// Gives the context the cluster's roots, and a certificate of the root that signs now. Returns false, and does nothing, if a
    /// bearer token takes precedence over the context.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or the context cannot be written.
    pub async fn sync_trust(config: impl Into<Config>) -> Result<bool, ApiError> {
        let config: Config = config.into();
        if context::access_token()?.is_some() {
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
    let role = credentials.identity().role;
    match role {
        Role::Admin | Role::User => renewal::sync_trust(credentials, dir, pool).await,
        Role::Server | Role::Agent => Ok(()),
    }
}
