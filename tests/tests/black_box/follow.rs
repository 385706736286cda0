//! A service that follows its tag in a distribution registry.

use gantry_tests::{Cluster, ClusterSpec, until};

const IMAGE: &str = "127.0.0.1:5000/app:stable";
const STAGED: &str = "127.0.0.1:5000/app:staged";
const NODE: &str = "h2";

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.gantry_on(NODE, &line.split(' ').collect::<Vec<_>>()).ok()
}

fn start_registry(cluster: &Cluster) {
    run(cluster, "cluster update --allow-address 127.0.0.1:5000");
    run(cluster, "node update h2 --label-add gantry.images.trusted=true");
    let dir = cluster.dir().display();
    let config = format!(
        "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {dir}/registry }} }}\nhttp: {{ addr: ':5000' }}\n"
    );
    let config = cluster.manifest("registry.yml", &config);
    let _ = cluster
        .lab
        .spawn(NODE, "registry.log", &["docker-registry", "serve", &config]);
    until("the registry responds", || {
        let response = cluster.lab.exec(NODE, &["curl", "-sf", "http://127.0.0.1:5000/v2/"]);
        (response.code == 0).then_some(()).ok_or(response.err)
    });
}

/// Moves the tag in the registry to an image that the cluster does not have, like one that was built elsewhere.
fn push(cluster: &Cluster, version: &str, command: &str) {
    let dockerfile = format!("FROM busybox:v1\nENV VERSION={version}\nCMD {command}\n");
    let dockerfile = cluster.lab.write(NODE, "app/Dockerfile", &dockerfile);
    run(
        cluster,
        &format!("build -t {STAGED} {}", dockerfile.trim_end_matches("/Dockerfile")),
    );
    run(cluster, &format!("image push --plain-http --uncompressed {STAGED}"));
    run(cluster, &format!("image rm {STAGED}"));
    let retag = "type=application/vnd.oci.image.manifest.v1+json; url=http://127.0.0.1:5000/v2/app/manifests; \
                 curl -sSf -H Accept:$type $url/staged | curl -sSf -X PUT -H Content-Type:$type --data-binary @- $url/stable";
    let _ = cluster.lab.exec(NODE, &["sh", "-c", retag]).ok();
}

fn until_output(cluster: &Cluster, arguments: &[&str], words: &str) {
    until(words, || {
        let output = cluster.gantry(arguments);
        output.out.contains(words).then_some(()).ok_or(format!("{output:?}"))
    });
}

#[test]
fn a_pushed_image_is_released_and_a_broken_one_is_rolled_back() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 10,
    });
    start_registry(cluster);
    cluster.import_busybox(&["busybox:v1"]);
    push(cluster, "one", "sleep 1000");
    // New settings are checked at once, which spares the test an interval.
    let apply = |interval: &str| {
        let manifest = format!(
            "name: shop\nservices:\n  web:\n    image: {IMAGE}\n    stop_grace_period: 0s\n    \
             deploy: {{ update_config: {{ monitor: 1s }}, rollback_config: {{ monitor: 1s }} }}\n    \
             x-gantry: {{ follow: {{ interval: {interval} }} }}\n"
        );
        let _ = cluster
            .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", &manifest)])
            .ok();
    };
    let environment = ["exec", "web", "--", "env"];
    apply("10s");
    until_output(cluster, &["explain", "web"], "ago: up to date");

    push(cluster, "two", "sleep 1000");
    until_output(cluster, &environment, "VERSION=two");
    until_output(cluster, &["explain", "web"], "ago: up to date");

    push(cluster, "three", "false");
    apply("11s");
    until_output(cluster, &["explain", "web"], "is not tried again");
    until_output(cluster, &environment, "VERSION=two");
}
