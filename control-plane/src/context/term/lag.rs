//! Measures the server's own scheduling delay. On an overloaded machine heartbeats are read late, which must not expire
//! node leases.

use std::sync::{Arc, Mutex, Once, PoisonError};

use gantry_env::Env;
use gantry_model::DurationMs;
use gantry_rpc::task;

/// Number of times a heartbeat waits to be scheduled: once to be read, and once to be passed to its session.
const SCHEDULING_HOPS: u64 = 2;

/// Tracks the lag of a periodic task.
#[derive(Debug, Clone, Default)]
pub struct EventLoopLag {
    seen_at: Option<DurationMs>,
    allowance: DurationMs,
}

impl EventLoopLag {
    /// Records a tick at `now` that was due within `wait` of the previous tick. Returns the extra time to add to node
    /// leases, which decays to zero while the server is on time.
    pub fn tick(&mut self, now: DurationMs, wait: DurationMs) -> DurationMs {
        let before = self.seen_at.replace(now).unwrap_or(now);
        let elapsed = now.saturating_sub(before);
        let late = elapsed.saturating_sub(wait);
        let left = self.allowance.saturating_sub(elapsed);
        self.allowance = DurationMs(late.0 * SCHEDULING_HOPS).max(left);
        self.allowance
    }
}

/// Tracks the lag of the session runtime for the controller, which runs on a different runtime.
#[derive(Debug)]
pub struct SessionRuntimeLag {
    watched: Once,
    seen: Arc<Mutex<EventLoopLag>>,
}

/// Sampling interval on the session runtime.
const SAMPLE_INTERVAL: DurationMs = DurationMs(200);

impl Default for SessionRuntimeLag {
    fn default() -> Self {
        Self {
            watched: Once::new(),
            seen: Arc::default(),
        }
    }
}

impl SessionRuntimeLag {
    /// Starts sampling the current runtime until `self` is dropped. Every session calls this; only the first call has
    /// an effect.
    pub fn watch(&self, env: &Arc<dyn Env>) {
        self.watched.call_once(|| {
            let seen = Arc::downgrade(&self.seen);
            let env = env.clone();
            task::spawn(async move {
                while let Some(seen) = seen.upgrade() {
                    seen.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .tick(env.monotonic(), SAMPLE_INTERVAL);
                    tokio::time::sleep(SAMPLE_INTERVAL.to_std()).await;
                }
            });
        });
    }

    /// Like [`EventLoopLag::tick`], but also counts a sample that is overdue.
    pub fn allowance(&self, now: DurationMs) -> DurationMs {
        self.seen
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
            .tick(now, SAMPLE_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stalled_runtime_counts_before_it_reports() {
        let env: Arc<dyn Env> = Arc::new(gantry_env::Seeded::new(1, gantry_model::Timestamp(1)));
        let lag = SessionRuntimeLag::default();
        assert_eq!(lag.allowance(DurationMs(9_000)), DurationMs::ZERO, "no session yet");
        lag.watch(&env);
        tokio::task::yield_now().await;
        assert_eq!(lag.allowance(SAMPLE_INTERVAL), DurationMs::ZERO);
        assert_eq!(lag.allowance(SAMPLE_INTERVAL + DurationMs(3_000)), DurationMs(6_000));
    }

    #[test]
    fn lease_allowance_follows_lag_and_decays() {
        let mut lag = EventLoopLag::default();
        let mut at = |now| lag.tick(DurationMs(now), DurationMs(100)).0;
        assert_eq!([at(50_000), at(50_100), at(50_150)], [0, 0, 0]);
        assert_eq!(at(51_250), 2_000, "one second of lag");
        assert_eq!([at(51_350), at(51_450)], [1_900, 1_800]);
        assert_eq!((0..18).map(|step| at(51_550 + step * 100)).last(), Some(0));
    }
}
