//! Reports what the ingress sees of the services that are on trial. It does nothing while there are none.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use gantry_model::DurationMs;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::trial::TrialReport;

use crate::node::context::Shared;

/// Interval between reports. A bad revision fails requests for this long before the leader can know.
const REPORT_INTERVAL: DurationMs = DurationMs(250);

/// Without evidence, only one in this many reports is sent. A new leader waits for it.
const IDLE_REPORTS: u32 = 4;

/// Reports until the future is dropped. `recent_requests` returns [`TrialReport::recent_requests`].
pub(super) async fn report(shared: &Shared, recent_requests: impl Fn(&FrontendAssignment) -> u32) {
    let mut trials = shared.ingress.trials.subscribe();
    let mut idle_reports = 0;
    loop {
        let services = trials.borrow_and_update().clone();
        // This also runs after the last trial, so that the ingress forgets it.
        let mut evidence = match services.is_empty() || shared.has_session.load(Ordering::Relaxed) {
            true => shared.ingress.take_evidence().await,
            // The ingress then withdraws the share by itself.
            false => BTreeMap::new(),
        };
        let view = shared.cluster_view.load_full();
        for frontend in services.iter().filter_map(|id| view.services.get(id)) {
            let evidence = evidence.remove(&frontend.id).unwrap_or_default();
            if idle_reports == 0 || !evidence.is_empty() {
                let report = TrialReport {
                    recent_requests: recent_requests(frontend),
                    evidence,
                };
                shared.outbox.add_trial(frontend.id, report);
            }
        }
        drop(view);
        let due = (!services.is_empty()).then(|| shared.clock.now().after(REPORT_INTERVAL));
        idle_reports = tokio::select! {
            () = shared.clock.sleep_until(due), if due.is_some() => (idle_reports + 1) % IDLE_REPORTS,
            _ = trials.changed() => 0,
        };
    }
}
