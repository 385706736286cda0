//! CronJobs. The clock starts on Monday, 2026-11-23, at 15:00:30 UTC.

use gantry_kube_objects::Json;

use crate::cluster::{Cluster, assert_refused};

const REPORT: &str = "CronJob/report";
const HOUR: u64 = 3600;

fn scheduled(schedule: &str, fields: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(REPORT, &format!("spec: {{schedule: '{schedule}', {fields}}}"));
    cluster
}

/// Differs: with the two uneven schedules, Kubernetes starts nothing.
#[test]
fn only_the_latest_missed_run_starts() {
    for (schedule, hours, job) in [
        ("* * * * *", 3, "report-202611231800"),
        ("0 0 * * 1-5", 5 * 24, "report-202611270000"),
        ("0 9-17 * * *", 17, "report-202611231700"),
    ] {
        let mut cluster = scheduled(schedule, "");
        cluster.skip(hours * HOUR);
        assert_eq!(cluster.names("Job"), [job], "{schedule}");
    }
}

#[test]
fn a_run_past_its_starting_deadline_is_skipped() {
    let mut cluster = scheduled("0 * * * *", "startingDeadlineSeconds: 60");
    cluster.skip(HOUR + 60);
    assert_eq!(cluster.pods(), "");
    cluster.skip(HOUR - 60);
    assert_eq!(cluster.names("Job"), ["report-202611231700"]);
}

#[test]
fn either_a_restricted_day_of_month_or_a_weekday_suffices() {
    for (schedule, days) in [
        ("0 0 */2 * 4", &["25", "26", "27"][..]),
        ("0 0 1-31 * 4", &["24", "25", "26", "27"]),
        ("0 0 */1 * 4", &["26"]),
    ] {
        let mut cluster = scheduled(schedule, "");
        (0..4).for_each(|_| cluster.skip(24 * HOUR));
        let jobs: Vec<String> = days.iter().map(|day| format!("report-202611{day}0000")).collect();
        assert_eq!(cluster.names("Job"), jobs, "{schedule}");
    }
}

#[test]
fn a_schedule_is_in_its_time_zone() {
    let mut cluster = scheduled("0 17 * * *", "timeZone: Europe/Berlin");
    cluster.skip(HOUR);
    assert_eq!(
        cluster.get(REPORT).text("status.lastScheduleTime"),
        "2026-11-23T16:00:00Z"
    );
}

/// Differs: Kubernetes accepts `@every` and 31 February.
#[test]
fn schedules_and_time_zones_are_validated() {
    let accepted = [
        "0 0 ? * *",
        "0 0 * * MON-FRI",
        "5/15 * * * *",
        "*/90 * * * *",
        "@hourly",
    ];
    let refused = [
        "0 0 * * 7",
        "0 22-2 * * *",
        "0 0 L * *",
        "0 0 0 * * *",
        "@reboot",
        "TZ=UTC 0 0 * * *",
        "@every 90s",
        "0 0 31 2 *",
    ];
    let is_accepted = |schedule: &&str| {
        Cluster::new()
            .try_apply(REPORT, &format!("spec: {{schedule: '{schedule}'}}"))
            .is_ok()
    };
    assert_eq!(
        Vec::from_iter(accepted.into_iter().chain(refused).filter(is_accepted)),
        accepted
    );
    for zone in ["Local", "utc", "+02:00", "Mars/Olympus"] {
        let result = Cluster::new().try_apply(REPORT, &format!("spec: {{schedule: '@daily', timeZone: '{zone}'}}"));
        assert_eq!(result.map_err(|status| status.code), Err(422), "{zone}");
    }
}

#[test]
fn the_concurrency_policy_decides_about_a_run_that_would_overlap() {
    let [first, second] = ["report-202611231501", "report-202611231502"];
    for (policy, jobs) in [
        ("Allow", &[first, second][..]),
        ("Forbid", &[first]),
        ("Replace", &[second]),
    ] {
        let mut cluster = scheduled("* * * * *", &format!("concurrencyPolicy: {policy}"));
        cluster.wait(100);
        assert_eq!(cluster.names("Job"), jobs, "{policy}");
        assert_eq!(cluster.pods(), format!("{} v1 Ready", jobs.len()));
        assert_eq!(cluster.get(REPORT).items("status.active").len(), jobs.len());
    }
}

/// Differs: Kubernetes starts the latest run that was due during the suspension.
#[test]
fn a_suspended_cron_job_starts_nothing_and_does_not_catch_up() {
    let mut cluster = scheduled("* * * * *", "suspend: true");
    cluster.wait(120);
    cluster.apply(REPORT, "spec: {suspend: false}");
    assert_eq!(cluster.names("Job"), [""; 0]);
    cluster.wait(60);
    assert_eq!(cluster.names("Job"), ["report-202611231503"]);
}

#[test]
fn finished_jobs_are_kept_up_to_the_history_limit_and_deleted_with_the_cron_job() {
    let mut cluster = scheduled("* * * * *", "successfulJobsHistoryLimit: 1");
    for _ in 0..2 {
        cluster.skip(60);
        cluster.exit(&cluster.pod("Ready"), 0);
    }
    assert_eq!(cluster.names("Job"), ["report-202611231502"]);
    assert!(cluster.get(REPORT).has("status.lastSuccessfulTime"));
    cluster.delete(REPORT);
    assert_eq!((cluster.names("Job").len(), cluster.pods().as_str()), (0, ""));
}

#[test]
fn a_name_has_at_most_52_characters() {
    let mut cluster = Cluster::new();
    let yaml = "spec: {schedule: '* * * * *'}";
    assert_refused(
        cluster.try_apply(&format!("CronJob/{}", "a".repeat(53)), yaml),
        422,
        "52",
    );
    cluster.apply(&format!("CronJob/{}", "a".repeat(52)), yaml);
    cluster.skip(60);
    assert_eq!(cluster.pods(), "1 v1 Ready");
}
