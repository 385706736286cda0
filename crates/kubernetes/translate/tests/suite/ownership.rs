//! Adoption and orphaning of ReplicaSets and pods, pods with several owners, and writes of revisions and statuses.

use gantry_kube_objects::Json;
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_kube_translate::{DeleteOptions, Propagation};
use gantry_model::object::{RelocationCause, RelocationRequest};
use gantry_state::{Op, Transaction};
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused, condition};

const WEB: &str = "Deployment/web";
const SELECTS_WEB: &str =
    "spec: {replicas: 2, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}}}";

fn delete_with(cluster: &mut Cluster, object: &str, propagation: Propagation) {
    let options = DeleteOptions {
        propagation: Some(propagation),
        ..DeleteOptions::default()
    };
    assert_eq!(cluster.try_delete(object, options), Ok(()));
}

fn owner_names(object: &Value) -> Vec<&str> {
    let owners = object.items("metadata.ownerReferences").iter();
    owners.map(|owner| owner.text("name")).collect()
}

/// Starts two pods of the ReplicaSet `name`, which the Deployment `web` would select.
fn start_replica_set(cluster: &mut Cluster, name: &str) {
    let labels = json!({"app": "web", "set": name});
    let annotations = json!({"deployment.kubernetes.io/revision": "3546343826724305832"});
    let spec =
        json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}});
    let set = json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": spec});
    cluster.apply(&format!("ReplicaSet/{name}"), &set.to_string());
}

#[test]
fn a_deployment_adopts_a_replica_set_and_rolls_it_over() {
    let mut cluster = Cluster::new();
    start_replica_set(&mut cluster, "early");
    let pod = format!("Pod/{}", cluster.pod("Ready"));
    cluster.apply(
        WEB,
        "spec: {replicas: 2, template: {spec: {containers: [{name: main, image: 'app:broken'}]}}}",
    );
    assert_eq!(cluster.pods(), "1 broken Running, 2 v1 Ready");
    assert_eq!(owner_names(&cluster.get(&pod)), ["early"]);
    let set = cluster.get("ReplicaSet/early");
    assert_eq!(
        (owner_names(&set), set.integer("spec.replicas")),
        (vec!["web"], Some(2))
    );
    let annotations = cluster.get(WEB).string_map("metadata.annotations");
    assert_eq!(annotations["deployment.kubernetes.io/revision"], "3546343826724305833");

    cluster.set_image(WEB, "v2");
    assert_eq!(cluster.pods(), "2 v2 Ready");
    assert_eq!(cluster.get("ReplicaSet/early")["status"]["replicas"], 0);
    cluster.apply(WEB, "spec: {revisionHistoryLimit: 0}");
    assert_eq!(cluster.names("ReplicaSet").len(), 1);
}

#[test]
fn a_deployment_adopts_several_replica_sets_and_later_ones() {
    let mut cluster = Cluster::new();
    start_replica_set(&mut cluster, "first");
    start_replica_set(&mut cluster, "second");
    cluster.set_image(WEB, "v2");
    start_replica_set(&mut cluster, "third");
    assert_eq!(cluster.pods(), "1 v2 Ready");
    assert!(cluster.list("ReplicaSet").iter().all(|set| owner_names(set) == ["web"]));
    cluster.delete(WEB);
    assert_eq!(
        (cluster.names("ReplicaSet").len(), cluster.state().services().count()),
        (0, 0)
    );
}

#[test]
fn an_orphaned_replica_set_keeps_its_uid_and_pods_and_another_deployment_adopts_it() {
    let mut cluster = Cluster::new();
    cluster.scale(WEB, 2);
    let pods = cluster.names("Pod");
    let set = format!("ReplicaSet/{}", cluster.names("ReplicaSet")[0]);
    let uid = cluster.get(&set)["metadata"]["uid"].take();
    delete_with(&mut cluster, WEB, Propagation::Orphan);
    assert_eq!(owner_names(&cluster.get(&set)), [""; 0]);
    assert_eq!(cluster.list("Pod")[0]["metadata"]["ownerReferences"][0]["uid"], uid);

    cluster.apply("Deployment/other", SELECTS_WEB);
    assert_eq!((cluster.names("Pod"), cluster.names("ReplicaSet").len()), (pods, 1));
    assert_eq!(owner_names(&cluster.get(&set)), ["other"]);
    assert_eq!(cluster.get(&set)["metadata"]["uid"], uid);
}

#[test]
fn orphaning_a_stuck_rollout_leaves_each_replica_set_its_pods() {
    let mut cluster = Cluster::new();
    cluster.scale(WEB, 2);
    cluster.set_image(WEB, "broken");
    let pods = cluster.names("Pod");
    delete_with(&mut cluster, WEB, Propagation::Orphan);
    assert_eq!(cluster.names("Pod"), pods);
    let broken = cluster.get(&format!("Pod/{}", cluster.pod("Running")));
    cluster.delete(&format!("ReplicaSet/{}", owner_names(&broken)[0]));
    assert_eq!(cluster.pods(), "2 v1 Ready");
}

#[test]
fn orphaned_pods_are_not_replaced_and_any_replica_set_adopts_them() {
    let mut cluster = Cluster::new();
    cluster.scale("ReplicationController/web", 3);
    delete_with(&mut cluster, "ReplicationController/web", Propagation::Orphan);
    cluster.delete(&format!("Pod/{}", cluster.pod("Ready")));
    let pods = cluster.names("Pod");
    assert_eq!(pods.len(), 2);
    cluster.apply("ReplicaSet/other", SELECTS_WEB);
    assert_eq!(cluster.names("Pod"), pods);
    assert!(cluster.list("Pod").iter().all(|pod| owner_names(pod) == ["other"]));
}

#[test]
fn a_pod_that_is_released_while_its_move_is_decided_stays() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.scale(WEB, 1);
    let name = cluster.pod("Ready");
    let id = replica_named(cluster.state(), "default", &name)
        .expect("the pod exists")
        .id;
    cluster.apply(&format!("Pod/{name}"), "metadata: {labels: {app: debug}}");
    let request = RelocationRequest::new(RelocationCause::Relief, "its node is short of memory");
    cluster.submit(&Transaction::new(cluster.now(), vec![Op::relocate(id, request)]));
    let replica = cluster.state().replica(id).expect("the replica exists");
    assert!(replica.is_endpoint() && replica.relocation().is_none(), "{replica:?}");
    assert_eq!(cluster.pods(), "2 v1 Ready");
}

#[test]
fn a_pod_is_deleted_with_the_last_of_its_owners() {
    for propagation in [Propagation::Background, Propagation::Foreground] {
        let mut cluster = Cluster::new();
        cluster.scale("ReplicationController/web", 2);
        let pod = format!("Pod/{}", cluster.pod("Ready"));
        let patch = cluster.create_owner();
        cluster.apply(&pod, &patch);
        delete_with(&mut cluster, "ReplicationController/web", propagation);
        assert_eq!(cluster.find("ReplicationController/web"), None);
        assert_eq!(cluster.pods(), "1 v1 Ready");
        assert_eq!(owner_names(&cluster.get(&pod)), ["owner"]);
        delete_with(&mut cluster, "ConfigMap/owner", propagation);
        assert_eq!((cluster.pods().as_str(), cluster.find("ConfigMap/owner")), ("", None));
    }
}

#[test]
fn the_pod_of_a_workload_outlives_another_owner() {
    for propagation in [Propagation::Background, Propagation::Foreground, Propagation::Orphan] {
        let mut cluster = Cluster::new();
        cluster.apply("ReplicaSet/web", "{}");
        let pod = format!("Pod/{}", cluster.pod("Ready"));
        let patch = cluster.create_owner();
        cluster.apply(&pod, &patch);
        delete_with(&mut cluster, "ConfigMap/owner", propagation);
        assert_eq!(owner_names(&cluster.get(&pod)), ["web"]);
        assert_eq!(cluster.find("ConfigMap/owner"), None);
    }
}

#[test]
fn the_adopter_of_a_pod_gets_the_budget_of_that_pod() {
    let mut cluster = Cluster::with_nodes(2);
    let budget = "spec: {minAvailable: 1, selector: {matchLabels: {app: web, role: primary}}}";
    cluster.apply("PodDisruptionBudget/primary", budget);
    cluster.apply("Pod/early", "metadata: {labels: {app: web, role: primary}}");
    cluster.scale("ReplicaSet/web", 2);
    let replica = replica_named(cluster.state(), "default", "early").expect("the pod exists");
    let adopter = cluster.state().service(replica.service).expect("it has a service");
    assert_eq!(
        (adopter.name.as_str(), adopter.spec.placement.shared_budgets.len()),
        ("web", 1)
    );
    assert_eq!(cluster.evict("early"), Err(429));
}

#[test]
fn the_replica_sets_of_a_deployment_can_be_labeled_and_deleted() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "{}");
    let old = format!("ReplicaSet/{}", cluster.names("ReplicaSet")[0]);
    cluster.apply(&old, "{metadata: {labels: {checked: 'yes'}}, spec: {replicas: 3}}");
    let set = cluster.get(&old);
    assert_eq!(
        (set.text("metadata.labels.checked"), set.integer("spec.replicas")),
        ("yes", Some(1))
    );
    cluster.set_image(WEB, "v2");
    cluster.delete(&old);
    assert_eq!(cluster.find(&old), None);

    let pod = cluster.pod("Ready");
    let current = format!("ReplicaSet/{}", cluster.names("ReplicaSet")[0]);
    let uid = cluster.get(&current)["metadata"]["uid"].take();
    cluster.delete(&current);
    assert_ne!(cluster.get(&current)["metadata"]["uid"], uid);
    assert_ne!(cluster.pod("Ready"), pod);
}

#[test]
fn a_submitted_controller_revision_takes_the_place_of_a_deleted_one() {
    let mut cluster = Cluster::new();
    cluster.apply("DaemonSet/web", "{}");
    let first = format!("ControllerRevision/{}", cluster.names("ControllerRevision")[0]);
    cluster.apply(&first, "metadata: {labels: {checked: 'yes'}}");
    let shown = cluster.get(&first);
    assert_eq!(shown.text("metadata.labels.checked"), "yes");
    let metadata =
        json!({"name": "second", "namespace": "default", "ownerReferences": shown["metadata"]["ownerReferences"]});
    cluster.create(
        "ControllerRevision/second",
        json!({"metadata": metadata, "revision": 2, "data": shown["data"]}),
    );
    cluster.delete(&first);
    assert_eq!(cluster.names("ControllerRevision"), ["second"]);
    cluster.set_image("DaemonSet/web", "v2");
    cluster.delete("ControllerRevision/second");
    let revisions = cluster.list("ControllerRevision");
    assert_eq!(
        Vec::from_iter(revisions.iter().map(|revision| revision.integer("revision"))),
        [Some(3)]
    );
}

#[test]
fn only_the_additional_conditions_of_a_written_status_remain() {
    for kind in [
        "Deployment",
        "ReplicaSet",
        "ReplicationController",
        "StatefulSet",
        "DaemonSet",
    ] {
        let object = format!("{kind}/web");
        let mut cluster = Cluster::new();
        cluster.apply(&object, "{}");
        let patch = "status: {observedGeneration: 0, conditions: [{type: Checked, status: 'True', reason: Done}]}";
        assert_eq!(cluster.try_patch(&object, "status", patch), Ok(()));
        assert_eq!(cluster.get(&object)["status"]["observedGeneration"], 1, "{kind}");
        cluster.set_image(&object, "v2");
        assert_eq!(condition(&cluster.get(&object), "Checked"), "True Done", "{kind}");
    }
}

#[test]
fn a_daemon_set_replaces_a_pod_that_is_reported_as_failed() {
    let mut cluster = Cluster::new();
    cluster.apply("DaemonSet/web", "{}");
    let pod = cluster.pod("Ready");
    assert_eq!(
        cluster.try_patch(&format!("Pod/{pod}"), "status", "status: {phase: Failed}"),
        Ok(())
    );
    assert_ne!(cluster.pod("Ready"), pod);
}

#[test]
fn the_pod_of_a_workload_stops_with_the_shortest_requested_grace_period() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "{}");
    cluster.delay_stops(true);
    let pod = format!("Pod/{}", cluster.pod("Ready"));
    for (requested, shown) in [(60, 60), (5, 5), (20, 5)] {
        let options = DeleteOptions {
            grace_period_seconds: Some(requested),
            ..DeleteOptions::default()
        };
        assert_eq!(cluster.try_delete(&pod, options), Ok(()));
        assert_eq!(cluster.get(&pod)["metadata"]["deletionGracePeriodSeconds"], shown);
    }
}

#[test]
fn the_orphans_of_any_workload_are_not_replaced_and_their_service_ends_with_them() {
    for object in ["StatefulSet/web", "DaemonSet/web", "Job/web"] {
        let mut cluster = Cluster::with_nodes(2);
        let fields = match object {
            "StatefulSet/web" => "replicas: 2",
            "Job/web" => "parallelism: 2",
            _ => "",
        };
        cluster.apply(object, &format!("spec: {{{fields}}}"));
        delete_with(&mut cluster, object, Propagation::Orphan);
        assert_eq!(cluster.pods(), "2 v1 Ready", "{object}");
        cluster.delete(&format!("Pod/{}", cluster.pod("Ready")));
        cluster.wait(30);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{object}");
        let node = cluster.list("Pod")[0].text("spec.nodeName").to_string();
        cluster.disconnect(&node);
        cluster.remove_node(&node);
        cluster.wait(2);
        assert_eq!(cluster.state().services().count(), 0, "{object}");
    }
}

#[test]
fn an_orphaned_rollout_halts_and_a_new_stateful_set_completes_the_pods() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.scale("StatefulSet/db", 3);
    cluster.delay_stops(true);
    cluster.set_image("StatefulSet/db", "v2");
    delete_with(&mut cluster, "StatefulSet/db", Propagation::Orphan);
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready");
    let node = cluster.get("Pod/db-0").text("spec.nodeName").to_string();
    cluster.drain(&node);
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready");
    cluster.scale("StatefulSet/db", 3);
    assert_eq!(cluster.pods(), "3 v1 Ready");
}

#[test]
fn a_stateful_set_takes_over_no_orphan_that_it_does_not_select() {
    let set = "StatefulSet/db";
    let mut cluster = Cluster::new();
    cluster.apply(set, "{}");
    delete_with(&mut cluster, set, Propagation::Orphan);
    cluster.apply("Pod/db-0", "metadata: {labels: {app: quarantine}}");
    assert_refused(cluster.try_apply(set, "{}"), 403, "the name db-0 is taken");
    assert!(owner_names(&cluster.get("Pod/db-0")).is_empty());
    cluster.apply("Pod/db-0", "metadata: {labels: {app: db}}");
    cluster.apply(set, "{}");
    assert_eq!(owner_names(&cluster.get("Pod/db-0")), ["db"]);
}

#[test]
fn a_daemon_set_of_another_name_adopts_the_orphans_that_it_selects() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("DaemonSet/web", "{}");
    delete_with(&mut cluster, "DaemonSet/web", Propagation::Orphan);
    let selects_web = "spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}}}";
    cluster.apply("DaemonSet/other", selects_web);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert!(cluster.list("Pod").iter().all(|pod| owner_names(pod) == ["other"]));
}

#[test]
fn an_adopted_pod_keeps_its_owners_and_finalizers() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Pod/early",
        "metadata: {labels: {app: web}, finalizers: [example.com/keep]}",
    );
    let patch = cluster.create_owner();
    cluster.apply("Pod/early", &patch);
    cluster.apply("ReplicaSet/web", "{}");
    assert_eq!(cluster.named_pods(), "early v1 Ready");
    let pod = cluster.get("Pod/early");
    assert_eq!(owner_names(&pod), ["web", "owner"]);
    assert_eq!(pod.strings("metadata.finalizers"), ["example.com/keep"]);
}

#[test]
fn a_replica_set_adopts_a_pod_that_is_never_restarted_and_replaces_it_when_it_ends() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Pod/early",
        "{metadata: {labels: {app: web}}, spec: {restartPolicy: Never}}",
    );
    cluster.apply("ReplicaSet/web", "{}");
    assert_eq!(cluster.named_pods(), "early v1 Ready");
    assert_eq!(owner_names(&cluster.get("Pod/early")), ["web"]);
    cluster.exit("early", 0);
    assert_ne!(cluster.pod("Ready"), "early");
}

#[test]
fn a_new_selector_releases_the_pods_that_it_does_not_select() {
    let object = "ReplicationController/web";
    let mut cluster = Cluster::new();
    cluster.scale(object, 10);
    cluster.apply(
        object,
        "spec: {replicas: 1, selector: {app: next}, template: {metadata: {labels: {app: next}}}}",
    );
    assert_eq!(cluster.pods(), "11 v1 Ready");
    cluster.delete(object);
    assert_eq!(cluster.pods(), "10 v1 Ready");
}

#[test]
fn a_job_adopts_the_orphans_of_another_and_counts_their_work() {
    for mode in ["NonIndexed", "Indexed"] {
        let mut cluster = Cluster::new();
        let fields = format!("completions: 2, parallelism: 2, completionMode: {mode}");
        cluster.apply("Job/old", &format!("spec: {{{fields}}}"));
        let pods = cluster.names("Pod");
        delete_with(&mut cluster, "Job/old", Propagation::Orphan);
        let selects =
            "manualSelector: true, selector: {matchLabels: {app: old}}, template: {metadata: {labels: {app: old}}}";
        cluster.apply("Job/new", &format!("spec: {{{fields}, {selects}}}"));
        assert_eq!(cluster.names("Pod"), pods, "{mode}");
        assert!(cluster.list("Pod").iter().all(|pod| owner_names(pod) == ["new"]));
        for pod in &pods {
            cluster.exit(pod, 0);
        }
        assert_eq!(
            condition(&cluster.get("Job/new"), "Complete"),
            "True CompletionsReached"
        );
        assert_eq!((cluster.names("Pod"), cluster.state().services().count()), (pods, 1));
    }
}

#[test]
fn a_replica_set_adopts_the_orphans_of_a_daemon_set_or_job_but_not_those_with_stable_names() {
    for (object, pods) in [("DaemonSet/web", 2), ("Job/web", 2), ("StatefulSet/web", 3)] {
        let mut cluster = Cluster::new();
        cluster.apply(object, "{}");
        let orphan = format!("Pod/{}", cluster.pod("Ready"));
        delete_with(&mut cluster, object, Propagation::Orphan);
        cluster.apply("ReplicaSet/other", SELECTS_WEB);
        assert_eq!(cluster.pods(), format!("{pods} v1 Ready"), "{object}");
        assert_eq!(owner_names(&cluster.get(&orphan)) == ["other"], pods == 2, "{object}");
    }
}

#[test]
fn a_daemon_set_or_stateful_set_adopts_a_submitted_pod_and_replaces_it_with_its_own_template() {
    for object in ["DaemonSet/web", "StatefulSet/web"] {
        let mut cluster = Cluster::new();
        let early = "{metadata: {labels: {app: web}}, spec: {containers: [{name: main, image: 'app:v2'}]}}";
        cluster.apply("Pod/web-0", early);
        cluster.apply(object, "spec: {updateStrategy: {type: OnDelete}}");
        assert_eq!(cluster.named_pods(), "web-0 v2 Ready", "{object}");
        assert_eq!(owner_names(&cluster.get("Pod/web-0")), ["web"]);
        cluster.apply(object, "spec: {updateStrategy: {type: RollingUpdate}}");
        assert_eq!(cluster.pods(), "1 v1 Ready", "{object}");
    }
}

#[test]
fn a_deployment_adopts_only_a_pod_with_the_hash_of_one_of_its_replica_sets() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "{}");
    let labels = cluster.list("Pod")[0]["metadata"]["labels"].take();
    cluster.apply("Pod/plain", "metadata: {labels: {app: web}}");
    cluster.apply("Pod/copy", &json!({"metadata": {"labels": labels}}).to_string());
    assert_eq!(owner_names(&cluster.get("Pod/plain")), [""; 0]);
    assert_eq!(
        (cluster.find("Pod/copy"), cluster.pods().as_str()),
        (None, "2 v1 Ready")
    );
}
