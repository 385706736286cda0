//! Identities issued by the cluster CA, and their revocation.
//!
//! **Invariant:** revocation is permanent and applies to the identity's id, so it covers every certificate issued for that id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Role;
use crate::resource::UserRef;
use crate::{DurationMs, Timestamp};

/// How long a revocation is still distributed after the identity's last certificate expired, to allow for clock skew.
const RETENTION: DurationMs = DurationMs::secs(24 * 3600);

/// One issued identity. A revoked record is kept as a tombstone and never changes again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentityRecord {
    /// The common name of its certificates; for an agent or a server, the node or server id.
    pub id: String,
    /// The role of its certificates.
    pub role: Role,
    /// The name given at enrolment. Informational and not unique.
    pub name: String,
    /// When its first certificate was issued.
    pub issued_at: Timestamp,
    /// When its last certificate expires.
    pub expires_at: Timestamp,
    /// When it was revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<Timestamp>,
    /// Removal of this server was requested: the leader revokes it once it is no longer a Raft member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// For [`Role::User`]: the user that the identity authenticates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserRef>,
    /// The digest of the last new root of a CA rotation from which it has stored a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_by: Option<String>,
    /// Its certificate was approved for one lifetime, and cannot be renewed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_final: bool,
}

impl IdentityRecord {
    /// Returns the record of a newly issued identity.
    #[must_use]
    pub fn new(role: Role, id: &str, name: &str, issued_at: Timestamp, expires_at: Timestamp) -> Self {
        Self {
            id: id.to_string(),
            role,
            name: name.to_string(),
            issued_at,
            expires_at,
            revoked_at: None,
            leaving: false,
            user: None,
            renewed_by: None,
            is_final: false,
        }
    }

    /// Returns whether the identity is neither revoked nor expired.
    #[must_use]
    pub fn is_active(&self, now: Timestamp) -> bool {
        self.revoked_at.is_none() && now < self.expires_at
    }
}

/// The revoked identities that a listener rejects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevocationList {
    /// The state revision of the latest revocation, 0 if there is none.
    pub revision: u64,
    /// Revocations by identity id.
    pub entries: BTreeMap<String, Revocation>,
}

/// One entry of a [`RevocationList`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revocation {
    /// The state revision that revoked the identity.
    pub revision: u64,
    /// When the identity's last certificate expires.
    pub expires_at: Timestamp,
}

impl RevocationList {
    /// Returns whether the identity is revoked.
    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.entries.contains_key(id)
    }

    /// Returns what a list at revision `seen` lacks, or `None` if it is up to date. A list that is ahead of this one belongs to
    /// another history of the log and gets all entries.
    #[must_use]
    pub fn since(&self, seen: u64) -> Option<Self> {
        if seen == self.revision {
            return None;
        }
        let entries = self.entries.iter();
        let missing = entries.filter(|(_, entry)| seen > self.revision || entry.revision > seen);
        Some(Self {
            revision: self.revision,
            entries: missing.map(|(id, entry)| (id.clone(), *entry)).collect(),
        })
    }

    /// Adds the entries of `update` and drops those whose certificates have long expired.
    pub fn merge(&mut self, update: Self, now: Timestamp) {
        self.revision = update.revision;
        self.entries.extend(update.entries);
        self.entries.retain(|_, entry| now.since(entry.expires_at) < RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(revisions: &[u64]) -> RevocationList {
        let expires_at = Timestamp(1_000);
        let entry = |&revision: &u64| (format!("id{revision}"), Revocation { revision, expires_at });
        RevocationList {
            revision: revisions.last().copied().unwrap_or(0),
            entries: revisions.iter().map(entry).collect(),
        }
    }

    #[test]
    fn an_update_holds_only_what_the_receiver_lacks() {
        let all = list(&[3, 5, 9]);
        assert_eq!(all.since(9), None);
        assert_eq!(all.since(3), Some(list(&[5, 9])));
        assert_eq!(all.since(10), Some(all.clone()));
        let mut known = list(&[3]);
        known.merge(list(&[5, 9]), Timestamp(0));
        assert_eq!(known, all);
    }

    #[test]
    fn a_revocation_outlives_its_certificate_by_the_retention_period() {
        let mut known = list(&[3]);
        known.merge(list(&[]), Timestamp(999).after(RETENTION));
        assert!(known.contains("id3"));
        known.merge(list(&[]), Timestamp(1_000).after(RETENTION));
        assert!(!known.contains("id3"));
    }
}
