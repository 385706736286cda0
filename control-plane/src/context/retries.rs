//! A backoff for each of the tasks that a loop derives from the state, so that one that keeps failing neither repeats at the
//! loop's pace nor delays the others. Volatile: a new leader tries every task at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gantry_env::{Backoff, Env};
use gantry_model::DurationMs;

/// The delays between attempts. The first lets a node's report of a successful attempt arrive.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// The tasks that have been attempted and are still needed.
pub(crate) struct Retries<K> {
    /// The backoff of each task, and its next attempt on the monotonic clock.
    attempts: BTreeMap<K, (Backoff, DurationMs)>,
}

impl<K> Default for Retries<K> {
    fn default() -> Self {
        Self {
            attempts: BTreeMap::new(),
        }
    }
}

impl<K: Ord> Retries<K> {
    /// Returns the `needed` tasks that may be attempted now, and forgets all that are not needed any more.
    pub(crate) fn due<T>(&mut self, mut needed: Vec<T>, key: impl Fn(&T) -> K, env: &dyn Env) -> Vec<T> {
        let keys: BTreeSet<K> = needed.iter().map(&key).collect();
        self.attempts.retain(|key, _| keys.contains(key));
        let now = env.monotonic();
        needed.retain(|task| self.attempts.get(&key(task)).is_none_or(|(_, at)| *at <= now));
        needed
    }

    /// Delays the next attempt of a task, for longer each time.
    pub(crate) fn postpone(&mut self, key: K, env: &dyn Env) {
        let (backoff, at) = self.attempts.entry(key).or_insert((BACKOFF, DurationMs::ZERO));
        *at = env.monotonic() + DurationMs(backoff.next_delay(env).as_millis() as u64);
    }

    /// Returns whether the delay of any task has passed.
    pub(crate) fn has_due(&self, env: &dyn Env) -> bool {
        let now = env.monotonic();
        self.attempts.values().any(|(_, at)| *at <= now)
    }
}

#[cfg(test)]
mod tests {
    use gantry_env::Seeded;
    use gantry_model::Timestamp;

    use super::*;

    #[test]
    fn a_failing_task_backs_off_without_delaying_others() {
        let env = Seeded::new(1, Timestamp(0));
        let mut retries = Retries::default();
        let mut attempts = 0;
        for _ in 0..600 {
            let due = retries.due(vec!["failing", "other"], |task| *task, &env);
            assert!(due.contains(&"other"));
            if due.contains(&"failing") {
                attempts += 1;
                retries.postpone("failing", &env);
            }
            env.advance(DurationMs::secs(1));
        }
        assert!((20..=45).contains(&attempts), "{attempts} attempts in ten minutes");

        retries.postpone("failing", &env);
        retries.due(vec!["other"], |task| *task, &env);
        assert_eq!(
            retries.due(vec!["failing"], |task| *task, &env),
            ["failing"],
            "it is needed again"
        );
    }
}
