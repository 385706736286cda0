//! Keeps the cursor of a list between its pages. Otherwise every page would find and sort all objects again.
//!
//! **Invariant:** this is only a bounded cache. A page without a kept cursor has the same content.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_rpc::task;

use super::selection::{Cursor, Position};

/// Maximum number of kept cursors. Each holds a state and the keys of the remaining objects.
const KEPT_MAX: usize = 8;

/// How long a cursor is kept. Clients ask for the next page as soon as they have decoded one.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// The cursors of incomplete lists, oldest first.
#[derive(Clone, Default)]
pub struct Cursors(Arc<Mutex<VecDeque<(Position, Cursor)>>>);

impl Cursors {
    /// Keeps a cursor for a while.
    pub fn keep(&self, position: Position, cursor: Cursor) {
        let mut kept = self.lock();
        if kept.len() >= KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back((position.clone(), cursor));
        let cursors = self.clone();
        task::spawn(async move {
            tokio::time::sleep(KEPT_FOR).await;
            cursors.take(&position);
        });
    }

    /// Removes and returns the cursor at a position.
    pub fn take(&self, position: &Position) -> Option<Cursor> {
        let mut kept = self.lock();
        let index = kept.iter().position(|(own, _)| own == position)?;
        kept.remove(index).map(|(_, cursor)| cursor)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Position, Cursor)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
