//! Services and Ingresses, from a write to their frontends, routes and views.

use gantry_auth::Principal;
use gantry_env::{Env, Seeded};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::Timestamp;
use gantry_model::object::{ClusterConfig, ClusterRecord, RootCertificate};
use gantry_model::resource::{Kind, ResourceKey, Spec};
use gantry_model::spec::IngressRule;
use gantry_state::{Op, Outcome, State, Transaction};
use serde_json::{Value, json};

use crate::{DeleteOptions, ObjectKey, Write, uid, verbs};

struct Cluster {
    state: State,
    env: Seeded,
    warnings: Vec<String>,
}

impl Cluster {
    fn new() -> Self {
        let record = ClusterRecord {
            name: "test".to_string(),
            created_at: Timestamp(1),
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig::default(),
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        };
        let mut state = State::default();
        let env = Seeded::new(1, Timestamp(1));
        state.apply(1, 1, &Transaction::new(env.now(), vec![Op::put(record)]));
        let warnings = Vec::new();
        Self { state, env, warnings }
    }

    fn write<T>(&mut self, step: impl FnOnce(&mut Write<'_>) -> Result<T, Status>) -> Result<T, Status> {
        let principal = Principal::admin("test");
        let mut write = Write::new(&self.state, &self.env, &principal, &[]);
        let result = step(&mut write)?;
        let (transaction, warnings) = write.finish();
        let (outcome, _) = self.state.apply(self.state.revision() + 1, 1, &transaction);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        self.warnings = warnings;
        Ok(result)
    }

    fn create(&mut self, kind: &str, name: &str, mut object: Value) -> Result<Value, Status> {
        let resource = ResourceType::named(KubeKind::from_name(kind));
        object.set("kind", kind);
        object.set("apiVersion", resource.api_version());
        object.set("metadata.namespace", "default");
        object.set("metadata.name", name);
        object.set("metadata.uid", uid::generate(&self.env));
        self.write(|write| Ok(verbs::put(write, resource, "", None, &object)?.value))
    }

    fn service(&mut self, name: &str, mut spec: Value) -> Result<Value, Status> {
        spec.set("selector", json!({"app": name}));
        spec.set_default("ports", json!([{"name": "web", "port": 8080, "targetPort": "http"}]));
        self.create("Service", name, json!({ "spec": spec }))
    }

    fn spec(&self, kind: Kind, name: &str) -> Option<&Spec> {
        Some(&self.state.resource(&ResourceKey::new(kind, "default", name))?.spec)
    }

    fn rules(&self, name: &str) -> Vec<&IngressRule> {
        match self.spec(Kind::Route, name) {
            Some(Spec::Route(route)) => route.rules.iter().collect(),
            _ => Vec::new(),
        }
    }

    #[track_caller]
    fn assert_warned(&self, text: &str) {
        assert!(
            self.warnings.iter().any(|warning| warning.contains(text)),
            "{:?}",
            self.warnings
        );
    }
}

fn ingress(port: Value) -> Value {
    let backend = json!({"service": {"name": "web", "port": port}});
    let paths = json!([{"path": "/api", "pathType": "Exact", "backend": backend}]);
    json!({"spec": {
        "rules": [{"host": "shop.test", "http": {"paths": paths}}], "defaultBackend": backend,
        "tls": [{"hosts": ["*.test"], "secretName": "later"}],
    }})
}

#[test]
fn source_ranges_restrict_the_ports_of_the_load_balancer_and_no_node_port() {
    for (ranges, ports, clients) in [
        ("192.0.2.9/24, fd00::/8", json!([80]), json!(["192.0.2.0/24"])),
        ("fd00::/8", json!([80]), json!([])),
        ("192.0.2.0/24, 0.0.0.0/0", json!([]), json!([])),
    ] {
        let annotations = json!({"service.beta.kubernetes.io/load-balancer-source-ranges": ranges});
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        let mut cluster = Cluster::new();
        let service = json!({"metadata": {"annotations": annotations}, "spec": spec});
        cluster.create("Service", "web", service).expect("it is valid");
        let Some(Spec::Frontend(frontend)) = cluster.spec(Kind::Frontend, "web") else {
            panic!("no frontend");
        };
        assert_eq!(json!(frontend.traffic.restricted_ports), ports);
        assert_eq!(json!(frontend.traffic.allowed_clients), clients);
    }
}

#[test]
fn a_port_of_an_external_ip_belongs_to_one_service() {
    let mut cluster = Cluster::new();
    for (name, address) in [("first", "192.0.2.1"), ("second", "192.0.2.2")] {
        cluster
            .service(name, json!({"externalIPs": [address]}))
            .expect("the address is free");
    }
    for (address, text) in [
        ("192.0.2.1", "already published by frontend default/first"),
        ("10.128.0.9", "in the cluster's pool"),
        ("fd00::1", "IPv6"),
    ] {
        let error = cluster
            .service("third", json!({"externalIPs": [address]}))
            .expect_err(text);
        assert!(error.code == 422 && error.message.contains(text), "{error}");
    }
}

#[test]
fn address_and_node_port_are_allocated_once_and_freed_by_a_deletion() {
    let mut cluster = Cluster::new();
    let web = cluster
        .service("web", json!({"type": "NodePort"}))
        .expect("it is valid");
    let address = web.at("spec.clusterIP");
    let port = &web["spec"]["ports"][0];
    let Some(Spec::Frontend(frontend)) = cluster.spec(Kind::Frontend, "web") else {
        panic!("no frontend");
    };
    assert_eq!(
        json!(frontend.status.networks.values().find_map(|network| network.vip)),
        *address
    );
    assert_eq!(json!(frontend.status.published[0].published), port["nodePort"]);

    let same = json!({"type": "NodePort", "clusterIP": address, "ports": [port]});
    for (spec, text) in [
        (json!({"clusterIP": address}), "provided IP is already allocated"),
        (json!({"clusterIP": "192.0.2.1"}), "not in the valid range"),
        (same.clone(), "provided port is already allocated"),
    ] {
        let error = cluster.service("other", spec).expect_err(text);
        assert!(error.code == 422 && error.message.contains(text), "{error}");
    }
    let deleted = cluster.write(|write| {
        verbs::delete(
            write,
            ResourceType::named(KubeKind::Service),
            &web,
            &DeleteOptions::default(),
        )
    });
    assert_eq!(deleted, Ok(None));
    assert_eq!(
        cluster
            .service("other", same)
            .expect("both are free")
            .at("spec.clusterIP"),
        address
    );
}

#[test]
fn a_load_balancer_whose_port_is_in_use_stays_pending() {
    let mut cluster = Cluster::new();
    for (name, published) in [("first", 2), ("second", 1)] {
        cluster
            .service(name, json!({"type": "LoadBalancer"}))
            .expect("it is valid");
        let frontend = cluster.spec(Kind::Frontend, name);
        assert!(
            matches!(frontend, Some(Spec::Frontend(spec)) if spec.status.published.len() == published),
            "{frontend:?}"
        );
    }
    cluster.assert_warned("port 8080/tcp is already published by frontend default/first");
}

#[test]
fn an_ingress_gets_the_named_port_of_a_service_that_is_created_later() {
    let mut cluster = Cluster::new();
    cluster
        .create("Ingress", "site", ingress(json!({"name": "web"})))
        .expect("it is valid");
    cluster.service("web", json!({})).expect("it is valid");
    let rules = cluster.rules("site").into_iter();
    let rules: Vec<_> = rules
        .map(|rule| {
            (
                rule.to_string(),
                rule.backend_refs().next().map(|to| to.port),
                rule.tls.is_some(),
            )
        })
        .collect();
    assert_eq!(
        rules,
        ["shop.test=/api", "shop.test/"].map(|text| (text.to_string(), Some(8080), true))
    );
}

#[test]
fn an_ingress_for_another_controller_is_not_exposed() {
    let mut cluster = Cluster::new();
    let mut internal = ingress(json!({"number": 80}));
    internal.set(
        "metadata.annotations",
        json!({"nginx.ingress.kubernetes.io/auth-tls-secret": "default/clients"}),
    );
    assert_eq!(
        cluster
            .create("Ingress", "site", internal.clone())
            .map_err(|error| error.code),
        Err(422)
    );
    internal.set("spec.ingressClassName", "internal");
    cluster.create("Ingress", "site", internal).expect("it is only stored");
    cluster.assert_warned("does not serve class \"internal\"");
    assert!(cluster.rules("site").is_empty());
}

#[test]
fn the_endpoints_of_a_service_are_listed_and_return_after_a_deletion() {
    let mut cluster = Cluster::new();
    cluster
        .service("web", json!({"clusterIP": "None"}))
        .expect("it is valid");
    let names = |cluster: &Cluster, kind: &str| -> Vec<String> {
        let entries = verbs::list(
            &cluster.state,
            ResourceType::named(KubeKind::from_name(kind)),
            Some("default"),
        );
        entries.into_iter().map(|entry| entry.key.name).collect()
    };
    assert_eq!(names(&cluster, "Service"), ["kubernetes", "web"]);
    assert_eq!(
        [names(&cluster, "Endpoints"), names(&cluster, "EndpointSlice")],
        [["kubernetes", "web"], ["kubernetes", "web-s0"]]
    );
    let resource = ResourceType::named(KubeKind::EndpointSlice);
    let slice = verbs::get(&cluster.state, resource, &ObjectKey::new("default", "web-s0")).expect("it is listed");
    assert_eq!(slice.value["metadata"]["labels"]["kubernetes.io/service-name"], "web");
    let deleted = cluster.write(|write| verbs::delete(write, resource, &slice.value, &DeleteOptions::default()));
    assert_eq!(
        (deleted, names(&cluster, "EndpointSlice")),
        (Ok(None), vec!["kubernetes".to_string(), "web-s0".to_string()])
    );
}

#[test]
fn a_service_that_is_created_beside_a_slice_does_not_miss_it() {
    let mut cluster = Cluster::new();
    let principal = Principal::admin("test");
    let metadata = json!({"namespace": "default", "name": "db", "uid": uid::generate(&cluster.env)});
    let service =
        json!({"kind": "Service", "apiVersion": "v1", "metadata": metadata, "spec": {"ports": [{"port": 80}]}});
    let mut write = Write::new(&cluster.state, &cluster.env, &principal, &[]);
    verbs::put(&mut write, ResourceType::named(KubeKind::Service), "", None, &service).expect("it is valid");
    let (late, _) = write.finish();

    let namespace = gantry_state::Key::Resource(ResourceKey::new(Kind::Namespace, "", "default"));
    let version = cluster.state.modified(&namespace);
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "db"}}, "addressType": "IPv4"});
    cluster.create("EndpointSlice", "db-1", slice).expect("it is valid");
    assert_eq!(cluster.state.modified(&namespace), version);
    let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &late);
    assert!(matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

#[test]
fn written_endpoints_and_slices_become_those_of_a_service_without_a_selector() {
    let mut cluster = Cluster::new();
    let listed = |cluster: &Cluster| match cluster.spec(Kind::Frontend, "db") {
        Some(Spec::Frontend(frontend)) => json!(frontend.endpoints),
        other => panic!("{other:?}"),
    };
    let ports = json!([{"name": "sql", "port": 5432}]);
    let subset =
        json!({"addresses": [{"ip": "192.0.2.1"}], "notReadyAddresses": [{"ip": "192.0.2.2"}], "ports": ports});
    let endpoints = cluster
        .create("Endpoints", "db", json!({"subsets": [subset]}))
        .expect("it is valid");
    cluster
        .create("Service", "db", json!({"spec": {"ports": ports}}))
        .expect("it is valid");
    let first = json!({"address": "192.0.2.1", "ports": {"sql": 5432}});
    assert_eq!(listed(&cluster), json!([first]));
    let resource = ResourceType::named(KubeKind::EndpointSlice);
    let mirror = verbs::get(&cluster.state, resource, &ObjectKey::new("default", "db-m0")).expect("it is mirrored");
    assert_eq!(mirror.value["endpoints"][1]["conditions"]["ready"], false);

    let frontend = gantry_state::Key::Resource(ResourceKey::new(Kind::Frontend, "default", "db"));
    let version = cluster.state.modified(&frontend);
    let mut renewed = endpoints.clone();
    renewed.set("metadata.annotations", json!({"leader": "db-0"}));
    let written = cluster.write(|write| {
        verbs::put(
            write,
            ResourceType::named(KubeKind::Endpoints),
            "",
            Some(&endpoints),
            &renewed,
        )
    });
    written.expect("it is valid");
    assert_eq!(cluster.state.modified(&frontend), version, "a lock changes no frontend");

    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "db"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.0.2.3"]}], "ports": [{"name": "sql", "port": 6432}],
    });
    let slice = cluster.create("EndpointSlice", "db-1", slice).expect("it is valid");
    assert_eq!(
        listed(&cluster),
        json!([first, {"address": "192.0.2.3", "ports": {"sql": 6432}}])
    );
    let deleted = cluster.write(|write| verbs::delete(write, resource, &slice, &DeleteOptions::default()));
    assert_eq!((deleted, listed(&cluster)), (Ok(None), json!([first])));
}

#[test]
fn lists_are_limited_in_total_before_they_are_translated() {
    let mut cluster = Cluster::new();
    let mut many = ingress(json!({"number": 80}));
    let entry = json!({"hosts": vec!["shop.test"; 512], "secretName": "later"});
    many.set("spec.tls", vec![entry.clone(); 2]);
    cluster
        .create("Ingress", "fits", many.clone())
        .expect("it is at the limit");
    many.set("spec.tls", vec![entry; 3]);
    let error = cluster
        .create("Ingress", "large", many)
        .expect_err("it has too many hosts");
    assert!(
        error.code == 422 && error.message.contains("1536 items in hosts"),
        "{error}"
    );
}

#[test]
fn network_policies_are_limited_singly_and_per_namespace() {
    let ports = |count: usize| json!({"spec": {"egress": [{"ports": vec![json!({"port": 80}); count]}]}});
    let terms = |count: usize| {
        let term = json!({"key": "app", "operator": "NotIn", "values": Vec::from_iter((1..count).map(|value| value.to_string()))});
        json!({"spec": {"podSelector": {"matchExpressions": [term]}}})
    };
    for (policy, text) in [(ports as fn(usize) -> Value, "combinations"), (terms, "selector terms")] {
        let mut cluster = Cluster::new();
        let error = cluster.create("NetworkPolicy", "large", policy(1025)).expect_err(text);
        assert!(error.code == 422 && error.message.contains(text), "{error}");
        let create = |name| cluster.create("NetworkPolicy", name, policy(1024)).expect("it fits");
        let [first, _] = ["a", "b"].map(create);
        let error = cluster.create("NetworkPolicy", "e", policy(2)).expect_err(text);
        assert!(error.code == 403 && error.message.contains(text), "{error}");

        let mut smaller = first.clone();
        let resource = ResourceType::named(KubeKind::NetworkPolicy);
        smaller.set("spec", policy(1022)["spec"].take());
        let updated = cluster.write(|write| verbs::put(write, resource, "", Some(&first), &smaller));
        updated.expect("it shrinks");
        cluster.create("NetworkPolicy", "e", policy(2)).expect("there is room");
    }
}
