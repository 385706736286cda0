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
    cluster.assert_warned("the older Ingress default/old gets the requests for shop.test/");
    assert!(cluster.get("Ingress/new").has("status.loadBalancer"));
}
