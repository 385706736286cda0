//! The metrics that a server updates as events happen. All others are computed when it is scraped.

use gantry_proto::METHOD_PATHS;
use gantry_state::{Op, Transaction};
use gantry_telemetry::Scrape;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use tonic::Code;

/// The upper bounds of the latency buckets, in seconds.
const LATENCY_BOUNDS: [f64; 10] = [0.001, 0.0025, 0.01, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The counters and histograms of one server.
#[derive(Debug)]
pub struct Instruments {
    calls: Family<[(&'static str, String); 2], Counter>,
    call_seconds: Family<[(&'static str, &'static str); 1], Histogram>,
    pass_seconds: Histogram,
    placements: Counter,
    commit_seconds: Histogram,
}

impl Default for Instruments {
    fn default() -> Self {
        Self {
            calls: Family::default(),
            call_seconds: Family::new_with_constructor(latencies as fn() -> Histogram),
            pass_seconds: latencies(),
            placements: Counter::default(),
            commit_seconds: latencies(),
        }
    }
}

impl Instruments {
    /// Returns the label of a gRPC path. Callers choose the path, so all unknown ones share a label.
    pub fn method(path: &str) -> &'static str {
        let known = METHOD_PATHS.iter().copied().find(|known| *known == path);
        known.map_or("other", |known| known.trim_start_matches('/'))
    }

    /// Records an API call that has been answered, or whose stream has been opened.
    pub fn record_call(&self, method: &'static str, code: Code, elapsed_us: u64) {
        let labels = [("method", method.to_string()), ("code", format!("{code:?}"))];
        self.calls.get_or_create(&labels).inc();
        self.call_seconds
            .get_or_create(&[("method", method)])
            .observe(seconds(elapsed_us));
    }

    /// Records a pass of the controller that produced a transaction.
    pub fn record_pass(&self, transaction: &Transaction, elapsed_us: u64) {
        let placements = transaction.ops.iter().filter(|op| matches!(op, Op::Assign { .. }));
        self.placements.inc_by(placements.count() as u64);
        self.pass_seconds.observe(seconds(elapsed_us));
    }

    /// Records how long the controller waited for a transaction.
    pub fn record_commit(&self, elapsed_us: u64) {
        self.commit_seconds.observe(seconds(elapsed_us));
    }

    /// Adds all of them to a scrape.
    pub fn describe(&self, scrape: &mut Scrape) {
        scrape.register(
            "api_requests",
            "API calls by gRPC method and status",
            self.calls.clone(),
        );
        scrape.register(
            "api_request_duration_seconds",
            "Time until an API call is answered or its stream is open",
            self.call_seconds.clone(),
        );
        scrape.register(
            "scheduler_pass_duration_seconds",
            "Time to reconcile and schedule one transaction",
            self.pass_seconds.clone(),
        );
        scrape.register(
            "scheduler_placements",
            "Placements of replicas that this server has proposed",
            self.placements.clone(),
        );
        scrape.register(
            "raft_commit_duration_seconds",
            "Time to commit and apply a transaction of the controller",
            self.commit_seconds.clone(),
        );
    }
}

fn latencies() -> Histogram {
    Histogram::new(LATENCY_BOUNDS)
}

fn seconds(microseconds: u64) -> f64 {
    microseconds as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_paths_share_one_label() {
        assert_eq!(
            Instruments::method("/gantry.api.v1.Cluster/Apply"),
            "gantry.api.v1.Cluster/Apply"
        );
        assert_eq!(Instruments::method("/gantry.internal.v1.Raft/Invented"), "other");
    }
}
