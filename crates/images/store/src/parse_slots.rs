//! Limits how many imports and pulls parse their documents at a time, each of which can take about 60 MiB.
//!
//! **Invariant:** the holder of a slot waits neither for a sender nor for another slot.

use std::sync::{Condvar, Mutex, PoisonError};

const SLOTS: usize = 4;

/// A semaphore for blocking threads.
#[derive(Debug, Default)]
pub(crate) struct ParseSlots {
    taken: Mutex<usize>,
    released: Condvar,
}

/// Released when dropped.
pub(crate) struct ParseSlot<'a>(&'a ParseSlots);

impl ParseSlots {
    /// Blocks until a slot is free.
    pub(crate) fn acquire(&self) -> ParseSlot<'_> {
        let taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.released.wait_while(taken, |taken| *taken == SLOTS);
        *waited.unwrap_or_else(PoisonError::into_inner) += 1;
        ParseSlot(self)
    }
}

impl Drop for ParseSlot<'_> {
    fn drop(&mut self) {
        *self.0.taken.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        self.0.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_take_turns_with_the_last_slot() {
        let slots = ParseSlots::default();
        let _held: Vec<_> = (1..SLOTS).map(|_| slots.acquire()).collect();
        std::thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(|| {
                    let _slot = slots.acquire();
                    std::thread::yield_now();
                    assert_eq!(*slots.taken.lock().unwrap(), SLOTS);
                });
            }
        });
    }
}
