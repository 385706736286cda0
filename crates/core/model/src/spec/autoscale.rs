//! Autoscaling: the replica count follows demand, resource usage and a schedule.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Amount, CronSchedule, ProbeAction};
use crate::{ByteSize, DurationMs, MilliCpu, Name};

/// Bounds and targets of an autoscaled service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Autoscale {
    /// Minimum number of replicas.
    pub min: u32,
    /// Maximum number of replicas; at least `min`.
    pub max: u32,
    /// Target average CPU usage per replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<ScaleTarget<MilliCpu>>,
    /// Target average memory usage per replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ScaleTarget<ByteSize>>,
    /// The containers whose CPU usage is added up; only the first container if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cpu_containers: Vec<Name>,
    /// The same for memory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory_containers: Vec<Name>,
    /// Target average requests per second per replica, over the ingress of all nodes; at least 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// Target average number of requests in progress per replica, or of open connections if no ingress rule leads to the service; at least 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<u32>,
    /// A target for a number that a service reports, such as the length of a queue. Since cluster version 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<MetricTarget>,
    /// How the count follows the targets.
    #[serde(default)]
    pub algorithm: ScalingAlgorithm,
    /// For [`ScalingAlgorithm::Demand`], how long the demand must stay lower before replicas are removed; 2 minutes if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_down_after: Option<DurationMs>,
    /// Scheduled overrides of the bounds; the most recently started one applies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<ScheduledBounds>,
    /// For [`ScalingAlgorithm::Kubernetes`], replaces the default pace of scaling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behavior: Option<ScalingBehavior>,
}

/// Where a number is read, and how much of it one replica should have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricTarget {
    /// The service of the same namespace in which one ready replica is asked.
    pub service: Name,
    /// A command that prints the number, or an HTTP request whose response is the number.
    pub action: ProbeAction,
    /// The number divided by this is the replica count; at least 1.
    pub per_replica: u32,
}

/// How an autoscaler derives the replica count from its targets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScalingAlgorithm {
    /// Follows arriving load: scales out at once and in one step, and scales in slowly.
    #[default]
    Demand,
    /// That of a HorizontalPodAutoscaler: follows usage at intervals, and in limited steps.
    Kubernetes,
}

/// The pace of scaling in both directions, as in the `behavior` of a HorizontalPodAutoscaler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalingBehavior {
    /// The rules for adding replicas.
    pub up: ScalingRules,
    /// The rules for removing replicas.
    pub down: ScalingRules,
}

/// The pace of scaling in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalingRules {
    /// The count changes only as far as all recommendations within this time agree.
    pub window: DurationMs,
    /// The limits on the change. Without any, the count never changes in this direction.
    pub policies: Vec<ScalingPolicy>,
    /// Whether the policy that allows the least applies, instead of the one that allows the most.
    pub selects_least: bool,
    /// Replaces the tolerated deviation of the usage from the target, in thousandths.
    pub tolerance_permille: Option<u64>,
}

/// A limit on the change of a replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalingPolicy {
    /// The most that the count changes within `period`. A percentage refers to the count at its start, and is rounded up.
    pub change: Amount,
    /// The period.
    pub period: DurationMs,
}

/// The error for an invalid [`ScaleTarget`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid target '{text}': expected a percentage such as 70% or an amount")]
pub struct ScaleTargetError {
    text: String,
}

/// The target average usage of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScaleTarget<T> {
    /// A percentage of the replica's reservation; at least 1.
    Percent(u32),
    /// An absolute amount.
    Each(T),
}

/// Bounds that apply from a scheduled time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduledBounds {
    /// When the bounds start to apply.
    pub from: CronSchedule,
    /// Name of the time zone in the tz database.
    pub time_zone: String,
    /// Minimum number of replicas.
    pub min: u32,
    /// Maximum number of replicas.
    pub max: u32,
}

/// A replica's resource usage, as measured by its agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Usage {
    /// Average CPU usage since the previous sample.
    pub cpu: MilliCpu,
    /// Working set.
    pub memory: ByteSize,
}

impl Autoscale {
    /// Returns whether the count depends on metrics and not only on the schedule.
    #[must_use]
    pub const fn uses_metrics(&self) -> bool {
        self.uses_replica_metrics()
            || self.requests_per_second.is_some()
            || self.concurrency.is_some()
            || self.metric.is_some()
    }

    /// Returns whether agents must measure the service's replicas.
    #[must_use]
    pub const fn uses_replica_metrics(&self) -> bool {
        self.cpu.is_some() || self.memory.is_some()
    }
}

impl<T: fmt::Display> fmt::Display for ScaleTarget<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Percent(percent) => write!(formatter, "{percent} % of its reservation"),
            Self::Each(amount) => amount.fmt(formatter),
        }
    }
}

impl<T: FromStr> FromStr for ScaleTarget<T> {
    type Err = ScaleTargetError;

    /// `70%`, or an amount.
    fn from_str(text: &str) -> Result<Self, ScaleTargetError> {
        let invalid = || ScaleTargetError { text: text.to_string() };
        match text.strip_suffix('%') {
            Some(percent) => match percent.trim().parse() {
                Ok(percent) if percent > 0 => Ok(Self::Percent(percent)),
                Ok(_) | Err(_) => Err(invalid()),
            },
            None => text.parse().map(Self::Each).map_err(|_| invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_a_percentage_or_an_amount() {
        let cpu = |text: &str| text.parse::<ScaleTarget<MilliCpu>>();
        assert_eq!(cpu("70%"), Ok(ScaleTarget::Percent(70)));
        assert_eq!(cpu("150 %"), Ok(ScaleTarget::Percent(150)));
        assert_eq!(cpu("0.5"), Ok(ScaleTarget::Each(MilliCpu(500))));
        for text in ["0%", "-5%", "%", "much", ""] {
            assert!(cpu(text).is_err(), "{text}");
        }
        let memory = "300m".parse::<ScaleTarget<ByteSize>>();
        assert_eq!(memory, Ok(ScaleTarget::Each(ByteSize::mib(300))));
    }
}
