//! A fake server that only implements the protocol: it accepts nodes, records their messages, and sends what the test
//! specifies.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::StreamExt;
use gantry_env::{Env, System};
use gantry_model::assignment::{Assignment, AssignmentKey};
use gantry_model::object::Role;
use gantry_model::phase::Observed;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServerId};
use gantry_pki::{CertificateAuthority, Identity, Subject, Token, Validity};
use gantry_proto::api::enrollment_server::{Enrollment, EnrollmentServer};
use gantry_proto::api::{EnrollReply, EnrollRequest, RenewRequest};
use gantry_proto::internal::session_server::{Session, SessionServer};
use gantry_proto::internal::{
    AgentMessage, Assignments, AuthorizeFetchReply, AuthorizeFetchRequest, AuthorizeScrapeReply,
    AuthorizeScrapeRequest, CsiCredentials, GetCsiCredentialsRequest, Heartbeat, Holder, IssuePodTokenReply,
    IssuePodTokenRequest, ListPodsReply, LocateImageReply, LocateImageRequest, PingReply, PingRequest,
    PullAtStartReply, PullAtStartRequest, RecordImagesRequest, Renewed, ServerMessage, Status as StatusItem,
    SyncImageNamesReply, SyncImageNamesRequest, Welcome, agent_message, server_message,
};
use gantry_rpc::{Credentials, WithLimits};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// The lease that the server grants; long enough to survive a stall of a loaded machine.
pub(crate) const LEASE_MS: u64 = 4_000;

/// A test cluster's CA, which issues its servers' identities.
pub(crate) struct Cluster {
    ca: CertificateAuthority,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self {
            ca: CertificateAuthority::generate("test", &System).expect("a CA"),
        }
    }

    /// Issues an identity in the cluster.
    pub(crate) fn identity(&self, role: Role, id: &str) -> Identity {
        let subject = Subject {
            role,
            id: id.to_string(),
        };
        let validity = Validity::starting(System.now(), DurationMs::secs(3600));
        self.ca.issue(&subject, validity, &System).expect("an identity")
    }

    /// Returns a join token. `alpha` joins as node 1, and any other name as node 2.
    pub(crate) fn token(&self) -> String {
        Token::create(Role::Agent, self.ca.digest(), DurationMs::secs(3600), &System)
            .0
            .to_string()
    }

    /// Starts a server on a free port.
    pub(crate) async fn server(&self) -> Server {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let server = Server {
            address,
            state: Arc::default(),
            ca: Arc::new(CertificateAuthority::load(&self.ca.to_root()).expect("the same CA")),
            shutdown: CancellationToken::new(),
        };
        let identity = self.identity(Role::Server, &ServerId(1).to_string());
        let credentials = Credentials::new(identity).expect("usable");
        let mut routes = tonic::service::Routes::builder();
        routes.add_service(SessionServer::new(server.clone()).with_limits());
        routes.add_service(EnrollmentServer::new(server.clone()).with_limits());
        tokio::spawn(gantry_rpc::serve(
            listener,
            credentials,
            routes.routes(),
            server.shutdown.clone(),
        ));
        server
    }
}

/// A fake leader.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
    ca: Arc<CertificateAuthority>,
    shutdown: CancellationToken,
}

#[derive(Default)]
pub(crate) struct State {
    /// Number of sessions opened.
    pub(crate) sessions: u32,
    /// All messages from agents, each with its session number.
    pub(crate) received: Vec<(u32, agent_message::Message)>,
    /// The cluster version of new sessions. A server of 0.1.0 sends 0.
    pub(crate) cluster_version: u32,
    /// If set, sessions are declared to be relayed to this leader.
    pub(crate) relays_to: Option<String>,
    /// The agents returned as holders of any image.
    pub(crate) holders: Vec<Holder>,
    /// Whether image name reports are rejected.
    pub(crate) refuses_names: bool,
    /// The image names reported by nodes.
    pub(crate) names: BTreeSet<String>,
    /// Whether to ignore heartbeats that request a response.
    pub(crate) is_silent: bool,
    /// The initial assignments of a new session.
    pub(crate) first: Vec<Assignment>,
    outgoing: Option<mpsc::Sender<Result<ServerMessage, Status>>>,
    number: u64,
}

impl State {
    /// Repeats the welcome in the open session, with these addresses.
    pub(crate) fn send_servers(&self, servers: Vec<String>) {
        let welcome = Welcome {
            servers,
            ..Welcome::default()
        };
        let message = Some(server_message::Message::Welcome(welcome));
        let outgoing = self.outgoing.as_ref().expect("a session is open");
        let sent = outgoing.try_send(Ok(ServerMessage { message }));
        sent.expect("the channel has capacity");
    }

    fn renew(&self, heartbeat: &Heartbeat) {
        let renewed = Renewed {
            acked_ms: heartbeat.sent_ms,
        };
        let response = ServerMessage {
            message: Some(server_message::Message::Renewed(renewed)),
        };
        if let Some(outgoing) = self.outgoing.as_ref().filter(|_| heartbeat.renew && !self.is_silent) {
            // The agent may have disconnected.
            let _ = outgoing.try_send(Ok(response));
        }
    }

    fn check_accepts_names(&self) -> Result<(), Status> {
        match self.refuses_names {
            true => Err(Status::failed_precondition("image names are rejected")),
            false => Ok(()),
        }
    }
}

impl Server {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Closes the open session.
    pub(crate) fn disconnect(&self) {
        self.state().outgoing = None;
    }

    /// Sends a delta, skipping `missed` set numbers.
    pub(crate) fn send(&self, put: Vec<Assignment>, remove: Vec<AssignmentKey>, missed: u64) {
        let mut state = self.state();
        let applies_to = state.number + missed;
        state.number = applies_to + 1;
        let message = assignments(applies_to, state.number, &put, &remove);
        let outgoing = state.outgoing.as_ref().expect("an open session");
        outgoing.try_send(Ok(message)).expect("the agent reads");
    }

    /// Sends a full set.
    pub(crate) fn send_full(&self, put: Vec<Assignment>) {
        let mut state = self.state();
        state.number += 1;
        let message = assignments(0, state.number, &put, &[]);
        let outgoing = state.outgoing.as_ref().expect("an open session");
        outgoing.try_send(Ok(message)).expect("the agent reads");
    }

    /// Returns whether the last set was acknowledged.
    pub(crate) fn is_acknowledged(&self) -> bool {
        let state = self.state();
        let session = state.sessions;
        let number = state.number;
        state.received.iter().any(|(of, message)| {
            matches!(message, agent_message::Message::Applied(applied)
                if *of == session && applied.set == number && !applied.resync)
        })
    }

    /// Returns the statuses of all messages, in order.
    pub(crate) fn statuses(&self) -> Vec<StatusItem> {
        let state = self.state();
        let statuses = state.received.iter().filter_map(|(_, message)| match message {
            agent_message::Message::Statuses(statuses) => Some(statuses.items.clone()),
            _ => None,
        });
        statuses.flatten().collect()
    }

    /// Returns the last reported status of a replica.
    pub(crate) fn observed(&self, replica: ReplicaId) -> Option<Observed> {
        let statuses = self.statuses();
        let last = statuses.iter().rev().find(|status| status.replica == replica.0)?;
        last.decode_observed().expect("an observation")
    }

    /// Returns whether the replica was reported as removed.
    pub(crate) fn is_removed(&self, replica: ReplicaId) -> bool {
        self.statuses()
            .iter()
            .any(|status| status.replica == replica.0 && status.removed)
    }
}

fn assignments(applies_to: u64, results_in: u64, put: &[Assignment], remove: &[AssignmentKey]) -> ServerMessage {
    let mut assignments = Assignments {
        applies_to,
        results_in,
        removed: gantry_proto::Convert::to_proto(&remove.to_vec()),
        ..Assignments::default()
    };
    put.iter().for_each(|item| assignments.put(item, 0));
    ServerMessage {
        message: Some(server_message::Message::Assignments(assignments)),
    }
}

#[tonic::async_trait]
impl Session for Server {
    type OpenStream = ReceiverStream<Result<ServerMessage, Status>>;

    async fn open(&self, request: Request<Streaming<AgentMessage>>) -> Result<Response<Self::OpenStream>, Status> {
        gantry_rpc::require(&request, &[Role::Agent])?;
        let (sender, stream) = mpsc::channel(256);
        let relays_to = self.state().relays_to.clone();
        let cluster_version = self.state().cluster_version;
        let welcome = Welcome {
            cluster_version,
            session: "0000000000000".into(),
            heartbeat_ms: 50,
            lease_ms: LEASE_MS,
            is_relayed: relays_to.is_some(),
            leader: relays_to.unwrap_or_default(),
            ..Welcome::default()
        };
        let welcome = ServerMessage {
            message: Some(server_message::Message::Welcome(welcome)),
        };
        sender.try_send(Ok(welcome)).expect("the channel is empty");
        let session = {
            let mut state = self.state();
            state.sessions += 1;
            state.number = 1;
            let complete = assignments(0, 1, &state.first, &[]);
            sender.try_send(Ok(complete)).expect("the channel has capacity");
            state.outgoing = Some(sender);
            state.sessions
        };
        let own = self.clone();
        let mut messages = request.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(message)) = messages.next().await {
                let mut state = own.state();
                if let Some(agent_message::Message::Heartbeat(heartbeat)) = &message.message {
                    state.renew(heartbeat);
                }
                state.received.extend(message.message.map(|message| (session, message)));
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        Ok(Response::new(PingReply {}))
    }

    /// Behaves as if a user set a cluster tag for every name of the node.
    async fn record_images(
        &self,
        request: Request<RecordImagesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        let images = request.into_inner().images;
        let mut state = self.state();
        state.check_accepts_names()?;
        let recorded: Vec<String> = images.into_iter().flat_map(|image| image.references).collect();
        state.names.extend(recorded.iter().cloned());
        let removed = Vec::new();
        Ok(Response::new(SyncImageNamesReply {
            recorded,
            removed,
            recovered_at_ms: 0,
        }))
    }

    async fn sync_image_names(
        &self,
        request: Request<SyncImageNamesRequest>,
    ) -> Result<Response<SyncImageNamesReply>, Status> {
        let SyncImageNamesRequest { known, created } = request.into_inner();
        let mut state = self.state();
        state.check_accepts_names()?;
        let removed: Vec<String> = known.into_iter().filter(|name| !state.names.contains(name)).collect();
        let recorded: Vec<String> = created.into_iter().map(|named| named.reference).collect();
        state.names.extend(recorded.iter().cloned());
        Ok(Response::new(SyncImageNamesReply {
            recorded,
            removed,
            recovered_at_ms: 0,
        }))
    }

    async fn authorize_scrape(
        &self,
        _: Request<AuthorizeScrapeRequest>,
    ) -> Result<Response<AuthorizeScrapeReply>, Status> {
        Ok(Response::new(AuthorizeScrapeReply::default()))
    }

    async fn admit_image(
        &self,
        _: Request<gantry_proto::internal::AdmitImageRequest>,
    ) -> Result<Response<gantry_proto::internal::AdmitImageReply>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn record_build(
        &self,
        _: Request<gantry_proto::internal::RecordBuildRequest>,
    ) -> Result<Response<gantry_proto::api::Empty>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn admit_build(
        &self,
        _: Request<gantry_proto::internal::AdmitBuildRequest>,
    ) -> Result<Response<gantry_proto::internal::BuildLimits>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn list_pods(&self, _: Request<gantry_proto::api::Empty>) -> Result<Response<ListPodsReply>, Status> {
        Err(Status::unimplemented("this server renders no pods"))
    }

    async fn get_revisions(
        &self,
        _: Request<gantry_proto::internal::RevisionsRequest>,
    ) -> Result<Response<gantry_proto::internal::RevisionsReply>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn list_attachable_networks(
        &self,
        _: Request<gantry_proto::api::Empty>,
    ) -> Result<Response<gantry_proto::api::ListNetworksReply>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn issue_pod_token(&self, _: Request<IssuePodTokenRequest>) -> Result<Response<IssuePodTokenReply>, Status> {
        Err(Status::unimplemented("this server knows no service accounts"))
    }

    async fn get_csi_credentials(
        &self,
        _: Request<GetCsiCredentialsRequest>,
    ) -> Result<Response<CsiCredentials>, Status> {
        Err(Status::unimplemented("this server knows no volumes"))
    }

    async fn pull_at_start(&self, _: Request<PullAtStartRequest>) -> Result<Response<PullAtStartReply>, Status> {
        Err(Status::unimplemented("this server asks no registry"))
    }

    async fn locate_image(&self, request: Request<LocateImageRequest>) -> Result<Response<LocateImageReply>, Status> {
        let holders = self.state().holders.clone();
        let digest = request.into_inner().digest;
        Ok(Response::new(LocateImageReply {
            grant: digest.clone(),
            digest,
            holders,
            is_cluster_registry: false,
        }))
    }

    /// A grant of this server is the digest that it covers.
    async fn authorize_fetch(
        &self,
        request: Request<AuthorizeFetchRequest>,
    ) -> Result<Response<AuthorizeFetchReply>, Status> {
        let digests = vec![request.into_inner().grant];
        Ok(Response::new(AuthorizeFetchReply { digests }))
    }
}

#[tonic::async_trait]
impl Enrollment for Server {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        let request = request.get_ref();
        let id = if request.name == "alpha" { NodeId(1) } else { NodeId(2) };
        Ok(Response::new(self.certify(&request.csr_der, id)))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<EnrollReply>, Status> {
        let peer = gantry_rpc::require(&request, &[Role::Agent])?;
        let id = peer.id.parse().expect("issued by this server");
        Ok(Response::new(self.certify(&request.get_ref().csr_der, id)))
    }
}

impl Server {
    fn certify(&self, csr_der: &[u8], id: NodeId) -> EnrollReply {
        let subject = Subject {
            role: Role::Agent,
            id: id.to_string(),
        };
        let validity = Validity::starting(System.now(), DurationMs::secs(3600));
        let certificate_pem = self
            .ca
            .sign(csr_der, &subject, validity, &System)
            .expect("a valid request");
        EnrollReply {
            id: subject.id,
            role: gantry_proto::api::MemberRole::Agent.into(),
            certificate_pem,
            ca_pem: self.ca.certificate_pem().to_string(),
            servers: vec![self.address.to_string()],
            cluster_name: "test".into(),
            key_policy: None,
        }
    }
}
