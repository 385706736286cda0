//! Rollout strategy, derived from the stored service's rollout configuration and stage.

use gantry_model::object::{Replica, Rollout, RolloutKind, RolloutState, Service, Slot};
use gantry_model::spec::{RolloutEngine, RolloutStrategy, ServiceSpec, UpdateConfig, UpdateOrder};
use gantry_model::{DurationMs, Timestamp};

/// Returns the engine for a rollout of this kind.
pub(crate) fn engine_of(spec: &ServiceSpec, kind: RolloutKind) -> &RolloutEngine {
    match kind {
        RolloutKind::Update => &spec.update,
        RolloutKind::Rollback => &spec.rollback,
    }
}

/// Returns the monitor period, which is unlimited until a trial beside the old revision and the last stage have passed.
pub(crate) fn monitor(rollout: &Rollout, config: &UpdateConfig) -> DurationMs {
    if rollout.is_on_trial() || rollout.stage < config.strategy.stages() {
        DurationMs(u64::MAX)
    } else {
        config.monitor
    }
}

/// Returns the update order. Blue-green is always start-first.
pub(crate) fn order(config: &UpdateConfig) -> UpdateOrder {
    match config.strategy {
        RolloutStrategy::BlueGreen { .. } => UpdateOrder::StartFirst,
        RolloutStrategy::Rolling | RolloutStrategy::Canary { .. } => config.order,
    }
}

/// How many slots are replaced at a time.
pub(crate) fn batch(config: &UpdateConfig, slots: usize) -> usize {
    match config.strategy {
        RolloutStrategy::BlueGreen { .. } => slots,
        RolloutStrategy::Rolling | RolloutStrategy::Canary { .. } => config.batch(slots),
    }
}

/// Describes the stage if the rollout is waiting for promotion.
pub(crate) fn awaiting_promotion(service: &Service) -> Option<String> {
    let rollout = service.rollout.as_deref().filter(|rollout| rollout.is_running())?;
    let config = engine_of(&service.spec, rollout.kind).batches()?;
    let hold = config.strategy.hold(rollout.stage)?;
    (hold.is_none() && rollout.stage_reached_at.is_some()).then(|| describe(rollout, config, hold))
}

/// Describes the current stage and how long it is held.
pub(crate) fn describe(rollout: &Rollout, config: &UpdateConfig, hold: Option<DurationMs>) -> String {
    let what = match &config.strategy {
        RolloutStrategy::Canary { steps } => {
            let percent = steps.get(rollout.stage as usize).map_or(100, |step| step.percent);
            match rollout.trial_beside() {
                Some(_) => format!("revision {} gets {percent} % of the requests", rollout.to),
                None => format!("{percent} % of the replicas run revision {}", rollout.to),
            }
        }
        RolloutStrategy::BlueGreen { .. } => {
            format!("all replicas of revision {} are ready, without traffic", rollout.to)
        }
        RolloutStrategy::Rolling => String::new(),
    };
    match hold {
        Some(hold) => format!("{what}, held for {hold}"),
        None => format!("{what}, until it is promoted"),
    }
}

/// Returns the percentage of the requests that the current step of a canary gives the new revision.
#[must_use]
pub fn canary_percent(service: &Service) -> Option<u32> {
    let rollout = service.rollout.as_deref()?;
    match service.spec.update.strategy() {
        RolloutStrategy::Canary { steps } if rollout.is_open() && rollout.kind == RolloutKind::Update => {
            steps.get(rollout.stage as usize).map(|step| step.percent)
        }
        RolloutStrategy::Canary { .. } | RolloutStrategy::Rolling | RolloutStrategy::BlueGreen { .. } => None,
    }
}

/// Whether a new replica of `revision` in the slot is held back now.
pub(crate) fn holds(service: &Service, slot: Slot, revision: u32) -> bool {
    let stage = service.rollout.as_deref().map(|rollout| rollout.stage);
    keeps_stable(service, slot, revision) || (is_side_by_side(service, revision) && stage == Some(0))
}

/// Whether the slot keeps its old replica beside one of `revision`, which gets only its share of the traffic. All slots do during a trial.
/// Afterwards the first one does for a canary, whose share needs an old replica, however far the service is scaled in.
pub(crate) fn keeps_stable(service: &Service, slot: Slot, revision: u32) -> bool {
    service.rollout.as_deref().is_some_and(|rollout| {
        let is_needed_by_canary = || {
            service.spec.position_of(slot) == Some(0) && canary_percent(service).is_some_and(|percent| percent < 100)
        };
        rollout.trial_beside().is_some()
            && rollout.is_open()
            && rollout.to == revision
            && (rollout.is_on_trial() || is_needed_by_canary())
    })
}

/// Whether all replicas of `revision` must run alongside the old ones before any old one stops.
pub(crate) fn is_side_by_side(service: &Service, revision: u32) -> bool {
    service.rollout.as_deref().is_some_and(|rollout| {
        let is_open = matches!(rollout.state, RolloutState::Running | RolloutState::Paused);
        let strategy = engine_of(&service.spec, rollout.kind).strategy();
        let blue_green = matches!(strategy, RolloutStrategy::BlueGreen { .. });
        is_open && blue_green && rollout.to == revision && rollout.from != revision
    })
}

/// Returns when a ready replica counts as available, by its node's clock; `None` if it does as soon as it is ready.
#[must_use]
pub fn available_at(spec: &ServiceSpec, replica: &Replica) -> Option<Timestamp> {
    let min_ready = spec.update.limits()?.min_ready;
    let observed = &replica.observed;
    if min_ready == DurationMs::ZERO {
        return None;
    }
    let since = observed.ready_since.get().max(observed.last_started_at())?;
    Some(since.after(min_ready))
}

/// Like [`available_at`], but counts from the placement if the node's clock is far ahead of `now`.
pub(crate) fn available_by(spec: &ServiceSpec, replica: &Replica, now: Timestamp) -> Option<Timestamp> {
    let at = available_at(spec, replica)?;
    match at.is_ahead_of(now.after(spec.update.monitor())) {
        true => Some(replica.assigned_at.get()?.after(spec.update.monitor())),
        false => Some(at),
    }
}

/// Whether the replica receives traffic, and has been ready for as long as the service requires.
pub(crate) fn is_available(service: &Service, replica: &Replica, now: Timestamp) -> bool {
    replica.is_endpoint() && available_by(&service.spec, replica, now).is_none_or(|at| at <= now)
}
