//! Authentication: from a certificate or bearer token to a principal.
//!
//! **Invariant:** a credential holds no permissions. The user and its groups are looked up in the given state every time.
//!
//! There are two steps. [`Credential::of`] only parses what a request presents. [`Credential::authenticate`] checks that against a state,
//! and is repeated for as long as the call stays open.
//!
//! # Example
//!
//! A request has no client certificate, and a header `Authorization: Bearer` with one of alice's access tokens.
//!
//! - The token is stored, its secret matches and it has not expired: the caller is alice, with the groups that she has now.
//! - The token has expired, or alice has been deleted: the error is the same as for a token that never existed.
//! - The connection also has a client certificate: the header is ignored, even if the certificate has been revoked.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use gantry_auth::Principal;
use gantry_kube_translate::accounts::{self, AccountToken, Creator, Holder};
use gantry_model::object::Role;
use gantry_model::resource::UserRef;
use gantry_model::sign_in::Session;
use gantry_model::{ApiError, Timestamp};
use gantry_pki::{AccessSecret, Peer};
use gantry_rpc::status::{self, Rejection};
use gantry_state::State;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use tonic::Status;

use crate::access::console_session::SessionToken;
use crate::access::id_token::{ForeignToken, IdToken};
use crate::context::Context;

/// Precedes a token in a WebSocket subprotocol, as in kube-apiserver. A browser can set no header on that request.
pub const BEARER_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// What a caller presented. It has not been checked against the state.
#[derive(Debug, Clone)]
pub enum Credential {
    /// A certificate that the cluster CA signed.
    Certificate(Peer),
    /// A well-formed bearer token, of a user or of the session of a sign-in.
    Bearer(AccessSecret),
    /// A well-formed token of a service account.
    Account(AccountToken),
    /// A well-formed token of a console session.
    Session(SessionToken),
    /// An ID token that a provider has signed.
    IdToken(Arc<IdToken>),
}

/// An authenticated caller.
#[derive(Debug, Clone)]
pub struct Identity {
    pub principal: Principal,
    /// The role of the caller's certificate; `None` for a bearer token.
    pub role: Option<Role>,
    /// When the credential expires.
    pub expires_at: Timestamp,
    /// Whether an outside issuer vouches for the caller.
    pub is_external: bool,
}

impl Credential {
    /// Returns the credential of a request. A certificate takes precedence over a token.
    pub fn of(peer: Option<&Peer>, headers: &HeaderMap) -> Result<Self, Status> {
        if let Some(peer) = peer {
            return Ok(Self::Certificate(peer.clone()));
        }
        let header = authorization(headers).ok_or_else(status::no_certificate)?;
        Self::from_authorization(&header).ok_or_else(invalid_token)
    }

    /// Like [`Self::of`], and also recognizes an ID token that the cached keys verify.
    pub fn without_waiting(context: &Context, peer: Option<&Peer>, headers: &HeaderMap) -> Option<Self> {
        match foreign_token(context, peer, headers) {
            Some(token) => Some(Self::IdToken(Arc::new(token.verify_cached(context)?))),
            None => Self::of(peer, headers).ok(),
        }
    }

    /// Parses the header `Authorization`; `None` if it has no token in a known format.
    fn from_authorization(header: &str) -> Option<Self> {
        if let Some(secret) = AccessSecret::from_authorization(header) {
            return Some(Self::Bearer(secret));
        }
        let (scheme, token) = header.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        match SessionToken::parse(token.trim()) {
            Some(session) => Some(Self::Session(session)),
            None => AccountToken::parse(token.trim()).map(Self::Account),
        }
    }

    /// Returns the id of the identity or token.
    pub fn id(&self) -> String {
        match self {
            Self::Certificate(peer) => peer.id.clone(),
            Self::Bearer(secret) => secret.id().to_string(),
            Self::Account(token) => token.id(),
            Self::Session(token) => token.token_id().to_string(),
            Self::IdToken(_) => "id-token".to_string(),
        }
    }

    /// Returns the credential as the creator of a service account's token. A session is none, since the token would outlive its logout.
    pub fn creator(&self) -> Option<Creator> {
        match self {
            Self::Certificate(peer) => Some(Creator::Certificate {
                role: peer.role,
                id: peer.id.clone(),
            }),
            Self::Bearer(secret) => Some(Creator::Bearer(secret.id())),
            Self::Account(token) => Some(Creator::Account(token.clone())),
            Self::Session(_) | Self::IdToken(_) => None,
        }
    }

    /// Returns whether the credential claims to be a named user's or a service account's, so that its validity depends on the state.
    pub fn is_user(&self) -> bool {
        match self {
            Self::Certificate(peer) => peer.role == Role::User,
            Self::Bearer(_) | Self::Account(_) | Self::Session(_) | Self::IdToken(_) => true,
        }
    }

    /// Returns the caller, if the credential is valid in `state`.
    pub fn authenticate(&self, state: &State, now: Timestamp) -> Result<Identity, Status> {
        match self {
            Self::Certificate(peer) => authenticate_certificate(state, peer, now),
            Self::Bearer(secret) => match state.session(secret.id()) {
                Some(session) if secret.matches_digest(&session.secret_sha256) => {
                    authenticate_sign_in(state, session, now)
                }
                Some(_) | None => authenticate_bearer(state, secret, now).ok_or_else(invalid_token),
            },
            Self::IdToken(token) => Ok(Identity {
                principal: token
                    .holder(state, now)
                    .map_err(|error| status::unauthenticated(&error))?,
                role: None,
                expires_at: token.expires_at,
                is_external: true,
            }),
            Self::Session(token) => authenticate_session(state, token, now).ok_or_else(invalid_token),
            Self::Account(token) => authenticate_account(state, token, now).ok_or_else(invalid_account_token),
        }
    }
}

/// The TLS handshake has verified the signature and the lifetime, so only the subject's record in the state remains to be checked.
fn authenticate_certificate(state: &State, peer: &Peer, now: Timestamp) -> Result<Identity, Status> {
    if let Some(id) = Session::id_of_certificate(&peer.id) {
        let session = state.session(id).ok_or_else(ended_session)?;
        return Ok(Identity {
            role: Some(peer.role),
            ..authenticate_sign_in(state, session, now)?
        });
    }
    let Some(principal) = certified(state, peer.role, &peer.id, now) else {
        return Err(invalid_certificate(state, peer));
    };
    Ok(Identity {
        principal,
        role: Some(peer.role),
        expires_at: peer.not_after,
        is_external: false,
    })
}

/// The caller has proven that the session is its own, so it may learn why that gives no access.
fn authenticate_sign_in(state: &State, session: &Session, now: Timestamp) -> Result<Identity, Status> {
    if state.has_session_ended(session, now) {
        return Err(ended_session());
    }
    if now >= session.active_until() {
        let reason = match session.failure() {
            "" => "is suspended until the provider confirms it".to_string(),
            failure => format!("is suspended until the provider confirms it: {failure}"),
        };
        let error = ApiError::denied("session", reason).hint("wait, or sign in again with `gantry auth login`");
        return Err(status::unauthenticated(&error));
    }
    Ok(Identity {
        principal: Principal::external(&session.user, &session.groups),
        role: None,
        expires_at: session.active_until(),
        is_external: true,
    })
}

/// Returns the token of a request if it names an outside issuer. A cluster without providers does not look.
pub fn foreign_token(context: &Context, peer: Option<&Peer>, headers: &HeaderMap) -> Option<ForeignToken> {
    if peer.is_some() || context.raft.shared_state().providers().next().is_none() {
        return None;
    }
    ForeignToken::parse(&authorization(headers)?)
}

/// Returns `None` if the access token is unknown, wrong or expired, or if its user has been deleted.
fn authenticate_bearer(state: &State, secret: &AccessSecret, now: Timestamp) -> Option<Identity> {
    let token = state.access_token(secret.id())?;
    if !secret.matches_digest(&token.secret_sha256) || now >= token.expires_at {
        return None;
    }
    Some(Identity {
        principal: user(state, &token.user)?,
        role: None,
        expires_at: token.expires_at,
        is_external: false,
    })
}

/// A console session acts as the access token with which it was opened, and ends with that token at the latest.
fn authenticate_session(state: &State, token: &SessionToken, now: Timestamp) -> Option<Identity> {
    let open = token.verify(state, now)?;
    Some(Identity {
        principal: user(state, &open.token.user)?,
        role: None,
        expires_at: open.session.expires_at.min(open.token.expires_at),
        is_external: false,
    })
}

/// Returns `None` also for a valid token with another audience. The service to which a pod presents one must not be able to act as the pod.
fn authenticate_account(state: &State, token: &AccountToken, now: Timestamp) -> Option<Identity> {
    let holder = accounts::authenticate(state, token, now).filter(Holder::is_for_api)?;
    Some(Identity {
        principal: holder.principal,
        role: None,
        expires_at: holder.expires_at,
        is_external: false,
    })
}

/// Returns the header `Authorization`, or its equivalent from a WebSocket subprotocol. An undecodable value counts as empty,
/// so that the caller learns of an invalid token and not of a missing one.
fn authorization(headers: &HeaderMap) -> Option<Cow<'_, str>> {
    if let Some(header) = headers.get(AUTHORIZATION) {
        return Some(header.to_str().unwrap_or_default().into());
    }
    let encoded = headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .into_iter()
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .find_map(|offer| offer.trim().strip_prefix(BEARER_PROTOCOL))?;
    let token = BASE64_URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    Some(format!("Bearer {}", String::from_utf8_lossy(&token)).into())
}

/// Returns the principal of a certificate's subject, or `None` if it is revoked, a recovery has lost it, or its user does not exist.
pub fn certified(state: &State, role: Role, id: &str, now: Timestamp) -> Option<Principal> {
    if let Some(id) = Session::id_of_certificate(id) {
        return Some(authenticate_sign_in(state, state.session(id)?, now).ok()?.principal);
    }
    if state.is_revoked(id) || state.is_lost_identity(id) {
        return None;
    }
    match role {
        Role::Server => Some(Principal::server(id)),
        Role::Agent => Some(Principal::node(id)),
        Role::Admin => Some(Principal::admin(admin_name(state, id))),
        Role::User => user(state, owner_of(state, id)?),
    }
}

/// Returns the name under which the holder of a certificate is audited, even if the certificate is no longer valid.
pub fn audit_name(state: &State, peer: &Peer) -> String {
    if let Some(session) = Session::id_of_certificate(&peer.id).and_then(|id| state.session(id)) {
        return session.user.clone();
    }
    match peer.role {
        Role::Server => Principal::server(&peer.id).name,
        Role::Agent => Principal::node(&peer.id).name,
        Role::Admin => Principal::admin(admin_name(state, &peer.id)).name,
        Role::User => match owner_of(state, &peer.id) {
            Some(owner) => owner.name.to_string(),
            None => Principal::anonymous().name,
        },
    }
}

/// Returns the user to whom the certificate with this id was issued. The certificate itself names none.
fn owner_of<'a>(state: &'a State, id: &str) -> Option<&'a UserRef> {
    state.identity(id)?.user.as_ref()
}

/// Returns the name under which an admin has enrolled, or else the id.
fn admin_name<'a>(state: &'a State, id: &'a str) -> &'a str {
    match state.identity(id) {
        Some(record) if !record.name.is_empty() => record.name.as_str(),
        Some(_) | None => id,
    }
}

/// Returns `None` if the user has been deleted, even if another one has the name by now.
fn user(state: &State, owner: &UserRef) -> Option<Principal> {
    state.user(owner).map(|spec| Principal::user(&owner.name, spec))
}

fn invalid_certificate(state: &State, peer: &Peer) -> Status {
    if state.is_lost_identity(&peer.id) {
        return status::from_error(&status::lost_identity(peer.role, &peer.id));
    }
    revoked(state, peer)
}

/// Returns the status for a revoked certificate, which names its user if it has one.
pub fn revoked(state: &State, peer: &Peer) -> Status {
    let owner = owner_of(state, &peer.id);
    let name = owner.map_or(peer.id.as_str(), |owner| owner.name.as_str());
    let mut error = status::revoked(peer.role, name);
    if owner.is_some_and(|owner| state.user(owner).is_none()) {
        error.reason = "was removed, and its identities are revoked".to_string();
        error.hint =
            format!("ask an admin to add you again with `gantry user add {name}`, and join with the new token");
    }
    Rejection::Revoked.status(&error)
}

/// The same error for every cause, so that it does not reveal which token ids exist.
fn invalid_token() -> Status {
    let error = ApiError::denied("bearer token", "is invalid, expired or revoked");
    status::unauthenticated(
        &error.hint("get a new one from `gantry user token`, or sign in again with `gantry auth login`"),
    )
}

fn ended_session() -> Status {
    status::unauthenticated(&ApiError::denied("session", "has ended").hint("sign in again with `gantry auth login`"))
}

fn invalid_account_token() -> Status {
    let reason = "is invalid, expired or for another audience, or its account or pod no longer exists, or its creator was revoked";
    status::unauthenticated(&ApiError::denied("service account token", reason))
}
