//! Users and their bearer tokens.

use serde::{Deserialize, Serialize};

use crate::{Name, Timestamp, Uid};

/// A user. Permissions come only from role bindings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserSpec {
    /// The user's groups. A name cannot contain a colon, so a user cannot be put into a `system:` group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Name>,
}

/// The user that a credential belongs to. The uid keeps it from being valid for a later user of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserRef {
    /// The user's name.
    pub name: Name,
    /// The user's uid.
    pub uid: Uid,
}

/// A bearer token. Only the digest of the secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessTokenSpec {
    /// The user that the token authenticates.
    pub user: UserRef,
    /// SHA-256 of the secret, hexadecimal. The API never returns it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub secret_sha256: String,
    /// Expiry time.
    pub expires_at: Timestamp,
}
