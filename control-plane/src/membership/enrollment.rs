//! `gantry.api.v1.Enrollment`: issues certificates to callers with a join token or a valid certificate.
//!
//! **Invariant:** a certificate is returned only after a transaction has recorded it, so that it can be revoked. The exception is a
//! server's own; see [`EnrollmentService::certify_locally`].
//!
//! # Example
//!
//! An agent joins with a single-use token, a certificate signing request and a random retry secret. The server verifies the token on a
//! linearizable view, generates an id and signs the request. One transaction then verifies the token again, marks it as used by that id,
//! and stores the identity and the audit record.
//!
//! - The response is lost, and the agent asks again with the same retry secret: it gets a certificate for the same id.
//! - Another client presents the token: the transaction denies that, and the certificate that was signed is discarded.
//! - The agent returns after its certificate has expired, with a new token and a proof that it has the old key: it keeps its id,
//!   unless its node has been removed in the meantime.

use std::net::IpAddr;
use std::sync::Arc;

use gantry_auth::{Principal, resource, verb};
use gantry_env::FreshIds;
use gantry_leader::admission::resources::require_user;
use gantry_leader::admission::{Decision, unchanged};
use gantry_leader::is_valid_name;
use gantry_leader::tasks::machines::machine_of_token;
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::cluster_network::API_ADDRESS;
use gantry_model::event::EventKind;
use gantry_model::object::{ClusterRecord, IdentityRecord, Role, TokenRecord};
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, ErrorCode, NodeId, ObjectRef, Timestamp};
use gantry_pki::{CaDigest, CertificateAuthority, Peer, RetrySecret, Subject, Token, Validity};
use gantry_proto::Convert;
use gantry_proto::api::enrollment_server::Enrollment;
use gantry_proto::api::{EnrollReply, EnrollRequest, KeyPolicy, RenewRequest, SyncTrustReply};
use gantry_rpc::status::{from_error, revoked, token_command};
use gantry_rpc::task;
use gantry_rpc::{Caller, Remote, RetryPolicy, require};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};
use tonic::{Request, Response, Status};

use crate::context::Context;
use crate::membership::identities::audit_target;

/// The enrollment service of one server.
#[derive(Clone)]
pub struct EnrollmentService {
    context: Arc<Context>,
    /// The names and addresses by which clients reach this server.
    hosts: Vec<String>,
}

/// A request that presents a join token.
struct Join<'a> {
    /// The record of the call, without a name.
    audit: &'a AuditRecord,
    token: &'a Token,
    /// The name of a new identity.
    name: &'a str,
    /// The digest of the request's [`RetrySecret`].
    retry_sha256: Option<String>,
}

impl Join<'_> {
    /// Returns the identity that an earlier attempt of this join has enrolled with a single-use token.
    fn earlier_identity<'a>(&self, record: &'a TokenRecord) -> Option<&'a String> {
        let is_repeated = self.retry_sha256.is_some() && self.retry_sha256 == record.retry_sha256;
        record.used_by.as_ref().filter(|_| is_repeated)
    }

    /// Makes `transaction` use up a single-use token for the identity `id`, unless it is already used for that identity.
    fn use_token(
        &self,
        state: &State,
        record: &TokenRecord,
        id: &str,
        transaction: &mut Transaction,
    ) -> Result<(), ApiError> {
        transaction.require.push(unchanged(state, Key::Token(record.id)));
        let object = format!("token {}", record.id);
        // All tokens of a machine yield the same ID, so only the first caller may get a certificate for it.
        if let Some(machine) = machine_of_token(state, record.id)
            && self.earlier_identity(record).is_none()
            && (state.identity(id).is_some() || id != machine.id.to_string())
        {
            return Err(ApiError::denied(
                object,
                format!("is only for the first join of machine {}", machine.name),
            ));
        }
        let Some(used_by) = &record.used_by else {
            if record.single_use {
                let used = TokenRecord {
                    used_by: Some(id.to_string()),
                    retry_sha256: self.retry_sha256.clone(),
                    ..record.clone()
                };
                transaction.ops.push(Op::put(Object::Token(used)));
            }
            return Ok(());
        };
        if used_by == id {
            return Ok(());
        }
        // Two attempts have overlapped, and generated different ids. The next one finds the id of the first.
        if self.earlier_identity(record).is_some() {
            let reason = "was just used by an earlier attempt of this join";
            return Err(ApiError::unavailable(object, reason).hint("try again"));
        }
        let hint = format!(
            "create a new token with `{}`; if that identity is not yours, have it revoked",
            token_command(record.role)
        );
        Err(ApiError::denied(object, format!("was already used by identity {used_by}")).hint(hint))
    }
}

impl EnrollmentService {
    /// Creates the service.
    #[must_use]
    pub const fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            hosts: Vec::new(),
        }
    }

    /// Sets the names and addresses by which clients reach this server.
    #[must_use]
    pub fn with_hosts(self, hosts: Vec<String>) -> Self {
        Self { hosts, ..self }
    }

    /// Returns the addresses for the certificate of a caller that has connected from `source`. An agent gets that one, which Prometheus
    /// verifies on the kubelet's port. It gets none with which it could pose as the API, unless it is on the machine of a server.
    ///
    /// A proxy on that machine gives every caller its address, so `node` must be found listening there. A joining agent is not yet.
    async fn proven_hosts(&self, role: Role, source: &str, node: Option<NodeId>) -> Vec<String> {
        if role != Role::Agent {
            return Vec::new();
        }
        let is_proven = if self.is_server_host(source) {
            match node {
                Some(node) => self.listens_at(node, source).await,
                None => false,
            }
        } else {
            !self.may_denote_api(source)
        };
        if is_proven {
            vec![source.to_string()]
        } else {
            Vec::new()
        }
    }

    /// Returns whether a server of the cluster advertises an address on this host.
    fn is_server_host(&self, host: &str) -> bool {
        let members = self.context.raft.members();
        members.servers.iter().any(|server| host_of(&server.address) == host)
    }

    /// Returns whether clients could expect the API at this address. What is not an address is treated as if they could.
    fn may_denote_api(&self, source: &str) -> bool {
        let Ok(address) = source.parse::<IpAddr>() else {
            return true;
        };
        address.is_loopback() || address == API_ADDRESS || self.hosts.iter().any(|host| host == source)
    }

    /// Returns whether a node advertises an address on this host, and its agent answers there.
    async fn listens_at(&self, id: NodeId, host: &str) -> bool {
        let advertised = self
            .context
            .raft
            .shared_state()
            .node(id)
            .map(|node| node.address.clone());
        match advertised {
            Some(address) if host_of(&address) == host => {
                self.context.channels.probe(&address, Remote::Agent(id)).await.is_ok()
            }
            Some(_) | None => false,
        }
    }

    /// Issues a certificate for the role of a join token, to a new identity or to an agent that keeps its own.
    ///
    /// `audit` describes the call, and names the token once that is verified.
    async fn enroll(&self, request: &EnrollRequest, audit: &mut AuditRecord) -> Result<EnrollReply, ApiError> {
        let state = self.context.raft.linearizable().await?;
        let cluster = self.context.cluster(&state)?;
        let token: Token = request.token.parse()?;
        let record = self.verify(&state, &token)?;
        audit.user = format!("system:bootstrap:{}", record.role);
        audit.credential = token.id.to_string();
        let hosts = self.proven_hosts(record.role, &audit.source, None).await;
        let join = Join {
            audit,
            token: &token,
            name: &request.name,
            retry_sha256: RetrySecret::parse(&request.retry_secret).map(|secret| secret.sha256()),
        };
        if !request.previous_certificate_pem.is_empty() {
            let subject = returning_agent(cluster, record, request)?;
            // The revocation of a removed node expires with its certificate. A recovered state also lacks the nodes that joined later.
            if !is_registered_node(&state, &subject.id) && state.recovery().is_none() {
                return Err(revoked(subject.role, &subject.id));
            }
            let reply = self.sign(cluster, subject.clone(), &hosts, &request.csr_der)?;
            self.record(&subject, Some(&Join { name: "", ..join }), &reply).await?;
            tracing::info!(id = subject.id, token = %token.id, "replaced an agent's invalid certificate");
            return Ok(reply);
        }
        if !is_valid_name(&request.name) {
            let reason = "expected 1 to 253 bytes without spaces or control characters";
            return Err(ApiError::invalid("name", reason).hint("choose another one with --name"));
        }
        let machine_id = machine_of_token(&state, record.id).map(|machine| machine.id.to_string());
        let known_id = join.earlier_identity(record).cloned().or(machine_id);
        let subject = Subject {
            role: record.role,
            id: known_id.unwrap_or_else(|| self.generate_id(record.role)),
        };
        let mut reply = self.sign(cluster, subject.clone(), &hosts, &request.csr_der)?;
        // Only a server has files to encrypt, and no other role may learn the unlock key.
        if subject.role == Role::Server {
            let policy = cluster.key_policy();
            reply.key_policy = Some(KeyPolicy {
                generation: policy.generation,
                unlock_key: policy.unlock_key.map(|key| key.as_str().to_string()),
            });
        }
        self.record(&subject, Some(&join), &reply).await?;
        tracing::info!(role = %subject.role, id = subject.id, name = request.name, token = %token.id, "enrolled");
        Ok(reply)
    }

    /// Returns the record of a valid token.
    fn verify<'a>(&self, state: &'a State, token: &Token) -> Result<&'a TokenRecord, ApiError> {
        let Some(record) = state.token(token.id) else {
            let reason = "is unknown to this cluster or was revoked";
            return Err(ApiError::denied(format!("token {}", token.id), reason).hint(new_token_hint(token.role)));
        };
        match token.verify(record, self.context.env.now()) {
            Ok(()) => Ok(record),
            Err(error) if token.role == Role::User => Err(ApiError::from(error).hint(new_token_hint(token.role))),
            Err(error) => Err(error.into()),
        }
    }

    /// Records a certificate before it is handed out, so that a revocation covers its whole lifetime. A single-use token is
    /// used up, and an enrollment is audited, in the same transaction.
    async fn record(&self, subject: &Subject, join: Option<&Join<'_>>, reply: &EnrollReply) -> Result<(), ApiError> {
        let expires_at = Validity::from_pem(&reply.certificate_pem)?.not_after;
        self.context
            .commit(|state| self.decide_record(state, subject, join, expires_at))
            .await
            .map(drop)
    }

    /// Returns the transaction of [`Self::record`]. The certificate was signed on an earlier state, so this repeats every check that a
    /// concurrent write could have invalidated: of the identity, the token and the user.
    fn decide_record(
        &self,
        state: &State,
        subject: &Subject,
        join: Option<&Join<'_>>,
        expires_at: Timestamp,
    ) -> Result<Decision, ApiError> {
        let role = subject.role;
        let id = subject.id.as_str();
        if state.is_revoked(id) {
            return Err(revoked(role, id));
        }
        let now = self.context.env.now();
        let mut record = match state.identity(id) {
            Some(stored) => stored.clone(),
            None => IdentityRecord::new(role, id, join.map_or("", |join| join.name), now, expires_at),
        };
        // An earlier certificate outlives this one if the configured lifetime has been shortened.
        record.expires_at = record.expires_at.max(expires_at);
        let precondition = unchanged(state, Key::Identity(id.to_string()));
        let mut transaction = Transaction::new(now, Vec::new()).requiring(precondition);
        if let Some(join) = join {
            let token = self.verify(state, join.token)?;
            join.use_token(state, token, id, &mut transaction)?;
            record.user.clone_from(&token.user);
        }
        if role == Role::User {
            let user = record.user.as_ref().ok_or_else(|| revoked(role, id))?;
            transaction.require.push(require_user(state, user)?);
        }
        let reports = match join {
            Some(join) => report_enrollment(&record, join.audit),
            None => Vec::new(),
        };
        transaction.ops.push(Op::put(record));
        transaction.ops.extend(reports);
        Ok(Decision::from(transaction))
    }

    /// Signs a member's certificate signing request for the given hosts.
    ///
    /// # Errors
    /// Fails if the identity is revoked, its user was deleted or the request is invalid.
    pub async fn certify(&self, subject: Subject, hosts: &[String], csr_der: &[u8]) -> Result<EnrollReply, ApiError> {
        let state = self.context.raft.linearizable().await?;
        let cluster = self.context.cluster(&state)?;
        if state.identity(&subject.id).is_some_and(|record| record.is_final) {
            let error = ApiError::denied(format!("identity {}", subject.id), "cannot be renewed");
            return Err(error.hint("create another CertificateSigningRequest"));
        }
        if subject.role == Role::Agent && !is_registered_node(&state, &subject.id) {
            return Err(ApiError::denied(
                format!("node {}", subject.id),
                "is not registered in the cluster",
            ));
        }
        let reply = self.sign(cluster, subject.clone(), hosts, csr_der)?;
        self.record(&subject, None, &reply).await?;
        Ok(reply)
    }

    /// Signs this server's own request from its local state, because it cannot reach a quorum without a valid certificate. The
    /// certificate is recorded in the background.
    ///
    /// # Errors
    /// Fails if the server has no state yet, or knows that it was removed.
    pub fn certify_locally(&self, subject: Subject, hosts: &[String], csr_der: &[u8]) -> Result<EnrollReply, ApiError> {
        let state = self.context.raft.state();
        if state.is_revoked(&subject.id) {
            return Err(revoked(subject.role, &subject.id));
        }
        let reply = self.sign(self.context.cluster(&state)?, subject.clone(), hosts, csr_der)?;
        let service = self.clone();
        let issued = reply.clone();
        task::spawn(async move {
            let recording = RetryPolicy::DAEMON.retry(is_transient, || service.record(&subject, None, &issued));
            if let Err(error) = recording.await {
                tracing::warn!(%error, "failed to record this server's certificate; it is listed as expired until its renewal");
            }
        });
        Ok(reply)
    }

    /// Returns what a member must trust. Records that it has stored a certificate of the new root of a rotation.
    ///
    /// # Errors
    /// Fails without a quorum, or if the identity is revoked.
    pub async fn sync_trust(&self, peer: &Peer, issuer: &str) -> Result<SyncTrustReply, ApiError> {
        self.context
            .commit_returning(|state| self.decide_trust(state, peer, issuer))
            .await
    }

    /// `issuer` is the digest of the root that has signed the certificate which the member has stored.
    fn decide_trust(&self, state: &State, peer: &Peer, issuer: &str) -> Result<(SyncTrustReply, Decision), ApiError> {
        if state.is_revoked(&peer.id) {
            return Err(revoked(peer.role, &peer.id));
        }
        let cluster = self.context.cluster(state)?;
        let rotation = cluster.keys.rotation_for(peer.role);
        let signer = rotation.map_or(&cluster.root, |rotation| &rotation.root);
        let reply = SyncTrustReply {
            ca_pem: cluster.trusted_pem(),
            signer: CaDigest::from_pem(&signer.certificate_pem)?.to_string(),
        };
        let now = self.context.env.now();
        let mut record = match state.identity(&peer.id) {
            Some(stored) => stored.clone(),
            None => IdentityRecord::new(peer.role, &peer.id, "", now, peer.not_after),
        };
        let precondition = unchanged(state, Key::Identity(peer.id.clone()));
        let mut transaction = Transaction::new(now, Vec::new()).requiring(precondition);
        // The rotation waits for these marks before it stops trusting the old root.
        let has_new_certificate = rotation.is_some() && issuer == reply.signer;
        if has_new_certificate && record.renewed_by.as_deref() != Some(issuer) {
            record.renewed_by = Some(issuer.to_string());
            transaction.ops.push(Op::put(record));
        }
        Ok((reply, Decision::from(transaction)))
    }

    fn generate_id(&self, role: Role) -> String {
        match role {
            Role::Server => self.context.env.server_id().to_string(),
            Role::Agent | Role::Admin | Role::User => self.context.env.node_id().to_string(),
        }
    }

    /// Signs a request for `subject` and `hosts`. Nothing is recorded yet.
    fn sign(
        &self,
        cluster: &ClusterRecord,
        subject: Subject,
        hosts: &[String],
        csr_der: &[u8],
    ) -> Result<EnrollReply, ApiError> {
        let ca = CertificateAuthority::signer(cluster, subject.role)?;
        let validity = Validity::starting(self.context.env.now(), cluster.config.certificate_lifetime);
        let certificate_pem = ca.sign_for_hosts(csr_der, &subject, hosts, validity, self.context.env.as_ref())?;
        let members = self.context.raft.members();
        Ok(EnrollReply {
            id: subject.id,
            role: subject.role.to_proto(),
            certificate_pem,
            ca_pem: cluster.trusted_pem(),
            servers: members.servers.iter().map(|server| server.address.clone()).collect(),
            cluster_name: cluster.name.clone(),
            key_policy: None,
        })
    }
}

/// Returns whether the id of an agent is that of a node in the state.
fn is_registered_node(state: &State, id: &str) -> bool {
    id.parse::<NodeId>().is_ok_and(|id| state.node(id).is_some())
}

/// Returns whether a write can succeed once the cluster has a leader again.
fn is_transient(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}

fn new_token_hint(role: Role) -> String {
    format!("create a new token with `{}`", token_command(role))
}

/// Returns the event and the audit record of an enrollment. A node has an event when it joins.
fn report_enrollment(identity: &IdentityRecord, audit: &AuditRecord) -> Vec<Op> {
    let mut ops = Vec::new();
    if identity.role != Role::Agent {
        let object = ObjectRef::new(identity.role.as_str().into(), &identity.id);
        let message = format!("{} enrolled with token {}", identity.name, audit.credential);
        ops.push(Op::Record(NewEvent::new(object, EventKind::Enrolled, message)));
    }
    let record = AuditRecord {
        name: audit_target(identity),
        ..audit.clone()
    };
    ops.push(Op::Audit(Box::new(record.bounded())));
    ops
}

/// Returns the agent that asks to keep its ID. A token alone is not enough: it also needs the key of an earlier certificate.
fn returning_agent(cluster: &ClusterRecord, token: &TokenRecord, request: &EnrollRequest) -> Result<Subject, ApiError> {
    if token.role != Role::Agent {
        let reason = format!("is a token for the role {}", token.role);
        let hint = format!("create an agent token with `{}`", token_command(Role::Agent));
        return Err(ApiError::denied("token", reason).hint(hint));
    }
    let certificate = &request.previous_certificate_pem;
    let proof = &request.previous_key_proof;
    match gantry_pki::endorser(&cluster.trusted_pem(), certificate, proof, &request.csr_der) {
        // Any other role would let an agent's token renew the certificate of an admin or server.
        Some(peer) if peer.role == Role::Agent => Ok(Subject {
            role: peer.role,
            id: peer.id,
        }),
        Some(_) | None => {
            let reason =
                "is not an agent's certificate from the cluster's current CA, or its key has not signed the request";
            Err(ApiError::denied("previous certificate", reason))
        }
    }
}

/// Returns the IP address of the caller, or an empty string.
fn source_of<T>(request: &Request<T>) -> String {
    match request.extensions().get::<Caller>() {
        Some(caller) => caller.remote.ip().to_canonical().to_string(),
        None => String::new(),
    }
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        let mut audit = AuditRecord {
            at: self.context.env.now(),
            user: Principal::anonymous().name,
            source: source_of(&request),
            method: "gantry.api.v1.Enrollment/Enroll".to_string(),
            verb: verb::CREATE.to_string(),
            resource: resource::IDENTITIES.to_string(),
            ..AuditRecord::default()
        };
        let enrolled = Self::enroll(self, request.get_ref(), &mut audit).await;
        // The access layer does not audit a public method. A success has been audited by its transaction.
        if let Err(error) = &enrolled {
            audit.name.clone_from(&request.get_ref().name);
            audit.outcome = match error.code == ErrorCode::Denied {
                true => AuditOutcome::Denied,
                false => AuditOutcome::Failed,
            };
            self.context.audit_later(audit.bounded());
        }
        enrolled.map(Response::new).map_err(|error| from_error(&error))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<EnrollReply>, Status> {
        let peer = require(&request, &Role::ALL)?;
        let subject = Subject {
            role: peer.role,
            id: peer.id.clone(),
        };
        let source = source_of(&request);
        let hosts = self.proven_hosts(peer.role, &source, peer.id.parse().ok()).await;
        self.certify(subject, &hosts, &request.get_ref().csr_der)
            .await
            .map(Response::new)
            .map_err(|error| from_error(&error))
    }
}
