//! Issues the tokens of service accounts, and decides whom a token authenticates. See `docs/kubernetes/access.md`.
//!
//! **Invariant:** a token is valid only while its account and the object that it is bound to exist in the given state.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_env::Env;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_leader::account_token::{self, CLAIM_BINDING, CLAIM_REPLICA, TOKEN_BYTES_MAX};
pub use gantry_leader::account_token::{AccountToken, ISSUER};
use gantry_model::Timestamp;
use gantry_state::State;
use serde_json::{Value, json};

use crate::rbac::SERVICE_ACCOUNT_PREFIX;
use crate::{Object, ObjectKey, Write, document, operations, uid, workloads};

/// The default of `expirationSeconds`, and its range, as in kube-apiserver.
const LIFETIME_DEFAULT_SECONDS: i64 = 3600;
const LIFETIME_SECONDS: std::ops::RangeInclusive<i64> = 600..=1 << 32;

/// The kinds that a requested token can be bound to, each with its field in the claims.
const BOUND_KINDS: [(&str, &str); 2] = [("Pod", "pod"), ("Secret", "secret")];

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
    /// When the token expires; that of a pod does not.
    pub expires_at: Timestamp,
}

impl Holder {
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

/// Returns the holder of a token, for whichever audience; `None` if it is not valid.
#[must_use]
pub fn authenticate(state: &State, token: &AccountToken, now: Timestamp) -> Option<Holder> {
    let claims = token.verify(state.cluster()?)?;
    let expires_at = claims["exp"].as_u64().map(|seconds| seconds.saturating_mul(1000));
    let expires_at = Timestamp(expires_at.unwrap_or(u64::MAX));
    let (binding, mounted_in) = (&claims[CLAIM_BINDING], claims[CLAIM_REPLICA].as_str());
    let namespace = binding.text("namespace");
    // A pod keeps its token when its account is created again, since it would get a new one anyway.
    let bound = |kind: &str, field: &str| {
        let (name, uid) = (
            binding[field].text("name"),
            uid_of(state, kind, namespace, binding[field].text("name"))?,
        );
        (mounted_in.is_some() || binding[field].text("uid") == uid).then(|| (name.to_string(), uid))
    };
    let (name, uid) = bound("ServiceAccount", "serviceaccount")?;
    if binding.has("secret") {
        bound("Secret", "secret")?;
    }
    let pod = match mounted_in {
        Some(id) => {
            let replica = state.replica(id.parse().ok()?)?;
            let is_alive = !replica.observed.phase.is_terminal() && workloads::pods::is_visible(state, replica);
            is_alive.then_some(())?;
            Some((
                binding.text("pod.name").to_string(),
                workloads::pods::uid_in(state, replica),
            ))
        }
        None if binding.has("pod") => Some(bound("Pod", "pod")?),
        None => None,
    };
    (now < expires_at).then(|| Holder {
        principal: principal(namespace, &name),
        uid,
        audiences: claims.strings("aud"),
        pod,
        expires_at,
    })
}

/// Returns whether a rendered ServiceAccount is the constant `default`. Its uid returns after a deletion, so no token may be bound to it.
#[must_use]
pub fn is_constant(account: &Value) -> bool {
    uid::parse(account.text("metadata.uid")).is_none()
}

/// Stores an account that [is constant](is_constant), which gives it a uid of its own.
///
/// # Errors
/// Fails if the cluster cannot store it.
pub fn store(write: &mut Write<'_>, account: &Value) -> Result<Option<Object>, Status> {
    let resource = ResourceType::named("ServiceAccount");
    document::put(write, resource, account)?;
    Ok(operations::get(write.state(), resource, &ObjectKey::of(account)))
}

/// Gives a normalized `TokenRequest` its defaults and its status. `account` is the rendered ServiceAccount.
///
/// # Errors
/// Fails if the request is invalid, or the object to bind the token to does not exist.
pub fn issue(state: &State, env: &dyn Env, account: &Value, request: &mut Value) -> Result<(), Status> {
    let key = ObjectKey::of(account);
    request.set_default("spec.expirationSeconds", LIFETIME_DEFAULT_SECONDS);
    if request.items("spec.audiences").is_empty() {
        request.set("spec.audiences", vec![ISSUER]);
    }
    let lifetime = request.integer("spec.expirationSeconds");
    let lifetime = lifetime.filter(|seconds| LIFETIME_SECONDS.contains(seconds));
    let why = "must be at least 10 minutes and at most 2^32 seconds";
    let lifetime = lifetime.ok_or_else(|| invalid(request, "spec.expirationSeconds", why))?;
    let issued_at = env.now().millis() / 1000;
    let expires_at = issued_at + lifetime.unsigned_abs();
    let mut claims = account_token::claims(&key.namespace, &key.name);
    claims.set("aud", request.at("spec.audiences").clone());
    claims.set("iat", issued_at);
    claims.set("exp", expires_at);
    claims.set("jti", uid::generate(env));
    claims[CLAIM_BINDING].set("serviceaccount.uid", account.text("metadata.uid"));
    if request.has("spec.boundObjectRef") {
        let (field, bound) = bind(state, &key, request.at("spec.boundObjectRef"))?;
        claims[CLAIM_BINDING].set(field, bound);
    }
    let cluster = state
        .cluster()
        .ok_or_else(|| Status::internal("the cluster has no CA"))?;
    let token = account_token::sign(cluster, &claims);
    if token.len() > TOKEN_BYTES_MAX {
        let why = format!("the token would exceed {TOKEN_BYTES_MAX} bytes");
        return Err(invalid(request, "spec.audiences", &why));
    }
    request.set("metadata.name", key.name);
    request.set("metadata.namespace", key.namespace);
    request.set("metadata.creationTimestamp", format_time(issued_at * 1000));
    request.set(
        "status",
        json!({"token": token, "expirationTimestamp": format_time(expires_at * 1000)}),
    );
    Ok(())
}

/// Returns the field and the value of the claim that binds a token to an object.
fn bind(state: &State, account: &ObjectKey, reference: &Value) -> Result<(&'static str, Value), Status> {
    let (kind, name) = (reference.text("kind"), reference.text("name"));
    let known = BOUND_KINDS.iter().find(|(known, _)| *known == kind);
    let (kind, field) = known.ok_or_else(|| Status::bad_request("a token can only be bound to a Pod or a Secret"))?;
    let resource = ResourceType::named(kind);
    let found = operations::get(state, resource, &ObjectKey::new(account.namespace.as_str(), name));
    let object = found.ok_or_else(|| Status::not_found(resource, name))?.value;
    let uid = object.text("metadata.uid");
    if !["", uid].contains(&reference.text("uid")) {
        let why = "the UID in the bound object reference does not match the UID in record";
        return Err(Status::conflict(resource, name, why));
    }
    if *kind == "Pod" && crate::pod::service_account(object.at("spec")) != account.name {
        return Err(Status::bad_request(format!(
            "pod {name:?} runs as another service account"
        )));
    }
    Ok((*field, json!({"name": name, "uid": uid})))
}

fn uid_of(state: &State, kind: &str, namespace: &str, name: &str) -> Option<String> {
    let found = operations::get(state, ResourceType::named(kind), &ObjectKey::new(namespace, name))?;
    // A finalizer must not delay a revocation. A pod needs its token while it stops.
    let is_revoked = kind != "Pod" && found.value.has("metadata.deletionTimestamp");
    (!is_revoked).then(|| found.value.text("metadata.uid").to_string())
}

fn invalid(request: &Value, path: &str, why: &str) -> Status {
    let resource = ResourceType {
        group: "authentication.k8s.io".into(),
        kind: "TokenRequest".into(),
        ..ResourceType::named("ServiceAccount").clone()
    };
    Status::invalid(&resource, "", &[FieldError::invalid(path, request.at(path), why)])
}
