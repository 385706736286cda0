//! The steps of a CA rotation, and who holds up the next one. See `docs/design/keys.md`.
//!
//! **Invariant:** the old root is never retired while a server, a ready node or the caller depends on it.

use std::collections::BTreeMap;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{ClusterRecord, Role};
use gantry_model::resource::{Kind, Spec};
use gantry_model::{ApiError, ObjectKind, ObjectRef, Timestamp};
use gantry_pki::{CaDigest, CertificateAuthority, account_token};
use gantry_proto::Convert;
use gantry_proto::api::rotate_ca_request::Step;
use gantry_proto::api::{CaStatus, PendingIdentity, RotateCaRequest};
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use crate::context::Context;
use crate::context::current_call::Call;

/// Maximum number of identities or tokens that an error names.
const NAMED_MAX: usize = 8;

/// Returns the state of the CA.
///
/// # Errors
/// Fails without a quorum.
pub async fn status(context: &Context) -> Result<CaStatus, ApiError> {
    let state = context.raft.linearizable().await?;
    describe(context, &state, &Call::required()?.credential)
}

/// Takes one step unless it was already taken, and returns the state after it.
///
/// # Errors
/// Fails if the step is out of order, or would lock out a member or a client.
pub async fn rotate(context: &Context, request: &RotateCaRequest) -> Result<CaStatus, ApiError> {
    let call = Call::required()?;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let mut cluster = context.cluster(state)?.clone();
        let status = describe(context, state, &call.credential)?;
        let mut ops = Vec::new();
        let message = match request.step() {
            Step::Unspecified => return Err(ApiError::invalid("step", "is required")),
            Step::Start => start(context, &mut cluster)?,
            Step::SwitchMembers | Step::Retire if request.new_root == status.root => None,
            Step::SwitchMembers | Step::Retire if request.new_root != status.new_root => {
                return Err(conflict("is not in progress").hint("see `gantry cluster ca status`"));
            }
            Step::SwitchMembers => switch_members(&mut cluster, &status, request)?,
            Step::Retire => {
                ops.extend(state.tokens().map(|token| Op::Delete(Key::Token(token.id))));
                Some(retire(&mut cluster, &status, request)?)
            }
        };
        if let Some(message) = message {
            cluster.keys.ca_generation += 1;
            let event = NewEvent::new(
                ObjectRef::new(ObjectKind::Cluster, &cluster.name),
                EventKind::Updated,
                message,
            );
            ops.extend([Op::put(cluster), Op::Record(event)]);
        }
        Ok(Decision::from(
            Transaction::new(context.env.now(), ops).requiring(unchanged(state, Key::Cluster)),
        ))
    };
    context.commit(decide).await?;
    status(context).await
}

fn start(context: &Context, cluster: &mut ClusterRecord) -> Result<Option<String>, ApiError> {
    if cluster.keys.ca_rotation.is_some() {
        return Ok(None);
    }
    let rotation = CertificateAuthority::load(&cluster.root)?.start_rotation(&cluster.name, context.env.as_ref())?;
    cluster.keys.ca_rotation = Some(rotation);
    Ok(Some("started a CA rotation".to_string()))
}

fn switch_members(
    cluster: &mut ClusterRecord,
    status: &CaStatus,
    request: &RotateCaRequest,
) -> Result<Option<String>, ApiError> {
    let rotation = cluster.keys.ca_rotation.as_mut();
    let Some(rotation) = rotation.filter(|rotation| !rotation.signs_members) else {
        return Ok(None);
    };
    if !status.token_holders.is_empty() && !request.ca_installed {
        let holders = some_of(status.token_holders.clone());
        let reason = format!("the holders of these tokens may trust only the old root: {holders}");
        return Err(conflict(reason).hint(
            "give them both roots, which `gantry context ca` prints, then run `gantry cluster ca rotate --ca-installed`",
        ));
    }
    rotation.signs_members = true;
    Ok(Some(
        "the new root signs the certificates of servers and agents".to_string(),
    ))
}

fn retire(cluster: &mut ClusterRecord, status: &CaStatus, request: &RotateCaRequest) -> Result<String, ApiError> {
    let rotation = cluster.keys.ca_rotation.take();
    let rotation = rotation.filter(|rotation| rotation.signs_members);
    let rotation = rotation.ok_or_else(|| conflict("does not sign for servers and agents yet"))?;
    let name = |identity: &PendingIdentity| format!("{} ({})", identity.name, identity.id);
    let blocking = status
        .pending
        .iter()
        .filter(|identity| identity.required || !request.force);
    let blocking: Vec<String> = blocking.map(name).collect();
    if !blocking.is_empty() {
        let reason = format!("these identities still depend on the old root: {}", some_of(blocking));
        return Err(conflict(reason).hint("see `gantry cluster ca status`"));
    }
    let retired = std::mem::replace(&mut cluster.root, rotation.root);
    if request.keep_account_tokens {
        cluster
            .keys
            .retired_token_keys
            .push(account_token::public_key(&retired));
    } else {
        cluster.keys.retired_token_keys.clear();
    }
    let message = "retired the old root, and revoked all join tokens";
    if status.pending.is_empty() {
        return Ok(message.to_string());
    }
    let lost = some_of(status.pending.iter().map(name).collect());
    Ok(format!("{message}; these identities lost access: {lost}"))
}

fn describe(context: &Context, state: &State, caller: &str) -> Result<CaStatus, ApiError> {
    let cluster = context.cluster(state)?;
    let mut status = CaStatus {
        root: CaDigest::from_pem(&cluster.root.certificate_pem)?.to_string(),
        ca_pem: cluster.trusted_pem(),
        ..CaStatus::default()
    };
    if let Some(rotation) = &cluster.keys.ca_rotation {
        status.new_root = CaDigest::from_pem(&rotation.root.certificate_pem)?.to_string();
        status.started_at_ms = rotation.started_at.0;
        status.signs_members = rotation.signs_members;
        status.pending = pending(context, state, &status.new_root, caller);
        status.token_holders = token_holders(state, context.env.now());
    }
    Ok(status)
}

/// Returns the members, and the holders of other valid certificates, that have not stored a certificate of the new root.
fn pending(context: &Context, state: &State, new_root: &str, caller: &str) -> Vec<PendingIdentity> {
    let mut all = BTreeMap::new();
    let now = context.env.now();
    for record in state.identities().filter(|record| record.is_active(now)) {
        let name = match &record.user {
            Some(user) if state.user(user).is_none() => continue,
            Some(user) => format!("{} on {}", user.name, record.name),
            None => record.name.clone(),
        };
        all.insert((record.role, record.id.clone()), (name, record.id == caller));
    }
    // A member counts even if its certificate has expired.
    for node in state.nodes() {
        all.insert(
            (Role::Agent, node.id.to_string()),
            (node.name.clone(), state.is_ready(node.id)),
        );
    }
    for member in context.raft.members().servers {
        all.insert((Role::Server, member.id.to_string()), (member.address, true));
    }
    all.retain(|(_, id), _| state.identity(id).and_then(|record| record.renewed_by.as_deref()) != Some(new_root));
    all.into_iter()
        .map(|((role, id), (name, required))| PendingIdentity {
            role: role.to_proto(),
            id,
            name,
            required,
        })
        .collect()
}

fn token_holders(state: &State, now: Timestamp) -> Vec<String> {
    let registry = state.registry_tokens().filter(|token| token.is_valid(now));
    let registry = registry.map(|token| {
        format!("registry token {} {}", token.id, token.name)
            .trim_end()
            .to_string()
    });
    let mut holders: Vec<String> = registry.collect();
    for resource in state.resources(Kind::AccessToken) {
        if let Spec::AccessToken(token) = &resource.spec
            && now < token.expires_at
            && state.user(&token.user).is_some()
        {
            holders.push(format!("bearer token of user {}", token.user.name));
        }
    }
    holders.sort();
    holders.dedup();
    holders
}

fn some_of(mut names: Vec<String>) -> String {
    if names.len() > NAMED_MAX {
        let more = names.split_off(NAMED_MAX).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}

fn conflict(reason: impl Into<String>) -> ApiError {
    ApiError::conflict("CA rotation", reason)
}
