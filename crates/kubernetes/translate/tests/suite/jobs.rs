//! Jobs.

use gantry_kube_objects::Json;

use crate::cluster::{Cluster, assert_refused, condition};

const JOB: &str = "Job/work";

fn running(yaml: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(JOB, yaml);
    cluster
}

#[test]
fn a_job_runs_its_completions_within_its_parallelism() {
    let mut cluster = running("spec: {completions: 3, parallelism: 2}");
    for pods in ["2 v1 Ready", "2 v1 Ready, 1 v1 Succeeded", "1 v1 Ready, 2 v1 Succeeded"] {
        assert_eq!(
            (
                cluster.pods().as_str(),
                condition(&cluster.get(JOB), "Complete").as_str()
            ),
            (pods, "")
        );
        cluster.exit(&cluster.pod("Ready"), 0);
    }
    let job = cluster.get(JOB);
    assert_eq!(condition(&job, "Complete"), "True CompletionsReached");
    assert_eq!(job.integer("status.succeeded"), Some(3));
    cluster.delete(JOB);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_backoff_limit_of_two_is_three_runs() {
    let mut cluster = running("spec: {backoffLimit: 2}");
    for _ in 0..3 {
        assert_eq!(condition(&cluster.get(JOB), "Failed"), "");
        cluster.exit(&cluster.pod("Ready"), 1);
        cluster.wait(60);
    }
    let job = cluster.get(JOB);
    assert_eq!(condition(&job, "Failed"), "True BackoffLimitExceeded");
    assert_eq!(
        (cluster.pods().as_str(), job.integer("status.failed")),
        ("3 v1 Failed", Some(3))
    );
}

#[test]
fn the_default_backoff_limit_is_seven_runs() {
    let mut cluster = running("{}");
    for _ in 0..7 {
        cluster.exit(&cluster.pod("Ready"), 1);
        cluster.skip(400);
    }
    let job = cluster.get(JOB);
    assert_eq!(
        condition(&job, "Failed"),
        "True BackoffLimitExceeded",
        "{}",
        cluster.pods()
    );
    assert_eq!(job.integer("status.failed"), Some(7));
}

/// Differs: in Kubernetes, the deleted pod is a failure.
#[test]
fn a_deleted_pod_is_replaced_after_it_has_exited_and_is_no_failure() {
    let mut cluster = running("spec: {backoffLimit: 0}");
    cluster.delay_stops(true);
    cluster.delete(&format!("Pod/{}", cluster.pod("Ready")));
    cluster.wait(5);
    assert_eq!(cluster.pods(), "1 v1 Terminating");
    cluster.delay_stops(false);
    assert_eq!(
        (cluster.pods().as_str(), cluster.get(JOB).integer("status.failed")),
        ("1 v1 Ready", None)
    );
}

#[test]
fn deleting_a_succeeded_pod_does_not_run_it_again() {
    let mut cluster = running("spec: {completions: 2}");
    cluster.exit(&cluster.pod("Ready"), 0);
    cluster.delete(&format!("Pod/{}", cluster.pod("Succeeded")));
    cluster.exit(&cluster.pod("Ready"), 0);
    assert_eq!(condition(&cluster.get(JOB), "Complete"), "True CompletionsReached");
}

#[test]
fn a_suspension_is_no_failure_and_resuming_restarts_the_deadline() {
    let mut cluster = running("spec: {completions: 2, backoffLimit: 0, activeDeadlineSeconds: 60}");
    let started = cluster.get(JOB)["status"]["startTime"].take();
    cluster.exit(&cluster.pod("Ready"), 0);
    cluster.apply(JOB, "spec: {suspend: true}");
    cluster.wait(100);
    assert_eq!(cluster.pods(), "1 v1 Succeeded");
    assert_eq!(condition(&cluster.get(JOB), "Suspended"), "True JobSuspended");
    cluster.apply(JOB, "spec: {suspend: false}");
    cluster.wait(50);
    assert_eq!(cluster.pods(), "1 v1 Ready, 1 v1 Succeeded");
    assert_ne!(cluster.get(JOB)["status"]["startTime"], started);
    cluster.wait(15);
    assert_eq!(condition(&cluster.get(JOB), "Failed"), "True DeadlineExceeded");
}

#[test]
fn a_job_that_is_created_suspended_has_no_pods() {
    let mut cluster = running("spec: {suspend: true}");
    assert_eq!(cluster.pods(), "");
    cluster.apply(JOB, "spec: {suspend: false}");
    assert_eq!(cluster.pods(), "1 v1 Ready");
}

#[test]
fn a_finished_job_is_deleted_after_its_time_to_live() {
    let mut cluster = running("spec: {ttlSecondsAfterFinished: 10}");
    cluster.exit(&cluster.pod("Ready"), 0);
    cluster.wait(9);
    assert_eq!(cluster.names("Job"), ["work"]);
    cluster.wait(2);
    assert_eq!((cluster.find(JOB), cluster.pods().as_str()), (None, ""));
}

/// Differs: Kubernetes carries both out.
#[test]
fn a_failure_policy_is_rejected_and_a_success_policy_is_warned_about() {
    let mut cluster = Cluster::new();
    let ignore = "spec: {podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {operator: In, values: [3]}}]}}";
    assert_refused(cluster.try_apply(JOB, ignore), 422, "podFailurePolicy");
    cluster.apply(
        JOB,
        "spec: {completionMode: Indexed, completions: 2, successPolicy: {rules: [{succeededCount: 1}]}}",
    );
    cluster.assert_warned("successPolicy");
}

#[test]
fn a_name_has_at_most_63_characters() {
    let mut cluster = Cluster::new();
    let result = cluster.try_apply(
        &format!("Job/{}", "a".repeat(64)),
        "spec: {template: {metadata: {labels: {app: a}}}}",
    );
    assert_refused(result, 422, "63");
    cluster.apply(&format!("Job/{}", "a".repeat(63)), "{}");
    assert_eq!(cluster.pods(), "1 v1 Ready");
}

#[test]
fn the_pods_of_an_indexed_job_show_their_index() {
    let cluster = running("spec: {completionMode: Indexed, completions: 2, parallelism: 2}");
    for index in ["0", "1"] {
        let pod = cluster.get(&format!("Pod/work-{index}"));
        assert_eq!(
            pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"],
            index
        );
    }
}
