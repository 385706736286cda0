//! Authentication: from a certificate or bearer token to a principal.
//!
//! **Invariant:** a credential holds no permissions. The user and its groups are looked up in the given state every time.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use gantry_auth::Principal;
use gantry_kube_translate::accounts::{self, AccountToken, Creator, Holder};
use gantry_model::object::Role;
use gantry_model::resource::UserRef;
use gantry_model::{ApiError, Timestamp};
use gantry_pki::{AccessSecret, Peer};
use gantry_rpc::status::{self, Rejection};
use gantry_state::State;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use tonic::Status;

use crate::console_session::SessionToken;

/// Precedes a token in a WebSocket subprotocol, as in kube-apiserver. A browser can set no header on that request.
pub const BEARER_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// What a caller presented. It has not been checked against the state.
#[derive(Debug, Clone)]
pub enum Credential {
    /// A certificate that the cluster CA signed.
    Certificate(Peer),
    /// A well-formed bearer token.
    Bearer(AccessSecret),
    /// A well-formed token of a service account.
    Account(AccountToken),
    /// A well-formed token of a console session.
    Session(SessionToken),
}

/// An authenticated caller.
#[derive(Debug, Clone)]
pub struct Identity {
    pub principal: Principal,
    /// The role of the caller's certificate; `None` for a bearer token.
    pub role: Option<Role>,
    /// When the credential expires.
    pub expires_at: Timestamp,
}

impl Credential {
    /// Returns the credential of a request. A certificate takes precedence over a token.
    pub fn of(peer: Option<&Peer>, headers: &HeaderMap) -> Result<Self, Status> {
        if let Some(peer) = peer {
            return Ok(Self::Certificate(peer.clone()));
        }
        let header = authorization(headers).ok_or_else(status::no_certificate)?;
        let header: &str = &header;
        let signed = || {
            let (_, token) = header
                .split_once(' ')
                .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
            let session = SessionToken::parse(token.trim()).map(Self::Session);
            session.or_else(|| AccountToken::parse(token.trim()).map(Self::Account))
        };
        let secret = AccessSecret::from_authorization(header);
        secret.map(Self::Bearer).or_else(signed).ok_or_else(invalid_token)
    }

    /// Returns the id of the identity or token.
    pub fn id(&self) -> String {
        match self {
            Self::Certificate(peer) => peer.id.clone(),
            Self::Bearer(secret) => secret.id().to_string(),
            Self::Account(token) => token.id(),
            Self::Session(token) => token.token_id().to_string(),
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
            Self::Session(_) => None,
        }
    }

    /// Returns whether the credential claims to be a named user's or a service account's, so that its validity depends on the state.
    pub fn is_user(&self) -> bool {
        match self {
            Self::Certificate(peer) => peer.role == Role::User,
            Self::Bearer(_) | Self::Account(_) | Self::Session(_) => true,
        }
    }

    /// Returns the caller, if the credential is valid in `state`.
    pub fn authenticate(&self, state: &State, now: Timestamp) -> Result<Identity, Status> {
        match self {
            Self::Certificate(peer) => Ok(Identity {
                principal: certified(state, peer.role, &peer.id).ok_or_else(|| invalid_certificate(state, peer))?,
                role: Some(peer.role),
                expires_at: peer.not_after,
            }),
            Self::Bearer(secret) => {
                let token = state.access_token(secret.id());
                let token = token.filter(|token| secret.matches_digest(&token.secret_sha256) && now < token.expires_at);
                let token = token.ok_or_else(invalid_token)?;
                Ok(Identity {
                    principal: user(state, &token.user).ok_or_else(invalid_token)?,
                    role: None,
                    expires_at: token.expires_at,
                })
            }
            Self::Session(token) => {
                let open = token.verify(state, now).ok_or_else(invalid_token)?;
                Ok(Identity {
                    principal: user(state, &open.token.user).ok_or_else(invalid_token)?,
                    role: None,
                    expires_at: open.session.expires_at.min(open.token.expires_at),
                })
            }
            Self::Account(token) => {
                let holder = accounts::authenticate(state, token, now).filter(Holder::is_for_api);
                let holder = holder.ok_or_else(invalid_account_token)?;
                Ok(Identity {
                    principal: holder.principal,
                    role: None,
                    expires_at: holder.expires_at,
                })
            }
        }
    }
}

/// Returns the header `Authorization`, or its equivalent from a WebSocket subprotocol.
fn authorization(headers: &HeaderMap) -> Option<Cow<'_, str>> {
    if let Some(header) = headers.get(AUTHORIZATION) {
        return Some(header.to_str().unwrap_or_default().into());
    }
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).into_iter();
    let mut offers = lists.flat_map(|list| list.to_str().unwrap_or_default().split(','));
    let encoded = offers.find_map(|offer| offer.trim().strip_prefix(BEARER_PROTOCOL))?;
    let token = BASE64_URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    Some(format!("Bearer {}", String::from_utf8_lossy(&token)).into())
}

/// Returns the principal of a certificate's subject, or `None` if it is revoked, a recovery has lost it, or its user does not exist.
pub fn certified(state: &State, role: Role, id: &str) -> Option<Principal> {
    if state.is_revoked(id) || state.is_lost_identity(id) {
        return None;
    }
    match role {
        Role::Server => Some(Principal::server(id)),
        Role::Agent => Some(Principal::node(id)),
        Role::Admin => Some(Principal::admin(admin_name(state, id))),
        Role::User => user(state, state.identity(id)?.user.as_ref()?),
    }
}

/// Returns the name under which the holder of a certificate is audited, even if the certificate is no longer valid.
pub fn audit_name(state: &State, peer: &Peer) -> String {
    match peer.role {
        Role::Server => Principal::server(&peer.id).name,
        Role::Agent => Principal::node(&peer.id).name,
        Role::Admin => Principal::admin(admin_name(state, &peer.id)).name,
        Role::User => {
            let owner = state.identity(&peer.id).and_then(|record| record.user.as_ref());
            owner.map_or_else(|| Principal::anonymous().name, |owner| owner.name.to_string())
        }
    }
}

fn admin_name<'a>(state: &'a State, id: &'a str) -> &'a str {
    let name = state.identity(id).map(|record| record.name.as_str());
    name.filter(|name| !name.is_empty()).unwrap_or(id)
}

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
    let owner = state.identity(&peer.id).and_then(|record| record.user.as_ref());
    let name = owner.map_or(peer.id.as_str(), |owner| owner.name.as_str());
    Rejection::Revoked.status(&status::revoked(peer.role, name))
}

/// The same error for every cause, so that it does not reveal which token ids exist.
fn invalid_token() -> Status {
    let error = ApiError::denied("bearer token", "is invalid, expired or revoked");
    status::unauthenticated(&error.hint("get a new one from `gantry user token`"))
}

fn invalid_account_token() -> Status {
    let reason = "is invalid, expired or for another audience, or its account or pod no longer exists, or its creator was revoked";
    status::unauthenticated(&ApiError::denied("service account token", reason))
}
