//! The build protocol between a client and a builder: the request, progress events and the result.

mod pull_secret;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::resource::{Isolation, image_namespace};
use crate::spec::{BuildSpec, PolicyRule};
use crate::{ByteSize, Bytes64, ImageReference, MilliCpu, Name, Timestamp};

/// The name of the default context of `COPY`.
pub const MAIN_CONTEXT: &str = "";

/// Annotation on images and indexes that hold build cache. On an image manifest, it lists the steps that produced the
/// image.
pub const CACHE_ANNOTATION: &str = "io.gantry.build.cache";

/// Returns the context name under which a local cache directory (`--cache-from type=local`) is sent. No Dockerfile can
/// refer to it.
#[must_use]
pub fn cache_context(dir: &str) -> String {
    format!("cache in {dir}")
}

/// A build as the builder receives it. Input from the client's machine is inlined or requested on demand.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildRequest {
    /// The build spec. Its paths have no meaning on the builder, and all `args` have values.
    pub spec: BuildSpec,
    /// The Dockerfile.
    pub dockerfile: String,
    /// The Dockerfile's name in messages.
    pub dockerfile_name: String,
    /// Tags for the result.
    pub tags: Vec<String>,
    /// Annotations for each image manifest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Timestamp of all new files and of the image, in seconds since the epoch; set for reproducible builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_date_epoch: Option<u64>,
    /// Additional contexts whose entries follow, besides [`MAIN_CONTEXT`].
    #[serde(default)]
    pub contexts: Vec<String>,
    /// Whether to push the result to its registry.
    #[serde(default)]
    pub push: bool,
    /// The output type.
    #[serde(default)]
    pub output: BuildOutputKind,
    /// Credentials by registry host, as base64 of `user:password`, or an identity token.
    #[serde(default)]
    pub registry_auth: BTreeMap<String, RegistryAuth>,
    /// Whether root on the node requested the build, which may then pull from any address. Only the agent sets it.
    #[serde(skip)]
    pub is_local: bool,
    /// What the build's namespace permits. Only the agent sets it, from a server's reply.
    #[serde(skip)]
    pub limits: BuildLimits,
}

impl BuildRequest {
    /// Returns the namespace that the build's tags belong to, if any.
    #[must_use]
    pub fn namespace(&self) -> Option<Name> {
        let tags = self.tags.iter().chain(&self.spec.tags);
        let mut references = tags.filter_map(|tag| tag.parse::<ImageReference>().ok());
        references.find_map(|reference| Name::new(image_namespace(&reference.to_string())?).ok())
    }
}

/// What a namespace permits its builds. The default restricts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildLimits {
    /// Set if the namespace is isolated.
    pub isolation: Option<Isolation>,
    /// The connections that its network policies allow a pod without labels; `None` for all.
    pub egress: Option<Vec<PolicyRule>>,
    /// The CPU that its builds share; `None` is unlimited.
    pub cpu: Option<MilliCpu>,
    /// The memory that its builds share; `None` is unlimited.
    pub memory: Option<ByteSize>,
}

impl BuildLimits {
    /// Returns whether they forbid any connection.
    #[must_use]
    pub const fn restricts_network(&self) -> bool {
        self.isolation.is_some() || self.egress.is_some()
    }
}

/// The output type of a build.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildOutputKind {
    /// An image on the node, registered with the cluster.
    #[default]
    Image,
    /// The files of the last stage, returned as a tar archive.
    Tar,
    /// An OCI layout, returned as a tar archive.
    Oci,
    /// A docker-archive, returned to the client.
    Docker,
    /// No output; only the cache is kept.
    Discard,
}

/// Registry credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RegistryAuth {
    /// User name and password.
    Basic {
        /// User name.
        user: String,
        /// Password.
        password: String,
    },
    /// An identity token.
    Identity(String),
    /// A bearer token, used verbatim.
    Bearer(String),
}

impl std::fmt::Debug for RegistryAuth {
    /// Omits the secrets.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Basic { .. } => "Basic(…)",
            Self::Identity(_) => "Identity(…)",
            Self::Bearer(_) => "Bearer(…)",
        })
    }
}

/// An entry of a build context. Paths are relative, separated by `/`, and free of `.` and `..`; parents precede their
/// children.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContextEntry {
    /// Path within the context.
    pub path: String,
    /// Mode bits, without the file type.
    pub mode: u32,
    /// Owner; contexts are read as owned by root, as in Docker.
    #[serde(default)]
    pub uid: u32,
    /// Group.
    #[serde(default)]
    pub gid: u32,
    /// Modification time in nanoseconds since the epoch.
    pub mtime_ns: i64,
    /// Identifies the file within its context, if it has several hard links.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inode: Option<u64>,
    /// File type.
    pub kind: ContextEntryKind,
}

/// The file type of a context entry. The client skips sockets and rejects devices and pipes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ContextEntryKind {
    /// A directory.
    Dir,
    /// A regular file.
    File {
        /// Content digest (`sha256:…`).
        digest: String,
        /// Size in bytes.
        size: u64,
    },
    /// A symbolic link.
    Link {
        /// Link target.
        target: String,
    },
}

/// A build progress event. Events are sent in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case", deny_unknown_fields)]
pub enum BuildEvent {
    /// Announces a step. All steps are announced before the first one starts, except for steps discovered during the
    /// build.
    Step {
        /// Zero-based step id.
        id: u32,
        /// `[build 2/5] RUN make`, or `load build context`.
        title: String,
        /// One-based line in the Dockerfile.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        line: Option<u32>,
    },
    /// A step started.
    Started {
        /// The step.
        id: u32,
        /// Start time.
        at: Timestamp,
    },
    /// Progress of a step, such as a layer being pulled or packed.
    Progress {
        /// The step.
        id: u32,
        /// The subject, such as a layer digest.
        what: String,
        /// Amount completed.
        current: u64,
        /// Total amount; 0 if unknown.
        total: u64,
    },
    /// Output of the step's command.
    Log {
        /// The step.
        id: u32,
        /// 1 standard output, 2 standard error.
        stream: u8,
        /// The raw output.
        data: Bytes64,
    },
    /// A step completed.
    Done {
        /// The step.
        id: u32,
        /// Completion time.
        at: Timestamp,
        /// Whether the step was a cache hit.
        cached: bool,
    },
    /// A step failed, which fails the build.
    Failed {
        /// The step.
        id: u32,
        /// Failure time.
        at: Timestamp,
        /// Error message.
        reason: String,
        /// Exit code of the command, if that caused the failure.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit_code: Option<i32>,
    },
    /// A lint warning.
    Warning {
        /// Name of the rule, such as `WorkdirRelativePath`.
        rule: String,
        /// Description of the problem.
        message: String,
        /// One-based line in the Dockerfile; 0 for the whole file.
        line: u32,
    },
}

/// The result of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildResult {
    /// Digest of the manifest, or of the index if there are several platforms or attestations.
    pub digest: String,
    /// Digest in the registry, if the image was pushed. It differs because compressed layers have different digests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushed_digest: Option<String>,
    /// Manifest digests per platform; empty if the build produced no image.
    #[serde(default)]
    pub images: Vec<String>,
    /// Digest of the configuration (Docker's image id).
    pub config_digest: String,
    /// The image's normalised references.
    pub references: Vec<String>,
    /// Total stored size of the layers.
    pub size_bytes: u64,
    /// Names of the cache images to push to their registries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<String>,
}
