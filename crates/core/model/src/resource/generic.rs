//! Resources of kinds that the cluster only stores.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Bytes64, Text};

/// The field of a body in which the Kubernetes API stores what the leader needs of the object. No client reads or writes it.
pub const FIELD_SETTINGS: &str = "settings";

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
    /// The content, which the server does not interpret, apart from [`FIELD_SETTINGS`] of some built-in types.
    pub body: Bytes64,
}

impl GenericObject {
    /// Returns the value of [`FIELD_SETTINGS`], if the body has one of this type.
    #[must_use]
    pub fn settings<T: DeserializeOwned>(&self) -> Option<T> {
        #[derive(Deserialize)]
        struct Body<S> {
            settings: S,
        }
        let body = serde_json::from_slice::<Body<T>>(&self.body.0).ok()?;
        Some(body.settings)
    }
}
