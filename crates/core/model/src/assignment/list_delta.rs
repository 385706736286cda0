//! The difference between two versions of a list in an assignment.

use serde::{Deserialize, Serialize};

/// A delta between two sorted lists without duplicates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListDelta<T> {
    /// Removed entries.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<T>,
    /// Added entries.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<T>,
}

impl<T> Default for ListDelta<T> {
    fn default() -> Self {
        Self {
            removed: Vec::new(),
            added: Vec::new(),
        }
    }
}

impl<T: Clone + Ord> ListDelta<T> {
    /// Returns whether the delta is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }

    /// Returns the number of added and removed entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.removed.len() + self.added.len()
    }

    /// Computes the delta between two lists. Returns `None` if either is unsorted or has duplicates.
    pub(super) fn between(before: &[T], after: &[T]) -> Option<Self> {
        let is_sorted_and_unique = |list: &[T]| list.windows(2).all(|pair| pair[0] < pair[1]);
        let missing = |from: &[T], wanted: &[T]| -> Vec<T> {
            let missing = wanted.iter().filter(|item| from.binary_search(item).is_err());
            missing.cloned().collect()
        };
        (is_sorted_and_unique(before) && is_sorted_and_unique(after)).then(|| Self {
            removed: missing(after, before),
            added: missing(before, after),
        })
    }

    pub(super) fn apply(&self, list: &mut Vec<T>) {
        list.retain(|item| self.removed.binary_search(item).is_err());
        list.extend(self.added.iter().cloned());
        list.sort_unstable();
    }
}
