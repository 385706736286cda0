//! ResourceQuotas and LimitRanges. Both differ in that they refuse a workload, not its pods.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_kube_objects::Json;
use gantry_model::ErrorCode;
use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

const QUOTA: &str = "ResourceQuota/team";
const RANGE: &str = "LimitRange/defaults";
const WEB: &str = "Deployment/web";

fn limited(object: &str, yaml: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(object, yaml);
    cluster
}

fn pod_with(resources: &str) -> String {
    format!("spec: {{containers: [{{name: main, resources: {{{resources}}}}}]}}")
}

fn used(cluster: &Cluster) -> Value {
    cluster.get(QUOTA)["status"]["used"].take()
}

#[test]
fn a_pod_is_counted_until_it_is_deleted_and_one_that_does_not_fit_is_refused() {
    let mut cluster = limited(
        QUOTA,
        "spec: {hard: {pods: 2, cpu: 1, requests.memory: 1Gi, limits.cpu: 3}}",
    );
    let unused = json!({"pods": "0", "cpu": "0", "requests.memory": "0", "limits.cpu": "0"});
    assert_eq!(used(&cluster), unused);
    cluster.apply(
        "Pod/a",
        &pod_with("requests: {cpu: 600m, memory: 256Mi}, limits: {cpu: 2}"),
    );
    assert_eq!(
        used(&cluster),
        json!({"pods": "1", "cpu": "600m", "requests.memory": "256Mi", "limits.cpu": "2"})
    );
    for (resources, why) in [
        (
            "requests: {cpu: 500m, memory: 1Mi}, limits: {cpu: 1}",
            "exceeded quota for CPU requests",
        ),
        (
            "requests: {cpu: 100m, memory: 1Gi}, limits: {cpu: 1}",
            "exceeded quota for memory requests",
        ),
        (
            "requests: {cpu: 100m, memory: 1Mi}, limits: {cpu: 2}",
            "exceeded quota for CPU:",
        ),
        ("requests: {cpu: 100m}, limits: {cpu: 1}", "must set memory requests"),
        ("requests: {cpu: 100m, memory: 1Mi}", "must set a CPU limit"),
    ] {
        assert_refused(cluster.try_apply("Pod/b", &pod_with(resources)), 403, why);
    }
    cluster.delete("Pod/a");
    assert_eq!(used(&cluster), unused);
}

#[test]
fn a_quota_on_requests_needs_no_limits_and_also_holds_for_the_native_api() {
    let mut cluster = limited(QUOTA, "spec: {hard: {requests.cpu: 1}}");
    cluster.apply(
        WEB,
        &format!("spec: {{template: {{{}}}}}", pod_with("requests: {cpu: 500m}")),
    );
    assert_eq!(cluster.scale_natively("web", 2), Ok(()));
    assert_eq!(
        cluster.scale_natively("web", 3).map_err(|error| error.code),
        Err(ErrorCode::Exhausted)
    );
    cluster.delete(QUOTA);
    assert_eq!(cluster.scale_natively("web", 3), Ok(()));
}

#[test]
fn runs_of_a_cron_job_cannot_add_up_beyond_a_quota_on_requests() {
    let mut cluster = limited(QUOTA, "spec: {hard: {requests.cpu: 1}}");
    let pod = pod_with("requests: {cpu: 1}");
    cluster.apply(
        "CronJob/report",
        &format!("spec: {{schedule: '* * * * *', jobTemplate: {{spec: {{template: {{{pod}}}}}}}}}"),
    );
    cluster.wait(100);
    assert_eq!(cluster.pods(), "1 v1 Ready");
}

#[test]
fn usage_is_the_greater_of_an_init_container_with_earlier_sidecars_and_all_that_keep_running() {
    for (init, total) in [("1", "1100m"), ("50m", "700m")] {
        let mut cluster = limited(QUOTA, "spec: {hard: {requests.cpu: 2}}");
        let yaml = format!(
            "
spec:
  containers: [{{name: main, resources: {{requests: {{cpu: 400m}}}}}}]
  initContainers:
    - {{name: early, image: 'app:v1', restartPolicy: Always, resources: {{requests: {{cpu: 100m}}}}}}
    - {{name: init, image: 'app:v1', resources: {{requests: {{cpu: {init}}}}}}}
    - {{name: late, image: 'app:v1', restartPolicy: Always, resources: {{requests: {{cpu: 200m}}}}}}"
        );
        cluster.apply("Pod/a", &yaml);
        assert_eq!(used(&cluster)["requests.cpu"], total);
    }
}

#[test]
fn a_finished_job_does_not_count() {
    let mut cluster = limited(QUOTA, "spec: {hard: {pods: 1}}");
    cluster.apply("Job/first", "{}");
    assert_refused(cluster.try_apply("Job/second", "{}"), 403, "exceeded quota");
    cluster.exit(&cluster.pod("Ready"), 0);
    cluster.apply("Job/second", "{}");
    assert_eq!(used(&cluster)["pods"], "1");
}

#[test]
fn a_quota_that_is_deleted_with_its_owner_is_lifted() {
    let mut cluster = limited(QUOTA, "spec: {hard: {pods: 1, services: 1}}");
    cluster.assert_warned("spec.hard[services] is stored, but Gantry does not enforce it");
    let owned = cluster.create_owner();
    cluster.apply(QUOTA, &owned);
    assert_refused(cluster.try_apply(WEB, "spec: {replicas: 2}"), 403, "exceeded quota");
    cluster.delete("ConfigMap/owner");
    cluster.scale(WEB, 2);
    assert_eq!(cluster.find(QUOTA), None);
}

#[test]
fn every_quota_and_limit_range_needs_the_permission_to_update_the_namespace() {
    let mut cluster = limited(QUOTA, "spec: {hard: {pods: 1}}");
    let owned = cluster.create_owner();
    let limits = ["ResourceQuota/requests", RANGE];
    cluster.apply(limits[0], "spec: {hard: {requests.cpu: 1}}");
    cluster.apply(RANGE, "spec: {limits: [{type: Container, max: {cpu: 500m}}]}");
    cluster.apply(
        "Role/quotas",
        "rules: [{apiGroups: ['*'], resources: ['*'], verbs: ['*']}]",
    );
    cluster.apply(
        "RoleBinding/quotas",
        "{roleRef: {kind: Role, name: quotas}, subjects: [{kind: User, name: editor}]}",
    );
    cluster.principal = Principal {
        name: "editor".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    assert_refused(cluster.try_apply(QUOTA, &owned), 403, "namespace");
    assert_refused(cluster.try_apply(QUOTA, "spec: {hard: {pods: 2}}"), 403, "namespace");
    for object in limits {
        assert_refused(cluster.try_apply(object, &owned), 403, "cannot update namespaces");
        let deleted = cluster.try_delete(object, Default::default());
        assert_refused(deleted, 403, "cannot update namespaces");
    }
    cluster.principal = Principal::admin("test");
    for object in limits {
        cluster.delete(object);
        assert_eq!(cluster.find(object), None);
    }
}

#[test]
fn a_lone_maximum_becomes_the_default_limit_and_request_of_every_container() {
    let mut cluster = limited(RANGE, "spec: {limits: [{type: Container, max: {cpu: 500m}}]}");
    cluster.apply(
        WEB,
        "spec: {template: {spec: {initContainers: [{name: init, image: 'app:v1'}]}}}",
    );
    let expected = json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "500m"}});
    for list in ["spec.containers", "spec.initContainers"] {
        assert_eq!(cluster.list("Pod")[0].items(list)[0]["resources"], expected);
        assert_eq!(
            cluster.get(WEB)["spec"]["template"].items(list)[0]["resources"],
            json!({})
        );
    }
}

#[test]
fn a_range_provides_defaults_and_refuses_what_is_out_of_its_bounds() {
    let range = "spec: {limits: [{type: Container, min: {cpu: 50m}, max: {cpu: 1}, default: {cpu: 500m}, defaultRequest: {cpu: 100m}}]}";
    let mut cluster = limited(RANGE, range);
    for (pod, resources, limit, request) in [
        ("Pod/none", "", "500m", "100m"),
        ("Pod/limit", "limits: {cpu: 300m}", "300m", "300m"),
        ("Pod/request", "requests: {cpu: 200m}", "500m", "200m"),
    ] {
        cluster.apply(pod, &pod_with(resources));
        let expected = json!({"limits": {"cpu": limit}, "requests": {"cpu": request}});
        assert_eq!(cluster.get(pod).items("spec.containers")[0]["resources"], expected);
    }
    let small = pod_with("requests: {cpu: 10m}");
    let large = pod_with("limits: {cpu: 2}");
    assert_refused(
        cluster.try_apply("Pod/small", &small),
        403,
        "minimum cpu usage per Container is 50m",
    );
    assert_refused(
        cluster.try_apply("Pod/large", &large),
        403,
        "maximum cpu usage per Container is 1",
    );
    cluster.apply(RANGE, &range.replace("50m", "10m"));
    cluster.apply("Pod/small", &small);
    cluster.delete(RANGE);
    cluster.apply("Pod/large", &large);
}

#[test]
fn a_changed_quota_applies_to_the_next_write() {
    let mut cluster = limited(QUOTA, "spec: {hard: {cpu: 1, memory: 1Gi}}");
    let large = pod_with("requests: {cpu: 2, memory: 2Gi}");
    assert_refused(cluster.try_apply("Pod/a", &large), 403, "exceeded quota");
    cluster.apply(QUOTA, "spec: {hard: {cpu: 2, memory: 2Gi}}");
    cluster.apply("Pod/a", &large);
    assert_eq!(
        cluster.get(QUOTA)["status"]["hard"],
        json!({"cpu": "2", "memory": "2Gi"})
    );
    cluster.delete(QUOTA);
    assert_eq!(cluster.find(QUOTA), None);
}
