//! The leader's comparisons of the servers' states. See `agreement`.

use arc_swap::ArcSwapOption;
use gantry_proto::api::StateComparison;
use tokio::sync::Mutex;

/// The comparison in progress, and the result of the last.
#[derive(Default)]
pub struct Comparisons {
    /// Held during a comparison.
    pub running: Mutex<()>,
    /// Meaningful only while this server leads.
    pub last: ArcSwapOption<StateComparison>,
}
