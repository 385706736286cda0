//! Finds the data that would be lost with one disk, although no manifest accepts that.
//!
//! # Example
//!
//! The service `db` mounts `shop_data`, which is therefore unprotected. Any of these changes that:
//!
//! - The volume has a standby copy or scheduled backups. Whether those succeed is checked elsewhere.
//! - The data is disposable: all of its users have `volumes: prefer` or `ignore`.
//! - The data is replicated: `db` has roles and several replicas.
//! - The volume has `backup: none`, because it is disposable, or the application keeps copies itself.
//!
//! Out of scope: file shares, CSI volumes, and host paths outside a project. Gantry cannot know how their storage is protected.

use gantry_model::object::{Service, VolumeRecord};
use gantry_model::spec::{LocalKind, VolumeRule};
use gantry_state::State;

/// Returns whether a service has data in the record that exists once, and is not declared to need no copy.
#[must_use]
pub fn is_unprotected(state: &State, record: &VolumeRecord) -> bool {
    let has_data = record.used && record.lost.is_none() && record.deleted_at.is_none() && record.csi.is_none();
    if !has_data || is_temporary(state, record) || has_copies(state, record) {
        return false;
    }
    let mut users = state.users_of(record);
    users.retain(|user| !user.spec.is_one_off());
    users.iter().any(|user| relies_on(user, record)) && !users.iter().any(|user| needs_no_copy(user, record))
}

/// The volume of an ephemeral claim is deleted with its replica, and that of a preview when its namespace expires.
fn is_temporary(state: &State, record: &VolumeRecord) -> bool {
    let namespace = state.namespace(&record.user.namespace);
    state.claim_owner(&record.key).is_some() || namespace.is_some_and(|settings| settings.expiry.is_some())
}

/// A backup policy without a schedule protects nothing until someone has taken a backup.
fn has_copies(state: &State, record: &VolumeRecord) -> bool {
    let has_backup = record
        .backup
        .as_ref()
        .is_some_and(|status| status.succeeded_at.is_some());
    let backups = state.backup_policy(record);
    state.standby_policy(record).is_some() || backups.is_some_and(|(_, policy)| has_backup || policy.schedule.is_some())
}

/// Returns whether the service still mounts the data, and expects to find it again.
fn relies_on(service: &Service, record: &VolumeRecord) -> bool {
    let spec = &service.spec;
    let mut data = spec.local_data(&service.namespace);
    spec.placement.volumes == VolumeRule::Stay
        && match record.kind {
            // The first covers the volumes of slots, and the second external volumes.
            LocalKind::Named => {
                spec.declares_volume(&service.namespace, &record.name) || data.any(|(_, name)| name == record.name)
            }
            // Beside other data, a `VOLUME` of the image is incidental, as MongoDB's `/data/configdb` is.
            LocalKind::Anonymous => {
                spec.is_pinned() && data.all(|(kind, _)| matches!(kind, LocalKind::Anonymous | LocalKind::Memory))
            }
            LocalKind::Bind => record.directory.is_some() && data.any(|(_, path)| path == record.name),
            LocalKind::Memory => false,
        }
}

fn needs_no_copy(service: &Service, record: &VolumeRecord) -> bool {
    let spec = &service.spec;
    let is_replicated = spec.has_roles() && spec.mode.slots().is_some_and(|slots| slots > 1);
    let policy = spec.volume_policy(&service.namespace, &record.name);
    is_replicated || policy.is_some_and(|policy| policy.needs_no_copy)
}
