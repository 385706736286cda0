//! Issues the tokens of service accounts, and decides whom a token authenticates. See `docs/reference/kubernetes/access.md`.
//!
//! **Invariant:** a token is valid only while its account and the object that it is bound to exist in the given state, and the
//! credential of the user who led to it is not revoked.

use gantry_auth::{
    GROUP_AUTHENTICATED, GROUP_DOCKER_SOCKETS, GROUP_KUBERNETES_STORES, Principal, STORE_ACCOUNT_PREFIX,
};
use gantry_env::Env;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::object::{ClusterConfig, ClusterRecord, Replica, Role};
use gantry_model::phase::Desired;
use gantry_model::spec::TokenProjection;
use gantry_model::{ApiError, DurationMs, NodeId, ReplicaId, Timestamp, TokenId};
use gantry_pki::account_token::{self, TOKEN_BYTES_MAX};
use gantry_state::State;
use serde_json::{Value, json};

use crate::pod::TOKEN_LIFETIME_DEFAULT;
use crate::provided::SERVICE_ACCOUNTS;
use crate::rbac::SERVICE_ACCOUNT_PREFIX;
use crate::workloads::pods;
use crate::{ObjectKey, Write, document, uid, verbs};
pub use gantry_pki::account_token::AccountToken;

/// The issuer of all tokens, and the audience of those that the API accepts.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The claim with the namespace, the account and the object that a token is bound to.
const CLAIM_BINDING: &str = "kubernetes.io";

/// The claim with the id of the replica that a token was mounted into.
const CLAIM_REPLICA: &str = "gantry/replica";

/// The claim with the id of the replica for whose Docker socket an agent holds a token.
const CLAIM_DOCKER_SOCKET: &str = "gantry/docker-socket";

/// The claim with the id of a replica that acts as the store of its service.
const CLAIM_STORE: &str = "gantry/store";

/// The claim with the credential of the user who requested a token, directly or through other tokens.
const CLAIM_CREATOR: &str = "gantry/creator";

/// The claim with the time at which the account of a requested token was stored. The uid of a constant account returns with its
/// namespace, and must not bring back a token.
const CLAIM_STORED_AT: &str = "gantry/stored";

/// The range of `expirationSeconds`, as in kube-apiserver.
const LIFETIME_SECONDS: std::ops::RangeInclusive<i64> = 600..=1 << 32;

/// A node renews a token after this part of its lifetime, and at the latest after a day, as the kubelet does.
const RENEWAL_PERCENT: u64 = 80;
const RENEWAL_INTERVAL_MAX: DurationMs = DurationMs::secs(24 * 3600);

/// The most that is added to a pod's grace period for the draining of its connections. Kubernetes always adds this much.
const DRAIN_ALLOWANCE_MAX: DurationMs = DurationMs::secs(60);

/// The end of something that has none.
const NEVER: Timestamp = Timestamp(u64::MAX);

/// The kinds that a requested token can be bound to, each with its field in the claims.
const BOUND_KINDS: [(KubeKind, &str); 2] = [(KubeKind::Pod, "pod"), (KubeKind::Secret, "secret")];

/// The holder of a valid token.
#[derive(Debug, Clone)]
pub struct Holder {
    /// The service account.
    pub principal: Principal,
    /// The uid of the account.
    pub uid: String,
    /// Whom the token is meant for.
    pub audiences: Vec<String>,
    /// The name and uid of the pod that the token is bound to.
    pub pod: Option<(String, String)>,
    /// When the token expires, or ends earlier with its pod or creator.
    pub expires_at: Timestamp,
}

/// The credential with which a token is requested.
#[derive(Debug, Clone)]
pub enum Creator {
    /// A certificate.
    Certificate {
        /// The role of its identity.
        role: Role,
        /// The id of its identity.
        id: String,
    },
    /// A user's bearer token.
    Bearer(TokenId),
    /// The token of a service account.
    Account(AccountToken),
}

/// A token for a pod's volume.
pub struct PodToken {
    /// The token.
    pub text: String,
    /// The time after which the node requests the next one.
    pub renew_after: DurationMs,
}

impl Holder {
    /// Returns it as a `UserInfo`.
    #[must_use]
    pub fn user_info(&self) -> Value {
        let mut user = json!({"username": self.principal.name, "groups": self.principal.groups, "uid": self.uid});
        if let Some((name, uid)) = &self.pod {
            let extra =
                json!({"authentication.kubernetes.io/pod-name": [name], "authentication.kubernetes.io/pod-uid": [uid]});
            user.set("extra", extra);
        }
        user
    }

    /// Returns whether the token is meant for the cluster's own API.
    #[must_use]
    pub fn is_for_api(&self) -> bool {
        self.audiences.iter().any(|audience| audience == ISSUER)
    }
}

/// Returns the principal of a service account.
#[must_use]
pub fn principal(namespace: &str, name: &str) -> Principal {
    let all = "system:serviceaccounts";
    Principal {
        name: format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"),
        groups: vec![all.into(), format!("{all}:{namespace}"), GROUP_AUTHENTICATED.into()],
    }
}

/// Returns the principal of the replicas of a service with a store.
pub(crate) fn store_principal(namespace: &str, service: &str) -> Principal {
    let mut principal = principal(namespace, &format!("{STORE_ACCOUNT_PREFIX}{service}"));
    principal.groups.push(GROUP_KUBERNETES_STORES.into());
    principal
}

/// Returns the holder of a token, for whichever audience; `None` if it is not valid.
#[must_use]
pub fn authenticate(state: &State, token: &AccountToken, now: Timestamp) -> Option<Holder> {
    let claims = token.verify(state.cluster()?)?;
    let expiry = claims["exp"]
        .as_u64()
        .map(|seconds| Timestamp(seconds.saturating_mul(1000)));
    let mut holder = match (claims[CLAIM_DOCKER_SOCKET].as_str(), claims[CLAIM_STORE].as_str()) {
        (Some(id), _) => docker_socket_holder(state, id.parse().ok()?, expiry?)?,
        (None, Some(id)) => store_holder(state, id.parse().ok()?, expiry?)?,
        (None, None) => holder(state, &claims)?,
    };
    holder.expires_at = holder.expires_at.min(creator_end(state, &claims[CLAIM_CREATOR])?);
    (now < holder.expires_at).then_some(holder)
}

/// Returns the holder of a token with these claims, if its account and the object that it is bound to exist.
fn holder(state: &State, claims: &Value) -> Option<Holder> {
    let binding = &claims[CLAIM_BINDING];
    let namespace = binding.text("namespace");
    let bound = |kind: KubeKind, field: &str| {
        let object = find(state, kind, namespace, binding[field].text("name"))?;
        let uid = object.text("metadata.uid");
        (binding[field].text("uid") == uid).then(|| uid.to_string())
    };
    let uid = bound(KubeKind::ServiceAccount, "serviceaccount")?;
    let account = ObjectKey::new(namespace, binding.text("serviceaccount.name"));
    if claims[CLAIM_STORED_AT]
        .as_u64()
        .is_some_and(|at| stored_at(state, &account) != Some(Timestamp(at)))
    {
        return None;
    }
    if binding.has("secret") {
        bound(KubeKind::Secret, "secret")?;
    }
    let replica = match claims[CLAIM_REPLICA].as_str() {
        Some(id) => Some(live_replica(state, id.parse().ok()?)?),
        None if binding.has("pod") => {
            bound(KubeKind::Pod, "pod")?;
            pods::replica_named(state, namespace, binding.text("pod.name"))
        }
        None => None,
    };
    let expiry = claims["exp"].as_u64();
    let expiry = expiry.map_or(NEVER, |seconds| Timestamp(seconds.saturating_mul(1000)));
    let pod_end = replica.and_then(|replica| grace_end(state, replica));
    let pod = || {
        (
            binding.text("pod.name").to_string(),
            binding.text("pod.uid").to_string(),
        )
    };
    Some(Holder {
        principal: principal(namespace, binding.text("serviceaccount.name")),
        uid,
        audiences: claims.strings("aud"),
        pod: binding.has("pod").then(pod),
        expires_at: expiry.min(pod_end.unwrap_or(NEVER)),
    })
}

/// Returns the holder of the token of a replica's Docker socket. Its account needs no stored object.
fn docker_socket_holder(state: &State, id: ReplicaId, expiry: Timestamp) -> Option<Holder> {
    let replica = live_replica(state, id)?;
    state
        .effective_spec(replica)
        .filter(|spec| spec.may_have_docker_socket())?;
    let service = state.service(replica.service)?;
    let owner = service.owner.and_then(|owner| state.service(owner)).unwrap_or(service);
    let mut principal = principal(replica.namespace.as_str(), &owner.docker_socket_account());
    principal.groups.push(GROUP_DOCKER_SOCKETS.into());
    Some(holder_without_account(state, replica, principal, expiry))
}

/// Returns the holder of the token of a replica whose service has a store. Its account needs no stored object either.
fn store_holder(state: &State, id: ReplicaId, expiry: Timestamp) -> Option<Holder> {
    let replica = live_replica(state, id)?;
    let principal = store_principal(replica.namespace.as_str(), replica.service_name.as_str());
    Some(holder_without_account(state, replica, principal, expiry))
}

fn holder_without_account(state: &State, replica: &Replica, principal: Principal, expiry: Timestamp) -> Holder {
    Holder {
        principal,
        uid: String::new(),
        audiences: vec![ISSUER.into()],
        pod: None,
        expires_at: expiry.min(grace_end(state, replica).unwrap_or(NEVER)),
    }
}

/// Returns until when the credential in [`CLAIM_CREATOR`] supports a token; `None` if it was revoked. The revocation of a certificate is
/// stored for ever. A bearer token leaves no record, so nothing may outlast it.
fn creator_end(state: &State, creator: &Value) -> Option<Timestamp> {
    if let Some(id) = creator["token"].as_str() {
        let token = state.access_token(id.parse().ok()?)?;
        return state.user(&token.user).map(|_| token.expires_at);
    }
    let Some(id) = creator["identity"].as_str() else {
        return Some(NEVER);
    };
    if creator.text("role") == Role::User.as_str() {
        state.user(state.identity(id)?.user.as_ref()?)?;
    }
    (!state.is_revoked(id) && !state.is_lost_identity(id)).then_some(NEVER)
}

fn live_replica(state: &State, id: ReplicaId) -> Option<&Replica> {
    let replica = state.replica(id)?;
    (!replica.observed.phase.is_terminal() && pods::is_visible(state, replica)).then_some(replica)
}

/// Returns when the grace period of a stopping pod ends, whatever its node reports; `None` if it is meant to run.
fn grace_end(state: &State, replica: &Replica) -> Option<Timestamp> {
    let service = state.service(replica.service)?;
    let spec = state.effective_spec(replica)?;
    let own_grace = spec.shutdown_time();
    let of_service = service.metadata.stop_timeout;
    let of_replica = replica
        .metadata()
        .stop_timeout
        .filter(|_| replica.desired > Desired::Run);
    let grace = match of_replica
        .into_iter()
        .chain(of_service.filter(|_| service.deleting))
        .min()
    {
        Some(DurationMs(0)) => return Some(Timestamp(0)),
        Some(requested) => requested,
        None => own_grace.max(of_service.unwrap_or_default()),
    };
    // A deletion with a shorter grace period also shortens the drain.
    let drain = match grace < own_grace {
        true => grace,
        false => replica.drain_timeout(&spec.template).max(grace),
    };
    let requested_at = replica.desired_since.get().filter(|_| replica.desired > Desired::Run)?;
    Some(requested_at.after(grace).after(drain.min(DRAIN_ALLOWANCE_MAX)))
}

/// Returns when an account was stored; `None` for a `default` that is still a constant. Call [`store_default`] before [`issue`] then.
#[must_use]
pub fn stored_at(state: &State, account: &ObjectKey) -> Option<Timestamp> {
    let stored = document::stored(state, ResourceType::named(KubeKind::ServiceAccount), account)?;
    Some(stored.metadata.created_at)
}

/// Stores the account `default` of a namespace as it is.
///
/// # Errors
/// Fails if the cluster cannot store it.
pub fn store_default(write: &mut Write<'_>, namespace: &str) -> Result<(), Status> {
    SERVICE_ACCOUNTS.keep(write, ResourceType::named(KubeKind::ServiceAccount), namespace)
}

/// Issues a token for a volume of a pod on `node`.
///
/// The token that a pod gets by default is renewed every hour, but has the longest lifetime that the cluster allows, as in Kubernetes.
/// It therefore outlasts an outage of the servers, and serves programs that read it only once.
///
/// # Errors
/// Fails if the node runs no pod that mounts this token, the pod's grace period has passed, or its account does not exist.
pub fn issue_to_pod(
    state: &State,
    now: Timestamp,
    node: NodeId,
    id: ReplicaId,
    projection: &TokenProjection,
) -> Result<PodToken, ApiError> {
    let (replica, cluster) = running_on(state, now, node, id)?;
    let spec = state.extended_spec(replica);
    let Some(spec) = spec.filter(|spec| spec.template.tokens().contains(projection)) else {
        return Err(ApiError::denied(format!("replica {id}"), "does not mount this token"));
    };
    if spec.template.has_kubernetes_store() && *projection == TokenProjection::AUTOMOUNTED {
        return Ok(sign_without_account(cluster, now, CLAIM_STORE, id));
    }
    sign_for_pod(state, cluster, now, replica, projection)
}

/// Issues the tokens that a CSIDriver requests, for a pod on `node` that the caller knows to have a volume of that driver. Returns
/// them as the volume context has them, or nothing if there are no requests or the replica has no account.
///
/// # Errors
/// Fails if the pod is not meant to run on the node, or its account does not exist.
pub fn issue_to_csi_driver(
    state: &State,
    now: Timestamp,
    node: NodeId,
    id: ReplicaId,
    driver: &str,
) -> Result<String, ApiError> {
    let requests = state.csi_driver(driver).token_requests;
    if requests.is_empty()
        || state
            .replica(id)
            .and_then(|replica| account_name_of(state, replica))
            .is_none()
    {
        return Ok(String::new());
    }
    let (replica, cluster) = running_on(state, now, node, id)?;
    let mut tokens = json!({});
    for request in requests {
        let projection = TokenProjection {
            audience: request.audience,
            lifetime: request.lifetime.unwrap_or(TOKEN_LIFETIME_DEFAULT),
        };
        let token = sign_for_pod(state, cluster, now, replica, &projection)?;
        let expiry = format_time(
            now.after(projection.lifetime.min(cluster.config.max_token_ttl))
                .millis(),
        );
        tokens[projection.audience.as_str()] = json!({"token": token.text, "expirationTimestamp": expiry});
    }
    Ok(tokens.to_string())
}

fn account_name_of(state: &State, replica: &Replica) -> Option<String> {
    state.extended_spec(replica)?.template.identity.service_account.clone()
}

/// Returns a pod that may still get tokens on `node`, and the cluster that signs them.
fn running_on(
    state: &State,
    now: Timestamp,
    node: NodeId,
    id: ReplicaId,
) -> Result<(&Replica, &ClusterRecord), ApiError> {
    let replica = live_replica(state, id).filter(|replica| replica.node == Some(node));
    let replica = replica.filter(|replica| grace_end(state, replica).is_none_or(|end| now < end));
    let denied = || ApiError::denied(format!("replica {id}"), "is not meant to run on this node");
    replica.zip(state.cluster()).ok_or_else(denied)
}

fn sign_for_pod(
    state: &State,
    cluster: &ClusterRecord,
    now: Timestamp,
    replica: &Replica,
    projection: &TokenProjection,
) -> Result<PodToken, ApiError> {
    let name = account_name_of(state, replica).unwrap_or_default();
    let account = find(state, KubeKind::ServiceAccount, replica.namespace.as_str(), &name).ok_or_else(|| {
        let object = format!("serviceaccount {name:?}");
        ApiError::not_found(object, "not found")
    })?;
    let nominal = projection.lifetime.min(cluster.config.max_token_ttl);
    let is_extended = *projection == TokenProjection::AUTOMOUNTED;
    let lifetime = if is_extended {
        cluster.config.max_token_ttl
    } else {
        nominal
    };
    let audience = if projection.audience.is_empty() {
        ISSUER
    } else {
        projection.audience.as_str()
    };
    let mut claims = claims(&account, json!([audience]), now, now.after(lifetime));
    claims[CLAIM_REPLICA] = replica.id.to_string().into();
    claims[CLAIM_BINDING]["pod"] = json!({"name": pods::name_of(state, replica), "uid": pods::uid_in(state, replica)});
    Ok(PodToken {
        text: account_token::sign(cluster, &claims),
        renew_after: DurationMs(nominal.0 / 100 * RENEWAL_PERCENT).min(RENEWAL_INTERVAL_MAX),
    })
}

/// Issues the token with which the agent of `node` serves the Docker socket of a replica. It ends with the replica, and otherwise has the
/// longest lifetime that the cluster allows, because open streams end with it.
///
/// # Errors
/// Fails if the node runs no such replica that mounts the socket.
pub fn issue_to_docker_socket(
    state: &State,
    now: Timestamp,
    node: NodeId,
    id: ReplicaId,
) -> Result<PodToken, ApiError> {
    let is_local = state.replica(id).is_some_and(|replica| replica.node == Some(node));
    let is_valid = docker_socket_holder(state, id, NEVER).is_some_and(|holder| now < holder.expires_at);
    let denied = || {
        ApiError::denied(
            format!("replica {id}"),
            "is not meant to have a Docker socket on this node",
        )
    };
    let cluster = state.cluster().filter(|_| is_local && is_valid).ok_or_else(denied)?;
    Ok(sign_without_account(cluster, now, CLAIM_DOCKER_SOCKET, id))
}

/// Signs a token that names a replica in `claim`, with the longest lifetime that the cluster allows.
fn sign_without_account(cluster: &ClusterRecord, now: Timestamp, claim: &str, id: ReplicaId) -> PodToken {
    let lifetime = cluster.config.max_token_ttl;
    let claims = json!({claim: id.to_string(), "exp": now.after(lifetime).millis() / 1000});
    PodToken {
        text: account_token::sign(cluster, &claims),
        renew_after: DurationMs(lifetime.0 / 100 * RENEWAL_PERCENT).min(RENEWAL_INTERVAL_MAX),
    }
}

/// Returns a token of a rendered ServiceAccount that is bound to a Secret; `None` if `current` is one that need not be replaced. It
/// expires only in a cluster whose admin has lowered the maximum lifetime.
pub(crate) fn renew_for_secret(
    cluster: &ClusterRecord,
    now: Timestamp,
    (account, secret): (&Value, &Value),
    current: &str,
) -> Option<String> {
    let maximum = cluster.config.max_token_ttl;
    let mut wanted = claims(account, json!([ISSUER]), now, now.after(maximum));
    if maximum >= ClusterConfig::default().max_token_ttl {
        wanted.remove_at("exp");
    }
    wanted[CLAIM_BINDING]["secret"] = json!({"name": secret.text("metadata.name"), "uid": secret.text("metadata.uid")});
    let is_fresh = |held: Value| {
        let issued = held["iat"].as_u64().unwrap_or(0);
        let due = held["exp"]
            .as_u64()
            .map(|expiry| issued + expiry.saturating_sub(issued) * RENEWAL_PERCENT / 100);
        held[CLAIM_BINDING] == wanted[CLAIM_BINDING] && due.is_none_or(|due| now.millis() / 1000 <= due)
    };
    let held = AccountToken::parse(current).and_then(|token| token.verify(cluster));
    (!held.is_some_and(is_fresh)).then(|| account_token::sign(cluster, &wanted))
}

/// Gives a normalized `TokenRequest` its defaults and its status. `account` is the rendered ServiceAccount. Returns warnings if
/// the token may end sooner than was requested.
///
/// # Errors
/// Fails if the request is invalid, the object to bind the token to does not exist, or the creator is no longer valid.
pub fn issue(
    state: &State,
    env: &dyn Env,
    account: &Value,
    creator: &Creator,
    request: &mut Value,
) -> Result<Vec<String>, Status> {
    let key = ObjectKey::of(account);
    request.set_default("spec.expirationSeconds", TOKEN_LIFETIME_DEFAULT.0 / 1000);
    if request.items("spec.audiences").is_empty() {
        request.set("spec.audiences", vec![ISSUER]);
    }
    let lifetime = request.integer("spec.expirationSeconds");
    let lifetime = lifetime.filter(|seconds| LIFETIME_SECONDS.contains(seconds));
    let why = "must be at least 10 minutes and at most 2^32 seconds";
    let lifetime = lifetime.ok_or_else(|| invalid(request, "spec.expirationSeconds", why))?;
    let cluster = state
        .cluster()
        .ok_or_else(|| Status::internal("the cluster has no CA"))?;
    let now = env.now();
    let why = "the credential of the request is no longer valid";
    let forbidden = || Status::forbidden(ResourceType::named(KubeKind::ServiceAccount), &key.name, why);
    let creator = creator_claim(cluster, creator).ok_or_else(forbidden)?;
    let fixed_end = creator_end(state, &creator)
        .filter(|end| now < *end)
        .ok_or_else(forbidden)?;
    let requested_end = now.after(DurationMs::secs(lifetime.unsigned_abs()));
    let expires_at = requested_end
        .min(now.after(cluster.config.max_token_ttl))
        .min(fixed_end);
    let mut claims = claims(account, request.at("spec.audiences").clone(), now, expires_at);
    claims.set("jti", uid::generate(env));
    claims[CLAIM_CREATOR] = creator;
    claims[CLAIM_STORED_AT] = stored_at(state, &key).map(|at| at.0).into();
    if request.has("spec.boundObjectRef") {
        let (field, bound) = bind(state, &key, request.at("spec.boundObjectRef"))?;
        claims[CLAIM_BINDING].set(field, bound);
    }
    let token = account_token::sign(cluster, &claims);
    if token.len() > TOKEN_BYTES_MAX {
        let why = format!("the token would exceed {TOKEN_BYTES_MAX} bytes");
        return Err(invalid(request, "spec.audiences", &why));
    }
    request.set("metadata.name", key.name);
    request.set("metadata.namespace", key.namespace);
    request.set("metadata.creationTimestamp", format_time(now.millis()));
    let expiry = format_time(expires_at.millis());
    request.set("status", json!({"token": token, "expirationTimestamp": expiry}));
    let mut warnings = Vec::new();
    if expires_at < requested_end {
        request.set("spec.expirationSeconds", expires_at.since(now).0 / 1000);
        let cause = match expires_at == fixed_end {
            true => "together with the bearer token that requested it".to_string(),
            false => format!("after the cluster's maximum of {}", cluster.config.max_token_ttl),
        };
        warnings.push(format!("the token expires at {expiry}, {cause}"));
    }
    Ok(warnings)
}

/// Returns the claims of a token that is bound only to a rendered ServiceAccount.
fn claims(account: &Value, audiences: Value, issued_at: Timestamp, expires_at: Timestamp) -> Value {
    let key = ObjectKey::of(account);
    let mut claims = json!({
        "iss": ISSUER,
        "sub": principal(&key.namespace, &key.name).name,
        "iat": issued_at.millis() / 1000,
        "exp": expires_at.millis() / 1000,
        CLAIM_BINDING: {"namespace": key.namespace, "serviceaccount": {"name": key.name, "uid": account.text("metadata.uid")}},
    });
    claims["aud"] = audiences;
    claims
}

/// Returns the value of [`CLAIM_CREATOR`]. A token passes its own on, which is null for that of a pod or a Secret.
fn creator_claim(cluster: &ClusterRecord, creator: &Creator) -> Option<Value> {
    match creator {
        Creator::Certificate { role, id } => Some(json!({"identity": id, "role": role.as_str()})),
        Creator::Bearer(id) => Some(json!({"token": id.to_string()})),
        Creator::Account(token) => Some(token.verify(cluster)?[CLAIM_CREATOR].clone()),
    }
}

/// Returns the field and the value of the claim that binds a token to an object.
fn bind(state: &State, account: &ObjectKey, reference: &Value) -> Result<(&'static str, Value), Status> {
    let kind = reference.kind();
    let name = reference.text("name");
    let known = BOUND_KINDS.iter().find(|(known, _)| *known == kind);
    let (_, field) = known.ok_or_else(|| Status::bad_request("a token can only be bound to a Pod or a Secret"))?;
    let resource = ResourceType::named(kind);
    let found = verbs::get(state, resource, &ObjectKey::new(account.namespace.as_str(), name));
    let object = found.ok_or_else(|| Status::not_found(resource, name))?.value;
    let uid = object.text("metadata.uid");
    if !["", uid].contains(&reference.text("uid")) {
        let why = "the UID in the bound object reference does not match the UID in record";
        return Err(Status::conflict(resource, name, why));
    }
    if kind == KubeKind::Pod && crate::pod::service_account(object.at("spec")) != account.name {
        return Err(Status::bad_request(format!(
            "pod {name:?} runs as another service account"
        )));
    }
    Ok((*field, json!({"name": name, "uid": uid})))
}

/// Returns a rendered object that tokens may depend on.
fn find(state: &State, kind: KubeKind, namespace: &str, name: &str) -> Option<Value> {
    let found = verbs::get(state, ResourceType::named(kind), &ObjectKey::new(namespace, name))?;
    // A finalizer must not delay a revocation. A pod needs its token while it stops.
    let is_revoked = kind != KubeKind::Pod && found.value.has("metadata.deletionTimestamp");
    (!is_revoked).then_some(found.value)
}

fn invalid(request: &Value, path: &str, why: &str) -> Status {
    let resource = ResourceType {
        group: "authentication.k8s.io".into(),
        kind: "TokenRequest".into(),
        ..ResourceType::named(KubeKind::ServiceAccount).clone()
    };
    Status::invalid(&resource, "", &[FieldError::invalid(path, request.at(path), why)])
}
