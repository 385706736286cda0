//! How labels and annotations differ from those of a template.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Bytes64;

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

    /// Returns one entry of [`Self::apply`], without copying the others.
    #[must_use]
    pub fn get<'a>(&'a self, template: &'a BTreeMap<String, String>, key: &str) -> Option<&'a str> {
        let inherited = template.get(key).filter(|_| !self.removed.contains(key));
        self.set.get(key).or(inherited).map(String::as_str)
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

/// Marks a service that stands for a single replica, such as a submitted or a released pod. Each successor of that replica gets its
/// labels and annotations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SingleReplica {
    /// The labels, relative to the current template.
    pub labels: MapDiff,
    /// The annotations, relative to the current template.
    pub annotations: MapDiff,
    /// Whether a workload may adopt the replica, because nothing else controls it.
    pub is_adoptable: bool,
    /// The [document](crate::object::ReplicaMetadata::document) that the replica gets when its adoption deletes the object that it stood for.
    #[serde(skip_serializing_if = "Bytes64::is_empty")]
    pub document: Bytes64,
}
