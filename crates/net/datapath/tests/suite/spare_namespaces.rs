//! Tests the network namespaces that are created ahead. Needs root.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::lab::{Lab, Replica, eventually, request_tcp};

/// More than a node keeps.
const BURST: u64 = 12;

/// Returns the targets of this process's descriptors, such as `net:[4026532301]`.
fn open_files() -> BTreeSet<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").expect("list the descriptors").flatten();
    descriptors
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect()
}

fn namespace_of(replica: &Replica) -> PathBuf {
    let link = replica.run(|| async { fs::read_link("/proc/thread-self/ns/net") });
    link.expect("the thread has a namespace")
}

#[test]
fn each_replica_gets_a_namespace_of_its_own_that_was_created_ahead() {
    let mut lab = Lab::start(1);
    let node = &mut lab.nodes[0];
    let mut replicas: Vec<Replica> = (1..=BURST).map(|id| node.replica(id)).collect();
    eventually("a replica after a burst gets a spare namespace", || {
        let before = open_files();
        replicas.push(node.replica(replicas.len() as u64 + 1));
        let is_spare = replicas.last().is_some_and(|last| before.contains(&namespace_of(last)));
        // The lab has addresses for a hundred replicas.
        std::thread::sleep(std::time::Duration::from_millis(if is_spare { 0 } else { 500 }));
        is_spare
    });
    let namespaces: BTreeSet<PathBuf> = replicas.iter().map(namespace_of).collect();
    assert_eq!(namespaces.len(), replicas.len());
    assert_eq!(node.datapath.list().expect("list replicas").len(), replicas.len());

    let to = SocketAddr::from((replicas[0].address, 80));
    for replica in &replicas {
        let response = replica
            .run(move || request_tcp(to))
            .expect("the first replica responds");
        assert_eq!(response.0, replicas[0].name);
        let own = replica.run(|| request_tcp(SocketAddr::from(([127, 0, 0, 1], 80))));
        assert_eq!(own.expect("the loopback interface is up").0, replica.name);
        let redirects = replica.run(|| async { fs::read_to_string("/proc/sys/net/ipv4/conf/eth0/accept_redirects") });
        assert_eq!(redirects.expect("the sysctl exists"), "0\n");
    }
}
