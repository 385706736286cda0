//! Checks that the leader's tasks neither panic, nor keep failing, nor hang.

use gantry_model::DurationMs;
use gantry_proto::api::TaskReport;

use super::age;
use super::findings::{Check, Status};
use super::survey::Survey;

/// A task restarts within 30 s of a panic, so one that always panics has done so within this time.
const PANIC_ERROR_FOR: DurationMs = DurationMs::secs(60);

/// How long a panic is reported at all.
const PANIC_WARNING_FOR: DurationMs = DurationMs::secs(3600);

/// Shorter failures are normal, for example during an election.
const FAILING_MAX: DurationMs = DurationMs::secs(60);

/// The slowest steps wait for nodes, for 90 s each.
const STEP_MAX: DurationMs = DurationMs::secs(900);

/// Returns no check unless a task has a problem.
pub fn tasks(survey: &Survey) -> Option<Check> {
    let reports = survey.reports();
    let total = reports.iter().map(|(_, report)| report.tasks.len()).max()?;
    let mut check = Check::new("tasks", Some(String::new()));
    for (server, report) in reports {
        for task in &report.tasks {
            let Some((status, reason)) = problem(task) else {
                continue;
            };
            let remedy = format!(
                "the leader retries by itself; `journalctl -u gantry-server --grep {}` on that server has the cause",
                task.name
            );
            check.add(status, &format!("task {} of {server}", task.name), reason, remedy);
        }
    }
    check.summary = format!("tasks of the leader with problems: {} of {total}", check.findings.len());
    (!check.findings.is_empty()).then_some(check)
}

/// Returns the worst problem of a task.
fn problem(task: &TaskReport) -> Option<(Status, String)> {
    let panic_age = task.last_panic_age_ms.map(DurationMs);
    if let Some(panic_age) = panic_age.filter(|age| *age < PANIC_WARNING_FOR) {
        let status = if panic_age < PANIC_ERROR_FOR {
            Status::Error
        } else {
            Status::Warning
        };
        let reason = format!(
            "panicked {} ago, which is a bug in Gantry; panics so far: {}",
            age::short(panic_age),
            task.panics
        );
        return Some((status, reason));
    }
    if DurationMs(task.running_for_ms) >= STEP_MAX {
        let reason = format!(
            "has been in one step for {}",
            age::short(DurationMs(task.running_for_ms))
        );
        return Some((Status::Warning, reason));
    }
    if DurationMs(task.failing_for_ms) >= FAILING_MAX {
        let reason = format!(
            "has been failing for {} ({}); its last step took {} ms",
            age::short(DurationMs(task.failing_for_ms)),
            task.failure,
            task.last_duration_us / 1000
        );
        return Some((Status::Warning, reason));
    }
    None
}
