//! Revocation of admins, nodes and servers. `revocation` applies the result to the listeners.
//!
//! # Example
//!
//! The cluster has the admins `laptop` and `ci`, and the holder of `laptop` revokes identities by name.
//!
//! - `ci` is revoked. The transaction requires that the record of `laptop` is unchanged, so if `ci` revokes `laptop` at the same
//!   moment, only one of them succeeds. Revoking `ci` again by its id succeeds and changes nothing.
//! - `laptop` is refused, because it is the caller's own identity, or by now the last admin. `--force` overrides both.
//! - The agent of a registered node is refused even with `--force`. `gantry node rm` revokes it together with the node's removal.
//!
//! A server is revoked in two steps: [`mark_leaving`] before it leaves the Raft membership, and [`revoke_removed_server`] afterwards.

use std::net::IpAddr;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{IdentityRecord, Role};
use gantry_model::{ApiError, ErrorCode, ObjectKind, ObjectRef, ServerId, Timestamp};
use gantry_pki::CA_LIFETIME;
use gantry_proto::api::RevokeIdentityRequest;
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use crate::context::Context;
use crate::context::current_call::Call;
use crate::membership::config::host_of;

/// Minimum length of an identity ID prefix.
const PREFIX_MIN: usize = 3;

/// Revokes an admin, or an agent or server that has enrolled but is not a member, and returns its record.
///
/// # Errors
/// Fails if the identity is unknown, ambiguous or a cluster member. Without `force`, also fails for the caller and the
/// last admin.
pub async fn revoke(
    context: &Context,
    actor: &str,
    request: &RevokeIdentityRequest,
) -> Result<IdentityRecord, ApiError> {
    let call = Call::required()?;
    Call::set_target(&request.identity);
    context
        .commit_returning(|state| decide_revocation(context, state, &call.credential, actor, request))
        .await
}

/// Returns the record as it will be, and the transaction that revokes it. `credential` is the id of the caller's own identity or token.
fn decide_revocation(
    context: &Context,
    state: &State,
    credential: &str,
    actor: &str,
    request: &RevokeIdentityRequest,
) -> Result<(IdentityRecord, Decision), ApiError> {
    let now = context.env.now();
    let record = find(state, &request.identity)?;
    Call::set_target(&audit_target(record));
    let mut transaction = Transaction::new(now, Vec::new());
    // A client that has lost the response can repeat its request.
    if record.revoked_at.is_some() {
        return Ok((record.clone(), transaction.into()));
    }
    check_not_member(context, state, record)?;
    if record.role == Role::Admin && !request.force {
        // Two admins that revoke each other at the same time must not both succeed.
        let remaining = remaining_admin(state, credential, record, now)?;
        transaction
            .require
            .push(unchanged(state, Key::Identity(remaining.id.clone())));
    }
    add_revocation(&mut transaction, state, record.role, &record.id);
    let object = ObjectRef::new(record.role.as_str().into(), &record.id);
    let message = format!("{} revoked by {actor}", record.name);
    transaction
        .ops
        .push(Op::Record(NewEvent::new(object, EventKind::Revoked, message)));
    let revoked = IdentityRecord {
        revoked_at: Some(now),
        ..record.clone()
    };
    Ok((revoked, transaction.into()))
}

/// Returns how the audit log names an identity: `ID (admin laptop)`, or `ID (user alice/laptop)`. The ID comes first, because the caller
/// chooses the name, and a long one is truncated.
pub fn audit_target(record: &IdentityRecord) -> String {
    let IdentityRecord { id, role, name, .. } = record;
    match &record.user {
        Some(user) => format!("{id} ({role} {}/{name})", user.name),
        None => format!("{id} ({role} {name})"),
    }
}

/// Adds the revocation of an identity to `transaction`, unless it is already revoked.
pub fn add_revocation(transaction: &mut Transaction, state: &State, role: Role, id: &str) {
    if state.is_revoked(id) {
        return;
    }
    let at = transaction.at;
    let mut record = record_of(state, role, id, at);
    record.revoked_at = Some(at);
    // A server signs its own certificates, so its revocation must not expire with the last one on record.
    if role == Role::Server {
        record.expires_at = at.after(CA_LIFETIME);
    }
    store(transaction, state, record);
}

/// Marks a server for revocation once it has left the Raft membership.
///
/// # Errors
/// Fails if the write fails.
pub async fn mark_leaving(context: &Context, server: ServerId) -> Result<(), ApiError> {
    context
        .commit(|state| Ok(decide_leaving(state, server, context.env.now())))
        .await
        .map(drop)
}

/// Returns an empty decision for a server that is already revoked.
fn decide_leaving(state: &State, server: ServerId, now: Timestamp) -> Decision {
    let id = server.to_string();
    let mut transaction = Transaction::new(now, Vec::new());
    if !state.is_revoked(&id) {
        let mut record = record_of(state, Role::Server, &id, now);
        record.leaving = true;
        store(&mut transaction, state, record);
    }
    Decision::from(transaction)
}

/// Revokes a server that has left the Raft membership.
///
/// # Errors
/// Fails if the write fails.
pub async fn revoke_removed_server(context: &Context, server: ServerId) -> Result<(), ApiError> {
    context
        .commit(|state| Ok(decide_removed_server(context, state, server)))
        .await
        .map(drop)
}

/// Returns an empty decision for a server that is already revoked, or that is still a member and may be needed for the quorum.
fn decide_removed_server(context: &Context, state: &State, server: ServerId) -> Decision {
    let id = server.to_string();
    let mut transaction = Transaction::new(context.env.now(), Vec::new());
    let members = context.raft.members();
    if state.is_revoked(&id) || members.get(server).is_some() {
        return Decision::from(transaction);
    }
    add_revocation(&mut transaction, state, Role::Server, &id);
    let event = NewEvent::new(
        ObjectRef::new(ObjectKind::Server, &id),
        EventKind::Removed,
        "removed from the cluster and revoked",
    );
    transaction.ops.push(Op::Record(event));
    let server_hosts: Vec<String> = members.servers.iter().map(|member| host_of(&member.address)).collect();
    demote_nodes_without_server(&mut transaction, state, &server_hosts);
    Decision::from(transaction)
}

/// Takes `node.role == manager` from the nodes that are on none of the hosts of the remaining servers.
fn demote_nodes_without_server(transaction: &mut Transaction, state: &State, server_hosts: &[String]) {
    // A host name could denote any node's address. It is compared again when the node's next session opens.
    if server_hosts.iter().any(|host| host.parse::<IpAddr>().is_err()) {
        return;
    }
    for node in state.nodes() {
        if node.facts.runs_server && !server_hosts.contains(&host_of(&node.address)) {
            let mut worker = node.clone();
            worker.facts.runs_server = false;
            transaction.require.push(unchanged(state, Key::Node(node.id)));
            transaction.ops.push(Op::put(worker));
        }
    }
}

/// Returns the record of an identity. One without a record gets one that assumes the longest lifetime, because its revocation is
/// forgotten when the record expires.
fn record_of(state: &State, role: Role, id: &str, now: Timestamp) -> IdentityRecord {
    match state.identity(id) {
        Some(stored) => stored.clone(),
        None => IdentityRecord::new(role, id, "", now, now.after(CA_LIFETIME)),
    }
}

/// Stores a record on the condition that it has not changed. A concurrent renewal would otherwise lose its later expiry.
fn store(transaction: &mut Transaction, state: &State, record: IdentityRecord) {
    transaction
        .require
        .push(unchanged(state, Key::Identity(record.id.clone())));
    transaction.ops.push(Op::put(record));
}

fn object(record: &IdentityRecord) -> String {
    format!("{} {}", record.role, record.id)
}

/// Finds an identity by id, or one that is not revoked by id prefix or name.
fn find<'a>(state: &'a State, query: &str) -> Result<&'a IdentityRecord, ApiError> {
    if let Some(record) = state.identity(query) {
        return Ok(record);
    }
    let found: Vec<&IdentityRecord> = state
        .identities()
        .filter(|record| record.revoked_at.is_none() && is_named_by(record, query))
        .collect();
    let (code, reason) = match found.as_slice() {
        [only] => return Ok(*only),
        [] => (ErrorCode::NotFound, "not found".to_string()),
        several => (ErrorCode::Invalid, format!("matches {} identities", several.len())),
    };
    Err(ApiError::new(code, format!("identity {query}"), reason).hint("use an id from `gantry cluster identity ls`"))
}

/// Returns whether `query` is the name of an identity, or a prefix of its id.
fn is_named_by(record: &IdentityRecord, query: &str) -> bool {
    // Many identities have no name.
    let is_name = !query.is_empty() && record.name == query;
    let is_prefix = query.len() >= PREFIX_MIN && record.id.starts_with(query);
    is_name || is_prefix
}

/// Refuses a node or server of the cluster, which a revocation alone would leave as a member that can never connect.
fn check_not_member(context: &Context, state: &State, record: &IdentityRecord) -> Result<(), ApiError> {
    let id = &record.id;
    let command = match record.role {
        Role::Agent if id.parse().is_ok_and(|id| state.node(id).is_some()) => "node rm",
        Role::Server if id.parse().is_ok_and(|id| context.raft.members().get(id).is_some()) => "cluster remove",
        Role::Agent | Role::Server | Role::Admin | Role::User => return Ok(()),
    };
    Err(ApiError::conflict(object(record), "is a member of the cluster")
        .hint(format!("run `gantry {command} {id}`, which also revokes its identity")))
}

/// Returns an admin that keeps access when `record` is revoked.
fn remaining_admin<'a>(
    state: &'a State,
    credential: &str,
    record: &IdentityRecord,
    now: Timestamp,
) -> Result<&'a IdentityRecord, ApiError> {
    let other_admin = state
        .identities()
        .find(|other| other.role == Role::Admin && other.id != record.id && other.is_active(now));
    let reason = match other_admin {
        None => "is the last admin identity",
        Some(_) if credential == record.id => "is the caller's own identity",
        Some(other) => return Ok(other),
    };
    Err(ApiError::conflict(object(record), reason)
        .hint("revoke it with another admin identity (`gantry cluster token create admin`), or use --force"))
}
