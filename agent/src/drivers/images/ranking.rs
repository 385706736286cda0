//! Decides which source a download reads, and when it leaves a slow one.
//!
//! A node cannot distinguish a slow link of its own from a slow source, except by trying another. So a slow download tries a few sources in the
//! servers' order, and then returns to the fastest.

/// The rate in bytes per second, about 17 Mbit/s, below which all downloads of a node together count as slow.
const SLOW_RATE: u64 = 2 << 20;

/// A download that will end within this many seconds stays with its source, because a change discards the bytes in flight.
const SECONDS_LEFT_MIN: u64 = 30;

/// The slow sources after which this node's own link is the likely cause.
const SLOW_SOURCES_MAX: usize = 4;

/// The slow samples after which a source that was busy or down gets another chance.
const SLOW_SAMPLES_MAX: u32 = 6;

/// What a download has measured over a few seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) bytes_per_second: u64,
    pub(super) bytes_left: u64,
    /// The downloads that share this node's link, including this one.
    pub(super) downloads: u64,
}

/// The sources of one download.
#[derive(Debug)]
pub(super) struct Ranking<S> {
    /// Those that have not failed, each with its last rate in bytes per second. The first is the one being read.
    sources: Vec<(S, Option<u64>)>,
    /// The slow samples since a source has failed, if one has.
    slow_since_failure: Option<u32>,
}

impl<S> Ranking<S> {
    pub(super) fn new(sources: Vec<S>) -> Self {
        Self {
            sources: sources.into_iter().map(|source| (source, None)).collect(),
            slow_since_failure: None,
        }
    }

    /// Returns `None` if the download should ask for a new list.
    pub(super) fn current(&self) -> Option<&S> {
        self.sources.first().map(|(source, _)| source)
    }

    /// Gives up the current source, which must exist.
    pub(super) fn remove_current(&mut self) {
        self.sources.remove(0);
        self.slow_since_failure = Some(0);
        if let Some(next) = self.next_to_try().or_else(|| self.faster_than(0)) {
            self.sources[..=next].rotate_right(1);
        }
    }

    /// Records a sample of the current source, and returns whether it has been replaced.
    pub(super) fn replace_if_slow(&mut self, sample: Sample) -> bool {
        let rate = sample.bytes_per_second;
        self.sources[0].1 = Some(rate);
        if rate * sample.downloads >= SLOW_RATE || sample.bytes_left <= rate * SECONDS_LEFT_MIN {
            return false;
        }
        self.slow_since_failure = self.slow_since_failure.map(|samples| samples + 1);
        if self.slow_since_failure >= Some(SLOW_SAMPLES_MAX) {
            self.sources.clear();
            return true;
        }
        // The margin keeps a download from alternating between two similar sources.
        let Some(next) = self.next_to_try().or_else(|| self.faster_than(rate + rate / 2)) else {
            return false;
        };
        self.sources[..=next].rotate_right(1);
        true
    }

    fn next_to_try(&self) -> Option<usize> {
        let measured = self.sources.iter().filter(|(_, rate)| rate.is_some()).count();
        let untried = self.sources.iter().position(|(_, rate)| rate.is_none());
        untried.filter(|_| measured < SLOW_SOURCES_MAX)
    }

    fn faster_than(&self, rate: u64) -> Option<usize> {
        let fastest = (0..self.sources.len()).max_by_key(|index| self.sources[*index].1)?;
        (self.sources[fastest].1 > Some(rate)).then_some(fastest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sources that a download reads, each of which is named by its rate in KiB per second.
    fn sources_read(rates: &[u64], mib_left: u64, downloads: u64) -> Vec<u64> {
        let mut ranking = Ranking::new(rates.to_vec());
        let mut read = vec![rates[0]];
        for _ in 0..20 {
            let sample = Sample {
                bytes_per_second: ranking.current().unwrap() << 10,
                bytes_left: mib_left << 20,
                downloads,
            };
            if ranking.replace_if_slow(sample) {
                read.extend(ranking.current());
            }
        }
        read
    }

    #[test]
    fn a_slow_source_is_left_for_a_faster_one() {
        assert_eq!(sources_read(&[100, 9000, 20_000], 500, 1), [100, 9000]);
        assert_eq!(sources_read(&[0, 9000], 1, 1), [0, 9000]);
        assert_eq!(sources_read(&[900, 100, 200], 500, 1), [900, 100, 200, 900]);
    }

    #[test]
    fn a_slow_link_of_the_receiver_causes_few_changes() {
        assert_eq!(sources_read(&[100, 101, 102, 99, 98, 97], 500, 1), [100, 101, 102, 99]);
        assert_eq!(sources_read(&[100, 9000], 2, 1), [100], "it is nearly done");
        assert_eq!(
            sources_read(&[1000, 9000], 500, 3),
            [1000],
            "three downloads share the link"
        );
    }

    #[test]
    fn a_slow_source_is_not_kept_for_good_because_the_other_was_busy() {
        let mut ranking = Ranking::new(vec!["busy", "slow"]);
        ranking.remove_current();
        let sample = Sample {
            bytes_per_second: 1,
            bytes_left: 1 << 20,
            downloads: 1,
        };
        assert!((0..SLOW_SAMPLES_MAX).any(|_| ranking.replace_if_slow(sample)));
        assert_eq!(ranking.current(), None);
    }

    #[test]
    fn failed_sources_are_replaced_in_order() {
        let mut ranking = Ranking::new(vec![1, 2, 3]);
        for expected in [Some(&2), Some(&3), None] {
            ranking.remove_current();
            assert_eq!(ranking.current(), expected);
        }
    }
}
