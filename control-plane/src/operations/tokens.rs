//! Join tokens and registry tokens.

use std::collections::BTreeSet;

use gantry_model::limits::IDENTIFIER_BYTES_MAX;
use gantry_model::object::{RegistryAction, RegistryToken, RepositoryPattern, Role, TokenRecord};
use gantry_model::{ApiError, DurationMs};
use gantry_pki::{CertificateAuthority, RegistrySecret, Token};
use gantry_proto::Convert;
use gantry_proto::api::{CreateJoinTokenRequest, CreateRegistryTokenRequest, CreateTokenReply, RevokeTokensRequest};
use gantry_state::{Key, Object, Op, Precondition, RegistryKey, RegistryObject, State, Transaction};

use crate::context::Context;
use crate::context::current_call::Call;
use crate::membership::config::TOKEN_TTL_DEFAULT;

/// Creates a join token. The secret is returned only in this response.
///
/// # Errors
/// Fails if the role is unknown or `user`, or the write fails.
pub async fn create(context: &Context, request: &CreateJoinTokenRequest) -> Result<CreateTokenReply, ApiError> {
    let role = Role::from_proto(request.role).map_err(|error| error.within("role"))?;
    if role == Role::User {
        return Err(ApiError::invalid("role user", "requires a named user")
            .hint("create a user and its token with `gantry user add NAME --role ROLE`"));
    }
    let ttl = if request.ttl_ms == 0 {
        TOKEN_TTL_DEFAULT
    } else {
        DurationMs(request.ttl_ms)
    };
    let state = context.raft.linearizable().await?;
    let ca = CertificateAuthority::load(&context.cluster(&state)?.root)?;
    let (token, mut record) = Token::create(role, ca.digest(), ttl, context.env.as_ref());
    record.single_use = request.single_use;
    let expires_at_ms = record.expires_at.0;
    Call::set_target(&format!("{} ({role})", record.id));
    store(context, Object::Token(record)).await?;
    Ok(CreateTokenReply {
        token: token.to_string(),
        expires_at_ms,
    })
}

/// Revokes one token or all tokens of a role, and returns how many were revoked.
///
/// # Errors
/// Fails if no token matches or the write fails.
pub async fn revoke(context: &Context, request: &RevokeTokensRequest) -> Result<u32, ApiError> {
    let role = request.role.map(Role::from_proto).transpose();
    let role = role.map_err(|error| error.within("role"))?;
    if role.is_none() && request.id.is_empty() {
        return Err(ApiError::invalid("token", "requires an ID or a role"));
    }
    Call::set_target(match role {
        Some(role) if request.id.is_empty() => role.as_str(),
        Some(_) | None => request.id.as_str(),
    });
    let is_match = |token: &&TokenRecord| {
        role.is_none_or(|role| role == token.role) && (request.id.is_empty() || token.id.to_string() == request.id)
    };
    let select = |state: &State| {
        state
            .tokens()
            .filter(is_match)
            .map(|token| Key::Token(token.id))
            .collect()
    };
    let object = format!("token {}{}", role.map_or("", Role::as_str), request.id);
    delete(context, select, ApiError::not_found(object, "not found")).await
}

/// Creates a registry token. The secret is returned only in this response.
///
/// # Errors
/// Fails if an action is unknown, the actions or repositories are empty, or the write fails.
pub async fn create_for_registry(
    context: &Context,
    request: &CreateRegistryTokenRequest,
) -> Result<CreateTokenReply, ApiError> {
    if request.name.len().max(request.repositories.len()) > IDENTIFIER_BYTES_MAX {
        let reason = format!("name and repository pattern must not exceed {IDENTIFIER_BYTES_MAX} bytes");
        return Err(ApiError::invalid("registry token", reason));
    }
    let object = || format!("registry token {}", request.name);
    let invalid = |reason: String| ApiError::invalid(object(), reason);
    let actions = BTreeSet::<RegistryAction>::from_proto(request.actions.clone());
    let actions = actions.map_err(|error| error.within("actions"))?;
    if actions.is_empty() || request.repositories.is_empty() {
        return Err(invalid(
            "requires at least one action and a repository pattern".to_string(),
        ));
    }
    let now = context.env.now();
    let secret = RegistrySecret::create(context.env.as_ref());
    Call::set_target(&format!("{} ({})", secret.id, request.name));
    let token = RegistryToken {
        id: secret.id,
        name: request.name.clone(),
        secret_sha256: secret.sha256(),
        actions,
        repositories: RepositoryPattern(request.repositories.clone()),
        created_at: now,
        expires_at: (request.ttl_ms > 0).then(|| now.after(DurationMs(request.ttl_ms))),
    };
    let expires_at_ms = token.expires_at.map_or(0, |end| end.0);
    store(context, Object::Registry(RegistryObject::Token(token))).await?;
    Ok(CreateTokenReply {
        token: secret.to_string(),
        expires_at_ms,
    })
}

/// Revokes registry tokens by ID or name, and returns how many were revoked.
///
/// # Errors
/// Fails if no token matches or the write fails.
pub async fn revoke_for_registry(context: &Context, id_or_name: &str) -> Result<u32, ApiError> {
    Call::set_target(id_or_name);
    let is_match = |token: &&RegistryToken| {
        !id_or_name.is_empty() && (token.id.to_string() == id_or_name || token.name == id_or_name)
    };
    let select = |state: &State| {
        let tokens = state.registry_tokens().filter(is_match);
        tokens
            .map(|token| Key::Registry(RegistryKey::Token(token.id)))
            .collect()
    };
    let missing = ApiError::not_found(format!("registry token {id_or_name}"), "not found");
    let missing = missing.hint("run `gantry registry token ls` to list tokens");
    delete(context, select, missing).await
}

async fn store(context: &Context, token: Object) -> Result<(), ApiError> {
    let absent = Precondition::Absent(token.key());
    let transaction = Transaction::new(context.env.now(), vec![Op::put(token)]).requiring(absent);
    context.commit(|_| Ok(transaction.clone().into())).await.map(drop)
}

/// Deletes the selected tokens and returns their number, or fails with `missing` if there is none.
async fn delete<F>(context: &Context, select: F, missing: ApiError) -> Result<u32, ApiError>
where
    F: Fn(&State) -> Vec<Key> + Send + Sync,
{
    let decide = |state: &State| {
        let ops: Vec<Op> = select(state).into_iter().map(Op::Delete).collect();
        match u32::try_from(ops.len()).unwrap_or(u32::MAX) {
            0 => Err(missing.clone()),
            count => Ok((count, Transaction::new(context.env.now(), ops).into())),
        }
    };
    context.commit_returning(decide).await
}
