//! Node updates and removal.

use std::collections::BTreeSet;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::event::EventKind;
use gantry_model::object::{Availability, Node, NodeStatus, Role, check_label};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{ApiError, DurationMs, NodeId, ObjectRef};
use gantry_proto::Convert;
use gantry_proto::api::{RemoveNodeRequest, UpdateNodeRequest};
use gantry_reconcile::usable_copies::SpareCopy;
use gantry_reconcile::{describe_data_holding, may_abandon, remove_node};
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::membership::identities;

/// Sets a node's availability and labels, and returns the updated node.
///
/// # Errors
/// Fails on an unknown node, an unknown availability or a malformed label.
pub async fn update(context: &Context, request: &UpdateNodeRequest) -> Result<Node, ApiError> {
    Call::set_target(&request.node);
    let decide = |state: &State| {
        let node = lookup::node(state, &request.node)?;
        Call::set_target(&node.name);
        let mut edited = node.clone();
        edit(&mut edited, request)?;
        let ops = Vec::from_iter((edited != *node).then(|| Op::put(edited.clone())));
        let transaction = Transaction::new(context.env.now(), ops).requiring(unchanged(state, Key::Node(node.id)));
        Ok((edited, transaction.into()))
    };
    context.commit_returning(decide).await
}

fn edit(node: &mut Node, request: &UpdateNodeRequest) -> Result<(), ApiError> {
    let object = format!("node {}", node.name);
    if let Some(availability) = request.availability {
        let requested = Availability::from_proto(availability).map_err(|error| error.within("availability"))?;
        node.set_availability(requested);
        node.keeps_volumes = request.keep_volumes;
    }
    if request.keep_volumes && (request.availability.is_none() || node.availability != Availability::Drain) {
        return Err(ApiError::invalid(
            object,
            "keep_volumes requires the availability drain",
        ));
    }
    if !request.annotations.is_empty() {
        node.metadata.annotations.extend(request.annotations.clone());
        node.metadata.annotations.retain(|_, value| !value.is_empty());
        let valid = node.object_meta().validate();
        valid.map_err(|violations| violations.into_error(object.clone()))?;
    }
    for label in &request.labels {
        match label.split_once('=') {
            Some((key, value)) if !key.is_empty() => {
                check_label(key, value).map_err(|error| ApiError::invalid(object.clone(), error.to_string()))?;
                node.labels.insert(key.to_string(), value.to_string());
            }
            None if !label.is_empty() => {
                node.labels.remove(label);
            }
            _ => {
                return Err(ApiError::invalid(object, format!("label '{label}' has no key")));
            }
        }
    }
    // Removing labels is always possible, so that a node above the limit can be corrected.
    if request.labels.iter().any(|label| label.contains('=')) {
        gantry_model::validate::labels(&node.labels).map_err(|violations| violations.into_error(object))?;
    }
    Ok(())
}

/// Removes a node that is down, or any node with `force`. Its replicas are rescheduled.
///
/// # Errors
/// Fails if the node is unknown, is ready (without `force`), or holds service volumes or their last copies (without `abandon_volumes`).
pub async fn remove(context: &Context, request: &RemoveNodeRequest) -> Result<(), ApiError> {
    context.commit(|state| decide_removal(context, state, request)).await?;
    Ok(())
}

/// Returns the removal of a deleted node that has no volume, replica, attached container or floating address left; without operations
/// if there is none. A node that is down cannot stop its replicas, so only those count that must not run twice or have data there.
/// `expired_for` returns the time since the lease of a node expired, or zero.
pub fn complete_deletion(context: &Context, state: &State, expired_for: impl Fn(NodeId) -> DurationMs) -> Transaction {
    let is_drained = |node: &&Node| {
        let mut left = state.replicas_on(node.id).filter(|replica| replica.holds_resources());
        match node.status {
            NodeStatus::Ready => {
                left.next().is_none() && node.facts.attached.is_empty() && node.facts.floating_addresses.is_empty()
            }
            NodeStatus::Down => left.all(|replica| may_abandon(state, node, replica, expired_for(node.id))),
        }
    };
    let deleted = state.nodes().filter(|node| node.metadata.deleted_at.is_some());
    let detached = deleted.filter(|node| {
        let mut attachments = state.csi_attachments_on(node.id);
        !attachments.any(|attachment| node.status == NodeStatus::Ready || attachment.may_be_sole_writer())
    });
    let removal = detached.filter(is_drained).find_map(|node| {
        let request = RemoveNodeRequest {
            node: node.name.clone(),
            force: true,
            abandon_volumes: false,
        };
        decide_removal(context, state, &request).ok()
    });
    removal.map_or_else(
        || Transaction::new(context.env.now(), Vec::new()),
        |decision| decision.transaction,
    )
}

/// Adds the end of the agent of a pool's machine to `transaction`: the removal of its node, if it has one, and its revocation.
///
/// # Errors
/// Fails if that would abandon volumes.
pub fn add_retirement(
    context: &Context,
    state: &State,
    id: NodeId,
    transaction: &mut Transaction,
) -> Result<(), ApiError> {
    let Some(node) = state.node(id) else {
        identities::add_revocation(transaction, state, Role::Agent, &id.to_string());
        return Ok(());
    };
    let removal = decide_removal_of(
        context,
        state,
        node,
        &RemoveNodeRequest {
            force: true,
            ..RemoveNodeRequest::default()
        },
    )?;
    transaction.require.extend(removal.transaction.require);
    transaction.ops.extend(removal.transaction.ops);
    Ok(())
}

fn decide_removal(context: &Context, state: &State, request: &RemoveNodeRequest) -> Result<Decision, ApiError> {
    let node = lookup::node(state, &request.node)?;
    let is_forced = node.status == NodeStatus::Ready && request.force && !request.abandon_volumes;
    let mut attachments = state.csi_attachments_on(node.id);
    if is_forced && let Some(attachment) = attachments.find(|attachment| attachment.may_be_sole_writer()) {
        let reason = format!("is running, and may be writing to volume {}", attachment.volume.claim);
        return Err(ApiError::conflict(format!("node {}", node.name), reason)
            .hint("drain it or turn it off first, or use --abandon-volumes to detach its volumes regardless"));
    }
    decide_removal_of(context, state, node, request)
}

fn decide_removal_of(
    context: &Context,
    state: &State,
    node: &Node,
    request: &RemoveNodeRequest,
) -> Result<Decision, ApiError> {
    Call::set_target(&format!("{} (agent {})", node.id, node.name));
    let object = format!("node {}", node.name);
    if node.status == NodeStatus::Ready && !request.force {
        return Err(ApiError::conflict(object, "is ready: its agent is still running")
            .hint("drain it and stop its agent first, or use --force"));
    }
    let abandoned = abandoned_volumes(state, node, request)?;
    let mut ops = Vec::new();
    let held = state.images().filter(|image| image.nodes.contains(&node.id));
    ops.extend(held.map(|image| Op::RemoveImageLocation {
        digest: image.digest.clone(),
        node: node.id,
    }));
    ops.extend(abandoned.map(Op::Record));
    ops.extend(remove_node(state, node.id));
    ops.push(Op::Record(NewEvent::new(
        ObjectRef::node(&node.name),
        EventKind::Removed,
        "removed from the cluster",
    )));

    let mut transaction = Transaction::new(context.env.now(), ops).requiring(unchanged(state, Key::Node(node.id)));
    identities::add_revocation(&mut transaction, state, Role::Agent, &node.id.to_string());
    Ok(Decision::from(transaction))
}

/// Returns a warning event if the removal abandons volumes.
fn abandoned_volumes(state: &State, node: &Node, request: &RemoveNodeRequest) -> Result<Option<NewEvent>, ApiError> {
    /// Keeps the message within the size of a gRPC status.
    const LISTED_MAX: usize = 30;
    let mut volumes = describe_data_holding(state, node);
    // The slots of a service have separate records with the same description.
    let mut seen = BTreeSet::new();
    volumes.retain(|volume| seen.insert(volume.clone()));
    if volumes.is_empty() {
        return Ok(None);
    }
    let mut list = volumes[..volumes.len().min(LISTED_MAX)].join(", ");
    if volumes.len() > LISTED_MAX {
        list.push_str(&format!(" and {} more", volumes.len() - LISTED_MAX));
    }
    let object = format!("node {}", node.name);
    if request.abandon_volumes {
        return Ok(Some(NewEvent::new(
            ObjectRef::node(&node.name),
            EventKind::Warning,
            format!("abandoned {list}"),
        )));
    }
    let hint = abandon_hint(state, node);
    let hint = recovery_hint(state, node).map_or_else(|| hint.clone(), |first| format!("{first}; otherwise {hint}"));
    Err(ApiError::conflict(object, format!("removing it would abandon {list}")).hint(hint))
}

/// Describes how to keep the node's data, and what `--abandon-volumes` does.
fn abandon_hint(state: &State, node: &Node) -> String {
    let has_originals = state.volumes_holding(node).next().is_some();
    let has_last_copies = SpareCopy::on(state, node).iter().any(|spare| spare.is_last(state));
    if has_last_copies && !has_originals {
        return "start the volume's own node again, or keep this node up and continue from its copy with `gantry volume promote` or \
                `gantry volume adopt`; add --abandon-volumes to give up what may be the last copy"
            .to_string();
    }
    let keep = match node.status {
        NodeStatus::Ready => "move its volumes with `gantry node drain`",
        NodeStatus::Down => "start the node again",
    };
    format!(
        "{keep}, or add --abandon-volumes: the replicas then start elsewhere without their data, except those that mount a project directory"
    )
}

/// Names the commands that can recover the volumes of a lost node.
fn recovery_hint(state: &State, node: &Node) -> Option<String> {
    let volumes: Vec<_> = state.volumes_pinned_to(node.id).collect();
    let has_standby = volumes
        .iter()
        .flat_map(|volume| SpareCopy::of(state, volume))
        .any(|spare| spare.kind == CopyKind::Standby);
    let has_backup = volumes.iter().any(|volume| state.backup_policy(volume).is_some());
    let commands = [
        has_standby.then_some("`gantry volume promote --force NAME` to use a standby copy"),
        has_backup.then_some("`gantry volume restore --force NAME` to use a backup"),
    ];
    let commands: Vec<&str> = commands.into_iter().flatten().collect();
    (!commands.is_empty()).then(|| format!("if the node is lost, switch it off and run {}", commands.join(" or ")))
}
