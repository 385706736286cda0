//! A node under the real ufw, firewalld and Docker Engine: service traffic works, explicit denies hold, and a reload keeps
//! connections. The tests of `gantry-datapath` cover plain nftables and iptables.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;

use gantry_tests::{Cluster, ClusterSpec, DEADLINE, Docker, Lab, until};
use nix::sched::{CloneFlags, setns};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 120,
};

/// The node with the firewall.
const NODE: &str = "h2";
/// A machine outside the cluster, with a web server.
const CLIENT: &str = "h4";
const CLIENT_ADDRESS: &str = "10.77.0.4";

const APPLICATION: &str = r#"
name: net
x-server: &server
  image: busybox:v1
  command: [sh, -c, "echo ok > /www/index.html; nc -ll -p 7 -e cat & exec httpd -f -p 80 -h /www"]
  init: true
services:
  near:
    <<: *server
    ports: ["8082:80", "8072:7"]
    deploy: { placement: { constraints: [node.hostname == h2] } }
  far:
    <<: *server
    ports: ["8083:80", "8073:7"]
    x-gantry: { ingress: { host: "*", port: 80 } }
    deploy: { placement: { constraints: [node.hostname == h3] } }
"#;

/// A path as its client and its URL. A client is a host or a replica.
type Path = (&'static str, &'static str);

const LOCAL_PORT: Path = (CLIENT, "10.77.0.2:8082");
const REMOTE_PORT: Path = (CLIENT, "10.77.0.2:8083");
const TUNNELED_PORT: Path = (CLIENT, "10.77.0.3:8082");
const STANDALONE_PORT: Path = (CLIENT, "10.77.0.2:8084");
const INGRESS: Path = (CLIENT, "10.77.0.2");
const OUTBOUND: Path = ("near.1", CLIENT_ADDRESS);
const PATHS: [Path; 8] = [
    LOCAL_PORT,
    REMOTE_PORT,
    TUNNELED_PORT,
    STANDALONE_PORT,
    INGRESS,
    OUTBOUND,
    ("near.1", "far"),
    ("far.1", "near"),
];

fn start() -> Cluster {
    let cluster = Cluster::start_on(Lab::up(4), SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("net.yaml", APPLICATION);
    let _ = cluster.gantry(&["apply", "--wait", "-f", &manifest]).ok();
    let serve = "echo ok > /www/index.html; exec httpd -f -p 80 -h /www";
    let _ = cluster
        .gantry_on(NODE, &["run", "-d", "-p", "8084:80", "busybox:v1", "sh", "-c", serve])
        .ok();
    let _ = cluster.lab.write(CLIENT, "index.html", "ok\n");
    let _ = cluster
        .lab
        .spawn(CLIENT, "httpd.log", &["busybox", "httpd", "-f", "-h", "/srv"]);
    expect_blocked(&cluster, &[]);
    cluster
}

fn on_node(cluster: &Cluster, script: &str) -> String {
    cluster.lab.exec(NODE, &["sh", "-ec", script]).ok()
}

fn works(cluster: &Cluster, client: &str, address: &str) -> bool {
    let url = format!("http://{address}/");
    let output = match client == CLIENT {
        true => cluster.lab.exec(client, &["curl", "-s", "-m", "2", &url]),
        false => cluster.gantry(&["exec", client, "--", "timeout", "2", "wget", "-qO-", &url]),
    };
    output.out.trim() == "ok"
}

/// Waits until exactly these paths fail.
#[track_caller]
fn expect_blocked(cluster: &Cluster, expected: &[Path]) {
    until(&format!("exactly {expected:?} are blocked"), || {
        let is_blocked = |(client, address): &Path| !works(cluster, client, address);
        let blocked: Vec<Path> = PATHS.into_iter().filter(is_blocked).collect();
        (blocked == expected).then_some(()).ok_or(format!("{blocked:?}"))
    });
}

/// Runs `deny`, waits until it blocks the paths, and runs `undo`.
#[track_caller]
fn check_deny(cluster: &Cluster, deny: &str, undo: &str, paths: &[Path]) {
    on_node(cluster, deny);
    expect_blocked(cluster, paths);
    on_node(cluster, undo);
}

/// Asserts that connections through the node survive a command, with and without an agent.
fn check_reload(cluster: &Cluster, reload: &str) {
    for is_agent_stopped in [false, true] {
        expect_blocked(cluster, &[]);
        let namespace = File::open(format!("/run/netns/lab-{}-{CLIENT}", cluster.lab.name())).expect("the host exists");
        let connect = std::thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).expect("the tests run as root");
            ["10.77.0.2:8072", "10.77.0.2:8073", "10.77.0.3:8072"].map(TcpStream::connect)
        });
        let streams = connect.join().expect("the thread connects");
        let streams = streams.map(|stream| stream.expect("the port is open"));
        let echo = || {
            for mut stream in &streams {
                stream.set_read_timeout(Some(DEADLINE)).expect("a valid timeout");
                let echoed = stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
                assert!(echoed.is_ok(), "{stream:?} across `{reload}`: {echoed:?}");
            }
        };
        echo();
        if is_agent_stopped {
            cluster.process("agent", NODE).kill();
        }
        let mut command = cluster.lab.command(NODE);
        let mut reloading = command.args(["sh", "-ec", reload]).spawn().expect("the shell starts");
        while reloading.try_wait().expect("the shell is a child").is_none() {
            echo();
        }
        assert!(reloading.wait().expect("the shell has exited").success());
        echo();
        if is_agent_stopped {
            cluster.start_agent(NODE);
        }
    }
    expect_blocked(cluster, &[]);
}

fn expect_no_firewall_warning(cluster: &Cluster) {
    until("doctor reports no firewall", || {
        let report = cluster.gantry(&["doctor"]).out;
        let is_clean = report.contains("firewall") && !report.contains("host firewall needs attention");
        is_clean.then_some(()).ok_or(report)
    });
}

#[test]
#[ignore = "needs ufw"]
fn ufw_denies_hold_and_reloads_keep_connections() {
    let cluster = &start();
    on_node(
        cluster,
        "cp -r /etc/ufw /srv/ufw; mount --bind /srv/ufw /etc/ufw
         ufw allow 7600,7601,7605/tcp; ufw allow 7600:7604/udp; ufw --force enable",
    );
    expect_blocked(cluster, &[]);
    expect_no_firewall_warning(cluster);
    for (rule, paths) in [
        ("deny 8082".to_string(), &[LOCAL_PORT][..]),
        ("deny 80,8084/tcp".to_string(), &[STANDALONE_PORT, INGRESS]),
        (
            "allow from 192.0.2.1 to any port 80,8083 proto tcp".to_string(),
            &[REMOTE_PORT, INGRESS],
        ),
        (
            format!("deny from {CLIENT_ADDRESS}"),
            &[LOCAL_PORT, REMOTE_PORT, STANDALONE_PORT, INGRESS],
        ),
        (
            format!("route deny from {CLIENT_ADDRESS}"),
            &[LOCAL_PORT, REMOTE_PORT, TUNNELED_PORT, STANDALONE_PORT],
        ),
        (format!("route deny to {CLIENT_ADDRESS}"), &[OUTBOUND]),
    ] {
        let delete = match rule.strip_prefix("route ") {
            Some(rule) => format!("ufw route delete {rule}"),
            None => format!("ufw delete {rule}"),
        };
        check_deny(cluster, &format!("ufw {rule}"), &delete, paths);
    }
    check_reload(cluster, "ufw reload");
    on_node(cluster, "ufw disable");
    check_reload(cluster, "nft flush ruleset");
}

#[test]
#[ignore = "needs firewalld"]
fn firewalld_denies_hold_and_reloads_keep_connections() {
    let cluster = &start();
    on_node(
        cluster,
        "cp -r /etc/firewalld /srv/firewalld; mount --bind /srv/firewalld /etc/firewalld
         sed -i 's/^NftablesTableOwner=.*/NftablesTableOwner=no/' /etc/firewalld/firewalld.conf
         for directory in /run/dbus /run/firewalld /var/log; do mkdir -p $directory; mount -t tmpfs none $directory; done
         firewall-offline-cmd --add-port=7600-7605/tcp --add-port=7600-7604/udp
         firewall-offline-cmd --zone=public --add-interface=eth0",
    );
    let bus = ["dbus-daemon", "--system", "--nofork", "--nopidfile"];
    let _ = cluster.lab.spawn(NODE, "dbus.log", &bus);
    let until_success = |command: &[&str]| {
        until(&command.join(" "), || {
            let output = cluster.lab.exec(NODE, command);
            (output.code == 0).then_some(()).ok_or(output.err)
        });
    };
    until_success(&["test", "-S", "/run/dbus/system_bus_socket"]);
    let _ = cluster
        .lab
        .spawn(NODE, "firewalld.log", &["firewalld", "--nofork", "--nopid"]);
    until_success(&["firewall-cmd", "--state"]);
    expect_blocked(cluster, &[]);
    expect_no_firewall_warning(cluster);
    for (option, paths) in [
        (
            "--add-rich-rule='rule port port=8082 protocol=tcp reject'".to_string(),
            &[LOCAL_PORT][..],
        ),
        ("--add-rich-rule='rule service name=http drop'".to_string(), &[INGRESS]),
        (
            format!("--zone=drop --add-source={CLIENT_ADDRESS}"),
            &[LOCAL_PORT, REMOTE_PORT, TUNNELED_PORT, STANDALONE_PORT, INGRESS],
        ),
    ] {
        let add = format!("firewall-cmd {option}");
        check_deny(cluster, &add, &add.replace("--add-", "--remove-"), paths);
    }
    check_reload(cluster, "firewall-cmd --reload");
}

#[test]
#[ignore = "starts Docker Engine"]
fn dockers_isolation_and_user_rules_hold() {
    let cluster = &start();
    let Some(docker) = Docker::with_bridge(&cluster.lab, NODE) else {
        return;
    };
    let image = cluster.dir().join("busybox.tar");
    let _ = docker.run(&["import", &image.to_string_lossy(), "busybox:v1"]).ok();
    let _ = docker
        .run(&["network", "create", "--subnet=172.20.0.0/24", "private"])
        .ok();
    let serve = "echo ok > /www/index.html; httpd -p 81 -h /www; exec httpd -f -p 80 -h /www";
    let options = [
        "run",
        "-d",
        "--stop-timeout=0",
        "--network=private",
        "--ip=172.20.0.9",
        "-p",
        "9090:80",
    ];
    let _ = docker
        .run(&[&options[..], &["busybox:v1", "sh", "-c", serve]].concat())
        .ok();
    // Docker sets the second policy only if it is the first to enable forwarding.
    for policy in ["ACCEPT", "DROP"] {
        on_node(cluster, &format!("iptables -P FORWARD {policy}"));
        expect_blocked(cluster, &[]);
        until("a replica reaches only the published port of the container", || {
            let reached = ["10.77.0.2:9090", "172.20.0.9:81"].map(|address| works(cluster, "near.1", address));
            (reached == [true, false]).then_some(()).ok_or(format!("{reached:?}"))
        });
        assert_eq!(on_node(cluster, "curl -s http://172.20.0.9:81/"), "ok\n");
    }
    let rule = format!("DOCKER-USER -s {CLIENT_ADDRESS} -m conntrack --ctstate NEW -j DROP");
    let paths = [LOCAL_PORT, REMOTE_PORT, TUNNELED_PORT, STANDALONE_PORT];
    check_deny(
        cluster,
        &format!("iptables -I {rule}"),
        &format!("iptables -D {rule}"),
        &paths,
    );
    // The saved rules have none of Gantry's, and accept established connections.
    on_node(
        cluster,
        "iptables -I FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT; iptables-save | grep -v gantry > /srv/rules",
    );
    check_reload(cluster, "iptables-restore < /srv/rules");
}
