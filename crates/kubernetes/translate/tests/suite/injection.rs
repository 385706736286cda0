//! The changes of mutating webhooks to the pods of workloads.

use gantry_auth::Principal;
use gantry_env::Seeded;
use gantry_kube_objects::{Json, KubeKind, ResourceType, defaults};
use gantry_kube_translate::Write;
use gantry_kube_translate::admission_review::{Effects, amend};
use gantry_leader::admission::rollback;
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

const WEB: &str = "Deployment/web";

/// Adds a label, and a sidecar that has the mounts of the first container and the kind of the pod's owner as its argument.
fn inject(pod: &mut Value) {
    let mut containers = pod.items("spec.containers").to_vec();
    let mounts = containers[0]["volumeMounts"].clone();
    let paths = Vec::from_iter(mounts.items("").iter().map(|mount| mount.text("mountPath")));
    assert!(paths.iter().any(|path| path.ends_with("serviceaccount")), "{pod}");
    let owner = &pod.items("metadata.ownerReferences")[0];
    assert_eq!(pod.text("metadata.generateName"), format!("{}-", owner.text("name")));
    containers.push(json!({"name": "proxy", "image": "app:v2", "args": [owner["kind"]], "volumeMounts": mounts}));
    pod.set("spec.containers", containers);
    pod.set("metadata.labels.mesh", "yes");
    defaults::apply(ResourceType::named(KubeKind::Pod), pod);
}

/// Lists the argument of the sidecar of each pod, which is empty without one.
fn sidecars(cluster: &Cluster) -> Vec<String> {
    let argument = |pod: &Value| pod["spec"]["containers"][1].strings("args").concat();
    cluster.list("Pod").iter().map(argument).collect()
}

#[test]
fn pods_get_a_sidecar_and_their_template_does_not() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "{}");
    let submitted = cluster.get(WEB)["spec"]["template"].take();
    cluster.mutator = Some(inject);
    cluster.scale(WEB, 2);
    assert_eq!(
        sidecars(&cluster),
        ["", ""],
        "a template with pods is not mutated again"
    );

    cluster.apply(WEB, "spec: {template: {metadata: {annotations: {restartedAt: now}}}}");
    assert_eq!(sidecars(&cluster), ["ReplicaSet", "ReplicaSet"]);
    assert_eq!(cluster.list("Pod")[0].text("metadata.labels.mesh"), "yes");
    let template = cluster.get(WEB)["spec"]["template"].take();
    assert_eq!(template["spec"], submitted["spec"]);
    assert_eq!(template["metadata"]["labels"], submitted["metadata"]["labels"]);
    let mut services = cluster.state().services_from("default", "web");
    assert_eq!(services.next().expect("a service").spec.template.containers.len(), 2);
    drop(services);

    let before = cluster.names("Pod");
    cluster.mutator = None;
    cluster.scale(WEB, 3);
    assert_eq!(sidecars(&cluster), ["ReplicaSet"; 3]);
    assert!(before.iter().all(|name| cluster.names("Pod").contains(name)));
}

#[test]
fn the_pods_of_a_stateful_set_keep_their_claims() {
    let mut cluster = Cluster::new();
    cluster.mutator = Some(inject);
    cluster.apply(
        "StatefulSet/db",
        "spec: {template: {spec: {containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}}, replicas: 2,
          volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]}",
    );
    assert_eq!(sidecars(&cluster), ["StatefulSet"; 2]);
    let pod = cluster.get("Pod/db-1");
    let volumes = pod.items("spec.volumes").iter();
    let mut claims = volumes.map(|volume| volume.text("persistentVolumeClaim.claimName"));
    assert!(claims.any(|claim| claim == "data-db-1"), "{pod}");
}

#[test]
fn the_runs_of_a_cron_job_have_the_sidecar_without_the_webhook() {
    let mut cluster = Cluster::new();
    cluster.mutator = Some(inject);
    cluster.apply("CronJob/report", "spec: {schedule: '* * * * *'}");
    cluster.mutator = None;
    cluster.wait(45);
    assert_eq!(sidecars(&cluster), ["Job"]);
    assert_eq!(cluster.list("Job")[0].items("spec.template.spec.containers").len(), 1);
}

#[test]
fn a_change_that_takes_pods_from_their_workload_is_refused() {
    let mut cluster = Cluster::new();
    cluster.mutator = Some(|pod| pod.set("metadata.labels.app", "other"));
    assert_refused(cluster.try_apply(WEB, "{}"), 403, "the label app has changed");
}

#[test]
fn a_native_rollback_is_refused_if_its_revision_lacks_the_sidecar() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, "{}");
    cluster.mutator = Some(inject);
    for time in ["first", "second"] {
        cluster.apply(
            WEB,
            &format!("spec: {{template: {{metadata: {{annotations: {{at: {time}}}}}}}}}"),
        );
    }
    let state = cluster.state();
    let env = &Seeded::new(2, cluster.now());
    let service = state.services_from("default", "web").next().expect("a service");
    let principal = Principal::task("test");
    for (revision, is_accepted) in [(1, false), (2, true)] {
        let decision = rollback(state, env, service, revision).expect("the revision is kept");
        let request = Effects::of(state, &decision.transaction)
            .expect("it applies")
            .pods(true)
            .remove(0);
        assert!(!request.is_mutated);
        let mut patched = request.new.clone();
        let containers = [patched.items("spec.containers"), &[json!({"name": "proxy"})]].concat();
        patched.set("spec.containers", containers);
        let amended = amend(&mut Write::new(state, env, &principal, &[]), &request, patched);
        assert_eq!(amended.is_ok(), is_accepted, "{amended:?}");
    }
}
