//! An authorized request for objects of a known type.

use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use bytes::Bytes;
use gantry_auth::Authorizer;
use gantry_kube_objects::{ResourceType, Status};
use gantry_kube_translate::{Object, ObjectKey, verbs};
use gantry_model::panic::contain;
use gantry_rpc::limiter::Reservation;
use gantry_state::State;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::header::HeaderName;
use serde_json::Value;

use super::catalog::Served;
use super::permissions::{forbidden, permission};
use super::response::cluster_error;
use super::route::{Query, Target};
use crate::context::current_call::Call;
use crate::context::{Context, Cost};

/// A write has about this many copies of its object: the body, the old and the new one.
const COPIES: usize = 3;

/// A request without its body.
pub struct Request {
    pub context: Arc<Context>,
    pub call: Arc<Call>,
    pub served: Arc<Served>,
    pub target: Target,
    pub query: Query,
    pub headers: HeaderMap,
    /// The warnings for the response, which an error also gets.
    pub warnings: Mutex<Vec<String>>,
    /// Covers the largest object that the request has decoded.
    pub memory: Mutex<Reservation>,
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

    /// Counts an object that the request keeps while it waits, or fails with 429.
    pub fn hold(&self, object: &Value) -> Result<(), Status> {
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        memory.grow_to(COPIES * memory_bytes(object)).map_err(cluster_error)
    }

    /// Returns a state that includes every acknowledged write.
    pub async fn linearizable(&self) -> Result<State, Status> {
        self.context.raft.linearizable().await.map_err(cluster_error)
    }

    /// Returns an object of the requested type in its storage version, or 404.
    pub fn find(&self, state: &State, key: &ObjectKey) -> Result<Object, Status> {
        let found = verbs::get(state, self.resource(), key);
        found.ok_or_else(|| Status::not_found(self.resource(), &key.name))
    }

    /// Returns a stored object as the client sees it.
    pub async fn present(&self, object: Object) -> Result<Value, Status> {
        self.served.read(&self.context, object).await
    }

    /// Checks that the caller may also use another verb on the named object.
    pub fn require(&self, state: &State, verb: &str) -> Result<(), Status> {
        let target = &self.target;
        let principal = &self.call.principal;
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

/// Reads a body. The limiter bounds its size and time, and reports those errors itself.
pub async fn read_body(body: Body) -> Result<Bytes, Status> {
    match body.collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) => Err(Status::bad_request(format!("failed to read the request body: {error}"))),
    }
}

/// Estimates the memory of a decoded value.
pub fn memory_bytes(value: &Value) -> usize {
    let content: usize = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(memory_bytes).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| name.len() + memory_bytes(field))
            .sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    size_of::<Value>() + content
}

/// Returns the cost of processing a body. Up to 64 KiB take a few milliseconds, unless they are crafted not to.
pub fn cost_of(body: &[u8]) -> Cost {
    if body.len() > 64 << 10 {
        Cost::High
    } else {
        Cost::of_caller()
    }
}
