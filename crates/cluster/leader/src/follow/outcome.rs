//! Ends the monitoring of an update, and rolls back one that has failed.

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::{ConditionKind, Rollout, RolloutKind, Service, ServiceStatus};
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_reconcile::{is_migration, rollback_to};
use gantry_state::{Key, Op, State};

use super::{AUTHOR, Group, current_status, private_tag};
use crate::admission::{Decision, TransactionBuilder, releases};

/// How long a service must stay converged if its rollout counts no failures. Without a readiness check, such a rollout completes even if
/// the program exits at once. This is three times the longest run that counts towards a crash loop.
const STABLE_AFTER: DurationMs = DurationMs::secs(30);

impl Group<'_> {
    /// Returns whether the outcome of the update may change with time alone.
    #[must_use]
    pub fn is_stabilizing(&self, now: Timestamp) -> bool {
        self.members
            .iter()
            .any(|member| is_on_update(member) && is_stabilizing(self.state, member, now))
    }

    /// Returns whether an update may change data, so that the earlier image no longer works.
    pub(super) fn may_migrate(&self) -> bool {
        self.settings.keeps_failed || self.members.iter().any(|member| migrates(self.state, member))
    }

    /// Returns the write that ends the latest update. It is empty while there is none, or its outcome is open.
    ///
    /// # Errors
    /// Fails if a member cannot return to its earlier revision.
    pub fn conclude(&self, env: &dyn Env) -> Result<Decision, ApiError> {
        let state = self.state;
        let mut builder = TransactionBuilder::new(state, env);
        let mut monitored = self.members.clone();
        monitored.retain(|member| monitored_revision(member).is_some());
        let failure = monitored.iter().find_map(|member| failure(state, member));
        if failure.is_none() {
            // A sleeping service is judged alone when it wakes.
            monitored.retain(|member| !current_status(state, member).is_some_and(ServiceStatus::is_asleep));
            if !monitored.iter().all(|member| has_ended(state, member, builder.now)) {
                return Ok(builder.finish());
            }
        }
        let has_migrated = self.may_migrate();
        let mut restored = None;
        for member in monitored {
            let mut service = member.clone();
            if let Some(failure) = failure.as_ref().filter(|_| is_on_update(member)) {
                let former = member
                    .rollout
                    .as_deref()
                    .and_then(|rollout| state.revision_of(member.id, rollout.from));
                if let Some(former) = former.filter(|_| !has_migrated) {
                    service = rollback_to(state, member, former, builder.now)?;
                    let message = format!(
                        "the new image has failed ({failure}), rolling back to revision {}",
                        former.number
                    );
                    builder.record(member.reference(), EventKind::RollbackStarted, message);
                    restored = Some(&former.spec);
                } else {
                    service.skip(member.spec.main_digest().unwrap_or_default());
                    let message =
                        format!("the new image has failed ({failure}), and stays because it may have migrated data");
                    builder.record(member.reference(), EventKind::Warning, message);
                }
            }
            service.metadata.follow.get_or_insert_default().monitored_revision = None;
            builder.require_unchanged(Key::Service(member.id));
            builder.ops.push(Op::put(service));
        }
        builder.is_progress = restored.is_none();
        let mut decision = builder.finish();
        if let Some(spec) = restored {
            let namespace = &self.first().namespace;
            let tag = private_tag(namespace, self.first().spec.main_image()).and_then(|name| state.tag(&name));
            // The next apply would take the image from a service that it works for.
            let is_kept = state.services_in(namespace).any(|other| {
                let mut written = decision.transaction.ops.iter().filter_map(Op::service);
                other.follow().is_some()
                    && tag.is_some_and(|tag| other.spec.main_digest() == Some(tag.digest.as_str()))
                    && written.all(|service| service.id != other.id)
            });
            if let Some(digest) = spec
                .main_digest()
                .filter(|digest| tag.is_some() && !is_kept && state.image(digest).is_some())
            {
                self.move_tag(spec.main_image(), digest, &mut decision.transaction);
            }
            releases::record_update(state, namespace, AUTHOR, &mut decision.transaction);
        }
        Ok(decision)
    }
}

/// Returns the revision of an update that has neither succeeded nor failed yet.
#[must_use]
pub fn monitored_revision(service: &Service) -> Option<u32> {
    service.metadata.follow.as_deref()?.monitored_revision
}

/// Returns whether the service still has the revision of the update. A later revision is never rolled back.
fn is_on_update(service: &Service) -> bool {
    monitored_revision(service) == Some(service.revision)
}

/// Describes how the update of a service has failed.
fn failure(state: &State, service: &Service) -> Option<String> {
    let name = &service.name;
    let rollout = service.rollout.as_deref()?;
    if rollout.kind == RolloutKind::Rollback && Some(rollout.from) == monitored_revision(service) {
        return Some(format!("{name} was rolled back"));
    }
    let status = current_status(state, service).filter(|_| is_on_update(service) && !rollout.paused_by_user)?;
    Some(format!("{name}: {}", status.condition(ConditionKind::Failed)?.message))
}

/// Returns whether the update has succeeded or was superseded.
fn has_ended(state: &State, service: &Service, now: Timestamp) -> bool {
    let works =
        current_status(state, service).is_some_and(ServiceStatus::is_converged) && !is_stabilizing(state, service, now);
    !is_on_update(service) || (works && !service.rollout.as_deref().is_some_and(Rollout::is_running))
}

/// Returns whether the service has converged, but not yet for [`STABLE_AFTER`].
fn is_stabilizing(state: &State, service: &Service, now: Timestamp) -> bool {
    let converged = current_status(state, service).and_then(|status| status.condition(ConditionKind::Converged));
    service.spec.update.limits().is_some()
        && converged.is_some_and(|condition| condition.holds && now < condition.since.after(STABLE_AFTER))
}

/// Returns whether the image runs to completion in the service. Even a run that has failed may have changed data.
fn migrates(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let mut init_containers = spec.template.init_containers.iter();
    (spec.mode.is_job() && spec.cron.is_none())
        || is_migration(state, service)
        || init_containers.any(|container| container.runs_once || container.spec.image == spec.main_image())
}
