//! The metadata that a replica has of its own.
//!
//! **Invariant:** only differences from the template are stored, so an untouched replica stores nothing.

use serde::{Deserialize, Serialize};

use super::{MapDiff, TemplateChanges};
use crate::resource::OwnerReference;
use crate::{BoxedOrDefault, Bytes64, DurationMs, Timestamp};

/// The part of a replica that clients write. Status reports and placement never change it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaMetadata {
    /// Labels. Everything that selects replicas uses them.
    #[serde(skip_serializing_if = "MapDiff::is_empty")]
    pub labels: MapDiff,
    /// Annotations.
    #[serde(skip_serializing_if = "MapDiff::is_empty")]
    pub annotations: MapDiff,
    /// Owners besides its service. It outlives a service with a selector while one of them exists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerReference>,
    /// A replica that was stopped keeps its record until this is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub finalizers: Vec<String>,
    /// Replaces the grace period of its template, as the request that deleted it has asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<DurationMs>,
    /// Conditions besides those that follow from its status.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<ReplicaCondition>,
    /// The [scheduling gates](crate::spec::Placement::scheduling_gates) of its template that no longer hold it back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_gates: Vec<String>,
    /// The object that it stood for until a workload adopted it. The replica keeps the name and uid of that object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OwnerReference>,
    /// How what it runs differs from its template.
    #[serde(skip_serializing_if = "BoxedOrDefault::is_default")]
    pub changes: BoxedOrDefault<TemplateChanges>,
    /// See [`crate::resource::ObjectMeta::document`].
    #[serde(skip_serializing_if = "Bytes64::is_empty")]
    pub document: Bytes64,
    /// The revision of the state that last replaced this; 0 if none has.
    pub version: u64,
}

/// A condition that a client reports about a replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaCondition {
    /// The type, such as `example.com/registered`. It is unique in the replica.
    pub kind: String,
    /// Whether it holds; `None` if that is unknown.
    pub status: Option<bool>,
    /// The cause of the last change, in one word.
    pub reason: String,
    /// Human-readable details.
    pub message: String,
    /// When the status last changed.
    pub since: Option<Timestamp>,
}
