//! The `gantry.api.v1.Ci` service.

use std::sync::Arc;

use gantry_proto::api;
use gantry_proto::api::ci_server::Ci;
use tonic::Request;

use super::sign_in::source_of;
use super::{RpcResult, respond};
use crate::context::Context;
use crate::operations::ci::{exchange, previews, rules};

/// The CI service of one server.
pub struct CiService(pub Arc<Context>);

#[tonic::async_trait]
impl Ci for CiService {
    async fn add_ci_rule(&self, request: Request<api::AddCiRuleRequest>) -> RpcResult<api::Empty> {
        respond(rules::add(&self.0, request.get_ref()).await)
    }

    async fn list_ci_rules(&self, _: Request<api::Empty>) -> RpcResult<api::ListCiRulesReply> {
        respond(rules::list(&self.0).await)
    }

    async fn remove_ci_rule(&self, request: Request<api::RemoveCiRuleRequest>) -> RpcResult<api::Empty> {
        respond(rules::remove(&self.0, &request.get_ref().name).await)
    }

    async fn exchange_ci_token(
        &self,
        request: Request<api::ExchangeCiTokenRequest>,
    ) -> RpcResult<api::ExchangeCiTokenReply> {
        respond(exchange::exchange(&self.0, request.get_ref(), source_of(&request)).await)
    }

    async fn open_preview(&self, request: Request<api::OpenPreviewRequest>) -> RpcResult<api::OpenPreviewReply> {
        respond(previews::open(&self.0, request.get_ref()).await)
    }

    async fn close_preview(&self, request: Request<api::ClosePreviewRequest>) -> RpcResult<api::Empty> {
        respond(previews::close(&self.0, &request.get_ref().namespace).await)
    }
}
