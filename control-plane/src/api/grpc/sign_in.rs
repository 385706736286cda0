//! The `gantry.api.v1.SignIn` service.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::ApiError;
use gantry_pki::AccessSecret;
use gantry_proto::api::sign_in_server::SignIn;
use gantry_proto::api::{self, Empty};
use gantry_rpc::Caller;
use tonic::Request;

use super::{RpcResult, respond};
use crate::context::Context;
use crate::operations::sign_in::{self, providers, sessions};

/// The sign-in service of one server.
pub struct SignInService(pub Arc<Context>);

#[tonic::async_trait]
impl SignIn for SignInService {
    async fn list_sign_in_options(&self, _: Request<Empty>) -> RpcResult<api::SignInOptions> {
        respond(Ok(sign_in::options(&self.0)))
    }

    async fn start_sign_in(&self, request: Request<api::StartSignInRequest>) -> RpcResult<api::StartSignInReply> {
        respond(sign_in::start(&self.0, request.get_ref(), source_of(&request)).await)
    }

    async fn finish_sign_in(&self, request: Request<api::FinishSignInRequest>) -> RpcResult<api::FinishSignInReply> {
        respond(sign_in::finish(&self.0, request.get_ref(), source_of(&request)).await)
    }

    async fn certify_session(&self, request: Request<api::CertifySessionRequest>) -> RpcResult<api::EnrollReply> {
        respond(sessions::certify(&self.0, &request.get_ref().csr_der))
    }

    async fn sign_out(&self, request: Request<Empty>) -> RpcResult<Empty> {
        let header = request.metadata().get("authorization");
        let Some(secret) = header.and_then(|value| AccessSecret::from_authorization(value.to_str().ok()?)) else {
            return respond(Err(ApiError::invalid("credential", "is not the token of a session")));
        };
        let ended = sign_in::sign_out(&self.0, &secret, source_of(&request)).await;
        respond(ended.map(|()| Empty {}))
    }

    async fn set_provider(&self, request: Request<api::SetProviderRequest>) -> RpcResult<api::SetProviderReply> {
        respond(providers::set(&self.0, request.get_ref()).await)
    }

    async fn list_providers(&self, _: Request<Empty>) -> RpcResult<api::ListProvidersReply> {
        respond(providers::list(&self.0).await)
    }

    async fn remove_provider(&self, request: Request<api::RemoveProviderRequest>) -> RpcResult<Empty> {
        respond(
            providers::remove(&self.0, &request.get_ref().name)
                .await
                .map(|()| Empty {}),
        )
    }

    async fn list_sessions(&self, _: Request<Empty>) -> RpcResult<api::ListSessionsReply> {
        respond(sessions::list(&self.0).await)
    }

    async fn revoke_sessions(
        &self,
        request: Request<api::RevokeSessionsRequest>,
    ) -> RpcResult<api::RevokeSessionsReply> {
        respond(sessions::revoke(&self.0, &request.get_ref().target).await)
    }
}

/// Returns the address of the caller.
pub(super) fn source_of<T>(request: &Request<T>) -> IpAddr {
    let caller = request.extensions().get::<Caller>();
    caller.map_or(Ipv4Addr::UNSPECIFIED.into(), |caller| caller.remote.ip().to_canonical())
}
