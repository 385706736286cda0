//! Measures how long each phase of a deployment takes.

use gantry_env::{Env, System};
use gantry_model::DurationMs;

use crate::output;
use crate::output::progress::Mode;

/// A shorter phase is left out of the report.
const REPORTED_MIN: DurationMs = DurationMs(100);

/// The phases that have ended. Each begins when the one before it ends.
#[derive(Debug)]
pub struct Phases {
    /// When the current phase began, on the monotonic clock.
    began: DurationMs,
    ended: Vec<(&'static str, DurationMs)>,
}

impl Phases {
    /// Begins the first phase.
    pub fn begin() -> Self {
        Self {
            began: System.monotonic(),
            ended: Vec::new(),
        }
    }

    /// Ends the current phase, and gives it a name.
    pub fn end(&mut self, name: &'static str) {
        let now = System.monotonic();
        self.ended.push((name, now.saturating_sub(self.began)));
        self.began = now;
    }

    /// Prints a line such as `took 12.3s (check 0.1s, build 8.1s, rollout 4.1s)`.
    pub fn report(&self, progress: Mode) {
        if !matches!(progress, Mode::Quiet | Mode::Rawjson) {
            output::note(&self.summary());
        }
    }

    fn summary(&self) -> String {
        let total = DurationMs(self.ended.iter().map(|(_, duration)| duration.0).sum());
        let reported = self.ended.iter().filter(|(_, duration)| *duration >= REPORTED_MIN);
        let parts: Vec<String> = reported
            .map(|(name, duration)| format!("{name} {}", seconds(*duration)))
            .collect();
        match parts.is_empty() {
            true => format!("took {}", seconds(total)),
            false => format!("took {} ({})", seconds(total), parts.join(", ")),
        }
    }
}

fn seconds(duration: DurationMs) -> String {
    format!("{:.1}s", duration.to_std().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_phases_that_took_time() {
        let mut phases = Phases::begin();
        phases.ended.push(("check", DurationMs(90)));
        assert_eq!(phases.summary(), "took 0.1s");
        phases
            .ended
            .extend([("build", DurationMs(8100)), ("rollout", DurationMs(4100))]);
        assert_eq!(phases.summary(), "took 12.3s (build 8.1s, rollout 4.1s)");
    }
}
