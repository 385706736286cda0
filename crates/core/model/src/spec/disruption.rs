//! Disruption budgets, and the amounts in which they are stated.

use serde::{Deserialize, Serialize};

/// A disruption budget for the replicas of all replicated services in the namespace that have a budget of this name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedBudget {
    /// Identifies the budget in its namespace.
    pub name: String,
    /// The label selector of the replicas that it counts; empty for all replicas of the services that share it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub selector: String,
    /// The number of replicas that must serve; all if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_available: Option<Amount>,
    /// The number of replicas that may be unavailable. It overrides `min_available`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<Amount>,
    /// Whether a running replica that is not ready may be evicted even while the budget is not met.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub always_evicts_unready: bool,
}

impl SharedBudget {
    /// Returns whether it depends on the number of replicas that should run.
    #[must_use]
    pub const fn is_relative(&self) -> bool {
        self.max_unavailable.is_some() || !matches!(self.min_available, Some(Amount::Count(_)))
    }

    /// Returns how many of `replicas` must serve. Percentages are rounded up, as in a PodDisruptionBudget.
    #[must_use]
    pub fn required(&self, replicas: u32) -> u32 {
        let resolve = |amount: Amount| match amount {
            Amount::Count(count) => count,
            Amount::Percent(percent) => replicas.saturating_mul(percent).div_ceil(100),
        };
        match self.max_unavailable {
            Some(unavailable) => replicas.saturating_sub(resolve(unavailable)),
            None => self.min_available.map_or(replicas, resolve),
        }
    }
}

/// A number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Amount {
    /// An absolute count.
    Count(u32),
    /// A percentage, rounded down.
    Percent(u32),
}

impl Amount {
    /// Resolves the amount against a total of `replicas`.
    #[must_use]
    pub const fn of(self, replicas: u32) -> u32 {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (replicas as u64 * percent as u64 / 100) as u32,
        }
    }
}
