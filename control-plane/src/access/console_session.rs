//! The tokens of console sessions. Each derives from a user's bearer token, which the browser therefore never stores.
//!
//! **Invariant:** a login stores nothing, so the console opens without a quorum. A logout is stored with the bearer token, and so
//! applies to every server.

use gantry_auth::verb;
use gantry_kube_objects::Json;
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::resource::{AccessTokenSpec, ConsoleSession, Kind, ResourceKey, Spec};
use gantry_model::{ApiError, DurationMs, Timestamp, TokenId};
use gantry_pki::account_token::{self, AccountToken};
use gantry_state::{Key, Op, State, Transaction};
use serde_json::json;

use crate::context::Context;

/// Distinguishes these tokens from those of service accounts, which have the same signature but none of these claims.
const PREFIX: &str = "GNTRYSES-";

/// The claims with the ids of the bearer token and of the session.
const CLAIM_TOKEN: &str = "gantry/token";
const CLAIM_SESSION: &str = "gantry/session";

/// The lifetime of a session: a working day.
const LIFETIME: DurationMs = DurationMs::secs(12 * 3600);

/// A well-formed session token.
#[derive(Debug, Clone)]
pub struct SessionToken {
    /// Repeats the claim, so that it is known without the state.
    token_id: TokenId,
    signed: AccountToken,
}

/// A session that has not ended.
pub struct OpenSession<'a> {
    /// The id of the bearer token that opened it.
    pub token_id: TokenId,
    /// That token.
    pub token: &'a AccessTokenSpec,
    /// The session.
    pub session: ConsoleSession,
}

impl SessionToken {
    /// Returns the token of a new session for a bearer token that has been verified.
    ///
    /// # Errors
    /// Fails if this server has no state yet.
    pub fn issue(context: &Context, token_id: TokenId) -> Result<String, ApiError> {
        let session_id = TokenId(context.env.random_u64());
        let expiry = context.env.now().after(LIFETIME).millis() / 1000;
        let claims = json!({CLAIM_TOKEN: token_id.to_string(), CLAIM_SESSION: session_id.to_string(), "exp": expiry});
        let state = context.raft.state();
        Ok(format!(
            "{PREFIX}{token_id}-{}",
            account_token::sign(context.cluster(&state)?, &claims)
        ))
    }

    /// Parses a token without verifying it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (token_id, signed) = text.strip_prefix(PREFIX)?.split_once('-')?;
        Some(Self {
            token_id: token_id.parse().ok()?,
            signed: AccountToken::parse(signed)?,
        })
    }

    /// Returns the id of the bearer token that opened the session.
    #[must_use]
    pub const fn token_id(&self) -> TokenId {
        self.token_id
    }

    /// Returns the session, unless it or its bearer token has ended.
    #[must_use]
    pub fn verify<'a>(&self, state: &'a State, now: Timestamp) -> Option<OpenSession<'a>> {
        let claims = self.signed.verify(state.cluster()?)?;
        let session = ConsoleSession {
            expires_at: Timestamp(claims["exp"].as_u64()?.saturating_mul(1000)),
            id: claims.text(CLAIM_SESSION).parse().ok()?,
        };
        let token_id = claims
            .text(CLAIM_TOKEN)
            .parse()
            .ok()
            .filter(|id: &TokenId| *id == self.token_id)?;
        let token = state.access_token(token_id)?;
        let is_open = now < session.expires_at.min(token.expires_at) && !token.logouts.contains(session);
        is_open.then_some(OpenSession {
            token_id,
            token,
            session,
        })
    }

    /// Ends the session, if it is open. `source` is the browser's address, for the audit record.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn end(&self, context: &Context, source: &str) -> Result<(), ApiError> {
        // Any client gets this far, and only a signed token may cause a round of Raft.
        if self.signed.verify(context.cluster(&context.raft.state())?).is_none() {
            return Ok(());
        }
        let decide = |state: &State| -> Result<Decision, ApiError> {
            let now = context.env.now();
            let logout = self
                .verify(state, now)
                .and_then(|open| logout(state, &open, now, source));
            Ok(Decision::from(
                logout.unwrap_or_else(|| Transaction::new(now, Vec::new())),
            ))
        };
        context.commit(decide).await.map(drop)
    }
}

fn logout(state: &State, open: &OpenSession<'_>, now: Timestamp, source: &str) -> Option<Transaction> {
    let key = ResourceKey::new(Kind::AccessToken, "", &open.token_id.to_string());
    let mut token = open.token.clone();
    token.logouts.insert(open.session);
    let mut resource = state.resource(&key)?.clone();
    resource.spec = Spec::AccessToken(token);
    let record = AuditRecord {
        at: now,
        user: open.token.user.name.to_string(),
        credential: open.token_id.to_string(),
        source: source.to_string(),
        method: "DELETE /ui/session".to_string(),
        verb: verb::DELETE.to_string(),
        resource: "sessions".to_string(),
        outcome: AuditOutcome::Allowed,
        ..AuditRecord::default()
    };
    let ops = vec![Op::put(resource), Op::Audit(Box::new(record.bounded()))];
    Some(Transaction::new(now, ops).requiring(unchanged(state, Key::Resource(key))))
}
