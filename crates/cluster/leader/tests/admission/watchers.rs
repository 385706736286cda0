//! Drains while the node of a proxy is out of contact.

use gantry_leader::watchers::{Watch, Watchers};
use gantry_model::object::{NodeFacts, NodeStatus, Replica};
use gantry_model::{DurationMs, NodeId, ReplicaId, ServerId, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{from_value, json};

use super::{Cluster, application, spec};

#[test]
fn a_proxy_that_is_cut_off_is_awaited_whenever_its_node_is_ready() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    cluster.apply(&application(&[("proxy", spec()), ("web", spec())]));
    for (id, service, address) in [(1, "proxy", "10.128.1.5"), (2, "web", "10.128.1.6")] {
        let replica = json!({
            "id": ReplicaId(id), "service": cluster.service(service).id, "namespace": "shop", "service_name": service,
            "slot": { "index": 1 }, "revision": 1, "node": NodeId(1), "address": address, "created_at": 1,
            "observed": { "phase": "running" },
        });
        let replica: Replica = from_value(replica).unwrap();
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(Object::Replica(replica))]));
    }
    let watch = Watch {
        server: ServerId(1),
        client: "traefik".to_string(),
        namespace: "shop".to_string(),
        revision: 0,
        replica: Some(ReplicaId(1)),
    };
    let mut watchers = Watchers::inherited(vec![watch], DurationMs::ZERO);
    for (seconds, status, is_cut_off, is_awaited) in [
        (10, NodeStatus::Ready, true, true),
        (3600, NodeStatus::Down, true, false),
        (3601, NodeStatus::Ready, false, true),
    ] {
        let mut node = cluster.state.node(NodeId(1)).unwrap().clone();
        node.status = status;
        cluster.commit(&Transaction::new(Timestamp(2), vec![Op::put(node)]));
        watchers = watchers.updated(&[ServerId(1)].into(), &[], &|_| is_cut_off, DurationMs::secs(seconds));
        let web = cluster.state.replica(ReplicaId(2)).unwrap();
        let pending = watchers.pending_clients(&cluster.state, web);
        assert_eq!(pending.contains("traefik"), is_awaited, "after {seconds} s");
    }
}
