//! Taints of nodes, and their tolerations.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::DurationMs;

/// The effect of a taint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaintEffect {
    /// Avoid placing new replicas if another node is available.
    PreferNoSchedule,
    /// Do not place new replicas.
    NoSchedule,
    /// Do not place new replicas, and evict running ones.
    NoExecute,
}

/// A node taint, which repels replicas that do not tolerate it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Taint {
    /// The key, such as `dedicated`.
    pub key: String,
    /// The value; may be empty.
    pub value: String,
    /// The effect.
    pub effect: TaintEffect,
}

impl fmt::Display for Taint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value.as_str() {
            "" => formatter.write_str(&self.key),
            value => write!(formatter, "{}={value}", self.key),
        }
    }
}

/// A service's toleration of matching taints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Toleration {
    /// The taint's key; matches all taints when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The taint's value; any when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The taint's effect; any when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,
    /// How long a replica stays on a node with a `NoExecute` taint; indefinitely when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration: Option<DurationMs>,
}

impl Toleration {
    /// Returns whether this toleration matches the taint.
    #[must_use]
    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.key.as_ref().is_none_or(|key| *key == taint.key)
            && self.value.as_ref().is_none_or(|value| *value == taint.value)
            && self.effect.is_none_or(|effect| effect == taint.effect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toleration_matches_on_its_set_fields() {
        let taint = Taint {
            key: "dedicated".to_string(),
            value: "gpu".to_string(),
            effect: TaintEffect::NoSchedule,
        };
        let toleration = |key: Option<&str>, value: Option<&str>, effect| Toleration {
            key: key.map(str::to_string),
            value: value.map(str::to_string),
            effect,
            duration: None,
        };
        for (toleration, tolerates) in [
            (toleration(None, None, None), true),
            (toleration(Some("dedicated"), None, None), true),
            (
                toleration(Some("dedicated"), Some("gpu"), Some(TaintEffect::NoSchedule)),
                true,
            ),
            (toleration(Some("other"), None, None), false),
            (toleration(Some("dedicated"), Some("db"), None), false),
            (toleration(None, None, Some(TaintEffect::NoExecute)), false),
        ] {
            assert_eq!(toleration.tolerates(&taint), tolerates, "{toleration:?}");
        }
    }
}
