//! Registry authentication: member certificates, registry tokens, and the short-lived bearer tokens issued for them.
//!
//! Bearer tokens are signed with a key derived from the CA key, so any server can verify them. A bearer token becomes
//! invalid with the registry token that it was issued for.
//!
//! # Example
//!
//! A CI job runs `docker login` with a registry token that may push to `shop/*`.
//!
//! 1. The client sends the token as its password. [`login`] checks the secret and the expiry, and returns the token's [`Access`].
//! 2. [`issue`] signs that access into a bearer token, which no server stores.
//! 3. Each later request presents the bearer token. [`login`] verifies it, and [`narrow`] looks up the registry token again, so
//!    revoking that ends the access at once and not five minutes later.
//!
//! For a user's certificate, each request consults the user's current roles in the same way. Only cluster-wide bindings count.

use std::collections::BTreeSet;

use axum::http::Extensions;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_leader::admission::policy::privileged_tags;
use gantry_model::object::{RegistryAction, RegistryToken, Role, RootCertificate};
use gantry_model::{ApiError, DurationMs, ImageReference, Timestamp, TokenId};
use gantry_pki::{AccessSecret, RegistrySecret};
use gantry_registry_server::{Access, Allowed, IssuedToken, Login, RegistryError};
use gantry_rpc::Caller;
use gantry_state::State;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;

use crate::access;
use crate::context::Context;

/// Bearer token lifetime. Clients refresh tokens before they expire, and other registries also use five minutes.
const BEARER_TTL: DurationMs = DurationMs::secs(300);

/// Maximum accepted length of a bearer token.
const BEARER_BYTES_MAX: usize = 64 << 10;

/// The claims of a bearer token.
#[derive(Debug, Serialize, Deserialize)]
struct Claims {
    access: Access,
    expires_at: Timestamp,
}

/// The credential from which an [`Access`] derives, also through a bearer token.
pub(super) enum Holder<'a> {
    /// The certificate with this role and id.
    Identity(Role, &'a str),
    /// A registry token.
    Token(TokenId),
}

impl<'a> Holder<'a> {
    /// Parses [`Access::principal`].
    pub(super) fn parse(principal: &'a str) -> Option<Self> {
        if let Some(id) = principal.strip_prefix(TOKEN_SUBJECT_PREFIX) {
            return id.parse().ok().map(Self::Token);
        }
        let (name, id) = principal.split_once(' ')?;
        let role = Role::ALL.into_iter().find(|role| role.as_str() == name)?;
        Some(Self::Identity(role, id))
    }
}

/// Returns the access granted by the client certificate: full access for admins and servers, and for a user what its roles allow. An
/// agent has none, because it fetches from other nodes, with a grant.
pub(super) fn certified(state: &State, extensions: &Extensions, now: Timestamp) -> Option<Access> {
    let peer = extensions.get::<Caller>()?.peer.as_ref()?;
    if !is_certified(state, peer.role, &peer.id, now) {
        return None;
    }
    match peer.role {
        Role::Admin | Role::Server => Some(Access::full(peer.object())),
        Role::Agent => Some(Access::of(peer.object(), [])),
        Role::User => narrow_to_user(state, Access::full(peer.object()), &peer.id, now),
    }
}

/// Returns whether the certificate with this role and id is still accepted.
fn is_certified(state: &State, role: Role, id: &str, now: Timestamp) -> bool {
    access::certified(state, role, id, now).is_some()
}

/// Narrows access to what the user of an identity may do now. Returns `None` if the identity has no user.
fn narrow_to_user(state: &State, mut granted: Access, identity: &str, now: Timestamp) -> Option<Access> {
    let principal = access::certified(state, Role::User, identity, now)?;
    let authorizer = Authorizer::new(state.rbac());
    let may_push = authorizer.allows(&principal, &cluster_wide(verb::UPDATE, resource::IMAGES));
    let may_delete = authorizer.allows(&principal, &cluster_wide(verb::DELETE, resource::IMAGES));
    for allowed in &mut granted.allowed {
        allowed.actions.retain(|action| match action {
            RegistryAction::Pull => authorizer.allows(&principal, &cluster_wide(verb::GET, resource::IMAGES_CONTENT)),
            RegistryAction::Push => may_push,
            RegistryAction::Delete => may_delete,
        });
    }
    // A user who replaces the image of a service with host access gets that access.
    if (may_push || may_delete) && !authorizer.allows(&principal, &cluster_wide(verb::USE, resource::HOST_ACCESS)) {
        granted.read_only = privileged_repositories(state);
    }
    Some(granted)
}

fn cluster_wide(verb: &str, resource: &str) -> Attributes {
    Attributes::new(verb, resource, Scope::Cluster)
}

/// Returns the repositories of the [`privileged_tags`].
fn privileged_repositories(state: &State) -> BTreeSet<String> {
    privileged_tags(state)
        .into_keys()
        .filter_map(|tag| tag.parse::<ImageReference>().ok())
        .map(|reference| reference.familiar_repository())
        .collect()
}

/// Narrows the access of a bearer token to what its holder may do now. Returns `None` if the holder's credential has been revoked.
fn narrow(state: &State, granted: Access, now: Timestamp) -> Option<Access> {
    let principal = granted.principal.clone();
    match Holder::parse(&principal)? {
        Holder::Token(id) => state.registry_token(id)?.is_valid(now).then_some(granted),
        Holder::Identity(role, id) if !is_certified(state, role, id, now) => None,
        Holder::Identity(Role::User, id) => narrow_to_user(state, granted, id, now),
        Holder::Identity(Role::Admin | Role::Server | Role::Agent, _) => Some(granted),
    }
}

/// Returns the access granted by a login; `None` if it is invalid, for whatever reason.
pub(super) fn login(context: &Context, login: &Login) -> Result<Option<Access>, RegistryError> {
    let state = context.raft.state();
    let now = context.env.now();
    match login {
        // The password is the whole token, so the user name is irrelevant.
        Login::Basic { password, .. } => {
            Ok(registry_token_access(&state, password, now).or_else(|| session_access(&state, password, now)))
        }
        Login::Bearer(text) => {
            // A server that has no state yet lacks the key. It must report that, and not call a valid token invalid.
            context.cluster(&state)?;
            Ok(bearer_access(&state, text, now))
        }
    }
}

/// Returns the access of a registry token, if it is stored, has this secret and has not expired.
fn registry_token_access(state: &State, password: &str, now: Timestamp) -> Option<Access> {
    let secret = password.parse::<RegistrySecret>().ok()?;
    let token = state.registry_token(secret.id)?;
    if !secret.matches_digest(&token.secret_sha256) || !token.is_valid(now) {
        return None;
    }
    Some(access(token))
}

/// Returns the access of a session's token, which is that of the session's certificates.
fn session_access(state: &State, password: &str, now: Timestamp) -> Option<Access> {
    let secret = AccessSecret::parse(password)?;
    let session = state
        .session(secret.id())
        .filter(|session| secret.matches_digest(&session.secret_sha256))?;
    let id = session.certificate_id();
    narrow_to_user(state, Access::full(format!("{} {id}", Role::User)), &id, now)
}

/// Returns what remains of the access in a bearer token, if a server has signed it and it has not expired.
fn bearer_access(state: &State, text: &str, now: Timestamp) -> Option<Access> {
    if text.len() > BEARER_BYTES_MAX {
        return None;
    }
    let claims = verify::<Claims>(state, text)?;
    if now >= claims.expires_at {
        return None;
    }
    narrow(state, claims.access, now)
}

/// Prefix of the subject of a caller that uses a registry token.
const TOKEN_SUBJECT_PREFIX: &str = "registry token ";

fn access(token: &RegistryToken) -> Access {
    Access {
        principal: format!("{TOKEN_SUBJECT_PREFIX}{}", token.id),
        allowed: vec![Allowed {
            repositories: token.repositories.clone(),
            actions: token.actions.clone(),
        }],
        read_only: BTreeSet::new(),
    }
}

/// Issues a short-lived bearer token for `access`.
pub(super) fn issue(context: &Context, access: Access) -> Result<IssuedToken, RegistryError> {
    let claims = Claims {
        access,
        expires_at: context.env.now().after(BEARER_TTL),
    };
    Ok(IssuedToken {
        token: sign(context, &claims)?,
        expires_in_s: BEARER_TTL.0 / 1000,
    })
}

/// Signs claims, so that any server can [`verify`] them. Different types of claims must differ in a required field.
pub(super) fn sign(context: &Context, claims: &impl Serialize) -> Result<String, ApiError> {
    let state = context.raft.state();
    let cluster = context.cluster(&state)?;
    // The newest root, so that the token outlives a CA rotation.
    let root = cluster.roots().last().unwrap_or(&cluster.root);
    Ok(encode_token(&key(root), claims))
}

/// Returns the claims of a token that a server has signed.
pub(super) fn verify<T: DeserializeOwned>(state: &State, text: &str) -> Option<T> {
    state.cluster()?.roots().find_map(|root| decode_token(&key(root), text))
}

/// Derives the signing key from a CA key. The label keeps it apart from other keys that are derived from the same one.
fn key(root: &RootCertificate) -> [u8; 32] {
    Sha256::new()
        .chain_update(b"gantry registry bearer\0")
        .chain_update(&root.key_pem)
        .finalize()
        .into()
}

/// Returns `BODY.SIGNATURE`, both in Base64. The claims are signed, not encrypted.
fn encode_token(key: &[u8; 32], claims: &impl Serialize) -> String {
    let json = serde_json::to_vec(claims).expect("claims have string keys");
    let body = BASE64_URL_SAFE_NO_PAD.encode(json);
    let signature = BASE64_URL_SAFE_NO_PAD.encode(hmac(key, body.as_bytes()));
    format!("{body}.{signature}")
}

/// Compares the signature in constant time, and parses nothing of the body before that.
fn decode_token<T: DeserializeOwned>(key: &[u8; 32], text: &str) -> Option<T> {
    let (body, signature) = text.split_once('.')?;
    let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;
    let is_authentic: bool = hmac(key, body.as_bytes()).as_slice().ct_eq(&signature).into();
    if !is_authentic {
        return None;
    }
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(body).ok()?).ok()
}

/// HMAC-SHA256 (RFC 2104) with a key shorter than a block.
fn hmac(key: &[u8; 32], message: &[u8]) -> [u8; 32] {
    let inner = Sha256::new()
        .chain_update(padded_key(key, 0x36))
        .chain_update(message)
        .finalize();
    Sha256::new()
        .chain_update(padded_key(key, 0x5c))
        .chain_update(inner)
        .finalize()
        .into()
}

/// Extends a key to one block of SHA-256, and combines it with the inner or outer pad.
fn padded_key(key: &[u8; 32], pad: u8) -> [u8; 64] {
    let mut block = [pad; 64];
    for (byte, key_byte) in block.iter_mut().zip(key) {
        *byte ^= key_byte;
    }
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_token_round_trips_and_rejects_tampering() {
        let claims = Claims {
            access: Access::full("x"),
            expires_at: Timestamp(7),
        };
        let text = encode_token(&[1; 32], &claims);
        let decoded = decode_token::<Claims>(&[1; 32], &text).expect("valid signature");
        assert_eq!((decoded.access, decoded.expires_at), (claims.access, Timestamp(7)));
        assert!(decode_token::<Claims>(&[2; 32], &text).is_none());
        for at in [0, text.len() / 2, text.len() - 1] {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).expect("ASCII");
            assert!(decode_token::<Claims>(&[1; 32], &changed).is_none(), "{at}");
        }
        assert!(decode_token::<Claims>(&[1; 32], "").is_none() && decode_token::<Claims>(&[1; 32], "a.b").is_none());
    }

    /// RFC 4231 has no test case with a 32-byte key, so this uses case 1 with its 20-byte key padded with zeros.
    #[test]
    fn signature_is_hmac_sha256() {
        let mut key = [0; 32];
        key[..20].fill(0x0b);
        let signature = hmac(&key, b"Hi There");
        let hex: String = signature.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7");
    }
}
