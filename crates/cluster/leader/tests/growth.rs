//! Uses the cluster of the `growth` example to check the leader's memory per replica, and recovery from node loss and
//! failover.

#[path = "../examples/growth/cluster.rs"]
mod cluster;
#[path = "../examples/growth/stopwatch.rs"]
mod stopwatch;

use cluster::{Cluster, REPLICAS_PER_APPLICATION, SIZES};
use stopwatch::resident_mib;

/// Maximum memory growth per replica, including a twentieth of a service. About 1,500 bytes were measured, including
/// the agents' side and allocator overhead; the rest is margin.
const BYTES_PER_REPLICA_MAX: u64 = 2_000;

fn load(cluster: &mut Cluster, prefix: &str, applications: u64) {
    for number in 0..applications {
        cluster.apply(&format!("{prefix}{number}"), SIZES);
        cluster.settle();
    }
}

#[test]
fn cluster_stays_within_memory_budget_and_recovers_from_failures() {
    let first = 20;
    let more = 60;
    let mut cluster = Cluster::default();
    (0..150).for_each(|number| cluster.join(number));
    cluster.announce_peers();
    load(&mut cluster, "first", first);
    let before = resident_mib();
    load(&mut cluster, "more", more);
    cluster.idle();
    let grown = resident_mib().saturating_sub(before) << 20;
    let each = grown / (more * REPLICAS_PER_APPLICATION);
    println!("{each} bytes for each replica\n{}", cluster.watch.take().per(1));
    assert!(each <= BYTES_PER_REPLICA_MAX, "{each} bytes for each replica");

    let all = (first + more) * REPLICAS_PER_APPLICATION;
    assert_eq!(cluster.running(), all);
    assert!(cluster.lose(10) > 0);
    cluster.settle();
    assert_eq!(cluster.running(), all, "lost replicas are rescheduled");
    cluster.fail_over();
    assert_eq!(cluster.running(), all);
}
