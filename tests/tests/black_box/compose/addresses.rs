//! Stable addresses: a container binds the address of its name, and peers see that address, wherever it runs.

use std::path::Path;
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Stream, busybox_rootfs, under_load, until, web_rootfs};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const LOAD: &str = env!("CARGO_BIN_EXE_load");

/// Each member listens only on the address of its name, and reports the source of a request. `proxy` and `app` become healthy only by
/// reaching each other.
const MEMBERS: &str = r#"
name: own
x-member: &member
  image: busybox:v1
  stop_grace_period: 0s
  command:
    - sh
    - -c
    - |
      mkdir -p /tmp/cgi-bin
      printf '#!/bin/sh\necho\necho $$REMOTE_ADDR\n' > /tmp/cgi-bin/source
      chmod +x /tmp/cgi-bin/source
      httpd -p 8080 -h /tmp
      exec httpd -f -h /tmp -p "$$(ping -4 -c 1 -w 1 $$NAME | sed -n '1s/.*(\(.*\)).*/\1/p'):80"
x-health: &health { interval: 300ms, timeout: 2s, retries: 1000 }
services:
  proxy:
    <<: *member
    environment: { NAME: proxy }
    healthcheck: { <<: *health, test: [CMD, wget, -qO-, "http://172.29.5.11/cgi-bin/source"] }
    networks: { back: { ipv4_address: 172.29.5.10, ipv6_address: "fd00:5::10" }, default: {} }
    deploy: { placement: { constraints: [node.hostname == h2] } }
  app:
    <<: *member
    environment: { NAME: app }
    healthcheck: { <<: *health, test: [CMD, wget, -qO-, "http://172.29.5.10/cgi-bin/source"] }
    networks: { back: { ipv4_address: 172.29.5.11 } }
    x-gantry: { policy: [{ from: [proxy] }] }
    deploy: { placement: { constraints: [node.hostname == h3] } }
  plain:
    <<: *member
    environment: { NAME: plain }
  db:
    <<: *member
    environment: { NAME: "db.{{.Task.Slot}}" }
    networks: [default]
    x-gantry: { stateful: {} }
    deploy: { replicas: 2 }
  stranger:
    <<: *member
    environment: { NAME: stranger }
    networks: [back]
networks:
  back:
    enable_ipv6: true
    ipam: { config: [{ subnet: 172.29.5.0/24 }, { subnet: "fd00:5::/64" }] }
"#;

fn shell(cluster: &Cluster, replica: &str, script: &str) -> Result<String, String> {
    let output = cluster.gantry(&["exec", replica, "--", "timeout", "3", "sh", "-c", script]);
    match output.code {
        0 => Ok(output.out.trim().to_string()),
        _ => Err(format!("{output:?}")),
    }
}

fn until_output(cluster: &Cluster, replica: &str, script: &str) -> String {
    until(&format!("{replica} runs '{script}'"), || {
        shell(cluster, replica, script)
    })
}

/// Returns the source address that a server sees for a client.
fn source(cluster: &Cluster, client: &str, server: &str) -> String {
    until_output(cluster, client, &format!("wget -qO- http://{server}/cgi-bin/source"))
}

/// Returns the addresses of `plain` and of the slots of `db`, and checks that every way to find one agrees.
fn agreed_addresses(cluster: &Cluster) -> [String; 3] {
    let _ = cluster.until_ready("plain", 1);
    let _ = cluster.until_ready("db", 2);
    [("plain.1", "db.2"), ("db.1", "db.2"), ("db.2", "plain")].map(|(replica, peer)| {
        let address = until_output(cluster, replica, "hostname -i");
        let interface = until_output(cluster, replica, "ip -4 -o addr show eth0");
        assert!(
            interface.lines().count() == 1 && interface.contains(&format!(" {address}/")),
            "{interface}"
        );
        assert_eq!(source(cluster, replica, peer), address, "{replica} to {peer}");
        let service = replica.trim_end_matches(|character: char| !character.is_alphabetic());
        let reverse = format!("nslookup {address} 127.0.0.11 | grep 'name = {service}'");
        let _ = until_output(cluster, "proxy.1", &reverse);
        address
    })
}

#[test]
fn a_container_has_one_address_that_outlives_it() {
    let cluster = &Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", MEMBERS);
    let compose = |arguments: &[&str]| {
        cluster
            .gantry(&[&["compose", "-f", &manifest], arguments].concat())
            .ok()
    };
    let _ = compose(&["up", "--wait"]);

    assert_eq!(source(cluster, "proxy.1", "172.29.5.11"), "172.29.5.10");
    assert_eq!(source(cluster, "app.1", "172.29.5.10"), "172.29.5.11");
    assert_eq!(source(cluster, "proxy.1", "app:8080"), "[fd00:5::10]");
    let _ = until_output(cluster, "app.1", "nslookup fd00:5::10 | grep 'name = proxy.own'");
    // On its other network, it has the address that its name has there.
    let on_default = source(cluster, "proxy.1", "plain");
    let _ = until_output(
        cluster,
        "plain.1",
        &format!("nslookup -type=a proxy | grep -w {on_default}"),
    );
    // Neither networks nor policies are fooled by the translated addresses.
    let _ = source(cluster, "stranger.1", "172.29.5.10");
    for client in ["stranger.1", "plain.1"] {
        assert!(shell(cluster, client, "wget -qO- http://172.29.5.11/cgi-bin/source").is_err());
    }
    // Only DNS passes to the node's loopback addresses.
    assert!(shell(cluster, "plain.1", "nc -w 1 127.0.0.11 7601 </dev/null").is_err());

    let first = agreed_addresses(cluster);
    let _ = compose(&["stop"]);
    let _ = compose(&["up", "--wait"]);
    assert_eq!(agreed_addresses(cluster), first, "after a stop");

    let drained = cluster.until_ready("plain", 1).remove(0);
    let node = cluster.host_of(&drained);
    let _ = cluster.gantry(&["node", "drain", &node]);
    until("the replicas have moved", || {
        let replicas = [cluster.until_ready("plain", 1), cluster.until_ready("db", 2)].concat();
        let has_moved = replicas.iter().all(|replica| cluster.host_of(replica) != node);
        has_moved.then_some(()).ok_or(format!("{replicas:?}"))
    });
    let _ = cluster
        .gantry(&["node", "update", &node, "--availability", "active"])
        .ok();
    assert_eq!(agreed_addresses(cluster), first, "after a drain");
}

/// nginx resolves `web` at Docker's address for each request, and `web` admits only the address of `proxy`.
const SITE: &str = r#"
name: site
services:
  proxy:
    image: web:v1
    command: [nginx, -c, /nginx.conf, -g, "daemon off;"]
    configs: [{ source: proxy, target: /nginx.conf }]
    networks: { default: { ipv4_address: 172.29.6.10 } }
    ports: ["8088:80"]
    deploy: { update_config: { order: start-first, monitor: 200ms } }
    environment: { VERSION: "NUMBER" }
  web:
    image: web:v1
    command: [sh, -c, 'echo $$HOSTNAME > /www/index.html; printf "A:172.29.6.10\nD:*\n" > /tmp/conf; exec httpd -f -p 0.0.0.0:80 -c /tmp/conf -h /www']
    stop_grace_period: 0s
    deploy: { update_config: { order: start-first, monitor: 200ms } }
    environment: { VERSION: "NUMBER" }
networks:
  default: { ipam: { config: [{ subnet: 172.29.6.0/24 }] } }
configs:
  proxy:
    content: |
      user root;
      events {}
      http { access_log off; server { resolver 127.0.0.11 valid=1s; location / { set $$web http://web; proxy_pass $$web; } } }
"#;

#[test]
fn replicas_that_share_an_address_drop_no_request() {
    let cluster = &Cluster::start(SHAPE);
    let image = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &image.to_string_lossy(), "web:v1"])
        .ok();
    let apply = |version: &str| {
        let manifest = cluster.manifest("compose.yaml", &SITE.replace("NUMBER", version));
        let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    };
    apply("1");
    until("the proxy answers", || cluster.fetch("h2", 8088));
    let streams = [Stream {
        name: "through the proxy".to_string(),
        host: "h1",
        inside: None,
        target: format!("{}:8088", gantry_tests::Lab::address("h2")),
        path: "/",
        keep_alive: false,
        connections: 2,
    }];
    let changes = || {
        apply("2");
        let _ = cluster.gantry(&["service", "scale", "site/web=3"]).ok();
        let mut pages = std::collections::BTreeSet::new();
        until("three replicas answer behind the name", || {
            pages.insert(cluster.fetch("h2", 8088)?);
            (pages.len() == 3).then_some(()).ok_or(format!("{pages:?}"))
        });
    };
    let what = ("addresses", "start-first updates of single replicas, and a scale-out");
    for stats in under_load(cluster, Path::new(LOAD), &streams, what, changes) {
        assert!(stats.failed == 0 && stats.requests > 0, "{stats:?}");
    }
}

/// Like a gossip protocol, it uses one port for both directions. It keeps sending to its argument, or else to the last sender, and
/// records each sender in `/tmp/heard`.
const GOSSIP: &str = r#"
#include <arpa/inet.h>
#include <stdio.h>
#include <unistd.h>
int main(int count, char **arguments) {
    struct sockaddr_in own = {AF_INET, htons(7946)}, peer = own;
    socklen_t length = sizeof peer;
    int gossip = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    FILE *heard = fopen("/tmp/heard", "w");
    char byte = 0;
    if (bind(gossip, (void *)&own, sizeof own)) return 1;
    if (count > 1) inet_aton(arguments[1], &peer.sin_addr);
    for (;; usleep(50000), fflush(heard)) {
        if (peer.sin_addr.s_addr) sendto(gossip, &byte, 1, 0, (void *)&peer, sizeof peer);
        while (recvfrom(gossip, &byte, 1, 0, (void *)&peer, &length) > 0)
            fprintf(heard, "%s:%d\n", inet_ntoa(peer.sin_addr), ntohs(peer.sin_port));
    }
}
"#;

const GOSSIPERS: &str = r"
name: gossip
x-member: &member { image: 'gossip:v1', stop_grace_period: 0s }
services:
  a:
    <<: *member
    command: /gossip PEER
    networks: { default: { ipv4_address: 172.29.7.10 } }
    deploy: { placement: { constraints: [node.hostname == h2] }, update_config: { monitor: 200ms } }
  b:
    <<: *member
    command: /gossip
    networks: { default: { ipv4_address: 172.29.7.11 } }
    deploy: { placement: { constraints: [node.hostname == h3] } }
networks:
  default: { ipam: { config: [{ subnet: 172.29.7.0/24 }] } }
";

#[test]
fn a_peer_that_keeps_answering_a_udp_flow_reaches_the_successor() {
    let cluster = &Cluster::start(SHAPE);
    let program = cluster.dir().join("root/gossip");
    std::fs::create_dir_all(cluster.dir().join("root")).expect("the directory can be created");
    let mut compile = Command::new("cc");
    compile
        .args(["-static", &cluster.manifest("gossip.c", GOSSIP), "-o"])
        .arg(program);
    assert!(compile.status().is_ok_and(|status| status.success()));
    let image = busybox_rootfs(cluster.dir());
    let _ = cluster
        .gantry(&["image", "import", &image.to_string_lossy(), "gossip:v1"])
        .ok();
    // The second replica of `a` sends nothing first.
    for peer in ["172.29.7.11", ""] {
        let manifest = cluster.manifest("compose.yaml", &GOSSIPERS.replace("PEER", peer));
        let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
        for (replica, expected) in [("a.1", "172.29.7.11:7946"), ("b.1", "172.29.7.10:7946")] {
            assert_eq!(until_output(cluster, replica, "sort -u /tmp/heard | grep ."), expected);
        }
    }
}
