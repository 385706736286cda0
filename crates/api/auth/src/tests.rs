//! Authorization and escalation checks against small policies.

use gantry_model::Name;
use gantry_model::resource::{
    BUILT_IN_ROLES, Kind, Resource, ResourceKey, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec, Subject, UserSpec,
};

use crate::{Attributes, Authorizer, GROUP_AUTHENTICATED, Principal, Scope, built_in_role};

fn name(text: &str) -> Name {
    Name::new(text).expect("valid name")
}

fn alice() -> Principal {
    Principal::user(
        &name("alice"),
        &UserSpec {
            groups: vec![name("dev")],
        },
    )
}

fn role(namespace: &str, rules: Vec<Rule>) -> Resource {
    Resource::new(
        Name::new(namespace).ok(),
        name("custom"),
        Spec::Role(RoleSpec::from(rules)),
    )
}

fn binding(namespace: &str, role: RoleRef, subject: Subject) -> Resource {
    let subjects = vec![subject];
    Resource::new(
        Name::new(namespace).ok(),
        name("binding"),
        Spec::RoleBinding(RoleBindingSpec { role, subjects }),
    )
}

/// Binds alice to a built-in role, or to the role `custom` of the namespace.
fn bind(namespace: &str, role: &str) -> Resource {
    let role = if role == "custom" {
        RoleRef::Role(name(role))
    } else {
        RoleRef::ClusterRole(name(role))
    };
    binding(namespace, role, Subject::User("alice".to_string()))
}

/// Decides a request of alice, written as `VERB RESOURCE SCOPE [NAME]`.
fn allows(policy: &[Resource], request: &str) -> bool {
    let words: Vec<&str> = request.split(' ').collect();
    let scope = match words[2] {
        "cluster" => Scope::Cluster,
        "shared" => Scope::Shared,
        namespace => Scope::of(namespace),
    };
    let attributes = Attributes::new(words[0], words[1], scope).named(words.get(3).copied().unwrap_or_default());
    Authorizer::new(policy).authorize(&alice(), &attributes).is_ok()
}

#[test]
fn built_in_roles_grant_only_their_permissions_in_their_namespace() {
    let cases = [
        ("list services team", [true, true, true]),
        ("get replicas/log team", [true, true, true]),
        ("list nodes shared", [true, true, true]),
        ("list secrets team", [true, true, false]),
        ("create replicas/exec team", [true, true, false]),
        ("create rolebindings team", [true, false, false]),
        ("list services other", [false; 3]),
        ("list services cluster", [false; 3]),
        ("update images cluster", [false; 3]),
        ("use hostaccess cluster", [false; 3]),
    ];
    for (request, expected) in cases {
        assert_eq!(
            ["admin", "edit", "view"].map(|role| allows(&[bind("team", role)], request)),
            expected,
            "{request}"
        );
        assert!(!allows(&[], request), "{request}");
        assert!(allows(&[bind("", "cluster-admin")], request), "{request}");
    }
    assert!(BUILT_IN_ROLES.iter().all(|role| built_in_role(role).is_some()));
}

/// Requests that each amount to full access.
const FULL_ACCESS: [&str; 11] = [
    "get keys cluster",
    "create backups cluster",
    "update binaries cluster",
    "create jointokens cluster",
    "create registrytokens cluster",
    "create users/token cluster",
    "get nodes/proxy cluster",
    "use hostaccess cluster",
    "update namespaces cluster",
    "update servers cluster",
    "update cluster cluster",
];

/// Returns the cluster role `custom` with one rule, and its cluster-wide binding to alice.
fn cluster_rule(api_group: &str, verbs: &[&str], resources: &[&str]) -> [Resource; 2] {
    let rule = Rule {
        api_groups: vec![api_group.to_string()],
        ..Rule::new(verbs, resources)
    };
    let subject = Subject::User("alice".to_string());
    [
        role("", vec![rule]),
        binding("", RoleRef::ClusterRole(name("custom")), subject),
    ]
}

#[test]
fn only_cluster_admin_has_access_to_the_cluster_itself() {
    let cluster_binding = Attributes::of_key("create", &ResourceKey::new(Kind::RoleBinding, "", "new"));
    let webhook = Attributes {
        api_group: "admissionregistration.k8s.io".to_string(),
        ..Attributes::new("create", "mutatingwebhookconfigurations", Scope::Cluster)
    };
    for (role, expected) in [("edit", false), ("admin", false), ("cluster-admin", true)] {
        let policy = [bind("", role)];
        assert!(allows(&policy, "update services other"));
        for request in FULL_ACCESS.into_iter().chain(["delete nodes cluster"]) {
            assert_eq!(allows(&policy, request), expected, "{role}: {request}");
        }
        for attributes in [&cluster_binding, &webhook] {
            let is_allowed = Authorizer::new(&policy).allows(&alice(), attributes);
            assert_eq!(is_allowed, expected, "{role}: {attributes}");
        }
    }
}

#[test]
fn no_wildcard_short_of_full_access_grants_what_amounts_to_it() {
    for request in FULL_ACCESS {
        let words: Vec<&str> = request.split(' ').collect();
        let verb = words[0];
        let resource = words[1];
        for policy in [
            cluster_rule("*", &[verb], &["*"]),
            cluster_rule("gantry", &[verb], &["*"]),
            cluster_rule("*", &["*"], &[resource]),
            cluster_rule("gantry", &["*"], &["*/token", "*/proxy"]),
        ] {
            assert!(!allows(&policy, request), "{request}: {policy:?}");
        }
        for policy in [
            cluster_rule("gantry", &[verb], &[resource]),
            cluster_rule("*", &["*"], &["*"]),
        ] {
            assert!(allows(&policy, request), "{request}: {policy:?}");
        }
    }
    let reader = cluster_rule("*", &["get"], &["*"]);
    assert!(allows(&reader, "get namespaces cluster") && allows(&reader, "get secrets team"));
    let key_reader = role("", vec![Rule::new(&["get"], &["keys"])]);
    assert!(
        Authorizer::new(&reader)
            .check_escalation(&alice(), &key_reader)
            .is_err()
    );
}

#[test]
fn a_labeled_cluster_role_extends_its_built_in_role_and_the_higher_ones() {
    for (namespace, expected) in [("", [false, true, true]), ("team", [false; 3])] {
        let mut widgets = role(namespace, vec![Rule::new(&["create"], &["widgets"])]);
        let label = "rbac.authorization.k8s.io/aggregate-to-edit";
        widgets.metadata.labels.insert(label.to_string(), "true".to_string());
        let is_extended = |role| allows(&[widgets.clone(), bind("team", role)], "create widgets team");
        assert_eq!(["view", "edit", "admin"].map(is_extended), expected);
    }
}

#[test]
fn the_tasks_of_the_leader_have_only_the_permissions_of_an_editor() {
    let is_allowed = |verb, resource, scope| {
        Authorizer::default().allows(&Principal::task("collector"), &Attributes::new(verb, resource, scope))
    };
    assert!(is_allowed("delete", "services", Scope::of("team")));
    assert!(!is_allowed("create", "rolebindings", Scope::of("team")));
    assert!(!is_allowed("use", "hostaccess", Scope::Cluster));
}

#[test]
fn the_editors_of_a_namespace_include_those_who_can_act_as_a_service_account_that_edits_it() {
    let editors = |policy: &[Resource]| Vec::from_iter(Authorizer::new(policy).editors(&name("team")));
    let operator = |namespace: &str| {
        let account = Subject::User("system:serviceaccount:tools:operator".to_string());
        binding(namespace, RoleRef::ClusterRole(name("edit")), account)
    };
    let one_config = Rule {
        resource_names: vec!["script".to_string()],
        ..Rule::new(&["update"], &["configs"])
    };
    for policy in [
        vec![bind("team", "edit")],
        vec![bind("team", "cluster-admin")],
        vec![bind("", "admin")],
        vec![role("team", vec![one_config]), bind("team", "custom")],
        vec![operator("team"), bind("tools", "edit")],
        vec![operator(""), bind("tools", "edit")],
    ] {
        assert_eq!(editors(&policy), ["user alice"], "{policy:?}");
    }
    for policy in [
        vec![bind("team", "view"), bind("", "view")],
        vec![bind("other", "edit")],
        vec![bind("", "cluster-admin")],
        vec![operator(""), bind("tools", "view")],
    ] {
        assert_eq!(editors(&policy), [""; 0], "{policy:?}");
    }
}

#[test]
fn rules_match_names_and_subresources() {
    let named = Rule {
        resource_names: vec!["web".to_string()],
        ..Rule::new(&["*"], &["services"])
    };
    let policy = [
        role("team", vec![named, Rule::new(&["get"], &["*/log"])]),
        bind("team", "custom"),
        bind("other", "custom"),
    ];
    assert!(allows(&policy, "update services team web"));
    assert!(allows(&policy, "get replicas/log team"));
    for request in [
        "update services team db",
        "list services team",
        "update services/scale team web",
        "get replicas/log other",
    ] {
        assert!(!allows(&policy, request), "{request}");
    }
}

#[test]
fn bindings_apply_to_groups_but_never_to_nodes_or_anonymous_callers() {
    let attributes = Attributes::new("list", "services", Scope::Cluster);
    let allows = |subject: Subject, principal: &Principal| {
        let policy = [binding("", RoleRef::ClusterRole(name("view")), subject)];
        Authorizer::new(&policy).allows(principal, &attributes)
    };
    assert!(allows(Subject::Group("dev".to_string()), &alice()));
    assert!(!allows(Subject::User("dev".to_string()), &alice()));
    assert!(allows(Subject::Group("ops".to_string()), &Principal::admin("root")));
    for principal in [Principal::node("a"), Principal::anonymous()] {
        assert!(!allows(Subject::User(principal.name.clone()), &principal));
        assert!(!allows(Subject::Group(GROUP_AUTHENTICATED.to_string()), &principal));
    }
}

#[test]
fn a_finalizer_on_a_binding_needs_the_permission_in_all_namespaces() {
    let mut held = bind("team", "view");
    held.metadata.finalizers.push("keep".to_string());
    for (namespace, is_allowed) in [("team", false), ("", true)] {
        let policy = [bind(namespace, "admin")];
        let checked = Authorizer::new(&policy).check_escalation(&alice(), &held);
        assert_eq!(checked.is_ok(), is_allowed, "{checked:?}");
    }
}

#[test]
fn a_user_can_grant_only_what_they_have() {
    let may_write =
        |policy: &[Resource], written: Resource| Authorizer::new(policy).check_escalation(&alice(), &written).is_ok();
    let everything = || role("team", vec![Rule::new(&["*"], &["services"])]);
    let edit = [bind("team", "edit")];
    assert!(may_write(&edit, bind("team", "view")));
    assert!(may_write(&edit, role("team", vec![Rule::new(&["get"], &["secrets"])])));
    for written in [
        bind("team", "admin"),
        bind("other", "view"),
        bind("", "view"),
        bind("team", "custom"),
        everything(),
    ] {
        assert!(!may_write(&edit, written));
    }

    let exempt = |verb: &str, resource: &str| {
        [
            role("team", vec![Rule::new(&[verb], &[resource])]),
            bind("team", "custom"),
        ]
    };
    assert!(may_write(&exempt("escalate", "roles"), everything()));
    assert!(may_write(&exempt("bind", "clusterroles"), bind("team", "admin")));
    assert!(!may_write(&exempt("bind", "roles"), bind("team", "admin")));

    let member = || {
        Resource::new(
            None,
            name("bob"),
            Spec::User(UserSpec {
                groups: vec![name("ops")],
            }),
        )
    };
    assert!(!may_write(&[bind("team", "admin")], member()));
    assert!(!may_write(&[bind("", "admin")], member()));
    assert!(may_write(&[bind("", "cluster-admin")], member()));
}

#[test]
fn a_docker_socket_reads_only_its_namespace_until_it_is_bound() {
    let account = "system:serviceaccount:shop:docker-socket.proxy";
    let socket = Principal {
        name: account.to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string(), crate::GROUP_DOCKER_SOCKETS.to_string()],
    };
    let may = |resources: &[Resource], verb: &str, resource: &str, namespace: &str| {
        let permission = Attributes::new(verb, resource, Scope::of(namespace));
        Authorizer::new(resources).allows(&socket, &permission)
    };
    assert!(may(&[], "watch", "replicas", "shop") && may(&[], "get", "replicas/log", "shop"));
    for (verb, resource, namespace) in [
        ("watch", "replicas", "bank"),
        ("watch", "replicas", ""),
        ("get", "secrets", "shop"),
        ("get", "configs", "shop"),
        ("update", "services", "shop"),
        ("create", "replicas/exec", "shop"),
    ] {
        assert!(!may(&[], verb, resource, namespace), "{verb} {resource} {namespace}");
    }
    let subject = Subject::User(account.to_string());
    let bound = [binding("bank", RoleRef::ClusterRole(name("view")), subject)];
    assert!(may(&bound, "watch", "replicas", "bank") && !may(&bound, "get", "services/labels", "bank"));
}

#[test]
fn mounting_the_docker_socket_needs_its_permissions() {
    let may_mount = |resources: &[Resource]| {
        let checked = Authorizer::new(resources).check_docker_socket(&alice(), &name("shop"));
        checked.is_ok()
    };
    let writer = role("shop", vec![Rule::new(&["create", "update"], &["services"])]);
    assert!(may_mount(&[bind("shop", "edit")]));
    assert!(!may_mount(&[bind("bank", "edit")]) && !may_mount(&[writer, bind("shop", "custom")]));
}

#[test]
fn a_store_has_a_fixed_role_in_its_namespace_which_its_deployer_needs_too() {
    let account = "system:serviceaccount:shop:store.db";
    let store = Principal {
        name: account.to_string(),
        groups: vec![
            GROUP_AUTHENTICATED.to_string(),
            crate::GROUP_KUBERNETES_STORES.to_string(),
        ],
    };
    let subject = Subject::User(account.to_string());
    let bound = [binding("shop", RoleRef::ClusterRole(name("edit")), subject)];
    let may = |verb: &str, resource: &str, namespace: &str| {
        let permission = Attributes {
            api_group: String::new(),
            ..Attributes::new(verb, resource, Scope::of(namespace))
        };
        Authorizer::new(&bound).allows(&store, &permission)
    };
    assert!(may("patch", "pods", "shop") && may("create", "configmaps", "shop"));
    for (verb, resource, namespace) in [
        ("list", "pods", "bank"),
        ("list", "pods", ""),
        ("get", "secrets", "shop"),
        ("create", "pods", "shop"),
        ("create", "pods/exec", "shop"),
        ("delete", "configmaps", "shop"),
    ] {
        assert!(!may(verb, resource, namespace), "{verb} {resource} {namespace}");
    }

    let may_deploy = |resources: &[Resource]| {
        let checked = Authorizer::new(resources).check_kubernetes_store(&alice(), &name("shop"));
        checked.is_ok()
    };
    assert!(may_deploy(&[bind("shop", "edit")]));
    assert!(!may_deploy(&[bind("shop", "view")]) && !may_deploy(&[bind("bank", "edit")]));
}
