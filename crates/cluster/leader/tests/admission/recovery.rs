//! Volumes whose history a recovery of the cluster has lost.

use gantry_leader::admission::empty_volumes::{self, Visibility};
use gantry_leader::{refused_nodes, retention};
use gantry_model::object::Recovery;
use gantry_state::NewEvent;

use super::objects::with_volumes;
use super::*;

/// Returns a cluster with one node that has resumed after a recovery.
fn recovered() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let mut record = cluster.state.cluster().expect("it is initialised").clone();
    record.recovery = Some(Recovery {
        at: Timestamp(1),
        former_servers: Vec::new(),
        hold: None,
        is_reconciled: true,
    });
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(record)]));
    cluster
}

#[test]
fn a_refused_node_is_named_when_a_volume_starts_empty_and_by_doctor() {
    let mut cluster = recovered();
    let mut shop = application(&[("db", with_volumes(&["data"]))]);
    shop.volumes.insert(name("data"), VolumeSpec::default());
    let warnings = |cluster: &Cluster| {
        let mut decision = admission::apply(&cluster.state, &cluster.env, &shop, false).expect("it is valid");
        empty_volumes::warn(&cluster.state, &shop, Visibility::Namespace, &mut decision);
        decision.warnings().join("\n")
    };
    assert_eq!(warnings(&cluster), "");
    assert!(retention::findings(&cluster.state).is_empty());

    let node = format!("node {}", NodeId(2));
    let refusal = NewEvent::new(node.clone(), refused_nodes::EVENT_REFUSED, "refused");
    cluster.commit(&Transaction::new(Timestamp(2), vec![Op::Record(refusal)]));
    let found = warnings(&cluster);
    assert!(
        found.contains(&format!("{node} has not reported its volumes")),
        "{found}"
    );
    assert_eq!(retention::findings(&cluster.state)[0].object, node);
}
