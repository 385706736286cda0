//! Removed nodes and servers, revoked admins and cloned nodes are refused; unauthenticated callers cannot exhaust a listener.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, Process, binary, until, within};
use serde_json::Value;

/// The documented limit is 1 s; the rest allows for a client process to exit on a loaded machine.
const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(3);

/// gRPC status codes.
const PERMISSION_DENIED: &str = "7";
const OUT_OF_RANGE: &str = "11";
const UNAUTHENTICATED: &str = "16";

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sh", "-c", "echo started; exec sleep 100000"]
    stop_grace_period: 0s
    deploy: { update_config: { monitor: 1s } }
"#;

/// Starts a cluster with one spare host after those of the agents.
fn start(servers: usize, agents: usize) -> Cluster {
    let shape = ClusterSpec {
        servers,
        agents,
        lease_s: 5,
    };
    Cluster::start_on(Lab::up(servers + agents + 1), shape)
}

fn deploy(cluster: &Cluster) {
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
}

fn token_file(cluster: &Cluster, role: &str) -> String {
    cluster.token_file(&cluster.gantry(&["cluster", "token", "create", role]).ok())
}

fn node(cluster: &Cluster, name: &str) -> Value {
    cluster.json(&["node", "inspect", name]).expect("the node exists")
}

fn data_dir(cluster: &Cluster, host: &str, daemon: &str) -> PathBuf {
    cluster.lab.dir(host).join("data").join(daemon)
}

/// Copies a directory to a new path. `cp` fails if a running agent renames one of its temporary files meanwhile.
fn copy(from: &Path, to: &Path) {
    until("the directory is copied", || {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", r#"rm -rf "$2" && cp -a "$1" "$2""#, "sh"]);
        let result = CommandOutput::of(&shell.args([from, to]).output().expect("sh runs"));
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
}

fn spawn_agent(cluster: &Cluster, host: &str, log: &str, options: &[&str]) -> Process {
    let binary = binary();
    let parent = format!("gantry-{}-{host}", cluster.lab.name());
    let command = [&binary, "agent", "--cgroup-parent", &parent];
    cluster.lab.spawn(host, log, &[&command, options].concat())
}

/// Waits for a daemon to exit and returns its log.
fn exit_log(cluster: &Cluster, process: Process, host: &str, log: &str) -> String {
    let read = || std::fs::read_to_string(cluster.lab.dir(host).join(log)).unwrap_or_default();
    within(Duration::from_secs(30), "the process exits", || {
        match process.is_alive() {
            true => Err(read().lines().last().unwrap_or_default().to_string()),
            false => Ok(read()),
        }
    })
}

/// Sends an HTTP/2 request from the first host, with the identity in a directory if one is given, and returns the response headers.
///
/// Not with curl: version 7.88 discards a complete response if the server resets the stream before the upload ends, which RFC 9113
/// section 8.1 allows and hyper does.
fn request(cluster: &Cluster, identity: Option<&Path>, target: &str, body: Option<&[u8]>) -> String {
    let mut client = cluster.lab.command("h1");
    client.args(["nghttp", "--verbose", "--null-out", "--timeout=10"]);
    if let Some(identity) = identity {
        let pem = identity.join("identity.pem");
        client.arg("--cert").arg(&pem).arg("--key").arg(&pem);
    }
    if let Some(body) = body {
        let file = cluster.dir().join("body");
        std::fs::write(&file, body).expect("the body can be written");
        client
            .args(["-H", "content-type: application/grpc", "--data"])
            .arg(file);
    }
    let result = CommandOutput::of(&client.arg(format!("https://{target}")).output().expect("nghttp runs"));
    let headers = result.out.lines().filter_map(|line| {
        let (_, header) = line.split_once("recv (stream_id=")?.1.split_once(") ")?;
        Some(format!("{header}\n"))
    });
    headers.collect::<String>() + &result.err
}

fn has_status(headers: &str, code: &str) -> bool {
    headers
        .lines()
        .any(|line| line.trim() == format!("grpc-status: {code}"))
}

/// Checks that the servers on `servers` and the agent on `agent` refuse the identity as revoked.
fn assert_refused_everywhere(cluster: &Cluster, identity: &Path, servers: &[&str], agent: &str) {
    let mut targets = vec![format!(
        "{}:7601/gantry.internal.v1.NodeAgent/GetBlob",
        Lab::address(agent)
    )];
    for server in servers.iter().map(|host| Lab::address(host)) {
        let methods = [
            "api.v1.Cluster/ClusterStatus",
            "api.v1.Enrollment/Renew",
            "internal.v1.Raft/Vote",
            "internal.v1.Session/LocateImage",
        ];
        targets.extend(methods.map(|method| format!("{server}:7600/gantry.{method}")));
    }
    for target in targets {
        within(REVOCATION_DELAY_MAX, &target, || {
            let headers = request(cluster, Some(identity), &target, Some(&[0; 5]));
            let is_refused = has_status(&headers, PERMISSION_DENIED) && headers.contains("revoked");
            is_refused.then_some(()).ok_or(headers)
        });
    }
    for server in servers {
        let headers = request(
            cluster,
            Some(identity),
            &format!("{}:7600/v2/", Lab::address(server)),
            None,
        );
        assert!(headers.starts_with(":status: 403"), "{headers}");
    }
}

#[test]
fn a_revoked_admin_loses_its_streams_and_is_refused_by_every_listener() {
    let cluster = start(1, 1);
    deploy(&cluster);
    let directory = cluster.dir().join("alice");
    let context = ["--context", directory.to_str().expect("a UTF-8 path")];
    let join = [
        "cluster",
        "join",
        "--name",
        "alice",
        "--token-file",
        &token_file(&cluster, "admin"),
        "10.77.0.1:7600",
    ];
    let _ = cluster.gantry(&[&context[..], &join].concat()).ok();
    let listed = cluster.gantry(&["cluster", "identity", "ls", "--role", "admin"]).ok();
    assert!(listed.contains("alice") && listed.contains("(current)"), "{listed}");
    let commands: [&[&str]; 3] = [
        &["events", "--follow"],
        &["logs", "-f", "web"],
        &["exec", "web.1", "--", "sh", "-c", "echo started; sleep 1000"],
    ];
    let mut streams = Vec::new();
    for arguments in commands {
        let output = cluster.dir().join(arguments[0]);
        let mut command = cluster.command("h1", &[&context[..], arguments].concat());
        let file = std::fs::File::create(&output).expect("a file for the output");
        command.stderr(Stdio::piped());
        streams.push(command.stdin(Stdio::null()).stdout(file).spawn().expect("gantry runs"));
        until("the stream is open", || {
            let text = std::fs::read_to_string(&output).unwrap_or_default();
            (text.contains("started") || text.contains("joined"))
                .then_some(())
                .ok_or(text)
        });
    }

    let own = cluster.gantry(&[&context[..], &["cluster", "identity", "revoke", "alice"]].concat());
    assert!(own.fails_with(1).contains("--force"));
    let _ = cluster.gantry(&["cluster", "identity", "revoke", "alice"]).ok();
    for mut stream in streams {
        let status = within(REVOCATION_DELAY_MAX, "the stream ends", || {
            stream
                .try_wait()
                .expect("a child process")
                .ok_or_else(|| "running".to_string())
        });
        assert!(!status.success());
        let error = std::io::read_to_string(stream.stderr.take().expect("a pipe")).expect("the error is text");
        assert!(error.contains("this identity is revoked"), "{error}");
    }
    let error = cluster.gantry(&[&context[..], &["node", "ls"]].concat()).fails_with(1);
    assert!(error.contains("revoked"), "{error}");
    assert_refused_everywhere(&cluster, &directory, &["h1"], "h2");
    let last = cluster
        .gantry(&["cluster", "identity", "revoke", "initial-admin"])
        .fails_with(1);
    assert!(last.contains("last admin"), "{last}");

    // A restarted agent refuses the identity before it reaches a server.
    until("the list is saved", || {
        let path = data_dir(&cluster, "h2", "agent").join("identity/revocations.json");
        std::fs::metadata(path).map_err(|error| error.to_string())
    });
    cluster.process("server", "h1").kill();
    cluster.process("agent", "h2").kill();
    cluster.start_agent("h2");
    until("the agent listens", || {
        let headers = request(&cluster, None, "10.77.0.2:7601/", None);
        headers.starts_with(":status:").then_some(()).ok_or(headers)
    });
    assert_refused_everywhere(&cluster, &directory, &[], "h2");
}

#[test]
fn a_removed_node_stays_out_until_it_gets_a_new_token() {
    let cluster = start(1, 2);
    deploy(&cluster);
    let host = cluster.host_of(&cluster.until_ready("web", 1)[0]);
    let other = if host == "h2" { "h3" } else { "h2" };
    let before = node(&cluster, &host);
    let _ = cluster.gantry(&["node", "rm", "--force", &host]).ok();
    let log = exit_log(&cluster, cluster.process("agent", &host), &host, "agent.log");
    assert!(
        log.contains("was removed") && log.contains("token create agent"),
        "{log}"
    );
    assert!(cluster.containers(&host).is_empty());
    let identity = data_dir(&cluster, &host, "agent").join("identity");
    assert_refused_everywhere(&cluster, &identity, &["h1"], other);

    // A service manager restarts the agent with the original token, which is still valid.
    let original = cluster.token_file(&cluster.token("agent"));
    let error = cluster.gantry_on(&host, &["agent", "--join", "10.77.0.1:7600", "--token-file", &original]);
    assert!(error.fails_with(1).contains("was removed"));

    let join = [
        "--join",
        "10.77.0.1:7600",
        "--token-file",
        &token_file(&cluster, "agent"),
    ];
    let agent = spawn_agent(&cluster, &host, "again.log", &join);
    cluster.until_nodes_ready(2);
    assert_ne!(node(&cluster, &host)["id"], before["id"]);

    // A node that is removed while its agent is stopped joins again on the first start with a new token.
    agent.kill();
    let _ = cluster.gantry(&["node", "rm", "--force", &host]).ok();
    let join = [
        "--join",
        "10.77.0.1:7600",
        "--token-file",
        &token_file(&cluster, "agent"),
    ];
    let _ = spawn_agent(&cluster, &host, "again.log", &join);
    cluster.until_nodes_ready(2);
    let _ = cluster.gantry(&["node", "drain", other]).ok();
    until("the node runs replicas again", || {
        match cluster.containers(&host).len() {
            1 => Ok(()),
            count => Err(format!("{count} containers")),
        }
    });
}

#[test]
fn a_removed_leader_is_revoked_and_exits() {
    let cluster = start(3, 1);
    let leader = cluster.leader();
    let address = format!("{}:7600", Lab::address(&leader));
    let _ = cluster.gantry_via(&leader, &["cluster", "remove", &address]).ok();
    let servers = cluster.servers();
    let others: Vec<&str> = servers
        .iter()
        .map(String::as_str)
        .filter(|host| *host != leader)
        .collect();
    let log = exit_log(&cluster, cluster.process("server", &leader), &leader, "server.log");
    assert!(log.contains("was removed"), "{log}");
    let identity = data_dir(&cluster, &leader, "server").join("identity");
    assert_refused_everywhere(&cluster, &identity, &others, "h4");
    let _ = cluster
        .gantry_via(others[0], &["node", "update", "h4", "--label-add", "a=b"])
        .ok();
}

#[test]
fn a_cloned_node_is_refused_and_starts_no_replicas() {
    let cluster = start(1, 1);
    deploy(&cluster);
    let before = node(&cluster, "h2");
    let running = cluster.containers("h2");
    // With the original's name, only the original's heartbeats distinguish the two.
    for name in ["h2", "h3"] {
        let clone = data_dir(&cluster, "h3", name);
        copy(&data_dir(&cluster, "h2", "agent"), &clone);
        let options = ["--name", name, "--data-dir", &format!("/var/lib/gantry/{name}")];
        let agent = spawn_agent(&cluster, "h3", &format!("{name}.log"), &options);
        let log = exit_log(&cluster, agent, "h3", &format!("{name}.log"));
        assert!(log.contains("two machines claim"), "{log}");
        assert!(cluster.containers("h3").is_empty());
    }
    let after = node(&cluster, "h2");
    for field in ["address", "status", "status_since"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert_eq!(cluster.containers("h2"), running);
    until_event(&cluster, "two machines claim");
}

#[test]
fn a_rebooted_node_does_not_wait_for_its_lease_to_expire() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 120,
    });
    deploy(&cluster);
    let before = node(&cluster, "h2");
    // As after a power cut, the leader does not see the connection close.
    cluster.lab.disconnect("h2");
    cluster.process("agent", "h2").kill();
    let reboot =
        "echo another-boot >/run/gantry/boot_id && mount --bind /run/gantry/boot_id /proc/sys/kernel/random/boot_id";
    let _ = cluster.lab.exec("h2", &["sh", "-c", reboot]).ok();
    cluster.lab.reconnect("h2");
    cluster.start_agent("h2");
    until("the agent is accepted and serves its port", || {
        let result = cluster.gantry(&["volume", "ls", "--node", "h2"]);
        let instance = node(&cluster, "h2")["facts"]["instance"].to_string();
        (result.code == 0 && instance.contains("another-boot"))
            .then_some(())
            .ok_or(result.err + &instance)
    });
    assert_eq!(node(&cluster, "h2")["status_since"], before["status_since"]);
}

#[test]
fn a_node_moves_to_another_machine_once_the_first_is_gone() {
    let cluster = start(1, 1);
    let before = node(&cluster, "h2");
    cluster.lab.disconnect("h2");
    cluster.process("agent", "h2").kill();
    copy(&data_dir(&cluster, "h2", "agent"), &data_dir(&cluster, "h3", "agent"));
    let _ = spawn_agent(&cluster, "h3", "agent.log", &["--name", "h2"]);
    until("the node is ready at its new address", || {
        let node = node(&cluster, "h2");
        let has_moved = node["address"] == "10.77.0.3:7601" && node["status"] == "ready";
        (has_moved && node["id"] == before["id"])
            .then_some(())
            .ok_or(node.to_string())
    });
    until_event(&cluster, "moved from 10.77.0.2:7601 to 10.77.0.3:7601");

    // The first machine returns and is now treated as the clone.
    cluster.lab.reconnect("h2");
    let original = spawn_agent(&cluster, "h2", "again.log", &[]);
    let log = exit_log(&cluster, original, "h2", "again.log");
    assert!(log.contains("two machines claim"), "{log}");
    until_event(&cluster, "the one at 10.77.0.2 is refused");
    assert_eq!(node(&cluster, "h2")["address"], "10.77.0.3:7601");
}

#[test]
fn a_node_with_pinned_data_moves_only_after_a_confirmation() {
    let cluster = start(1, 1);
    cluster.import_busybox(&["busybox:v1"]);
    let text = format!("{MANIFEST}    volumes: ['data:/data']\nvolumes: {{ data: {{}} }}\n");
    let manifest = cluster.manifest("compose.yaml", &text);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    // The replica keeps running on the original.
    cluster.process("agent", "h2").kill();
    copy(&data_dir(&cluster, "h2", "agent"), &data_dir(&cluster, "h3", "agent"));
    let _ = spawn_agent(&cluster, "h3", "agent.log", &["--name", "h2"]);
    let label = "gantry.moved-to=10.77.0.3";
    until_event(&cluster, label);
    assert_eq!(node(&cluster, "h2")["address"], "10.77.0.2:7601");
    assert!(cluster.containers("h3").is_empty());

    let _ = cluster.gantry(&["node", "update", "h2", "--label-add", label]).ok();
    until("the node is at its new address", || {
        let node = node(&cluster, "h2");
        (node["address"] == "10.77.0.3:7601")
            .then_some(())
            .ok_or(node.to_string())
    });
}

#[test]
fn a_node_cannot_choose_its_name_labels_or_role() {
    let cluster = start(1, 1);
    cluster.process("agent", "h2").kill();
    // The agent declares a server if this directory holds an identity.
    let server = data_dir(&cluster, "h2", "server");
    std::fs::create_dir_all(&server).expect("the directory can be created");
    copy(
        &data_dir(&cluster, "h2", "agent").join("identity"),
        &server.join("identity"),
    );
    let _ = spawn_agent(&cluster, "h2", "again.log", &["--name", "db", "--label", "tier=secure"]);
    until_event(&cluster, "new name db");
    let facts = &node(&cluster, "h2")["facts"];
    assert!(facts["labels"].is_null() && facts["runs_server"] == false, "{facts}");

    cluster.start_agent("h1");
    cluster.until_nodes_ready(2);
    assert_eq!(node(&cluster, "h1")["facts"]["runs_server"], true);
}

fn until_event(cluster: &Cluster, text: &str) {
    within(Duration::from_secs(30), text, || {
        let events = cluster.gantry(&["events"]).ok();
        events.contains(text).then_some(()).ok_or(events)
    });
}

#[test]
fn a_request_without_a_certificate_is_refused_before_its_body_is_decoded() {
    let cluster = start(1, 1);
    // A gRPC frame that announces 1 MiB and ends after its header: decoding it fails with another status.
    let truncated = [0, 0, 0x10, 0, 0];
    for (target, code) in [
        ("10.77.0.1:7600/gantry.api.v1.Cluster/Apply", UNAUTHENTICATED),
        ("10.77.0.1:7600/gantry.internal.v1.Raft/Append", UNAUTHENTICATED),
        ("10.77.0.2:7601/gantry.internal.v1.NodeAgent/GetBlob", UNAUTHENTICATED),
        ("10.77.0.1:7600/gantry.api.v1.Enrollment/Enroll", OUT_OF_RANGE),
    ] {
        let headers = request(&cluster, None, target, Some(&truncated));
        assert!(has_status(&headers, code), "{target}: {headers}");
    }
}

/// Opens 600 connections to each address that stall after the TLS ClientHello, half of them posing as agents.
const STALL: &str = r#"
import resource, socket, ssl, sys, time
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
def hello(protocols):
    context, out = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.set_alpn_protocols(protocols)
    try:
        context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="server.gantry").do_handshake()
    except ssl.SSLWantReadError:
        return out.read()
held = []
for first in [hello(["h2"]), hello(["h2", "gantry-agent"])] * 300:
    for address in [("10.77.0.1", 7600), ("10.77.0.2", 7601)]:
        held.append(socket.create_connection(address))
        held[-1].sendall(first)
print("stalled", flush=True)
time.sleep(60)
"#;

#[test]
fn stalled_handshakes_do_not_lock_out_admins_or_agents() {
    let cluster = start(1, 1);
    let _ = cluster.lab.spawn("h3", "stall.log", &["python3", "-c", STALL]);
    until("the handshakes are stalled", || {
        let log = std::fs::read_to_string(cluster.lab.dir("h3").join("stall.log")).unwrap_or_default();
        log.contains("stalled").then_some(()).ok_or(log)
    });
    // Each handshake times out after 3 s and is not retried. The second command is relayed to the agent's port.
    let _ = cluster.gantry_on("h3", &["node", "ls"]).ok();
    let _ = cluster.gantry(&["volume", "ls", "--node", "h2"]).ok();
    let identity = data_dir(&cluster, "h2", "agent").join("identity");
    let as_agent = ["--context", identity.to_str().expect("a UTF-8 path"), "node", "ls"];
    let error = cluster.gantry_via("h1", &as_agent).fails_with(1);
    assert!(error.contains("role admin"), "{error}");
}

#[test]
fn a_namespace_is_refused_where_it_has_no_effect() {
    for (command, code) in [
        ("cluster token create admin", 2),
        ("node ls", 2),
        ("volume ls -q", 1),
        ("volume prune -f", 2),
        ("image ls", 2),
        ("container prune -f", 2),
    ] {
        let mut gantry = std::process::Command::new(binary());
        let output = gantry.args(command.split(' ')).args(["-n", "site"]).output();
        let error = CommandOutput::of(&output.expect("gantry runs")).fails_with(code);
        assert!(error.contains("--namespace"), "{command}: {error}");
    }
}

#[test]
fn a_node_lists_its_volumes_under_its_registered_name_after_its_host_is_renamed() {
    let cluster = start(1, 1);
    deploy(&cluster);
    let _ = cluster.gantry_on("h2", &["volume", "create", "notes"]).ok();
    cluster.process("agent", "h2").kill();
    cluster.start_agent_with("h2", &["--name", "renamed"]);
    let volume = until("the volume is listed", || {
        let volumes = cluster.json(&["volume", "ls"])?;
        volumes.get(0).cloned().ok_or(volumes.to_string())
    });
    assert_eq!(volume["node"], "h2");
}

#[test]
fn the_removal_of_a_node_names_the_server_on_its_machine() {
    let cluster = start(1, 1);
    cluster.start_agent("h1");
    cluster.until_nodes_ready(2);
    let status = cluster.json(&["cluster", "status"]).expect("the cluster has a leader");
    let id = status["servers"][0]["id"].as_str().expect("a server has an ID");
    for (host, is_server) in [("h2", false), ("h1", true)] {
        let removal = cluster.gantry(&["node", "rm", "--force", host]);
        let is_named = removal.err.contains(&format!("gantry cluster remove {id}"));
        assert_eq!((removal.code, is_named), (0, is_server), "{}", removal.err);
    }
}
