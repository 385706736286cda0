//! The access layer: authenticates, authorizes and audits every gRPC call and Kubernetes request of a server.
//! See `docs/design/access-control.md`.
//!
//! **Invariant:** a gRPC call reaches its handler only through an entry of `table`, and no body is read for an unauthenticated caller.
//! Out of scope: sizes, deadlines and concurrency (`gantry_rpc::limiter`), keeping results inside the authorized namespace (`grpc`),
//! and Pod Security (`Context::commit`).
//!
//! # Example
//!
//! alice scales the service `shop/web` with a bearer token. [`Layer::serve`] takes these steps, and the first that fails ends the call:
//!
//! 1. It authenticates her token. If the local state rejects it, a linearizable view decides, because the token may be new.
//! 2. It checks that the method accepts that kind of credential.
//! 3. It reads the first message, and derives from it the permission `update services/scale` in `shop`.
//! 4. It authorizes her on a linearizable view, because this is a write. A plain read could be allowed by the local state.
//! 5. It runs the handler inside a [`Call`], through which the commit authorizes her once more and stores the audit record.
//!
//! Had she opened a stream, it would end as soon as she lost the permission. A denial at any step is audited, even that of a read. The calls
//! between members, such as Raft's, skip all of this and need only a certificate of the right role that is not revoked.

mod body;
pub mod console_session;
mod grant;
mod http;
mod id_token;
mod identity;
mod replicas;
mod requests;
mod scrape;
mod summaries;
mod table;
mod volumes;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State as LayerState};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures::FutureExt;
use gantry_auth::resource::{NODES_PROXY, REPLICAS_EXEC, REPLICAS_PORT_FORWARD};
use gantry_auth::{GROUP_MASTERS, Principal, verb};
use gantry_model::ApiError;
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::object::Role;
use gantry_pki::Peer;
use gantry_rpc::Caller;
use gantry_rpc::limiter::{Repeatable, Share};
use gantry_rpc::status::{from_error, is_lost_identity, to_error, unauthenticated};
use gantry_state::State;
use gantry_telemetry::{SPAN_TARGET, continue_trace};
use hyper::HeaderMap;
use tokio::sync::Semaphore;
use tonic::{Code, Status};
use tracing::{Instrument, Span, field};

use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::{Context, Instruments};
use crate::oidc;
use crate::recovery::lost_nodes;
pub use body::guard_response;
use grant::{Admission, Grant, OpenCall};
pub use http::{HttpCall, Refusal, token_holder};
use id_token::ForeignToken;
use identity::Identity;
pub use identity::{BEARER_PROTOCOL, Credential, audit_name, certified};
pub use requests::{Impersonation, Requirement};
pub use scrape::{authorize_agent_scrape, authorize_scrape};
pub use table::Audit;
use table::{Method, Rule};

/// Header that selects the node by name or ID. If it is absent, the server picks a node for calls that any node can
/// serve.
pub const NODE_HEADER: &str = "gantry-node";

/// Concurrent linearizable reads for credentials that the local state does not know. Any client can cause them.
const UNKNOWN_CREDENTIAL_READS_MAX: usize = 8;

/// How long an admin's call waits for its audit record before it proceeds without it.
const ADMIN_AUDIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns gRPC services behind the access layer.
pub fn guard(context: &Arc<Context>, services: Router) -> Router {
    services.layer(from_fn_with_state(Arc::new(Layer::new(context)), intercept))
}

/// Decides which calls are admitted.
pub struct Layer {
    context: Arc<Context>,
    unknown_credential_reads: Semaphore,
}

/// A request, and the handler that it has yet to reach.
struct Pending {
    request: Request,
    next: Next,
}

/// A call that has been authorized.
struct Admitted {
    credential: Credential,
    identity: Identity,
    requirement: Requirement,
    grant: Grant,
    share: Share,
}

async fn intercept(LayerState(layer): LayerState<Arc<Layer>>, request: Request, next: Next) -> Response {
    let method = table::method(request.uri().path());
    let Some(caller) = request.extensions().get::<Caller>() else {
        return Status::internal("the request has no caller").into_http();
    };
    // Raft and sessions are the hot paths, and need only the certificate.
    if let Some(peer) = &caller.peer
        && is_member_call(method.as_ref(), peer)
        && !layer.context.channels.revocations().contains(&peer.id)
    {
        // A server is exempt, because a follower that does not know its leader yet could never catch up.
        if peer.role == Role::Agent && layer.context.raft.shared_state().is_lost_identity(&peer.id) {
            let confirmed = Box::pin(layer.confirm_agent(peer.clone(), caller.remote)).await;
            if let Err(status) = confirmed {
                return status.into_http();
            }
        }
        return next.run(request).await;
    }
    let caller = caller.clone();
    let mut auditor = Auditor::new(&layer.context, &caller, request.uri().path());
    let env = &layer.context.env;
    let label = Instruments::method(request.uri().path());
    let started_us = env.monotonic_us();
    let span = call_span(label, &request);
    let serving = Box::pin(layer.serve(method, &caller, Pending { request, next }, &mut auditor));
    let mut response = serving.instrument(span.clone()).await.unwrap_or_else(Status::into_http);
    auditor.mark_repeatable(&mut response);
    let code = early_status(&response);
    auditor.finish(code);
    span.record("rpc.grpc.status_code", code as i32);
    if code != Code::Ok {
        span.record("otel.status_code", "error");
    }
    let elapsed_us = env.monotonic_us().saturating_sub(started_us);
    layer.context.instruments.record_call(label, code, elapsed_us);
    response
}

/// Returns whether the method is one between members, and the certificate has the role that it is for.
fn is_member_call(method: Option<&Method>, peer: &Peer) -> bool {
    method.is_some_and(|method| matches!(&method.rule, Rule::Member(role) if *role == peer.role))
}

/// Returns the status of a call that has failed before its first message, which is in the headers. Any other call counts as successful.
fn early_status(response: &Response) -> Code {
    match response.headers().get("grpc-status") {
        Some(code) => Code::from_bytes(code.as_bytes()),
        None => Code::Ok,
    }
}

/// Returns the span of a call, with the attributes of OpenTelemetry's conventions for gRPC.
fn call_span(method: &'static str, request: &Request) -> Span {
    let span = tracing::debug_span!(
        target: SPAN_TARGET,
        "call",
        otel.name = method,
        otel.kind = "server",
        otel.status_code = field::Empty,
        rpc.system = "grpc",
        rpc.grpc.status_code = field::Empty,
    );
    continue_trace(&span, request.headers());
    span
}

impl Layer {
    /// Creates the layer of one API.
    pub fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            unknown_credential_reads: Semaphore::new(UNKNOWN_CREDENTIAL_READS_MAX),
        }
    }

    /// Takes a call through the steps in the module's example. `method` is `None` if the table has no entry for it.
    async fn serve(
        &self,
        method: Option<Method>,
        caller: &Caller,
        Pending { request, next }: Pending,
        auditor: &mut Auditor,
    ) -> Result<Response, Status> {
        if let Some(peer) = &caller.peer
            && self.context.channels.revocations().contains(&peer.id)
        {
            return Err(identity::revoked(&self.context.raft.state(), peer));
        }
        if let Some(method) = &method {
            if matches!(method.rule, Rule::Public) {
                return Ok(next.run(request).await);
            }
            auditor.describe(&method.rule.requirement());
        }
        let (credential, identity) = self.identify(caller, request.headers(), auditor).await?;
        if matches!(credential, Credential::Account(_)) && identity.principal.docker_socket_namespace().is_none() {
            return Err(denied(&identity, "service accounts can only use the Kubernetes API"));
        }
        // Only now, so that an anonymous caller cannot probe which methods exist.
        let method = method.ok_or_else(|| unknown_method(&identity))?;
        check_role(&method.rule, caller, &identity)?;

        // What members do for the cluster is audited like a read, or it would fill the log.
        let is_member = matches!(identity.role, Some(Role::Server | Role::Agent));
        auditor.audit = if is_member { Audit::Read } else { method.audit };
        let (requirement, request) = requirement(&method.rule, &identity, auditor.audit, request).await?;
        auditor.describe(&requirement);
        let (identity, grant) = self.authorize(&credential, &requirement, method.audit).await?;
        if requirement.is_reference && auditor.audit != Audit::Read {
            self.resolve_target(&mut auditor.record).await?;
        } else if auditor.record.resource == NODES_PROXY && auditor.audit != Audit::Read {
            self.name_node(&mut auditor.record, request.headers());
        }
        let admitted = Admitted {
            credential,
            identity,
            requirement,
            grant,
            share: caller.share.clone(),
        };
        self.run(&method, admitted, Pending { request, next }, auditor).await
    }

    /// Authenticates the caller, and names it in the audit record.
    async fn identify(
        &self,
        caller: &Caller,
        headers: &HeaderMap,
        auditor: &mut Auditor,
    ) -> Result<(Credential, Identity), Status> {
        let (credential, identity) = match identity::foreign_token(&self.context, caller.peer.as_ref(), headers) {
            Some(token) => self.authenticate_foreign(&token, caller.remote.ip()).boxed().await?,
            None => {
                let credential = Credential::of(caller.peer.as_ref(), headers)?;
                let identity = self.authenticate(&credential).await?;
                (credential, identity)
            }
        };
        auditor.record.user.clone_from(&identity.principal.name);
        auditor.record.credential = credential.id();
        Ok((credential, identity))
    }

    /// Authenticates the holder of a provider's ID token, or logs why it is refused.
    async fn authenticate_foreign(
        &self,
        token: &ForeignToken,
        source: IpAddr,
    ) -> Result<(Credential, Identity), Status> {
        let result = match token.verify(&self.context).await {
            Ok(verified) => {
                let credential = Credential::IdToken(Arc::new(verified));
                let identity = self.authenticate(&credential).await;
                identity.map(|identity| (credential, identity))
            }
            Err(error) => Err(unauthenticated(&error)),
        };
        if let Err(status) = &result
            && oidc::throttle(&self.context, source).is_ok()
        {
            tracing::warn!(%source, error = %to_error(status, "request"), "refused an ID token");
        }
        result
    }

    /// Authenticates an agent that the local state lacks, and reports it to the admin if a recovery has lost it.
    async fn confirm_agent(&self, peer: Peer, source: SocketAddr) -> Result<(), Status> {
        let credential = Credential::Certificate(peer);
        let authenticated = self.authenticate(&credential).await;
        if let Err(status) = &authenticated
            && is_lost_identity(&to_error(status, "agent"))
        {
            lost_nodes::report(&self.context, &credential.id(), source.ip().to_canonical()).await;
        }
        authenticated.map(drop)
    }

    /// Authenticates on the local state, and again on a linearizable view before it rejects the credential.
    async fn authenticate(&self, credential: &Credential) -> Result<Identity, Status> {
        let local = credential.authenticate(&self.context.raft.shared_state(), self.context.env.now());
        if local.is_ok() {
            return local;
        }
        let _permit = self.unknown_credential_reads.acquire().await;
        let state = self.linearizable().await?;
        credential.authenticate(&state, self.context.env.now())
    }

    /// Authorizes a call on the cheapest state that is recent enough for it. A cheaper state can only allow: a denial is always confirmed on
    /// a linearizable view, so that a permission works as soon as it has been granted.
    async fn authorize(
        &self,
        credential: &Credential,
        requirement: &Requirement,
        audit: Audit,
    ) -> Result<(Identity, Grant), Status> {
        // Only a read without secrets may be allowed by the local state, which can lag behind a revocation.
        if matches!(audit, Audit::Read | Audit::Secret)
            && !requirement.reveals_secrets
            && let Ok(allowed) = self.authorize_on(&self.context.raft.shared_state(), credential, requirement)
        {
            return Ok(allowed);
        }
        // The leader's lease saves an admin's write the read-index round. The commit checks the caller again.
        if !credential.is_user()
            && audit == Audit::Write
            && !requirement.reveals_secrets
            && let Some((state, _)) = self.context.raft.as_leader().await
            && let Ok(allowed) = self.authorize_on(&state, credential, requirement)
        {
            return Ok(allowed);
        }
        let state = self.linearizable().await?;
        self.authorize_on(&state, credential, requirement)
    }

    /// Authenticates again, so that the caller's groups and the roles come from the same state.
    fn authorize_on(
        &self,
        state: &State,
        credential: &Credential,
        requirement: &Requirement,
    ) -> Result<(Identity, Grant), Status> {
        let identity = credential.authenticate(state, self.context.env.now())?;
        grant::check_issuance(&identity, requirement)?;
        let grant = grant::authorize(state, &identity.principal, requirement)?;
        Ok((identity, grant))
    }

    /// Replaces a short name or an id in the record by the namespace and name that it denotes. A lookup can scan all replicas,
    /// so only authorized calls get one.
    async fn resolve_target(&self, record: &mut AuditRecord) -> Result<(), Status> {
        let state = match record.namespace.is_empty() {
            true => self.linearizable().await?,
            false => self.context.raft.state(),
        };
        if let Ok(service) = lookup::service(&state, &record.namespace, &record.name) {
            record.namespace = service.namespace.to_string();
            record.name = service.name.to_string();
        } else if [REPLICAS_EXEC, REPLICAS_PORT_FORWARD].contains(&record.resource.as_str())
            && let Ok(replicas) = lookup::replicas(&state, &record.namespace, &record.name)
            && let Some(replica) = lookup::current(&replicas)
        {
            record.namespace = replica.namespace.to_string();
            record.name = gantry_reconcile::replica_name(&state, replica);
        }
        Ok(())
    }

    /// Names the node that a call selects, as `NODE` or `NODE/CONTAINER`.
    fn name_node(&self, record: &mut AuditRecord, headers: &HeaderMap) {
        let Some(selected) = headers.get(NODE_HEADER).and_then(|value| value.to_str().ok()) else {
            return;
        };
        let state = self.context.raft.shared_state();
        let node = lookup::node(&state, selected).map_or(selected, |node| node.name.as_str());
        record.name = match record.name.is_empty() {
            true => node.to_string(),
            false => format!("{node}/{}", record.name),
        };
    }

    async fn linearizable(&self) -> Result<State, Status> {
        let state = self.context.raft.linearizable().await;
        state.map_err(|error| from_error(&error.into()))
    }

    /// Starts an authorized call. Returns it with the check that applies if it stays open.
    async fn begin(&self, admitted: Admitted, auditor: &mut Auditor) -> Result<(Arc<Call>, OpenCall), Status> {
        let principal = &admitted.identity.principal;
        let grant = admitted.grant;
        if auditor.audit == Audit::Before {
            auditor.record_now(principal).await?;
        }
        let admission = Arc::new(Admission {
            credential: admitted.credential,
            requirement: admitted.requirement,
            grant,
        });
        let call = Arc::new(Call {
            principal: admission.requirement.acting(principal).clone(),
            authenticated: principal.name.clone(),
            credential: admission.credential.id(),
            source: auditor.record.source.clone(),
            authorization: admission.clone(),
            has_host_access: grant.has_host_access,
            is_shared_only: grant.is_shared_only,
            audit: (auditor.audit == Audit::Write).then(|| auditor.record.clone().bounded()),
            audited_namespace: (auditor.audit != Audit::Read).then(|| auditor.record.namespace.clone()),
            target_name: Mutex::default(),
            annotations: Mutex::default(),
            replica: admission.requirement.replica.clone(),
            exec_options: admission.requirement.exec_options,
            is_synchronized: admission.credential.is_user() && auditor.audit != Audit::Read,
            is_recorded: AtomicBool::new(false),
            share: admitted.share,
        });
        auditor.call = Some(call.clone());
        let open = OpenCall {
            context: self.context.clone(),
            admission,
        };
        Ok((call, open))
    }

    /// Runs the handler of an authorized call.
    async fn run(
        &self,
        method: &Method,
        admitted: Admitted,
        Pending { request, next }: Pending,
        auditor: &mut Auditor,
    ) -> Result<Response, Status> {
        let (call, open) = self.begin(admitted, auditor).await?;
        // The permissions of members and admins never change, and the listener closes the connections of a revoked certificate.
        if !method.is_stream || !open.admission.credential.is_user() {
            return Ok(call.scope(next.run(request)).await);
        }
        let lost = open.until_denied().boxed().shared();
        let request = request.map(|inner| body::guard_request(inner, lost.clone()));
        let response = tokio::select! {
            biased;
            status = lost.clone() => return Err(status),
            response = call.scope(next.run(request)) => response,
        };
        Ok(response.map(|inner| body::guard_response(inner, lost)))
    }
}

/// An admin gets the status by which clients detect a version mismatch.
fn unknown_method(identity: &Identity) -> Status {
    if identity.principal.is_in(GROUP_MASTERS) {
        return Status::unimplemented("");
    }
    denied(identity, "unknown method")
}

fn denied(identity: &Identity, reason: &str) -> Status {
    let object = format!("user {}", identity.principal.name);
    from_error(&ApiError::denied(object, format!("permission denied: {reason}")))
}

/// Checks the part of a rule that depends only on the kind of credential.
fn check_role(rule: &Rule, caller: &Caller, identity: &Identity) -> Result<(), Status> {
    match (rule, identity.role) {
        (Rule::Member(_) | Rule::Certificate, None) => Err(denied(identity, "requires a certificate")),
        (Rule::Certificate, Some(_)) if identity.is_external => {
            Err(denied(identity, "the certificate of a session cannot be renewed"))
        }
        (Rule::Member(role), Some(_)) => caller.require(&[*role]).map(drop),
        // This always fails, with the error that names the roles: the certificate of a node opens none of the users' methods.
        (Rule::User | Rule::Fixed(..) | Rule::ByRequest(_), Some(Role::Agent)) => {
            caller.require(&[Role::Admin, Role::Server]).map(drop)
        }
        (
            Rule::Public | Rule::Certificate | Rule::Authenticated | Rule::User | Rule::Fixed(..) | Rule::ByRequest(_),
            _,
        ) => Ok(()),
    }
}

/// Returns what the call needs, and the request with an unchanged body.
async fn requirement(
    rule: &Rule,
    identity: &Identity,
    audit: Audit,
    request: Request,
) -> Result<(Requirement, Request), Status> {
    // For a caller who is allowed everything, the message only matters to the audit record.
    let is_master = identity.principal.is_in(GROUP_MASTERS);
    let derive = match rule {
        Rule::ByRequest(derive) if !is_master || audit != Audit::Read => derive,
        _ => return Ok((rule.requirement(), request)),
    };
    let (parts, unread) = request.into_parts();
    let (message, replayed) = body::peek(unread).await?;
    let requirement = match derive(message, identity) {
        Ok(requirement) if !requirement.permissions.is_empty() => requirement,
        // The handler reports an invalid message more precisely.
        _ if is_master => Requirement::default(),
        // An empty list would otherwise allow the call to every user.
        Ok(_) => return Err(denied(identity, "no permission covers this request")),
        Err(error) => return Err(from_error(&error)),
    };
    Ok((requirement, Request::from_parts(parts, replayed)))
}

/// The audit record of one call. It is submitted on drop, so that a caller cannot avoid it by cancelling the call.
struct Auditor {
    context: Arc<Context>,
    record: AuditRecord,
    audit: Audit,
    /// Set when the handler starts.
    call: Option<Arc<Call>>,
    /// `None` until the call has a response.
    outcome: Option<AuditOutcome>,
}

impl Auditor {
    fn new(context: &Arc<Context>, caller: &Caller, path: &str) -> Self {
        let (user, credential) = match &caller.peer {
            Some(peer) => (identity::audit_name(&context.raft.state(), peer), peer.id.clone()),
            None => (Principal::anonymous().name, String::new()),
        };
        let record = AuditRecord {
            at: context.env.now(),
            user,
            credential,
            source: caller.remote.ip().to_canonical().to_string(),
            method: path.trim_start_matches('/').to_string(),
            ..AuditRecord::default()
        };
        Self {
            context: context.clone(),
            record,
            audit: Audit::Read,
            call: None,
            outcome: None,
        }
    }

    /// Describes the call by its first permission, and adjusts how it is audited to what the request turns out to do.
    fn describe(&mut self, requirement: &Requirement) {
        if let Some(permission) = requirement.permissions.first() {
            self.record.verb.clone_from(&permission.verb);
            self.record.resource = permission.qualified_resource();
            self.record.namespace = permission.scope.namespace().to_string();
        }
        self.record.name.clone_from(&requirement.target);
        if requirement.is_dry_run || self.audit == Audit::Secret {
            self.audit = Audit::Read;
        }
        if requirement.reveals_secrets && self.audit == Audit::Read {
            self.audit = Audit::Before;
            if requirement.is_dry_run {
                self.record.method.push_str(" (dry run)");
            }
        }
    }

    /// Commits the record. Only an admin proceeds if that fails, so that a broken log cannot prevent its own repair.
    async fn record_now(&self, principal: &Principal) -> Result<(), Status> {
        let record = self.record.clone().bounded();
        let recording = self.context.audit_now(record.clone());
        if !principal.is_in(GROUP_MASTERS) {
            return recording.await.map_err(|error| from_error(&error));
        }
        if !matches!(tokio::time::timeout(ADMIN_AUDIT_TIMEOUT, recording).await, Ok(Ok(()))) {
            self.context.audit_later(record);
        }
        Ok(())
    }

    /// Lets the limiter ask for a read again if its response does not fit. The writes of `Manifests` are only audited as reads.
    fn mark_repeatable(&self, response: &mut Response) {
        let has_read_verb = [verb::GET, verb::LIST, verb::WATCH].contains(&self.record.verb.as_str());
        let is_write = matches!(
            self.record.method.strip_prefix("gantry.api.v1.Manifests/"),
            Some("Apply" | "EditObject")
        );
        if has_read_verb || (self.audit == Audit::Read && !is_write) {
            response.extensions_mut().insert(Repeatable);
        }
    }

    /// Returns whether a call with this outcome still needs a record.
    fn is_due(&self, outcome: AuditOutcome) -> bool {
        match (outcome, self.audit) {
            (AuditOutcome::Denied, _) => true,
            (_, Audit::Read | Audit::Secret) => false,
            // The record that was written before the call stands, unless a response contradicts it.
            (AuditOutcome::Allowed, Audit::Before) => false,
            (AuditOutcome::Failed, Audit::Before) => self.outcome.is_some(),
            // A committed write has stored its record in the same transaction.
            (_, Audit::Write) => !self
                .call
                .as_ref()
                .is_some_and(|call| call.is_recorded.load(Ordering::Relaxed)),
        }
    }

    /// Takes the outcome from the status of the response.
    fn finish(&mut self, code: Code) {
        self.outcome = Some(match code {
            Code::Ok => AuditOutcome::Allowed,
            Code::PermissionDenied | Code::Unauthenticated => AuditOutcome::Denied,
            _ => AuditOutcome::Failed,
        });
    }
}

impl Drop for Auditor {
    fn drop(&mut self) {
        // A cancelled call has no response.
        let outcome = self.outcome.unwrap_or(AuditOutcome::Failed);
        let is_due = self.is_due(outcome);
        if let Some(call) = &self.call {
            call.complete_record(&mut self.record);
        }
        // The record of a connection is written before its admission, so annotations need another.
        if is_due || (self.audit == Audit::Before && !self.record.annotations.is_empty()) {
            self.record.outcome = outcome;
            self.context.audit_later(std::mem::take(&mut self.record).bounded());
        }
    }
}
