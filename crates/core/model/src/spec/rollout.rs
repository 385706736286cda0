//! Rollout settings and strategies.

use serde::{Deserialize, Serialize};

use super::Amount;
use crate::{BoxedOrDefault, DurationMs, Name};

/// How long a replica may take to settle before it counts as failed, as Kubernetes' `progressDeadlineSeconds` (600 s).
pub const PROGRESS_DEADLINE: DurationMs = DurationMs::secs(600);

/// The algorithm that replaces the replicas of a service, with its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", try_from = "EngineFields")]
pub enum RolloutEngine {
    /// The next slot is replaced whenever one has an available new replica, and nothing counts as a failure, as in Kubernetes.
    Window(RolloutLimits),
    /// Slots are replaced batch by batch, and too many failures end the rollout, as in Swarm.
    // Without a tag, the paths in plans, errors and `inspect` stay close to those of a Compose file.
    #[serde(untagged)]
    Batches(UpdateConfig),
}

/// The fields of both engines. Serde would otherwise copy each value into a buffer to try the variants, which slows the replay of the log.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
struct EngineFields {
    window: Option<RolloutLimits>,
    parallelism: Option<u32>,
    batch_percent: Option<u32>,
    delay: DurationMs,
    failure_action: FailureAction,
    monitor: DurationMs,
    max_failure_permille: u32,
    order: UpdateOrder,
    allow_downtime: bool,
    progress_deadline: DurationMs,
    strategy: RolloutStrategy,
    has_fixed_pace: bool,
    skips_trial: bool,
    trial: TrialConfig,
}

impl Default for EngineFields {
    fn default() -> Self {
        let config = UpdateConfig::default();
        Self {
            window: None,
            parallelism: None,
            batch_percent: config.batch_percent,
            delay: config.delay,
            failure_action: config.failure_action,
            monitor: config.monitor,
            max_failure_permille: config.max_failure_permille,
            order: config.order,
            allow_downtime: config.allow_downtime,
            progress_deadline: config.progress_deadline,
            strategy: config.strategy,
            has_fixed_pace: config.has_fixed_pace,
            skips_trial: config.skips_trial,
            trial: config.trial,
        }
    }
}

/// The error for stored fields that select both engines, or neither.
#[derive(Debug, thiserror::Error)]
#[error("a rollout needs either `window` or `parallelism`")]
struct AmbiguousEngine;

impl TryFrom<EngineFields> for RolloutEngine {
    type Error = AmbiguousEngine;

    fn try_from(fields: EngineFields) -> Result<Self, Self::Error> {
        let parallelism = match (fields.window, fields.parallelism) {
            (Some(limits), None) => return Ok(Self::Window(limits)),
            (None, Some(parallelism)) => parallelism,
            _ => return Err(AmbiguousEngine),
        };
        Ok(Self::Batches(UpdateConfig {
            parallelism,
            batch_percent: fields.batch_percent,
            delay: fields.delay,
            failure_action: fields.failure_action,
            monitor: fields.monitor,
            max_failure_permille: fields.max_failure_permille,
            order: fields.order,
            allow_downtime: fields.allow_downtime,
            progress_deadline: fields.progress_deadline,
            strategy: fields.strategy,
            has_fixed_pace: fields.has_fixed_pace,
            skips_trial: fields.skips_trial,
            trial: fields.trial,
        }))
    }
}

impl RolloutEngine {
    /// Returns the settings of a rollout in batches.
    #[must_use]
    pub const fn batches(&self) -> Option<&UpdateConfig> {
        match self {
            Self::Batches(config) => Some(config),
            Self::Window(_) => None,
        }
    }

    /// Selects a rollout in batches and returns its settings, which are the defaults if this was a window.
    pub fn batches_mut(&mut self) -> &mut UpdateConfig {
        match self {
            Self::Batches(config) => config,
            Self::Window(_) => {
                *self = Self::default();
                self.batches_mut()
            }
        }
    }

    /// Returns the limits of a window.
    #[must_use]
    pub const fn limits(&self) -> Option<RolloutLimits> {
        match self {
            Self::Batches(_) => None,
            Self::Window(limits) => Some(*limits),
        }
    }

    /// Returns the stages of the rollout. A window has none.
    #[must_use]
    pub fn strategy(&self) -> &RolloutStrategy {
        static ROLLING: RolloutStrategy = RolloutStrategy::Rolling;
        self.batches().map_or(&ROLLING, |config| &config.strategy)
    }

    /// Returns how long a new replica must work before the rollout relies on it.
    #[must_use]
    pub const fn monitor(&self) -> DurationMs {
        match self {
            Self::Batches(config) => config.monitor,
            Self::Window(limits) => limits.min_ready,
        }
    }

    /// Returns how long the service may make no progress before its status reports that. Zero is unlimited.
    #[must_use]
    pub const fn progress_deadline(&self) -> DurationMs {
        match self {
            Self::Batches(config) => config.progress_deadline,
            Self::Window(limits) => limits.progress_deadline,
        }
    }
}

impl Default for RolloutEngine {
    fn default() -> Self {
        Self::Batches(UpdateConfig::default())
    }
}

impl From<UpdateConfig> for BoxedOrDefault<RolloutEngine> {
    fn from(config: UpdateConfig) -> Self {
        RolloutEngine::Batches(config).into()
    }
}

/// The settings of a rollout in batches, with Swarm's defaults; the progress deadline is Kubernetes'.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateConfig {
    /// Replicas replaced at a time; 0 is all at once.
    pub parallelism: u32,
    /// Replicas replaced at a time in percent of all (1 to 100), instead of `parallelism`; never less than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch_percent: Option<u32>,
    /// Delay between two batches.
    pub delay: DurationMs,
    /// The action to take when the rollout fails.
    pub failure_action: FailureAction,
    /// The monitor period: a new replica that fails within this time of starting to run counts as a failure.
    pub monitor: DurationMs,
    /// The rollout fails if more than this fraction of its replicas fails, in thousandths (0 to 1000).
    pub max_failure_permille: u32,
    /// Whether the old replica stops before the new one starts.
    pub order: UpdateOrder,
    /// The manifest sets `order: stop-first` explicitly, so it applies even when no replica is left to serve.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_downtime: bool,
    /// A replica that has not settled within this time counts as failed, so that a rollout always ends. Zero waits
    /// indefinitely.
    #[serde(default = "progress_deadline")]
    pub progress_deadline: DurationMs,
    /// The rollout strategy.
    #[serde(default, skip_serializing_if = "RolloutStrategy::is_rolling")]
    pub strategy: RolloutStrategy,
    /// The manifest sets a batch of one replica explicitly, so batches do not grow. Since cluster version 16.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_fixed_pace: bool,
    /// Whether the new revision gets no trial. Since cluster version 16.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_trial: bool,
    /// What the trial requires. Since cluster version 16.
    #[serde(default, skip_serializing_if = "TrialConfig::is_default")]
    pub trial: TrialConfig,
}

/// What a trial requires of a new revision. By default, that is to serve as well as the old one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrialConfig {
    /// The share of the requests and connections that may fail, in thousandths (1 to 500). It replaces the comparison of failures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_error_permille: Option<u32>,
    /// The time within which 95 % of the successful requests must be answered. It replaces the comparison of latencies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_latency: Option<DurationMs>,
    /// A job in the same namespace, of which one run must succeed against a new replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test: Option<Name>,
}

impl TrialConfig {
    /// Returns whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The limits of a rollout that starts on the next slot whenever one has an available new replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RolloutLimits {
    /// When old replicas are replaced.
    pub replacement: Replacement,
    /// Slots whose new replica starts before the old one stops. A percentage is rounded up.
    pub max_surge: Amount,
    /// Slots that may be without an available replica. If both limits are zero, one may.
    pub max_unavailable: Amount,
    /// Slots with a lower zero-based index keep their revision.
    pub partition: u32,
    /// How long a replica must be ready to count as available.
    pub min_ready: DurationMs,
    /// The status reports a rollout that has made no progress for this long, but the rollout continues. Zero is unlimited.
    pub progress_deadline: DurationMs,
    /// Whether the rollout waits for the verdict of its trial, and pauses after a bad one. Otherwise the verdict is only reported. Since
    /// cluster version 16.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub obeys_trial: bool,
}

/// When a rollout with [`RolloutLimits`] replaces old replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Replacement {
    /// As fast as the limits allow.
    Rolling,
    /// All old replicas exit before the first new one is created.
    Recreate,
    /// A slot gets the new revision when its replica has been stopped for another reason.
    OnDelete,
}

impl RolloutLimits {
    /// Returns how many of `slots` may have a second replica.
    #[must_use]
    pub fn surge(&self, slots: usize) -> usize {
        match self.max_surge {
            Amount::Count(count) => count as usize,
            Amount::Percent(percent) => slots.saturating_mul(percent as usize).div_ceil(100),
        }
    }

    /// Returns how many of `slots` may be unavailable.
    #[must_use]
    pub fn unavailable(&self, slots: usize) -> usize {
        let count = self.max_unavailable.of(u32::try_from(slots).unwrap_or(u32::MAX));
        (count as usize).max(usize::from(self.surge(slots) == 0))
    }
}

const fn progress_deadline() -> DurationMs {
    PROGRESS_DEADLINE
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            batch_percent: None,
            delay: DurationMs::ZERO,
            failure_action: FailureAction::Pause,
            monitor: DurationMs::secs(5),
            max_failure_permille: 0,
            order: UpdateOrder::StopFirst,
            allow_downtime: false,
            progress_deadline: PROGRESS_DEADLINE,
            strategy: RolloutStrategy::Rolling,
            has_fixed_pace: false,
            skips_trial: false,
            trial: TrialConfig::default(),
        }
    }
}

impl UpdateConfig {
    /// Returns whether the manifest leaves the size, the order and the delay of the batches to Gantry.
    #[must_use]
    pub fn has_default_pace(&self) -> bool {
        self.parallelism == 1
            && self.batch_percent.is_none()
            && self.delay == DurationMs::ZERO
            && self.order == UpdateOrder::StopFirst
            && self.strategy.is_rolling()
            && !self.allow_downtime
            && !self.has_fixed_pace
    }

    /// Sets a batch size that the manifest states. The flag is set only where it matters, because servers of 0.1.0 reject it.
    pub fn set_parallelism(&mut self, parallelism: u32) {
        self.parallelism = parallelism;
        self.has_fixed_pace |= self.has_default_pace();
    }

    /// Returns how many of `slots` are replaced at a time. A percentage is rounded in favour of availability: down for
    /// stop-first and up for start-first, as Kubernetes rounds `maxUnavailable` and `maxSurge`.
    #[must_use]
    pub fn batch(&self, slots: usize) -> usize {
        match (self.batch_percent, self.parallelism) {
            (Some(percent), _) => {
                let share = slots.saturating_mul(percent as usize);
                let rounded = match self.order {
                    UpdateOrder::StopFirst => share / 100,
                    UpdateOrder::StartFirst => share.div_ceil(100),
                };
                rounded.max(1)
            }
            (None, 0) => slots,
            (None, parallelism) => parallelism as usize,
        }
    }
}

/// The stages in which a new revision receives traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RolloutStrategy {
    /// Batch by batch until all are replaced.
    #[default]
    Rolling,
    /// Replace a growing percentage of the replicas, holding each step for a time or until a user promotes it.
    Canary {
        /// The steps, in ascending order.
        steps: Vec<CanaryStep>,
    },
    /// Start all new replicas alongside the old ones, then switch all traffic at once when every one is ready.
    BlueGreen {
        /// How long the ready replicas wait without traffic; `None` waits for manual promotion.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hold: Option<DurationMs>,
    },
}

/// One step of a canary rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CanaryStep {
    /// Replicas of the new revision in percent of all (1 to 100), rounded up; traffic follows replicas.
    pub percent: u32,
    /// How long the step is monitored before the next; `None` waits for manual promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<DurationMs>,
}

impl RolloutStrategy {
    /// Whether there are no stages.
    #[must_use]
    pub const fn is_rolling(&self) -> bool {
        matches!(self, Self::Rolling)
    }

    /// Returns the number of stages that are held before the new revision is fully rolled out.
    #[must_use]
    pub fn stages(&self) -> u32 {
        match self {
            Self::Rolling => 0,
            Self::Canary { steps } => u32::try_from(steps.len()).unwrap_or(u32::MAX),
            Self::BlueGreen { .. } => 1,
        }
    }

    /// Returns a stage's hold time: `Some(None)` for manual promotion, or `None` if there is no such stage.
    #[must_use]
    pub fn hold(&self, stage: u32) -> Option<Option<DurationMs>> {
        match self {
            Self::Rolling => None,
            Self::Canary { steps } => steps.get(stage as usize).map(|step| step.hold),
            Self::BlueGreen { hold } => (stage == 0).then_some(*hold),
        }
    }

    /// How many of `slots` may have the new revision in a stage.
    #[must_use]
    pub fn share(&self, stage: u32, slots: usize) -> usize {
        match self {
            Self::Rolling | Self::BlueGreen { .. } => slots,
            Self::Canary { steps } => steps.get(stage as usize).map_or(slots, |step| {
                slots.saturating_mul(step.percent as usize).div_ceil(100).min(slots)
            }),
        }
    }
}

/// The action to take when a rollout fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureAction {
    /// Pause until a user intervenes.
    Pause,
    /// Continue the rollout.
    Continue,
    /// Roll back to the previous revision.
    Rollback,
}

/// Order of stop and start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateOrder {
    /// The old replica stops, then the new one starts.
    StopFirst,
    /// The new replica is ready before the old one stops.
    StartFirst,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentage_batch_rounds_in_favour_of_availability() {
        let batch = |percent, order, slots| {
            UpdateConfig {
                batch_percent: Some(percent),
                order,
                ..UpdateConfig::default()
            }
            .batch(slots)
        };
        for (percent, slots, stop_first, start_first) in [
            (25, 10, 2, 3),
            (1, 10, 1, 1),
            (100, 7, 7, 7),
            (50, 1, 1, 1),
            (34, 3, 1, 2),
        ] {
            assert_eq!(
                batch(percent, UpdateOrder::StopFirst, slots),
                stop_first,
                "{percent} % of {slots}"
            );
            assert_eq!(
                batch(percent, UpdateOrder::StartFirst, slots),
                start_first,
                "{percent} % of {slots}"
            );
        }
        let all = UpdateConfig {
            parallelism: 0,
            ..UpdateConfig::default()
        };
        assert_eq!(all.batch(9), 9);
    }

    #[test]
    fn a_canary_has_at_least_one_replica_and_ends_with_all() {
        let step = |percent| CanaryStep { percent, hold: None };
        let canary = RolloutStrategy::Canary {
            steps: vec![step(1), step(50)],
        };
        let shares: Vec<usize> = (0..3).map(|stage| canary.share(stage, 9)).collect();
        assert_eq!(shares, [1, 5, 9]);
        assert_eq!((canary.stages(), canary.hold(1), canary.hold(2)), (2, Some(None), None));
    }

    #[test]
    fn the_settings_of_two_engines_cannot_be_mixed() {
        let window = serde_json::json!({"window": {
            "replacement": "rolling", "max_surge": {"count": 1}, "max_unavailable": {"percent": 25}, "partition": 0,
            "min_ready": 3000, "progress_deadline": 0,
        }});
        let engine: RolloutEngine = serde_json::from_value(window.clone()).expect("a window deserializes");
        assert_eq!(
            engine.limits().map(|limits| limits.min_ready),
            Some(DurationMs::secs(3))
        );

        let mut mixed = serde_json::to_value(UpdateConfig::default()).expect("JSON");
        assert_eq!(
            serde_json::from_value(mixed.clone()).ok(),
            Some(RolloutEngine::default())
        );
        mixed["window"] = window["window"].clone();
        assert!(serde_json::from_value::<RolloutEngine>(mixed).is_err());
    }

    #[test]
    fn missing_progress_deadline_gets_the_default() {
        let text = r#"{"parallelism":1,"delay":0,"failure_action":"pause","monitor":5000,"max_failure_permille":0,"order":"stop_first"}"#;
        let read: UpdateConfig = serde_json::from_str(text).expect("stored settings deserialize");
        assert_eq!(read, UpdateConfig::default());
    }
}
