//! The metrics of the leader's tasks.

use gantry_proto::api::TaskReport;
use gantry_telemetry::Scrape;

/// Adds a series for each task.
pub fn describe(scrape: &mut Scrape, tasks: Vec<TaskReport>) {
    let rows = scrape.rows(tasks.into_iter().map(|task| (vec![("task", task.name.clone())], task)));
    scrape.counters("leader_task_steps", "Completed steps of a task", &rows, |task| {
        Some(task.steps as f64)
    });
    scrape.counters("leader_task_failures", "Failed steps of a task", &rows, |task| {
        Some(task.failures as f64)
    });
    scrape.counters("leader_task_panics", "Panics of a task or its jobs", &rows, |task| {
        Some(task.panics as f64)
    });
    scrape.gauges("leader_task_failing", "Whether the last step failed", &rows, |task| {
        Some(f64::from(!task.failure.is_empty()))
    });
    scrape.gauges(
        "leader_task_last_duration_seconds",
        "Duration of the last step",
        &rows,
        |task| Some(task.last_duration_us as f64 / 1e6),
    );
}
