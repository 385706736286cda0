//! Nodes behind a masquerading router, to which no server and no other node can connect.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, Lab, binary, until};

/// The servers are `h1` to `h3`, and `h4` is a node beside them.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 1,
    lease_s: 30,
};

const PRIVATE_HOSTS: [&str; 2] = ["h5", "h6"];

/// Runs on `h7`. Both networks share one link, so a redirect would show a host that does not forward a way around the router.
const ROUTER: &str = "ip addr add 192.168.50.1/24 dev eth0
    sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0
    nft 'table ip router {
        chain forward { type filter hook forward priority 0; ip daddr 192.168.50.0/24 ct state new drop; }
        chain postrouting { type nat hook postrouting priority 100; ip saddr 192.168.50.0/24 masquerade; }
    }'";

/// Outside the router, the address of `h5` leads to another machine, and packets for `h6` are dropped.
const OUTSIDE: &str = "ip route add 192.168.50.0/24 via 10.77.0.7
    nft 'table ip elsewhere {
        chain output { type nat hook output priority -100; ip daddr 192.168.50.5 tcp dport 7601 dnat to 10.77.0.4; }
    }'";

const MANIFEST: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sh, -c, "echo started; exec sleep 100000"]
  stop_grace_period: 0s
services:
  masked:
    <<: *base
    volumes: ["data:/data"]
    deploy: { placement: { constraints: [node.hostname != h6] }, update_config: { monitor: 0s } }
  dropped:
    <<: *base
    deploy: { placement: { constraints: [node.hostname == h6] }, update_config: { monitor: 0s } }
volumes: { data: {} }
"#;

fn shell(lab: &Lab, host: &str, script: &str) {
    let _ = lab.exec(host, &["sh", "-ec", script]).ok();
}

fn start_private_agent(cluster: &Cluster, host: &str) {
    let address = Lab::address(host).replace("10.77.0", "192.168.50");
    let network =
        format!("ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route add default via 192.168.50.1");
    shell(&cluster.lab, host, &network);
    let token = cluster.token_file(&cluster.token("agent"));
    let servers = cluster.token("servers");
    let lab = cluster.lab.name();
    let arguments =
        format!("agent --join {servers} --token-file {token} --name {host} --cgroup-parent gantry-{lab}-{host}");
    let program = binary();
    let command: Vec<&str> = [program.as_str()].into_iter().chain(arguments.split(' ')).collect();
    let _ = cluster.lab.spawn(host, "agent.log", &command);
}

/// Starts the cluster with `masked` on `h5` and `dropped` on `h6`, which both pull their image from `h4`.
fn start() -> Cluster {
    let lab = Lab::up(7);
    shell(&lab, "h7", ROUTER);
    for host in ["h1", "h2", "h3", "h4"] {
        shell(&lab, host, OUTSIDE);
    }
    let cluster = Cluster::start_on(lab, SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    for host in PRIVATE_HOSTS {
        start_private_agent(&cluster, host);
    }
    cluster.until_nodes_ready(3);
    let _ = cluster
        .gantry(&["node", "update", "h4", "--availability", "pause"])
        .ok();
    let manifest = cluster.manifest("shop.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    let _ = cluster
        .gantry(&["node", "update", "h4", "--availability", "active"])
        .ok();
    cluster
}

fn until_prints(cluster: &Cluster, server: &str, arguments: &[&str], expected: &str) {
    until(&format!("{arguments:?} prints {expected} via {server}"), || {
        let output = cluster.gantry_via(server, arguments);
        match output.code == 0 && output.out.contains(expected) {
            true => Ok(()),
            false => Err(output.err),
        }
    });
}

#[test]
fn calls_images_and_volumes_reach_nodes_behind_nat_through_any_server() {
    let cluster = start();
    let nodes = cluster.json(&["node", "ls"]).expect("nodes are listed").to_string();
    assert!(
        nodes.contains("192.168.50.5:7601") && nodes.contains("192.168.50.6:7601"),
        "{nodes}"
    );
    let probe = cluster
        .lab
        .exec("h1", &["timeout", "0.3", "bash", "-c", ": </dev/tcp/192.168.50.6/7601"]);
    assert_eq!(probe.code, 124, "the router drops connections");

    let leader = cluster.leader();
    let followers: Vec<String> = cluster.servers().into_iter().filter(|host| *host != leader).collect();
    for server in [&leader, &followers[0]] {
        for replica in ["masked.1", "dropped.1"] {
            until_prints(&cluster, server, &["logs", replica], "started");
        }
    }
    // The output exceeds every window and buffer on its way.
    let large = cluster.gantry_via(
        &followers[0],
        &["exec", "dropped.1", "--", "head", "-c", "6000000", "/dev/zero"],
    );
    assert_eq!(large.ok().len(), 6_000_000);

    // Only nodes behind the router can have this image before `h4` has pulled it.
    let dockerfile = cluster
        .lab
        .write("h1", "build/Dockerfile", "FROM busybox:v1\nRUN echo built > /marker\n");
    let context = dockerfile.trim_end_matches("/Dockerfile");
    let _ = cluster
        .gantry(&["build", "--node", "h6", "-t", "marked:v1", context])
        .ok();
    let run = ["run", "--rm", "--node", "h4", "marked:v1", "cat", "/marker"];
    assert_eq!(cluster.gantry(&run).ok(), "built\n");

    let _ = cluster
        .gantry(&["exec", "masked.1", "--", "sh", "-c", "echo kept > /data/file"])
        .ok();
    let _ = cluster.gantry(&["volume", "move", "shop_data", "h4"]).ok();
    assert_eq!(cluster.host_of(&cluster.until_ready("masked", 1)[0]), "h4");
    until_prints(
        &cluster,
        &leader,
        &["exec", "masked.1", "--", "cat", "/data/file"],
        "kept",
    );

    // An open tunnel does not depend on the leader, and the next leader opens new ones.
    let follower = format!("{}:7600", Lab::address(&followers[0]));
    let mut command = cluster.command("h1", &["--server", &follower, "exec", "-i", "dropped.1", "--", "cat"]);
    let mut cat = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("gantry starts");
    let mut input = cat.stdin.take().expect("a pipe");
    let mut lines = BufReader::new(cat.stdout.take().expect("a pipe")).lines();
    let mut echo = |line: &str| {
        writeln!(input, "{line}").expect("the command runs");
        assert_eq!(lines.next().expect("a line").expect("text"), line);
    };
    echo("before");
    cluster.process("server", &leader).kill();
    for server in &followers {
        until_prints(&cluster, server, &["exec", "dropped.1", "--", "echo", "again"], "again");
    }
    echo("after");
    drop(input);
    assert!(cat.wait().expect("gantry exits").success());
}
