//! Aggregated ClusterRoles, and rules for paths.

use gantry_auth::{Attributes, Authorizer, GROUP_AUTHENTICATED, Principal, Scope};
use gantry_kube_objects::Json;
use gantry_model::resource::{Kind, ResourceKey, Spec};

use crate::cluster::{Cluster, assert_refused};

const BINDING: &str = "{roleRef: {kind: ClusterRole, name: monitoring}, subjects: [{kind: User, name: alice}]}";

fn alice() -> Principal {
    Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    }
}

fn aggregating(label: &str) -> String {
    format!("aggregationRule: {{clusterRoleSelectors: [{{matchLabels: {{part-of: {label}}}}}]}}")
}

#[test]
fn an_aggregated_role_has_the_rules_of_the_selected_roles_while_they_match() {
    let may_list_pods = |cluster: &Cluster| {
        let list = Attributes {
            api_group: String::new(),
            ..Attributes::new("list", "pods", Scope::Cluster)
        };
        Authorizer::new(cluster.state().rbac()).allows(&alice(), &list)
    };
    let mut cluster = Cluster::new();
    cluster.apply("ClusterRole/monitoring", &aggregating("monitoring"));
    cluster.apply("ClusterRoleBinding/alice", BINDING);
    cluster.apply("ClusterRole/inner", &aggregating("inner"));
    cluster.apply("ClusterRole/inner", "metadata: {labels: {part-of: monitoring}}");
    cluster.apply("ClusterRole/monitoring", "metadata: {labels: {part-of: inner}}");
    cluster.apply(
        "ClusterRole/pods",
        "rules: [{apiGroups: [''], resources: [pods], verbs: [list]}]",
    );
    assert!(!may_list_pods(&cluster));
    cluster.apply("ClusterRole/pods", "metadata: {labels: {part-of: inner}}");
    assert!(may_list_pods(&cluster));
    assert_eq!(
        cluster.get("ClusterRole/monitoring")["rules"],
        cluster.get("ClusterRole/pods")["rules"]
    );
    cluster.delete("ClusterRole/pods");
    assert!(!may_list_pods(&cluster));
    assert!(!cluster.get("ClusterRole/monitoring").has("rules"));

    cluster.principal = alice();
    assert_refused(
        cluster.try_apply("ClusterRole/own", &aggregating("any")),
        403,
        "escalate",
    );
}

#[test]
fn a_path_is_granted_only_cluster_wide_and_only_by_a_user_who_has_it() {
    let allows =
        |cluster: &Cluster, path: &str| Authorizer::new(cluster.state().rbac()).allows_path(&alice(), "get", path);
    let rules = |path: &str| format!("rules: [{{nonResourceURLs: ['{path}'], verbs: [get]}}]");
    let mut cluster = Cluster::new();
    cluster.apply("ClusterRole/monitoring", &rules("/metrics*"));
    cluster.apply("RoleBinding/alice", BINDING);
    assert!(allows(&cluster, "/version") && !allows(&cluster, "/metrics"));
    cluster.apply("ClusterRoleBinding/alice", BINDING);
    assert!(allows(&cluster, "/metrics/slis") && !allows(&cluster, "/logs"));

    cluster.principal = alice();
    cluster.apply("ClusterRole/own", &rules("/metrics"));
    assert_refused(
        cluster.try_apply("ClusterRole/own", &rules("*")),
        403,
        "cannot get path *",
    );
}

#[test]
fn a_role_can_have_any_name_and_an_empty_resource_name_grants_no_named_object() {
    let mut cluster = Cluster::new();
    let names = ["Domain Admins", "a:b", "a__b"];
    let rules = "rules: [{apiGroups: [''], resources: [secrets, pods/exec], verbs: [get, list], resourceNames: ['']}]";
    for name in names {
        cluster.apply(&format!("Role/{name}"), rules);
    }
    assert_eq!(cluster.names("Role"), names);
    assert_eq!(cluster.get("Role/a__b")["rules"][0].strings("resourceNames"), [""]);
    let key = ResourceKey::new(Kind::Role, "default", "a__b");
    let stored = &cluster.state().resource(&key).expect("it stores the role a:b").spec;
    let Spec::Role(role) = stored else { panic!("{stored:?}") };
    let granted = role
        .rules
        .iter()
        .map(|rule| format!("{:?} {:?}", rule.verbs, rule.resources));
    assert_eq!(Vec::from_iter(granted), [r#"["list"] ["secrets"]"#]);
}
