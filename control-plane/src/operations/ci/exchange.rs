//! Exchanges the ID token of a CI job for a session.
//!
//! **Invariant:** the session, the record of the used token and the audit record are one transaction, which requires that the rule is
//! unchanged. Of two exchanges of one token, on any servers and under any leaders, only one commits.

use std::fmt::Display;
use std::net::IpAddr;

use gantry_auth::{Principal, resource, verb};
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::ci::{CiRefusal, CiRule};
use gantry_model::{ApiError, Timestamp};
use gantry_proto::api::{ExchangeCiTokenReply, ExchangeCiTokenRequest};
use gantry_state::{Op, State};
use sha2::{Digest, Sha256};

use super::rules::key;
use crate::context::Context;
use crate::oidc;
use crate::operations::sign_in::sessions;

/// The object of all errors.
const OBJECT: &str = "ID token";

/// Serves `Ci.ExchangeCiToken`. `source` is the caller's address.
pub async fn exchange(
    context: &Context,
    request: &ExchangeCiTokenRequest,
    source: IpAddr,
) -> Result<ExchangeCiTokenReply, ApiError> {
    if oidc::unverified_claims(&request.id_token).is_none() {
        return Err(ApiError::invalid(OBJECT, "is not a JSON Web Token"));
    }
    if let Err(error) = oidc::throttle(context, source)
        && !is_acceptable(context, request).await
    {
        return Err(error);
    }
    let mut record = AuditRecord {
        at: context.env.now(),
        user: Principal::anonymous().name,
        source: source.to_string(),
        method: "gantry.api.v1.Ci/ExchangeCiToken".to_string(),
        verb: verb::CREATE.to_string(),
        resource: resource::SESSIONS.to_string(),
        ..AuditRecord::default()
    };
    let result = open_session(context, request, &mut record).await;
    if let Err(error) = &result {
        tracing::warn!(%source, job = record.name.as_str(), %error, "refused the ID token of a CI job");
        record.outcome = AuditOutcome::Denied;
        context.audit_later(record.bounded());
    }
    result.map(|token| ExchangeCiTokenReply { token })
}

/// Returns the session's bearer token. `record` names the job as soon as its issuer has vouched for it.
async fn open_session(
    context: &Context,
    request: &ExchangeCiTokenRequest,
    record: &mut AuditRecord,
) -> Result<String, ApiError> {
    let found = find_rule(&context.raft.linearizable().await?, &request.audience)?;
    let claims = match oidc::verify(context, &found.issuer, &request.id_token, &found.audience).await {
        Ok(claims) => claims,
        Err(error) if error.is_outage() => return Err(ApiError::unavailable(OBJECT, error.to_string())),
        Err(error) => return Err(refused(error)),
    };
    record.name = found.describe_job(&claims);
    let decide = |state: &State| -> Result<(String, Decision), ApiError> {
        let mut rule = find_rule(state, &request.audience)?;
        if rule.issuer != found.issuer {
            return Err(refused("its rule has been replaced"));
        }
        spend(state, &mut rule, &request.id_token, &claims, context.env.now())?;
        let (secret, session) = sessions::new_session(context.env.as_ref(), rule.user(), Vec::new(), rule.session_ttl);
        let allowed = AuditRecord {
            user: rule.user(),
            credential: session.id.to_string(),
            ..record.clone()
        };
        let mut transaction = sessions::store(state, session)?.requiring(unchanged(state, key(&rule)));
        transaction
            .ops
            .extend([Op::put(rule), Op::Audit(Box::new(allowed.bounded()))]);
        Ok((secret.to_string(), transaction.into()))
    };
    context.commit_returning(decide).await
}

/// Returns whether the local state would accept the token. Addresses share their limits, and a flood must not stop deployments.
async fn is_acceptable(context: &Context, request: &ExchangeCiTokenRequest) -> bool {
    let state = context.raft.state();
    let Ok(mut rule) = find_rule(&state, &request.audience) else {
        return false;
    };
    let verified = oidc::verify(context, &rule.issuer, &request.id_token, &rule.audience).await;
    verified.is_ok_and(|claims| spend(&state, &mut rule, &request.id_token, &claims, context.env.now()).is_ok())
}

/// Checks the claims of a verified token, and records it in the rule as used.
fn spend(state: &State, rule: &mut CiRule, token: &str, claims: &oidc::Claims, now: Timestamp) -> Result<(), ApiError> {
    rule.check_claims(claims).map_err(refused)?;
    let issued_at = oidc::time_claim(claims, "iat").ok_or_else(|| refused("it lacks the claim iat"))?;
    let restored_at = state.recovery().map(|recovery| recovery.at);
    // A restore under a clock that was years ahead must not lock out all jobs until then.
    let restored_at = restored_at.filter(|at| !at.is_ahead_of(now));
    rule.used
        .insert(issued_at, digest(token), restored_at)
        .map_err(replayed)
}

fn find_rule(state: &State, audience: &str) -> Result<CiRule, ApiError> {
    let rule = state.ci_rules().find(|rule| rule.audience == audience);
    rule.cloned().ok_or_else(|| refused("no CI rule has this audience"))
}

/// Identifies a token by its signed part. Forgejo sets no `jti`, and anyone can derive a second valid ECDSA signature from the first.
/// A collision would only refuse a token, so 64 bits suffice.
fn digest(token: &str) -> u64 {
    let payload = token.split('.').nth(1).unwrap_or_default();
    let hash = Sha256::digest(payload.as_bytes());
    hash.iter()
        .take(8)
        .fold(0_u64, |digest, byte| (digest << 8) | u64::from(*byte))
}

fn refused(reason: impl Display) -> ApiError {
    ApiError::denied(OBJECT, format!("is refused: {reason}")).hint("an admin can list the rules with `gantry ci ls`")
}

fn replayed(reason: CiRefusal) -> ApiError {
    let error = ApiError::conflict(OBJECT, format!("is refused: {reason}"));
    error.hint("run `gantry ci token` once in a job, and keep its result; or start the job again")
}
