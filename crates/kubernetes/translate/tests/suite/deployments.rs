//! Deployments, ReplicaSets and ReplicationControllers.

use gantry_env::Seeded;
use gantry_kube_objects::Json;
use gantry_kube_translate::workloads::pods::{name_of, replica_named};
use gantry_kube_translate::{DeleteOptions, Propagation};
use gantry_leader::admission;
use gantry_model::ReplicaId;
use gantry_reconcile::{NoAcks, View, reconcile};
use gantry_state::Transaction;

use crate::cluster::{Cluster, condition};

const WEB: &str = "Deployment/web";

fn running(yaml: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, yaml);
    cluster
}

/// Lists the ReplicaSets as revision, image and replicas.
fn replica_sets(cluster: &Cluster) -> Vec<String> {
    let describe = |set: &serde_json::Value| {
        let revision = set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].text("");
        let image = set.items("spec.template.spec.containers")[0].text("image");
        format!("{revision} {image} {}", set.at("spec.replicas"))
    };
    let mut sets: Vec<String> = cluster.list("ReplicaSet").iter().map(describe).collect();
    sets.sort();
    sets
}

fn progress(cluster: &Cluster) -> String {
    condition(&cluster.get(WEB), "Progressing")
}

#[test]
fn a_rolling_update_replaces_all_pods_and_keeps_the_old_replica_set_empty() {
    let mut cluster = running("spec: {replicas: 4}");
    cluster.set_image(WEB, "v2");
    assert_eq!(cluster.pods(), "4 v2 Ready");
    assert_eq!(replica_sets(&cluster), ["1 app:v1 0", "2 app:v2 4"]);
    assert_eq!(progress(&cluster), "True NewReplicaSetAvailable");
    assert_eq!(cluster.get(WEB)["status"]["observedGeneration"], 2);
}

#[test]
fn a_stuck_rollout_is_scaled_proportionally() {
    for (replicas, pods) in [
        (30, "13 broken Running, 20 v1 Ready"),
        (15, "7 broken Running, 11 v1 Ready"),
        (5, "5 broken Running, 3 v1 Ready"),
    ] {
        let mut cluster = running("spec: {replicas: 10, strategy: {rollingUpdate: {maxSurge: 3, maxUnavailable: 2}}}");
        cluster.set_image(WEB, "broken");
        assert_eq!(cluster.pods(), "5 broken Running, 8 v1 Ready");
        cluster.scale(WEB, replicas);
        assert_eq!(cluster.pods(), pods);
    }
}

#[test]
fn a_stuck_rollout_that_was_scaled_can_be_undone_paused_and_resumed() {
    let mut cluster = running("spec: {replicas: 3}");
    cluster.set_image(WEB, "broken");
    cluster.scale(WEB, 5);
    assert_eq!(cluster.pods(), "3 broken Running, 4 v1 Ready");
    cluster.set_image(WEB, "v1");
    assert_eq!(replica_sets(&cluster), ["2 app:broken 0", "3 app:v1 5"]);
    cluster.apply(WEB, "spec: {paused: true}");
    cluster.set_image(WEB, "v2");
    cluster.scale(WEB, 2);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    cluster.apply(WEB, "spec: {paused: false}");
    assert_eq!(cluster.pods(), "2 v2 Ready");
}

/// Differs: Kubernetes stops both old pods.
#[test]
fn with_a_surge_the_last_available_pod_stays() {
    let mut cluster = running("spec: {replicas: 2, strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 100%}}}");
    cluster.set_image(WEB, "broken");
    assert_eq!(cluster.pods(), "2 broken Running, 1 v1 Ready");
}

#[test]
fn after_scaling_a_stuck_rollout_through_zero_only_the_new_template_runs() {
    let mut cluster = running("spec: {replicas: 2}");
    cluster.set_image(WEB, "broken");
    cluster.scale(WEB, 0);
    assert_eq!(cluster.pods(), "");
    cluster.scale(WEB, 2);
    assert_eq!(cluster.pods(), "2 broken Running");
}

#[test]
fn a_third_template_takes_over_a_stuck_rollout() {
    let mut cluster = running("spec: {replicas: 3}");
    cluster.set_image(WEB, "broken");
    cluster.set_image(WEB, "v3");
    assert_eq!(cluster.pods(), "3 v3 Ready");
    assert_eq!(replica_sets(&cluster), ["1 app:v1 0", "2 app:broken 0", "3 app:v3 3"]);
}

#[test]
fn without_a_surge_at_most_max_unavailable_pods_are_replaced() {
    let mut cluster = running("spec: {replicas: 5, strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 50%}}}");
    cluster.set_image(WEB, "broken");
    assert_eq!(cluster.pods(), "2 broken Running, 3 v1 Ready");
    assert_eq!(
        condition(&cluster.get(WEB), "Available"),
        "True MinimumReplicasAvailable"
    );
}

#[test]
fn on_a_full_node_an_old_pod_stops_first_only_if_max_unavailable_allows_it() {
    let mut cluster =
        running("spec: {replicas: 2, template: {spec: {containers: [{name: main, resources: {requests: {cpu: 2}}}]}}}");
    cluster.set_image(WEB, "v2");
    cluster.wait(60);
    assert_eq!(cluster.pods(), "2 v1 Ready, 1 v2 Pending");
    cluster.apply(WEB, "spec: {strategy: {rollingUpdate: {maxUnavailable: 1}}}");
    cluster.wait(60);
    assert_eq!(cluster.pods(), "2 v2 Ready");
}

#[test]
fn recreate_starts_no_new_pod_until_all_old_ones_have_exited() {
    let mut cluster = running("spec: {replicas: 3, strategy: {type: Recreate}}");
    cluster.delay_stops(true);
    cluster.set_image(WEB, "v2");
    cluster.wait(5);
    assert_eq!(cluster.pods(), "3 v1 Terminating");
    cluster.delay_stops(false);
    assert_eq!(cluster.pods(), "3 v2 Ready");
}

#[test]
fn an_old_pod_stays_until_its_successor_has_been_ready_for_min_ready_seconds() {
    let mut cluster = running("spec: {replicas: 2, minReadySeconds: 10}");
    cluster.wait(11);
    cluster.set_image(WEB, "v2");
    cluster.wait(9);
    assert_eq!(cluster.pods(), "2 v1 Ready, 1 v2 Ready");
    cluster.wait(2);
    assert_eq!(cluster.pods(), "1 v1 Ready, 2 v2 Ready");
    cluster.wait(11);
    assert_eq!(cluster.pods(), "2 v2 Ready");
    assert_eq!(cluster.get(WEB)["status"]["availableReplicas"], 2);
}

#[test]
fn a_scale_in_removes_unready_pods_and_then_those_of_the_lowest_cost() {
    for first in 0..3 {
        let mut cluster = running("spec: {replicas: 3}");
        let mut pods = cluster.names("Pod");
        pods.rotate_left(first);
        for (pod, cost) in pods.iter().zip([9, -1, 5]) {
            let patch = format!("metadata: {{annotations: {{controller.kubernetes.io/pod-deletion-cost: '{cost}'}}}}");
            cluster.apply(&format!("Pod/{pod}"), &patch);
        }
        cluster.set_ready(&pods[0], false);
        cluster.scale(WEB, 2);
        assert_eq!(cluster.pods(), "2 v1 Ready");
        cluster.scale(WEB, 1);
        assert_eq!(cluster.names("Pod"), pods[2..]);
    }
}

#[test]
fn returning_to_an_earlier_template_renumbers_its_replica_set() {
    let mut cluster = running("metadata: {annotations: {kubernetes.io/change-cause: first}}");
    let first = format!("ReplicaSet/{}", cluster.names("ReplicaSet")[0]);
    assert_eq!(
        cluster.get(&first)["metadata"]["annotations"]["kubernetes.io/change-cause"],
        "first"
    );
    for tag in ["v2", "v3", "v1"] {
        cluster.set_image(WEB, tag);
    }
    assert_eq!(replica_sets(&cluster), ["2 app:v2 0", "3 app:v3 0", "4 app:v1 1"]);
    assert_eq!(cluster.get(&first)["status"]["readyReplicas"], 1);
}

#[test]
fn replica_sets_beyond_the_history_limit_are_deleted() {
    let mut cluster = running("spec: {revisionHistoryLimit: 1}");
    cluster.set_image(WEB, "v2");
    cluster.set_image(WEB, "v3");
    assert_eq!(replica_sets(&cluster), ["2 app:v2 0", "3 app:v3 1"]);
}

#[test]
fn a_deployment_that_is_created_paused_has_no_replica_set() {
    let mut cluster = running("spec: {paused: true}");
    assert_eq!((cluster.pods().as_str(), replica_sets(&cluster).len()), ("", 0));
    cluster.apply(WEB, "spec: {paused: false}");
    assert_eq!(cluster.pods(), "1 v1 Ready");
}

#[test]
fn a_rollout_can_finish_after_its_progress_deadline() {
    let mut cluster = running(
        "spec: {progressDeadlineSeconds: 10, template: {spec: {containers: [{name: main, resources: {requests: {cpu: 1}}}]}}}",
    );
    cluster.apply(
        "Pod/filler",
        "spec: {containers: [{name: main, image: 'app:v3', resources: {requests: {cpu: 3}}}]}",
    );
    cluster.set_image(WEB, "v2");
    cluster.wait(8);
    assert_eq!(progress(&cluster), "True ReplicaSetUpdated");
    cluster.wait(4);
    assert_eq!(progress(&cluster), "False ProgressDeadlineExceeded");
    assert_eq!(cluster.pods(), "1 v1 Ready, 1 v2 Pending, 1 v3 Ready");
    cluster.delete("Pod/filler");
    cluster.wait(2);
    assert_eq!(cluster.pods(), "1 v2 Ready");
    assert_eq!(progress(&cluster), "True NewReplicaSetAvailable");
}

#[test]
fn an_unready_pod_does_not_exceed_the_deadline_of_a_completed_rollout() {
    let mut cluster = running("spec: {replicas: 4, progressDeadlineSeconds: 10}");
    cluster.set_image(WEB, "v2");
    cluster.set_ready(&cluster.pod("Ready"), false);
    cluster.wait(30);
    assert!(progress(&cluster).starts_with("True"), "{}", progress(&cluster));
}

#[test]
fn a_deletion_removes_replica_sets_and_pods_unless_it_orphans_them() {
    let mut cluster = running("spec: {replicas: 2}");
    let pods = cluster.names("Pod");
    let orphan = DeleteOptions {
        propagation: Some(Propagation::Orphan),
        ..DeleteOptions::default()
    };
    assert_eq!(cluster.try_delete(WEB, orphan), Ok(()));
    assert_eq!(cluster.names("Pod"), pods);
    cluster.apply(WEB, "spec: {replicas: 2}");
    assert_eq!(cluster.names("Pod"), pods, "the new Deployment adopts them");
    cluster.delete(WEB);
    assert_eq!((cluster.pods().as_str(), replica_sets(&cluster).len()), ("", 0));
}

#[test]
fn a_replication_controller_is_deleted_with_its_pods_before_them_or_without_them() {
    let object = "ReplicationController/web";
    for (propagation, remains, pods) in [
        (Propagation::Background, false, ""),
        (Propagation::Foreground, true, ""),
        (Propagation::Orphan, false, "2 v1 Ready"),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply(object, "spec: {replicas: 2}");
        cluster.delay_stops(true);
        let options = DeleteOptions {
            propagation: Some(propagation),
            ..DeleteOptions::default()
        };
        assert_eq!(cluster.try_delete(object, options), Ok(()));
        assert_eq!(cluster.find(object).is_some(), remains, "{propagation:?}");
        cluster.delay_stops(false);
        cluster.wait(30);
        assert!(
            cluster
                .list("Pod")
                .iter()
                .all(|pod| !pod.has("metadata.ownerReferences"))
        );
        assert_eq!(
            (cluster.pods().as_str(), cluster.find(object)),
            (pods, None),
            "{propagation:?}"
        );
    }
}

#[test]
fn a_new_template_of_a_replica_set_applies_only_to_new_pods() {
    for object in ["ReplicaSet/web", "ReplicationController/web"] {
        let mut cluster = Cluster::new();
        cluster.apply(object, "spec: {replicas: 2}");
        cluster.set_image(object, "v2");
        assert_eq!(cluster.pods(), "2 v1 Ready");
        cluster.delete(&format!("Pod/{}", cluster.pod("Ready")));
        cluster.scale(object, 3);
        assert_eq!(cluster.pods(), "1 v1 Ready, 2 v2 Ready");
        assert_eq!(cluster.get(object)["status"]["readyReplicas"], 3);
    }
}

#[test]
fn generated_names_end_with_five_characters_and_are_unique_whatever_ids_are_drawn() {
    let mut cluster = Cluster::new();
    cluster.apply("ReplicaSet/web", "{}");
    let mut state = cluster.state().clone();
    let existing = state.replicas().next().expect("a replica").id;
    let service = state.services().next().expect("a service").clone();
    let env = Seeded::new(2, cluster.now());
    let scaled = admission::scale(&state, &env, &service, 4).expect("it can be scaled");
    state.apply(state.revision() + 1, 1, &scaled.transaction);
    let view = View {
        state: &state,
        now: cluster.now(),
        acks: &NoAcks,
    };
    // The next id after this one has the name of the existing replica.
    let plan = reconcile(&view, service.id, &mut || {
        ReplicaId((existing.0 - (1 << 40)) ^ (1 << 20))
    });
    state.apply(state.revision() + 1, 1, &Transaction::new(cluster.now(), plan.ops));
    assert_eq!(state.replicas().count(), 4);
    for replica in state.replicas() {
        let name = name_of(&state, replica);
        assert_eq!(name.strip_prefix("web-").map(str::len), Some(5));
        assert_eq!(replica_named(&state, "default", &name), Some(replica));
    }
}
