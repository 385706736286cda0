//! Joins a server to an existing cluster.

use std::sync::Arc;

use gantry_model::{ApiError, ErrorCode};
use gantry_pki::RetrySecret;
use gantry_proto::Convert;
use gantry_proto::api::ChangeServerRequest;
use gantry_proto::api::change_server_request::Action;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_rpc::{Enrolled, Idempotency, RetryPolicy, ServerPool, WithLimits};

use crate::context::Context;
use crate::membership::config::JoinConfig;

/// Obtains a server certificate with a join token.
///
/// # Errors
/// Fails if the token is rejected or is not a server token, or no server is reachable.
pub async fn enroll(join: &JoinConfig, name: &str, secret: &RetrySecret) -> Result<Enrolled, ApiError> {
    let token: gantry_pki::Token = join.token.parse().map_err(ApiError::from)?;
    if token.role != gantry_model::object::Role::Server {
        let reason = format!("is a token for the role {}", token.role);
        return Err(
            ApiError::invalid("token", reason).hint("create a server token with `gantry cluster token create server`")
        );
    }
    gantry_rpc::enroll_with_secret(&join.servers, &join.token, name, secret, RetryPolicy::DAEMON).await
}

/// Requests that the cluster add this server, unless it is already a member.
///
/// # Errors
/// Fails if the cluster rejects the request or has no leader for too long.
pub async fn ensure_member(context: &Arc<Context>, servers: &[String], advertise: &str) -> Result<(), ApiError> {
    let pool = ServerPool::with_channels(servers.to_vec(), context.channels.clone());
    let request = ChangeServerRequest {
        action: Action::Add.into(),
        server: context.server.to_string(),
        address: advertise.to_string(),
        cluster_versions: context.raft.versions().to_proto(),
    };
    let attempt = || async {
        // The reply to an earlier attempt may have been lost. A member must not ask again: the server that it reaches may have been
        // rolled back to when it was alone, and would replace this server's history with its own.
        if context.raft.is_member().await? {
            return Ok(());
        }
        let added = pool.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move { ClusterClient::new(channel).with_limits().change_server(request).await }
        });
        added.await.map(drop)
    };
    // Concurrent joins are serialized, so the change may be rejected or time out until earlier ones complete.
    let is_transient = |error: &ApiError| {
        matches!(
            error.code,
            ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Conflict
        )
    };
    RetryPolicy::DAEMON.retry(is_transient, attempt).await
}
