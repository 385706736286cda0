//! Slows down repairs while another program keeps undoing them. Performs no I/O.

use gantry_model::DurationMs;

/// Consecutive repairs that are not delayed. A firewall reload can consist of several transactions, each of which removes rules.
const IMMEDIATE_REPAIRS: u32 = 8;
/// The first delay. It doubles with each further repair.
const DELAY_FIRST: DurationMs = DurationMs(250);
/// The longest delay, and so the longest outage after the other program has stopped.
const DELAY_MAX: DurationMs = DurationMs::secs(10);
/// A repair that lasts this long has not been undone, so the next one is immediate again.
const STABLE_PERIOD: DurationMs = DurationMs::secs(5);

/// The recent repairs of one kind of state. All times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct RepairBackoff {
    consecutive: u32,
    not_before: DurationMs,
}

impl RepairBackoff {
    /// Records a repair that changed something. Returns whether this repair starts the backoff.
    pub(crate) fn record(&mut self, now: DurationMs) -> bool {
        if self.is_stable(now) {
            self.consecutive = 0;
        }
        self.consecutive = self.consecutive.saturating_add(1);
        let delay = match self.consecutive.checked_sub(IMMEDIATE_REPAIRS) {
            Some(doublings) => DELAY_FIRST.doubled(doublings).min(DELAY_MAX),
            None => DurationMs::ZERO,
        };
        self.not_before = now.saturating_add(delay);
        self.consecutive == IMMEDIATE_REPAIRS
    }

    /// Returns how long the next repair must wait.
    pub(crate) const fn remaining(&self, now: DurationMs) -> DurationMs {
        self.not_before.saturating_sub(now)
    }

    /// Returns whether repairs are being delayed.
    pub(crate) fn is_active(&self, now: DurationMs) -> bool {
        self.consecutive >= IMMEDIATE_REPAIRS && !self.is_stable(now)
    }

    fn is_stable(&self, now: DurationMs) -> bool {
        now.saturating_sub(self.not_before) >= STABLE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_that_are_undone_back_off_until_one_lasts() {
        let mut backoff = RepairBackoff::default();
        let mut now = DurationMs(0);
        let mut delays = Vec::new();
        for repair in 1..=15 {
            assert_eq!(backoff.record(now), repair == IMMEDIATE_REPAIRS);
            delays.push(backoff.remaining(now).0);
            now = DurationMs(now.0 + backoff.remaining(now).0 + 200);
        }
        assert_eq!(delays[..7], [0; 7]);
        assert_eq!(delays[7..], [250, 500, 1_000, 2_000, 4_000, 8_000, 10_000, 10_000]);
        assert!(backoff.is_active(now));

        now = now.saturating_add(STABLE_PERIOD);
        assert!(!backoff.is_active(now));
        backoff.record(now);
        assert_eq!(backoff.remaining(now), DurationMs(0));
    }
}
