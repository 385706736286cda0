//! Automatic ACME certificates, issued by Pebble, the Let's Encrypt test server.

mod dns;
mod gateways;

use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, until, web_rootfs};

/// `lost.test` does not resolve, so the CA cannot validate it.
const SHOP: &str = r#"
name: shop
x-web: &web
  image: web:v1
  command: ["/usr/sbin/nginx", "-c", "/etc/nginx.conf"]
  configs: [{ source: site, target: /etc/nginx.conf }]
x-ca: &ca { email: ops@shop.test, directory: "https://10.77.0.1:14000/dir" }
services:
  web:
    <<: *web
    x-gantry: { ingress: { host: shop.test, port: 80, redirect: https, tls: { acme: *ca } } }
  lost:
    <<: *web
    x-gantry: { ingress: { host: lost.test, port: 80, tls: { acme: *ca } } }
configs:
  site:
    content: |
      daemon off;
      user root;
      error_log stderr;
      pid /tmp/nginx.pid;
      events {}
      http { server { listen 80; root /www; } }
"#;

/// Starts one server, `agents` agents and Pebble, and applies [`SHOP`]. Also returns the path of the manifest.
fn deploy(agents: usize) -> (Cluster, Pebble, String) {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 5,
    });
    let _ = cluster
        .gantry(&["cluster", "update", "--allow-address", "10.77.0.1:14000"])
        .ok();
    start_test_resolver(&cluster);
    let pebble = Pebble::start(&cluster, "127.0.0.1:8053");
    pebble.install_in_server(&cluster);
    let tar = web_rootfs(cluster.dir(), Path::new(env!("CARGO_BIN_EXE_load")));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
        .ok();
    let manifest = cluster.manifest("compose.yaml", SHOP);
    let _ = cluster.gantry(&["apply", "--wait", "-f", &manifest]).ok();
    (cluster, pebble, manifest)
}

#[test]
fn failed_validation_is_explained() {
    let (cluster, _, _) = deploy(1);
    until("the service reports its failure", || {
        let output = cluster.gantry(&["explain", "lost"]).ok();
        let is_explained = output.contains("no certificate for lost.test") && output.contains("retrying in");
        if is_explained { Ok(()) } else { Err(output) }
    });
}

#[test]
fn an_acme_server_on_loopback_is_refused() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["web:v1"]);
    let manifest = cluster.manifest("compose.yaml", &SHOP.replace("10.77.0.1", "127.0.0.1"));
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    until("the service reports the refusal", || {
        let output = cluster.gantry(&["explain", "lost"]).ok();
        let is_refused = output.contains("gantry cluster update --allow-address 127.0.0.1:14000");
        if is_refused { Ok(()) } else { Err(output) }
    });
}

#[test]
fn certificate_is_served_by_every_node_and_survives_another_apply() {
    let (cluster, pebble, manifest) = deploy(2);
    let root = pebble.root(&cluster);
    let until_served_everywhere = |what: &str| {
        for node in cluster.agents() {
            until(what, || page(&cluster, "shop.test", &Lab::address(&node), &root));
        }
    };
    until_served_everywhere("every node serves the certificate");

    let replicas = |service: &str| {
        cluster
            .replicas(service)
            .map(|all| ids(&all))
            .expect("replicas can be listed")
    };
    let before = replicas("web");
    let again = cluster.gantry(&["apply", "--wait", "-f", &manifest]).ok();
    assert!(again.contains("unchanged"), "{again}");
    until_served_everywhere("the certificate is still served");
    assert_eq!(
        before,
        replicas("web"),
        "issuing a certificate must not replace replicas"
    );
}

fn ids(replicas: &[serde_json::Value]) -> Vec<String> {
    replicas.iter().map(|replica| replica["id"].to_string()).collect()
}

/// Fetches a host's page over HTTPS from an address, trusting only the CA.
fn page(cluster: &Cluster, host: &str, address: &str, root: &Path) -> Result<(), String> {
    let resolve = format!("{host}:443:{address}");
    let url = format!("https://{host}/");
    let root = root.to_string_lossy();
    let command = [
        "curl",
        "-s",
        "-S",
        "-m",
        "5",
        "--cacert",
        &root,
        "--resolve",
        &resolve,
        &url,
    ];
    let result = cluster.lab.exec("h1", &command);
    if result.code == 0 { Ok(()) } else { Err(result.err) }
}

/// Starts a DNS server that resolves every name but `lost.test` to the first agent.
fn start_test_resolver(cluster: &Cluster) {
    let agent = Lab::address(&cluster.agents()[0]);
    let dns_server = [
        "pebble-challtestsrv",
        "-defaultIPv4",
        &agent,
        "-defaultIPv6",
        "",
        "-dns01",
        "127.0.0.1:8053",
    ];
    let disable_challenges = [
        "-http01",
        "",
        "-https01",
        "",
        "-tlsalpn01",
        "",
        "-management",
        "127.0.0.1:8055",
    ];
    let _ = cluster
        .lab
        .spawn("h1", "names.log", &[&dns_server[..], &disable_challenges].concat());
    until("lost.test fails to resolve", || {
        let body = r#"{"host": "lost.test"}"#;
        let url = "http://127.0.0.1:8055/set-servfail";
        let answer = cluster.lab.exec("h1", &["curl", "-s", "-S", "-f", "-d", body, url]);
        if answer.code == 0 { Ok(()) } else { Err(answer.err) }
    });
}

/// Pebble on the first host.
struct Pebble {
    certificate: PathBuf,
}

impl Pebble {
    fn start(cluster: &Cluster, resolver: &str) -> Self {
        let dir = cluster.dir();
        let certificate = dir.join("pebble.pem");
        let key = dir.join("pebble-key.pem");
        let mut openssl = Command::new("openssl");
        openssl.args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "2",
        ]);
        openssl.args(["-subj", "/CN=pebble", "-addext", "subjectAltName=IP:10.77.0.1"]);
        openssl.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        openssl.arg("-keyout").arg(&key).arg("-out").arg(&certificate);
        let result = openssl.output().expect("openssl can be run");
        assert!(result.status.success(), "{}", String::from_utf8_lossy(&result.stderr));
        let config = serde_json::json!({ "pebble": {
            "listenAddress": "10.77.0.1:14000", "managementListenAddress": "10.77.0.1:15000",
            "certificate": certificate, "privateKey": key, "httpPort": 80, "tlsPort": 443,
        }});
        let config = cluster.manifest("pebble.json", &config.to_string());
        let pebble = [
            "env",
            "PEBBLE_VA_NOSLEEP=1",
            // By default, Pebble rejects 5% of valid nonces, and three in a row fail an order.
            "PEBBLE_WFE_NONCEREJECT=0",
            "pebble",
            "-config",
            &config,
            "-dnsserver",
            resolver,
        ];
        let _ = cluster.lab.spawn("h1", "pebble.log", &pebble);
        // The server repeats a failed order only after a minute.
        until("the CA serves its directory", || {
            let url = "https://10.77.0.1:14000/dir";
            let answer = cluster.lab.exec("h1", &["curl", "-s", "-S", "-f", "-k", url]);
            if answer.code == 0 { Ok(()) } else { Err(answer.err) }
        });
        Self { certificate }
    }

    /// Restarts the server so that it trusts Pebble, as it would a private CA.
    fn install_in_server(&self, cluster: &Cluster) {
        cluster.process("server", "h1").kill();
        let trusted = format!("SSL_CERT_FILE={}", self.certificate.display());
        cluster.start_server_with("h1", &[&trusted]);
        cluster.until_servers(1);
        cluster.until_nodes_ready(cluster.shape.agents);
    }

    /// Returns the CA's root certificate.
    fn root(&self, cluster: &Cluster) -> PathBuf {
        let pem = until("the CA serves its root certificate", || {
            let result = cluster.lab.exec(
                "h1",
                &["curl", "-s", "-S", "-f", "-k", "https://10.77.0.1:15000/roots/0"],
            );
            if result.code == 0 {
                Ok(result.out)
            } else {
                Err(result.err)
            }
        });
        PathBuf::from(cluster.manifest("root.pem", &pem))
    }
}
