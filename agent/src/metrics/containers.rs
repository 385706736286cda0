//! The metrics of the containers of replicas, from their cgroups.

use gantry_cgroup::Stats;
use gantry_model::phase::RunState;
use gantry_telemetry::{Labels, Scrape};

use crate::data_dir::Record;
use crate::drivers::containers::Containers;
use crate::node::outbox::StatusOutbox;

struct Sample {
    restarts: u32,
    is_running: bool,
    /// `None` while the container has no cgroup.
    stats: Option<Stats>,
}

/// Adds the series of the containers of the replicas that have not terminated.
pub(super) fn describe(scrape: &mut Scrape, outbox: &StatusOutbox, containers: &Containers, records: &[Record]) {
    let rows = scrape.rows(records.iter().flat_map(|record| samples(outbox, containers, record)));
    scrape.gauges("container_running", "Whether a container is running", &rows, |sample| {
        Some(f64::from(sample.is_running))
    });
    scrape.counters(
        "container_restarts",
        "Restarts of a container in its replica",
        &rows,
        |sample| Some(f64::from(sample.restarts)),
    );

    let mut counter = |name: &str, help: &str, value: fn(&Stats) -> f64| {
        scrape.counters(name, help, &rows, |sample| sample.stats.as_ref().map(value));
    };
    counter("container_cpu_seconds", "CPU time of a container", |stats| {
        stats.cpu.total_us as f64 / 1e6
    });
    counter(
        "container_cpu_throttled_seconds",
        "Time that a container has waited for its CPU limit",
        |stats| stats.cpu.throttled_us as f64 / 1e6,
    );
    counter(
        "container_oom_kills",
        "Processes that were killed for lack of memory",
        |stats| stats.memory.oom_kills as f64,
    );

    let mut gauge = |name: &str, help: &str, value: fn(&Stats) -> Option<u64>| {
        scrape.gauges(name, help, &rows, |sample| Some(value(sample.stats.as_ref()?)? as f64));
    };
    gauge(
        "container_memory_working_set_bytes",
        "Memory of a container, without inactive page cache",
        |stats| Some(stats.memory.working_set.0),
    );
    gauge("container_memory_limit_bytes", "Memory limit of a container", |stats| {
        stats.memory.limit.map(|limit| limit.0)
    });
    gauge("container_pids", "Processes and threads of a container", |stats| {
        Some(stats.pids.current)
    });
}

fn samples(outbox: &StatusOutbox, containers: &Containers, record: &Record) -> Vec<(Labels, Sample)> {
    let item = &record.item;
    let template = &record.item.spec.template;
    let Some(observed) = outbox.observed(item.id).filter(|own| !own.phase.is_terminal()) else {
        return Vec::new();
    };
    let statuses = observed.container_statuses(template).into_iter();
    let samples = statuses.map(|status| {
        // A slot has two replicas during a rollout, so only the ID is unique.
        let labels = vec![
            ("namespace", item.namespace.to_string()),
            ("service", item.service_name.to_string()),
            ("replica", item.name()),
            ("replica_id", item.id.to_string()),
            ("container", status.name.to_string()),
        ];
        let handle = containers.supervised(template.container_id(item.id, &status.name));
        let sample = Sample {
            restarts: status.restarts,
            is_running: status.state == RunState::Running,
            stats: handle.and_then(|handle| handle.stats().ok()),
        };
        (labels, sample)
    });
    samples.collect()
}
