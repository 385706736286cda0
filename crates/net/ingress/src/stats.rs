//! Per-route request metrics: counts, status classes and latencies.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock, PoisonError};

use gantry_model::spec::{HostPattern, IngressRule, PathPattern, Precedence};
use serde::{Deserialize, Serialize};

use crate::recent::{Outcome, RecentRequests, TakenRequests};

/// Number of buckets per power of two, so that a quantile is overestimated by at most one eighth.
const SUB_BUCKETS: u64 = 8;
/// Covers 1 µs to 2^27 µs, which is over two minutes.
const BUCKETS: usize = 8 * 25;

/// The upper bounds of [`RouteReport::by_latency`], from about 1 ms to 17 s. Powers of two are also bounds of the finer buckets.
pub const LATENCY_BOUNDS_US: [u64; 8] = [1 << 10, 1 << 12, 1 << 14, 1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24];

/// Counters of one backend of a rule, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct RouteStats {
    by_class: [AtomicU64; 5],
    recent: Mutex<RecentRequests>,
    /// Requests retried on another replica.
    pub(crate) retries: AtomicU64,
    /// Requests that got an error response from the ingress because no replica responded.
    pub(crate) unserved: AtomicU64,
    /// Requests whose client left before the response began.
    abandoned: AtomicU64,
    /// Requests that got 503 because the queue was full, or after waiting for too long.
    pub(crate) shed: AtomicU64,
    /// Upgraded connections, such as WebSocket.
    pub(crate) upgrades: AtomicU64,
    total_us: AtomicU64,
    /// Allocated with the first response, because a node sees few of its routes.
    buckets: OnceLock<Box<[AtomicU64; BUCKETS]>>,
}

/// Returns the bucket of a latency.
fn bucket(us: u64) -> usize {
    let us = us.max(SUB_BUCKETS);
    let power = u64::from(us.ilog2());
    let sub_bucket = (us >> (power - 3)) & (SUB_BUCKETS - 1);
    usize::try_from((power - 3) * SUB_BUCKETS + sub_bucket).map_or(BUCKETS - 1, |index| index.min(BUCKETS - 1))
}

/// Returns the upper bound of a bucket in microseconds.
fn upper(bucket: usize) -> u64 {
    let power = bucket as u64 / SUB_BUCKETS;
    let sub_bucket = bucket as u64 % SUB_BUCKETS;
    (SUB_BUCKETS + sub_bucket + 1) << power
}

impl RouteStats {
    /// Records a request that has got its response, or whose client has left.
    pub(crate) fn record(&self, outcome: &Outcome<'_>) {
        match outcome.status {
            Some(status) => self.record_response(status, outcome.latency_us),
            None => drop(self.abandoned.fetch_add(1, Relaxed)),
        }
        self.recent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .record(outcome);
    }

    fn record_response(&self, status: u16, latency_us: u64) {
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        if let Some(count) = self.by_class.get(class) {
            count.fetch_add(1, Relaxed);
        }
        self.total_us.fetch_add(latency_us, Relaxed);
        let buckets = self
            .buckets
            .get_or_init(|| Box::new([const { AtomicU64::new(0) }; BUCKETS]));
        if let Some(count) = buckets.get(bucket(latency_us)) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Adds the requests since the previous call to those of `service`.
    pub(crate) fn take_requests(&self, service: impl FnOnce() -> String, taken: &mut TakenRequests) {
        let recent = std::mem::take(&mut *self.recent.lock().unwrap_or_else(PoisonError::into_inner));
        if !recent.is_empty() {
            recent.add_to(taken.entry(service()).or_default());
        }
    }

    fn quantile_us(counts: &[u64], total: u64, permille: u64) -> u64 {
        let wanted = (total * permille).div_ceil(1000);
        let mut seen = 0;
        for (index, count) in counts.iter().enumerate() {
            seen += count;
            if seen >= wanted && *count > 0 {
                return upper(index);
            }
        }
        0
    }

    /// Returns a snapshot of the metrics.
    pub(crate) fn report(
        &self,
        service: String,
        rule: &IngressRule,
        precedence: &Precedence,
        replicas: usize,
    ) -> RouteReport {
        let buckets = self.buckets.get().into_iter().flat_map(|buckets| buckets.iter());
        let counts: Vec<u64> = buckets.map(|count| count.load(Relaxed)).collect();
        let responses: u64 = counts.iter().sum();
        let abandoned = self.abandoned.load(Relaxed);
        let quantile = |permille| Self::quantile_us(&counts, responses, permille);
        let mut by_latency = [0_u64; LATENCY_BOUNDS_US.len() + 1];
        for (index, count) in counts.iter().enumerate() {
            if let Some(total) = by_latency.get_mut(LATENCY_BOUNDS_US.partition_point(|bound| *bound < upper(index))) {
                *total += count;
            }
        }
        let total_us = self.total_us.load(Relaxed);
        RouteReport {
            service,
            route: format!("{}/{}", precedence.source.namespace, precedence.source.name),
            position: precedence.index,
            host: rule.host.clone(),
            path: rule.path.clone(),
            replicas,
            requests: responses + abandoned,
            by_class: self.by_class.each_ref().map(|count| count.load(Relaxed)),
            retries: self.retries.load(Relaxed),
            unserved: self.unserved.load(Relaxed),
            abandoned,
            shed: self.shed.load(Relaxed),
            upgrades: self.upgrades.load(Relaxed),
            by_latency,
            total_us,
            mean_us: total_us.checked_div(responses).unwrap_or(0),
            p50_us: quantile(500),
            p99_us: quantile(990),
            p999_us: quantile(999),
        }
    }
}

/// The metrics and status of an ingress since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Name of the node.
    #[serde(default)]
    pub node: String,
    /// The HTTP listen address, or `None` without rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The HTTPS listen address, or `None` without certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<String>,
    /// Errors that affect serving.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// Open client connections.
    pub connections: u64,
    /// Connections rejected by a limit, or closed for lack of memory.
    pub rejected_connections: u64,
    /// Requests that matched no route, or that parsed but had an invalid target.
    pub unrouted: u64,
    /// Access log lines that were dropped.
    pub log_lines_lost: u64,
    /// Routes with traffic or replicas.
    pub routes: Vec<RouteReport>,
}

/// The metrics of one backend of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteReport {
    /// The backend's frontend, such as `shop/web`. For a rule without backends, it is the same as `route`.
    pub service: String,
    /// The route or service that has the rule.
    #[serde(default)]
    pub route: String,
    /// The rule's zero-based position in it.
    #[serde(default)]
    pub position: usize,
    /// The rule's host pattern.
    pub host: HostPattern,
    /// The rule's path pattern.
    pub path: PathPattern,
    /// Number of replicas that currently receive requests.
    pub replicas: usize,
    /// Number of requests that got a response, or were abandoned.
    pub requests: u64,
    /// Responses by status class, from 1xx to 5xx.
    pub by_class: [u64; 5],
    /// Requests retried on another replica.
    pub retries: u64,
    /// Requests that got an error response from the ingress because no replica responded.
    pub unserved: u64,
    /// Requests whose client left before the response began.
    #[serde(default)]
    pub abandoned: u64,
    /// Requests that got 503 because the queue was full, or after waiting for too long.
    #[serde(default)]
    pub shed: u64,
    /// Upgraded connections, such as WebSocket.
    pub upgrades: u64,
    /// Responses by time to first byte: up to each of [`LATENCY_BOUNDS_US`] and above the previous one, and then the rest.
    #[serde(default)]
    pub by_latency: [u64; LATENCY_BOUNDS_US.len() + 1],
    /// Sum of the times to first byte, in microseconds.
    #[serde(default)]
    pub total_us: u64,
    /// Mean time to first byte, in microseconds.
    pub mean_us: u64,
    /// Median latency.
    pub p50_us: u64,
    /// 99th percentile latency.
    pub p99_us: u64,
    /// 99.9th percentile latency.
    pub p999_us: u64,
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::RuleSource;

    use super::*;

    fn report_of(stats: &RouteStats) -> RouteReport {
        let rule = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
        let source = RuleSource {
            created_at: Default::default(),
            namespace: "shop".parse().expect("a name"),
            name: "web".parse().expect("a name"),
        };
        stats.report("shop/web".to_string(), &rule, &rule.precedence(source, 0), 1)
    }

    #[test]
    fn buckets_are_monotonic_and_bound_their_values() {
        let mut last = 0;
        for us in (0..1000).chain((1000..100_000).step_by(97)).chain([1 << 26, u64::MAX]) {
            let index = bucket(us);
            assert!(index >= last && index < BUCKETS, "{us}");
            if index < BUCKETS - 1 {
                assert!(us < upper(index), "{us} in {index}");
                assert!(
                    upper(index) <= us.max(SUB_BUCKETS) * 9 / 8 + 1,
                    "{us}: {}",
                    upper(index)
                );
            }
            last = index;
        }
    }

    #[test]
    fn a_response_is_taken_once_and_stays_in_the_report() {
        let stats = RouteStats::default();
        let take = || {
            let mut taken = TakenRequests::new();
            stats.take_requests(|| "shop/web".to_string(), &mut taken);
            let (_, counts) = taken.get("shop/web")?.by_replica[0];
            Some([counts.requests, counts.client_errors, counts.server_errors])
        };
        let record = |status| {
            stats.record(&Outcome {
                path: "/",
                replica: None,
                status,
                latency_us: 1,
            });
        };
        [Some(200), Some(503)].into_iter().for_each(record);
        assert_eq!(take(), Some([2, 0, 1]));
        assert_eq!(take(), None);
        [Some(404), None, None].into_iter().for_each(record);
        assert_eq!(take(), Some([3, 1, 0]));
        let report = report_of(&stats);
        assert_eq!(report.by_class, [0, 1, 0, 1, 1]);
    }

    #[test]
    fn quantiles_are_within_bucket_error() {
        let stats = RouteStats::default();
        for us in 1..=1000 {
            stats.record_response(if us % 10 == 0 { 503 } else { 200 }, us);
        }
        let report = report_of(&stats);
        assert_eq!((report.requests, report.by_class), (1000, [0, 900, 0, 0, 100]));
        assert!((500..=563).contains(&report.p50_us), "{report:?}");
        assert!((990..=1115).contains(&report.p99_us), "{report:?}");
        assert_eq!(report.mean_us, 500);
        stats.record_response(200, 1024);
        stats.record_response(200, 60_000_000);
        let report = report_of(&stats);
        assert_eq!(report.by_latency, [1000, 1, 0, 0, 0, 0, 0, 0, 1]);
    }
}
