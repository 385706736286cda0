//! CronJobs. The clock starts on Monday, 2026-11-23, at 15:00:30 UTC, in minute 29924100 since the epoch.

use gantry_kube_objects::Json;
use gantry_kube_translate::{DeleteOptions, Propagation};

use crate::cluster::{Cluster, assert_refused, condition};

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
        ("* * * * *", 3, "report-29924280"),
        ("0 0 * * 1-5", 5 * 24, "report-29928960"),
        ("0 9-17 * * *", 17, "report-29924220"),
    ] {
        let mut cluster = scheduled(schedule, "");
        cluster.skip(hours * HOUR);
        assert_eq!(cluster.names("Job"), [job], "{schedule}");
    }
}

#[test]
fn the_deletion_of_an_active_job_is_an_event_of_its_cron_job() {
    let mut cluster = scheduled("* * * * *", "");
    cluster.wait(60);
    let job = cluster.names("Job").remove(0);
    cluster.delete(&format!("Job/{job}"));
    let expected = format!("{REPORT} MissingJob: {job} was deleted before it finished");
    assert!(cluster.events("Normal").contains(&expected));
}

#[test]
fn a_run_past_its_starting_deadline_is_skipped() {
    let mut cluster = scheduled("0 * * * *", "startingDeadlineSeconds: 60");
    cluster.skip(HOUR + 60);
    assert_eq!(cluster.pods(), "");
    cluster.skip(HOUR - 60);
    assert_eq!(cluster.names("Job"), ["report-29924220"]);
}

#[test]
fn either_a_restricted_day_of_month_or_a_weekday_suffices() {
    for (schedule, days) in [
        ("0 0 */2 * 4", &[25, 26, 27][..]),
        ("0 0 1-31 * 4", &[24, 25, 26, 27]),
        ("0 0 */1 * 4", &[26]),
    ] {
        let mut cluster = scheduled(schedule, "");
        (0..4).for_each(|_| cluster.skip(24 * HOUR));
        let jobs: Vec<String> = days
            .iter()
            .map(|day| format!("report-{}", 29923200 + (day - 23) * 24 * 60))
            .collect();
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

#[test]
fn schedules_and_time_zones_are_validated() {
    let accepted = [
        "0 0 ? * *",
        "0 0 * * MON-FRI",
        "5/15 * * * *",
        "*/90 * * * *",
        "@hourly",
        "@every 90s",
        "0 0 31 2 *",
    ];
    let refused = [
        "0 0 * * 7",
        "0 22-2 * * *",
        "0 0 L * *",
        "0 0 0 * * *",
        "@reboot",
        "TZ=UTC 0 0 * * *",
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
    let [first, second] = ["report-29924101", "report-29924102"];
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

#[test]
fn a_run_that_was_held_back_starts_as_soon_as_it_can() {
    let mut cluster = scheduled("* * * * *", "suspend: true, concurrencyPolicy: Forbid");
    cluster.wait(120);
    assert_eq!(cluster.names("Job"), [""; 0]);
    cluster.apply(REPORT, "spec: {suspend: false}");
    cluster.wait(120);
    assert_eq!(cluster.names("Job"), ["report-29924102"]);
    cluster.exit(&cluster.pod("Ready"), 0);
    assert_eq!(cluster.names("Job"), ["report-29924102", "report-29924104"]);
}

#[test]
fn an_interval_counts_from_the_creation_and_a_day_that_no_month_has_is_never_due() {
    for (schedule, seconds, jobs) in [
        ("@every 1s", 50, 0),
        ("@every 10m", 590, 0),
        ("@every 10m", 610, 1),
        ("0 0 31 2 *", 400 * 24 * HOUR, 0),
    ] {
        let mut cluster = scheduled(schedule, "");
        cluster.skip(seconds);
        assert_eq!(cluster.names("Job").len(), jobs, "{schedule}");
    }
}

#[test]
fn the_job_of_a_cron_job_has_its_template_can_be_changed_and_can_outlive_it() {
    let job = "Job/report-29924101";
    let template = "jobTemplate: {metadata: {annotations: {team: a}}, spec: {suspend: true, completionMode: Indexed, completions: 1}}";
    let mut cluster = scheduled("* * * * *", template);
    cluster.skip(60);
    assert_eq!(
        (
            cluster.get(job).text("metadata.annotations.team"),
            cluster.pods().as_str()
        ),
        ("a", "")
    );
    cluster.apply(job, "{metadata: {labels: {seen: 'yes'}}, spec: {suspend: false}}");
    let options = DeleteOptions {
        propagation: Some(Propagation::Orphan),
        ..DeleteOptions::default()
    };
    assert_eq!(cluster.try_delete(REPORT, options), Ok(()));
    let orphan = cluster.get(job);
    let pod = cluster.get(&format!("Pod/{}", cluster.pod("Ready")));
    assert_eq!(
        (
            orphan.text("metadata.labels.seen"),
            orphan.has("metadata.ownerReferences")
        ),
        ("yes", false)
    );
    assert_eq!(pod.text("metadata.labels.controller-uid"), orphan.text("metadata.uid"));
    assert_eq!(pod.text("spec.hostname"), "report-29924101-0");
    cluster.delete(job);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn the_job_of_a_cron_job_can_have_finalizers_conditions_and_other_owners() {
    let job = "Job/report-29924101";
    let mut cluster = scheduled("* * * * *", "");
    cluster.skip(60);
    let status = "status: {conditions: [{type: Checked, status: 'True', reason: Done}]}";
    assert_eq!(cluster.try_patch(job, "status", status), Ok(()));
    let patch = cluster.create_owner();
    cluster.apply(job, &patch);
    cluster.apply(job, "metadata: {finalizers: [example.com/keep]}");
    assert_eq!(cluster.get(job).items("metadata.ownerReferences").len(), 2);
    cluster.delete(REPORT);
    assert_eq!(cluster.get(job)["metadata"]["ownerReferences"][0]["name"], "owner");
    assert_eq!(condition(&cluster.get(job), "Checked"), "True Done");
    cluster.delete(job);
    assert!(cluster.get(job).has("metadata.deletionTimestamp"));
    assert_eq!(cluster.pods(), "1 v1 Ready");
    cluster.apply(job, "metadata: {finalizers: null}");
    assert_eq!(cluster.state().services().count(), 0);
}

#[test]
fn a_deleted_job_that_a_finalizer_keeps_running_still_forbids_the_next() {
    let job = "Job/report-29924101";
    let mut cluster = scheduled("* * * * *", "concurrencyPolicy: Forbid");
    cluster.skip(60);
    cluster.apply(job, "metadata: {finalizers: [example.com/keep]}");
    cluster.delete(job);
    cluster.skip(60);
    assert_eq!(cluster.names("Job"), ["report-29924101"]);
}

#[test]
fn another_controller_runs_the_jobs_of_a_cron_job() {
    let template = "concurrencyPolicy: Forbid, jobTemplate: {spec: {managedBy: example.com/queue}}";
    let mut cluster = scheduled("* * * * *", template);
    cluster.wait(120);
    assert_eq!(cluster.names("Job"), ["report-29924101"]);
    assert_eq!(cluster.pods(), "");
    let status = "status: {succeeded: 1, conditions: [{type: Complete, status: 'True'}]}";
    assert_eq!(cluster.try_patch("Job/report-29924101", "status", status), Ok(()));
    assert_eq!(cluster.get("Job/report-29924101")["status"]["succeeded"], 1);
    assert_eq!(cluster.names("Job"), ["report-29924101", "report-29924102"]);
}

#[test]
fn finished_jobs_are_kept_up_to_the_history_limit_and_deleted_with_the_cron_job() {
    let mut cluster = scheduled("* * * * *", "successfulJobsHistoryLimit: 1");
    for _ in 0..2 {
        cluster.skip(60);
        cluster.exit(&cluster.pod("Ready"), 0);
    }
    assert_eq!(cluster.names("Job"), ["report-29924102"]);
    assert!(cluster.get(REPORT).has("status.lastSuccessfulTime"));
    cluster.delete(REPORT);
    assert_eq!((cluster.names("Job").len(), cluster.pods().as_str()), (0, ""));
}

#[test]
fn submitted_and_scheduled_jobs_share_the_history_limit() {
    let mut cluster = scheduled("0 * * * *", "successfulJobsHistoryLimit: 1");
    let uid = cluster.get(REPORT).text("metadata.uid").to_string();
    let submit = |cluster: &mut Cluster, job: &str, is_controller: bool| {
        let owner =
            format!("apiVersion: batch/v1, kind: CronJob, name: report, uid: '{uid}', controller: {is_controller}");
        cluster.apply(job, &format!("metadata: {{ownerReferences: [{{{owner}}}]}}"));
        cluster.exit(&cluster.pod("Ready"), 0);
    };
    submit(&mut cluster, "Job/kept", false);
    submit(&mut cluster, "Job/m1", true);
    submit(&mut cluster, "Job/m2", true);
    assert_eq!(cluster.names("Job"), ["kept", "m2"]);
    cluster.skip(HOUR);
    assert_eq!(cluster.names("Job"), ["kept", "m2", "report-29924160"]);
    cluster.exit(&cluster.pod("Ready"), 0);
    assert_eq!(cluster.names("Job"), ["kept", "report-29924160"]);
    submit(&mut cluster, "Job/m3", true);
    assert_eq!(cluster.names("Job"), ["kept", "m3"]);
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

#[test]
fn the_label_of_a_run_does_not_replace_the_spec_of_a_compose_service() {
    let mut cluster = Cluster::new();
    cluster.apply_natively("web", None).unwrap();
    let mut service = cluster.state().services().next().unwrap().clone();
    let labels = &mut std::sync::Arc::make_mut(&mut service.spec).labels;
    labels.insert(
        "gantry.kubernetes.job".into(),
        r#"{"spec": {"replicas": "many"}}"#.into(),
    );
    cluster.store([service.into()]);
    assert!(cluster.get("Deployment/web")["spec"]["replicas"].is_number());
}

#[test]
fn the_suspended_job_of_a_cron_job_can_be_placed_and_an_indexed_one_can_grow() {
    let job = "Job/report-29924101";
    let mut cluster = Cluster::with_nodes(3);
    let template = "jobTemplate: {spec: {suspend: true, completionMode: Indexed, completions: 1}}";
    cluster.apply(REPORT, &format!("spec: {{schedule: '* * * * *', {template}}}"));
    cluster.skip(60);
    let placed = "{metadata: {labels: {queue: a}}, spec: {nodeSelector: {kubernetes.io/hostname: n3}}}";
    cluster.apply(job, &format!("spec: {{suspend: false, template: {placed}}}"));
    cluster.apply(job, "spec: {completions: 2, parallelism: 2}");
    assert_eq!(cluster.pods(), "2 v1 Ready");
    for pod in cluster.list("Pod") {
        assert_eq!(
            [pod.text("spec.nodeName"), pod.text("metadata.labels.queue")],
            ["n3", "a"]
        );
    }
    let moved = "spec: {template: {spec: {nodeSelector: {kubernetes.io/hostname: n1}}}}";
    assert_refused(cluster.try_apply(job, moved), 422, "immutable");
}
