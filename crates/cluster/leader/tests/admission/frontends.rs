//! Stored frontends and routes, from admission to node assignments.

use std::collections::BTreeSet;

use gantry_leader::admission::policy::check_write;
use gantry_leader::admission::resources;
use gantry_leader::dispatch::{Subscriptions, common_assignment};
use gantry_model::assignment::{Assignment, AssignmentKey, FrontendAssignment};
use gantry_model::object::{NodeFacts, Replica};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::resource::{GATEWAY_API_GROUP, Kind, Resource, ResourceKey, Spec};
use gantry_model::spec::{EndpointMode, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{NoAcks, View, reconcile};
use gantry_state::{Object, Op, Outcome, Precondition, PreconditionFailure, Transaction};
use serde_json::{Value, from_value, json};

use super::{Cluster, DeleteScope, admission, application, name, spec};

pub(super) const ADMIN: bool = true;
pub(super) const EDITOR: bool = false;

pub(super) fn resource(qualified: &str, spec: Value) -> Resource {
    let (namespace, own) = qualified.split_once('/').expect("a qualified name");
    let spec: Spec = from_value(spec).expect("a valid spec");
    Resource::new(Some(name(namespace)), name(own), spec)
}

/// Maps port 80 to 8080 on the namespace's default network.
pub(super) fn frontend(qualified: &str, (key, value): (&str, &str), published: Option<u16>) -> Resource {
    let (namespace, _) = qualified.split_once('/').expect("a qualified name");
    let port = |number: u16| json!({ "target": 8080, "published": number, "protocol": "tcp", "mode": "ingress" });
    let spec = json!({
        "selector": { key: value },
        "networks": [{ "name": format!("{namespace}_default") }],
        "ports": [{ "protocol": "tcp", "port": 80, "target": 8080 }],
        "published": Vec::from_iter(published.map(port)),
    });
    resource(qualified, json!({ "frontend": spec }))
}

pub(super) fn route(qualified: &str, host: &str, frontend: &str) -> Resource {
    resource(qualified, json!({ "route": { "rules": [rule(host, Some(frontend))] } }))
}

/// A rule for port 80 of a frontend, or of the service that has the rule.
fn rule(host: &str, frontend: Option<&str>) -> Value {
    json!({ "host": host, "path": "/", "backends": [{ "target": { "frontend": frontend, "port": 80 } }] })
}

/// A service without a frontend, with the labels `app=web` and `color`.
fn workload(color: &str) -> ServiceSpec {
    let mut spec = spec();
    spec.endpoint_mode = EndpointMode::None;
    spec.networks = [(name("default"), Default::default())].into();
    spec.template.labels = from_value(json!({ "app": "web", "color": color })).expect("valid labels");
    spec
}

impl Cluster {
    pub(super) fn store(&mut self, resource: &Resource, has_host_access: bool) -> Result<ServiceId, ApiError> {
        let mut admitted = match self.state.resource(&resource.key()) {
            Some(_) => resources::update(&self.state, &self.env, resource, 0)?,
            None => resources::create(&self.state, &self.env, resource)?,
        };
        check_write(&self.state, &mut admitted.transaction, has_host_access)?;
        self.commit(&admitted.transaction);
        Ok(ServiceId(admitted.resource.metadata.uid.0))
    }

    #[track_caller]
    fn assert_refused(&mut self, resource: &Resource, has_host_access: bool, text: &str) {
        let error = self.store(resource, has_host_access).expect_err(text);
        assert!(error.reason.contains(text), "{error}");
    }

    /// Runs replica 1 of `blue` and replica 2 of `green`.
    pub(super) fn with_two_colors() -> Self {
        let mut cluster = Self::new();
        cluster.add_node(NodeFacts::default());
        cluster.apply(&application(&[
            ("blue", workload("blue")),
            ("green", workload("green")),
        ]));
        for (number, service) in [(1_u8, "blue"), (2, "green")] {
            let id = ReplicaId(number.into());
            let replica: Replica = from_value(json!({
                "id": id, "service": cluster.service(service).id, "namespace": "shop", "service_name": service,
                "slot": { "index": 1 }, "revision": 1, "created_at": 0,
            }))
            .expect("a valid replica");
            let assign = Op::Assign {
                replica: id,
                node: NodeId(1),
                address: [10, 128, 1, number + 1].into(),
                devices: Vec::new(),
                explanation: None,
            };
            let observed = Observed {
                phase: Phase::Running,
                ready: true,
                ..Observed::default()
            };
            let ops = vec![
                Op::put(Object::Replica(replica)),
                assign,
                Op::Observe { replica: id, observed },
            ];
            cluster.commit(&Transaction::new(Timestamp(1), ops));
        }
        cluster
    }

    pub(super) fn assigned(&self, id: ServiceId) -> FrontendAssignment {
        match common_assignment(&self.state, &AssignmentKey::Frontend(id)) {
            Some(Assignment::Frontend(assignment)) => FrontendAssignment::clone(&assignment),
            other => panic!("{other:?}"),
        }
    }

    fn endpoints(&self, id: ServiceId) -> Vec<u64> {
        self.assigned(id)
            .endpoints
            .iter()
            .map(|endpoint| endpoint.replica.0)
            .collect()
    }

    /// Commits a transaction, and returns the assignments that it makes pending for a node.
    pub(super) fn pending_after(&mut self, transaction: &Transaction, node: NodeId) -> BTreeSet<AssignmentKey> {
        let mut subscriptions = Subscriptions::of(self.state.clone());
        subscriptions.open(node);
        let (_, changes) = self.state.apply(self.state.revision() + 1, 1, transaction);
        subscriptions.changed(self.state.clone(), &changes);
        subscriptions.take(node).keys
    }
}

#[test]
fn only_the_ports_of_an_admins_frontend_answer_on_loopback() {
    let mut cluster = Cluster::with_two_colors();
    for (qualified, port, has_host_access) in [("shop/first", 30080, ADMIN), ("shop/second", 30081, EDITOR)] {
        let written = frontend(qualified, ("app", "web"), Some(port));
        let id = cluster.store(&written, has_host_access).expect("it is valid");
        let loopback_ports = cluster.assigned(id).node_access.loopback_ports;
        assert_eq!(loopback_ports.contains(&port), has_host_access);
        let again = resources::update(&cluster.state, &cluster.env, &written, 0).expect("it is valid");
        assert!(again.transaction.ops.is_empty());
    }
}

#[test]
fn selector_spans_services_and_can_change_without_changing_the_address() {
    let mut cluster = Cluster::with_two_colors();
    let all = frontend("shop/web", ("app", "web"), None);
    let id = cluster.store(&all, EDITOR).expect("it is valid");
    let before = cluster.assigned(id);
    assert_eq!(cluster.endpoints(id), [1, 2]);
    assert!(before.networks["shop_default"].vip.is_some());
    let unchanged = resources::update(&cluster.state, &cluster.env, &all, 0).expect("it is valid");
    assert_eq!(
        (unchanged.transaction.ops.len(), unchanged.resource.metadata.generation),
        (0, 1)
    );

    for (selector, expected) in [(("color", "green"), 2), (("gantry.service", "blue"), 1)] {
        let changed = frontend("shop/web", selector, None);
        assert_eq!(cluster.store(&changed, EDITOR), Ok(id));
        assert_eq!(cluster.endpoints(id), [expected]);
        assert_eq!(cluster.assigned(id).networks, before.networks);
    }
    let mut foreign = frontend("bank/web", ("app", "web"), None);
    if let Spec::Frontend(spec) = &mut foreign.spec {
        spec.networks[0].name = "shop_default".to_string();
    }
    cluster.assert_refused(&foreign, EDITOR, "network 'shop_default' outside the namespace");
    let foreign = cluster.store(&foreign, ADMIN).expect("it is valid");
    assert!(
        cluster.endpoints(foreign).is_empty(),
        "a selector stays in its namespace"
    );
}

#[test]
fn deleting_a_service_drains_its_replicas_from_every_frontend() {
    let mut cluster = Cluster::with_two_colors();
    let ids = [("shop/all", ("app", "web")), ("shop/live", ("color", "blue"))].map(|(name, selector)| {
        cluster
            .store(&frontend(name, selector, None), EDITOR)
            .expect("it is valid")
    });
    let blue = DeleteScope::Named(vec![name("blue")]);
    let deletion = admission::delete(&cluster.state, &cluster.env, &name("shop"), &blue).expect("it exists");
    cluster.commit(&deletion.transaction);
    let step = |cluster: &Cluster| {
        let state = &cluster.state;
        let now = Timestamp(2);
        let acks = &NoAcks;
        let plan = reconcile(&View { state, now, acks }, cluster.service("blue").id, &mut || {
            ReplicaId(9)
        });
        Transaction::new(now, plan.ops)
    };
    let drain = step(&cluster);
    let pending = cluster.pending_after(&drain, NodeId(1));
    assert!(
        ids.iter().all(|id| pending.contains(&AssignmentKey::Frontend(*id))),
        "{pending:?}"
    );
    assert_eq!(ids.map(|id| cluster.endpoints(id)), [vec![2], vec![]]);
    let unacknowledged = step(&cluster);
    cluster.commit(&unacknowledged);
    let desired = cluster.state.replica(ReplicaId(1)).map(|replica| replica.desired);
    assert_eq!(desired, Some(Desired::Drain));

    let all = admission::delete(&cluster.state, &cluster.env, &name("shop"), &DeleteScope::All).expect("it exists");
    cluster.commit(&all.transaction);
    assert!(ids.iter().all(|id| cluster.state.frontend(*id).is_none()));
}

#[test]
fn policy_of_a_selected_service_reaches_the_nodes_that_publish_the_port() {
    let mut cluster = Cluster::with_two_colors();
    let mut closed = workload("blue");
    closed.policy = Some(Vec::new());
    cluster.apply(&application(&[("blue", closed)]));
    let published = frontend("shop/web", ("app", "web"), Some(8080));
    let admitted = resources::create(&cluster.state, &cluster.env, &published).expect("it is valid");
    // The other selected service can get a NetworkPolicy without being changed.
    let [blue, green] = ["blue", "green"].map(|name| cluster.service(name).id);
    let expected = [blue, green, ServiceId(admitted.resource.metadata.uid.0)];
    let pending = cluster.pending_after(&admitted.transaction, NodeId(2));
    assert_eq!(pending, BTreeSet::from(expected.map(AssignmentKey::Frontend)));
}

#[test]
fn claims_are_exclusive_across_services_frontends_and_routes() {
    let mut cluster = Cluster::new();
    let mut web = spec();
    web.ports = from_value(json!([{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }]))
        .expect("valid ports");
    web.ingress = from_value(json!([rule("shop.test", None)])).expect("valid rules");
    let any = ("app", "web");
    let concurrent = resources::create(&cluster.state, &cluster.env, &frontend("shop/web", any, None));
    cluster.apply(&application(&[("web", web)]));
    let late = concurrent.expect("the name was free").transaction;
    let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &late);
    assert!(
        matches!(outcome, Outcome::Rejected(PreconditionFailure::Claimed(_))),
        "{outcome:?}"
    );
    for refused in [
        frontend("shop/web", any, None),
        frontend("shop/other", any, Some(8080)),
        route("shop/web", "other.test", "web"),
        route("bank/other", "shop.test", "web"),
    ] {
        cluster.assert_refused(&refused, ADMIN, "service shop/web");
    }
    let overlapping = cluster.store(&route("shop/other", "shop.test", "web"), EDITOR);
    assert!(overlapping.is_ok(), "a route of the same namespace may share the match");
    let owned = cluster.service("web").frontend_resource().expect("it has a frontend");
    let error = resources::delete(&cluster.state, &cluster.env, &owned.key(), 0).expect_err("it is owned");
    assert!(error.reason.contains("owned by service shop/web"), "{error}");

    assert!(cluster.store(&frontend("shop/api", any, None), ADMIN).is_ok());
    let apply = |spec| admission::apply(&cluster.state, &cluster.env, &application(&[("api", spec)]), false);
    assert_eq!(apply(spec()).err().map(|error| error.code), Some(ErrorCode::Conflict));
    assert!(
        apply(workload("blue")).is_ok(),
        "a service without a frontend may share its name"
    );
}

#[test]
fn editor_cannot_capture_hosts_or_low_ports() {
    let mut cluster = Cluster::with_two_colors();
    let blue = ("color", "blue");
    let green = ("color", "green");
    let mut bank = route("bank/site", "bank.test", "teller");
    if let Spec::Route(spec) = &mut bank.spec {
        spec.rules[0].path = "/login".parse().expect("a valid path");
    }
    assert!(cluster.store(&bank, EDITOR).is_ok());
    cluster.assert_refused(&route("shop/a", "bank.test", "web"), EDITOR, "of another namespace");
    cluster.assert_refused(&route("shop/a", "*", "web"), EDITOR, "without a host");
    cluster.assert_refused(&frontend("shop/web", blue, Some(25)), EDITOR, "below 1024");

    assert!(cluster.store(&frontend("shop/web", blue, Some(25)), ADMIN).is_ok());
    assert!(cluster.store(&frontend("shop/web", green, Some(25)), EDITOR).is_ok());
    cluster.assert_refused(&frontend("shop/web", green, Some(22)), EDITOR, "below 1024");
}

#[test]
fn only_an_admin_routes_the_names_and_addresses_of_machines() {
    let hosts =
        "localhost app.localhost localhost.localdomain ip6-localhost 127.0.0.1 127.1 0x7f000001 192.0.2.1 Alpha";
    for host in hosts.split(' ') {
        let mut cluster = Cluster::with_two_colors();
        cluster.assert_refused(&route("shop/a", host, "web"), EDITOR, "of a machine");
        assert!(cluster.store(&route("shop/a", host, "web"), ADMIN).is_ok(), "{host}");
        assert!(cluster.store(&route("shop/a", host, "api"), EDITOR).is_ok(), "{host}");
    }
    for host in ["alpha.example.org", "beta", "1.example.org"] {
        let stored = Cluster::with_two_colors().store(&route("shop/a", host, "web"), EDITOR);
        assert!(stored.is_ok(), "{host}");
    }
}

#[test]
fn certificates_and_the_networks_of_stored_frontends_are_in_use() {
    let mut cluster = Cluster::new();
    let mut manifest = application(&[("web", spec())]);
    manifest.secrets.insert(name("own"), super::secret("one"));
    cluster.apply(&manifest);
    let keys = [
        ResourceKey::new(Kind::Secret, "shop", "own"),
        ResourceKey::new(Kind::Secret, "shop", "routed"),
        ResourceKey::new(Kind::Network, "", "back"),
    ];
    let used = |cluster: &mut Cluster| {
        keys.clone().map(|key| {
            let transaction = Transaction::new(Timestamp(1), Vec::new()).requiring(Precondition::Unused(key));
            let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &transaction);
            matches!(outcome, Outcome::Rejected(_))
        })
    };
    assert_eq!(used(&mut cluster), [false; 3]);

    let with_tls = |mut rule: Value, secret: Value| {
        rule["tls"] = json!({ "secret": secret });
        rule
    };
    let id = cluster.state.all_data().next().expect("it is stored").id;
    let own = with_tls(rule("a.example.org", None), json!({ "source": "own", "id": id }));
    cluster.edit("web", |web| {
        std::sync::Arc::make_mut(&mut web.spec)
            .ingress
            .push(from_value(own).expect("a valid rule"));
    });
    let routed = with_tls(rule("b.example.org", Some("front")), json!({ "source": "routed" }));
    let attached = json!({ "selector": {}, "networks": [], "status": { "networks": { "back": {} } } });
    for (uid, stored) in [
        (1, json!({ "route": { "rules": [routed] } })),
        (2, json!({ "frontend": attached })),
    ] {
        let mut stored = resource("shop/front", stored);
        stored.metadata.uid = gantry_model::Uid(uid);
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(stored)]));
    }
    assert_eq!(used(&mut cluster), [true; 3]);
}

#[test]
fn editor_cannot_widen_a_shared_host_or_authenticate_outside_the_namespace() {
    let mut cluster = Cluster::with_two_colors();
    let with = |key: &str, value: Value| {
        let mut changed = rule("bank.test", Some("web"));
        changed[key] = value;
        resource("shop/site", json!({ "route": { "rules": [changed] } }))
    };
    assert!(cluster.store(&route("bank/site", "bank.test", "web"), EDITOR).is_ok());
    assert!(cluster.store(&route("shop/site", "bank.test", "web"), ADMIN).is_ok());
    let with_method = with("conditions", json!({ "method": "POST" }));
    cluster.assert_refused(&with_method, EDITOR, "of another namespace");
    let with_priority = with("conditions", json!({ "priority": 1 }));
    cluster.assert_refused(&with_priority, EDITOR, "of another namespace");
    cluster.assert_refused(&with("is_stream", json!(true)), EDITOR, "of another namespace");

    let forward = |backend: Value| {
        let settings = json!({ "url": "http://auth/check", "backend": backend });
        with("protections", json!({ "forward": settings }))
    };
    let local = json!({ "target": { "frontend": "auth", "port": 80 } });
    assert!(cluster.store(&forward(local), EDITOR).is_ok());
    let on_own_host = with(
        "protections",
        json!({ "forward": { "url": "https://$host/oauth2/auth" } }),
    );
    assert!(cluster.store(&on_own_host, EDITOR).is_ok());
    let foreign = json!({ "target": { "namespace": "bank", "frontend": "auth", "port": 80 } });
    for backend in [foreign, Value::Null] {
        cluster.assert_refused(&forward(backend.clone()), EDITOR, "authentication service");
        assert!(cluster.store(&forward(backend), ADMIN).is_ok());
    }
}

#[test]
fn only_the_leader_writes_a_derived_route() {
    let mut cluster = Cluster::new();
    let source_type = json!({ "group": GATEWAY_API_GROUP, "kind": "httproutes" });
    let source = resource(
        "shop/site",
        json!({ "generic": { "generic_type": source_type, "body": "e30=" } }),
    );
    let uid = cluster.store(&source, EDITOR).expect("it is valid");
    let attachment = json!({ "namespace": "edge", "gateway": "main", "listener": "http" });
    let mut foreign = rule("**.test", Some("web"));
    foreign["backends"][0]["target"]["namespace"] = json!("bank");
    let spec = json!({ "route": { "attachments": [attachment], "rules": [foreign] } });
    let mut derived = resource("shop/site_httproute", spec);
    cluster.assert_refused(&derived, ADMIN, "cannot refer to namespace");
    let owner = json!({ "kind": { "generic": source_type }, "name": "site", "uid": uid });
    derived.metadata.owners = vec![from_value(owner).expect("a valid owner")];
    derived.metadata.created_at = Timestamp(7);
    cluster.assert_refused(&derived, ADMIN, "Gateway API");

    let admitted = resources::put_derived(&cluster.state, &cluster.env, derived.clone()).expect("it is valid");
    cluster.commit(&admitted.transaction);
    let state = &cluster.state;
    let named = state.routes_naming(&name("bank"), &name("web"));
    assert_eq!(named, state.routes_attached_to(&name("edge"), &name("main")));
    assert_eq!(named[0].created_at, Timestamp(7));
    assert!(!state.has_ingress_rules());
    let repeated = resources::put_derived(state, &cluster.env, derived.clone()).expect("it is valid");
    assert!(repeated.transaction.ops.is_empty());
    assert!(resources::delete(state, &cluster.env, &derived.key(), 0).is_err());
    cluster.assert_refused(&route("shop/site_httproute", "shop.test", "web"), ADMIN, "Gateway API");
    assert!(cluster.store(&route("bank/site", "bank.test", "web"), EDITOR).is_ok());

    let orphaning = resources::delete_and_orphan(&cluster.state, &cluster.env, &source.key(), 0);
    cluster.commit(&orphaning.expect("it exists").transaction);
    let stored = cluster.state.resource(&derived.key());
    assert!(stored.is_some_and(Resource::is_derived), "it is left to the collector");
    assert!(resources::delete(&cluster.state, &cluster.env, &derived.key(), 0).is_ok());
}

#[test]
fn replicas_on_a_node_that_is_down_are_listed_as_lost_from_cluster_version_16() {
    let mut cluster = Cluster::with_two_colors();
    let id = cluster.service("blue").id;
    let ready = cluster.assigned(id);
    assert_eq!(ready.lost, []);
    let down = Op::MarkNodeDown {
        node: NodeId(1),
        ready_since: Timestamp(1),
    };
    cluster.commit(&Transaction::new(Timestamp(2), vec![down]));
    let mut lost = cluster.assigned(id);
    assert!(matches!(&lost.lost[..], [only] if only.host.replica == ReplicaId(1) && !only.is_replaced));

    let stop = Op::SetDesiredState {
        replica: ReplicaId(1),
        desired: Desired::Stop,
        reason: "replaced".into(),
    };
    cluster.commit(&Transaction::new(Timestamp(3), vec![stop]));
    let replaced = cluster.assigned(id);
    assert!(matches!(&replaced.lost[..], [only] if only.is_replaced));
    let delta = lost.delta_to(&replaced).expect("only replicas have changed");
    lost.apply_delta(&delta);
    assert_eq!(lost, replaced);

    let mut record = cluster.state.cluster().expect("it has one").clone();
    record.config.version = gantry_model::version::ClusterVersion::OLDEST;
    cluster.commit(&Transaction::new(Timestamp(4), vec![Op::put(Object::from(record))]));
    assert_eq!(cluster.assigned(id).lost, []);
}
