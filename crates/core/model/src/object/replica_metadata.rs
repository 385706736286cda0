//! The metadata that a replica has of its own.
//!
//! **Invariant:** only differences from the template are stored, so an untouched replica stores nothing.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::resource::OwnerReference;
use crate::{Bytes64, Timestamp, Uid};

/// How a replica's labels or annotations differ from those of its template.
///
/// ```
/// use std::collections::BTreeMap;
/// use gantry_model::object::MapDiff;
///
/// let labels = |key: &str, value: &str| BTreeMap::from([(key.to_string(), value.to_string())]);
/// let template = labels("app", "db");
/// let diff = MapDiff::between(&template, &labels("role", "primary"));
/// assert!(diff.removed.contains("app"));
/// assert_eq!(*diff.apply(&template), labels("role", "primary"));
/// assert!(MapDiff::between(&template, &template).is_empty());
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MapDiff {
    /// The entries that the template lacks, or has with another value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, String>,
    /// The keys of the template that the replica lacks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<String>,
}

impl MapDiff {
    /// Returns the difference that turns `template` into `current`.
    #[must_use]
    pub fn between(template: &BTreeMap<String, String>, current: &BTreeMap<String, String>) -> Self {
        let mut set = current.clone();
        set.retain(|key, value| template.get(key) != Some(&*value));
        let removed = template.keys().filter(|key| !current.contains_key(*key));
        Self {
            set,
            removed: removed.cloned().collect(),
        }
    }

    /// Returns whether nothing differs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.set.is_empty() && self.removed.is_empty()
    }

    /// Returns the current entries, given those of the template.
    #[must_use]
    pub fn apply<'a>(&self, template: &'a BTreeMap<String, String>) -> Cow<'a, BTreeMap<String, String>> {
        if self.is_empty() {
            return Cow::Borrowed(template);
        }
        let mut current = template.clone();
        current.retain(|key, _| !self.removed.contains(key));
        current.extend(self.set.clone());
        Cow::Owned(current)
    }
}

/// The part of a replica that clients write. Status reports and the scheduler never change it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaMetadata {
    /// Labels. Everything that selects replicas uses them.
    #[serde(skip_serializing_if = "MapDiff::is_empty")]
    pub labels: MapDiff,
    /// Annotations.
    #[serde(skip_serializing_if = "MapDiff::is_empty")]
    pub annotations: MapDiff,
    /// Owners besides its service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerReference>,
    /// A replica that was stopped keeps its record until this is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub finalizers: Vec<String>,
    /// Conditions besides those that follow from its status.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<ReplicaCondition>,
    /// The uid of the object that it stood for before a workload adopted it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<Uid>,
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
