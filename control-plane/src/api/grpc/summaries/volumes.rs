//! The volumes of services.

use gantry_kube_translate::csi_volumes::Claim;
use gantry_leader::volumes::deletion::{is_left_behind, users};
use gantry_model::csi::CsiAttachment;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{Kind, Spec};
use gantry_model::spec::LocalKind;
use gantry_model::volume_move::Origin;
use gantry_model::{ApiError, NodeId};
use gantry_proto::Convert;
use gantry_proto::api::SummaryCondition::{Degraded, Failed, Healthy, Inactive, Progressing};
use gantry_proto::api::{ClusterVolume, SummariesRequest, VolumeStatus, VolumeSummaries, VolumeSummary};
use gantry_reconcile::copies;
use gantry_state::State;

use super::reader::Reader;
use super::status::{Status, problems_first};
use super::window::{Window, count};
use crate::agents::volume_backups;

/// The number of volumes in the detail of a node.
const ON_NODE_MAX: usize = 200;

/// A volume in a list.
enum Row<'a> {
    Local(&'a VolumeRecord),
    Csi(Box<Claim>),
}

pub fn list(reader: &Reader<'_>, request: &SummariesRequest) -> Result<VolumeSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let local = select(reader, &request.namespace, |_| true).into_iter();
    let mut rows: Vec<_> = local.map(|(record, status)| (Row::Local(record), status)).collect();
    let namespaces = reader.namespaces(&[Kind::Volume.plural()], &request.namespace);
    for claim in Claim::list(state, |namespace| namespaces.contains(namespace)) {
        let status = claim_status(state, &claim);
        rows.push((Row::Csi(Box::new(claim)), status));
    }
    rows.sort_by_key(|(_, status)| problems_first(status.condition));
    rows.retain(|(row, status)| {
        window.admits(status.condition, || match row {
            Row::Local(record) => format!("{} {} {}", record.user, record.key, node_name(state, record)),
            Row::Csi(claim) => format!("{} {}", claim.volume, claim.class()),
        })
    });
    let (volumes, total) = window.page(rows, |(row, status)| match row {
        Row::Local(record) => summary(state, record, &status),
        Row::Csi(claim) => Some(claim_summary(state, &claim, &status)),
    });
    Ok(VolumeSummaries {
        freshness: None,
        volumes: volumes.into_iter().flatten().collect(),
        total,
    })
}

/// Returns the first volumes on a node, and the number of all.
pub fn on_node(reader: &Reader<'_>, node: NodeId) -> (Vec<VolumeSummary>, u32) {
    let rows = select(reader, "", |record| record.node == node);
    let first = rows.iter().take(ON_NODE_MAX);
    let summaries = first.filter_map(|(record, status)| summary(reader.state, record, status));
    (summaries.collect(), count(rows.len()))
}

/// Returns the readable volumes in the order of a list.
fn select<'a>(
    reader: &Reader<'a>,
    namespace: &str,
    is_selected: impl Fn(&VolumeRecord) -> bool,
) -> Vec<(&'a VolumeRecord, Status<'a>)> {
    let state = reader.state;
    let namespaces = reader.namespaces(&[Kind::Volume.plural()], namespace);
    let records = state.volumes("").filter(|record| {
        record.kind != LocalKind::Bind && is_selected(record) && namespaces.contains(record.user.namespace.as_str())
    });
    let mut rows: Vec<_> = records.map(|record| (record, status(state, record))).collect();
    rows.sort_by_key(|&(record, ref status)| (problems_first(status.condition), &record.user.namespace));
    rows
}

fn status<'a>(state: &State, record: &'a VolumeRecord) -> Status<'a> {
    let current = state
        .move_of(&record.key)
        .filter(|volume_move| !volume_move.phase.has_outcome());
    let fault = copies::fault_of(state, record).zip(copies::explain_fault(state, record));
    if record.deleted_at.is_some() {
        Status::new(Progressing, "deleting", "its node has yet to remove the data")
    } else if let Some((fault, why)) = fault.filter(|_| current.is_none()) {
        Status::new(Failed, fault.as_str(), format!("{}; {}", why.summary, why.hint))
    } else if let Some(reason) = copies::dispute(state, record).filter(|_| current.is_none()) {
        Status::new(Failed, "disputed", reason)
    } else if let Some(reason) = &record.lost {
        Status::new(Failed, "lost", reason.as_str())
    } else if let Some(current) = current.filter(|volume_move| volume_move.transfer.origin != Origin::Source) {
        Status::new(
            Progressing,
            "restoring",
            gantry_reconcile::volume_moves::describe(state, current),
        )
    } else if !state.is_ready(record.node) {
        Status::new(Degraded, "unreachable", "its node is down")
    } else if let Some(current) = current {
        Status::new(
            Progressing,
            "moving",
            gantry_reconcile::volume_moves::describe(state, current),
        )
    } else if state.service_named(&record.user.namespace, &record.user.name).is_none() {
        Status::new(Inactive, "retained", "the service that used it last was deleted")
    } else if is_left_behind(state, record) {
        Status::new(
            Inactive,
            "retained",
            "the service that used it last no longer mounts it",
        )
    } else {
        Status::new(Healthy, "bound", "")
    }
}

fn node_name<'a>(state: &'a State, record: &VolumeRecord) -> &'a str {
    state.node(record.node).map_or("", |node| node.name.as_str())
}

fn summary(state: &State, record: &VolumeRecord, status: &Status<'_>) -> Option<VolumeSummary> {
    let resource = record.to_resource()?;
    let Spec::Volume(volume) = &resource.spec else {
        return None;
    };
    let policies = state.volume_policies(record).into_iter();
    let limits = policies.filter_map(|(_, policy)| policy.size);
    let check_failure = record.backup.as_ref().and_then(|backup| backup.check_failure.clone());
    let backup_failure = record.backup.as_ref().and_then(|backup| backup.failure.clone());
    let standby_failure = state
        .standby_of(&record.key)
        .and_then(|standby| standby.failure.clone());
    Some(VolumeSummary {
        namespace: record.user.namespace.to_string(),
        name: resource.metadata.name.to_string(),
        volume: Some(volume.to_proto()),
        node: node_name(state, record).to_string(),
        status: Some(status.message()),
        is_unreachable: record.lost.is_none() && !state.is_ready(record.node),
        size_bytes: state.volume_size(record).map(|size| size.0),
        size_limit_bytes: limits.max().map(|size| size.0),
        protection: volume_backups::protection(state, record),
        check_failure: check_failure.unwrap_or_default(),
        backup_failure: backup_failure.unwrap_or_default(),
        standby_failure: standby_failure.unwrap_or_default(),
        storage_class: None,
        created_at_ms: record.created_at.map(|at| at.0),
    })
}

fn attachment<'a>(state: &'a State, claim: &Claim) -> Option<&'a CsiAttachment> {
    state.csi_attachments_of(&state.csi_volume(&claim.volume)?.id).next()
}

fn claim_status(state: &State, claim: &Claim) -> Status<'static> {
    let attachment = attachment(state, claim);
    let restore = state
        .move_of(&claim.volume)
        .filter(|restore| !restore.phase.has_outcome());
    if claim.is_deleted() {
        Status::new(
            Progressing,
            "deleting",
            "its claim remains until its replicas have exited",
        )
    } else if let Some(unbound) = state
        .static_claim(&claim.volume)
        .filter(|settings| settings.csi.is_none())
    {
        Status::new(Progressing, "pending", unbound.hint.clone())
    } else if let Some(failure) = attachment.and_then(|attachment| attachment.failure.as_ref()) {
        Status::new(Failed, "failed", format!("{}: {}", failure.call, failure.message))
    } else if attachment.is_some_and(|attachment| !state.is_ready(attachment.node)) {
        Status::new(Degraded, "unreachable", "it is attached to a node that is down")
    } else if let Some(restore) = restore {
        Status::new(
            Progressing,
            "restoring",
            gantry_reconcile::volume_moves::describe(state, restore),
        )
    } else if attachment.is_none() && users(state, &claim.volume).is_empty() {
        Status::new(Inactive, "retained", "no service mounts it")
    } else {
        Status::new(Healthy, "bound", "")
    }
}

fn claim_summary(state: &State, claim: &Claim, status: &Status<'_>) -> VolumeSummary {
    let attachment = attachment(state, claim);
    let binding = VolumeStatus {
        node: attachment
            .map(|attachment| attachment.node.to_string())
            .unwrap_or_default(),
        service: users(state, &claim.volume)
            .first()
            .map(|user| user.name.to_string())
            .unwrap_or_default(),
        ..VolumeStatus::default()
    };
    // Only a volume with a backup policy has a record.
    let recorded = state
        .volume(&claim.volume)
        .and_then(|record| summary(state, record, status));
    VolumeSummary {
        namespace: claim.namespace().to_string(),
        name: claim.volume.clone(),
        volume: Some(ClusterVolume {
            name_on_node: claim.volume.clone(),
            status: Some(binding),
        }),
        node: attachment
            .map(|attachment| attachment.node_name.clone())
            .unwrap_or_default(),
        status: Some(status.message()),
        is_unreachable: false,
        size_limit_bytes: Some(claim.size().0),
        storage_class: Some(claim.class().to_string()),
        ..recorded.unwrap_or_default()
    }
}
