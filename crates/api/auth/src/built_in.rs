//! The built-in cluster roles. They are compiled in, so an upgrade can extend them to new resources.
//!
//! **Invariant:** in the API groups of Kubernetes, each grants what the role of its name does in Kubernetes 1.34 with metrics-server.
//! The Gateway API has no such roles: `edit` writes its routes, and only `admin` its Gateways and ReferenceGrants.
//! `edit` also writes the resources of Traefik that the built-in ingress reads.

use std::sync::LazyLock;

use gantry_model::resource::{Kind, RoleSpec, Rule, WILDCARD};

use crate::resource::{
    AUDIT, BUILDS, CLUSTER, CONFIGS, EVENTS, IMAGES, IMAGES_CONTENT, METRICS, NETWORKS, NODES, REPLICAS, REPLICAS_EXEC,
    REPLICAS_LOG, REPLICAS_PORT_FORWARD, SECRETS, SERVICES, SERVICES_LABELS, SERVICES_SCALE, VOLUMES_SNAPSHOTS,
};
use crate::verb::{CREATE, DELETE, DELETE_COLLECTION, GET, IMPERSONATE, LIST, PATCH, UPDATE, WATCH};

/// What `view` reads through the Kubernetes API: API groups with their resources.
const KUBERNETES_READ: &[(&str, &str)] = &[
    (
        "",
        "bindings configmaps endpoints events limitranges namespaces namespaces/status persistentvolumeclaims \
         persistentvolumeclaims/status pods pods/log pods/status replicationcontrollers replicationcontrollers/scale \
         replicationcontrollers/status resourcequotas resourcequotas/status serviceaccounts services services/status",
    ),
    (
        "apps",
        "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status replicasets \
         replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status",
    ),
    (
        "autoscaling",
        "horizontalpodautoscalers horizontalpodautoscalers/status",
    ),
    ("batch", "cronjobs cronjobs/status jobs jobs/status"),
    ("discovery.k8s.io", "endpointslices"),
    (
        "extensions",
        "daemonsets daemonsets/status deployments deployments/scale deployments/status ingresses ingresses/status \
         networkpolicies replicasets replicasets/scale replicasets/status replicationcontrollers/scale",
    ),
    (
        "gateway.networking.k8s.io",
        "backendtlspolicies gatewayclasses gateways grpcroutes httproutes listenersets referencegrants tcproutes tlsroutes \
         udproutes",
    ),
    ("metrics.k8s.io", "nodes pods"),
    ("networking.k8s.io", "ingresses ingresses/status networkpolicies"),
    ("policy", "poddisruptionbudgets poddisruptionbudgets/status"),
    (
        "resource.k8s.io",
        "resourceclaims resourceclaims/status resourceclaimtemplates",
    ),
    ("traefik.io", "middlewares serverstransports"),
];

/// What `edit` also reads.
const KUBERNETES_READ_PRIVATE: &[(&str, &str)] = &[
    (
        "",
        "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy",
    ),
    ("coordination.k8s.io", "leases"),
];

/// What `edit` writes.
const KUBERNETES_WRITE: &[(&str, &str)] = &[
    (
        "",
        "configmaps events persistentvolumeclaims pods pods/attach pods/exec pods/portforward pods/proxy replicationcontrollers \
         replicationcontrollers/scale secrets serviceaccounts services services/proxy",
    ),
    (
        "apps",
        "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale statefulsets \
         statefulsets/scale",
    ),
    ("autoscaling", "horizontalpodautoscalers"),
    ("batch", "cronjobs jobs"),
    ("coordination.k8s.io", "leases"),
    (
        "extensions",
        "daemonsets deployments deployments/rollback deployments/scale ingresses networkpolicies replicasets \
         replicasets/scale replicationcontrollers/scale",
    ),
    (
        "gateway.networking.k8s.io",
        "backendtlspolicies grpcroutes httproutes listenersets tcproutes tlsroutes udproutes",
    ),
    ("networking.k8s.io", "ingresses networkpolicies"),
    ("policy", "poddisruptionbudgets"),
    ("resource.k8s.io", "resourceclaims resourceclaimtemplates"),
    ("traefik.io", "middlewares serverstransports"),
];

static VIEW: LazyLock<RoleSpec> = LazyLock::new(|| {
    let namespaced = [
        SERVICES,
        REPLICAS,
        REPLICAS_LOG,
        CONFIGS,
        EVENTS,
        METRICS,
        Kind::Namespace.plural(),
        Kind::Volume.plural(),
        Kind::Frontend.plural(),
        Kind::Route.plural(),
        Kind::Gateway.plural(),
    ];
    let mut rules = vec![
        Rule::new(&[GET, LIST, WATCH], &namespaced),
        Rule::new(&[GET, LIST, WATCH], &[NODES, IMAGES, NETWORKS, CLUSTER]),
    ];
    rules.extend(in_groups(&[GET, LIST, WATCH], KUBERNETES_READ));
    RoleSpec::from(rules)
});

static EDIT: LazyLock<RoleSpec> = LazyLock::new(|| {
    let mut rules = VIEW.rules.clone();
    rules.extend([
        Rule::new(&[CREATE, UPDATE, DELETE], &[SERVICES, CONFIGS, SECRETS, IMAGES]),
        Rule::new(
            &[CREATE, UPDATE, DELETE],
            &[Kind::Frontend.plural(), Kind::Route.plural()],
        ),
        Rule::new(&[GET, LIST, WATCH], &[SECRETS]),
        Rule::new(&[GET], &[IMAGES_CONTENT, SERVICES_LABELS]),
        Rule::new(&[UPDATE], &[SERVICES_SCALE, REPLICAS]),
        Rule::new(&[CREATE, LIST], &[VOLUMES_SNAPSHOTS]),
        Rule::new(&[CREATE], &[REPLICAS_EXEC, REPLICAS_PORT_FORWARD, BUILDS]),
    ]);
    rules.extend(in_groups(&[GET, LIST, WATCH], KUBERNETES_READ_PRIVATE));
    rules.extend(in_groups(
        &[CREATE, UPDATE, PATCH, DELETE, DELETE_COLLECTION],
        KUBERNETES_WRITE,
    ));
    rules.extend(in_groups(&[CREATE], &[("", "pods/eviction serviceaccounts/token")]));
    rules.extend(in_groups(&[IMPERSONATE], &[("", "serviceaccounts")]));
    RoleSpec::from(rules)
});

static ADMIN: LazyLock<RoleSpec> = LazyLock::new(|| {
    let mut rules = EDIT.rules.clone();
    rules.extend([
        Rule::new(
            &[GET, LIST, WATCH, CREATE, UPDATE, DELETE],
            &[Kind::Role.plural(), Kind::RoleBinding.plural()],
        ),
        Rule::new(&[LIST], &[AUDIT]),
        Rule::new(&[CREATE, UPDATE, DELETE], &[Kind::Gateway.plural()]),
    ]);
    rules.extend(in_groups(
        &[GET, LIST, WATCH, CREATE, UPDATE, PATCH, DELETE, DELETE_COLLECTION],
        &[
            ("gateway.networking.k8s.io", "gateways referencegrants"),
            ("rbac.authorization.k8s.io", "rolebindings roles"),
        ],
    ));
    rules.extend(in_groups(
        &[CREATE],
        &[("authorization.k8s.io", "localsubjectaccessreviews")],
    ));
    RoleSpec::from(rules)
});

/// What the account of a Docker socket may do in its own namespace without a binding.
pub(crate) static DOCKER_SOCKET: LazyLock<RoleSpec> = LazyLock::new(|| {
    RoleSpec::from(vec![
        Rule::new(&[GET, LIST, WATCH], &[SERVICES, REPLICAS, NODES]),
        Rule::new(&[GET], &[REPLICAS_LOG, SERVICES_LABELS]),
    ])
});

/// What the store of a service may do in its own namespace. The Kubernetes API limits these writes to that store.
pub(crate) static KUBERNETES_STORE: LazyLock<RoleSpec> = LazyLock::new(|| {
    let mut rules = in_groups(&[GET, LIST, WATCH, PATCH], &[("", "configmaps pods")]);
    rules.extend(in_groups(&[CREATE], &[("", "configmaps")]));
    RoleSpec::from(rules)
});

static CLUSTER_ADMIN: LazyLock<RoleSpec> = LazyLock::new(|| {
    let everything = Rule {
        api_groups: vec![WILDCARD.to_string()],
        ..Rule::new(&[WILDCARD], &[WILDCARD])
    };
    RoleSpec::from(vec![everything])
});

/// The roles that aggregated API servers are bound to, as their namespace and stored name. Unlike a built-in role, each is replaced by a
/// stored one of its name.
pub const DEFAULT_ROLES: [(&str, &str); 2] = [
    ("", "system__auth-delegator"),
    ("kube-system", "extension-apiserver-authentication-reader"),
];

/// In the order of [`DEFAULT_ROLES`].
static DEFAULT_SPECS: LazyLock<[RoleSpec; 2]> = LazyLock::new(|| {
    let reviews = [
        ("authentication.k8s.io", "tokenreviews"),
        ("authorization.k8s.io", "subjectaccessreviews"),
    ];
    let reader = Rule {
        api_groups: vec![String::new()],
        resource_names: vec!["extension-apiserver-authentication".to_string()],
        ..Rule::new(&[GET, LIST, WATCH], &["configmaps"])
    };
    [in_groups(&[CREATE], &reviews), vec![reader]].map(RoleSpec::from)
});

fn in_groups(verbs: &[&str], groups: &[(&str, &str)]) -> Vec<Rule> {
    let rule = |(group, resources): &(&str, &str)| Rule {
        api_groups: vec![(*group).to_string()],
        ..Rule::new(verbs, &resources.split(' ').collect::<Vec<_>>())
    };
    groups.iter().map(rule).collect()
}

/// Returns the built-in role with this name, which is one of [`gantry_model::resource::BUILT_IN_ROLES`].
#[must_use]
pub fn built_in_role(name: &str) -> Option<&'static RoleSpec> {
    match name {
        "view" => Some(&*VIEW),
        "edit" => Some(&*EDIT),
        "admin" => Some(&*ADMIN),
        "cluster-admin" => Some(&*CLUSTER_ADMIN),
        _ => None,
    }
}

/// Returns one of the [`DEFAULT_ROLES`]. The namespace of a cluster role is empty.
#[must_use]
pub fn default_role(namespace: &str, name: &str) -> Option<&'static RoleSpec> {
    let index = DEFAULT_ROLES
        .iter()
        .position(|role| role.0 == namespace && role.1 == name)?;
    DEFAULT_SPECS.get(index)
}

/// Returns the labels that, with the value `true`, add the rules of a cluster role to the built-in role with this name.
pub(crate) fn aggregation_labels(name: &str) -> &'static [&'static str] {
    const VIEW_LABEL: &str = "rbac.authorization.k8s.io/aggregate-to-view";
    const EDIT_LABEL: &str = "rbac.authorization.k8s.io/aggregate-to-edit";
    const ADMIN_LABEL: &str = "rbac.authorization.k8s.io/aggregate-to-admin";
    match name {
        "view" => &[VIEW_LABEL],
        "edit" => &[VIEW_LABEL, EDIT_LABEL],
        "admin" => &[VIEW_LABEL, EDIT_LABEL, ADMIN_LABEL],
        _ => &[],
    }
}
