//! Users and their bearer tokens.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Name, Timestamp, TokenId, Uid};

/// The number of logouts that a token records individually.
const LOGOUTS_MAX: usize = 64;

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
    /// The console sessions of this token that have logged out. The API never returns them.
    #[serde(default, skip_serializing_if = "Logouts::is_empty")]
    pub logouts: Logouts,
}

/// A console session. Sessions are ordered by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleSession {
    /// Expiry time.
    pub expires_at: Timestamp,
    /// A random id.
    pub id: TokenId,
}

/// A set of sessions in bounded space. Once it is full, it also contains every session that is older than all recorded ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Logouts(BTreeSet<ConsoleSession>);

impl Logouts {
    /// Returns whether no session has logged out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a session counts as logged out.
    #[must_use]
    pub fn contains(&self, session: ConsoleSession) -> bool {
        let is_full = self.0.len() >= LOGOUTS_MAX;
        self.0.contains(&session) || (is_full && self.0.first().is_some_and(|oldest| session < *oldest))
    }

    /// Adds a session for good.
    pub fn insert(&mut self, session: ConsoleSession) {
        self.0.insert(session);
        if self.0.len() > LOGOUTS_MAX {
            self.0.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_logouts_never_revive_a_session() {
        let session = |number: u64| ConsoleSession {
            expires_at: Timestamp(number),
            id: TokenId(number),
        };
        let mut logouts = Logouts::default();
        logouts.insert(session(1));
        assert!(logouts.contains(session(1)) && !logouts.contains(session(0)));
        (2..200).for_each(|number| logouts.insert(session(number)));
        assert!((1..200).all(|number| logouts.contains(session(number))));
        assert!(!logouts.contains(session(200)));
        assert_eq!(logouts.0.len(), LOGOUTS_MAX);
    }
}
