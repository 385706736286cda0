//! Audit records.
//!
//! **Invariant:** a record names the caller and the target. It never holds a request body, command line, credential or error text.
//! Only its annotations, which the admin's webhooks and policies choose, can quote a request.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::limits::{IDENTIFIER_BYTES_MAX, truncate};

/// Maximum number of annotations of a record, and of bytes in each value. Every server keeps the latest records in memory.
const ANNOTATIONS_MAX: usize = 8;
const ANNOTATION_BYTES_MAX: usize = 1024;

/// One audited call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditRecord {
    /// Position in the log, assigned when the record is stored.
    pub sequence: u64,
    /// When the call arrived.
    pub at: Timestamp,
    /// The principal's name.
    pub user: String,
    /// The id of the identity or token that was presented; empty if there was none.
    pub credential: String,
    /// The caller's IP address.
    pub source: String,
    /// The gRPC method, such as `gantry.api.v1.Cluster/Apply`, or the HTTP method of a registry request.
    pub method: String,
    /// The RBAC verb.
    pub verb: String,
    /// The RBAC resource.
    pub resource: String,
    /// Empty for a cluster-scoped call.
    pub namespace: String,
    /// The target's name; empty if the call has no single target.
    pub name: String,
    /// The result.
    pub outcome: AuditOutcome,
    /// Number of further calls of this user that were merged into this record: repeats on the same day, or calls beyond a rate limit.
    pub suppressed: u32,
    /// What admission webhooks and policies have noted about the call.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// The result of an audited call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// The call succeeded or, for a stream, was admitted.
    #[default]
    Allowed,
    /// The call was authorized but returned an error.
    Failed,
    /// The caller was unauthenticated or unauthorized.
    Denied,
}

impl AuditRecord {
    /// Truncates the text fields, most of which the caller chooses.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        for text in [
            &mut self.user,
            &mut self.credential,
            &mut self.source,
            &mut self.method,
            &mut self.verb,
            &mut self.resource,
            &mut self.namespace,
            &mut self.name,
        ] {
            if text.len() > IDENTIFIER_BYTES_MAX {
                *text = truncate(text, IDENTIFIER_BYTES_MAX).to_string();
            }
        }
        let annotations = self.annotations.iter().take(ANNOTATIONS_MAX);
        let shortened = annotations.map(|(key, value)| {
            let key = truncate(key, IDENTIFIER_BYTES_MAX).to_string();
            (key, truncate(value, ANNOTATION_BYTES_MAX).to_string())
        });
        self.annotations = shortened.collect();
        self
    }
}

impl fmt::Display for AuditOutcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Allowed => "allowed",
            Self::Failed => "failed",
            Self::Denied => "denied",
        })
    }
}
