//! Manual control of a rollout in progress: pause, resume, promote and abort.

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::{Rollout, RolloutKind, RolloutState, Service};
use gantry_model::phase::Phase;
use gantry_model::trial::TrialVerdict;
use gantry_model::{ApiError, ErrorCode};
use gantry_reconcile::is_migration;
use gantry_state::{Key, Op, State};

use super::operate::{reject_migration, rollback};
use crate::admission::{Decision, TransactionBuilder};

/// An action on a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutAction {
    /// Pause the rollout.
    Pause,
    /// Resume the rollout. Earlier failures are acknowledged; new failures count.
    Resume,
    /// Override a trial, or else finish the current stage of a canary or blue-green rollout.
    Promote {
        /// Skip all later stages too.
        all: bool,
    },
    /// Roll back to the source revision.
    Abort,
}

/// Admits an action on the service's rollout.
///
/// # Errors
/// Fails if there is no rollout to which the action applies.
pub fn rollout_action(
    state: &State,
    env: &dyn Env,
    service: &Service,
    rollout_action: RolloutAction,
) -> Result<Decision, ApiError> {
    let open = |rollout: &&Rollout| matches!(rollout.state, RolloutState::Running | RolloutState::Paused);
    let rollout = service.rollout.as_deref().filter(open).ok_or_else(|| {
        ApiError::about(ErrorCode::Conflict, service.reference(), "has no rollout in progress").hint(
            "list rollouts with `gantry service ls`, or return to an earlier revision with `gantry service rollback`",
        )
    })?;
    let mut updated = rollout.clone();
    let (kind, message) = match rollout_action {
        RolloutAction::Pause => pause(service, &mut updated, env)?,
        RolloutAction::Resume => resume(state, service, &mut updated, env)?,
        RolloutAction::Promote { all } if rollout.is_held_by_trial() => {
            override_trial(state, service, &mut updated, all, env)
        }
        RolloutAction::Promote { all } => promote_rollout(service, &mut updated, all)?,
        RolloutAction::Abort => return abort(state, env, service, rollout),
    };
    let mut builder = TransactionBuilder::new(state, env);
    builder.require_unchanged(Key::Service(service.id));
    let mut changed = service.clone();
    changed.rollout = Some(Box::new(updated));
    builder.record(service.reference(), kind, message);
    builder.ops.push(Op::put(changed));
    Ok(builder.finish())
}

fn abort(state: &State, env: &dyn Env, service: &Service, rollout: &Rollout) -> Result<Decision, ApiError> {
    if rollout.kind == RolloutKind::Rollback || rollout.from == rollout.to || rollout.from == 0 {
        return Err(
            ApiError::about(ErrorCode::Conflict, service.reference(), "is already rolling back")
                .hint("specify a revision: `gantry service rollback --to REVISION`"),
        );
    }
    reject_migration(state, service, rollout.from)?;
    rollback(state, env, service, rollout.from)
}

fn pause(service: &Service, rollout: &mut Rollout, env: &dyn Env) -> Result<(EventKind, String), ApiError> {
    if rollout.state == RolloutState::Paused {
        return Err(ApiError::about(
            ErrorCode::Conflict,
            service.reference(),
            "its rollout is already paused",
        ));
    }
    rollout.state = RolloutState::Paused;
    rollout.ended_at = Some(env.now());
    rollout.paused_by_user = true;
    rollout.message = "paused by the user".to_string();
    Ok((EventKind::RolloutPaused, rollout.message.clone()))
}

fn resume(
    state: &State,
    service: &Service,
    rollout: &mut Rollout,
    env: &dyn Env,
) -> Result<(EventKind, String), ApiError> {
    if rollout.state != RolloutState::Paused {
        return Err(ApiError::about(
            ErrorCode::Conflict,
            service.reference(),
            "its rollout is not paused",
        ));
    }
    let mut failed = rollout.failed.iter().filter_map(|id| state.replica(*id));
    let is_over = failed.any(|replica| replica.observed.phase == Phase::Failed);
    if is_over && !rollout.paused_by_user && is_migration(state, service) {
        let reason = "has failed, and resuming does not run it again";
        return Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason)
            .hint("fix the cause and apply the manifest again, changed or not"));
    }
    rollout.resume(env.now(), |id| state.replica(id).map(|replica| replica.observed.at));
    Ok((EventKind::RolloutResumed, format!("to revision {}", rollout.to)))
}

/// Lets the rollout continue without a verdict, or despite a bad one.
fn override_trial(
    state: &State,
    service: &Service,
    rollout: &mut Rollout,
    all: bool,
    env: &dyn Env,
) -> (EventKind, String) {
    let trial = rollout.trial.get_or_insert_default();
    let summary = match trial.verdict {
        Some(_) => format!("a user promoted it, although {}", trial.summary),
        None => "a user promoted it before the verdict".to_string(),
    };
    trial.conclude(TrialVerdict::Overridden, summary);
    let message = trial.describe(rollout.to);
    if rollout.state == RolloutState::Paused {
        rollout.resume(env.now(), |id| state.replica(id).map(|replica| replica.observed.at));
    }
    if all {
        rollout.stage = service.spec.update.strategy().stages();
    }
    (EventKind::RolloutPromoted, message)
}

fn promote_rollout(service: &Service, rollout: &mut Rollout, all: bool) -> Result<(EventKind, String), ApiError> {
    let engine = match rollout.kind {
        RolloutKind::Update => &service.spec.update,
        RolloutKind::Rollback => &service.spec.rollback,
    };
    let stages = engine.strategy().stages();
    if rollout.stage >= stages {
        return Err(ApiError::about(
            ErrorCode::Conflict,
            service.reference(),
            "its rollout has no stage to promote",
        ));
    }
    if rollout.state == RolloutState::Paused {
        return Err(
            ApiError::about(ErrorCode::Conflict, service.reference(), "its rollout is paused").hint(format!(
                "resume it first: `gantry service resume {}/{}`",
                service.namespace, service.name
            )),
        );
    }
    if rollout.stage_reached_at.is_none() && !all {
        let reason = format!("stage {} of {stages} has not been reached yet", rollout.stage + 1);
        return Err(ApiError::about(ErrorCode::Conflict, service.reference(), reason)
            .hint("wait for its replicas, or promote all stages with --all"));
    }
    rollout.stage = if all { stages } else { rollout.stage + 1 };
    rollout.stage_reached_at = None;
    let message = format!(
        "stage {} of {stages} of revision {} is complete",
        rollout.stage, rollout.to
    );
    Ok((EventKind::RolloutPromoted, message))
}
