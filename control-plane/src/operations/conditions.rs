//! Adds node conditions to the replies of `explain`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::csi::TAINT_OUT_OF_SERVICE;
use gantry_model::object::{Node, NodeCondition, NodeStatus, Service};
use gantry_model::spec::Mode;
use gantry_model::{DurationMs, Hint, NodeId, Remedy, Timestamp, hint};
use gantry_proto::Convert;
use gantry_proto::api::ExplainReply;
use gantry_reconcile::describe_data_holding;
use gantry_reconcile::volume_moves::volumes_to_drain;
use gantry_scheduler::Tenant;
use gantry_state::State;

/// Maximum number of nodes listed in one reason.
const NODES_NAMED_MAX: usize = 10;

/// Adds the conditions of ready nodes that affect the service, each with the names of its nodes.
pub fn add_for_service(reply: &mut ExplainReply, state: &State, service: &Service) {
    let replicas = state.replicas_of(service.id);
    let mut hosts = BTreeSet::<NodeId>::new();
    let mut is_pending = false;
    for replica in replicas.filter(|replica| replica.is_active()) {
        hosts.extend(replica.node);
        is_pending |= replica.node.is_none();
    }
    let needs_any_node = is_pending || matches!(service.spec.mode, Mode::Global | Mode::GlobalJob);
    let mut affected: BTreeMap<&NodeCondition, Vec<&str>> = BTreeMap::new();
    let mut failing = Vec::new();
    for node in state.nodes().filter(|node| node.status == NodeStatus::Ready) {
        let affects = |condition: &&NodeCondition| match condition {
            NodeCondition::ShuttingDown | NodeCondition::ShutDown => needs_any_node || hosts.contains(&node.id),
            NodeCondition::DiskPressure
            | NodeCondition::MemoryPressure
            | NodeCondition::PidPressure
            | NodeCondition::DiskUnwritable(_)
            | NodeCondition::NetworkUnavailable => needs_any_node || hosts.contains(&node.id),
            NodeCondition::OperationFailing(_) => false,
            NodeCondition::PortInUse(conflict) => match conflict.service {
                Some(publisher) => publisher == service.id,
                None => !service.spec.ingress.is_empty(),
            },
        };
        for condition in node.facts.conditions.iter().filter(affects) {
            affected.entry(condition).or_default().push(&node.name);
        }
        if hosts.contains(&node.id) && has_failing_operation(node) {
            failing.push(node.name.as_str());
        }
    }
    for (condition, mut names) in affected {
        names.sort_unstable();
        add(reply, &names, &describe(condition), hint(condition, names[0]));
    }
    failing.sort_unstable();
    // The cause is left out, because it may name the objects of other namespaces.
    if let Some(first) = failing.first() {
        let hint = hint!("run {} for the cause", Remedy::ExplainNode((*first).to_string()));
        add(reply, &failing, "an operation keeps failing", hint);
    }
}

fn has_failing_operation(node: &Node) -> bool {
    let mut conditions = node.facts.conditions.iter();
    conditions.any(|condition| matches!(condition, NodeCondition::OperationFailing(_)))
}

/// Adds a reason that concerns the named nodes, and its hint unless the reply has one.
fn add(reply: &mut ExplainReply, names: &[&str], reason: &str, hint: Hint) {
    let named = names[..names.len().min(NODES_NAMED_MAX)].join(", ");
    let nodes = match names.len() {
        1 => format!("node {named}"),
        2..=NODES_NAMED_MAX => format!("nodes {named}"),
        count => format!("nodes {named} and {} more", count - NODES_NAMED_MAX),
    };
    reply.reasons.push(format!("{nodes}: {reason}"));
    if reply.hint.is_empty() {
        set_hint(reply, hint);
    }
}

fn set_hint(reply: &mut ExplainReply, hint: Hint) {
    reply.hint = hint.text;
    reply.remedies = hint.remedies.to_proto();
}

/// Describes the out-of-service taint of a node that has returned.
pub fn leftover_taint(node: &Node) -> Option<String> {
    let is_left =
        node.status == NodeStatus::Ready && node.taints().iter().any(|taint| taint.key == TAINT_OUT_OF_SERVICE);
    is_left.then(|| format!("is running, but still has the taint {TAINT_OUT_OF_SERVICE}"))
}

/// Describes which other namespaces still have replicas or volumes on a reserved node.
pub fn leftover_tenants(state: &State, node: &Node) -> Option<String> {
    if !node.is_reserved() {
        return None;
    }
    let replicas = state.replicas_on(node.id).filter(|replica| replica.holds_resources());
    let mut namespaces = BTreeSet::from_iter(replicas.map(|replica| &replica.namespace));
    namespaces.extend(volumes_to_drain(state, node.id).map(|record| &record.user.namespace));
    namespaces.retain(|namespace| !Tenant::of(state, namespace).has_reserved(node));
    let names = Vec::from_iter(namespaces.iter().map(|namespace| namespace.as_str()));
    (!names.is_empty()).then(|| format!("is reserved, but still has replicas or volumes of {}", names.join(", ")))
}

/// Adds the namespaces that a node is reserved for, and what others have left there.
pub fn add_reservation(reply: &mut ExplainReply, state: &State, node: &Node) {
    if let Some(leftover) = leftover_tenants(state, node) {
        reply.reasons.insert(0, leftover);
        let hint = hint!(
            "replicas leave as soon as another node can run them; move volumes with `gantry volume move VOLUME NODE`, and stop \
             services that fit nowhere else"
        );
        set_hint(reply, hint);
    }
    if node.is_reserved() {
        let namespaces = Vec::from_iter(node.reserved_for()).join(", ");
        reply.reasons.insert(0, format!("is reserved for {namespaces}"));
    }
}

/// Puts the node's conditions before the other reasons, and the remedy of the first in place of the hint.
pub fn add_for_node(reply: &mut ExplainReply, node: &Node) {
    if let Some(taint) = leftover_taint(node) {
        let effect = "replicas avoid it, and its volumes are detached as soon as it is unreachable";
        reply.reasons.insert(0, format!("{taint}: {effect}"));
        let name = &node.name;
        set_hint(reply, hint!("run `kubectl taint node {name} {TAINT_OUT_OF_SERVICE}-`"));
    }
    let conditions = &node.facts.conditions;
    reply.reasons.splice(..0, conditions.iter().map(describe));
    if let Some(first) = conditions.first() {
        set_hint(reply, hint(first, &node.name));
    }
}

/// Returns how to remove a node that is down. A plain `gantry node rm` is refused while the node has data.
pub fn removal_hint(state: &State, node: &Node) -> Hint {
    if describe_data_holding(state, node).is_empty() {
        return hint!("if it is lost for good, run {}", Remedy::remove_node(&node.name));
    }
    hint!(
        "it has volumes: if it is lost for good, first promote or restore their copies, or give the data up with {}",
        Remedy::abandon_node(&node.name)
    )
}

/// Puts first why a node is down, unless a condition already reports that it was shut down.
pub fn add_for_down_node(reply: &mut ExplainReply, state: &State, node: &Node, now: Timestamp) {
    if node.status != NodeStatus::Down {
        return;
    }
    let name = node.name.as_str();
    if node.was_shut_down() {
        set_hint(reply, hint!("start {name} again; {}", removal_hint(state, node)));
        return;
    }
    let elapsed = DurationMs::secs(now.since(node.status_since).to_std().as_secs());
    let causes = "the machine is off, its agent has stopped, or it cannot reach the servers";
    reply.reasons.insert(
        0,
        format!("marked down {elapsed} ago, because it sends no heartbeats: {causes}"),
    );
    let hint = hint!(
        "read `journalctl -u gantry-agent` on {name}; {}",
        removal_hint(state, node)
    );
    set_hint(reply, hint);
}

/// Describes a condition and its effect.
pub fn describe(condition: &NodeCondition) -> String {
    let effect = match condition {
        NodeCondition::ShuttingDown => "its replicas are replaced on other nodes, or wait for its boot",
        NodeCondition::ShutDown => "the replicas that are left there start again when it boots",
        NodeCondition::DiskPressure
        | NodeCondition::MemoryPressure
        | NodeCondition::PidPressure
        | NodeCondition::DiskUnwritable(_)
        | NodeCondition::NetworkUnavailable => "no new replicas are placed there",
        NodeCondition::OperationFailing(_) => return condition.to_string(),
        NodeCondition::PortInUse(conflict) if conflict.service.is_none() => "the ingress does not listen on it there",
        NodeCondition::PortInUse(_) => "it is not published there",
    };
    format!("{condition}; {effect}")
}

/// Returns the remedy for a condition of the named node.
pub fn hint(condition: &NodeCondition, node: &str) -> Hint {
    match condition {
        NodeCondition::ShuttingDown => hint!("wait for {node} to reboot, or start it once it is off"),
        NodeCondition::ShutDown => hint!("start {node} again"),
        NodeCondition::DiskPressure => hint!("free disk space on {node} (see `gantry system df --node {node}`)"),
        NodeCondition::MemoryPressure => hint!("free memory on {node}, or set memory reservations and limits"),
        NodeCondition::PidPressure => hint!("stop processes on {node}, or set pids_limit"),
        NodeCondition::NetworkUnavailable => hint!("run {} to find the fault on {node}", Remedy::Doctor),
        NodeCondition::DiskUnwritable(_) => {
            hint!("check the disk and the file system on {node} (see 'dmesg' and 'df'); the node recovers when they do")
        }
        NodeCondition::OperationFailing(fault) => hint!("on {node}, {}", fault.remedy.as_str()),
        NodeCondition::PortInUse(conflict) if conflict.service.is_none() => {
            hint!("stop the program on {node}, or start its agent with another --ingress-http or --ingress-https")
        }
        NodeCondition::PortInUse(_) => hint!("publish another port, or stop the program on {node}"),
    }
}
