//! Stores, certifies, lists and ends sessions.

use std::net::IpAddr;

use gantry_auth::{resource, verb};
use gantry_env::Env;
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::limits::IDENTIFIER_BYTES_MAX;
use gantry_model::object::Role;
use gantry_model::sign_in::{ID_TOKEN_TTL_MAX, Session};
use gantry_model::{ApiError, DurationMs, Timestamp, TokenId};
use gantry_pki::{AccessSecret, CertificateAuthority, Subject, Validity};
use gantry_proto::Convert;
use gantry_proto::api::{EnrollReply, ListSessionsReply, RevokeSessionsReply, SessionSummary};
use gantry_state::{Key, Op, Precondition, SignInKey, State, Transaction};

use super::shares;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::oidc::{self, CLOCK_SKEW_MAX};

/// Bounds the memory of sessions, and the leader's requests to providers.
const SESSIONS_MAX: usize = 5000;

/// A further session of a user ends the oldest.
const USER_SESSIONS_MAX: usize = 32;

/// The number of users whose ID tokens can be revoked at one provider within [`ID_TOKEN_TTL_MAX`].
const REVOCATIONS_MAX: usize = 2000;

/// Returns a session that needs no confirmations, and its token.
pub fn new_session(env: &dyn Env, user: String, groups: Vec<String>, ttl: DurationMs) -> (AccessSecret, Session) {
    let secret = AccessSecret::create(env);
    let now = env.now();
    let session = Session {
        id: secret.id(),
        secret_sha256: secret.sha256(),
        user,
        groups,
        charged_to: None,
        created_at: now,
        expires_at: now.after(ttl),
        recovered_at: None,
        grant: None,
    };
    (secret, session)
}

/// Returns the transaction that stores a new session. Concurrent ones can exceed the limits slightly.
pub fn store(state: &State, mut session: Session) -> Result<Transaction, ApiError> {
    let mut own: Vec<&Session> = state.sessions().filter(|other| other.user == session.user).collect();
    own.sort_by_key(|other| other.created_at);
    let oldest = own.into_iter().rev().skip(USER_SESSIONS_MAX - 1);
    let replaced: Vec<TokenId> = oldest.map(|other| other.id).collect();
    let mut ops: Vec<Op> = replaced.iter().map(|id| Op::Delete(key(*id))).collect();
    if ops.is_empty() && state.sessions().count() >= SESSIONS_MAX {
        let error = ApiError::exhausted("cluster", format!("already has {SESSIONS_MAX} sessions"));
        return Err(error.hint("an admin can end some with `gantry sso revoke`"));
    }
    if session.grant.is_some() {
        let remaining = state.sessions().filter(|other| !replaced.contains(&other.id));
        let charged = remaining.filter_map(|other| other.charged_to.as_ref());
        session.charged_to = shares::charge(&shares::scopes(state, &session), charged)?;
    }
    session.recovered_at = state.recovery().map(|recovery| recovery.at);
    let absent = Precondition::Absent(key(session.id));
    let now = session.created_at;
    ops.push(Op::put(session));
    Ok(Transaction::new(now, ops).requiring(absent))
}

/// Serves `SignIn.CertifySession`. The certificate needs no record, because it names its session.
pub fn certify(context: &Context, csr_der: &[u8]) -> Result<EnrollReply, ApiError> {
    let call = Call::required()?;
    let state = context.raft.state();
    let now = context.env.now();
    let session = call
        .credential
        .parse()
        .ok()
        .and_then(|id| state.active_session(id, now));
    let session = session
        .filter(|session| session.user == call.authenticated)
        .ok_or_else(|| ApiError::invalid("credential", "is not the token of a session"))?;
    let cluster = context.cluster(&state)?;
    let subject = Subject {
        role: Role::User,
        id: session.certificate_id(),
    };
    let validity = Validity::starting(now, session.expires_at.since(now));
    let ca = CertificateAuthority::signer(cluster, Role::User)?;
    let members = context.raft.members();
    Ok(EnrollReply {
        certificate_pem: ca.sign(csr_der, &subject, validity, context.env.as_ref())?,
        role: subject.role.to_proto(),
        id: subject.id,
        ca_pem: cluster.trusted_pem(),
        servers: members.servers.iter().map(|server| server.address.clone()).collect(),
        cluster_name: cluster.name.clone(),
        key_policy: None,
    })
}

/// Ends the session that has this token, if there is one. `source` is the caller's address.
pub async fn sign_out(context: &Context, secret: &AccessSecret, source: IpAddr) -> Result<(), ApiError> {
    // Any client gets this far, and causes a round of Raft. A flood must not keep a session open.
    if session_of(&context.raft.state(), secret).is_none() {
        oidc::throttle(context, source)?;
    }
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let mut ops = Vec::new();
        if let Some(session) = session_of(state, secret) {
            let record = AuditRecord {
                user: session.user.clone(),
                credential: session.id.to_string(),
                method: "gantry.api.v1.SignIn/SignOut".to_string(),
                ..audit_record(context, verb::DELETE, &source.to_string())
            };
            ops.extend([deletion(session), Op::Audit(Box::new(record.bounded()))]);
        }
        Ok(Transaction::new(context.env.now(), ops).into())
    };
    context.commit(decide).await.map(drop)
}

fn session_of<'a>(state: &'a State, secret: &AccessSecret) -> Option<&'a Session> {
    let session = state.session(secret.id())?;
    secret.matches_digest(&session.secret_sha256).then_some(session)
}

/// Serves `SignIn.ListSessions`.
pub async fn list(context: &Context) -> Result<ListSessionsReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let now = context.env.now();
    let mut sessions: Vec<SessionSummary> = state
        .sessions()
        .filter(|session| !state.has_session_ended(session, now))
        .map(|session| SessionSummary {
            id: session.id.to_string(),
            user: session.user.clone(),
            created_at_ms: session.created_at.millis(),
            expires_at_ms: session.expires_at.millis(),
            active: now < session.active_until(),
            failure: session.failure().to_string(),
        })
        .collect();
    sessions.sort_by_key(|session| session.created_at_ms);
    Ok(ListSessionsReply { sessions })
}

/// Serves `SignIn.RevokeSessions`.
pub async fn revoke(context: &Context, target: &str) -> Result<RevokeSessionsReply, ApiError> {
    if target.is_empty() || target.len() > IDENTIFIER_BYTES_MAX {
        return Err(ApiError::invalid("target", "expected a user, or the ID of a session"));
    }
    Call::set_target(target);
    context
        .commit_returning(|state| decide_revocation(state, target, context.env.now()))
        .await
}

fn decide_revocation(state: &State, target: &str, now: Timestamp) -> Result<(RevokeSessionsReply, Decision), ApiError> {
    let id = target.parse::<TokenId>().ok();
    let selected = state
        .sessions()
        .filter(|session| session.user == target || Some(session.id) == id);
    let mut transaction = Transaction::new(now, selected.map(deletion).collect());
    let sessions = u32::try_from(transaction.ops.len()).unwrap_or(u32::MAX);
    if let Some(provider) = target.split_once(':').and_then(|(prefix, _)| state.provider(prefix)) {
        let key = Key::SignIn(SignInKey::Provider(provider.name.to_string()));
        let mut provider = provider.clone();
        provider.revoked_at.retain(|_, at| now.since(*at) <= ID_TOKEN_TTL_MAX);
        // The provider's clock may be ahead.
        provider
            .revoked_at
            .insert(target.to_string(), now.after(CLOCK_SKEW_MAX));
        if provider.revoked_at.len() > REVOCATIONS_MAX {
            let error = ApiError::exhausted(key.to_string(), format!("has {REVOCATIONS_MAX} recent revocations"));
            return Err(error.hint("`gantry sso rm` ends the access of all its users"));
        }
        transaction.require.push(unchanged(state, key));
        transaction.ops.push(Op::put(provider));
    }
    if transaction.ops.is_empty() {
        let error = ApiError::not_found(format!("session or user {target}"), "not found");
        return Err(error.hint("use an ID or a PROVIDER:NAME from `gantry sso sessions`"));
    }
    Ok((RevokeSessionsReply { sessions }, transaction.into()))
}

/// Returns the record of an allowed call on a session, without its user and method.
pub fn audit_record(context: &Context, verb: &str, source: &str) -> AuditRecord {
    AuditRecord {
        at: context.env.now(),
        source: source.to_string(),
        verb: verb.to_string(),
        resource: resource::SESSIONS.to_string(),
        outcome: AuditOutcome::Allowed,
        ..AuditRecord::default()
    }
}

/// Returns the operation that ends a session.
pub fn deletion(session: &Session) -> Op {
    Op::Delete(key(session.id))
}

/// Returns the key of a session.
pub const fn key(id: TokenId) -> Key {
    Key::SignIn(SignInKey::Session(id))
}
