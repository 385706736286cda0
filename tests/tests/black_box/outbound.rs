//! The addresses that users supply do not reach the node's own services or other workloads, until an admin allows them.
//!
//! Commands run on `h1`, which is not a node, so that a server relays them as it does for any user.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Stdio};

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

/// A registry with TLS on port 8443, and a file server on port 8099. It stalls in the first response for the layer and for each other path
/// outside the registry, and then creates the file `/run/gantry/stalled`.
const STALLING_SERVER: &str = r#"
import gzip, hashlib, http.server, io, json, os, platform, ssl, subprocess, tarfile, threading
def digest(data): return "sha256:" + hashlib.sha256(data).hexdigest()
def describe(kind, data): return {"mediaType": "application/vnd.oci.image." + kind, "digest": digest(data), "size": len(data)}
plain = io.BytesIO()
with tarfile.open(fileobj=plain, mode="w") as archive:
    member = tarfile.TarInfo("noise")
    member.size = 4 << 20
    archive.addfile(member, io.BytesIO(os.urandom(member.size)))
layer = gzip.compress(plain.getvalue(), 1)
config = json.dumps({"os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
    "rootfs": {"type": "layers", "diff_ids": [digest(plain.getvalue())]}}).encode()
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST,
    "config": describe("config.v1+json", config), "layers": [describe("layer.v1.tar+gzip", layer)]}).encode()
seen = set()
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        path = self.path.split("?")[0]
        is_document = path.startswith("/v2/") and not path.endswith(digest(layer))
        body = layer if not is_document else config if path.endswith(digest(config)) else manifest
        self.send_response(200)
        self.send_header("Content-Type", MANIFEST if body is manifest else "application/octet-stream")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        if self.command == "HEAD": return
        if is_document or path in seen: return self.wfile.write(body)
        seen.add(path)
        self.wfile.write(body[:len(body) // 2])
        open("/run/gantry/stalled", "w").close()
        threading.Event().wait()
    do_HEAD = do_GET
subprocess.run("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry -keyout /run/gantry/key.pem -out /run/gantry/cert.pem".split(), check=True)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/run/gantry/cert.pem", "/run/gantry/key.pem")
registry = http.server.ThreadingHTTPServer(("127.0.0.1", 8443), Handler)
registry.socket = tls.wrap_socket(registry.socket, server_side=True)
threading.Thread(target=registry.serve_forever).start()
http.server.ThreadingHTTPServer(("127.0.0.1", 8099), Handler).serve_forever()
"#;

/// Prints what process `$1` has in common with the node, and its limits.
const SANDBOX: &str = r#"cd /proc/$1
    for kind in user mnt net ipc uts; do [ "$(readlink ns/$kind)" != "$(readlink /proc/self/ns/$kind)" ] || echo "shares $kind"; done
    ls -A root/
    cat uid_map; tr '\0' '\n' <environ | grep -v ^GANTRY_CGROUP_FILES= || true
    readlink fd/* | grep -Ev '^(socket:|anon_inode:|/dev/null$)' || true
    awk '/^Max (processes|open files)/ { print $(NF-1) } /^Max address space/ { print ($(NF-1) + 0 > 0 && $(NF-1) + 0 < 2^31) }' limits"#;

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

/// Starts a command, and returns when [`STALLING_SERVER`] has stalled in a response.
fn start_until_stalled(cluster: &Cluster, line: &str) -> Child {
    let mut command = cluster.command("h1", &line.split_whitespace().collect::<Vec<_>>());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.spawn().expect("gantry runs");
    until(&format!("`{line}` stalls"), || {
        let removed = cluster.lab.exec(NODE, &["rm", "/run/gantry/stalled"]);
        (removed.code == 0).then_some(()).ok_or(removed.err)
    });
    child
}

fn output_of(child: Child) -> CommandOutput {
    CommandOutput::of(&child.wait_with_output().expect("gantry exits"))
}

/// Returns the processes of the node that have a connection to a port.
fn clients(cluster: &Cluster, port: u16) -> BTreeSet<String> {
    let filter = format!("dport = :{port}");
    let sockets = cluster
        .lab
        .exec(NODE, &["ss", "-Htnp", "state", "established", &filter])
        .ok();
    let pids = sockets.split(',').filter_map(|field| field.strip_prefix("pid="));
    pids.map(String::from).collect()
}

fn assert_is_worker(cluster: &Cluster, pid: &str) {
    cluster.lab.assert_confined(NODE, pid, 65_523, 0);
    let found = cluster.lab.exec(NODE, &["sh", "-ec", SANDBOX, "sh", pid]).ok();
    assert_eq!(found, "0\n0\n1\n");
}

/// Waits until one process has connections to a port, checks that it is a worker, and returns its ID.
fn only_worker(cluster: &Cluster, port: u16) -> String {
    let pid = until("one process is connected", || {
        match Vec::from_iter(clients(cluster, port)).as_slice() {
            [pid] => Ok(pid.clone()),
            pids => Err(format!("{pids:?}")),
        }
    });
    assert_is_worker(cluster, &pid);
    pid
}

#[test]
fn pulls_downloads_and_backups_run_in_workers_without_privileges() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    let script = cluster.manifest("server.py", STALLING_SERVER);
    let _server = cluster.lab.spawn(NODE, "http.log", &["/usr/bin/python3", &script]);
    let _ = gantry(cluster, "cluster update --allow-address 127.0.0.1").ok();
    cluster.import_busybox(&["busybox:v1"]);
    let _ = gantry(cluster, "node update h2 --label-add gantry.images.trusted=true").ok();
    until("the node allows the address", || {
        let error = gantry(cluster, "image pull 127.0.0.1:1/none:v1").err;
        error.contains("failed to connect").then_some(()).ok_or(error)
    });
    until("the server responds", || {
        let output = cluster.lab.exec(NODE, &["curl", "-sS", "http://127.0.0.1:8099/v2/"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let kill = |pid: &str| drop(cluster.lab.exec(NODE, &["sh", "-c", "kill -9 $1", "sh", pid]).ok());

    let pull = start_until_stalled(cluster, "image pull 127.0.0.1:8443/noise:v1");
    let decompressor = until("the layer is being decompressed", || {
        let found = cluster
            .lab
            .exec(NODE, &["pgrep", "-u", "65523", "-fx", "gantry worker decompress"]);
        (found.code == 0).then_some(found.out).ok_or(found.err)
    });
    let fetcher = only_worker(cluster, 8443);
    assert_is_worker(cluster, decompressor.trim());
    kill(&fetcher);
    let _ = output_of(pull).ok();

    let dockerfile = "FROM busybox:v1\nADD http://127.0.0.1:8099/file /file\n";
    let dockerfile = cluster.lab.write("h1", "app/Dockerfile", dockerfile);
    let context = dockerfile.trim_end_matches("/Dockerfile");
    let build = start_until_stalled(cluster, &format!("build -t gantry.local/team/web:v1 {context}"));
    kill(&only_worker(cluster, 8099));
    let error = output_of(build).fails_with(1);
    assert!(error.contains("worker process has exited"), "{error}");

    // The first backup starts by itself, so the volume is created last.
    let secret = "RESTIC_PASSWORD=test\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=test\n";
    let secret = cluster.manifest("backup.env", secret);
    let _ = gantry(cluster, &format!("secret create bank/backup {secret}")).ok();
    let bank = cluster.manifest("bank.yaml", BANK);
    let _ = gantry(cluster, &format!("apply --wait -f {bank}")).ok();
    let mut backup = start_until_stalled(cluster, "volume backup bank_data");
    only_worker(cluster, 8099);
    cluster.process("agent", NODE).kill();
    until("the worker has exited with the agent", || {
        let pids = clients(cluster, 8099);
        pids.is_empty().then_some(()).ok_or(format!("{pids:?}"))
    });
    backup.kill().expect("it is a child");
    backup.wait().expect("it is a child");
}
