//! Conversions for `service_spec.proto`.

use gantry_model::{ByteSize, MilliCpu, Name, spec};

use super::{Convert, DecodeError};
use crate::api;

message! { spec::ServiceSpec => api::ServiceSpec }

message! { spec::Behavior => api::Behavior }

enumeration! { spec::Semantics => api::Semantics { Docker, Kubernetes } default Docker }

oneof! { spec::Mode => api::Mode, kind: api::mode::Kind {
    Replicated { replicas } in api::mode::Replicated,
    Global,
    ReplicatedJob { completions, parallelism } in api::mode::ReplicatedJob,
    GlobalJob,
} default Self::default() }

message! { spec::Placement => api::Placement }

message! { spec::Gang => api::Gang }

message! { spec::SharedBudget => api::SharedBudget }

message! { spec::ConstraintSet => api::ConstraintSet }

message! { spec::LabelAffinity => api::LabelAffinity }

message! { spec::LabelSpread => api::LabelSpread }

oneof! { spec::RolloutEngine => api::RolloutEngine, kind: api::rollout_engine::Kind {
    Batches(batches), Window(window),
} default Self::default() }

message! { spec::UpdateConfig => api::UpdateConfig {
    parallelism = Self::default().parallelism,
    batch_percent,
    delay as delay_ms = Self::default().delay,
    failure_action = Self::default().failure_action,
    monitor as monitor_ms = Self::default().monitor,
    max_failure_permille = Self::default().max_failure_permille,
    order = Self::default().order,
    allow_downtime = Self::default().allow_downtime,
    progress_deadline as progress_deadline_ms = Self::default().progress_deadline,
    strategy,
    has_fixed_pace,
    skips_trial,
    trial,
} }

message! { spec::TrialConfig => api::TrialConfig }

message! { spec::RolloutLimits => api::RolloutLimits }

enumeration! { spec::Replacement => api::Replacement { Rolling, Recreate, OnDelete } default Rolling }

enumeration! { spec::EndpointMode => api::EndpointMode { Vip, Dnsrr, None } default Vip }

message! { spec::Balance => api::Balance }

message! { spec::NetworkAttachment => api::NetworkAttachment }

message! { spec::PolicyRule => api::PolicyRule }

message! { spec::Dependency => api::Dependency { condition, restart, required = true } }

message! { spec::JobSpec => api::JobSpec }

message! { spec::OneOff => api::OneOff }

message! { spec::FailureRule => api::FailureRule }

enumeration! { spec::FailureEffect => api::FailureEffect { Count, Ignore, FailSlot, FailJob } default Count }

message! { spec::ConditionPattern => api::ConditionPattern }

message! { spec::SuccessRule => api::SuccessRule }

message! { spec::IndexRange => api::IndexRange }

message! { spec::CronSpec => api::CronSpec {
    schedule,
    time_zone = "UTC".to_string(),
    concurrency, starting_deadline as starting_deadline_ms,
    history_succeeded = 3,
    history_failed = 1,
    suspend, catches_up, suspends_runs,
} }

message! { spec::Autoscale => api::Autoscale }
message! { spec::MetricTarget => api::MetricTarget }

enumeration! { spec::ScalingAlgorithm => api::ScalingAlgorithm { Demand, Kubernetes } default Demand }

message! { spec::DemandSpec => api::DemandSpec }

message! { spec::ScalingBehavior => api::ScalingBehavior }

message! { spec::ScalingRules => api::ScalingRules }

message! { spec::ScalingPolicy => api::ScalingPolicy }

message! { spec::Stateful => api::Stateful }

oneof! { spec::Preference => api::Preference, kind: api::preference::Kind {
    Spread(spread),
    Even { by, max_skew } in api::preference::Even,
} }

enumeration! { spec::Strategy => api::Strategy { Binpack, Spread } default Binpack }

enumeration! { spec::Rebalance => api::Rebalance { Off, Conservative, Aggressive } default Conservative }

message! { spec::Affinity => api::Affinity }

message! { spec::ServiceAffinity => api::ServiceAffinity }

message! { spec::Toleration => api::Toleration }

enumeration! { spec::VolumeRule => api::VolumeRule { Prefer, Stay, Ignore } default Stay }

oneof! { spec::Amount => api::Amount, kind: api::amount::Kind { Count(count), Percent(percent) } }

enumeration! { spec::FailureAction => api::FailureAction { Pause, Continue, Rollback } }

enumeration! { spec::UpdateOrder => api::UpdateOrder { StopFirst, StartFirst } }

oneof! { spec::RolloutStrategy => api::RolloutStrategy, kind: api::rollout_strategy::Kind {
    Rolling,
    Canary { steps } in api::rollout_strategy::Canary,
    BlueGreen { hold as hold_ms } in api::rollout_strategy::BlueGreen,
} default Self::default() }

enumeration! { spec::DependencyCondition => api::DependencyCondition {
    Started, Healthy, CompletedSuccessfully,
} default Started }

enumeration! { spec::Concurrency => api::Concurrency { Allow, Forbid, Replace } default Allow }

oneof! { spec::ScaleTarget<MilliCpu> => api::ScaleTarget, kind: api::scale_target::Kind {
    Percent(percent), Each(each),
} }

oneof! { spec::ScaleTarget<ByteSize> => api::ScaleTarget, kind: api::scale_target::Kind {
    Percent(percent), Each(each),
} }

message! { spec::ScheduledBounds => api::ScheduledBounds }

enumeration! { spec::StartOrder => api::StartOrder { Ordered, Parallel } default Ordered }

oneof! { spec::ServiceAffinityRule => api::ServiceAffinityRule, kind: api::service_affinity_rule::Kind {
    Affinity, AntiAffinity, Weight(weight),
} }

enumeration! { spec::TaintEffect => api::TaintEffect { PreferNoSchedule, NoSchedule, NoExecute } }

message! { spec::CanaryStep => api::CanaryStep }

message! { spec::Application => api::Application }

message! { spec::NetworkSpec => api::NetworkSpec }

message! { spec::VolumeSpec => api::VolumeSpec }

message! { spec::DataSpec => api::DataSpec }

list!(spec::PolicyRule => api::PolicyRuleList);

text!(spec::Constraint, spec::ConstraintKey, spec::CronSchedule);
text!(spec::HostPattern, spec::PathPattern, spec::PolicyPorts);

impl Convert<String> for spec::PolicyPeer {
    fn to_proto(&self) -> String {
        self.to_string()
    }

    fn from_proto(text: String) -> Result<Self, DecodeError> {
        let expected =
            || DecodeError::new("expected NAMESPACE/SERVICE, NAMESPACE/* or an IPv4 network in CIDR notation");
        let (namespace, _) = text.split_once('/').ok_or_else(expected)?;
        Self::parse(&text, &Name::new(namespace).map_err(|_| expected())?).map_err(DecodeError::new)
    }
}
