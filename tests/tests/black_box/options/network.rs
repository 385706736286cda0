//! Name resolution, published ports and the node's firewall.

use std::time::Duration;

use gantry_tests::{SharedCluster, until, within};
use serde_json::Value;

use crate::options::{IMAGE, NODE, on_node, start, stdout, try_run};

/// Much shorter than the node's periodic network resync.
const FIREWALL_RECOVERY_MAX: Duration = Duration::from_secs(20);

#[test]
fn dns_works_with_a_loopback_resolver() {
    let cluster = &start();
    // The resolver changes while the node's DNS server is running.
    let _ = stdout(cluster, &[], "true");
    let server = cluster
        .lab
        .spawn(NODE, "names.log", &[env!("CARGO_BIN_EXE_names"), "127.0.0.53:53"]);
    until("the resolver listens", || {
        let sockets = on_node(cluster, "ss -Hlun").out;
        sockets.contains("127.0.0.53:53").then_some(()).ok_or(sockets)
    });
    let _ = on_node(
        cluster,
        "echo 'nameserver 127.0.0.53' > /var/lib/gantry/resolv.conf; mount --bind /var/lib/gantry/resolv.conf /etc/resolv.conf",
    )
    .ok();
    let output = stdout(cluster, &[], "nslookup -type=a example.org | tail -n 2");
    assert!(output.contains("192.0.2.7"), "{output}");
    let _ = on_node(cluster, "umount /etc/resolv.conf").ok();
    server.kill();
}

#[test]
fn shared_network_namespace_includes_name_resolution() {
    let cluster = &SharedCluster::take();
    let names = ["--dns", "192.0.2.53", "--add-host", "db:192.0.2.7"];
    let _ = try_run(
        cluster,
        &[&["-d", "--name", "named"], &names[..]].concat(),
        &["sleep", "1000"],
    )
    .ok();
    let script = "cat /etc/resolv.conf /etc/hosts";
    let peer = stdout(cluster, &["--network", "container:named"], script);
    assert_eq!(
        peer,
        cluster.gantry_on(NODE, &["exec", "named", "sh", "-c", script]).ok()
    );
    assert!(peer.contains("192.0.2.53") && peer.contains("192.0.2.7"), "{peer}");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "named"]).ok();
}

#[test]
fn forward_drop_policy_is_handled_promptly() {
    let cluster = &start();
    // The policy changes after the node has set up its network.
    let _ = stdout(cluster, &[], "true");
    if on_node(cluster, "iptables -P FORWARD DROP").code != 0 {
        eprintln!("SKIP: this machine has no iptables");
        return;
    }
    within(FIREWALL_RECOVERY_MAX, "containers reach other machines", || {
        let result = try_run(cluster, &["--rm"], &["ping", "-c1", "-W1", "10.77.0.1"]);
        if result.code == 0 {
            Ok(())
        } else {
            Err(format!("{result:?}"))
        }
    });
    let _ = on_node(cluster, "iptables -P FORWARD ACCEPT").ok();
}

#[test]
fn port_is_published_on_ipv4_and_ipv6_until_removal() {
    let cluster = &start();
    // Port 53 can be published while the node's DNS server is running.
    let _ = stdout(cluster, &[], "true");
    let serve = "echo here > /tmp/index.html; exec httpd -f -p 80 -h /tmp";
    let options = ["-d", "--name", "site", "-p", "8094:80", "-p", "53:53/udp"];
    let _ = try_run(cluster, &options, &["sh", "-c", serve]).ok();
    until("the port responds over IPv4 and IPv6", || {
        let output = on_node(
            cluster,
            "curl -s -m 2 http://127.0.0.1:8094/; curl -s -m 2 -g 'http://[::1]:8094/'",
        );
        if output.out == "here\nhere\n" {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "site"]).ok();
    let left = on_node(cluster, "curl -s -m 2 -g 'http://[::1]:8094/'");
    assert_ne!(left.code, 0);
}

#[test]
fn each_container_gets_a_port_from_a_range() {
    let cluster = &SharedCluster::take();
    let run = |name: &str| {
        let options = ["-d", "--name", name, "-p", "8095-8096:80"];
        try_run(cluster, &options, &["sleep", "1000"])
    };
    let _ = (run("first").ok(), run("second").ok());
    let third = run("third");
    assert!(third.err.contains("no port from 8095 to 8096"), "{third:?}");
    let listed = |filter: &str| {
        let rows = cluster
            .gantry_on(NODE, &["container", "ls", "--format", "json", "--filter", filter])
            .ok();
        let rows: Vec<Value> = rows
            .lines()
            .map(|row| serde_json::from_str(row).expect("JSON on each line"))
            .collect();
        let shown = |row: &Value| format!("{} {}", row["Names"], row["Ports"]).replace('"', "");
        rows.iter().map(shown).collect::<Vec<_>>()
    };
    assert_eq!(listed("since=first"), ["second 0.0.0.0:8096->80/tcp"]);
    assert_eq!(listed("before=second"), ["first 0.0.0.0:8095->80/tcp"]);
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "first", "second"]).ok();
}

/// The container keeps the port even if a service publishes it later. The service gets it once the container is
/// deleted.
#[test]
fn container_keeps_its_port_when_a_service_publishes_it() {
    let cluster = &start();
    let serve = |word: &str| format!("mkdir /w; echo {word} > /w/index.html; exec httpd -f -p 80 -h /w");
    let options = ["-d", "--name", "holder", "-p", "8097:80"];
    let _ = try_run(cluster, &options, &["sh", "-c", &serve("container")]).ok();
    let until_responds = |word: &'static str| {
        until(word, || match on_node(cluster, "curl -s -m 2 http://127.0.0.1:8097/") {
            output if output.out.trim() == word => Ok(()),
            output => Err(format!("{output:?}")),
        });
    };
    until_responds("container");
    let text = format!(
        "name: port\nservices:\n  web:\n    image: {IMAGE}\n    command: [sh, -c, '{}']\n    stop_grace_period: 0s\n    ports: ['8097:80']\n",
        serve("service")
    );
    let path = cluster.manifest("port.yaml", &text);
    let _ = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "60s"])
        .ok();
    until_responds("container");
    let shown = cluster.gantry(&[
        "inspect",
        "port/web.1",
        "--format",
        "{{.State.Status}} {{.Config.Image}}",
    ]);
    assert_eq!(shown.ok(), format!("running {IMAGE}\n"));
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "holder"]).ok();
    until_responds("service");
    let _ = cluster
        .gantry(&["delete", "-f", &path, "--wait", "--timeout", "60s"])
        .ok();
}
