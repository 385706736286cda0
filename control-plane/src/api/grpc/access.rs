//! The `gantry.api.v1.Access` service.

use std::sync::Arc;

use gantry_proto::api;
use gantry_proto::api::access_server::Access;
use tonic::Request;

use super::{RpcResult, respond};
use crate::context::Context;
use crate::operations::{access, bindings};

/// The access service of one server.
pub struct AccessService(pub Arc<Context>);

#[tonic::async_trait]
impl Access for AccessService {
    async fn create_token(&self, request: Request<api::CreateTokenRequest>) -> RpcResult<api::CreateTokenResponse> {
        respond(access::issue_token(&self.0, request.into_inner()).await)
    }

    async fn who_am_i(&self, _: Request<api::WhoAmIRequest>) -> RpcResult<api::WhoAmIResponse> {
        respond(access::describe_caller(&self.0).await)
    }

    async fn review_access(&self, request: Request<api::ReviewAccessRequest>) -> RpcResult<api::ReviewAccessResponse> {
        respond(access::review(&self.0, request.into_inner()).await)
    }

    async fn list_audit_records(
        &self,
        request: Request<api::ListAuditRecordsRequest>,
    ) -> RpcResult<api::ListAuditRecordsResponse> {
        respond(access::audit_page(&self.0, request.into_inner()).await)
    }

    async fn bind_role(&self, request: Request<api::BindRoleRequest>) -> RpcResult<api::BindRoleResponse> {
        respond(bindings::bind(&self.0, request.get_ref()).await)
    }

    async fn list_users(&self, request: Request<api::ListUsersRequest>) -> RpcResult<api::ListUsersResponse> {
        respond(access::user_page(&self.0, request.into_inner()).await)
    }
}
