//! The gRPC API as one caller, and the containers that this caller sees.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use gantry_model::{Name, ReplicaId};
use gantry_proto::api::engine_client::EngineClient;
use gantry_rpc::REPLY_BYTES_MAX;
use tokio::sync::Mutex;

use crate::budget::Budget;
use crate::workloads::Recent;

/// What a client sees as its containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// The standalone containers of one node.
    Node,
    /// The replicas of a namespace, on all nodes.
    Namespace(Name),
}

/// What requests are translated for. Clones share the channel.
#[derive(Clone)]
pub struct Backend {
    pub(crate) scope: Scope,
    pub(crate) channel: Channel,
    /// Equal for all connections of one caller to one node, and different for any other in this process.
    pub(crate) caller: Arc<str>,
    /// Where build contexts are kept in unnamed files. Without it, there are no builds.
    pub(crate) spool_dir: Option<Arc<Path>>,
    /// Completes when the caller loses access; `None` if it cannot.
    pub(crate) denied: Option<Shared<BoxFuture<'static, ()>>>,
    /// The replica whose socket this is.
    pub(crate) replica: Option<ReplicaId>,
    /// Unused in the scope of a node.
    pub(crate) recent: Arc<Mutex<Recent>>,
    /// Unused in the scope of a node.
    pub(crate) budget: Arc<Budget>,
}

/// The transport of gRPC clients, in this process or to a server.
#[derive(Clone)]
pub(crate) struct Channel(Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>);

impl Backend {
    /// Creates a backend that makes gRPC calls through `call`. That function adds the caller's credential and selects the node, and
    /// reports a transport error as a response with a gRPC status.
    pub fn new(scope: Scope, call: impl Fn(Request) -> BoxFuture<'static, Response> + Send + Sync + 'static) -> Self {
        Self {
            scope,
            channel: Channel(Arc::new(call)),
            caller: Arc::default(),
            spool_dir: None,
            denied: None,
            replica: None,
            recent: Arc::default(),
            budget: Arc::default(),
        }
    }

    /// Makes it the socket of a replica, which shares its memory and time with the first of `others` that has the same scope.
    #[must_use]
    pub fn of_replica<'a>(mut self, replica: ReplicaId, mut others: impl Iterator<Item = &'a Self>) -> Self {
        self.replica = Some(replica);
        if let Some(other) = others.find(|other| other.scope == self.scope) {
            self.budget = other.budget.clone();
        }
        self
    }

    /// Allows builds. `caller` identifies the caller and the node, because a build spans several connections.
    #[must_use]
    pub fn with_builds(self, caller: &str, spool_dir: &Path) -> Self {
        Self {
            caller: caller.into(),
            spool_dir: Some(spool_dir.into()),
            ..self
        }
    }

    /// Closes the connections of builds when `denied` completes.
    #[must_use]
    pub fn until(self, denied: BoxFuture<'static, ()>) -> Self {
        let denied = Some(denied.shared());
        Self { denied, ..self }
    }

    /// Returns a client of the node's engine.
    pub(crate) fn engine(&self) -> EngineClient<Channel> {
        EngineClient::new(self.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX)
    }
}

impl tower::Service<Request<tonic::body::Body>> for Channel {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        (self.0)(request.map(Body::new)).map(Ok).boxed()
    }
}
