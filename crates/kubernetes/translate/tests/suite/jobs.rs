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

/// Differs: with the default policy, Kubernetes starts the successor while the deleted pod still runs.
#[test]
fn a_deleted_pod_is_a_failure_and_is_replaced_after_it_has_exited() {
    for (policy, failed) in [("TerminatingOrFailed", Some(1)), ("Failed", None)] {
        let mut cluster = running(&format!("spec: {{podReplacementPolicy: {policy}}}"));
        let counts = |cluster: &Cluster| {
            ["active", "terminating", "failed"].map(|field| cluster.get(JOB)["status"][field].as_i64())
        };
        cluster.delay_stops(true);
        cluster.delete(&format!("Pod/{}", cluster.pod("Ready")));
        cluster.wait(5);
        assert_eq!(counts(&cluster), [None, Some(1), failed], "{policy}");
        cluster.delay_stops(false);
        assert_eq!(counts(&cluster), [Some(1), Some(0), Some(1)], "{policy}");
    }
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
    assert_eq!(condition(&cluster.get(JOB), "Suspended"), "False JobResumed");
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

#[test]
fn an_expired_job_keeps_its_status_until_its_finalizers_are_removed() {
    let mut cluster = running("{metadata: {finalizers: [example.com/report]}, spec: {ttlSecondsAfterFinished: 10}}");
    cluster.exit(&cluster.pod("Ready"), 0);
    cluster.wait(11);
    let job = cluster.get(JOB);
    assert!(job["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(condition(&job, "Complete"), "True CompletionsReached");
    cluster.apply(JOB, "metadata: {finalizers: null}");
    assert_eq!((cluster.find(JOB), cluster.pods().as_str()), (None, ""));
}

#[test]
fn a_failure_policy_ignores_counts_or_ends_the_job() {
    let mut cluster = running(
        "spec: {backoffLimit: 1, podFailurePolicy: {rules: [
            {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: 'True'}]},
            {action: Ignore, onExitCodes: {operator: In, values: [3]}},
            {action: FailJob, onExitCodes: {operator: NotIn, values: [1]}}]}}",
    );
    let evicted = cluster.pod("Ready");
    cluster.delay_stops(true);
    assert_eq!(cluster.evict(&evicted), Ok(()));
    assert_eq!(
        condition(&cluster.get(&format!("Pod/{evicted}")), "DisruptionTarget"),
        "True EvictionByEvictionAPI"
    );
    cluster.delay_stops(false);
    for (code, failed, outcome) in [
        (3, None, ""),
        (3, None, ""),
        (1, Some(1), ""),
        (2, Some(2), "True PodFailurePolicy"),
    ] {
        cluster.exit(&cluster.pod("Ready"), code);
        cluster.skip(400);
        let job = cluster.get(JOB);
        assert_eq!(
            (job.integer("status.failed"), condition(&job, "Failed").as_str()),
            (failed, outcome),
            "{code}"
        );
    }
}

/// Starts an indexed Job whose four pods run in parallel.
fn indexed(fields: &str) -> Cluster {
    running(&format!(
        "spec: {{completionMode: Indexed, completions: 4, parallelism: 4, {fields}}}"
    ))
}

/// Ends the running pod of an index, and waits until it may have been replaced.
fn exit_index(cluster: &mut Cluster, index: u32, code: i32) {
    let mut pods = cluster.list("Pod").into_iter();
    let pod =
        pods.find(|pod| pod.text("spec.hostname") == format!("work-{index}") && pod.text("status.phase") == "Running");
    cluster.exit(pod.expect("the index runs").text("metadata.name"), code);
    cluster.skip(60);
}

#[test]
fn each_index_has_its_own_backoff_limit() {
    let rules = "podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [42]}}]}";
    let mut cluster = indexed(&format!("backoffLimitPerIndex: 1, {rules}"));
    for (index, code) in [(1, 1), (1, 1), (3, 42), (0, 1), (0, 0), (2, 0)] {
        assert_eq!(condition(&cluster.get(JOB), "FailureTarget"), "");
        exit_index(&mut cluster, index, code);
    }
    let job = cluster.get(JOB);
    assert_eq!(condition(&job, "Failed"), "True FailedIndexes");
    assert_eq!(
        ["status.completedIndexes", "status.failedIndexes"].map(|path| job.text(path)),
        ["0,2", "1,3"]
    );
    assert_eq!(job.integer("status.failed"), Some(4));
}

#[test]
fn too_many_failed_indexes_end_the_job_once_its_pods_have_stopped() {
    let mut cluster = indexed("backoffLimitPerIndex: 0, maxFailedIndexes: 1");
    cluster.delay_stops(true);
    exit_index(&mut cluster, 0, 1);
    exit_index(&mut cluster, 2, 1);
    let conditions = |cluster: &Cluster| ["FailureTarget", "Failed"].map(|kind| condition(&cluster.get(JOB), kind));
    assert_eq!(conditions(&cluster), ["True MaxFailedIndexesExceeded", ""]);
    cluster.delay_stops(false);
    assert_eq!(conditions(&cluster), ["True MaxFailedIndexesExceeded"; 2]);
}

#[test]
fn a_success_policy_completes_the_job_and_stops_the_other_pods() {
    for (rule, indexes) in [
        ("succeededIndexes: '0,2-3'", &[1, 0, 2, 3][..]),
        ("succeededCount: 2", &[3, 1]),
        ("succeededIndexes: 1-2, succeededCount: 1", &[0, 2]),
    ] {
        let mut cluster = indexed(&format!("successPolicy: {{rules: [{{{rule}}}]}}"));
        for index in indexes {
            assert_eq!(condition(&cluster.get(JOB), "SuccessCriteriaMet"), "", "{rule}");
            exit_index(&mut cluster, *index, 0);
        }
        let job = cluster.get(JOB);
        assert_eq!(condition(&job, "Complete"), "True SuccessPolicy", "{rule}");
        assert_eq!(
            (cluster.pods(), job.integer("status.failed")),
            (format!("{} v1 Succeeded", indexes.len()), None)
        );
    }
}

#[test]
fn a_work_queue_starts_no_pod_after_the_first_success() {
    let mut cluster = running("spec: {parallelism: 2}");
    cluster.exit(&cluster.pod("Ready"), 0);
    assert_eq!(condition(&cluster.get(JOB), "Complete"), "");
    cluster.exit(&cluster.pod("Ready"), 1);
    cluster.skip(60);
    assert_eq!(cluster.pods(), "1 v1 Failed, 1 v1 Succeeded");
    assert_eq!(condition(&cluster.get(JOB), "Complete"), "True CompletionsReached");
}

#[test]
fn a_lower_parallelism_stops_pods_without_a_failure() {
    let mut cluster = running("spec: {completions: 3, parallelism: 3, backoffLimit: 0}");
    cluster.apply(JOB, "spec: {parallelism: 1}");
    assert_eq!(
        (cluster.pods().as_str(), cluster.get(JOB).integer("status.failed")),
        ("1 v1 Ready", None)
    );
}

#[test]
fn a_job_of_another_controller_gets_no_pods() {
    let mut cluster = running("spec: {managedBy: example.com/queue}");
    assert_eq!(cluster.try_patch(JOB, "status", "status: {active: 1}"), Ok(()));
    cluster.apply(JOB, "metadata: {labels: {a: b}}");
    assert_eq!(
        (cluster.get(JOB).integer("status.active"), cluster.pods().as_str()),
        (Some(1), "")
    );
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
    let names = cluster.names("Pod");
    for (index, name) in [("0", &names[0]), ("1", &names[1])] {
        let pod = cluster.get(&format!("Pod/{name}"));
        assert!(name.starts_with(&format!("work-{index}-")), "{name}");
        assert_eq!(pod.text("spec.hostname"), format!("work-{index}"));
        assert_eq!(
            pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"],
            index
        );
    }
}
