//! Limits how many imports and pulls parse their documents at a time, each of which can take about 60 MiB.
//!
//! **Invariant:** the holder of a slot waits neither for a sender nor for another slot.

use std::sync::{Condvar, Mutex, PoisonError};

const SLOTS: u64 = 4;

/// A semaphore for blocking threads, which get their slots in the order of arrival.
#[derive(Debug, Default)]
pub(crate) struct ParseSlots {
    counts: Mutex<Counts>,
    released: Condvar,
}

#[derive(Debug, Default)]
struct Counts {
    requested: u64,
    released: u64,
}

/// Released when dropped.
pub(crate) struct ParseSlot<'a>(&'a ParseSlots);

impl ParseSlots {
    /// Blocks until a slot is free.
    pub(crate) fn acquire(&self) -> ParseSlot<'_> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = counts.requested;
        counts.requested += 1;
        drop(
            self.released
                .wait_while(counts, |counts| ticket >= counts.released + SLOTS),
        );
        ParseSlot(self)
    }
}

impl Drop for ParseSlot<'_> {
    fn drop(&mut self) {
        self.0.counts.lock().unwrap_or_else(PoisonError::into_inner).released += 1;
        self.0.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_releases_the_last_slot_queues_behind_the_others() {
        let slots = ParseSlots::default();
        let _held: Vec<_> = (1..SLOTS).map(|_| slots.acquire()).collect();
        std::thread::scope(|scope| {
            let last = slots.acquire();
            let waiter = scope.spawn(|| drop(slots.acquire()));
            while slots.counts.lock().unwrap().requested == SLOTS && !waiter.is_finished() {
                std::thread::yield_now();
            }
            assert_eq!(slots.counts.lock().unwrap().released, 0);
            drop(last);
            let _again = slots.acquire();
            assert_eq!(slots.counts.lock().unwrap().released, 2);
        });
    }
}
