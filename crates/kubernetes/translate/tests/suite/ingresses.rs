//! Ingresses, and the statuses that they share with Services.

use gantry_kube_objects::Json;

use crate::cluster::Cluster;

const SITE: &str = "spec: {rules: [{host: shop.test, http: {paths: [
    {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}";

#[test]
fn a_second_ingress_for_a_host_and_path_is_accepted_with_a_warning() {
    let mut cluster = Cluster::new();
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    cluster.apply("Ingress/old", SITE);
    cluster.skip(1);
    cluster.apply("Ingress/new", SITE);
    let reason = "the older Ingress default/old gets the requests for shop.test/";
    cluster.assert_warned(reason);
    cluster.apply("Ingress/old", "metadata: {labels: {changed: 'true'}}");
    let event = format!("Ingress/new Overridden: {reason} as long as it exists");
    assert_eq!(cluster.events("Warning"), [event]);
}

#[test]
fn hosts_without_a_secret_get_certificates_on_request() {
    let mut cluster = Cluster::new();
    cluster.apply("Ingress/site", SITE);
    cluster.apply(
        "Ingress/site",
        "metadata: {annotations: {gantry.io/acme: ops@shop.test}}",
    );
    cluster.assert_warned("gantry.io/acme has no effect");
    let due = |cluster: &Cluster| {
        let due = gantry_leader::tasks::certificate::due(cluster.state(), gantry_model::Timestamp(0));
        Vec::from_iter(due.iter().map(|order| format!("{} in {}", order.host, order.secret)))
    };
    cluster.apply("Ingress/site", "spec: {tls: [{hosts: [shop.test]}]}");
    assert_eq!(due(&cluster), ["shop.test in tls-shop.test"]);

    let wildcard = "spec: {tls: [{hosts: ['*.test']}]}";
    assert!(
        cluster.try_patch("Ingress/site", "", wildcard).is_err(),
        "it needs a DNS provider"
    );
    cluster.apply(
        "Ingress/site",
        "metadata: {annotations: {gantry.io/acme-dns: provider}}",
    );
    cluster.apply("Ingress/site", wildcard);
    assert_eq!(due(&cluster), ["*.test in wildcard-tls-test"]);
}

#[test]
fn a_written_address_replaces_those_of_the_nodes_until_it_is_removed() {
    let balancer = "spec: {type: LoadBalancer, ports: [{port: 8080}]}";
    for (object, spec) in [("Service/balanced", balancer), ("Ingress/site", SITE)] {
        let mut cluster = Cluster::new();
        cluster.apply(object, spec);
        let status = |cluster: &Cluster| cluster.get(object).at("status.loadBalancer").clone();
        let of_nodes = status(&cluster);
        let written = "status: {loadBalancer: {ingress: [{hostname: balancer.test}]}}";
        assert_eq!(cluster.try_patch(object, "status", written), Ok(()));
        cluster.apply(object, "metadata: {labels: {changed: 'true'}}");
        assert_eq!(status(&cluster)["ingress"][0]["hostname"], "balancer.test", "{object}");
        let removed = "status: {loadBalancer: {ingress: null}}";
        assert_eq!(cluster.try_patch(object, "status", removed), Ok(()));
        assert_eq!(status(&cluster), of_nodes, "{object}");
    }
}

#[test]
fn a_new_ingress_gets_the_stored_default_class() {
    let mut cluster = Cluster::new();
    cluster.apply("Ingress/before", SITE);
    let class = "{metadata: {annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}},
        spec: {controller: example.com/ingress}}";
    cluster.apply("IngressClass/other", class);
    cluster.apply("Ingress/after", SITE);
    assert!(!cluster.get("Ingress/before").has("spec.ingressClassName"));
    assert_eq!(cluster.get("Ingress/after").text("spec.ingressClassName"), "other");
}
