//! Named ports, network policies and Pod Security on the pod network.

use std::collections::BTreeSet;

use gantry_leader::admission::policy::check_write;
use gantry_leader::admission::{self, resources};
use gantry_leader::dispatch::Subscriptions;
use gantry_model::assignment::AssignmentKey;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::{NodeFacts, Replica, ReplicaMetadata};
use gantry_model::phase::{Observed, Phase};
use gantry_model::resource::{GenericObject, Measure, NamespaceSpec, NetworkPolicy, ReplicaQuota, Resource, Spec};
use gantry_model::spec::{Application, EndpointMode, NetworkAttachment, Semantics, ServiceSpec};
use gantry_model::{Bytes64, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{Value, from_value, json};

use super::frontends::resource;
use super::{Cluster, application, name, spec};

/// A pod template with the label `app` and a port named `main`.
fn pod(app: &str, port: u16) -> ServiceSpec {
    let mut spec = spec();
    let attachment = NetworkAttachment {
        network: POD_NETWORK.to_string(),
        ..NetworkAttachment::default()
    };
    spec.endpoint_mode = EndpointMode::None;
    spec.networks = [(name(POD_NETWORK), attachment)].into();
    spec.template.labels = [("app".to_string(), app.to_string())].into();
    spec.template.first_mut().ports =
        from_value(json!([{"name": "main", "port": port, "protocol": "tcp"}])).expect("valid ports");
    spec.behavior.semantics = Semantics::Kubernetes;
    spec
}

fn policy(spec: Value) -> Resource {
    let generic = GenericObject {
        generic_type: NetworkPolicy::first_key("").generic_type.expect("it is generic"),
        body: Bytes64(json!({ "spec": spec }).to_string().into_bytes()),
    };
    Resource::new(Some(name("shop")), name("policy"), Spec::Generic(generic))
}

impl Cluster {
    /// Runs replica 1 of `db`.
    fn with_db() -> Self {
        let mut cluster = Self::new();
        cluster.add_node(NodeFacts::default());
        cluster.run_pod(1, "db", pod("db", 5432), true);
        cluster
    }

    /// Applies a spec, and runs a replica of it at 10.128.1.(10 + `number`).
    fn run_pod(&mut self, number: u8, service: &str, spec: ServiceSpec, ready: bool) {
        self.apply(&application(&[(service, spec)]));
        let id = ReplicaId(number.into());
        let stored = self.service(service);
        let replica = json!({
            "id": id, "service": stored.id, "namespace": "shop", "service_name": service,
            "slot": { "index": number }, "revision": stored.revision, "created_at": 0,
        });
        let assign = Op::Assign {
            replica: id,
            node: NodeId(1),
            address: [10, 128, 1, 10 + number].into(),
            devices: Vec::new(),
            explanation: None,
        };
        let observed = Observed {
            phase: Phase::Running,
            ready,
            ..Observed::default()
        };
        let replica: Replica = from_value(replica).expect("a valid replica");
        let ops = vec![
            Op::put(Object::Replica(replica)),
            assign,
            Op::Observe { replica: id, observed },
        ];
        self.commit(&Transaction::new(Timestamp(1), ops));
    }

    /// Gives a replica one label of its own, and returns the assignments that this makes pending for its node.
    fn label(&mut self, replica: u64, key: &str, value: &str) -> BTreeSet<AssignmentKey> {
        let mut metadata = Box::<ReplicaMetadata>::default();
        metadata.labels.set.insert(key.to_string(), value.to_string());
        let replica = ReplicaId(replica);
        let ops = vec![Op::SetMetadata { replica, metadata }];
        self.pending_after(&Transaction::new(Timestamp(1), ops), NodeId(1))
    }

    /// Returns the addresses and ports behind the first port of a frontend.
    fn backends(&self, id: ServiceId) -> Vec<String> {
        let assigned = self.assigned(id);
        let backends = assigned.mapped_backends(&assigned.vip_ports[0]);
        backends
            .map(|(endpoint, port)| format!("{}:{port}", endpoint.address))
            .collect()
    }

    /// Adds services without replicas to a namespace.
    fn add_services(&mut self, namespace: &str, count: usize) {
        let names: Vec<String> = (0..count).map(|number| format!("web-{number}")).collect();
        let services: Vec<_> = names.iter().map(|name| (name.as_str(), pod("web", 80))).collect();
        self.apply(&Application {
            namespace: name(namespace),
            ..application(&services)
        });
    }

    /// Creates a policy for all of `shop` that repeats an ingress rule, and returns the dispatcher's warnings.
    fn repeat_rule(&mut self, rule: &Value, count: usize) -> String {
        let written = policy(json!({"ingress": vec![rule; count]}));
        let created = resources::create(&self.state, &self.env, &written).expect("it is valid");
        let mut subscriptions = Subscriptions::of(self.state.clone());
        subscriptions.open(NodeId(1));
        let (_, changes) = self.state.apply(self.state.revision() + 1, 1, &created.transaction);
        subscriptions.changed(self.state.clone(), &changes);
        format!("{:?}", subscriptions.take_failures())
    }

    fn db_policies(&self) -> Value {
        json!(self.assigned(self.service("db").id).policies)
    }
}

#[test]
fn a_named_port_is_resolved_in_each_revision() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "db", pod("db", 6432), true);
    cluster.run_pod(3, "db", pod("db", 6432), false);
    let mut spec = json!({
        "selector": {"app": "db"}, "networks": [{"name": POD_NETWORK}],
        "ports": [{"protocol": "tcp", "port": 80, "target": 80, "target_name": "main"}],
    });
    for (includes_unready, expected) in [(false, &[5432, 6432][..]), (true, &[5432, 6432, 6432])] {
        spec["includes_unready"] = includes_unready.into();
        let id = cluster.store(&resource("shop/db", json!({ "frontend": spec })), false);
        let assigned = cluster.assigned(id.expect("an editor may use the pod network"));
        let ports: Vec<u16> = assigned
            .mapped_backends(&assigned.vip_ports[0])
            .map(|(_, port)| port)
            .collect();
        assert_eq!(ports, expected);
    }
}

#[test]
fn a_stopping_replica_stays_an_endpoint_of_a_frontend_for_unready_ones() {
    for mode in ["dnsrr", "vip"] {
        let mut cluster = Cluster::with_db();
        let spec = json!({"selector": {"app": "db"}, "includes_unready": true, "endpoint_mode": mode});
        let id = cluster.store(&frontend("shop/peers", spec), false);
        let drain = Op::SetDesiredState {
            replica: ReplicaId(1),
            desired: gantry_model::phase::Desired::Drain,
            reason: "scaled in".into(),
        };
        cluster.commit(&Transaction::new(Timestamp(1), vec![drain]));
        let assigned = cluster.assigned(id.expect("an editor may use the pod network"));
        assert_eq!(assigned.endpoints.len(), 1, "{mode}");
    }
}

/// A frontend with port 80 and this `selector` or these `endpoints`.
fn frontend(qualified: &str, mut spec: Value) -> Resource {
    spec["networks"] = json!([{"name": POD_NETWORK}]);
    spec["ports"] = json!([{"protocol": "tcp", "port": 80, "target": 5432}]);
    resource(qualified, json!({ "frontend": spec }))
}

fn listing(qualified: &str, addresses: &[&str], port: u16) -> Resource {
    let endpoints = addresses
        .iter()
        .map(|address| json!({"address": address, "ports": {"": port}}));
    frontend(
        qualified,
        json!({"selector": {}, "endpoints": Vec::from_iter(endpoints)}),
    )
}

#[test]
fn a_frontend_follows_the_current_labels_and_only_the_affected_ones_are_resent() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "db", pod("db", 5432), true);
    let [primary, standby] = ["primary", "standby"].map(|role| {
        let stored = frontend(
            &format!("shop/{role}"),
            json!({"selector": {"app": "db", "role": role}}),
        );
        cluster.store(&stored, false).expect("it is valid")
    });
    let resent =
        |keys: BTreeSet<AssignmentKey>| [primary, standby].map(|id| keys.contains(&AssignmentKey::Frontend(id)));
    assert_eq!(resent(cluster.label(1, "role", "primary")), [true, false]);
    assert_eq!(cluster.backends(primary), ["10.128.1.11:5432"]);
    assert_eq!(resent(cluster.label(1, "role", "standby")), [true, true]);
    assert_eq!(resent(cluster.label(2, "role", "primary")), [true, false]);
    assert_eq!(cluster.backends(primary), ["10.128.1.12:5432"]);
    assert_eq!(cluster.backends(standby), ["10.128.1.11:5432"]);
}

#[test]
fn a_policy_follows_a_relabeled_peer_and_a_relabeled_subject() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "web", pod("web", 80), true);
    cluster.run_pod(3, "web", pod("web", 80), true);
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]});
    let stored = policy(json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]}));
    cluster.store(&stored, false).expect("it is valid");
    let db = AssignmentKey::Frontend(cluster.service("db").id);
    assert!(!cluster.label(2, "unrelated", "yes").contains(&db));
    assert_eq!(cluster.db_policies()[0]["ingress"], json!([[{"from": ["shop/web"]}]]));
    assert!(cluster.label(2, "app", "db").contains(&db));
    let ingress = json!([[{"from": ["10.128.1.13/32"]}]]);
    assert_eq!(cluster.db_policies()[0]["ingress"], ingress);
    let web = json!(cluster.assigned(cluster.service("web").id).policies);
    assert_eq!(web[0]["ingress"], json!([]));
    assert_eq!(
        web[1],
        json!({"addresses": ["10.128.1.12"], "ingress": ingress, "egress": []})
    );
}

#[test]
fn a_listed_replica_is_an_endpoint_until_it_drains_and_its_address_is_not_passed_on() {
    let mut cluster = Cluster::with_db();
    let listed = listing("shop/leader", &["10.128.1.11", "10.128.1.12"], 6432);
    let id = cluster
        .store(&listed, false)
        .expect("an editor may list the replicas of its namespace");
    assert_eq!(cluster.backends(id), ["10.128.1.11:6432"]);
    cluster.run_pod(2, "web", pod("web", 80), true);
    assert_eq!(cluster.backends(id), ["10.128.1.11:6432"]);
    let drain = Op::SetDesiredState {
        replica: ReplicaId(1),
        desired: gantry_model::phase::Desired::Drain,
        reason: Default::default(),
    };
    let pending = cluster.pending_after(&Transaction::new(Timestamp(1), vec![drain]), NodeId(1));
    assert!(pending.contains(&AssignmentKey::Frontend(id)) && cluster.backends(id).is_empty());
}

#[test]
fn listed_endpoints_have_their_own_ports_beside_the_selected_ones() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "web", pod("web", 80), true);
    let endpoints = json!([{"address": "10.128.1.12", "ports": {"": 8080}}]);
    let both = frontend("shop/all", json!({"selector": {"app": "db"}, "endpoints": endpoints}));
    let id = cluster.store(&both, false).expect("it is valid");
    assert_eq!(cluster.backends(id), ["10.128.1.11:5432", "10.128.1.12:8080"]);
}

#[test]
fn a_listed_address_of_a_removed_node_does_not_become_external() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let listed = listing("shop/leader", &["10.128.1.11"], 5432);
    cluster.store(&listed, false).expect("the address is in the cluster");
    let removal = Op::Delete(gantry_state::Key::Node(NodeId(1)));
    cluster.commit(&Transaction::new(Timestamp(1), vec![removal]));
    for is_admin in [false, true] {
        let id = cluster.store(&listed, is_admin).expect("nothing is added");
        assert!(cluster.backends(id).is_empty());
    }
}

#[test]
fn listed_endpoints_do_not_bypass_isolation() {
    let mut cluster = Cluster::with_db();
    let id = cluster
        .store(&listing("bank/outside", &["192.0.2.7"], 5432), true)
        .expect("an admin may");
    assert_eq!(cluster.backends(id), ["192.0.2.7:5432"]);
    let vip = cluster.assigned(id).networks[POD_NETWORK]
        .vip
        .expect("it has one")
        .to_string();
    for (address, port, is_admin, text) in [
        ("192.0.2.7", 7600, false, "endpoint 192.0.2.7 outside the namespace"),
        ("10.128.1.11", 5432, false, "endpoint 10.128.1.11 outside the namespace"),
        ("127.0.0.1", 5432, true, "loopback"),
        ("169.254.169.254", 80, true, "link-local"),
        ("168.63.129.16", 80, true, "metadata"),
        (vip.as_str(), 80, true, "is a virtual IP"),
    ] {
        let error = cluster
            .store(&listing("bank/outside", &[address], port), is_admin)
            .expect_err(text);
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[test]
fn a_route_to_an_alias_is_served_by_its_target_within_the_namespace() {
    let mut cluster = Cluster::with_db();
    let mut named = pod("db", 5432);
    named.template.identity = from_value(json!({"hostname": "second", "subdomain": "all"})).expect("a valid identity");
    cluster.run_pod(2, "other", named, true);
    let all = frontend("shop/all", json!({"selector": {"app": "db"}}));
    let all = cluster.store(&all, false).expect("it is valid");
    let rule = json!({"host": "shop.test", "path": "/", "backends": [{"target": {"frontend": "alias", "port": 80}}]});
    let route = resource("shop/site", json!({"route": {"rules": [rule]}}));
    let route = cluster.store(&route, false).expect("it is valid");
    for (name, expected) in [
        ("all.shop", Some((false, None))),
        ("second.all.shop", Some((true, Some("second")))),
        ("all.bank", None),
    ] {
        let spec = json!({
            "selector": {}, "networks": [{"name": POD_NETWORK}], "endpoint_mode": "dnsrr",
            "external_name": format!("{name}.svc.cluster.local"),
        });
        let alias = cluster.store(&resource("shop/alias", json!({"frontend": spec})), false);
        let alias = alias.expect("it is valid");
        assert_eq!(cluster.assigned(alias).ingress.is_some(), expected.is_none(), "{name}");
        assert_eq!(cluster.assigned(all).ingress.is_some(), expected.is_some(), "{name}");
        let resolved = cluster.resolved(route).remove(0).expect("the alias exists");
        let served = (resolved.frontend == all).then_some((resolved.is_direct, resolved.hostname.as_deref()));
        assert_eq!((served, resolved.port), (expected, 80), "{name}");
    }
}

#[test]
fn only_an_admin_adds_an_external_address() {
    let mut cluster = Cluster::with_db();
    let spec = json!({"selector": {"app": "db"}, "traffic": {"external_addresses": ["192.0.2.7"]}});
    let exposed = frontend("shop/db", spec);
    let error = cluster.store(&exposed, false).expect_err("it is reserved");
    assert!(error.to_string().contains("external address 192.0.2.7"), "{error}");
    cluster.store(&exposed, true).expect("an admin may");
}

#[test]
fn only_an_admin_requests_a_virtual_ip_that_a_machine_may_have() {
    let requesting = |address: &str| {
        let spec = json!({"selector": {"app": "db"}, "networks": [{"name": POD_NETWORK, "address": address}]});
        resource("shop/db", json!({ "frontend": spec }))
    };
    for (routes, address) in [(json!([]), "10.96.7.7"), (json!(["10.96.0.0/13"]), "10.104.0.5")] {
        let mut cluster = Cluster::new();
        cluster.add_node(NodeFacts {
            routed_networks: from_value(routes).expect("valid networks"),
            ..NodeFacts::default()
        });
        let stored = cluster.store(&requesting(address), false);
        stored.expect("the cluster could have chosen it");
    }
    let mut cluster = Cluster::with_db();
    let error = cluster.store(&requesting("10.100.0.5"), false).unwrap_err();
    assert!(error.to_string().contains("static address"), "{error}");
    cluster.store(&requesting("10.100.0.5"), true).expect("an admin may");
    let kept = cluster.store(&requesting("10.100.0.5"), false);
    kept.expect("an editor keeps it");
}

#[test]
fn only_an_admin_takes_a_port_of_an_isolated_namespace_for_health_checks() {
    let mut cluster = Cluster::with_db();
    let settings = from_value(json!({"isolation": {"ports": ["30100"]}})).expect("valid settings");
    let namespace = Resource::new(None, name("bank"), Spec::Namespace(settings));
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(namespace)]));
    let spec = json!({"selector": {"app": "db"}, "traffic": {"health_check_port": 30_100}});
    let exposed = frontend("shop/db", spec);
    let error = cluster.store(&exposed, false).expect_err("it is reserved");
    assert!(
        error.to_string().contains("port 30100 of an isolated namespace"),
        "{error}"
    );
    cluster.store(&exposed, true).expect("an admin may");
}

#[test]
fn a_policy_follows_the_labels_of_each_replica() {
    let mut cluster = Cluster::with_db();
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": "main"}]});
    let stored = policy(json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]}));
    cluster.store(&stored, false).expect("it is valid");
    assert_eq!(
        cluster.db_policies()[0]["ingress"],
        json!([[]]),
        "a rule without matching peers allows nothing"
    );

    cluster.run_pod(2, "web", pod("web", 80), true);
    assert_eq!(
        cluster.db_policies()[0]["ingress"],
        json!([[{"from": ["shop/web"], "ports": ["5432/tcp"]}]])
    );
    cluster.run_pod(3, "web", pod("other", 80), true);
    assert_eq!(
        cluster.db_policies()[0]["ingress"][0][0]["from"],
        json!(["10.128.1.12/32"])
    );

    cluster.run_pod(4, "db", pod("open", 5432), true);
    let policies = cluster.db_policies();
    assert_eq!(
        (&policies[0]["ingress"], &policies[1]["addresses"]),
        (&json!([]), &json!(["10.128.1.11"]))
    );
}

#[test]
fn nodes_get_the_new_policy_when_a_peer_appears_or_its_namespace_is_labeled() {
    let mut cluster = Cluster::with_db();
    let key = AssignmentKey::Frontend(cluster.service("db").id);
    let rule = json!({"from": [{"namespaceSelector": {"matchLabels": {"team": "a"}}, "podSelector": any_app()}]});
    let created = resources::create(&cluster.state, &cluster.env, &policy(json!({"ingress": [rule]})));
    assert!(
        cluster
            .pending_after(&created.expect("it is valid").transaction, NodeId(1))
            .contains(&key)
    );

    let bank = Application {
        namespace: name("bank"),
        ..application(&[("api", pod("api", 80))])
    };
    let applied = admission::apply(&cluster.state, &cluster.env, &bank, false).expect("it is valid");
    assert!(
        !cluster.pending_after(&applied.transaction, NodeId(1)).contains(&key),
        "a pod that no rule matches changes no policy"
    );
    assert_eq!(cluster.db_policies()[0]["ingress"], json!([[]]));

    let mut namespace = Resource::new(None, name("bank"), Spec::Namespace(NamespaceSpec::default()));
    namespace.metadata.labels.insert("team".to_string(), "a".to_string());
    let created = resources::create(&cluster.state, &cluster.env, &namespace).expect("it is valid");
    assert!(cluster.pending_after(&created.transaction, NodeId(1)).contains(&key));
    assert_eq!(cluster.db_policies()[0]["ingress"], json!([[{"from": ["bank/api"]}]]));

    let bank = Application {
        namespace: name("bank"),
        ..application(&[("web", pod("web", 80))])
    };
    let applied = admission::apply(&cluster.state, &cluster.env, &bank, false).expect("it is valid");
    assert!(cluster.pending_after(&applied.transaction, NodeId(1)).contains(&key));
}

fn any_app() -> Value {
    json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]})
}

#[test]
fn a_whole_namespace_is_one_peer() {
    let mut cluster = Cluster::with_db();
    cluster.add_services("shop", 50);
    cluster.add_services("bank", 50);
    let rule = json!({"from": [{"namespaceSelector": {}}]});
    assert_eq!(cluster.repeat_rule(&rule, 200), "[]");
    let expected = vec![json!({"from": ["bank/*", "shop/*"]}); 200];
    assert_eq!(cluster.db_policies()[0]["ingress"], json!([expected]));
}

#[test]
fn a_namespace_that_overfills_the_policies_of_another_loses_only_its_own_access() {
    // 200 rules for 20 services have room for about 110 peers each.
    for (services, peers, is_excluded) in [(50, 71, false), (150, 21, true)] {
        let mut cluster = Cluster::with_db();
        cluster.add_services("shop", 19);
        cluster.add_services("bank", 1);
        cluster.add_services("flood", services);
        let rule = json!({"from": [{"namespaceSelector": {}, "podSelector": any_app()}]});
        let warnings = cluster.repeat_rule(&rule, 200);
        assert_eq!(
            warnings.contains("no pod of namespace flood:"),
            is_excluded,
            "{warnings}"
        );
        let assigned = cluster.assigned(cluster.service("db").id);
        let entries: usize = assigned.policies[0].ingress[0].iter().map(|rule| rule.from.len()).sum();
        assert_eq!(entries, 200 * peers);
    }
}

#[test]
fn policies_beyond_their_budget_fail_closed() {
    let selected = json!({"from": [{"podSelector": any_app()}]});
    let fixed = json!({"ports": [{"port": 80}]});
    for (rule, count, reason) in [
        (selected, 10, "no pod of namespace shop"),
        (fixed, 1000, "allow no connection"),
    ] {
        let mut cluster = Cluster::with_db();
        cluster.add_services("shop", 250);
        let warnings = cluster.repeat_rule(&rule, count);
        assert!(warnings.contains(reason), "{warnings}");
        assert_eq!(cluster.db_policies()[0]["ingress"], json!([[]]));
    }
}

#[test]
fn a_named_egress_port_yields_a_rule_for_each_number() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "web", pod("web", 80), true);
    cluster.run_pod(3, "web", pod("web", 5432), true);
    let rule = json!({"ports": [{"port": "main"}, {"port": "absent"}, {"port": 53}]});
    cluster
        .store(&policy(json!({"egress": [rule]})), false)
        .expect("it is valid");
    let rules = &cluster.db_policies()[0]["egress"][0];
    assert_eq!(rules[0]["ports"], json!(["53/tcp"]));
    assert_eq!(rules[1], json!({"from": ["10.128.1.12/32"], "ports": ["80/tcp"]}));
    assert_eq!(rules[2]["ports"], json!(["5432/tcp"]));
    let peers = rules[2]["from"].as_array().expect("it has peers");
    assert!(peers.len() == 2 && peers.contains(&json!("shop/db")) && peers.contains(&json!("10.128.1.13/32")));
    assert_eq!(rules[3], Value::Null);
}

#[test]
fn an_egress_rule_for_the_usual_dns_pods_allows_the_dns_server() {
    let mut cluster = Cluster::with_db();
    let allowed = json!([{"from": ["kube-system/kube-dns"], "ports": ["53/udp"]}]);
    for (app, port, expected) in [
        ("kube-dns", json!(53), &allowed),
        ("kube-dns", json!("dns"), &allowed),
        ("kube-dns", json!(54), &json!([])),
        ("other", json!(53), &json!([])),
    ] {
        let peer = json!({
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
            "podSelector": {"matchLabels": {"k8s-app": app}},
        });
        let rule = json!({"to": [peer], "ports": [{"protocol": "UDP", "port": port}]});
        let stored = cluster.store(&policy(json!({"egress": [rule]})), false);
        stored.expect("it is valid");
        assert_eq!(cluster.db_policies()[0]["egress"][0], *expected, "{app} {port}");
    }
}

#[test]
fn a_rule_that_allows_everything_needs_no_policy_and_a_malformed_policy_allows_nothing() {
    let mut cluster = Cluster::with_db();
    let open = policy(json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{}], "egress": [{}]}));
    cluster.store(&open, false).expect("it is valid");
    assert_eq!(cluster.db_policies(), json!([]));
    cluster
        .store(&policy(json!({"ingress": 7})), false)
        .expect("the native API does not read the body");
    assert_eq!(
        cluster.db_policies(),
        json!([{"addresses": [], "ingress": [[]], "egress": [[]]}])
    );
}

#[test]
fn a_compose_service_on_the_pod_network_is_bound_by_both_policies() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let mut spec = pod("db", 5432);
    spec.behavior = Default::default();
    spec.policy = Some(from_value(json!([{"ports": ["5432"]}])).expect("a valid policy"));
    cluster.run_pod(1, "db", spec, true);
    let own = json!([[{"ports": ["5432/tcp"]}]]);
    assert_eq!(cluster.db_policies()[0]["ingress"], own);
    let closed = policy(json!({"policyTypes": ["Ingress", "Egress"]}));
    cluster.store(&closed, false).expect("it is valid");
    assert_eq!(
        cluster.db_policies(),
        json!([{"addresses": [], "ingress": [[]], "required_ingress": own, "egress": [[]]}])
    );
}

#[test]
fn a_workload_without_pods_carries_no_policy() {
    let mut cluster = Cluster::with_db();
    cluster.apply(&application(&[("idle", pod("idle", 80))]));
    cluster.store(&policy(json!({})), false).expect("it is valid");
    let policies = |service| cluster.assigned(cluster.service(service).id).policies.len();
    assert_eq!(["db", "idle"].map(policies), [1, 0]);
}

#[test]
fn nodes_are_exempt_from_a_policy_only_for_published_ports_and_routes() {
    let mut cluster = Cluster::with_db();
    cluster.store(&policy(json!({})), false).expect("it is valid");
    let id = cluster.service("db").id;
    assert!(cluster.assigned(id).node_access.is_default());

    let frontend = json!({"frontend": {
        "selector": {"app": "db"}, "networks": [{"name": POD_NETWORK}],
        "ports": [{"protocol": "tcp", "port": 80, "target": 80, "target_name": "main"}],
        "published": [{"target": 80, "published": 30080, "protocol": "tcp", "mode": "ingress"}],
    }});
    cluster
        .store(&resource("shop/front", frontend), false)
        .expect("it is valid");
    let access = cluster.assigned(id).node_access;
    assert_eq!(json!(access.published_targets), json!(["5432/tcp"]));
    assert!(!access.is_routed);

    let rule = json!({"host": "db.test", "path": "/", "backends": [{"target": {"frontend": "front", "port": 80}}]});
    let route = resource("shop/site", json!({"route": {"rules": [rule]}}));
    let created = resources::create(&cluster.state, &cluster.env, &route).expect("it is valid");
    let pending = cluster.pending_after(&created.transaction, NodeId(1));
    assert!(pending.contains(&AssignmentKey::Frontend(id)) && cluster.assigned(id).node_access.is_routed);
}

#[test]
fn only_the_ports_that_an_admin_published_answer_on_loopback() {
    let mut cluster = Cluster::new();
    let mut publish = |numbers: &[u16], has_host_access: bool| {
        let port = |number: &u16| json!({"target": 80, "published": number, "protocol": "tcp", "mode": "ingress"});
        let mut web = spec();
        web.ports = from_value(numbers.iter().map(port).collect()).expect("valid ports");
        let applied = admission::apply(&cluster.state, &cluster.env, &application(&[("web", web)]), false);
        let mut transaction = applied.expect("it is valid").transaction;
        check_write(&cluster.state, &mut transaction, has_host_access).expect("it is allowed");
        cluster.commit(&transaction);
        Vec::from_iter(cluster.assigned(cluster.service("web").id).node_access.loopback_ports)
    };
    assert_eq!(publish(&[8080], true), [8080]);
    assert_eq!(publish(&[8080, 5000], false), [8080]);
    assert_eq!(publish(&[8080, 5000, 9090], true), [8080, 9090]);
}

#[test]
fn the_native_api_keeps_policies_within_the_budget_of_their_namespace() {
    for (port, policy_max, fitting, limit) in [
        (json!(80), 1024, 2, "2048 combinations"),
        (json!("main"), 64, 4, "256 named ports"),
    ] {
        let mut cluster = Cluster::new();
        let mut store = |number: usize, ports: usize| {
            let mut written = policy(json!({"ingress": [{"ports": vec![json!({ "port": port }); ports]}]}));
            written.metadata.name = name(&format!("policy-{number}"));
            cluster.store(&written, false)
        };
        for number in 0..fitting {
            store(number, policy_max).expect("it fits");
        }
        let error = store(fitting, 1).expect_err("the namespace is full");
        assert!(error.reason.contains(limit), "{error}");
        store(0, policy_max - 1).expect("it shrinks");
        store(fitting, 1).expect("there is room");
    }
}

fn memory_usage(cluster: &Cluster) -> u64 {
    gantry_reconcile::quota_usage(
        &cluster.state,
        &name("shop"),
        &ReplicaQuota::default(),
        &Measure::memory_limits(),
    )
}

#[test]
fn projected_files_count_toward_the_memory_quota() {
    for (entries, mib) in [(0, 64), (3, 67), (100, 80)] {
        let mut cluster = Cluster::new();
        let mut spec = pod("db", 5432);
        spec.template.first_mut().resources.memory_limit = Some(gantry_model::ByteSize::mib(64));
        let source = json!({"all_keys": {"kind": "config", "name": "site", "optional": false}});
        let mut files = vec![json!({"mode": 0, "source": source}); entries];
        files.push(json!({"path": "token", "mode": 0, "source": {"token": {"lifetime": 600_000}}}));
        let volume = json!({"name": "site", "memory": true, "projection": {"files": files}});
        spec.template.volumes = from_value(json!([volume])).expect("a valid volume");
        cluster.apply(&application(&[("db", spec)]));
        let used = memory_usage(&cluster);
        assert_eq!(used, gantry_model::ByteSize::mib(mib).0);
    }
}

#[test]
fn quota_counts_the_template_of_an_adopted_replica() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let limited = |mib| {
        let mut spec = pod("db", 5432);
        spec.template.first_mut().resources.memory_limit = Some(gantry_model::ByteSize::mib(mib));
        spec
    };
    cluster.run_pod(1, "db", limited(64), true);
    cluster.run_pod(2, "bare", limited(512), true);
    let before = memory_usage(&cluster);
    let service = cluster.service("db");
    assert!(service.rollout.is_none());
    let mut revision = service.revision_record("adoption".to_string());
    revision.number = 2;
    revision.spec = std::sync::Arc::clone(&cluster.service("bare").spec);
    let transfer = Op::Transfer {
        replica: ReplicaId(2),
        service: service.id,
        slot: gantry_model::object::Slot::Index(2),
        revision: 2,
    };
    let ops = vec![Op::put(Object::Revision(revision)), transfer];
    cluster.commit(&Transaction::new(Timestamp(1), ops));
    assert!(memory_usage(&cluster) > before);
}

#[test]
fn metadata_of_replicas_is_limited_per_namespace() {
    let mut cluster = Cluster::with_db();
    cluster.run_pod(2, "db", pod("db", 5432), true);
    let annotate = |cluster: &Cluster| {
        let replica = cluster.state.replica(ReplicaId(1)).expect("it exists");
        let mut metadata = replica.metadata().clone();
        metadata.annotations.set.insert("note".to_string(), "text".to_string());
        admission::replicas::set_metadata(&cluster.state, &cluster.env, replica, metadata, false)
    };
    annotate(&cluster).expect("there is room");
    let mut metadata = Box::<ReplicaMetadata>::default();
    metadata.document.0.resize(64 << 20, 0);
    let replica = ReplicaId(2);
    let ops = vec![Op::SetMetadata { replica, metadata }];
    cluster.commit(&Transaction::new(Timestamp(1), ops));
    let error = annotate(&cluster).expect_err("the namespace is full");
    assert!(error.reason.contains("metadata of its replicas"), "{error}");
}

#[test]
fn an_editor_may_join_the_pod_network_but_not_configure_it() {
    let cluster = Cluster::new();
    let admit = |spec| {
        let mut decision = admission::apply(&cluster.state, &cluster.env, &application(&[("web", spec)]), false)?;
        check_write(&cluster.state, &mut decision.transaction, false)
    };
    assert_eq!(admit(pod("web", 80)), Ok(()));
    let mut internal = pod("web", 80);
    internal
        .networks
        .values_mut()
        .for_each(|attachment| attachment.internal = true);
    let error = admit(internal).expect_err("it would cut off all pods");
    assert!(error.reason.contains("shared by all namespaces"), "{error}");
}

#[test]
fn dual_stack_reaches_running_services_unless_they_disable_ipv6() {
    let mut cluster = Cluster::with_db();
    let has_ipv6 = |cluster: &Cluster| cluster.assigned(cluster.service("db").id).networks[POD_NETWORK].ipv6;
    for is_on in [true, false, true] {
        let mut record = cluster.state.cluster().expect("it is initialized").clone();
        record.config.dual_stack = is_on;
        let pending = cluster.pending_after(&Transaction::new(Timestamp(1), vec![Op::put(record)]), NodeId(1));
        assert!(pending.contains(&AssignmentKey::Frontend(cluster.service("db").id)));
        assert_eq!(has_ipv6(&cluster), is_on);
    }
    let mut without = pod("db", 5432);
    let sysctls = &mut without.template.first_mut().spec.sysctls;
    sysctls.insert("net.ipv6.conf.all.disable_ipv6".to_string(), "1".to_string());
    cluster.apply(&application(&[("db", without)]));
    assert!(!has_ipv6(&cluster));
}
