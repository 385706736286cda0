//! The options of `docker run` and related commands, as observed from the container and the node.

mod commands;
mod mounts;
mod network;
mod process;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 10,
};
const NODE: &str = "h2";
const IMAGE: &str = "busybox:v1";

/// Starts a cluster with [`IMAGE`].
fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&[IMAGE]);
    cluster
}

fn try_run(cluster: &Cluster, options: &[&str], command: &[&str]) -> CommandOutput {
    cluster.gantry_on(NODE, &[&["run"], options, &[IMAGE], command].concat())
}

/// Runs a script in a container with the given options and returns its output.
fn stdout(cluster: &Cluster, options: &[&str], script: &str) -> String {
    try_run(cluster, &[&["--rm"], options].concat(), &["sh", "-c", script]).ok()
}

fn on_node(cluster: &Cluster, script: &str) -> CommandOutput {
    cluster.lab.exec(NODE, &["sh", "-c", script])
}
