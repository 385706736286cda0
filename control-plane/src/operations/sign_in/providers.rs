//! Checks, stores, lists and removes providers.

use std::collections::BTreeMap;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::sign_in::{ID_TOKEN_TTL_MAX, Issuer, Provider, RESERVED_PREFIXES, RemovedProvider};
use gantry_model::{ApiError, Bytes64, DurationMs, Name};
use gantry_proto::api::{ListProvidersReply, ProviderSummary, SetProviderReply, SetProviderRequest};
use gantry_state::{Key, Op, SignInKey, State, Transaction};
use prost::Message;

use super::sessions;
use crate::context::current_call::Call;
use crate::context::issuers::Metadata;
use crate::context::{Context, lookup};
use crate::oidc::{self, Client, OidcError};

/// Each request with an ID token looks at all providers.
const PROVIDERS_MAX: usize = 16;

/// Maximum size of a provider's settings, with its CAs.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// Each session costs a refresh in half of this time.
const RECHECK_DEFAULT: DurationMs = DurationMs::secs(300);

/// A working day, as for the console.
const SESSION_TTL_DEFAULT: DurationMs = DurationMs::secs(12 * 3600);

/// Leaves a margin above the common lifetime of one hour.
const ID_TOKEN_TTL_DEFAULT: DurationMs = DurationMs::secs(2 * 3600);

/// The range of `recheck` and `session_ttl`.
const DURATIONS: std::ops::RangeInclusive<DurationMs> = DurationMs::secs(2)..=DurationMs::secs(30 * 24 * 3600);

/// The scopes that are requested by default, if the provider has them.
const SCOPES_DEFAULT: [&str; 4] = ["email", "profile", "groups", "offline_access"];

/// Serves `SignIn.SetProvider`.
pub async fn set(context: &Context, request: &SetProviderRequest) -> Result<SetProviderReply, ApiError> {
    let name = lookup::name(&request.name, "provider")?;
    Call::set_target(name.as_str());
    let mut provider = parse(name, request)?;
    let checked = Box::pin(check(context, &mut provider)).await;
    let warnings = checked
        .map_err(|error| ApiError::invalid(key(&request.name).to_string(), error.to_string()).hint(remedy(&error)))?;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let key = key(&request.name);
        let mut provider = provider.clone();
        match state.provider(&request.name) {
            Some(stored) if request.replace => provider.revoked_at.clone_from(&stored.revoked_at),
            Some(_) => {
                let error = ApiError::conflict(key.to_string(), "already exists");
                return Err(error.hint("use --replace, which ends its sessions"));
            }
            None if state.providers().count() >= PROVIDERS_MAX => {
                let error = ApiError::invalid("cluster", format!("already has {PROVIDERS_MAX} providers"));
                return Err(error.hint("remove one with `gantry sso rm`"));
            }
            None => {}
        }
        let mut ops: Vec<Op> = state.sessions_at(&provider.name).map(sessions::deletion).collect();
        if let Some(removed) = state.removed_providers().find(|removed| removed.name == provider.name) {
            provider.revoked_at.extend(removed.revoked_at.clone());
            ops.push(forget(removed));
        }
        ops.push(Op::put(provider));
        Ok(Transaction::new(context.env.now(), ops)
            .requiring(unchanged(state, key))
            .into())
    };
    context.commit(decide).await?;
    Ok(SetProviderReply { warnings })
}

/// Serves `SignIn.ListProviders`.
pub async fn list(context: &Context) -> Result<ListProvidersReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let summaries = state.providers().map(|provider| ProviderSummary {
        name: provider.name.to_string(),
        issuer: provider.issuer.url.clone(),
        client_id: provider.client_id.clone(),
        username_claim: provider.username_claim.clone(),
        groups_claim: provider.groups_claim.clone(),
        scopes: provider.scopes.clone(),
        recheck_ms: provider.recheck.0,
        session_ttl_ms: provider.session_ttl.0,
        max_id_token_ttl_ms: provider.max_id_token_ttl.0,
    });
    Ok(ListProvidersReply {
        providers: summaries.collect(),
    })
}

/// Serves `SignIn.RemoveProvider`.
pub async fn remove(context: &Context, name: &str) -> Result<(), ApiError> {
    Call::set_target(name);
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let Some(provider) = state.provider(name) else {
            let error = ApiError::not_found(key(name).to_string(), "does not exist");
            return Err(error.hint("`gantry sso ls` lists the providers"));
        };
        let mut ops: Vec<Op> = state.sessions_at(&provider.name).map(sessions::deletion).collect();
        ops.push(Op::Delete(key(name)));
        let now = context.env.now();
        let has_expired =
            |removed: &RemovedProvider| removed.revoked_at.values().all(|at| now.since(*at) > ID_TOKEN_TTL_MAX);
        ops.extend(
            state
                .removed_providers()
                .filter(|removed| has_expired(removed))
                .map(forget),
        );
        let removed = RemovedProvider {
            name: provider.name.clone(),
            revoked_at: provider.revoked_at.clone(),
        };
        if !has_expired(&removed) {
            ops.push(Op::put(removed));
        }
        Ok(Transaction::new(now, ops).requiring(unchanged(state, key(name))).into())
    };
    context.commit(decide).await.map(drop)
}

fn forget(removed: &RemovedProvider) -> Op {
    Op::Delete(Key::SignIn(SignInKey::RemovedProvider(removed.name.to_string())))
}

/// Returns the key of a provider.
pub fn key(name: &str) -> Key {
    Key::SignIn(SignInKey::Provider(name.to_string()))
}

fn parse(name: Name, request: &SetProviderRequest) -> Result<Provider, ApiError> {
    let or_default = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_string();
    let provider = Provider {
        name,
        issuer: Issuer {
            url: request.issuer.clone(),
            ca_pem: request.ca_pem.clone(),
        },
        client_id: request.client_id.clone(),
        client_secret: Bytes64(request.client_secret.clone().into_bytes()),
        username_claim: or_default(&request.username_claim, "email"),
        groups_claim: or_default(&request.groups_claim, "groups"),
        scopes: request.scopes.clone(),
        recheck: request.recheck_ms.map_or(RECHECK_DEFAULT, DurationMs),
        session_ttl: request.session_ttl_ms.map_or(SESSION_TTL_DEFAULT, DurationMs),
        max_id_token_ttl: request.max_id_token_ttl_ms.map_or(ID_TOKEN_TTL_DEFAULT, DurationMs),
        revoked_at: BTreeMap::new(),
    };
    let reason = if RESERVED_PREFIXES.contains(&request.name.to_lowercase().as_str()) {
        "the name is reserved"
    } else if provider.client_id.is_empty() {
        "requires a client ID"
    } else if !DURATIONS.contains(&provider.recheck) || !DURATIONS.contains(&provider.session_ttl) {
        "--recheck and --session-ttl must be between 2s and 720h"
    } else if provider.max_id_token_ttl > ID_TOKEN_TTL_MAX {
        "--max-id-token-ttl must not exceed 24h"
    } else if request.encoded_len() > SETTINGS_BYTES_MAX {
        "the settings and CAs exceed 64 KiB"
    } else {
        return Ok(provider);
    };
    Err(ApiError::invalid(key(&request.name).to_string(), reason))
}

/// Checks the discovery document, the keys and the client. Completes the scopes, and returns warnings.
async fn check(context: &Context, provider: &mut Provider) -> Result<Vec<String>, OidcError> {
    let discovery = oidc::discover(context, &provider.issuer).await?;
    if provider.scopes.is_empty() {
        provider.scopes = SCOPES_DEFAULT.map(String::from).to_vec();
        provider
            .scopes
            .retain(|scope| !lacks(discovery.metadata.scopes_supported.as_deref(), scope));
    }
    provider.scopes.retain(|scope| scope != "openid");
    provider.scopes.insert(0, "openid".to_string());
    Client::new(context, provider, discovery.clone())?
        .check_registration()
        .await?;
    let mut warnings = warnings(provider, &discovery.metadata);
    if context.allows_device_flow && discovery.metadata.device_authorization_endpoint.is_none() {
        warnings.push("the provider has no device flow, so signing in needs a browser on the same machine".to_string());
    }
    Ok(warnings)
}

/// These are no errors, because the lists of a discovery document need not be complete.
fn warnings(provider: &Provider, metadata: &Metadata) -> Vec<String> {
    let mut warnings = Vec::new();
    for (claim, option) in [
        (&provider.username_claim, "--username-claim"),
        (&provider.groups_claim, "--groups-claim"),
    ] {
        if lacks(metadata.claims_supported.as_deref(), claim) {
            warnings.push(format!(
                "the provider does not list the claim {claim:?}; configure it there, or use {option}"
            ));
        }
    }
    for scope in &provider.scopes {
        if lacks(metadata.scopes_supported.as_deref(), scope) {
            warnings.push(format!("the provider does not list the scope {scope:?}"));
        }
    }
    if !provider.scopes.iter().any(|scope| scope == "offline_access") {
        warnings.push("without the scope offline_access, sessions may end early".to_string());
    }
    if lacks(metadata.code_challenge_methods_supported.as_deref(), "S256") {
        warnings.push("the provider does not list PKCE with S256, and may refuse sign-ins with a browser".to_string());
    }
    warnings
}

/// Returns whether the provider has published a list, and the item is not in it.
fn lacks(list: Option<&[String]>, item: &str) -> bool {
    list.is_some_and(|list| !list.iter().any(|listed| listed == item))
}

fn remedy(error: &OidcError) -> &'static str {
    if error.code().is_some() {
        "check --client-id and --client-secret-file, and that the client may use the authorization code flow"
    } else if matches!(error, OidcError::Request { .. } | OidcError::InvalidCa) {
        "the servers must reach the provider and trust its certificate; name a private CA with --ca-file"
    } else {
        "--issuer is the URL that precedes /.well-known/openid-configuration"
    }
}
