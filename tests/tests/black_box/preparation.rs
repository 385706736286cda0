//! Images reach a node before the replica that serves there stops.

use std::io::Read;

use gantry_tests::{Cluster, ClusterSpec, busybox_rootfs, until};
use serde_json::Value;

/// The node that has the only copy of the new image.
const SOURCE: &str = "h2";

fn manifest(cluster: &Cluster, image: &str) -> String {
    let text = format!(
        "name: shop
services:
  db:
    image: {image}
    command: [sleep, '100000']
    init: true
    volumes: ['data:/data']
    deploy: {{placement: {{constraints: [node.hostname == h3]}}, update_config: {{monitor: 1s}}}}
volumes: {{data: {{}}}}
"
    );
    cluster.manifest("compose.yaml", &text)
}

/// Runs a replica with a volume on h3 and returns it. `busybox:v2` is behind a link that needs more than a minute for it.
fn start() -> (Cluster, Value) {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let _ = cluster
        .gantry(&["apply", "-f", &manifest(&cluster, "busybox:v1"), "--wait"])
        .ok();
    let old = cluster.until_ready("db", 1).remove(0);
    let mut noise = vec![0; 16 << 20];
    let mut random = std::fs::File::open("/dev/urandom").expect("the device exists");
    random.read_exact(&mut noise).expect("random bytes");
    std::fs::write(cluster.dir().join("root/noise"), noise).expect("the root file system exists");
    let tar = busybox_rootfs(cluster.dir());
    on_source(
        &cluster,
        "tc qdisc add dev eth0 root tbf rate 2mbit burst 32kb latency 50ms",
    );
    let _ = cluster
        .gantry(&[
            "image",
            "import",
            "--node",
            SOURCE,
            &tar.to_string_lossy(),
            "busybox:v2",
        ])
        .ok();
    (cluster, old)
}

/// Returns a cluster in which h3 has begun a slow fetch for an update of `shop/db`.
pub(crate) fn start_slow_update() -> Cluster {
    let (cluster, _) = start();
    let _ = cluster.gantry(&["apply", "-f", &manifest(&cluster, "busybox:v2")]).ok();
    cluster
}

fn on_source(cluster: &Cluster, script: &str) {
    let _ = cluster.lab.exec(SOURCE, &["sh", "-c", script]).ok();
}

fn until_prints(cluster: &Cluster, arguments: &[&str], text: &str) {
    until(&format!("{arguments:?} prints {text:?}"), || {
        let output = cluster.gantry(arguments).out;
        if output.contains(text) { Ok(()) } else { Err(output) }
    });
}

fn assert_serves(cluster: &Cluster, old: &Value) {
    let current = cluster.until_ready("db", 1).remove(0);
    assert_eq!((&current["id"], &current["desired"]), (&old["id"], &old["desired"]));
}

#[test]
fn a_stop_first_update_shows_its_fetch_and_stops_the_old_replica_only_afterwards() {
    let (cluster, old) = start();
    let path = manifest(&cluster, "busybox:v2");
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    until_prints(&cluster, &["explain", "db"], "node h3: fetching image");
    until_prints(&cluster, &["ps"], "node h3: fetching image");
    assert_serves(&cluster, &old);
    on_source(&cluster, "tc qdisc del dev eth0 root");
    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    assert_eq!(cluster.until_ready("db", 1)[0]["revision"], 2);
    let events = cluster.gantry(&["events"]).ok();
    let fetched = events.find("node h3: fetched image");
    assert!(fetched.is_some() && fetched < events.find("stopped"), "{events}");
}

#[test]
fn a_failure_to_fetch_the_new_image_stops_nothing_and_says_why() {
    let (cluster, old) = start();
    cluster.process("agent", SOURCE).kill();
    let _ = cluster.gantry(&["apply", "-f", &manifest(&cluster, "busybox:v2")]).ok();
    until_prints(&cluster, &["explain", "db"], "node h3: failed to prepare image");
    assert_serves(&cluster, &old);
}

#[test]
fn a_volume_move_shows_the_fetch_that_it_waits_for() {
    let (cluster, _) = start();
    let cache = "  cache: {image: 'busybox:v2', command: [sleep, '100000'], init: true, volumes: ['cache:/data']}
volumes: {data: {}, cache: {}}";
    let text = std::fs::read_to_string(manifest(&cluster, "busybox:v1")).expect("the manifest exists");
    let text = text.replace("volumes: {data: {}}", cache);
    let _ = cluster
        .gantry(&["node", "update", "h3", "--availability", "pause"])
        .ok();
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", &text)])
        .ok();
    let _ = cluster.until_ready("cache", 1);
    let _ = cluster
        .gantry(&["node", "update", "h3", "--availability", "active"])
        .ok();
    let _ = cluster.gantry(&["volume", "move", "shop_cache", "h3", "--detach"]).ok();
    until_prints(&cluster, &["explain", "cache.1"], "to node h3: copying: fetching image");
}
