//! Issues the tokens that the pods of a node mount, and those of their Docker sockets.
//!
//! **Invariant:** nothing is written, and only a refusal needs a quorum. A token from a stale state is harmless, because its claims are
//! checked whenever it is used.

use gantry_kube_translate::accounts;
use gantry_model::spec::TokenProjection;
use gantry_model::{ApiError, NodeId, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::internal::{IssuePodTokenReply, IssuePodTokenRequest};
use gantry_state::State;

use crate::context::Context;

/// Issues a token to the agent of `node`.
pub(super) async fn issue(
    context: &Context,
    node: NodeId,
    request: IssuePodTokenRequest,
) -> Result<IssuePodTokenReply, ApiError> {
    let replica: ReplicaId = gantry_proto::parse_id("replica_id", &request.replica_id)?;
    let projection = (!request.docker_socket).then(|| TokenProjection::from_proto(request.projection));
    let projection = projection.transpose().map_err(|error| error.within("projection"))?;
    let issue_from = |state: &State| -> Result<IssuePodTokenReply, ApiError> {
        let now = context.env.now();
        let token = match &projection {
            Some(projection) => accounts::issue_to_pod(state, now, node, replica, projection)?,
            None => accounts::issue_to_docker_socket(state, now, node, replica)?,
        };
        Ok(IssuePodTokenReply {
            token: token.text,
            renew_after_ms: token.renew_after.0,
            ca_certificate: context.cluster(state)?.trusted_pem(),
        })
    };
    if let Ok(reply) = issue_from(&context.raft.state()) {
        return Ok(reply);
    }
    let state = context.raft.linearizable().await?;
    issue_from(&state)
}
