//! The assessment of the Ingresses of another cluster.

use gantry_kube_objects::Json;
use gantry_kube_translate::migration::{Assessment, assess, is_export};
use serde_json::{Value, json};

/// Returns an Ingress of class `nginx` for `shop.test/NAME`, as kubectl prints it.
fn ingress(namespace: &str, name: &str, annotations: &[(&str, &str)]) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"name": "http"}}});
    let path = json!({"path": format!("/{name}"), "pathType": "Prefix", "backend": backend});
    let mut ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {
            "namespace": namespace, "name": name, "uid": "0b1c6f0e-5d0a-4c53-9d57-3f1f4c7a9e21", "resourceVersion": "812",
            "creationTimestamp": "2024-05-01T00:00:00Z", "managedFields": [{"manager": "helm", "operation": "Update"}],
            "ownerReferences": [{"apiVersion": "example.com/v1", "kind": "Site", "name": "shop", "uid": "1"}],
        },
        "spec": {"ingressClassName": "nginx", "rules": [{"host": "shop.test", "http": {"paths": [path]}}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    });
    for (key, value) in annotations {
        ingress["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] = json!(value);
    }
    ingress
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

/// Asserts that an object has one problem for each of the texts, and no other.
#[track_caller]
fn assert_problems(assessment: &Assessment, expected: &[&str]) {
    assert_eq!(assessment.problems.len(), expected.len(), "{assessment:#?}");
    for &text in expected {
        assert!(assessment.problems.concat().contains(text), "{text}: {assessment:#?}");
    }
}

#[test]
fn harmless_annotations_and_the_fields_of_a_server_are_no_problems() {
    let objects = [ingress(
        "shop",
        "web",
        &[("enable-access-log", "true"), ("proxy-body-size", "8m")],
    )];
    assert!(is_export(&objects));
    let found = assess(&objects);
    assert_problems(&found[0], &[]);
    assert!(found[0].notes.concat().contains("enable-access-log"));
}

#[test]
fn all_problems_of_an_ingress_are_reported() {
    let annotations = [
        ("enable-modsecurity", "true"),
        ("proxy-body-size", "large"),
        ("use-regex", "true"),
    ];
    let mut web = ingress("shop", "web", &annotations);
    web.set("spec.ingressClassName", "nginx-internal");
    web["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/(?!admin)");
    let expected = [
        "\"nginx-internal\" is not served",
        "enable-modsecurity",
        "proxy-body-size",
        "paths[0].path",
    ];
    assert_problems(&assess(&[web])[0], &expected);
}

#[test]
fn the_controller_of_an_exported_class_counts() {
    let mut web = ingress("shop", "web", &[]);
    let mut class = object(
        "networking.k8s.io/v1",
        "IngressClass",
        "nginx",
        &json!({"controller": "nginx.org/ingress-controller"}),
    );
    assert_problems(&assess(&[web.clone(), class.clone()])[0], &["nginx.org"]);
    class.set("spec.controller", "k8s.io/ingress-nginx");
    assert_problems(&assess(&[web.clone(), class.clone()])[0], &[]);
    class.set(
        "metadata.annotations",
        json!({"ingressclass.kubernetes.io/is-default-class": "true"}),
    );
    web.remove_at("spec.ingressClassName");
    assert_problems(&assess(&[web, class])[0], &["set it to \"nginx\""]);
}

#[test]
fn a_shared_host_needs_an_administrator_and_tls_in_each_namespace() {
    let mut web = ingress("shop", "web", &[]);
    web.set(
        "spec.tls",
        json!([{"hosts": ["shop.test"], "secretName": "certificate"}]),
    );
    let found = assess(&[web, ingress("blog", "posts", &[])]);
    assert_problems(&found[0], &["only another namespace has TLS for shop.test"]);
    assert!(found[0].notes.concat().contains("'shop.test' of another namespace"));
    assert_problems(&found[1], &[]);
    assert!(found[1].notes.concat().contains("shared with namespace blog"));
}

#[test]
fn the_order_of_the_export_does_not_matter() {
    let mut canary = ingress("shop", "web", &[("canary", "true"), ("canary-weight", "10")]);
    canary.set("metadata.name", "canary");
    let mut newer = ingress("shop", "api", &[]);
    newer.set("metadata.name", "again");
    newer.set("metadata.creationTimestamp", "2025-01-01T00:00:00Z");
    let found = assess(&[canary, newer, ingress("shop", "api", &[]), ingress("shop", "web", &[])]);
    assert_problems(&found[0], &["the older Ingress shop/api"]);
    for assessment in &found[1..] {
        assert_problems(assessment, &[]);
    }
}

#[test]
fn exported_services_provide_their_ports() {
    let ports = json!([{"name": "metrics", "port": 80, "nodePort": 30080}]);
    let spec = json!({"type": "NodePort", "clusterIP": "172.20.0.9", "selector": {"app": "web"}, "ports": ports});
    let found = assess(&[ingress("shop", "web", &[]), object("v1", "Service", "web", &spec)]);
    assert_eq!(found.len(), 1, "{found:#?}");
    assert_problems(&found[0], &["no such TCP port"]);
}

#[test]
fn middlewares_are_read_and_ingress_routes_are_reported() {
    let mut web = ingress("shop", "web", &[]);
    web.set("spec.ingressClassName", "traefik");
    web.set(
        "metadata.annotations",
        json!({"traefik.ingress.kubernetes.io/router.middlewares": "shop-strip@kubernetescrd"}),
    );
    let mut objects = vec![web];
    assert_problems(&assess(&objects)[0], &["kubectl get middlewares.traefik.io"]);
    objects.push(object(
        "traefik.io/v1alpha1",
        "Middleware",
        "strip",
        &json!({"stripPrefix": {"prefixes": ["/web"]}}),
    ));
    objects.push(object("traefik.io/v1alpha1", "IngressRoute", "api", &json!({})));
    let found = assess(&objects);
    assert_problems(&found[0], &[]);
    assert_problems(&found[1], &["is not read"]);
}

#[test]
fn the_settings_of_the_controller_are_not_lost_silently() {
    let mut config_map = object("v1", "ConfigMap", "ingress-nginx-controller", &Value::Null);
    let data = json!({"global-auth-url": "http://login.test/", "use-proxy-protocol": "true", "worker-processes": "4", "unknown": "1"});
    config_map.set("data", data);
    let public = ingress("shop", "public", &[("enable-global-auth", "false")]);
    let found = assess(&[config_map, ingress("shop", "private", &[("auth-url", "")]), public]);
    assert_problems(&found[0], &["--ingress-proxy-protocol", "data[unknown]"]);
    assert_problems(
        &found[1],
        &["add nginx.ingress.kubernetes.io/auth-url: \"http://login.test/\""],
    );
    assert_problems(&found[2], &[]);
}

#[test]
fn a_router_that_relies_on_the_certificate_of_traefik_is_reported() {
    let mut web = ingress("shop", "web", &[]);
    web.set("spec.ingressClassName", "traefik");
    web.set(
        "metadata.annotations",
        json!({"traefik.ingress.kubernetes.io/router.tls": "true"}),
    );
    assert_problems(&assess(&[web])[0], &["--default-tls"]);
}

#[test]
fn an_annotation_for_the_whole_host_must_be_repeated_in_other_namespaces() {
    let protection = ("denylist-source-range", "192.0.2.0/24");
    for annotation in [("server-alias", "b.test"), ("use-regex", "true")] {
        let web = ingress("shop", "web", &[annotation]);
        let admin = ingress("team", "admin", &[protection]);
        assert_problems(&assess(&[web.clone(), admin.clone()])[1], &[annotation.0]);
        assert_problems(&assess(&[admin, web.clone()])[0], &[annotation.0]);
        assert_problems(
            &assess(&[web, ingress("team", "admin", &[protection, annotation])])[1],
            &[],
        );
    }
}

#[test]
fn a_snippet_that_behaves_as_in_ingress_nginx_works_unchanged() {
    let snippet =
        "proxy_hide_header X-Powered-By; location = /robots.txt { allow all; } location ~ ^/data/ { deny all; }";
    let found = assess(&[ingress("shop", "web", &[("server-snippet", snippet)])]);
    assert_problems(&found[0], &[]);
    assert!(found[0].notes.concat().contains("404"));
}
