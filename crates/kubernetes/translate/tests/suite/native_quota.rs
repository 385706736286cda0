//! Quotas that one API sets, and the other reads or is bound by.

use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_kube_translate::native_quota;
use gantry_leader::builds;
use gantry_model::resource::{Isolation, Kind, NamespaceSpec, Quota, Resource, ResourceKey, Spec};
use gantry_model::{ByteSize, ErrorCode, MilliCpu, Name};
use gantry_state::{Key, Object};
use serde_json::json;

use crate::cluster::{Cluster, assert_refused, condition};

const QUOTA: &str = "ResourceQuota/gantry";

fn namespace() -> Name {
    Name::new("default").expect("a valid name")
}

fn replicas(count: u64) -> Quota {
    Quota {
        replicas: Some(count),
        ..Quota::default()
    }
}

fn settings_version(cluster: &Cluster) -> u64 {
    cluster
        .state()
        .modified(&Key::Resource(ResourceKey::new(Kind::Namespace, "", "default")))
}

#[test]
fn the_workloads_of_both_apis_share_a_native_quota() {
    let mut cluster = Cluster::new();
    cluster.set_native_quota(replicas(3)).unwrap();
    cluster.apply_natively("db", None).unwrap();
    cluster.scale("Deployment/web", 3);
    assert_eq!(cluster.get(QUOTA)["status"]["used"], json!({"pods": "3"}));
    assert_eq!(
        condition(&cluster.get("Deployment/web"), "ReplicaFailure"),
        "True FailedCreate"
    );
    let web = cluster
        .state()
        .service_named(&namespace(), &Name::new("web").unwrap())
        .unwrap()
        .id;
    let diagnosis = gantry_reconcile::explain(cluster.state(), gantry_reconcile::Target::Service(web)).unwrap();
    assert!(diagnosis.reasons.concat().contains("exceeded quota"), "{diagnosis:?}");
    assert_refused(cluster.try_apply("Pod/a", "{}"), 403, "exceeded quota: gantry");
    assert_eq!(cluster.scale_natively("db", 2).unwrap_err().code, ErrorCode::Exhausted);
    cluster.set_native_quota(Quota::default()).unwrap();
    assert_eq!(cluster.find(QUOTA), None);
    assert_eq!(condition(&cluster.get("Deployment/web"), "ReplicaFailure"), "");
}

#[test]
fn each_api_reads_what_the_other_wrote_and_keeps_the_rest() {
    let mut cluster = Cluster::new();
    cluster.apply(QUOTA, "spec: {hard: {pods: 2, secrets: 9}}");
    cluster.apply("ResourceQuota/team", "spec: {hard: {pods: 7}}");
    assert_eq!(native_quota::read(cluster.state(), &namespace()), replicas(2));
    let others = native_quota::other_limits(cluster.state(), &namespace());
    let others = others
        .iter()
        .map(|limit| format!("{} {}={}", limit.quota, limit.key, limit.hard));
    assert_eq!(Vec::from_iter(others), ["gantry secrets=9", "team pods=7"]);

    let sized = Quota {
        cpu: Some(MilliCpu(1500)),
        memory: Some(ByteSize::mib(1024)),
        ..Quota::default()
    };
    cluster.set_native_quota(sized).unwrap();
    let hard = json!({"limits.cpu": "1500m", "limits.memory": "1Gi", "secrets": "9"});
    assert_eq!(cluster.get(QUOTA)["spec"]["hard"], hard);
    assert_eq!(native_quota::read(cluster.state(), &namespace()), sized);
}

#[test]
fn a_change_through_kubernetes_gives_the_settings_a_new_version() {
    let mut cluster = Cluster::new();
    assert_refused(
        cluster.try_apply(QUOTA, "spec: {scopes: [BestEffort]}"),
        403,
        "cannot have scopes",
    );
    cluster.apply(QUOTA, "spec: {hard: {pods: 2}}");
    let created = settings_version(&cluster);
    cluster.apply(QUOTA, "spec: {hard: {pods: 1}}");
    let updated = settings_version(&cluster);
    cluster.delete(QUOTA);
    assert!(0 < created && created < updated && updated < settings_version(&cluster));
}

#[test]
fn the_limit_on_services_binds_workloads_and_separately_their_frontends() {
    let mut cluster = Cluster::new();
    cluster
        .set_native_quota(Quota {
            services: Some(1),
            ..Quota::default()
        })
        .unwrap();
    assert_eq!(native_quota::other_limits(cluster.state(), &namespace()), []);
    cluster.apply_natively("db", None).unwrap();
    assert_refused(
        cluster.try_apply("Deployment/web", "{}"),
        403,
        "count/services.gantry=1",
    );
    let service = "spec: {selector: {app: web}, ports: [{port: 80}]}";
    cluster.apply("Service/a", service);
    assert_refused(cluster.try_apply("Service/b", service), 403, "count/frontends.gantry=1");
}

#[test]
fn no_role_in_the_namespace_can_lift_its_quota_through_either_api() {
    let mut cluster = Cluster::new();
    cluster.set_native_quota(replicas(1)).unwrap();
    cluster.apply(
        "Role/all",
        "rules: [{apiGroups: ['*'], resources: ['*'], verbs: ['*']}]",
    );
    cluster.apply(
        "RoleBinding/all",
        "{roleRef: {kind: Role, name: all}, subjects: [{kind: User, name: editor}]}",
    );
    cluster.principal = Principal {
        name: "editor".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let why = "cannot update namespaces";
    assert_refused(cluster.try_apply(QUOTA, "spec: {hard: {pods: 2}}"), 403, why);
    assert_refused(cluster.try_delete(QUOTA, Default::default()), 403, why);
    for quota in [replicas(2), Quota::default()] {
        assert_eq!(cluster.set_native_quota(quota).unwrap_err().code, ErrorCode::Denied);
    }
}

#[test]
fn an_isolated_build_gets_what_the_strictest_quota_without_scopes_leaves() {
    let mut cluster = Cluster::new();
    cluster.apply(QUOTA, "spec: {hard: {limits.cpu: 3}}");
    cluster.apply("ResourceQuota/team", "spec: {hard: {limits.cpu: 2}}");
    cluster.apply(
        "ResourceQuota/jobs",
        "spec: {hard: {limits.cpu: 1}, scopes: [Terminating]}",
    );
    cluster.apply_natively("db", Some(MilliCpu(500))).unwrap();
    let isolation = Isolation {
        nodes: vec!["node.id exists".parse().unwrap()],
        ..Isolation::default()
    };
    let settings = NamespaceSpec {
        isolation: Some(isolation),
        ..NamespaceSpec::default()
    };
    cluster.store([Object::from(Resource::new(
        None,
        namespace(),
        Spec::Namespace(settings),
    ))]);
    let node = cluster.state().nodes().next().unwrap();
    let limits = builds::admit(cluster.state(), &namespace(), node).unwrap();
    assert_eq!((limits.cpu, limits.memory), (Some(MilliCpu(1500)), None));
}

#[test]
fn stopping_replicas_over_the_quota_also_hold_back_a_deployment() {
    let mut cluster = Cluster::new();
    cluster.apply_natively("old", None).unwrap();
    cluster.scale_natively("old", 3).unwrap();
    cluster.set_native_quota(replicas(2)).unwrap();
    cluster.delay_stops(true);
    cluster.scale_natively("old", 0).unwrap();
    cluster.scale("Deployment/web", 1);
    assert_eq!(cluster.get(QUOTA)["status"]["used"], json!({"pods": "0"}));
    cluster.delay_stops(false);
    cluster.wait(60);
    assert_eq!(cluster.get(QUOTA)["status"]["used"], json!({"pods": "1"}));
}

#[test]
fn only_the_native_quota_counts_the_projected_volumes_of_a_pod() {
    let mut cluster = Cluster::new();
    for quota in [QUOTA, "ResourceQuota/team"] {
        cluster.apply(quota, "spec: {hard: {limits.memory: 129Mi}}");
    }
    let pod = "
spec:
  containers:
    - name: main
      resources: {limits: {memory: 64Mi}}
      volumeMounts: [{name: settings, mountPath: /settings}]
  volumes: [{name: settings, configMap: {name: settings, optional: true}}]";
    cluster.apply("Pod/a", pod);
    assert_eq!(cluster.get(QUOTA)["status"]["used"]["limits.memory"], "65Mi");
    assert_eq!(
        cluster.get("ResourceQuota/team")["status"]["used"]["limits.memory"],
        "64Mi"
    );
    assert_refused(cluster.try_apply("Pod/b", pod), 403, "exceeded quota: gantry");
}
