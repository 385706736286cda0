//! Sequential tests for counts of events.

/// The ratio of the two revisions' event rates that is still tolerated.
const TOLERATED_RATIO: f64 = 1.5;

/// The ratios that an [`Alarm`] looks for.
const SUSPECTED_RATIOS: [f64; 4] = [3.0, 10.0, 30.0, 1000.0];

/// By Ville's inequality, a tolerated ratio ever reaches this likelihood ratio with a probability of at most 1 in 200.
pub(crate) const ALARM_LEVEL: f64 = 200.0;

/// Tests whether one side has clearly more than its share of the events of both. It is a mixture of likelihood ratios (an e-process).
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    log_ratios: [f64; SUSPECTED_RATIOS.len()],
}

impl Alarm {
    /// Adds the events of the suspected side and of the other one. `share` is the suspect's share of the requests, from 0 to 1.
    pub(crate) fn add(&mut self, of_suspect: u32, of_other: u32, share: f64) {
        let events = f64::from(of_suspect) + f64::from(of_other);
        let total_rate = |ratio: f64| share * ratio + 1.0 - share;
        for (sum, ratio) in self.log_ratios.iter_mut().zip(SUSPECTED_RATIOS) {
            *sum += f64::from(of_suspect) * (ratio / TOLERATED_RATIO).ln()
                - events * (total_rate(ratio) / total_rate(TOLERATED_RATIO)).ln();
        }
    }

    pub(crate) fn is_raised(&self) -> bool {
        let sum: f64 = self.log_ratios.iter().map(|log_ratio| log_ratio.exp()).sum();
        sum / SUSPECTED_RATIOS.len() as f64 >= ALARM_LEVEL
    }
}

/// Two probabilities of an event, both strictly between 0 and 1, between which Wald's test decides.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hypotheses {
    pub(crate) good: f64,
    pub(crate) bad: f64,
}

impl Hypotheses {
    /// Returns "as often as in the old revision" against "more often by `margin` and by the tolerated ratio".
    pub(crate) fn around(old_rate: f64, margin: f64) -> Self {
        let good = old_rate.clamp(0.001, 0.6);
        Self {
            good,
            bad: (good + margin).max(good * TOLERATED_RATIO),
        }
    }

    /// Returns the rates that are clearly below and clearly above a limit of at most 0.5. At the limit itself, either may win.
    pub(crate) fn beside_limit(limit: f64) -> Self {
        let limit = limit.clamp(0.001, 0.5);
        Self {
            good: limit / TOLERATED_RATIO,
            bad: limit * TOLERATED_RATIO,
        }
    }

    /// Returns "about as often as in the old revision" against "in a further quarter of all cases". The first is at least 5 %, so that a
    /// few events condemn nothing.
    pub(crate) fn far_above(old_rate: f64) -> Self {
        let good = (old_rate * TOLERATED_RATIO).clamp(0.05, 0.7);
        Self { good, bad: good + 0.25 }
    }

    /// Returns the logarithm of the likelihood ratio of `events` in `requests`. It is positive if they favour the good hypothesis.
    pub(crate) fn support(self, events: f64, requests: f64) -> f64 {
        events * (self.good / self.bad).ln() + (requests - events) * ((1.0 - self.good) / (1.0 - self.bad)).ln()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_raised(of_suspect: u32, of_other: u32, share: f64) -> bool {
        let mut alarm = Alarm::default();
        alarm.add(of_suspect, of_other, share);
        alarm.is_raised()
    }

    #[test]
    fn an_alarm_needs_more_events_the_larger_the_share() {
        assert!(is_raised(3, 0, 0.04) && !is_raised(3, 0, 0.33) && is_raised(8, 0, 0.33));
    }

    #[test]
    fn events_in_proportion_to_the_share_raise_no_alarm() {
        assert!(!is_raised(4, 96, 0.04) && !is_raised(u32::MAX / 2, u32::MAX, 0.33));
    }
}
