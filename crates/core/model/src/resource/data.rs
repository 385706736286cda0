//! Configs and secrets. Services mount immutable versions of them, which are [`DataRecord`](crate::object::DataRecord)s.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Resource, Spec};
use crate::spec::{HIDDEN, LABEL_CONFIDENTIAL};
use crate::{Bytes64, DataId};

/// The key of content that was given without one, as in a Compose file.
pub const DEFAULT_DATA_KEY: &str = "content";

/// Values by key. A config or secret shares them with its current version.
pub type DataEntries = Arc<BTreeMap<String, Bytes64>>;

/// A config or secret. Its `Debug` form shows no value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataObject {
    /// The format of a secret, such as `kubernetes.io/tls`; immutable. Empty for arbitrary data, and for a config.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data_type: String,
    /// The values.
    pub data: DataEntries,
    /// The keys of a config that are only files, and never variables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub binary_keys: Vec<String>,
    /// The version that has these values. Set by the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<DataId>,
}

impl Resource {
    /// Returns a confidential config with [`HIDDEN`] in place of its values; `None` for any other resource.
    #[must_use]
    pub fn concealed(&self) -> Option<Self> {
        if !matches!(self.spec, Spec::Config(_)) || !self.metadata.labels.contains_key(LABEL_CONFIDENTIAL) {
            return None;
        }
        let mut concealed = self.clone();
        let object = concealed.data_mut()?;
        let hide = |key: &String| (key.clone(), Bytes64(HIDDEN.into()));
        object.data = Arc::new(object.data.keys().map(hide).collect());
        Some(concealed)
    }
}

/// Returns entries that have only [`DEFAULT_DATA_KEY`].
#[must_use]
pub fn single_entry(content: Vec<u8>) -> DataEntries {
    Arc::new(BTreeMap::from([(DEFAULT_DATA_KEY.to_string(), Bytes64(content))]))
}

/// Returns the total size of the keys and values in bytes.
#[must_use]
pub fn entries_size(entries: &DataEntries) -> usize {
    entries.iter().map(|(key, value)| key.len() + value.0.len()).sum()
}
