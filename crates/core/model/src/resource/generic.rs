//! Resources of kinds that the cluster only stores.

use serde::{Deserialize, Serialize};

use crate::{Bytes64, Text};

/// The type of a generic resource. Rules refer to it by its group and kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenericType {
    /// The API group, such as `coordination.k8s.io`. Empty is the Kubernetes core group.
    pub group: Text,
    /// The kind in the form that rules and URLs use: the lower-case plural, such as `leases`.
    pub kind: Text,
}

/// A generic resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenericObject {
    /// The type, which is part of the key.
    pub generic_type: GenericType,
    /// The content, which the server does not interpret.
    pub body: Bytes64,
}
