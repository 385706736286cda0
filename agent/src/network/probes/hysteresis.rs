//! Turns the results of single checks into a condition that does not flap.

/// Consecutive failed checks that start the condition. They take 17 s, much longer than the repair after a firewall reload.
const FAILURES_MIN: u32 = 3;
/// Consecutive passed checks that end it.
const PASSES_MIN: u32 = 2;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Observation {
    /// The node has no fault of its own.
    Works,
    /// The node has a fault, with a description for the log.
    Broken(String),
    /// The check shows neither, for example because the machine is overloaded.
    Unknown,
}

/// The state of the condition.
pub(super) struct Hysteresis {
    is_broken: bool,
    /// Consecutive observations that contradict `is_broken`.
    contradictions: u32,
}

impl Hysteresis {
    pub(super) const fn new(is_broken: bool) -> Self {
        Self {
            is_broken,
            contradictions: 0,
        }
    }

    /// Returns whether the observation starts or ends the condition.
    pub(super) fn record(&mut self, observation: &Observation) -> bool {
        let needed = match observation {
            Observation::Broken(_) if !self.is_broken => FAILURES_MIN,
            Observation::Works if self.is_broken => PASSES_MIN,
            Observation::Broken(_) | Observation::Works | Observation::Unknown => {
                self.contradictions = 0;
                return false;
            }
        };
        self.contradictions += 1;
        if self.contradictions < needed {
            return false;
        }
        *self = Self::new(!self.is_broken);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `#` for each observation after which the condition holds: `x` is broken, `.` works, and `?` is unknown.
    fn conditions(observations: &str) -> String {
        let mut hysteresis = Hysteresis::new(false);
        let mut holds = false;
        let states = observations.chars().map(|letter| {
            holds ^= hysteresis.record(&match letter {
                'x' => Observation::Broken(String::new()),
                '.' => Observation::Works,
                _ => Observation::Unknown,
            });
            if holds { '#' } else { '-' }
        });
        states.collect()
    }

    #[test]
    fn only_consecutive_checks_start_and_end_the_condition() {
        assert_eq!(conditions("xxxx..."), "--###--");
        assert_eq!(conditions("xx.xx?xx."), "---------");
        assert_eq!(conditions("?????"), "-----");
        assert_eq!(conditions("xxx.x.???.."), "--########-");
    }
}
