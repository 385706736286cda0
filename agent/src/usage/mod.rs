//! Measures what replicas use and what the ingress serves, and answers the queries of servers. The last hour is in memory, and
//! everything goes to the node's history by the minute.
//!
//! **Invariant:** nothing is sent without a query, except the samples of services that are autoscaled, sleep or are on trial, and what the [reporter] selects.
//! Out of scope: standalone containers, which belong to no namespace.

mod autoscaling;
mod connections;
mod demand;
mod history;
mod reporter;
mod resources;
mod revisions;
mod sampler;
mod spaces;
mod statistics;
mod stored;
mod supply;
mod trials;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_history::usage::{Kind, MINUTE, NODE, Series, UsageLog};
use gantry_ingress::TakenRequests;
use gantry_model::assignment::{FrontendAssignment, ReplicaAssignment};
use gantry_model::requests::{ErrorRise, REQUEST_VALUES, RequestCounts};
use gantry_model::trial::{RECENT_PERIOD, TrafficCount};
use gantry_model::{ApiError, DurationMs, Name, ReplicaId, Timestamp};
use gantry_proto::api::{MeasuredNode, MeasuredService};
use gantry_proto::internal::{HealthSigns, PeakUsage, RequestSums, UsageQuery, UsageSums};
use gantry_rpc::ServerPool;

use crate::drivers::containers::Containers;
use crate::host::{blocking, blocking_in_turn};
use crate::node::cluster_view::ReplicaKey;
use crate::node::context::Shared;
use history::History;
use reporter::Reporter;
use resources::{RESOURCE_VALUES, Sample};
use revisions::Revisions;
use sampler::Sampler;
use spaces::Spaces;
use supply::CpuCounters;

/// The resolution and the length of the histories, as `usage.proto` states them.
const STEP: DurationMs = DurationMs::secs(10);
const SPAN: DurationMs = DurationMs::secs(3600);

/// Those of the recent traffic, in which single steps of a rollout must be visible.
const FINE_STEP: DurationMs = DurationMs::secs(2);
const FINE_SPAN: DurationMs = DurationMs::secs(600);

/// Interval between checks whether the leader needs a report. It delays the move that relieves a shortage of memory.
const REPORT_CHECK_INTERVAL: DurationMs = DurationMs::secs(2);

/// Maximum number of services in the current usage, as `usage.proto` states it.
const SERVICES_MAX: usize = 128;

/// Maximum number of intervals in a query of the stored history: a day by the minute, and some to spare.
const INTERVALS_MAX: u32 = 1500;

/// Maximum number of failing frontends in a reply.
const FAILING_MAX: usize = 200;

/// The usage history of the node.
pub(crate) struct Recorder {
    shared: Arc<Shared>,
    containers: Containers,
    histories: Mutex<Histories>,
    reporter: Mutex<Reporter>,
    spaces: Mutex<Spaces>,
    servers: ServerPool,
}

/// The values are those of `UsageSums`. The keys of traffic are `NAMESPACE/FRONTEND`.
struct Histories {
    resources: History<ReplicaKey, RESOURCE_VALUES>,
    traffic: History<String, REQUEST_VALUES>,
    fine_traffic: History<String, REQUEST_VALUES>,
}

impl Recorder {
    pub(crate) fn new(shared: Arc<Shared>, containers: Containers, servers: ServerPool) -> Self {
        let now = shared.clock.now();
        let histories = Histories {
            // The first sample only provides the CPU times that the second is compared with.
            resources: History::new(STEP, SPAN, now.after(STEP)),
            traffic: History::new(STEP, SPAN, now),
            fine_traffic: History::new(FINE_STEP, FINE_SPAN, now),
        };
        Self {
            shared,
            containers,
            histories: Mutex::new(histories),
            reporter: Mutex::default(),
            spaces: Mutex::default(),
            servers,
        }
    }

    /// Measures until the future is dropped.
    pub(crate) async fn run(&self) {
        let autoscaling = autoscaling::measure(Arc::clone(&self.shared), self.containers.clone());
        tokio::join!(
            autoscaling,
            demand::measure(&self.shared),
            trials::report(&self.shared, |frontend| self.recent_requests(frontend)),
            self.record_resources(),
            self.record_traffic(),
            self.record_spaces(),
            self.report()
        );
    }

    async fn report(&self) {
        let clock = &self.shared.clock;
        loop {
            clock.sleep_until(Some(clock.now().after(REPORT_CHECK_INTERVAL))).await;
            let containers = self.containers.clone();
            let memory = blocking(move || supply::memory(&containers)).await;
            if !self.reporter().check(memory, clock.now()) {
                continue;
            }
            let shared = Arc::clone(&self.shared);
            let containers = self.containers.clone();
            let current = blocking(move || sampler::current_memory(&shared, &containers)).await;
            self.shared.outbox.set_load(self.reporter().take(current, clock.now()));
        }
    }

    async fn cpu_counters(&self) -> CpuCounters {
        let shared = Arc::clone(&self.shared);
        let containers = self.containers.clone();
        blocking(move || CpuCounters::read(&containers, shared.clock.now())).await
    }

    fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn record_resources(&self) {
        let mut counters = self.cpu_counters().await;
        let mut sampler = Sampler::new(Arc::clone(&self.shared), self.containers.clone());
        let mut last = self.shared.clock.now();
        loop {
            let ends = self.next_intervals(last, STEP).await;
            let mut rows;
            (sampler, rows) = match sampler.is_idle() {
                true => (sampler, Vec::new()),
                false => blocking(move || sampler.sample()).await,
            };
            let earlier = counters;
            counters = self.cpu_counters().await;
            self.reporter()
                .record(counters.supply_since(earlier), &std::mem::take(&mut sampler.demand));
            self.store_resources(&rows);
            let mut histories = self.histories();
            for end in ends {
                let row = |(replica, sample): &(Arc<ReplicaAssignment>, Sample)| {
                    (ReplicaKey::of(replica), sample.values().map(narrow))
                };
                histories.resources.record(end, rows.iter().map(row));
                rows.iter_mut().for_each(|(_, sample)| sample.restarts = 0);
                last = end;
            }
        }
    }

    fn store_resources(&self, rows: &[(Arc<ReplicaAssignment>, Sample)]) {
        let usage = &self.shared.disk.history.usage;
        let now = self.shared.clock.wall();
        let node = Series {
            namespace: NODE.to_string(),
            ..Series::default()
        };
        usage.add(Kind::Samples, now, node, &[1]);
        for (replica, sample) in rows {
            let series = Series {
                namespace: replica.namespace.to_string(),
                name: replica.service_name.to_string(),
                revision: replica.revision,
                path: String::new(),
            };
            usage.add(Kind::Resources, now, series, &sample.values());
        }
    }

    async fn record_traffic(&self) {
        let mut revisions = Revisions::new(self.servers.clone());
        let mut last = self.shared.clock.now();
        loop {
            let ends = self.next_intervals(last, FINE_STEP).await;
            let Some(taken) = self.shared.ingress.take_requests().await else {
                continue;
            };
            last = ends.last().copied().unwrap_or(last);
            self.remember_traffic(&taken, &ends);
            let replicas = taken.values().flat_map(|requests| &requests.by_replica);
            let replicas = Vec::from_iter(replicas.filter_map(|(replica, _)| *replica));
            revisions.learn(&self.shared, replicas).await;
            self.store_traffic(taken, &revisions);
        }
    }

    /// Spreads the requests over the intervals that end at `ends`.
    fn remember_traffic(&self, taken: &TakenRequests, ends: &[Timestamp]) {
        let mut histories = self.histories();
        for (part, end) in (0..).zip(ends) {
            let rows = taken.iter().map(|(service, requests)| {
                let mut total = RequestCounts::default();
                requests.by_replica.iter().for_each(|(_, counts)| total.add(counts));
                (
                    service.clone(),
                    total.to_values().map(|value| share(value, part, ends.len() as u64)),
                )
            });
            histories.fine_traffic.record(*end, rows.clone());
            histories.traffic.record(*end, rows);
        }
    }

    fn store_traffic(&self, taken: TakenRequests, revisions: &Revisions) {
        let usage = &self.shared.disk.history.usage;
        let now = self.shared.clock.wall();
        for (frontend, requests) in taken {
            // The namespace becomes the name of a directory, and the ingress is exposed to the internet.
            let Some((namespace, name)) = frontend
                .split_once('/')
                .filter(|(namespace, _)| Name::new(*namespace).is_ok())
            else {
                continue;
            };
            let series = |revision: u32, path: String| Series {
                namespace: namespace.to_string(),
                name: name.to_string(),
                revision,
                path,
            };
            for (replica, counts) in requests.by_replica {
                usage.add(
                    Kind::Requests,
                    now,
                    series(revisions.of(replica), String::new()),
                    &counts.to_values(),
                );
            }
            for (path, counts) in requests.by_path {
                usage.add(Kind::Paths, now, series(0, path), &counts.to_values());
            }
        }
    }

    async fn record_spaces(&self) {
        loop {
            let shared = Arc::clone(&self.shared);
            let mut measured = blocking(move || spaces::measure(&shared)).await;
            measured.extend(spaces::measure_csi(&self.shared).await);
            self.spaces().record(self.shared.clock.now(), measured);
            tokio::time::sleep(spaces::INTERVAL.to_std()).await;
        }
    }

    fn recent_requests(&self, frontend: &FrontendAssignment) -> TrafficCount {
        let key = format!("{}/{}", frontend.namespace, frontend.name);
        let [total, _client_errors, failed, ..] = self.histories().fine_traffic.recent_totals(&key, RECENT_PERIOD);
        TrafficCount { total, failed }
    }

    /// Waits for the next multiple of `step`, and returns the multiples after `last`. There are several if a sample was missed.
    async fn next_intervals(&self, last: Timestamp, DurationMs(step): DurationMs) -> Vec<Timestamp> {
        let due = self.shared.clock.now().max(last).millis() / step + 1;
        self.shared.clock.sleep_until(Some(Timestamp(due * step))).await;
        let newest = due.max(self.shared.clock.now().millis() / step);
        let oldest = (last.millis() / step + 1).max(newest.saturating_sub(SPAN.0 / step));
        (oldest..=newest).map(|tick| Timestamp(tick * step)).collect()
    }

    /// Sums the series that a query selects. The server has authorized it for its namespace.
    pub(crate) async fn sum(&self, query: UsageQuery) -> Result<UsageSums, ApiError> {
        match u64::from(query.axis.unwrap_or_default().step_ms) < MINUTE.0 {
            true => self.sum_recent(&query),
            false => self.query_stored(query, stored::sum).await,
        }
    }

    /// Like [`Self::sum`], for the totals of the requests by revision and by path.
    pub(crate) async fn sum_requests(&self, query: UsageQuery) -> Result<RequestSums, ApiError> {
        self.query_stored(query, stored::sum_requests).await
    }

    async fn query_stored<T: Send + 'static>(
        &self,
        query: UsageQuery,
        answer: fn(&UsageLog, &UsageQuery) -> std::io::Result<T>,
    ) -> Result<T, ApiError> {
        let step_ms = u64::from(query.axis.unwrap_or_default().step_ms);
        if step_ms == 0 || !step_ms.is_multiple_of(MINUTE.0) || query.count > INTERVALS_MAX || !query.replica.is_empty()
        {
            return Err(ApiError::invalid(
                "usage query",
                "asks for more detail than the agent stores",
            ));
        }
        let shared = Arc::clone(&self.shared);
        let namespace = query.namespace.clone();
        let answered = blocking_in_turn("usage", &namespace, move || answer(&shared.disk.history.usage, &query)).await;
        answered.map_err(|error| ApiError::internal("usage history", format!("failed to read: {error}")))
    }

    fn sum_recent(&self, query: &UsageQuery) -> Result<UsageSums, ApiError> {
        let invalid = |reason: &str| ApiError::invalid("usage query", reason);
        let replica = Some(&query.replica).filter(|id| !id.is_empty());
        let replica = replica.map(|id| id.parse::<ReplicaId>()).transpose();
        let replica = replica.map_err(|_| invalid("has an invalid replica id"))?;
        let names = stored::names_of(query);
        let is_named = |namespace: &str, name: &str| {
            (query.namespace.is_empty() || query.namespace == namespace) && names.includes(name)
        };
        let is_replica = |key: &ReplicaKey| {
            is_named(key.namespace.as_str(), key.service.as_str()) && replica.is_none_or(|id| id == key.id)
        };
        let is_frontend = |key: &String| {
            key.split_once('/')
                .is_some_and(|(namespace, name)| is_named(namespace, name))
        };
        let histories = self.histories();
        let now = self.shared.clock.now();
        let step = DurationMs(query.axis.unwrap_or_default().step_ms.into());
        match (query.is_traffic, step) {
            (false, STEP) => Ok(histories.resources.sum(query, now, is_replica)),
            (true, STEP) => Ok(histories.traffic.sum(query, now, is_frontend)),
            (true, FINE_STEP) => Ok(histories.fine_traffic.sum(query, now, is_frontend)),
            (_, _) => Err(invalid("has a step that the agent does not record")),
        }
    }

    /// Returns what may be a problem.
    pub(crate) fn health_signs(&self) -> HealthSigns {
        let spaces = self.spaces().warnings(self.shared.clock.now());
        let traffic = &self.histories().traffic;
        let failing = traffic.series().map(|(frontend, _)| frontend).filter(|frontend| {
            let [_requests, _client_errors, server_errors, ..] = traffic.recent_totals(frontend, ErrorRise::RECENT_MAX);
            server_errors > 0
        });
        HealthSigns {
            failing_frontends: failing.take(FAILING_MAX).cloned().collect(),
            spaces,
        }
    }

    /// Returns the usage in the latest interval.
    pub(crate) fn current(&self) -> MeasuredNode {
        match self.histories().resources.latest() {
            Some(rows) => by_service(rows),
            None => MeasuredNode {
                gap: "its agent has just started".to_string(),
                ..MeasuredNode::default()
            },
        }
    }

    /// Returns the statistics of the services in a namespace, or in all if it is empty.
    pub(crate) fn statistics(&self, namespace: &str) -> PeakUsage {
        statistics::summarize(&self.histories().resources, namespace)
    }

    fn spaces(&self) -> MutexGuard<'_, Spaces> {
        self.spaces.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn histories(&self) -> MutexGuard<'_, Histories> {
        self.histories.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns one of `parts` nearly equal parts whose sum is `total`.
fn share(total: u64, part: u64, parts: u64) -> u32 {
    narrow(total / parts + u64::from(part < total % parts))
}

fn narrow(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

fn by_service(rows: Vec<(ReplicaKey, [u32; RESOURCE_VALUES])>) -> MeasuredNode {
    let mut services: BTreeMap<(Name, Name), MeasuredService> = BTreeMap::new();
    for (key, [cpu_millis, memory_kib, replicas, ..]) in rows {
        let service = services.entry((key.namespace, key.service)).or_default();
        service.replicas += replicas;
        service.cpu_millis += u64::from(cpu_millis);
        service.memory_bytes += u64::from(memory_kib) << 10;
    }
    let mut node = MeasuredNode::default();
    for ((namespace, name), service) in services {
        node.cpu_millis += service.cpu_millis;
        node.memory_bytes += service.memory_bytes;
        node.services.push(MeasuredService {
            namespace: namespace.to_string(),
            service: name.to_string(),
            ..service
        });
    }
    node.services
        .sort_by_key(|service| std::cmp::Reverse(service.memory_bytes));
    node.services.truncate(SERVICES_MAX);
    node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_of_missed_intervals_are_spread_without_loss() {
        assert_eq!([0, 1, 2].map(|part| share(11, part, 3)), [4, 4, 3]);
    }

    #[test]
    fn totals_include_the_services_beyond_the_limit() {
        let row = |index: u32| {
            let key = ReplicaKey {
                namespace: Name::new("shop").unwrap(),
                service: Name::new(format!("s{}", index / 2)).unwrap(),
                id: ReplicaId(index.into()),
            };
            (key, [10, index, 1, 0, 0, 0])
        };
        let node = by_service((0..400).map(row).collect());
        assert_eq!((node.cpu_millis, node.services.len()), (4000, SERVICES_MAX));
        let largest = &node.services[0];
        assert_eq!((largest.service.as_str(), largest.replicas), ("s199", 2));
        assert_eq!(largest.memory_bytes, (398 + 399) << 10);
    }
}
