//! Limits the concurrent calls of each namespace, so that its users cannot exhaust the resources of a shared node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The open calls of one kind, by namespace, or for transfers by calling node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Permits(Arc<Mutex<BTreeMap<String, Permit>>>);

/// A call counts for as long as this is held.
pub(super) type Permit = Arc<()>;

impl Permits {
    /// Returns `None` if the namespace has `limit` open calls.
    pub(super) fn admit(&self, namespace: &str, limit: usize) -> Option<Permit> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, permit| Arc::strong_count(permit) > 1);
        let permit = all.entry(namespace.to_string()).or_default();
        (Arc::strong_count(permit) <= limit).then(|| Arc::clone(permit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_has_its_own_limit() {
        let permits = Permits::default();
        let mut open: Vec<Permit> = std::iter::from_fn(|| permits.admit("shop", 3)).collect();
        assert_eq!(open.len(), 3);
        assert!(permits.admit("blog", 3).is_some());
        open.pop();
        assert!(permits.admit("shop", 3).is_some());
    }
}
