//! How late this server is itself: on a machine that has too much to do, heartbeats wait to be read, and their nodes are not to
//! blame for it.

use std::sync::{Arc, Mutex, Once, PoisonError};

use gantry_env::Env;
use gantry_model::DurationMs;

/// What arrives waits for its turn that often until it is heeded: to be read, and to be handed to its session.
const TURNS: u64 = 2;

/// See the module.
#[derive(Debug, Clone, Default)]
pub struct Lateness {
    seen_at: Option<DurationMs>,
    allowance: DurationMs,
}

impl Lateness {
    /// It is `now`, and whoever asks meant to ask within `wait` of the last time. Returns what nodes are to be allowed beyond their
    /// leases, which is over as soon as the server has been in time for so long.
    pub fn at(&mut self, now: DurationMs, wait: DurationMs) -> DurationMs {
        let before = self.seen_at.replace(now).unwrap_or(now);
        let passed = now.saturating_sub(before);
        let late = passed.saturating_sub(wait);
        let left = self.allowance.saturating_sub(passed);
        self.allowance = DurationMs(late.0 * TURNS).max(left);
        self.allowance
    }
}

/// The same of the threads that sessions run on, for a controller that runs on others.
#[derive(Debug)]
pub struct SessionsLateness {
    watched: Once,
    seen: Arc<Mutex<Lateness>>,
}

/// Between two looks from these threads.
const LOOK_EVERY: DurationMs = DurationMs(200);

impl Default for SessionsLateness {
    fn default() -> Self {
        Self {
            watched: Once::new(),
            seen: Arc::default(),
        }
    }
}

impl SessionsLateness {
    /// Called by each session; the threads of the first are watched for as long as this lives.
    pub fn watch(&self, env: &Arc<dyn Env>) {
        self.watched.call_once(|| {
            let (seen, env) = (Arc::downgrade(&self.seen), env.clone());
            tokio::spawn(async move {
                while let Some(seen) = seen.upgrade() {
                    seen.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .at(env.monotonic(), LOOK_EVERY);
                    tokio::time::sleep(LOOK_EVERY.to_std()).await;
                }
            });
        });
    }

    /// As [`Lateness::at`]; a look that is overdue counts already.
    pub fn at(&self, now: DurationMs) -> DurationMs {
        self.seen
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
            .at(now, LOOK_EVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn threads_that_are_stuck_count_before_they_can_say_so() {
        let env: Arc<dyn Env> = Arc::new(gantry_env::Seeded::new(1, gantry_model::Timestamp(1)));
        let lateness = SessionsLateness::default();
        assert_eq!(lateness.at(DurationMs(9_000)), DurationMs::ZERO, "there is no session");
        lateness.watch(&env);
        tokio::task::yield_now().await;
        assert_eq!(lateness.at(LOOK_EVERY), DurationMs::ZERO);
        assert_eq!(lateness.at(LOOK_EVERY + DurationMs(3_000)), DurationMs(6_000));
    }

    #[test]
    fn nodes_are_allowed_what_the_server_is_late_and_only_for_a_while() {
        let mut lateness = Lateness::default();
        let mut at = |now| lateness.at(DurationMs(now), DurationMs(100)).0;
        assert_eq!([at(50_000), at(50_100), at(50_150)], [0, 0, 0]);
        assert_eq!(at(51_250), 2_000, "a second late");
        assert_eq!([at(51_350), at(51_450)], [1_900, 1_800]);
        assert_eq!((0..18).map(|turn| at(51_550 + turn * 100)).last(), Some(0));
    }
}
