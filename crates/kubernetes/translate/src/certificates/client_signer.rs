//! The signer of the client certificates of users.
//!
//! **Invariant:** each certificate belongs to a stored identity of a user, so it can be revoked, and is never one of a member or an admin.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_env::{Env, FreshIds};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::{resources, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{IdentityRecord, Role};
use gantry_model::resource::{Kind, Resource, Spec, UserRef, UserSpec};
use gantry_model::{ApiError, DurationMs, ErrorCode, Name, ObjectRef};
use gantry_pki::{CertificateAuthority, ClientRequest, Subject, Validity};
use gantry_state::{Key, NewEvent, Op, State, Transaction};
use serde_json::Value;

use crate::{Write, status_of};

pub(super) const NAME: &str = "kubernetes.io/kube-apiserver-client";

/// The usages that a request may have. It must have the first.
const USAGES: [&str; 3] = ["client auth", "digital signature", "key encipherment"];

/// Signs an approved request, and creates its user if necessary. Returns the value of `status.certificate`, or why there can be none.
///
/// # Errors
/// Fails if the approver could not give that user a credential through the native API.
pub(super) fn sign(
    write: &mut Write<'_>,
    resource: &ResourceType,
    request: &Value,
) -> Result<Result<String, ApiError>, Status> {
    let issued = parse(request).and_then(|(user, der)| {
        authorize(write, &user)?;
        issue(write.state(), write.env, request, &user, &der)
    });
    match issued {
        Ok((certificate, transaction)) => write.add(transaction).map(|()| Ok(STANDARD.encode(certificate))),
        Err(error) if error.code == ErrorCode::Denied => {
            Err(status_of(resource, request.text("metadata.name"), &error))
        }
        Err(error) => Ok(Err(error)),
    }
}

/// Returns the user that a request names, and the request in DER.
fn parse(request: &Value) -> Result<(Resource, Vec<u8>), ApiError> {
    let usages = request.strings("spec.usages");
    if usages.iter().all(|usage| usage != USAGES[0]) || usages.iter().any(|usage| !USAGES.contains(&usage.as_str())) {
        let reason = "expected `client auth`, and at most also `digital signature` and `key encipherment`";
        return Err(ApiError::invalid("spec.usages", reason));
    }
    let parsed = ClientRequest::from_pem(&STANDARD.decode(request.text("spec.request")).unwrap_or_default())?;
    let name = |text: &String| {
        Name::new(text.as_str()).map_err(|error| ApiError::invalid(format!("subject {text:?}"), error.to_string()))
    };
    let groups: BTreeSet<Name> = parsed.groups.iter().map(name).collect::<Result<_, _>>()?;
    let groups = Vec::from_iter(groups);
    let user = Resource::new(None, name(&parsed.user)?, Spec::User(UserSpec { groups }));
    Ok((user, parsed.der))
}

fn authorize(write: &Write<'_>, user: &Resource) -> Result<(), ApiError> {
    let authorizer = Authorizer::new(write.state().rbac());
    for plural in [Kind::User.plural(), resource::USERS_TOKEN] {
        let create = Attributes::new(verb::CREATE, plural, Scope::Cluster).named(user.metadata.name.as_str());
        authorizer.authorize(write.principal, &create)?;
    }
    authorizer.check_escalation(write.principal, user)
}

/// Returns a certificate, and the transaction that stores its identity.
fn issue(
    state: &State,
    env: &dyn Env,
    request: &Value,
    user: &Resource,
    der: &[u8],
) -> Result<(String, Transaction), ApiError> {
    let (owner, mut transaction) = find_or_create(state, env, user)?;
    let cluster = state
        .cluster()
        .ok_or_else(|| ApiError::internal("cluster", "has no CA"))?;
    let maximum = cluster.config.max_token_ttl;
    let requested = request.at("spec.expirationSeconds").as_u64().map(DurationMs::secs);
    let validity = Validity::starting(env.now(), requested.unwrap_or(maximum).min(maximum));
    let subject = Subject {
        role: Role::User,
        id: env.node_id().to_string(),
    };
    let certificate = CertificateAuthority::signer(cluster, Role::User)?.sign(der, &subject, validity, env)?;
    let name = request.text("metadata.name");
    let mut identity = IdentityRecord::new(Role::User, &subject.id, name, env.now(), validity.not_after);
    let object = ObjectRef::new(Role::User.as_str().into(), &subject.id);
    let message = format!("{} enrolled with the CertificateSigningRequest {name}", owner.name);
    identity.user = Some(owner);
    identity.is_final = true;
    // A certificate of the new root does not hold up a rotation.
    let rotation = cluster.keys.rotation_for(Role::User);
    let digest = rotation.map(|rotation| gantry_pki::CaDigest::from_pem(&rotation.root.certificate_pem));
    identity.renewed_by = digest.transpose()?.map(|digest| digest.to_string());
    let event = NewEvent::new(object, EventKind::Enrolled, message);
    transaction.ops.extend([Op::put(identity), Op::Record(event)]);
    Ok((certificate, transaction))
}

/// Groups belong to the user and not to a certificate, so an existing user must have exactly those of the request.
fn find_or_create(state: &State, env: &dyn Env, requested: &Resource) -> Result<(UserRef, Transaction), ApiError> {
    let Some(stored) = state.resource(&requested.key()) else {
        let admitted = resources::create(state, env, requested)?;
        return Ok((resources::user_ref(&admitted.resource), admitted.transaction));
    };
    let groups = |user: &Resource| match &user.spec {
        Spec::User(spec) => spec.groups.iter().cloned().collect(),
        _ => BTreeSet::<Name>::new(),
    };
    if groups(stored) != groups(requested) {
        let error = ApiError::conflict(
            stored.key().to_string(),
            "exists with other groups than the request has",
        );
        return Err(error.hint("see `gantry user ls`"));
    }
    let precondition = unchanged(state, Key::Resource(stored.key()));
    Ok((
        resources::user_ref(stored),
        Transaction::new(env.now(), Vec::new()).requiring(precondition),
    ))
}
