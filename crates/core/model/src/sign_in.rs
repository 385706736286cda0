//! OpenID Connect providers, and the sessions of callers for whom an issuer has vouched. See `docs/design/sign-in.md`.
//!
//! **Invariant:** every name that a provider asserts gets the prefix `PROVIDER:`. The name of a stored user has no colon, and
//! [`RESERVED_PREFIXES`] are those of all other callers, so a provider can only speak for its own users and groups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Bytes64, DurationMs, Name, Timestamp, TokenId};

/// The names that no provider can have.
pub const RESERVED_PREFIXES: [&str; 3] = ["system", "admin", "ci"];

/// The highest `max_id_token_ttl`, and therefore how long the revocation of ID tokens is stored.
pub const ID_TOKEN_TTL_MAX: DurationMs = DurationMs::secs(24 * 3600);

/// Precedes the id of a session in the common name of its certificates.
const CERTIFICATE_PREFIX: &str = "session-";

/// A service that signs ID tokens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    /// The exact value of the claim `iss`.
    pub url: String,
    /// The CAs of its HTTPS certificate; empty for those of the server's machine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ca_pem: String,
}

/// An issuer at which users sign in, and the cluster's registration there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Provider {
    /// The prefix of its users and groups.
    pub name: Name,
    /// The issuer.
    pub issuer: Issuer,
    /// The client's id, which is the audience of ID tokens.
    pub client_id: String,
    /// Empty for a public client. The API never returns it.
    pub client_secret: Bytes64,
    /// The claim with the user's name.
    pub username_claim: String,
    /// The claim with the user's groups.
    pub groups_claim: String,
    /// The scopes that a sign-in requests.
    pub scopes: Vec<String>,
    /// How long one confirmation by the provider gives access.
    pub recheck: DurationMs,
    /// The lifetime of a session.
    pub session_ttl: DurationMs,
    /// The longest lifetime of an ID token that is accepted as a bearer token.
    pub max_id_token_ttl: DurationMs,
    /// By user, when an admin has revoked all ID tokens that it had.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub revoked_at: BTreeMap<String, Timestamp>,
}

/// The revocations of a removed provider, which the next one of that name inherits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovedProvider {
    /// The provider's name.
    pub name: Name,
    /// See [`Provider::revoked_at`].
    pub revoked_at: BTreeMap<String, Timestamp>,
}

/// The access of a caller who is no stored user. Its token and its certificates are valid only while it is active.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Session {
    /// The id of the session and of its token.
    pub id: TokenId,
    /// SHA-256 of the token's secret, hexadecimal.
    pub secret_sha256: String,
    /// The name in bindings and audit records, with its prefix.
    pub user: String,
    /// The groups, with their prefix.
    pub groups: Vec<String>,
    /// The namespace to whose limit it counts; `None` for a CI job, or a user with a cluster-wide binding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charged_to: Option<Name>,
    /// Creation time.
    pub created_at: Timestamp,
    /// When it ends at the latest.
    pub expires_at: Timestamp,
    /// The time of the cluster's last recovery before the session was stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_at: Option<Timestamp>,
    /// `None` for a session that needs no confirmations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<ProviderGrant>,
}

/// What the leader needs to have a session confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProviderGrant {
    /// The provider.
    pub provider: Name,
    /// The claim `sub`.
    pub subject: String,
    /// The token with which the provider is asked.
    pub token: ProviderToken,
    /// Until when the last confirmation gives access.
    pub confirmed_until: Timestamp,
    /// When the leader asks next.
    pub check_at: Timestamp,
    /// Why the last attempt has failed; empty after a confirmation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure: String,
}

/// A token that a provider has issued to the cluster. The API never returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProviderToken {
    /// A refresh token.
    Refresh(Bytes64),
    /// An access token for the userinfo endpoint, from a provider that has issued no refresh token.
    Access(Bytes64),
}

impl Provider {
    /// Returns the cluster's name for a user or group of this provider.
    #[must_use]
    pub fn qualify(&self, name: &str) -> String {
        format!("{}:{name}", self.name)
    }
}

impl ProviderGrant {
    /// Returns a grant that the provider has confirmed at this time. The next check leaves half of its validity for retries.
    #[must_use]
    pub fn confirmed(provider: &Provider, subject: &str, token: ProviderToken, at: Timestamp) -> Self {
        Self {
            provider: provider.name.clone(),
            subject: subject.to_string(),
            token,
            confirmed_until: at.after(provider.recheck),
            check_at: at.after(DurationMs(provider.recheck.0 / 2)),
            failure: String::new(),
        }
    }
}

impl Session {
    /// Returns when the leader must next confirm or delete it.
    #[must_use]
    pub fn due_at(&self) -> Timestamp {
        self.grant
            .as_ref()
            .map_or(self.expires_at, |grant| grant.check_at.min(self.expires_at))
    }

    /// Returns why the last attempt to confirm it has failed; empty if none has.
    #[must_use]
    pub fn failure(&self) -> &str {
        self.grant.as_ref().map_or("", |grant| grant.failure.as_str())
    }

    /// Returns until when it gives access, unless it is confirmed again.
    #[must_use]
    pub fn active_until(&self) -> Timestamp {
        match &self.grant {
            Some(grant) => grant.confirmed_until.min(self.expires_at),
            None => self.expires_at,
        }
    }

    /// Returns the common name of its certificates.
    #[must_use]
    pub fn certificate_id(&self) -> String {
        format!("{CERTIFICATE_PREFIX}{}", self.id)
    }

    /// Returns the id of the session to which a certificate belongs; `None` for any other certificate.
    #[must_use]
    pub fn id_of_certificate(common_name: &str) -> Option<TokenId> {
        common_name.strip_prefix(CERTIFICATE_PREFIX)?.parse().ok()
    }
}
