//! StatefulSets.

use gantry_kube_objects::Json;
use gantry_reconcile::{Target, explain};

use crate::cluster::Cluster;

const DB: &str = "StatefulSet/db";

fn running(yaml: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(DB, yaml);
    cluster
}

fn is_current(cluster: &Cluster) -> bool {
    let set = cluster.get(DB);
    set.text("status.currentRevision") == set.text("status.updateRevision")
}

#[test]
fn ordered_pods_start_upwards_and_stop_downwards_and_an_unready_one_halts_both() {
    let mut cluster = running("spec: {replicas: 1}");
    cluster.set_ready("db-1", false);
    cluster.scale(DB, 3);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Running");
    cluster.set_ready("db-1", true);
    cluster.set_ready("db-0", false);
    cluster.delay_stops(true);
    cluster.scale(DB, 1);
    assert_eq!(cluster.named_pods(), "db-0 v1 Running, db-1 v1 Ready, db-2 v1 Ready");
    cluster.set_ready("db-0", true);
    assert_eq!(
        cluster.named_pods(),
        "db-0 v1 Ready, db-1 v1 Ready, db-2 v1 Terminating"
    );
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
}

#[test]
fn parallel_pods_start_and_stop_beside_an_unready_one() {
    let mut cluster = running("spec: {replicas: 1, podManagementPolicy: Parallel}");
    cluster.set_ready("db-0", false);
    cluster.scale(DB, 3);
    assert_eq!(cluster.named_pods(), "db-0 v1 Running, db-1 v1 Ready, db-2 v1 Ready");
    cluster.delay_stops(true);
    cluster.scale(DB, 0);
    assert_eq!(cluster.pods(), "3 v1 Terminating");
}

#[test]
fn min_ready_seconds_delay_the_creation_of_the_next_pod() {
    let mut cluster = running("spec: {replicas: 2, minReadySeconds: 10}");
    cluster.wait(9);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
    cluster.wait(2);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready");
}

#[test]
fn an_update_and_its_rollback_replace_one_pod_at_a_time_from_the_highest() {
    let mut cluster = running("spec: {replicas: 3}");
    for (old, new) in [("v1", "v2"), ("v2", "v1")] {
        cluster.delay_stops(true);
        cluster.set_image(DB, new);
        assert_eq!(
            cluster.named_pods(),
            format!("db-0 {old} Ready, db-1 {old} Ready, db-2 {old} Terminating")
        );
        assert!(!is_current(&cluster));
        cluster.delay_stops(false);
        assert_eq!(cluster.pods(), format!("3 {new} Ready"));
        assert!(is_current(&cluster));
    }
    assert_eq!(cluster.names("ControllerRevision").len(), 2);
}

#[test]
fn a_partition_counts_from_the_first_ordinal_and_can_be_lowered_in_steps() {
    let mut cluster =
        running("spec: {replicas: 3, ordinals: {start: 5}, updateStrategy: {rollingUpdate: {partition: 6}}}");
    cluster.set_image(DB, "v2");
    assert_eq!(cluster.pods(), "3 v1 Ready");
    cluster.apply(DB, "spec: {updateStrategy: {rollingUpdate: {partition: 1}}}");
    cluster.delete("Pod/db-5");
    cluster.delete("Pod/db-7");
    assert_eq!(cluster.named_pods(), "db-5 v1 Ready, db-6 v2 Ready, db-7 v2 Ready");
    cluster.apply(DB, "spec: {updateStrategy: {rollingUpdate: {partition: 0}}}");
    assert_eq!(cluster.pods(), "3 v2 Ready");
    assert!(is_current(&cluster));
}

/// Differs: in Kubernetes, the pod returns with the new template if the strategy was omitted.
#[test]
fn in_a_stuck_rollout_a_deleted_pod_returns_with_the_old_template() {
    for yaml in [
        "spec: {replicas: 3}",
        "spec: {replicas: 3, updateStrategy: {type: RollingUpdate}}",
    ] {
        let mut cluster = running(yaml);
        cluster.set_image(DB, "broken");
        cluster.delete("Pod/db-0");
        assert_eq!(
            cluster.named_pods(),
            "db-0 v1 Ready, db-1 v1 Ready, db-2 broken Running",
            "{yaml}"
        );
    }
}

#[test]
fn a_corrected_template_replaces_a_stuck_pod_only_under_parallel_or_once_that_is_deleted() {
    for (policy, pods) in [
        ("OrderedReady", "1 broken Running, 1 v1 Ready"),
        ("Parallel", "2 v2 Ready"),
    ] {
        let mut cluster = running(&format!("spec: {{replicas: 2, podManagementPolicy: {policy}}}"));
        cluster.set_image(DB, "broken");
        cluster.set_image(DB, "v2");
        assert_eq!(cluster.pods(), pods, "{policy}");
        cluster.delete("Pod/db-1");
        assert_eq!(cluster.pods(), "2 v2 Ready", "{policy}");
    }
}

#[test]
fn the_pod_that_halts_a_corrected_rollout_is_explained_with_its_remedy() {
    let mut cluster = running("spec: {replicas: 2}");
    cluster.set_image(DB, "broken");
    cluster.set_image(DB, "v1");
    let service = cluster.state().services().next().unwrap();
    let diagnosis = explain(cluster.state(), Target::Service(service.id)).unwrap();
    let reasons = diagnosis.reasons.join("; ");
    assert!(
        reasons.contains("while db-1, of an earlier template, is not ready"),
        "{reasons}"
    );
    assert!(!reasons.contains("from revision 1 to 1"), "{reasons}");
    assert!(diagnosis.hint.text.contains("kubectl delete pod db-1"), "{diagnosis:?}");
}

#[test]
fn an_unready_pod_halts_an_ordered_update() {
    let mut cluster = running("spec: {replicas: 3}");
    cluster.set_ready("db-1", false);
    cluster.set_image(DB, "v2");
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Running, db-2 v1 Ready");
    cluster.set_ready("db-1", true);
    assert_eq!(cluster.pods(), "3 v2 Ready");
}

#[test]
fn an_ordered_scale_in_waits_while_several_pods_are_unready() {
    let mut cluster = running("spec: {replicas: 2}");
    cluster.set_ready("db-0", false);
    cluster.set_ready("db-1", false);
    cluster.scale(DB, 0);
    assert_eq!(cluster.pods(), "2 v1 Running");
    cluster.set_ready("db-1", true);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_pod_that_its_named_node_has_no_room_for_is_recreated() {
    let mut cluster = Cluster::new();
    let pod = "{nodeName: n1, containers: [{name: main, resources: {requests: {cpu: 3}}}]}";
    cluster.apply("Pod/filler", &format!("spec: {pod}"));
    cluster.apply(DB, &format!("spec: {{template: {{spec: {pod}}}}}"));
    let first = cluster.get("Pod/db-0")["metadata"]["uid"].take();
    cluster.wait(6);
    assert_ne!(cluster.get("Pod/db-0")["metadata"]["uid"], first);
    cluster.delete("Pod/filler");
    cluster.wait(2);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
}

#[test]
fn on_delete_keeps_the_current_revision() {
    let mut cluster = running("spec: {replicas: 2, updateStrategy: {type: OnDelete}}");
    cluster.set_image(DB, "v2");
    cluster.delete("Pod/db-0");
    assert_eq!(cluster.named_pods(), "db-0 v2 Ready, db-1 v1 Ready");
    assert!(!is_current(&cluster));
    cluster.delete("Pod/db-1");
    assert!(!is_current(&cluster));
    assert_eq!(cluster.get(DB).integer("status.currentReplicas"), None);
    cluster.apply(DB, "spec: {updateStrategy: {type: RollingUpdate}}");
    assert!(is_current(&cluster));
}

#[test]
fn an_evicted_pod_returns_under_its_name_after_it_has_exited() {
    let mut cluster = running("{}");
    let uid = |cluster: &Cluster| cluster.get("Pod/db-0")["metadata"]["uid"].take();
    let first = uid(&cluster);
    cluster.delay_stops(true);
    assert_eq!(cluster.evict("db-0"), Ok(()));
    assert_eq!(
        cluster
            .state()
            .replicas()
            .filter(|replica| replica.holds_resources())
            .count(),
        1
    );
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
    assert_ne!(uid(&cluster), first);
}

#[test]
fn a_recreated_set_waits_until_the_pods_of_the_deleted_one_have_exited() {
    let mut cluster = running("{}");
    cluster.delay_stops(true);
    cluster.delete(DB);
    cluster.set_image(DB, "v2");
    cluster.wait(5);
    assert_eq!(cluster.named_pods(), "db-0 v1 Terminating");
    assert_eq!(
        cluster
            .state()
            .replicas()
            .filter(|replica| replica.node.is_some())
            .count(),
        1
    );
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "db-0 v2 Ready");
}

#[test]
fn a_new_first_ordinal_keeps_the_pods_that_remain_and_deletes_the_others_last() {
    let mut cluster = running("spec: {replicas: 3}");
    let uid = cluster.get("Pod/db-2")["metadata"]["uid"].take();
    cluster.set_ready("db-4", false);
    cluster.apply(DB, "spec: {ordinals: {start: 2}}");
    assert_eq!(cluster.pods(), "4 v1 Ready, 1 v1 Running");
    cluster.set_ready("db-4", true);
    assert_eq!(cluster.names("Pod"), ["db-2", "db-3", "db-4"]);
    cluster.apply(DB, "spec: {ordinals: {start: 1}}");
    assert_eq!(cluster.names("Pod"), ["db-1", "db-2", "db-3"]);
    assert_eq!(cluster.get("Pod/db-2")["metadata"]["uid"], uid);
}

#[test]
fn a_name_of_more_than_52_characters_gets_no_pods() {
    let mut cluster = Cluster::new();
    cluster.apply(&format!("StatefulSet/{}", "b".repeat(53)), "{}");
    cluster.assert_warned("it gets no pods");
    let name = "a".repeat(52);
    cluster.apply(&format!("StatefulSet/{name}"), "{}");
    assert_eq!(cluster.named_pods(), format!("{name}-0 v1 Ready"));
}
