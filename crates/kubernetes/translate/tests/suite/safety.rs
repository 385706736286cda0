//! What a user without host access cannot do, and inputs that must not affect other users.

use gantry_auth::Principal;

use crate::cluster::{Cluster, assert_refused};

const HOST_PID: &str = "spec: {template: {spec: {hostPID: true}}}";

fn editor() -> Principal {
    Principal {
        name: "editor".to_string(),
        groups: Vec::new(),
    }
}

#[test]
fn pod_security_applies_to_the_template_of_a_paused_deployment() {
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/agent", HOST_PID);
    cluster.apply("Deployment/agent", "spec: {paused: true}");
    cluster.apply("Deployment/web", "{}");
    cluster.apply("Deployment/web", "spec: {paused: true}");
    cluster.principal = editor();
    let harmless = "spec: {template: {spec: {hostPID: false}}}";
    assert_refused(cluster.try_apply("Deployment/agent", harmless), 403, "is protected");
    assert_refused(cluster.try_apply("Deployment/web", HOST_PID), 403, "Pod Security");
    let new = "spec: {paused: true, template: {spec: {hostPID: true}}}";
    assert_refused(cluster.try_apply("Deployment/new", new), 403, "Pod Security");
    cluster.set_image("Deployment/web", "v2");
    assert_eq!(cluster.pods(), "2 v1 Ready");
}
