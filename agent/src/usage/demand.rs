//! Measures the demand for the node's frontends: periodically while a service is awake, and at once when anything waits for a wake-up.

use gantry_model::DurationMs;

use crate::node::context::Shared;
use crate::node::demand::{DEMAND_INTERVAL, Occasion};

/// The pause after a measurement that a held request has caused, which bounds the work for a flood of them.
const HELD_PAUSE: DurationMs = DurationMs(10);

/// Measures until the future is dropped.
pub(super) async fn measure(shared: &Shared) {
    let clock = &shared.clock;
    let mut due = None;
    loop {
        if due.is_none() && shared.demand.is_active() {
            due = Some(clock.now().after(DEMAND_INTERVAL));
        }
        let held = async {
            tokio::select! {
                () = shared.ingress.wait_for_demand() => {}
                () = shared.connection_demand.wait_for_held() => {}
            }
        };
        tokio::select! {
            biased;
            () = clock.sleep_until(due), if due.is_some() => {
                due = None;
                shared.report_demand(Occasion::Interval).await;
            }
            () = held => {
                shared.report_demand(Occasion::Sleep).await;
                clock.sleep_until(Some(clock.now().after(HELD_PAUSE))).await;
            }
            () = shared.demand.activated.notified(), if due.is_none() => {}
        }
    }
}
