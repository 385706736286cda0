//! What the state shows about volumes: their faults, their copies, and the lack of any.

use gantry_model::Timestamp;
use gantry_model::object::{Service, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_proto::Convert;
use gantry_proto::api::{VolumeDiagnosis, VolumeFinding};
use gantry_reconcile::is_unprotected;
use gantry_state::State;

use crate::agents::volume_backups;

/// Returns at most `limit` volumes that have backups or a standby copy.
pub fn protected(state: &State, now: Timestamp, limit: usize) -> Vec<VolumeDiagnosis> {
    let protected = volume_backups::protected(state, now).into_iter().take(limit);
    let described = protected.map(|(record, protection)| VolumeDiagnosis {
        name: format!("{}/{}", record.user.namespace, record.name),
        protection: Some(protection),
        has_standby_failure: state
            .standby_of(&record.key)
            .is_some_and(|standby| standby.failure.is_some()),
    });
    described.collect()
}

/// Returns at most `limit` findings, the most urgent first.
pub fn findings(state: &State, limit: usize) -> Vec<VolumeFinding> {
    let mut findings = gantry_leader::volumes::retention::findings(state);
    findings.extend(gantry_leader::attachments::findings(state));
    findings.sort_by_key(|finding| !finding.is_blocking);
    let encoded = findings.into_iter().map(|finding| VolumeFinding {
        object: finding.object,
        reason: finding.reason,
        remedy: finding.remedy.text,
        remedies: finding.remedy.remedies.to_proto(),
        is_blocking: finding.is_blocking,
    });
    let pinned = state.services().filter_map(anonymous_pin_finding);
    let records = state.volumes("");
    let unprotected = records.filter_map(|record| unprotected_finding(state, record));
    encoded.chain(pinned).chain(unprotected).take(limit).collect()
}

/// Warns of a service with several replicas that only anonymous volumes pin, often through a `VOLUME` of its base image.
fn anonymous_pin_finding(service: &Service) -> Option<VolumeFinding> {
    const REASON: &str = "its replicas do not fail over: anonymous volumes, such as a VOLUME of the image, pin them";
    const REMEDY: &str = "if the data is disposable, set `x-gantry: {placement: {volumes: ignore}}`; \
                          otherwise keep the data in a named volume with `per_slot`";
    let spec = &service.spec;
    if service.deleting || !spec.is_pinned() || spec.mode.slots().is_none_or(|slots| slots < 2) {
        return None;
    }
    let is_only_anonymous = spec
        .local_data(&service.namespace)
        .all(|(kind, _)| matches!(kind, LocalKind::Anonymous | LocalKind::Memory));
    is_only_anonymous.then(|| VolumeFinding {
        object: format!("service {}/{}", service.namespace, service.name),
        reason: REASON.to_string(),
        remedy: REMEDY.to_string(),
        ..VolumeFinding::default()
    })
}

/// Warns of data that exists on one disk only.
fn unprotected_finding(state: &State, record: &VolumeRecord) -> Option<VolumeFinding> {
    let namespace = &record.user.namespace;
    if !is_unprotected(state, record) {
        return None;
    }
    let user = *state.users_of(record).first()?;
    let object = match record.kind {
        LocalKind::Named | LocalKind::Memory => format!("volume {namespace}/{}", record.name),
        LocalKind::Anonymous if anonymous_pin_finding(user).is_some() => return None,
        LocalKind::Anonymous | LocalKind::Bind => record.describe(),
    };
    let node = state.node_name(record.node);
    Some(VolumeFinding {
        object,
        reason: format!("has no backup or standby copy: the data exists only on node {node}"),
        remedy: protection_remedy(state, record, user).to_string(),
        ..VolumeFinding::default()
    })
}

/// Returns the settings that protect the data or accept its loss, in the terms of the user's manifest.
fn protection_remedy(state: &State, record: &VolumeRecord, user: &Service) -> &'static str {
    if state.backup_policy(record).is_some() {
        "add a schedule to its backup settings, or run `gantry volume backup VOLUME`"
    } else if user.spec.behavior.claimed_volumes() {
        "annotate its claim with `gantry.io/backup-to` or `gantry.io/standby-every`; \
         if the data is disposable or has copies elsewhere, with `gantry.io/backup-to=none`"
    } else if record.kind == LocalKind::Named && user.spec.mode.slots().is_some() {
        "add `backup` or `standby` to the volume's `x-gantry`; \
         if the data is disposable or has copies elsewhere, add `backup: none`"
    } else {
        "keep the data in a named volume of a replicated service, with `backup` or `standby`; \
         if it is disposable, give the service `x-gantry: {placement: {volumes: ignore}}`"
    }
}
