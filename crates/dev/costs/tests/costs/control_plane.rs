//! The life of one cluster: its nodes join, it is filled, rests, changes, and loses its leader and some nodes.

use gantry_model::assignment::Assignment;

use crate::budgets::Table;
use crate::cluster::Cluster;
use crate::manifests::project;
use crate::meter::{Cost, Detail};

const NODES: u8 = 50;
const PROJECTS: usize = 20;

/// The replicas of each service of a project, as in `tests/bench/scale`.
const SIZES: [u32; 5] = [60, 20, 12, 6, 2];

const REPLICAS: usize = PROJECTS * 100;

/// Projects that are admitted between two passes of the controller, as if by concurrent clients.
const CONCURRENT_APPLIES: usize = 4;

/// Seconds after which a change has had all its consequences.
const SETTLE_S: u64 = 30;

/// Returns the assignments of a node of the full cluster.
pub fn measure(table: &mut Table) -> Vec<Assignment> {
    let mut cluster = Cluster::new();
    let joined = cluster.measure(Detail::Total, |cluster| cluster.join(NODES));
    table.add("Join 50 nodes", joined.total());

    table.add_steps("Deploy 2,000 replicas", &cluster.measure(Detail::Steps, deploy));
    assert_eq!(cluster.endpoints(), REPLICAS);
    let assignments = cluster.assignments();
    let deployed = cluster.follower.clone();

    table.add(
        "Rest for a minute",
        cluster.measure(Detail::Total, |cluster| cluster.wait(60)).total(),
    );

    let mut retained = [Cost::default(); 2];
    let failover = cluster.measure(Detail::Total, |cluster| retained = cluster.fail_over());
    table.add("Take over as leader", failover.total());

    for (operation, replicas, version) in [
        ("Deploy one more replica", 1, 1),
        ("Scale it to 10", 10, 1),
        ("Update those, one at a time", 10, 2),
    ] {
        let meter = cluster.measure(Detail::Total, |cluster| {
            cluster.apply(&project("small", &[replicas], version));
            cluster.wait(SETTLE_S);
        });
        let running = cluster.state.replicas().filter(|replica| replica.is_endpoint());
        let current = running.filter(|replica| replica.namespace.as_str() == "small" && replica.revision >= version);
        assert_eq!(current.count(), replicas as usize, "{operation}");
        table.add(operation, meter.total());
    }

    let loss = cluster.measure(Detail::Total, |cluster| {
        cluster.disconnect(5);
        cluster.wait(SETTLE_S);
    });
    assert_eq!(cluster.state.counts().nodes_ready, u64::from(NODES) - 5);
    assert_eq!(cluster.endpoints(), REPLICAS + 10);
    table.add("Replace the replicas of 5 nodes", loss.total());

    drop(cluster);
    table.add("Keep 2,000 replicas: state", Cost::of_keeping(deployed));
    table.add("Keep 2,000 replicas: controller", retained[0]);
    table.add("Keep 2,000 replicas: dispatcher", retained[1]);
    assignments
}

fn deploy(cluster: &mut Cluster) {
    cluster.under_load(|cluster| {
        for number in 1..=PROJECTS {
            cluster.apply(&project(&format!("p{number}"), &SIZES, 1));
            if number % CONCURRENT_APPLIES == 0 {
                cluster.decide(None);
            }
        }
    });
    cluster.wait(SETTLE_S);
}
