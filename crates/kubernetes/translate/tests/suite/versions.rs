//! The features of Kubernetes 1.35 and 1.36, also in a cluster of the previous release. The expectations follow the published API.

use gantry_kube_objects::Json;
use gantry_model::version::ClusterVersion;
use gantry_state::Object;

use crate::cluster::{Cluster, assert_refused};

const RULES: &str =
    "restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]";

#[test]
fn restart_rules_and_variables_from_files_wait_for_cluster_version_16() {
    let variable = "env: [{name: A, valueFrom: {fileKeyRef: {volumeName: e, path: a, key: A}}}]";
    for fields in [RULES, variable] {
        let pod = format!("{{containers: [{{name: main, {fields}}}], volumes: [{{name: e, emptyDir: {{}}}}]}}");
        let yaml = format!("spec: {{template: {{spec: {pod}}}}}");
        let mut cluster = Cluster::new();
        cluster.apply("Deployment/new", &yaml);
        cluster.apply("Deployment/old", "{}");
        let mut record = cluster.state().cluster().expect("it has one").clone();
        record.config.version = ClusterVersion::OLDEST;
        cluster.store([Object::from(record)]);
        for object in ["Deployment/old", "Deployment/other"] {
            assert_refused(cluster.try_apply(object, &yaml), 422, "require cluster version 16");
        }
    }
}

#[test]
fn a_pod_whose_containers_do_not_restart_ends_whatever_its_own_policy() {
    for policy in ["Always", "OnFailure", "Never"] {
        let mut cluster = Cluster::new();
        cluster.apply(
            "Pod/once",
            &format!("spec: {{restartPolicy: {policy}, containers: [{{name: main, {RULES}}}]}}"),
        );
        cluster.exit("once", 1);
        cluster.wait(600);
        assert_eq!(cluster.get("Pod/once").text("status.phase"), "Failed", "{policy}");
    }
}
