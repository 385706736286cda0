//! Join tokens and roles.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::resource::UserRef;
use crate::{KeywordError, Timestamp, TokenId};

/// The role that a cluster certificate grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A Raft member, with full access.
    Server,
    /// Runs replicas of its own node.
    Agent,
    /// A user or program with full access to the API.
    Admin,
    /// A named user, whose permissions come from role bindings.
    User,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Server, Self::Agent, Self::Admin, Self::User];

    /// Returns the name used in tokens, in certificates and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Admin => "admin",
            Self::User => "user",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| KeywordError::new("role", text, "server, agent or admin"))
    }
}

/// A stored join token. Only the digest of the secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRecord {
    /// Token id, part of the token string.
    pub id: TokenId,
    /// The role that the token grants.
    pub role: Role,
    /// SHA-256 of the secret, hexadecimal.
    pub secret_sha256: String,
    /// Creation time.
    pub created_at: Timestamp,
    /// Expiry time.
    pub expires_at: Timestamp,
    /// For [`Role::User`]: the user that the token enrolls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserRef>,
    /// Whether the token enrolls only one identity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub single_use: bool,
    /// For a single-use token: the id of the identity that it has enrolled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_by: Option<String>,
    /// SHA-256 of the secret with which that enrolment can be repeated, hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_sha256: Option<String>,
}
