//! Admits the requests of the Kubernetes and Docker APIs, with the same steps as gRPC calls.

use std::sync::Arc;

use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_auth::{Attributes, Authorizer, Principal};
use gantry_kube_translate::accounts::Creator;
use gantry_model::object::Role;
use gantry_model::{ApiError, Timestamp};
use gantry_pki::AccessSecret;
use gantry_rpc::Caller;
use gantry_rpc::status::to_error;
use gantry_state::State;
use hyper::{HeaderMap, StatusCode};
use tonic::{Code, Status};

use super::grant::OpenCall;
use super::identity::Credential;
use super::requests::Requirement;
use super::table::Audit;
use super::{Admitted, Auditor, Layer, denied};
use crate::context::current_call::Call;

/// Why a request was not admitted.
#[derive(Debug)]
pub enum Refusal {
    /// The credential is missing or invalid.
    Unauthenticated(ApiError),
    /// The named user lacks the permission.
    Forbidden(String, Box<Attributes>),
    /// Another denial, or no decision was possible.
    Other(ApiError),
}

/// An authorized request. Dropping it submits its audit record.
pub struct HttpCall {
    /// The call that its handler must run as.
    pub call: Arc<Call>,
    open: OpenCall,
    auditor: Auditor,
}

impl Layer {
    /// Authenticates and authorizes a request. `method` describes it in the audit log.
    pub async fn admit(
        &self,
        (caller, headers): (&Caller, &HeaderMap),
        method: &str,
        requirement: Requirement,
        audit: Audit,
    ) -> Result<HttpCall, Refusal> {
        let mut auditor = Auditor::new(&self.context, caller, method);
        auditor.audit = audit;
        auditor.describe(&requirement);
        let mut principal = None;
        let admitting = async {
            let (credential, identity) = self.identify(caller, headers, &mut auditor).await?;
            if identity.role == Some(Role::Agent) {
                return Err(denied(
                    &identity,
                    "agents cannot use the Kubernetes API or the Docker API",
                ));
            }
            principal = Some(identity.principal);
            let (identity, grant) = self.authorize(&credential, &requirement, audit).await?;
            let admitted = Admitted {
                credential,
                identity,
                requirement: requirement.clone(),
                grant,
                share: caller.share.clone(),
            };
            self.begin(admitted, &mut auditor).await
        };
        let admitted = admitting.await;
        match admitted {
            Ok((call, open)) => Ok(HttpCall { call, open, auditor }),
            Err(status) => {
                auditor.finish(status.code());
                Err(self.refusal(&status, principal.as_ref(), &requirement))
            }
        }
    }

    fn refusal(&self, status: &Status, principal: Option<&Principal>, requirement: &Requirement) -> Refusal {
        let state = self.context.raft.state();
        let authorizer = Authorizer::new(state.rbac());
        let mut checks = principal
            .into_iter()
            .flat_map(|principal| requirement.checks(principal));
        let missing = checks.find(|(principal, permission)| !authorizer.allows(principal, permission));
        match (status.code(), missing) {
            (Code::Unauthenticated, _) => Refusal::Unauthenticated(to_error(status, "request")),
            (Code::PermissionDenied, Some((principal, permission))) => {
                Refusal::Forbidden(principal.name.clone(), Box::new(permission.clone()))
            }
            _ => Refusal::Other(to_error(status, "request")),
        }
    }
}

impl HttpCall {
    /// Returns the caller's credential, with which the tokens that it requests end; `None` if it may request none.
    pub fn creator(&self) -> Option<Creator> {
        self.open.admission.credential.creator()
    }

    /// Returns a future that completes when the caller loses access or the server stops. A handler that stays open must end then.
    pub fn until_denied(&self) -> BoxFuture<'static, ApiError> {
        let denied = self.open.clone().until_denied();
        denied.map(|status| to_error(&status, "request")).boxed()
    }

    /// Takes the audited outcome from the status of the response, and returns the equivalent gRPC code.
    pub fn finish(mut self, response: &mut Response) -> Code {
        let code = code_of(response.status());
        self.auditor.mark_repeatable(response);
        self.auditor.finish(code);
        code
    }
}

fn code_of(status: StatusCode) -> Code {
    match status.as_u16() {
        0..=399 => Code::Ok,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 => Code::Aborted,
        429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        500.. => Code::Internal,
        _ => Code::InvalidArgument,
    }
}

/// Returns the holder of a user's bearer token; `None` if the token is not valid.
pub fn token_holder(state: &State, token: &str, now: Timestamp) -> Option<Principal> {
    let credential = Credential::Bearer(AccessSecret::parse(token)?);
    Some(credential.authenticate(state, now).ok()?.principal)
}
