//! An authorized request for objects of a known type.

use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use bytes::Bytes;
use gantry_auth::Authorizer;
use gantry_kube_objects::{ResourceType, Status};
use gantry_kube_translate::{Object, ObjectKey, operations};
use gantry_model::panic::contain;
use gantry_rpc::CALL_TIMEOUT;
use gantry_state::State;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::HeaderMap;
use hyper::header::HeaderName;

use super::catalog::Served;
use super::permissions::{forbidden, permission};
use super::response::cluster_error;
use super::route::{Query, Target};
use super::webhooks::Webhooks;
use crate::call::Call;
use crate::context::{Context, Cost};

/// Maximum size of a request body, as in kube-apiserver.
const BODY_BYTES_MAX: usize = 3 << 20;

/// A request without its body.
pub struct Request {
    pub context: Arc<Context>,
    pub call: Arc<Call>,
    pub webhooks: Arc<Webhooks>,
    pub served: Arc<Served>,
    pub target: Target,
    pub query: Query,
    pub headers: HeaderMap,
    /// The warnings for the response, which an error also gets.
    pub warnings: Mutex<Vec<String>>,
}

impl Request {
    /// Returns the type, in the requested version.
    pub fn resource(&self) -> &ResourceType {
        &self.served.resource
    }

    /// Returns a header, or an empty string.
    pub fn header(&self, name: HeaderName) -> &str {
        let value = self.headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default()
    }

    /// Adds warnings to the response.
    pub fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        self.warnings
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend(warnings);
    }

    /// Removes and returns the warnings.
    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a state that includes every acknowledged write.
    pub async fn linearizable(&self) -> Result<State, Status> {
        self.context.raft.linearizable().await.map_err(cluster_error)
    }

    /// Returns an object of the requested type in its storage version, or 404.
    pub fn find(&self, state: &State, key: &ObjectKey) -> Result<Object, Status> {
        let found = operations::get(state, self.resource(), key);
        found.ok_or_else(|| Status::not_found(self.resource(), &key.name))
    }

    /// Checks that the caller may also use another verb on the named object.
    pub fn require(&self, state: &State, verb: &str) -> Result<(), Status> {
        let (target, principal) = (&self.target, &self.call.principal);
        let needed = permission(verb, &target.group, &target.plural, &target.namespace, &target.name);
        let is_allowed = Authorizer::new(state.rbac()).allows(principal, &needed);
        is_allowed
            .then_some(())
            .ok_or_else(|| forbidden(&principal.name, &needed))
    }

    /// Runs a computation, off the async workers unless it is known to be short.
    pub async fn compute<T>(&self, cost: Cost, work: impl FnOnce() -> Result<T, Status>) -> Result<T, Status> {
        let result = self.context.isolation.run(cost, || Ok(contain(work))).await;
        result.map_err(cluster_error)?.map_err(Status::internal)?
    }
}

/// Reads a body within the limits on its size and duration.
pub async fn read_body(body: Body) -> Result<Bytes, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("Request entity too large: limit is {BODY_BYTES_MAX}");
            Err(Status::new(413, "RequestEntityTooLarge", message))
        }
        Ok(Err(error)) => Err(Status::bad_request(format!("failed to read the request body: {error}"))),
        Err(_) => Err(Status::new(504, "Timeout", "timed out waiting for the request body")),
    }
}

/// Returns the cost of processing a body. Up to 64 KiB take a few milliseconds, unless they are crafted not to.
pub fn cost_of(body: &[u8]) -> Cost {
    if body.len() > 64 << 10 {
        Cost::High
    } else {
        Cost::of_caller()
    }
}
