//! Keeps a replica that does not listen from replacing one that does.
//!
//! An agent assumes that a program is ready if it has not opened its ports after a few seconds, because some never do. Only the leader
//! knows whether the replicas before it have opened them, and then it stores the replica as not ready. The agent reports again once the
//! program listens.
//!
//! Out of scope: services with state, whose members may need to be found by their peers before they listen.

use gantry_model::object::Replica;
use gantry_model::spec::{Protocol, ServiceSpec};
use gantry_state::State;

/// Returns whether `replica` has a predecessor that listens: a ready replica of its slot or of another revision. During an update any
/// other counts, because the last old one may have stopped already. If an older replica is ready without listening, the service has
/// standby replicas, and this one may listen only once its predecessor has stopped.
pub(super) fn predecessors_listen(state: &State, replica: &Replica) -> bool {
    let rollout = state
        .service(replica.service)
        .and_then(|service| service.rollout.as_deref());
    // A new service has a rollout too, from revision 0.
    let is_updating = rollout.is_some_and(|rollout| rollout.is_open() && rollout.from != 0);
    let mut has_listening_predecessor = false;
    for other in state.replicas_of(replica.service) {
        let is_live = other.is_ready() && other.node.is_some_and(|node| state.is_ready(node));
        if other.id == replica.id || !is_live {
            continue;
        }
        if other.observed.has_closed_ports() && other.created_at < replica.created_at {
            return false;
        }
        let is_predecessor = is_updating || other.slot == replica.slot || other.revision != replica.revision;
        has_listening_predecessor = has_listening_predecessor || (is_predecessor && listens(state, other));
    }
    has_listening_predecessor
}

fn listens(state: &State, replica: &Replica) -> bool {
    let has_ports = state.effective_spec(replica).is_some_and(|spec| has_tcp_ports(&spec));
    has_ports && !replica.observed.has_closed_ports()
}

/// Returns whether the spec publishes a TCP port or has an ingress rule. An agent examines those ports.
fn has_tcp_ports(spec: &ServiceSpec) -> bool {
    let is_published = spec.ports.iter().any(|port| port.protocol == Protocol::Tcp);
    is_published || spec.ingress.iter().any(|rule| rule.own_port().is_some())
}
