//! References to configs, secrets and fields of the replica, and the files that a node writes from them.
//!
//! The node resolves a reference by name: in a variable at each start of a container, and in a file whenever the content changes.
//! The config or secret need not exist, and a change of it creates no revision. A [`DataMount`](super::DataMount) pins a version instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::DataKind;
use crate::DurationMs;

/// A config or secret of the replica's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataReference {
    /// Config or secret.
    pub kind: DataKind,
    /// Its name.
    pub name: String,
    /// Whether a container starts without it, or without a key that it selects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// A value of the downward API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PodField {
    /// A value that is the same for all pods of the template.
    Constant(String),
    /// The pod's name.
    Name,
    /// See [`pod_uid`](super::pod_uid).
    Uid,
    /// The ordinal or completion index.
    Index,
    /// The label with this key.
    Label(String),
    /// All labels, one per line.
    Labels,
    /// An annotation.
    Annotation {
        /// The key.
        key: String,
        /// The value in the template; empty if it has none.
        initial: String,
    },
    /// All annotations, one per line.
    Annotations {
        /// Those of the template.
        initial: BTreeMap<String, String>,
    },
    /// The node's name.
    NodeName,
    /// The node's address.
    HostIp,
    /// The pod's address.
    PodIp,
    /// The node's allocatable CPU, in multiples of this many millicores.
    NodeCpu(u64),
    /// The node's allocatable memory, in multiples of this many bytes.
    NodeMemory(u64),
    /// The node's disk space, in multiples of this many bytes.
    NodeDisk(u64),
}

/// The files of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Projection {
    /// For the same path, a later entry takes precedence.
    pub files: Vec<ProjectedFile>,
}

/// A file of a volume, or one for each key of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectedFile {
    /// The relative path; empty for [`FileSource::AllKeys`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The permission bits.
    pub mode: u32,
    /// The content.
    pub source: FileSource,
}

/// The content of a projected file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FileSource {
    /// Every key of a config or secret, as a file of that name.
    AllKeys(DataReference),
    /// A key of a config or secret.
    Key {
        /// The config or secret.
        source: DataReference,
        /// The key.
        key: String,
    },
    /// A field of the pod.
    Field(PodField),
    /// A token of the service account.
    Token(TokenProjection),
    /// The certificates that the API's clients trust.
    CaCertificate,
}

/// A token of a pod's service account, which its node requests and renews.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenProjection {
    /// Whom the token is meant for; empty for the cluster's own API.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub audience: String,
    /// The requested lifetime.
    pub lifetime: DurationMs,
}

impl Projection {
    /// Returns the files that clients of the Kubernetes API read: the default token, the CA's certificates and the namespace.
    #[must_use]
    pub fn of_credentials(namespace: &str) -> Self {
        let sources = [
            ("token", FileSource::Token(TokenProjection::AUTOMOUNTED)),
            ("ca.crt", FileSource::CaCertificate),
            (
                "namespace",
                FileSource::Field(PodField::Constant(namespace.to_string())),
            ),
        ];
        let files = sources.map(|(path, source)| ProjectedFile {
            path: path.to_string(),
            mode: 0o644,
            source,
        });
        Self { files: files.into() }
    }
}

impl TokenProjection {
    /// The token that a pod gets by default. Kubernetes recognizes it by the same lifetime.
    pub const AUTOMOUNTED: Self = Self {
        audience: String::new(),
        lifetime: DurationMs::secs(3607),
    };
}

impl FileSource {
    /// Returns the config or secret that has the content.
    #[must_use]
    pub const fn reference(&self) -> Option<&DataReference> {
        match self {
            Self::AllKeys(source) | Self::Key { source, .. } => Some(source),
            Self::Field(_) | Self::Token(_) | Self::CaCertificate => None,
        }
    }

    /// Returns the token that is the content.
    #[must_use]
    pub const fn token(&self) -> Option<&TokenProjection> {
        match self {
            Self::Token(token) => Some(token),
            Self::AllKeys(_) | Self::Key { .. } | Self::Field(_) | Self::CaCertificate => None,
        }
    }
}
