//! A provider's ID token as a bearer token, as kubelogin sends it.
//!
//! The signature is verified once per request. What depends on the state is checked for as long as the call stays open, so removing
//! the provider or revoking the user ends it. The provider is not asked again: the token's expiry bounds how stale its groups are.

use gantry_auth::Principal;
use gantry_kube_translate::accounts;
use gantry_model::sign_in::Provider;
use gantry_model::{ApiError, Name, Timestamp};
use gantry_state::State;

use crate::context::Context;
use crate::oidc::{self, Claims, OidcError, Profile};

/// An ID token whose signature and claims have been verified.
#[derive(Debug, Clone)]
pub struct IdToken {
    provider: Name,
    /// The issuer and the client that the provider had then.
    registration: (String, String),
    profile: Profile,
    issued_at: Timestamp,
    pub expires_at: Timestamp,
}

/// A bearer token that names an issuer other than the cluster.
pub struct ForeignToken {
    text: String,
    claims: Claims,
}

impl ForeignToken {
    /// Parses the header `Authorization`.
    pub fn parse(header: &str) -> Option<Self> {
        let (scheme, text) = header.split_once(' ')?;
        let claims = oidc::unverified_claims(text.trim())?;
        let is_foreign = scheme.eq_ignore_ascii_case("bearer") && claims["iss"].as_str()? != accounts::ISSUER;
        is_foreign.then(|| Self {
            text: text.trim().to_string(),
            claims,
        })
    }

    /// Returns the token if the cached keys verify it.
    pub fn verify_cached(&self, context: &Context) -> Option<IdToken> {
        let state = context.raft.shared_state();
        let provider = self.provider(&state)?;
        let claims = oidc::verify_cached(context, &provider.issuer, &self.text, &provider.client_id)?;
        IdToken::new(&state, provider, &claims).ok()
    }

    /// Verifies the token, and fetches keys if necessary. Fetches have their own limit, so a flood locks out no valid token.
    pub async fn verify(&self, context: &Context) -> Result<IdToken, ApiError> {
        let state = context.raft.state();
        let Some(provider) = self.provider(&state) else {
            return Err(refused(format!(
                "no provider has the issuer {:.200}",
                self.claims["iss"].to_string()
            )));
        };
        let verified = oidc::verify(context, &provider.issuer, &self.text, &provider.client_id).await;
        let claims = verified.map_err(|error| refused(error.to_string()))?;
        IdToken::new(&state, provider, &claims).map_err(|error| {
            refused(error.to_string())
                .hint("have the provider put the claim into its ID tokens, or use `gantry auth login`")
        })
    }

    /// Selects the provider with the token's issuer, and among several the one with its audience.
    fn provider<'a>(&self, state: &'a State) -> Option<&'a Provider> {
        state
            .providers()
            .filter(|provider| self.claims["iss"] == provider.issuer.url.as_str())
            .min_by_key(|provider| !oidc::has_audience(&self.claims, &provider.client_id))
    }
}

impl IdToken {
    fn new(state: &State, provider: &Provider, claims: &Claims) -> Result<Self, OidcError> {
        Ok(Self {
            provider: provider.name.clone(),
            registration: (provider.issuer.url.clone(), provider.client_id.clone()),
            profile: Profile::of(state, provider, claims)?,
            issued_at: oidc::time_claim(claims, "iat").unwrap_or(Timestamp(0)),
            expires_at: oidc::time_claim(claims, "exp").unwrap_or(Timestamp(0)),
        })
    }

    /// Returns the holder, if `state` accepts the token.
    pub fn holder(&self, state: &State, now: Timestamp) -> Result<Principal, ApiError> {
        let (issuer, client_id) = &self.registration;
        let provider = state
            .provider(self.provider.as_str())
            .filter(|provider| provider.issuer.url == *issuer && provider.client_id == *client_id)
            .ok_or_else(|| refused("its provider was removed"))?;
        if now >= self.expires_at {
            return Err(refused(OidcError::Expired.to_string()));
        }
        let lifetime = self.expires_at.since(self.issued_at);
        let limit = provider.max_id_token_ttl;
        if lifetime > limit || limit.0 == 0 {
            let error = refused(format!("its lifetime of {lifetime} exceeds the limit of {limit}"));
            return Err(error.hint("use `gantry auth login`, or have an admin raise --max-id-token-ttl"));
        }
        // A recovery may have lost a revocation. One under a clock that was years ahead must not refuse all tokens until then.
        let recovered_at = state
            .recovery()
            .map(|recovery| recovery.at)
            .filter(|at| !at.is_ahead_of(now));
        let revoked_at = provider.revoked_at.get(&self.profile.user).copied();
        if Some(self.issued_at) <= revoked_at.max(recovered_at) {
            return Err(refused(format!("was revoked for {}", self.profile.user)).hint("sign in again"));
        }
        self.profile.require_role(state)?;
        Ok(Principal::external(&self.profile.user, &self.profile.groups))
    }
}

fn refused(reason: impl Into<String>) -> ApiError {
    ApiError::denied("ID token", reason)
}
