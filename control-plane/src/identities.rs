//! Revocation of admins, nodes and servers. `revocation` applies the result to the listeners.

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{IdentityRecord, Role};
use gantry_model::{ApiError, ErrorCode, ObjectKind, ObjectRef, ServerId, Timestamp};
use gantry_pki::CA_LIFETIME;
use gantry_proto::api::RevokeIdentityRequest;
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use crate::config::host_of;
use crate::context::Context;
use crate::current_call::Call;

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
    let decide = |state: &State| {
        let now = context.env.now();
        let record = find(state, &request.identity)?;
        Call::set_target(&audit_target(record));
        let mut transaction = Transaction::new(now, Vec::new());
        if record.revoked_at.is_none() {
            check_not_member(context, state, record)?;
            if record.role == Role::Admin && !request.force {
                // Two admins that revoke each other at the same time must not both succeed.
                let remaining = remaining_admin(state, &call.credential, record, now)?;
                transaction
                    .require
                    .push(unchanged(state, Key::Identity(remaining.id.clone())));
            }
            add_revocation(&mut transaction, state, record.role, &record.id);
            let message = format!("{} revoked by {actor}", record.name);
            transaction.ops.push(Op::Record(NewEvent::new(
                ObjectRef::new(record.role.as_str().into(), &record.id),
                EventKind::Revoked,
                message,
            )));
        }
        let revoked = IdentityRecord {
            revoked_at: record.revoked_at.or(Some(now)),
            ..record.clone()
        };
        Ok((revoked, transaction.into()))
    };
    context.commit_returning(decide).await
}

/// Returns how the audit log names an identity: `ID (admin laptop)`, or `ID (user alice/laptop)`. The ID comes first, because the caller
/// chooses the name, and a long one is truncated.
pub fn audit_target(record: &IdentityRecord) -> String {
    let user = record.user.as_ref().map(|user| format!("{}/", user.name));
    format!(
        "{} ({} {}{})",
        record.id,
        record.role,
        user.unwrap_or_default(),
        record.name
    )
}

/// Adds the revocation of an identity to `transaction`.
pub fn add_revocation(transaction: &mut Transaction, state: &State, role: Role, id: &str) {
    let at = transaction.at;
    edit(transaction, state, (role, id), |record| {
        record.revoked_at = Some(at);
        // A server signs its own certificates, so its revocation must not expire with the last one on record.
        if role == Role::Server {
            record.expires_at = at.after(CA_LIFETIME);
        }
    });
}

/// Marks a server for revocation once it has left the Raft membership.
///
/// # Errors
/// Fails if the write fails.
pub async fn mark_leaving(context: &Context, server: ServerId) -> Result<(), ApiError> {
    let decide = |state: &State| {
        let mut transaction = Transaction::new(context.env.now(), Vec::new());
        edit(&mut transaction, state, (Role::Server, &server.to_string()), |record| {
            record.leaving = true
        });
        Ok(Decision::from(transaction))
    };
    context.commit(decide).await.map(drop)
}

/// Revokes a server that has left the Raft membership.
///
/// # Errors
/// Fails if the write fails.
pub async fn revoke_removed_server(context: &Context, server: ServerId) -> Result<(), ApiError> {
    let id = server.to_string();
    let decide = |state: &State| {
        let mut transaction = Transaction::new(context.env.now(), Vec::new());
        let members = context.raft.members();
        if state.is_revoked(&id) || members.get(server).is_some() {
            return Ok(Decision::from(transaction));
        }
        add_revocation(&mut transaction, state, Role::Server, &id);
        let event = NewEvent::new(
            ObjectRef::new(ObjectKind::Server, &id),
            EventKind::Removed,
            "removed from the cluster and revoked",
        );
        transaction.ops.push(Op::Record(event));
        // The node on its machine loses `node.role == manager`. A host name is compared again when the node's next session opens.
        let hosts: Vec<String> = members.servers.iter().map(|member| host_of(&member.address)).collect();
        let are_addresses = hosts.iter().all(|host| host.parse::<std::net::IpAddr>().is_ok());
        for node in state.nodes().filter(|node| node.facts.runs_server && are_addresses) {
            if !hosts.contains(&host_of(&node.address)) {
                let mut worker = node.clone();
                worker.facts.runs_server = false;
                transaction.require.push(unchanged(state, Key::Node(node.id)));
                transaction.ops.push(Op::put(worker));
            }
        }
        Ok(Decision::from(transaction))
    };
    context.commit(decide).await.map(drop)
}

/// Edits the record of an identity unless it is revoked. An identity without a record gets one that assumes the longest lifetime.
fn edit(
    transaction: &mut Transaction,
    state: &State,
    (role, id): (Role, &str),
    change: impl FnOnce(&mut IdentityRecord),
) {
    if state.is_revoked(id) {
        return;
    }
    let at = transaction.at;
    let unrecorded = || IdentityRecord::new(role, id, "", at, at.after(CA_LIFETIME));
    let mut record = state.identity(id).cloned().unwrap_or_else(unrecorded);
    change(&mut record);
    transaction
        .require
        .push(unchanged(state, Key::Identity(id.to_string())));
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
    let matches = |record: &&IdentityRecord| {
        let has_prefix = query.len() >= PREFIX_MIN && record.id.starts_with(query);
        record.revoked_at.is_none() && !query.is_empty() && (record.name == query || has_prefix)
    };
    let found: Vec<&IdentityRecord> = state.identities().filter(matches).collect();
    let (code, reason) = match found.as_slice() {
        [only] => return Ok(*only),
        [] => (ErrorCode::NotFound, "not found".to_string()),
        several => (ErrorCode::Invalid, format!("matches {} identities", several.len())),
    };
    Err(ApiError::new(code, format!("identity {query}"), reason).hint("use an id from `gantry cluster identity ls`"))
}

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
    let is_other = |other: &&IdentityRecord| other.role == Role::Admin && other.id != record.id && other.is_active(now);
    let reason = match state.identities().find(is_other) {
        None => "is the last admin identity",
        Some(_) if credential == record.id => "is the caller's own identity",
        Some(other) => return Ok(other),
    };
    Err(ApiError::conflict(object(record), reason)
        .hint("revoke it with another admin identity (`gantry cluster token create admin`), or use --force"))
}
