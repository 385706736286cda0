//! The size limits, backups and standby copies of volumes at admission: their secrets, and conflicts between services.
//!
//! Out of scope: access to the host and to the volume, which `policy` checks for the repository and for the mount.

use gantry_model::object::{BackupSeries, Service, VolumeRecord};
use gantry_model::resource::Resource;
use gantry_model::spec::{DataKind, MountKind, VolumePolicy};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_state::State;

use crate::admission::TransactionBuilder;
use crate::volumes::backups;

/// Stores the backup policies that the controller has not yet copied to the namespace's volumes, before services are deleted.
pub(crate) fn keep_backups(builder: &mut TransactionBuilder<'_>, namespace: &Name) {
    let state = builder.state;
    let now = builder.env.now();
    let volumes = state.all_volumes().filter(|volume| volume.user.namespace == *namespace);
    for step in volumes.filter_map(|volume| backups::set_policy(state, now, volume, state.backup_policy(volume))) {
        builder.require.extend(step.require);
        builder.ops.extend(step.ops);
    }
}

/// Returns whether a resource is the secret of a backup policy or of a known repository. It may have the only copy of the password,
/// so it is not deleted with an application.
pub(crate) fn opens_backups(state: &State, namespace: &Name, resource: &Resource) -> bool {
    let wanted = (namespace, &resource.metadata.name);
    let has_snapshots = |series: &BackupSeries| (&series.namespace, &series.secret) == wanted;
    let has_policy = |volume: &VolumeRecord| {
        let policy = (volume.user.namespace == *namespace).then(|| state.backup_policy(volume));
        policy
            .flatten()
            .is_some_and(|(own, policy)| (own, &policy.secret) == wanted)
    };
    matches!(resource.data(), Some((DataKind::Secret, _)))
        && (state.find_backup_series(has_snapshots).is_some() || state.all_volumes().any(has_policy))
}

/// Checks that no other service has a different policy for a volume of `service`. A service without one just uses the volume.
pub(crate) fn check_conflicts(before: &State, after: &State, service: &Service) -> Result<(), ApiError> {
    if before
        .service(service.id)
        .is_some_and(|stored| policies(stored).eq(policies(service)))
    {
        return Ok(());
    }
    // A run keeps the policies that its cron job had. Those of a claimed volume all come from its claim, whose change updates them in turn.
    let is_claimed = |service: &Service| service.spec.behavior.claimed_volumes();
    let is_compared = |other: &&Service| other.owner.is_none() && !(is_claimed(service) && is_claimed(other));
    for (volume, own) in policies(service) {
        for other in after.volume_users(&volume).filter(is_compared) {
            // A secret belongs to its namespace.
            let is_foreign = own.backup.is_some() && other.namespace != service.namespace;
            let differs = |theirs: &VolumePolicy| {
                // A one-off command has only the class and the size.
                if own.class.is_some() && (service.spec.is_one_off() || other.spec.is_one_off()) {
                    return own.class != theirs.class;
                }
                is_foreign
                    || own.class != theirs.class
                    || (own.size, &own.backup, own.standby) != (theirs.size, &theirs.backup, theirs.standby)
            };
            if policies(other).any(|(name, theirs)| name == volume && differs(theirs)) {
                let other = other.object();
                let reason = format!("volume {volume} has a different size, backup or standby copy in {other}");
                let hint = "apply both services together with the same settings, or remove them from one";
                return Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason).hint(hint));
            }
        }
    }
    Ok(())
}

/// Iterates over the policies of a service, each with its volume's name on the node.
fn policies(service: &Service) -> impl Iterator<Item = (String, &VolumePolicy)> {
    let mounts = service.spec.containers().flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| {
        let MountKind::Volume { name, node_name, .. } = &mount.kind else {
            return None;
        };
        let mut policies = service.spec.volume_policies.iter();
        let policy = policies.find(|policy| Some(&policy.volume) == name.as_ref())?;
        let own = || format!("{}_{}", service.namespace, policy.volume);
        Some((node_name.clone().unwrap_or_else(own), policy))
    })
}
