//! Checks the CSI drivers that a node reports, and compares its volumes with the attachments after a restore.
//!
//! # Example
//!
//! Alpha reports the driver `disk.example.com` with the node ID `i-1` and the topology `topology.example.com/zone=a`, and gets that label.
//! If beta reports `i-1` too, its driver is refused: a detach from beta would take a disk from alpha. So is a driver with the topology
//! `tier=secure`, with which a compromised node would attract replicas, unless an operator has given the node that label.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::csi::{CsiNodeDriver, CsiPhase, CsiVolumeId};
use gantry_model::event::EventKind;
use gantry_model::limits::truncate;
use gantry_model::object::Node;
use gantry_model::spec::ConstraintKey;
use gantry_model::{ObjectRef, Uid, validate};
use gantry_state::{NewEvent, State, Transaction};

use crate::attachments::writes;
use crate::{record_once, refused_nodes};

/// The domains, with their subdomains, of the labels that only an operator sets.
const RESERVED_DOMAINS: [&str; 3] = ["kubernetes.io", "k8s.io", "gantry.io"];

/// The exceptions, which Kubernetes' NodeRestriction leaves to nodes too.
const TOPOLOGY_DOMAINS: [&str; 2] = ["topology.kubernetes.io", "failure-domain.beta.kubernetes.io"];

/// The part of a reason that is stored. It is added to the node's facts after their size was checked.
const REASON_BYTES_MAX: usize = 768;

/// Why a reported driver is refused.
#[derive(Debug, thiserror::Error)]
enum DriverError {
    #[error("{0}")]
    Invalid(validate::Violations),
    #[error("its node ID has changed from {former} to {id} while volumes are attached; drain the node")]
    ChangedId { former: String, id: String },
    #[error("node {node} has the same node ID, {id}; configure another, or remove that node")]
    DuplicateId { node: String, id: String },
    #[error("its topology has {key}={value}, but the node has {key}={current}")]
    ConflictingLabel {
        key: String,
        value: String,
        current: String,
    },
    #[error(
        "its topology has {key}={value}, which only an operator may set; if it is right, run `gantry node update {node} --label-add {key}={value}`"
    )]
    ReservedLabel { key: String, value: String, node: String },
}

/// Replaces the reported drivers of `node` by the accepted ones, and gives it their labels.
pub(super) fn accept(state: &State, node: &mut Node, transaction: &mut Transaction) {
    let known = state.node(node.id);
    let mut report = std::mem::take(&mut node.facts.csi).into_inner();
    report.refused_drivers.clear();
    for (name, driver) in std::mem::take(&mut report.drivers) {
        // An operator may have changed a label since, which must not take the driver from mounted volumes.
        let is_known = known.is_some_and(|known| known.facts.csi.drivers.get(&name) == Some(&driver));
        if !is_known
            && let Err(reason) = check_driver(state, node, &name, &driver, transaction)
                .and_then(|()| add_labels(state, node, &driver.topology))
        {
            let name = name.escape_debug().to_string();
            let reason = truncate(&reason.to_string(), REASON_BYTES_MAX).to_string();
            let message = format!("refused the CSI driver {name}: {reason}");
            let event = NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, message);
            transaction.ops.extend(record_once(state, event));
            report.refused_drivers.insert(name, reason);
        } else {
            report.drivers.insert(name, driver);
        }
    }
    node.facts.csi = report.into();
    if known.map_or_else(|| may_have_been_lost(state, node), |known| known.facts.is_outdated) {
        compare_after_restore(state, node, transaction);
    }
}

/// Whether a new node may have been a member in the history that a restore has lost.
fn may_have_been_lost(state: &State, node: &Node) -> bool {
    state.recovery().is_some_and(|recovery| !recovery.is_reconciled)
        || (!node.facts.csi.volumes.is_empty() && refused_nodes::find_if_recovered(state).contains(&node.id))
}

/// The driver attaches and detaches by the node ID, so that must be the node's own, and the one that its attachments have.
fn check_driver(
    state: &State,
    node: &Node,
    name: &str,
    driver: &CsiNodeDriver,
    batch: &Transaction,
) -> Result<(), DriverError> {
    driver.validate(name).map_err(DriverError::Invalid)?;
    if state.csi_driver(name).skips_attach {
        return Ok(());
    }
    let id = driver.node_id.as_str();
    if let Some(former) = attached_ids(state, node, name).find(|former| *former != id) {
        return Err(DriverError::ChangedId {
            former: former.to_string(),
            id: id.to_string(),
        });
    }
    let registering = batch.ops.iter().filter_map(|op| op.object()?.as_node());
    for other in state.nodes().chain(registering).filter(|other| other.id != node.id) {
        let has_id = match other.facts.csi.drivers.get(name) {
            Some(registered) => registered.node_id == id,
            None => attached_ids(state, other, name).any(|attached| attached == id),
        };
        if has_id {
            return Err(DriverError::DuplicateId {
                node: other.name.clone(),
                id: id.to_string(),
            });
        }
    }
    Ok(())
}

/// Iterates over the IDs by which a driver has attached volumes to a node.
fn attached_ids<'a>(state: &'a State, node: &Node, driver: &'a str) -> impl Iterator<Item = &'a str> {
    state
        .csi_attachments_on(node.id)
        .filter(move |attachment| attachment.volume.id.driver == driver && !attachment.driver_node_id.is_empty())
        .map(|attachment| attachment.driver_node_id.as_str())
}

/// Adds all labels of a topology, or none.
fn add_labels(state: &State, node: &mut Node, topology: &BTreeMap<String, String>) -> Result<(), DriverError> {
    let mut labels = node.labels.clone();
    for (key, value) in topology {
        match label(node, key) {
            Some(current) if current == value => {}
            Some(current) => {
                return Err(DriverError::ConflictingLabel {
                    key: key.clone(),
                    value: value.clone(),
                    current: current.clone(),
                });
            }
            None if is_reserved(state, key) || is_set_by_operator(state, node, key) => {
                return Err(DriverError::ReservedLabel {
                    key: key.clone(),
                    value: value.clone(),
                    node: node.name.clone(),
                });
            }
            None => drop(labels.insert(key.clone(), value.clone())),
        }
    }
    validate::labels(&labels).map_err(DriverError::Invalid)?;
    node.labels = labels;
    Ok(())
}

/// Returns a label as the Kubernetes API shows it.
fn label<'a>(node: &'a Node, key: &str) -> Option<&'a String> {
    match key {
        "kubernetes.io/hostname" => Some(&node.name),
        "kubernetes.io/os" => Some(&node.facts.os),
        "kubernetes.io/arch" => Some(&node.facts.arch),
        _ => node.labels.get(key),
    }
}

/// Whether a label has no domain or a reserved one, or selects the nodes of an isolated namespace.
fn is_reserved(state: &State, key: &str) -> bool {
    let Some((domain, _)) = key.split_once('/') else {
        return true;
    };
    let is_within = |parent: &&str| domain == *parent || domain.ends_with(&format!(".{parent}"));
    let mut constraints = state.isolated_namespaces().flat_map(|(_, isolation)| &isolation.nodes);
    key.starts_with("gantry.")
        || (RESERVED_DOMAINS.iter().any(is_within) && !TOPOLOGY_DOMAINS.contains(&domain))
        || constraints.any(|constraint| matches!(&constraint.key, ConstraintKey::NodeLabel(label) if label == key))
}

/// Whether other nodes have a label that none of their drivers reports. A label outlasts a driver that restarts on all nodes, so one
/// that is named like a topology or an installed driver does not count.
fn is_set_by_operator(state: &State, node: &Node, key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_of_driver = state.resource(&State::csi_driver_key(domain)).is_some();
    if is_of_driver
        || TOPOLOGY_DOMAINS.contains(&domain)
        || domain.split('.').any(|part| matches!(part, "topology" | "csi"))
    {
        return false;
    }
    let others = || state.nodes().filter(|other| other.id != node.id);
    let mut drivers = others().flat_map(|other| other.facts.csi.drivers.values());
    others().any(|other| other.labels.contains_key(key)) && !drivers.any(|driver| driver.topology.contains_key(key))
}

/// Releases the attachments that the lost history may have detached, and records the volumes that it has given to the node.
/// The report may be forged, so the node must release those that none of its replicas needs.
fn compare_after_restore(state: &State, node: &Node, transaction: &mut Transaction) {
    let mut unrecorded: BTreeSet<&CsiVolumeId> = node.facts.csi.volumes.iter().map(|report| &report.id).collect();
    for attachment in state.csi_attachments_on(node.id) {
        // One that is being detached would not keep other nodes from the volume, so it is replaced.
        let is_reported = attachment.phase != CsiPhase::Detaching && unrecorded.remove(&attachment.volume.id);
        if !is_reported && attachment.phase == CsiPhase::Attached {
            writes::enter(state, attachment, CsiPhase::Releasing, transaction);
        }
    }
    for (position, volume) in (0..).zip(state.bound_csi_volumes()) {
        if unrecorded.remove(&volume.id) {
            // Registration has no source of randomness, and a uid only has to differ from the node's others.
            let uid = Uid(transaction.at.0.rotate_left(20).wrapping_add(position));
            let mut users = state.csi_users(&volume.id);
            if users.any(|replica| replica.node == Some(node.id) && replica.is_active()) {
                writes::create(state, node, volume, uid, transaction);
            } else {
                writes::create_unverified(state, node, volume, uid, transaction);
            }
        }
    }
    if let Some(first) = unrecorded.first() {
        let message = format!(
            "has CSI volumes that no restored claim is bound to, such as {:.256}: detach them with the storage system's tools",
            first.to_string()
        );
        let event = NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, message);
        transaction.ops.extend(record_once(state, event));
    }
}
