//! Build specs, from `gantry build` and Compose's `build`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Provenance, Ulimit};
use crate::ByteSize;

/// A build spec. Paths refer to the client's machine; the builder only receives content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildSpec {
    /// The context directory (or URL) for `COPY` and `ADD`.
    pub context: String,
    /// Path of the Dockerfile, relative to the context; `Dockerfile` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile: Option<String>,
    /// The Dockerfile's content, instead of a path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile_inline: Option<String>,
    /// Stage to build; the last one when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Values for `ARG`; `None` takes the value from the client's environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub args: BTreeMap<String, Option<String>>,
    /// Labels of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Tags for the result, besides the service's `image`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Platforms such as `linux/amd64`; the node's own when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<String>,
    /// Network of `RUN`: `default`, `host` or `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Always resolve base images again.
    #[serde(default)]
    pub pull: bool,
    /// Do not use the cache.
    #[serde(default)]
    pub no_cache: bool,
    /// Stages that do not use the cache.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_cache_filter: Vec<String>,
    /// Images or directories to import cache from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_from: Vec<String>,
    /// Cache export destinations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cache_to: Vec<String>,
    /// Additional contexts by name: a directory, `docker-image://REFERENCE`, or `service:NAME`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub additional_contexts: BTreeMap<String, String>,
    /// Secrets available to `RUN --mount=type=secret`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<BuildSecret>,
    /// SSH agents or keys available to `RUN --mount=type=ssh`: `default` or `ID=PATH`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh: Vec<String>,
    /// Lines for `/etc/hosts` during `RUN`: name and address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<(String, String)>,
    /// Size of `/dev/shm` during `RUN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<ByteSize>,
    /// Resource limits during `RUN`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// `RUN --security=insecure` is allowed.
    #[serde(default)]
    pub privileged: bool,
    /// The entitlement `network.host` is granted; see [`BuildSpec::allows_host_network`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_network: bool,
    /// The provenance attestation mode.
    #[serde(default, skip_serializing_if = "Provenance::is_none")]
    pub provenance: Provenance,
}

impl BuildSpec {
    /// Whether `RUN` may use the node's network, and `ADD` any address. As in Buildx, building with
    /// `--network host` implies the entitlement.
    #[must_use]
    pub fn allows_host_network(&self) -> bool {
        self.host_network || self.network.as_deref() == Some("host")
    }
}

/// A build secret and its source on the client's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildSecret {
    /// The id used in `RUN --mount=type=secret,id=`.
    pub id: String,
    /// Source file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Source environment variable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<String>,
}
