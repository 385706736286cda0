//! The addresses that users supply do not reach the node's own services or other workloads, until an admin allows them.
//!
//! Commands run on `h1`, which is not a node, so that a server relays them as it does for any user.

use std::fs;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, until};

const NODE: &str = "h2";

/// Logs the path of each request. Port 8098 is a registry that refers its clients to port 8099, which has no objects.
const SERVER: &str = r#"
import http.server, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with open(sys.argv[1], "a") as log:
            print(self.server.server_port, self.path, file=log)
        if self.server.server_port == 8099:
            self.send_response(404)
        elif "server" in self.path:
            self.send_response(307)
            self.send_header("Location", "http://10.77.0.1:7600/healthz")
        elif "redirect" in self.path:
            self.send_response(307)
            self.send_header("Location", "http://127.0.0.1:8099/redirected")
        else:
            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Bearer realm="http://127.0.0.1:8099/token",service="test"')
        self.send_header("Content-Length", "0")
        self.end_headers()
    do_HEAD = do_PUT = do_GET
for port in 8098, 8099:
    threading.Thread(target=http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever).start()
threading.Event().wait()
"#;

const BANK: &str = r#"
name: bank
services:
  web:
    image: busybox:v1
    command: [sh, -c, "echo marker > /data/marker; exec httpd -f -p 8080 -h /data"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: { update_config: { monitor: 0s } }
volumes:
  data:
    x-gantry: { backup: { to: "s3:http://127.0.0.1:8099/bucket", secret: backup } }
secrets:
  backup: { external: true }
"#;

/// Starts a cluster with [`SERVER`] on the node's loopback address.
fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let script = cluster.manifest("server.py", SERVER);
    let log = cluster.manifest("requests", "");
    let _ = cluster
        .lab
        .spawn(NODE, "http.log", &["/usr/bin/python3", &script, &log]);
    until("the server responds", || {
        let output = cluster.lab.exec(NODE, &["curl", "-sS", "http://127.0.0.1:8099/"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let _ = cluster.manifest("requests", "");
    cluster
}

fn gantry(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.gantry(&line.split_whitespace().collect::<Vec<_>>())
}

fn requests(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.dir().join("requests")).expect("the log exists")
}

#[track_caller]
fn assert_refused(output: &CommandOutput, class: &str, address: &str) {
    let expected =
        format!("{class}, which a cluster admin must allow first: gantry cluster update --allow-address {address}");
    assert!(
        output.code != 0 && output.err.contains(&expected),
        "expected {expected:?}: {output:?}"
    );
}

/// Repeats a command until the server has received `request`, because a changed setting takes a moment to reach the node.
fn until_requested(cluster: &Cluster, line: &str, request: &str) -> CommandOutput {
    until(&format!("`{line}` requests {request}"), || {
        let output = gantry(cluster, line);
        match requests(cluster).contains(request) {
            true => Ok(output),
            false => Err(format!("{output:?}")),
        }
    })
}

#[test]
fn pulls_redirects_and_token_services_need_an_allowed_address() {
    let cluster = &start();
    let redirected = "image pull 127.0.0.1:8098/redirect:v1";
    let authenticated = "image pull 127.0.0.1:8098/private:v1";
    assert_refused(&gantry(cluster, redirected), "a loopback address", "127.0.0.1:8098");
    assert_eq!(requests(cluster), "");

    let _ = gantry(cluster, "cluster update --allow-address 127.0.0.1:8098").ok();
    // The cluster's own registry is an exception only if the reference names it.
    let output = until_requested(cluster, "image pull 127.0.0.1:8098/server:v1", "8098 /v2/server/");
    assert_refused(&output, "an address of a node or server", "10.77.0.1:7600");
    for (line, request) in [(redirected, "8098 /v2/redirect/"), (authenticated, "8098 /v2/private/")] {
        let output = until_requested(cluster, line, request);
        assert_refused(&output, "a loopback address", "127.0.0.1:8099");
    }
    assert!(!requests(cluster).contains("8099 "), "{}", requests(cluster));

    // Root on the node is not restricted, and its connections are not reused for others.
    let _ = cluster.gantry_on(NODE, &["image", "pull", "127.0.0.1:8098/redirect:v1"]);
    assert!(requests(cluster).contains("8099 /redirected"), "{}", requests(cluster));
    assert_refused(&gantry(cluster, redirected), "a loopback address", "127.0.0.1:8099");

    let _ = gantry(cluster, "cluster update --allow-address 127.0.0.0/8").ok();
    let _ = until_requested(cluster, authenticated, "8099 /token");
    let error = gantry(cluster, "cluster update --disallow-address 127.0.0.1").fails_with(1);
    assert!(error.contains("is not an entry"), "{error}");
    let shown = gantry(cluster, "cluster update --disallow-address 127.0.0.0/8").ok();
    assert!(shown.contains("allow-address    127.0.0.1:8098\n"), "{shown}");
}

#[test]
fn builds_and_backups_reach_neither_the_node_nor_other_workloads() {
    let cluster = &start();
    let secret = "RESTIC_PASSWORD=test\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=test\n";
    let secret = cluster.manifest("backup.env", secret);
    let _ = gantry(cluster, &format!("secret create bank/backup {secret}")).ok();
    let _ = gantry(
        cluster,
        &format!("apply --wait -f {}", cluster.manifest("bank.yaml", BANK)),
    )
    .ok();
    let replicas = cluster.until_ready("web", 1);
    let replica = format!("{}:8080", replicas[0]["address"].as_str().expect("an address"));
    let run = ["run", "-d", "--name", "alone", "busybox:v1", "sleep", "600"];
    let _ = cluster.gantry_on(NODE, &run).ok();
    let standalone = cluster.gantry_on(NODE, &["exec", "alone", "hostname", "-i"]).ok();
    let standalone = format!("{}:80", standalone.split_whitespace().next().expect("an address"));

    let context = cluster.dir().join("build-context");
    fs::create_dir_all(&context).expect("the context is created");
    let build = |dockerfile: String| {
        fs::write(context.join("Dockerfile"), dockerfile).expect("the file is written");
        gantry(
            cluster,
            &format!("build -t gantry.local/team/web:v1 {}", context.display()),
        )
    };
    let add = |address: &str| build(format!("FROM busybox:v1\nADD http://{address}/marker /marker\n"));
    for (address, class) in [
        (replica.clone(), "an address of a container or service"),
        (standalone, "an address of a container or service"),
        (format!("{}:80", Lab::address(NODE)), "an address of a node or server"),
        (format!("{}:80", Lab::address("h1")), "an address of a node or server"),
        ("169.254.169.254:80".to_string(), "a link-local or metadata address"),
    ] {
        assert_refused(&add(&address), class, &address);
    }
    let backup = "volume backup bank_data";
    for output in [
        add("[::ffff:127.0.0.1]:8099"),
        build("FROM 127.0.0.1:8099/base:v1\n".to_string()),
        gantry(cluster, backup),
    ] {
        assert_refused(&output, "a loopback address", "127.0.0.1:8099");
    }
    assert_eq!(requests(cluster), "");

    let allow = format!("cluster update --allow-address {replica} --allow-address 127.0.0.1:8099");
    let _ = gantry(cluster, &allow).ok();
    let _ = until_requested(cluster, backup, "8099 /bucket/config");
    let _ = add(&replica).ok();
}

#[test]
fn an_isolated_namespace_fetches_only_from_the_addresses_that_it_was_given() {
    let cluster = &start();
    // What the cluster allows does not extend to the namespace.
    let _ = gantry(cluster, "cluster update --allow-address 127.0.0.1:8099").ok();
    let _ = gantry(
        cluster,
        "namespace update bank --isolated --add-node * --add-host bank.test",
    )
    .ok();
    let secret = "RESTIC_PASSWORD=test\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=test\n";
    let secret = cluster.manifest("backup.env", secret);
    let _ = gantry(cluster, &format!("secret create bank/backup {secret}")).ok();
    let rule = "{ host: bank.test, port: 8080, tls: { acme: { directory: 'https://10.77.0.99:14000/dir' } } }";
    let bank = BANK.replace(
        "    volumes:",
        &format!("    x-gantry: {{ ingress: {rule} }}\n    volumes:"),
    );
    let _ = gantry(cluster, &format!("apply -f {}", cluster.manifest("bank.yaml", &bank))).ok();
    let _ = cluster.until_ready("web", 1);

    let remedy = |address: &str| format!("gantry namespace update bank --allow-address {address}");
    let assert_needs_entry = |line: &str| {
        let error = gantry(cluster, line).fails_with(1);
        assert!(error.contains(&remedy("127.0.0.1:8099")), "{line}: {error}");
    };
    let apply = |name: &str| {
        let text = format!("name: bank\nservices:\n  {name}: {{ image: '127.0.0.1:8099/{name}:v1' }}\n");
        format!(
            "apply --wait --timeout 60s -f {}",
            cluster.manifest("pulled.yaml", &text)
        )
    };
    let dockerfile = cluster
        .lab
        .write("h1", "app/Dockerfile", "FROM 127.0.0.1:8099/base:v1\n");
    let build = format!(
        "build -t gantry.local/bank/app {}",
        dockerfile.trim_end_matches("/Dockerfile")
    );
    let backup = "volume backup bank_data";
    assert_needs_entry(&build);
    assert_needs_entry(backup);
    assert_needs_entry(&apply("by-server"));
    let _ = gantry(cluster, "node update h2 --label-add gantry.images.trusted=true").ok();
    assert_needs_entry(&apply("by-node"));
    until("the certificate's order is refused", || {
        let events = gantry(cluster, "events -n bank").ok();
        events.contains(&remedy("10.77.0.99:14000")).then_some(()).ok_or(events)
    });
    assert_eq!(requests(cluster), "");

    let _ = gantry(cluster, "namespace update bank --allow-address 127.0.0.1:8099").ok();
    let _ = until_requested(cluster, &build, "8099 /v2/base/");
    let _ = until_requested(cluster, backup, "8099 /bucket/config");
}
