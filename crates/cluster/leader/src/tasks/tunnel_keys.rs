//! Rotates the nodes' tunnel keys without packet loss: every node has two encrypted links, and the cluster switches
//! between them.
//!
//! 1. While no node sends on the spare links, each node rekeys its own and reports once it reaches all peers through
//!    it.
//! 2. When all have reported and the active keys are old enough, the key epoch advances: nodes send on the previously
//!    spare link and receive on both.
//! 3. When all have acknowledged that, the previously active link becomes the spare and may be rekeyed.
//!
//! All progress is stored, so a new leader can continue. A node without a lease is awaited for one key lifetime and
//! then counts as lost.
//! Out of scope: the keys themselves, which only the nodes know (`gantry-datapath`).

use gantry_model::event::EventKind;
use gantry_model::object::{ClusterRecord, Node, NodeStatus, TunnelRotation};
use gantry_model::{Encryption, KeyEpoch, NodeId, ObjectRef, Timestamp, plural};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::writes::unchanged;

/// Returns the next rotation step, if one is due. `acknowledged` returns the revision that a node has applied.
pub fn rotate_tunnels(state: &State, now: Timestamp, acknowledged: impl Fn(NodeId) -> u64) -> Option<Transaction> {
    let cluster = state.cluster()?;
    let lifetime = cluster.config.tunnel_key_lifetime;
    let is_awaited = |node: &&Node| node.status == NodeStatus::Ready || now.since(node.status_since) < lifetime;
    let encrypting = state.nodes().filter(|node| node.facts.tunnel_key.is_some());
    let nodes: Vec<&Node> = encrypting.filter(is_awaited).collect();
    if nodes.is_empty() || cluster.config.encryption == Encryption::Never {
        return None;
    }
    let epoch = cluster.tunnels.epoch;
    let since = cluster.tunnels.since;
    if !epoch.is_settled {
        let changed_at = state.modified(&Key::Cluster);
        let is_past = |node: &&Node| node.status == NodeStatus::Ready && acknowledged(node.id) >= changed_at;
        let settled = KeyEpoch {
            is_settled: true,
            ..epoch
        };
        let all = nodes.iter().all(is_past);
        return all.then(|| step(state, now, cluster, (settled, since), &nodes));
    }
    let is_renewed = |node: &&Node| node.facts.tunnel_renewed_in == Some(epoch.number);
    if now.since(since) < lifetime || !nodes.iter().all(is_renewed) {
        return None;
    }
    let next = KeyEpoch {
        number: epoch.number + 1,
        is_settled: false,
    };
    let mut transaction = step(state, now, cluster, (next, now), &nodes);
    let message = format!("new keys are in use on {}", plural(nodes.len(), "node"));
    let event = NewEvent::new(ObjectRef::cluster(), EventKind::TunnelKeysChanged, message);
    transaction.ops.push(Op::Record(event));
    Some(transaction)
}

/// Builds a step that is valid only while the nodes are unchanged, since a restarted node has different keys.
fn step(
    state: &State,
    now: Timestamp,
    cluster: &ClusterRecord,
    (epoch, since): (KeyEpoch, Timestamp),
    nodes: &[&Node],
) -> Transaction {
    let changed = ClusterRecord {
        tunnels: TunnelRotation { epoch, since },
        ..cluster.clone()
    };
    let mut transaction = Transaction::new(now, vec![Op::put(Object::from(changed))]);
    let keys = nodes.iter().map(|node| Key::Node(node.id));
    transaction.require = std::iter::once(Key::Cluster)
        .chain(keys)
        .map(|key| unchanged(state, key))
        .collect();
    transaction
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use gantry_model::TunnelKey;
    use gantry_model::object::{ClusterConfig, NodeFacts, RootCertificate};
    use gantry_state::Outcome;

    use super::*;

    const DAY: u64 = 24 * 3_600_000;

    /// A cluster whose nodes follow the rotation at their own pace.
    struct Fixture {
        state: State,
        now: Timestamp,
        acknowledged: BTreeMap<NodeId, u64>,
    }

    impl Fixture {
        fn new(nodes: u64) -> Self {
            let cluster = ClusterRecord {
                name: "test".to_string(),
                created_at: Timestamp(0),
                keys: Default::default(),
                root: RootCertificate {
                    certificate_pem: String::new(),
                    key_pem: String::new(),
                },
                config: ClusterConfig::default(),
                subnets_allocated: 0,
                last_backup_at: None,
                recovery: None,
                tunnels: TunnelRotation::default(),
            };
            let mut fixture = Self {
                state: State::default(),
                now: Timestamp(2 * DAY),
                acknowledged: BTreeMap::new(),
            };
            fixture.put(Object::from(cluster));
            for id in 1..=nodes {
                let facts = NodeFacts {
                    tunnel_key: Some(TunnelKey([id as u8; 32])),
                    ..NodeFacts::default()
                };
                let node: Node = serde_json::from_value(serde_json::json!({
                    "id": NodeId(id), "name": format!("n{id}"), "address": "", "subnet": format!("10.128.{id}.0/24"),
                    "status": "ready", "status_since": 0, "joined_at": 0, "facts": facts,
                }))
                .expect("a node");
                fixture.put(node.into());
            }
            fixture
        }

        fn put(&mut self, object: Object) {
            self.commit(&Transaction::new(self.now, vec![Op::Put(Box::new(object))]));
        }

        fn commit(&mut self, transaction: &Transaction) {
            let (outcome, _) = self.state.apply(self.state.revision() + 1, 1, transaction);
            assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        }

        fn edit(&mut self, id: u64, edit: impl FnOnce(&mut Node)) {
            let mut node = self.state.node(NodeId(id)).expect("it is there").clone();
            edit(&mut node);
            self.put(node.into());
        }

        fn renewed(&mut self, id: u64, epoch: u64) {
            self.edit(id, |node| node.facts.tunnel_renewed_in = Some(epoch));
        }

        fn acknowledge(&mut self, id: u64) {
            self.acknowledged.insert(NodeId(id), self.state.revision());
        }

        /// Takes the next step if one is due, and returns the resulting epoch.
        fn step(&mut self) -> (u64, bool) {
            let known = |node| self.acknowledged.get(&node).copied().unwrap_or_default();
            if let Some(transaction) = rotate_tunnels(&self.state, self.now, known) {
                self.commit(&transaction);
            }
            let epoch = self.state.cluster().expect("it has one").tunnels.epoch;
            (epoch.number, epoch.is_settled)
        }
    }

    #[test]
    fn each_step_waits_for_every_node() {
        let mut fixture = Fixture::new(2);
        fixture.acknowledge(1);
        assert_eq!(fixture.step(), (0, false), "node 2 may still send on either link");
        fixture.acknowledge(2);
        assert_eq!(fixture.step(), (0, true));
        fixture.renewed(1, 0);
        assert_eq!(fixture.step(), (0, true), "node 2 has no new key yet");
        fixture.renewed(2, 0);
        assert_eq!(fixture.step(), (1, false));
        assert_eq!(fixture.step(), (1, false), "no node has acknowledged the epoch");
        fixture.acknowledge(1);
        fixture.acknowledge(2);
        assert_eq!(fixture.step(), (1, true));
        fixture.renewed(1, 1);
        fixture.renewed(2, 1);
        assert_eq!(fixture.step(), (1, true), "the keys are new");
        fixture.now = Timestamp(3 * DAY);
        assert_eq!(fixture.step(), (2, false));
    }

    #[test]
    fn down_node_is_awaited_for_one_key_lifetime() {
        let mut fixture = Fixture::new(2);
        fixture.acknowledge(1);
        let down_since = fixture.now;
        fixture.edit(2, |node| {
            node.status = NodeStatus::Down;
            node.status_since = down_since;
        });
        fixture.acknowledge(1);
        assert_eq!(fixture.step(), (0, false), "its kernel may still send");
        fixture.now = down_since.after(ClusterConfig::default().tunnel_key_lifetime);
        assert_eq!(fixture.step(), (0, true));
    }

    #[test]
    fn node_restart_invalidates_the_step() {
        let mut fixture = Fixture::new(1);
        fixture.acknowledge(1);
        assert_eq!(fixture.step(), (0, true));
        fixture.renewed(1, 0);
        let decided = rotate_tunnels(&fixture.state, fixture.now, |_| 0).expect("a step is due");
        fixture.edit(1, |node| node.facts.tunnel_renewed_in = None);
        let (outcome, _) = fixture.state.apply(fixture.state.revision() + 1, 1, &decided);
        assert!(matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }

    #[test]
    fn no_rotation_without_tunnel_keys() {
        let mut fixture = Fixture::new(1);
        fixture.acknowledge(1);
        fixture.edit(1, |node| node.facts.tunnel_key = None);
        assert!(rotate_tunnels(&fixture.state, fixture.now, |_| u64::MAX).is_none());
    }
}
