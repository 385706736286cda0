//! Configs and secrets, one record per version of the content.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::resource::DataEntries;
use crate::spec::DataKind;
use crate::{DataId, Name, Timestamp};

/// One immutable version of a config or secret. The state adds a record whenever the resource gets new content, so the newest
/// record of a name is the current version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataRecord {
    /// Id of this version.
    pub id: DataId,
    /// Config or secret.
    pub kind: DataKind,
    /// Namespace.
    pub namespace: Name,
    /// Name.
    pub name: Name,
    /// Version number under this name, starting at 1.
    pub version: u32,
    /// The values by key.
    pub data: DataEntries,
    /// See [`crate::resource::DataObject::binary_keys`]. They are sorted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub binary_keys: Vec<String>,
    /// The labels that the resource had when it got this content.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Creation time.
    pub created_at: Timestamp,
}

impl DataRecord {
    /// Returns all values in order of key, separated by line feeds. For a TLS secret, that is the chain and the key in PEM.
    #[must_use]
    pub fn bundle(&self) -> Vec<u8> {
        let values: Vec<&[u8]> = self.data.values().map(|value| value.0.as_slice()).collect();
        values.join(&b'\n')
    }
}
