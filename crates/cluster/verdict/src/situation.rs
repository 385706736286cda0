//! What the leader knows about a trial besides its evidence.

use std::fmt;

use gantry_model::trial::TrafficCount;
use gantry_model::{DurationMs, plural};

/// The input of one decision of a judge.
#[derive(Debug, Clone, Copy, Default)]
pub struct Situation {
    /// The largest share that the ready replicas of the new revision may get, from 0 to 1. It is 0 if there are none, or if they have yet
    /// to pass a test.
    pub capacity: f64,
    /// The traffic on all nodes; `None` while their first reports are awaited.
    pub recent: Option<RecentTraffic>,
    /// Whether that traffic may include a later revision than the old one, and so does not show what is usual.
    pub is_recent_mixed: bool,
    /// Whether an ingress rule leads to the service.
    pub has_ingress: bool,
    /// A revision that is still in doubt this long after its first request fails. Zero is unlimited.
    pub deadline: DurationMs,
    /// The crashes of the new revision since the trial began.
    pub new_crashes: Crashes,
    /// Those of the old revision.
    pub old_crashes: Crashes,
}

/// The sums of the nodes' [`gantry_model::trial::TrialReport`]s.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecentTraffic {
    /// The requests through the ingress.
    pub requests: TrafficCount,
    /// The connections to virtual IPs and published ports.
    pub connections: TrafficCount,
}

/// How many replicas of one revision have crashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Crashes {
    /// Replicas with a container that was restarted.
    pub restarted: usize,
    /// Replicas with a process that was killed for lack of memory, even if its container has kept running.
    pub out_of_memory: usize,
}

/// Continues a list of figures, and is empty without a crash.
impl fmt::Display for Crashes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.restarted > 0 {
            write!(formatter, ", {} restarted", plural(self.restarted, "replica"))?;
        }
        if self.out_of_memory > 0 {
            write!(formatter, ", {} out of memory", plural(self.out_of_memory, "replica"))?;
        }
        Ok(())
    }
}
