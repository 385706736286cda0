//! Which revisions of a service can run without another write by a user.
//!
//! **Invariant:** only an admitted spec adds a revision to that set. Pod Security and quotas can therefore ignore all others.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, Rollout, Service};
use gantry_model::spec::{Mode, Replacement};

/// The label of a revision that a workload has only for the replicas that it has adopted. It gets no new ones.
pub(crate) const LABEL_FOREIGN: &str = "gantry.adopted";

/// Returns the current revision, the source of an open rollout of any kind, and the revisions of the service's `replicas` that may still
/// run. The reconciler creates no replica of another revision.
#[must_use]
pub fn runnable_revisions<'a>(service: &Service, replicas: impl Iterator<Item = &'a Replica>) -> BTreeSet<u32> {
    let mut revisions = BTreeSet::from([service.revision]);
    let open = service.rollout.as_deref().filter(|rollout| rollout.is_open());
    revisions.extend(open.map(|rollout| rollout.from));
    let live = replicas.filter(|replica| replica.is_active() || replica.holds_resources());
    revisions.extend(live.map(|replica| replica.revision));
    revisions
}

/// Whether replicas of any revision count as current, as those that a ReplicaSet has adopted do. Not while a new template is rolled out.
pub(crate) fn ignores_revisions(service: &Service) -> bool {
    let spec = &service.spec;
    let replacement = spec.update.limits().map(|limits| limits.replacement);
    replacement == Some(Replacement::OnDelete)
        && matches!(spec.mode, Mode::Replicated { .. })
        && !spec.template.identity.has_stable_names()
        && !service.rollout.as_deref().is_some_and(Rollout::is_open)
}
