//! Change records of a transaction, for watchers and incrementally maintained views.

use std::sync::Arc;

use crate::{Key, Object};

/// One object before and after a transaction.
#[derive(Debug, Clone)]
pub struct Change {
    /// The revision that made the change.
    pub revision: u64,
    /// The object.
    pub key: Key,
    /// Before; `None` when it was created.
    pub before: Option<Arc<Object>>,
    /// The revision that wrote `before`; 0 when it was created.
    pub modified_before: u64,
    /// After; `None` when it was deleted.
    pub after: Option<Arc<Object>>,
}
