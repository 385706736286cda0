//! Selects the nodes that run the HTTP ingress, and therefore receive its TLS keys.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{LABEL_INGRESS, Node};
use crate::{DurationMs, KeywordError};

/// How long a node is [draining](IngressRole::Draining): the largest `queue.timeout`, and a minute for its agent to learn of the exclusion.
pub const INGRESS_DRAIN_PERIOD: DurationMs = DurationMs::secs(660);

/// A node's part in the ingress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IngressRole {
    /// It accepts requests, and receives all rules and keys.
    Serving,
    /// It has just been excluded, and finishes the requests that it has accepted. Network policies still admit it, and it learns the ports
    /// of backends, but it receives no key or credential.
    Draining,
    /// It has no part in the ingress.
    Excluded,
}

/// Which nodes run the ingress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IngressNodes {
    /// Like `All`, but a node gets that label if it joins while a rule has TLS. A join token thus yields no existing key.
    #[default]
    Auto,
    /// Every node without the label `gantry.ingress=false`.
    All,
    /// Only nodes with the label `gantry.ingress=true`.
    Labeled,
}

impl IngressNodes {
    /// Returns whether `node` runs the ingress.
    #[must_use]
    pub fn includes(self, node: &Node) -> bool {
        let label = node.labels.get(LABEL_INGRESS);
        label.map_or(self != Self::Labeled, |value| value == "true")
    }

    /// Returns the part that `node` has in the ingress.
    #[must_use]
    pub fn role_of(self, node: &Node) -> IngressRole {
        if self.includes(node) {
            IngressRole::Serving
        } else if node.ingress_draining_since.is_some() {
            IngressRole::Draining
        } else {
            IngressRole::Excluded
        }
    }
}

impl fmt::Display for IngressNodes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Auto => "auto",
            Self::All => "all",
            Self::Labeled => "labeled",
        })
    }
}

impl FromStr for IngressNodes {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        match text {
            "auto" => Ok(Self::Auto),
            "all" => Ok(Self::All),
            "labeled" => Ok(Self::Labeled),
            _ => Err(KeywordError::new("ingress nodes", text, "auto, all or labeled")),
        }
    }
}
