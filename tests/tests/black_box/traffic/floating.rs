//! A floating address under load, through a drain, an agent's restart and the death of its node.

use gantry_tests::{Cluster, Stopwatch, Stream, under_load, until};

use super::{FIRST, REPLICAS, SHAPE, Site, assert_none_failed};

const ADDRESS: &str = "10.77.0.200";

/// Waits until one node other than `previous` reports the address, and returns it.
fn holder(cluster: &Cluster, previous: &str) -> String {
    until("one node holds the address", || {
        let listed = cluster.json(&["cluster", "addresses"])?;
        match listed[0]["nodes"].as_array().map(Vec::as_slice) {
            Some([node]) if node != previous => Ok(node.as_str().unwrap_or_default().to_string()),
            _ => Err(listed.to_string()),
        }
    })
}

/// Returns the Ethernet address to which the client's host sends.
fn neighbor(cluster: &Cluster) -> Option<String> {
    let entry = cluster.lab.exec("h1", &["ip", "neighbor", "show", ADDRESS]).ok();
    entry
        .split_whitespace()
        .skip_while(|word| *word != "lladdr")
        .nth(1)
        .map(String::from)
}

#[test]
fn a_floating_address_moves_without_dropping_requests_and_without_a_leader() {
    let site = Site::start(SHAPE, FIRST);
    let cluster = &site.cluster;
    let _ = site.gantry(&["cluster", "update", "--add-floating-pool", ADDRESS]);
    let create = "frontend create shop/public --selector gantry.service=web --port 80 --floating-address";
    let _ = site.gantry(&create.split(' ').collect::<Vec<_>>());
    let drained = holder(cluster, "");
    let stream = |path, keep_alive| Stream {
        name: format!("{path}, keep-alive: {keep_alive}"),
        host: "h1",
        inside: None,
        target: format!("{ADDRESS}:80"),
        path,
        keep_alive,
        connections: 4,
    };
    let streams = [stream("/", false), stream("/", true), stream("/slow", false)];

    let what = "drain of the holder, and a crash of the next one's agent";
    let load_stats = under_load(cluster, &site.program, &streams, ("floating", what), || {
        let _ = site.gantry(&["node", "drain", &drained, "--wait"]);
        let second = holder(cluster, &drained);
        let _ = site.gantry(&["node", "activate", &drained]);
        let before = neighbor(cluster);
        cluster.process("agent", &second).kill();
        let _ = cluster.lab.exec("h1", &["ip", "neighbor", "flush", ADDRESS]).ok();
        let resolved = until("another node answers ARP", || neighbor(cluster).ok_or_else(String::new));
        assert_eq!(Some(resolved), before, "the agent may only be restarting");
        until("the address has moved", || {
            (neighbor(cluster) != before).then_some(()).ok_or_else(String::new)
        });
        cluster.start_agent(&second);
        site.until_settled(REPLICAS);
    });
    assert_none_failed(what, &load_stats);

    cluster.process("server", "h1").kill();
    let before = neighbor(cluster);
    let has_mac = |host: &String| {
        let link = cluster.lab.exec(host, &["ip", "link", "show", "eth0"]).ok();
        before.as_ref().is_some_and(|mac| link.contains(mac))
    };
    let current = cluster.agents().into_iter().find(has_mac).expect("a node has answered");
    let watch = Stopwatch::start();
    cluster.lab.disconnect(&current);
    until("another node has announced the address", || {
        neighbor(cluster)
            .filter(|mac| Some(mac) != before.as_ref())
            .ok_or_else(String::new)
    });
    println!("FIGURE floating: failover without a leader: {} ms", watch.ms());
    let url = format!("http://{ADDRESS}/");
    until("the address is served", || {
        let page = cluster
            .lab
            .exec("h1", &["curl", "--silent", "--max-time", "1", &url])
            .out;
        if page.trim() == "served" { Ok(()) } else { Err(page) }
    });

    cluster.lab.reconnect(&current);
    cluster.start_server("h1");
    let _ = holder(cluster, &current);
}
