//! The leader's task that has sessions confirmed by their providers, and deletes those that have ended.
//!
//! **Invariant:** access needs a recent confirmation, so no failure of this task can prolong it.
//!
//! # Example
//!
//! ann signs in at 9:00, and the provider's `recheck` is 5 minutes. At 9:02:30 the leader redeems her refresh token.
//!
//! - The provider answers: her groups and the new refresh token are stored, and she has access until 9:07:30.
//! - It refuses the token, because she was disabled: the session is deleted.
//! - It is unreachable: the leader tries every minute. From 9:05 she has no access, until an attempt succeeds.
//!
//! Using a refresh token twice revokes its successor. The leader therefore postpones the next attempt in Raft before it asks, and stores
//! the answer even if it has been deposed by then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gantry_auth::{Principal, verb};
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::audit::AuditRecord;
use gantry_model::sign_in::{Provider, ProviderGrant, ProviderToken, Session};
use gantry_model::{ApiError, Bytes64, DurationMs, Name, Timestamp};
use gantry_state::{Op, State, Table, Transaction};
use hyper::StatusCode;
use tokio::task::JoinHandle;

use super::sessions;
use crate::context::Context;
use crate::oidc::{Client, OidcError, Profile, Tokens};
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger, spawn_detached};

const NAME: &str = "sign-in-sessions";

/// Minimum time between two passes, each of which visits every session.
const PAUSE: Duration = Duration::from_millis(200);

/// The concurrent requests to one provider.
const BATCH_MAX: usize = 32;

/// The longest time between two attempts. It exceeds the timeouts of an attempt's requests.
const RETRY_MAX: DurationMs = DurationMs::secs(60);

/// How often an answer is proposed. Each attempt waits for an election by itself.
const STORE_ATTEMPTS: usize = 5;

/// Has the sessions confirmed when they are due.
#[derive(Default)]
pub struct RecheckSessions {
    /// One batch per provider, so that one that hangs does not delay the others. A batch outlives the term.
    batches: BTreeMap<Name, JoinHandle<()>>,
}

#[tonic::async_trait]
impl Task for RecheckSessions {
    fn schedule(&self) -> Schedule {
        Schedule::new(NAME, Trigger::Changes(|change| change.key.table() == Table::SignIn))
            .with_pause(Pause::fixed(PAUSE))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let deleted = context
            .commit_step(|state| delete_ended(state, context.env.now()))
            .await;
        // The other sessions need their confirmations even if that has failed.
        let next_at = start_batches(context, &context.raft.state(), &mut self.batches);
        deleted?;
        Ok(next_at.map_or(Next::Idle, |at| Next::Within(at.since(context.env.now()).to_std())))
    }
}

fn delete_ended(state: &State, now: Timestamp) -> Transaction {
    let ended = state.sessions().filter(|session| state.has_session_ended(session, now));
    Transaction::new(now, ended.map(sessions::deletion).collect())
}

/// Starts a batch for each provider that needs one. Returns when a session is next due.
fn start_batches(
    context: &Arc<Context>,
    state: &State,
    batches: &mut BTreeMap<Name, JoinHandle<()>>,
) -> Option<Timestamp> {
    let now = context.env.now();
    batches.retain(|_, batch| !batch.is_finished());
    for provider in state.providers() {
        if state
            .sessions_at(&provider.name)
            .any(|session| is_due(session.due_at(), provider.recheck, now))
        {
            batches
                .entry(provider.name.clone())
                .or_insert_with(|| spawn_detached(context, NAME, run_batch(context.clone(), provider.clone())));
        }
    }
    state.sessions().map(Session::due_at).min()
}

/// A check that is further away than `recheck` was planned by a clock that was ahead, which has also prolonged the access.
fn is_due(due_at: Timestamp, recheck: DurationMs, now: Timestamp) -> bool {
    due_at <= now || due_at > now.after(recheck)
}

async fn run_batch(context: Arc<Context>, provider: Provider) {
    let mut claimed = Vec::new();
    let claiming = context.commit_unchecked(|state| {
        let (sessions, transaction) = claim(state, &provider, context.env.now());
        claimed = sessions;
        Ok(Decision::from(transaction))
    });
    if let Err(error) = claiming.await {
        tracing::warn!(%error, "failed to start the confirmation of sessions; retrying");
        return;
    }
    let mut checks = Vec::new();
    for session in claimed {
        checks.push(recheck(&context, &provider, session));
    }
    futures::future::join_all(checks).await;
}

/// Selects the sessions that have been due for longest, and postpones their next attempt.
fn claim(state: &State, provider: &Provider, now: Timestamp) -> (Vec<Session>, Transaction) {
    let mut transaction = Transaction::new(now, Vec::new());
    // The tokens of a replacement must not be sent to the former issuer.
    if state.provider(provider.name.as_str()) != Some(provider) {
        return (Vec::new(), transaction);
    }
    let mut due: Vec<&Session> = state.sessions_at(&provider.name).collect();
    due.retain(|session| is_due(session.due_at(), provider.recheck, now) && !state.has_session_ended(session, now));
    due.sort_by_key(|session| session.due_at());
    let mut claimed: Vec<Session> = due.into_iter().take(BATCH_MAX).cloned().collect();
    for session in &mut claimed {
        if let Some(grant) = &mut session.grant {
            grant.check_at = now.after(DurationMs(provider.recheck.0 / 4).min(RETRY_MAX));
        }
        transaction.require.push(unchanged(state, sessions::key(session.id)));
        transaction.ops.push(Op::put(session.clone()));
    }
    (claimed, transaction)
}

/// Asks the provider about one session, and stores the answer.
async fn recheck(context: &Context, provider: &Provider, claimed: Session) {
    let mut session = claimed.clone();
    let Some(grant) = &mut session.grant else { return };
    let asked_at = context.env.now();
    let ops = match ask(context, provider, &claimed.user, grant).await {
        Ok(profile) => {
            *grant = ProviderGrant::confirmed(provider, &profile.subject, grant.token.clone(), asked_at);
            session.groups = profile.groups;
            vec![Op::put(session)]
        }
        Err(error) if is_final(&error) => {
            tracing::info!(user = claimed.user, session = %claimed.id, %error, "ended a session");
            let record = AuditRecord {
                user: Principal::task("sign-in").name,
                name: format!("{} ({})", claimed.id, claimed.user),
                ..sessions::audit_record(context, verb::DELETE, "")
            };
            vec![sessions::deletion(&claimed), Op::Audit(Box::new(record.bounded()))]
        }
        Err(error) => {
            grant.failure = error.to_string();
            if session == claimed {
                return;
            }
            tracing::warn!(user = claimed.user, session = %claimed.id, %error, "failed to confirm a session; retrying");
            vec![Op::put(session)]
        }
    };
    // The provider has spent the refresh token, so its successor must be stored even if another server leads by now.
    let context = context.in_any_term();
    for _ in 0..STORE_ATTEMPTS {
        let storing = context.commit_unchecked(|state| Ok(unless_superseded(state, &claimed, &ops, context.env.now())));
        match storing.await {
            Ok(_) => return,
            Err(error) => tracing::warn!(session = %claimed.id, %error, "failed to store the answer of a provider"),
        }
    }
}

/// Writes nothing if the session has been revoked or claimed again, which a late answer must not undo.
fn unless_superseded(state: &State, claimed: &Session, ops: &[Op], now: Timestamp) -> Decision {
    let mut transaction = Transaction::new(now, Vec::new());
    if state.session(claimed.id) == Some(claimed) {
        transaction.ops.extend_from_slice(ops);
    }
    transaction
        .requiring(unchanged(state, sessions::key(claimed.id)))
        .into()
}

/// Returns what the provider now reports about `user`. A new refresh token is put into `grant` even if a later step fails.
async fn ask(
    context: &Context,
    provider: &Provider,
    user: &str,
    grant: &mut ProviderGrant,
) -> Result<Profile, OidcError> {
    let client = Client::open(context, provider).await?;
    let tokens = match &grant.token {
        ProviderToken::Refresh(token) => client.refresh(token.text()).await?,
        ProviderToken::Access(token) => Tokens {
            access: token.text().to_string(),
            ..Tokens::default()
        },
    };
    if let Some(rotated) = &tokens.refresh {
        grant.token = ProviderToken::Refresh(Bytes64(rotated.clone().into_bytes()));
    }
    let profile = client.profile(&tokens).await?;
    if profile.subject != grant.subject || profile.user != user {
        return Err(OidcError::Mismatch("reported user"));
    }
    Ok(profile)
}

/// Returns whether the provider has withdrawn the grant, so that no later attempt can succeed.
fn is_final(error: &OidcError) -> bool {
    matches!(error.code(), Some("invalid_grant" | "invalid_token" | "access_denied"))
        || matches!(error, OidcError::Mismatch(_) | OidcError::UnverifiedEmail)
        || matches!(error, OidcError::Status { status, .. } if *status == StatusCode::UNAUTHORIZED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_back_of_the_clock_postpones_no_check() {
        let due_at = Timestamp(3_600_000);
        for (now_ms, expected) in [(0, true), (3_450_000, false), (3_600_000, true)] {
            assert_eq!(is_due(due_at, DurationMs::secs(300), Timestamp(now_ms)), expected);
        }
    }
}
