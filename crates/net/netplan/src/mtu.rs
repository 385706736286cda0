//! Path MTU discovery for paths that silently drop oversized packets (based on RFC 8899).
//!
//! **Invariant:** a limit is accepted only after several rounds in which probes of that size arrived, in a search in
//! which no larger one did. Packet loss or an unreachable node never sets a limit.

use std::collections::BTreeSet;

/// The size that every IPv4 host must accept (RFC 791).
const BYTES_MIN: u32 = 576;
/// Number of rounds that must confirm a result.
const REPEATS_MIN: u32 = 3;

/// The state of a path MTU search. All sizes are IP packet sizes in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MtuSearch {
    link_mtu: u32,
    confirmed: u32,
    /// The largest probe that has arrived in this search, and the number of later rounds with the same result.
    last: u32,
    repeats: u32,
}

impl MtuSearch {
    /// Starts a search on a path whose link MTU is `link_mtu`. A previous limit applies until a new one is confirmed.
    #[must_use]
    pub fn new(link_mtu: u32, limit: Option<u32>) -> Self {
        let confirmed = limit.map_or(link_mtu, |limit| limit.min(link_mtu));
        Self {
            link_mtu,
            confirmed,
            last: confirmed,
            repeats: 0,
        }
    }

    /// Returns the path MTU if it is below the link MTU.
    #[must_use]
    pub fn limit(&self) -> Option<u32> {
        (self.confirmed < self.link_mtu).then_some(self.confirmed)
    }

    /// Returns whether the search has converged, so that the next round is not urgent.
    #[must_use]
    pub const fn is_settled(&self) -> bool {
        self.last == self.confirmed
    }

    /// Returns the probe sizes for the next round. Doubling steps determine at least one more bit of the result per
    /// round.
    #[must_use]
    pub fn sizes(&self) -> BTreeSet<u32> {
        let steps = if self.is_settled() { 1 } else { u16::BITS };
        let larger = (0..steps).map(|bit| self.last + (1 << bit));
        let all = larger.chain([BYTES_MIN, self.last, self.link_mtu]);
        all.filter(|size| *size <= self.link_mtu).collect()
    }

    /// Records the largest acknowledged probe size of a round.
    pub fn record_round(&mut self, largest: Option<u32>) {
        // A larger probe has arrived in this search, so this round has lost packets. Starting over could take forever.
        if !self.is_settled() && largest.is_some_and(|largest| largest < self.last) {
            return;
        }
        let largest = largest.unwrap_or(self.confirmed);
        self.repeats = if largest == self.last {
            self.repeats.saturating_add(1)
        } else {
            0
        };
        self.last = largest;
        if largest == self.link_mtu || self.repeats >= REPEATS_MIN {
            self.confirmed = largest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(search: &mut MtuSearch, path_mtu: u32) {
        search.record_round(search.sizes().into_iter().rfind(|size| *size <= path_mtu));
    }

    #[test]
    fn finds_every_mtu_exactly_without_intermediate_limits() {
        for before in [None, Some(1000)] {
            for path_mtu in BYTES_MIN..=1500 {
                let mut search = MtuSearch::new(1500, before);
                let after = (path_mtu < 1500).then_some(path_mtu);
                for _ in 0..14 {
                    round(&mut search, path_mtu);
                    assert!([before, after].contains(&search.limit()), "{search:?}");
                }
                assert_eq!((search.limit(), search.is_settled()), (after, true));
            }
        }
    }

    #[test]
    fn converges_although_every_third_round_loses_its_large_probes() {
        let mut search = MtuSearch::new(1420, None);
        for path_mtu in [1376, 1376, BYTES_MIN].into_iter().cycle().take(12) {
            round(&mut search, path_mtu);
        }
        assert_eq!(search.limit(), Some(1376));
    }

    #[test]
    fn packet_loss_does_not_change_the_limit() {
        for limit in [None, Some(1300)] {
            let mut search = MtuSearch::new(1500, limit);
            for path_mtu in [BYTES_MIN, BYTES_MIN, BYTES_MIN, 0, 0, 0, 0, 0] {
                round(&mut search, path_mtu);
                assert_eq!(search.limit(), limit);
            }
            assert!(search.is_settled());
        }
    }
}
