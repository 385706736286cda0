//! The DNS-01 challenge, with Knot as the DNS server.

use gantry_tests::{Cluster, ClusterSpec, Kubernetes, Lab, until};

use super::{Pebble, page};
use crate::kubernetes::gateways::definition;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 20,
};

const KEY: &str = "c2VjcmV0IG9mIHRoZSB0ZXN0J3MgVFNJRyBrZXkgISE=";

const KNOT: &str = "
server:
  listen: 10.77.0.1@53
  rundir: /srv
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: /srv
key:
  - id: acme
    algorithm: hmac-sha256
    secret: KEY
acl:
  - id: challenges
    key: acme
    action: update
    update-type: TXT
zone:
  - domain: shop.test
    file: ZONE
    acl: challenges
";

/// The wildcard record also matches `_acme-challenge`, and must not be taken for a delegation.
const ZONE: &str = "\
$TTL 1
@ SOA ns ops 1 60 60 60 1
@ NS ns
ns A 10.77.0.1
* CNAME balancer.elsewhere.test.
_acme-challenge.apps CNAME delegated
";

const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: [httpd, -f, -h, /etc]
    x-gantry:
      ingress:
        host: www.shop.test
        port: 80
        tls: { acme: { directory: "https://10.77.0.1:14000/dir", dns: provider, domain: "*.shop.test" } }
secrets:
  provider: { file: ./provider.env, name: knot }
"#;

const KUBERNETES: &str = r#"
apiVersion: v1
kind: Secret
metadata: { name: provider }
stringData: { HTTPREQ_ENDPOINT: "http://10.77.0.1:8053/dns", HTTPREQ_USERNAME: a, HTTPREQ_PASSWORD: b, DNS_RESOLVER: 10.77.0.1 }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: apps
  annotations:
    gantry.io/acme: ops@shop.test
    gantry.io/acme-directory: https://10.77.0.1:14000/dir
    gantry.io/acme-dns: provider
spec:
  tls: [{ hosts: ["*.apps.shop.test"] }]
  rules:
    - host: a.apps.shop.test
      http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: web, port: { number: 80 } } } }] }
"#;

const GATEWAY: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: { name: front }
spec:
  gatewayClassName: gantry
  listeners:
    - name: https
      port: 443
      protocol: HTTPS
      hostname: "*.shop.test"
      tls:
        options: { gantry.io/acme: ops@shop.test, gantry.io/acme-directory: "https://10.77.0.1:14000/dir", gantry.io/acme-dns: provider }
"#;

/// Starts Knot and Pebble on the server's host, and makes Knot its resolver.
fn start_knot_and_pebble(cluster: &Cluster) -> Pebble {
    let zone = cluster.manifest("shop.test.zone", ZONE);
    let config = cluster.manifest("knot.conf", &KNOT.replace("ZONE", &zone).replace("KEY", KEY));
    let _ = cluster
        .lab
        .spawn("h1", "knot.log", &["/usr/sbin/knotd", "--config", &config]);
    // With systemd-resolved, the file is a link into /run. The mount is visible only to this host.
    let script = r#"file=$(readlink -m /etc/resolv.conf); [ -e "$file" ] || install -D /dev/null "$file"; mount --bind "$0" "$file""#;
    let resolv_conf = cluster.manifest("resolv.conf", "nameserver 10.77.0.1\n");
    let _ = cluster.lab.exec("h1", &["sh", "-c", script, &resolv_conf]).ok();
    until_no_challenge(cluster);
    let _ = cluster
        .gantry(&["cluster", "update", "--allow-address", "10.77.0.1"])
        .ok();
    let pebble = Pebble::start(cluster, "10.77.0.1:53");
    pebble.install_in_server(cluster);
    pebble
}

/// Waits until Knot serves the zone, and that has no TXT record.
fn until_no_challenge(cluster: &Cluster) {
    until("the zone has no TXT record", || {
        let command = [
            "/usr/sbin/knotc",
            "--socket",
            "/srv/knot.sock",
            "zone-read",
            "shop.test",
        ];
        let zone = cluster.lab.exec("h1", &command);
        let is_clean = zone.out.contains(" SOA ") && !zone.out.contains(" TXT ");
        is_clean.then_some(()).ok_or(zone.out + &zone.err)
    });
}

#[test]
fn a_wildcard_certificate_is_issued_as_soon_as_the_tsig_key_is_right() {
    let cluster = Cluster::start(SHAPE);
    let pebble = start_knot_and_pebble(&cluster);
    cluster.import_busybox(&["busybox:v1"]);
    let apply = |key: &str| {
        let provider = format!("RFC2136_NAMESERVER=ns.shop.test\nRFC2136_TSIG_KEY=acme\nRFC2136_TSIG_SECRET={key}\n");
        let _ = cluster.manifest("provider.env", &provider);
        let _ = cluster
            .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", SHOP)])
            .ok();
    };
    apply("d3Jvbmc=");
    until("the service reports the wrong key", || {
        let output = cluster.gantry(&["explain", "web"]).ok();
        let is_explained = output.contains("RFC2136_TSIG_SECRET is not the secret of the key acme");
        is_explained.then_some(()).ok_or(output)
    });

    apply(KEY);
    let root = pebble.root(&cluster);
    until("the certificate is served", || {
        page(&cluster, "www.shop.test", &Lab::address("h2"), &root)
    });
    until_no_challenge(&cluster);
    let refusal = cluster.gantry(&["secret", "rm", "-n", "shop", "knot"]);
    assert!(refusal.code != 0 && refusal.err.contains("web"), "{refusal:?}");
}

#[test]
fn a_webhook_serves_an_ingress_and_a_gateway_and_a_new_leader_cleans_up() {
    let Some(cluster) = Kubernetes::start_as(SHAPE) else {
        return;
    };
    let pebble = start_knot_and_pebble(&cluster);
    let webhook = cluster.manifest("webhook.py", include_str!("webhook.py"));
    let _ = cluster
        .lab
        .spawn("h1", "webhook.log", &["python3", &webhook, "/srv/knot.sock"]);
    let until_calls = |expected: &[&str]| {
        until("the webhook has received the calls", || {
            let log = std::fs::read_to_string(cluster.lab.dir("h1").join("webhook.log")).unwrap_or_default();
            // The lab writes the first line.
            log.lines()
                .skip(1)
                .eq(expected.iter().copied())
                .then_some(())
                .ok_or(log)
        });
    };
    let [present, cleanup] = ["/dns/present delegated.shop.test.", "/dns/cleanup delegated.shop.test."];
    until_calls(&["listening"]);
    let _ = cluster.apply(KUBERNETES).ok();
    until_calls(&["listening", present]);

    pebble.install_in_server(&cluster);
    until_calls(&["listening", present, cleanup, present, cleanup]);
    let root = pebble.root(&cluster);
    let node = Lab::address("h2");
    until("the Ingress has its certificate", || {
        page(&cluster, "a.apps.shop.test", &node, &root)
    });

    for manifest in [definition("GatewayClass"), definition("Gateway"), GATEWAY.to_string()] {
        let _ = cluster.apply(&manifest).ok();
    }
    until("the Gateway has its certificate", || {
        page(&cluster, "b.shop.test", &node, &root)
    });
    until_no_challenge(&cluster);
}
