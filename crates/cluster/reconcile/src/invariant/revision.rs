//! A new replica has a revision that counts for Pod Security and quotas.

use super::Step;
use crate::requirements::revisions::runnable_revisions;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let service = step.before.service(step.service.id)?;
    let mut runnable = runnable_revisions(service, step.before.replicas_of(service.id));
    // An admitted update may be in the same transaction as its first replicas.
    runnable.insert(step.service.revision);
    let replica = step.created().find(|replica| !runnable.contains(&replica.revision))?;
    Some(format!(
        "slot {} of {} returns to the retired revision {}",
        replica.slot,
        service.object(),
        replica.revision
    ))
}
