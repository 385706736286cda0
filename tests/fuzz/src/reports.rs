//! The messages of a compromised node, through its session, the state machine and the controller.
//!
//! The input is a series of `AgentMessage`s, each after its length. The cluster runs the application of the target `specs`. In a
//! message, an ID below 256 is the position of one of its replicas or services.

use std::sync::LazyLock;

use gantry_control_plane::fuzzing::report_effects;
use gantry_env::Env;
use gantry_leader::AUTOSCALE_INTERVAL;
use gantry_model::NodeId;
use gantry_model::limits::MESSAGE_BYTES_MAX;
use gantry_proto::internal::AgentMessage;
use gantry_proto::internal::agent_message::Message;
use gantry_state::State;
use prost::Message as _;

use crate::cluster::{Cluster, NODES};

const MESSAGES_MAX: usize = 6;

const NODE: NodeId = NODES[0];

static RUNNING: LazyLock<State> = LazyLock::new(|| {
    let mut cluster = Cluster::new();
    assert!(cluster.apply(&crate::specs::APPLICATION));
    cluster.state().clone()
});

/// Whatever a node reports commits, changes nothing of other nodes, and can be reconciled. Returns whether each message had an effect.
pub(crate) fn node_reports(mut input: &[u8]) -> bool {
    let mut cluster = Cluster::resume(RUNNING.clone());
    let mut effective = Vec::new();
    while effective.len() < MESSAGES_MAX
        && let Ok(AgentMessage { message: Some(message) }) = AgentMessage::decode_length_delimited(&mut input)
    {
        effective.push(deliver(&mut cluster, message));
    }
    !effective.is_empty() && !effective.contains(&false)
}

/// Returns whether the message had an effect.
fn deliver(cluster: &mut Cluster, mut message: Message) -> bool {
    let before = cluster.state().clone();
    resolve_ids(&before, &mut message);
    let Ok(effects) = report_effects(&before, NODE, cluster.env().now(), message) else {
        return false;
    };
    let has_effect = !effects.transaction.ops.is_empty() || !effects.samples.is_empty();
    cluster.commit(&effects.transaction);
    assert_confined(&before, cluster.state());
    cluster.record_samples(effects.samples);
    cluster.advance(AUTOSCALE_INTERVAL);
    has_effect
}

fn assert_confined(before: &State, after: &State) {
    for node in before.nodes().filter(|node| node.id != NODE) {
        assert!(after.node(node.id) == Some(node), "another node has changed");
        for replica in before.replicas_on(node.id) {
            assert!(
                after.replica(replica.id) == Some(replica),
                "another node's replica has changed"
            );
        }
        for image in before.images().filter(|image| image.nodes.contains(&node.id)) {
            assert!(
                after
                    .image(&image.digest)
                    .is_some_and(|kept| kept.nodes.contains(&node.id))
            );
        }
    }
    assert!(before.tags().eq(after.tags()), "a tag has changed");
    for service in before.services() {
        assert!(after.service(service.id).is_some_and(|kept| kept.spec == service.spec));
    }
    for replica in after.replicas_on(NODE) {
        assert!(replica.observed.message.len() <= MESSAGE_BYTES_MAX);
        let earlier = before.replica(replica.id).expect("a report creates no replica");
        assert!(
            earlier.observed.phase <= replica.observed.phase,
            "a phase has gone back"
        );
    }
}

fn resolve_ids(state: &State, message: &mut Message) {
    let replicas: Vec<u64> = state.replicas().map(|replica| replica.id.0).collect();
    let services: Vec<u64> = state.services().map(|service| service.id.0).collect();
    match message {
        Message::Statuses(statuses) => {
            for status in &mut statuses.items {
                resolve(&mut status.replica, &replicas);
            }
            for warning in &mut statuses.warnings {
                resolve(&mut warning.replica, &replicas);
            }
        }
        Message::MetricsReport(measured) => {
            let peaks = measured.load.iter_mut().flat_map(|load| &mut load.peaks);
            for usage in measured.items.iter_mut().chain(peaks) {
                resolve(&mut usage.replica, &replicas);
            }
            for demand in &mut measured.demand {
                resolve(&mut demand.frontend, &services);
            }
        }
        Message::Hello(_) | Message::Inventory(_) | Message::Heartbeat(_) | Message::Applied(_) => {}
    }
}

fn resolve(id: &mut u64, known: &[u64]) {
    if let Ok(position) = u8::try_from(*id)
        && let Some(position) = usize::from(position).checked_rem(known.len())
    {
        *id = known[position];
    }
}
