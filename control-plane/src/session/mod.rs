//! `gantry.internal.v1.Session` and `Relay`: the stream between an agent and the leader, directly or through a follower.
//!
//! The two `Open` methods bypass tonic (see `stream`), which handles all other calls.

mod csi_credentials;
pub(crate) mod hello;
mod image_disputes;
mod networks;
mod open;
mod origin;
mod pod_list;
mod pod_token;
mod pull_at_start;
mod registration;
mod relay;
pub(crate) mod report;
mod stream;
mod task;
mod udp_heartbeat;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use futures::future::BoxFuture;
use gantry_model::{ApiError, NodeId};
use gantry_proto::api::{Empty, ListNetworksReply};
use gantry_proto::internal::session_server::{Session, SessionServer};
use gantry_proto::internal::{
    AdmitBuildRequest, AdmitImageReply, AdmitImageRequest, AgentMessage, AuthorizeFetchReply, AuthorizeFetchRequest,
    AuthorizeScrapeReply, AuthorizeScrapeRequest, BuildLimits, CsiCredentials, GetCsiCredentialsRequest,
    IssuePodTokenReply, IssuePodTokenRequest, ListPodsReply, LocateImageReply, LocateImageRequest, PingReply,
    PingRequest, PullAtStartReply, PullAtStartRequest, RecordBuildRequest, RecordImagesRequest, RevisionsReply,
    RevisionsRequest, ServerMessage, SyncImageNamesReply, SyncImageNamesRequest, relay_server, session_server,
};
use gantry_rpc::status::from_error;
use gantry_rpc::{Caller, WithLimits};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use crate::access::authorize_agent_scrape;
use crate::agents::node_images;
use crate::context::Context;
use crate::context::term::{ReportKind, ReportLimiter};
use crate::registry::{authorize_fetch, locate_image};
use crate::signatures;
use open::SessionOpener;
use relay::{NODE_HEADER, Origin, Relay};
pub use udp_heartbeat::{UdpHeartbeats, listen};

const SESSION_OPEN: &str = "/gantry.internal.v1.Session/Open";

/// The service that agents call.
#[derive(Clone)]
pub struct SessionService(Arc<SessionOpener>);

impl SessionService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>, udp_heartbeats: Arc<UdpHeartbeats>) -> Self {
        Self(Arc::new(SessionOpener {
            context,
            udp_heartbeats,
            relay: Relay::default(),
            report_limiter: ReportLimiter::default(),
            pulls: pull_at_start::Pulls::new(),
        }))
    }

    async fn open_session(self, request: Request<Body>) -> Result<http::Response<Body>, Status> {
        let caller = request.extensions().get::<Caller>();
        let source = caller.map(|caller| caller.remote.ip().to_canonical());
        let origin = Origin {
            node: agent_id(&request)?,
            source: source.ok_or_else(|| Status::internal("the request has no source address"))?,
            is_relayed: false,
        };
        self.0.open(origin, request.into_inner()).await
    }
}

impl NamedService for SessionService {
    const NAME: &'static str = session_server::SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for SessionService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        if request.uri().path() != SESSION_OPEN {
            return SessionServer::new(service).with_limits().call(request);
        }
        Box::pin(async move {
            let opened = service.open_session(Request::from_http(request)).await;
            Ok(opened.unwrap_or_else(Status::into_http))
        })
    }
}

/// The service that followers call. The access layer admits only servers, and only to `Open`.
#[derive(Clone)]
pub struct RelayService(Arc<SessionOpener>);

impl RelayService {
    /// Creates the service.
    #[must_use]
    pub fn new(sessions: SessionService) -> Self {
        Self(sessions.0)
    }

    async fn open_session(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let (mut parts, body) = request.into_parts();
        let (Some(origin), Some(node)) = (Origin::relayed(&parts.headers), parts.headers.remove(NODE_HEADER)) else {
            return Err(Status::invalid_argument(
                "a relayed session must name its node and source address",
            ));
        };
        let opened = self.0.open(origin, body).await;
        let mut response = opened.unwrap_or_else(Status::into_http);
        response.headers_mut().insert(NODE_HEADER, node);
        Ok(response)
    }
}

impl NamedService for RelayService {
    const NAME: &'static str = relay_server::SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for RelayService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { Ok(service.open_session(request).await.unwrap_or_else(Status::into_http)) })
    }
}

fn agent_id<T>(request: &Request<T>) -> Result<NodeId, Status> {
    let caller = request.extensions().get::<Caller>();
    let peer = caller.and_then(|caller| caller.peer.as_ref());
    let peer = peer.ok_or_else(gantry_rpc::status::no_certificate)?;
    gantry_proto::parse_id("node", &peer.id).map_err(|error| from_error(&error))
}

/// Returns the limits of a namespace's build on a node, if it may run there.
async fn admit_build(context: &Context, node: NodeId, namespace: &str) -> Result<BuildLimits, ApiError> {
    let namespace = gantry_proto::parse_id("namespace", namespace)?;
    let state = context.raft.linearizable().await?;
    let removed = || ApiError::not_found(format!("node {node}"), "is not in the cluster");
    let limits = gantry_leader::builds::admit(&state, &namespace, state.node(node).ok_or_else(removed)?)?;
    Ok(gantry_proto::Convert::to_proto(&limits))
}

#[tonic::async_trait]
impl Session for SessionService {
    type OpenStream = futures::stream::Empty<Result<ServerMessage, Status>>;

    /// See [`SessionService::open_session`].
    async fn open(&self, _: Request<Streaming<AgentMessage>>) -> Result<Response<Self::OpenStream>, Status> {
        Err(Status::internal("Session.Open bypasses the generated service"))
    }

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        Ok(Response::new(PingReply {}))
    }

    async fn record_images(
        &self,
        request: Request<RecordImagesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        let node = agent_id(&request)?;
        let images = &request.get_ref().images;
        let bytes = report::size(request.get_ref(), images.len());
        let now = self.0.context.env.monotonic();
        let counted = self.0.report_limiter.admit(node, ReportKind::Images, bytes, now);
        counted.map_err(|error| from_error(&error))?;
        let recorded = node_images::images(&self.0.context, node, images).await;
        recorded.map_err(|error| from_error(&error))?;
        let names = SyncImageNamesRequest {
            known: Vec::new(),
            created: node_images::names(images),
        };
        Ok(Response::new(node_images::sync_names(
            &self.0.context.raft.state(),
            &names,
        )))
    }

    async fn sync_image_names(
        &self,
        request: Request<SyncImageNamesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        agent_id(&request)?;
        let state = self.0.context.raft.linearizable().await;
        let state = state.map_err(|error| from_error(&error.into()))?;
        Ok(Response::new(node_images::sync_names(&state, request.get_ref())))
    }

    async fn authorize_scrape(
        &self,
        request: Request<AuthorizeScrapeRequest>,
    ) -> Result<Response<AuthorizeScrapeReply>, Status> {
        let node = agent_id(&request)?;
        let agent = request.extensions().get::<Caller>().map(|caller| caller.remote);
        let agent = agent.ok_or_else(|| Status::internal("the request has no source address"))?;
        let reply = authorize_agent_scrape(&self.0.context, request.get_ref(), node, agent);
        Ok(Response::new(reply))
    }

    async fn list_pods(&self, request: Request<Empty>) -> Result<Response<ListPodsReply>, Status> {
        let reply = pod_list::of_node(&self.0.context, agent_id(&request)?).await;
        reply.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn get_revisions(&self, request: Request<RevisionsRequest>) -> Result<Response<RevisionsReply>, Status> {
        /// As `session.proto` states it.
        const REPLICAS_MAX: usize = 4096;
        agent_id(&request)?;
        let state = self.0.context.raft.state();
        let revision = |id: &u64| {
            state
                .replica(gantry_model::ReplicaId(*id))
                .map_or(0, |replica| replica.revision)
        };
        let revisions = request
            .get_ref()
            .replicas
            .iter()
            .take(REPLICAS_MAX)
            .map(revision)
            .collect();
        Ok(Response::new(RevisionsReply { revisions }))
    }

    async fn list_attachable_networks(&self, request: Request<Empty>) -> Result<Response<ListNetworksReply>, Status> {
        agent_id(&request)?;
        Ok(Response::new(networks::attachable(&self.0.context.raft.state())))
    }

    async fn issue_pod_token(
        &self,
        request: Request<IssuePodTokenRequest>,
    ) -> Result<Response<IssuePodTokenReply>, Status> {
        let node = agent_id(&request)?;
        let issued = pod_token::issue(&self.0.context, node, request.into_inner()).await;
        issued.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn get_csi_credentials(
        &self,
        request: Request<GetCsiCredentialsRequest>,
    ) -> Result<Response<CsiCredentials>, Status> {
        let node = agent_id(&request)?;
        let credentials = csi_credentials::get(&self.0.context, node, request.get_ref()).await;
        credentials.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn pull_at_start(&self, request: Request<PullAtStartRequest>) -> Result<Response<PullAtStartReply>, Status> {
        let node = agent_id(&request)?;
        let reply = self.0.pulls.serve(&self.0.context, node, request.get_ref()).await;
        Ok(Response::new(reply))
    }

    async fn admit_build(&self, request: Request<AdmitBuildRequest>) -> Result<Response<BuildLimits>, Status> {
        let node = agent_id(&request)?;
        let limits = admit_build(&self.0.context, node, &request.get_ref().namespace).await;
        limits.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn admit_image(&self, request: Request<AdmitImageRequest>) -> Result<Response<AdmitImageReply>, Status> {
        let node = agent_id(&request)?;
        let context = &self.0.context;
        let admitted = signatures::nodes::admit(context, node, request.get_ref()).await;
        let warnings = admitted.map_err(|error| from_error(&error))?;
        let bytes = report::size(request.get_ref(), warnings.len());
        let now = context.env.monotonic();
        if !warnings.is_empty()
            && self
                .0
                .report_limiter
                .admit(node, ReportKind::Images, bytes, now)
                .is_ok()
        {
            signatures::nodes::record_warnings(context, node, &warnings).await;
        }
        Ok(Response::new(AdmitImageReply { warnings }))
    }

    async fn record_build(&self, request: Request<RecordBuildRequest>) -> Result<Response<Empty>, Status> {
        let node = agent_id(&request)?;
        let recorded = signatures::nodes::record_build(&self.0.context, node, request.get_ref()).await;
        recorded
            .map(|()| Response::new(Empty {}))
            .map_err(|error| from_error(&error))
    }

    async fn locate_image(&self, request: Request<LocateImageRequest>) -> Result<Response<LocateImageReply>, Status> {
        let node = agent_id(&request)?;
        let located = locate_image(&self.0.context, node, request.get_ref()).await;
        located.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn authorize_fetch(
        &self,
        request: Request<AuthorizeFetchRequest>,
    ) -> Result<Response<AuthorizeFetchReply>, Status> {
        agent_id(&request)?;
        Ok(Response::new(authorize_fetch(&self.0.context, request.get_ref())))
    }
}
