//! Events about a node's standalone containers, images, volumes and networks, using Docker's terms.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// A Docker-style event on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineEvent {
    /// Event time, by the node's clock.
    pub at: Timestamp,
    /// Name of the node.
    pub node: String,
    /// The type of the affected object.
    pub subject: Subject,
    /// The action: `start`, `die`, `health_status: healthy`, `pull`.
    pub action: String,
    /// Id of the container; reference of the image; name of the volume or network.
    pub id: String,
    /// Attributes such as `name`, `image`, `exitCode` and a container's labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
}

/// The type of object that an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// A standalone container.
    Container,
    /// An image of the node.
    Image,
    /// A named volume of the node.
    Volume,
    /// The network of a container.
    Network,
}

impl Subject {
    /// Returns the name used in filters.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Network => "network",
        }
    }
}
