//! Client options: mirrors, CAs, TLS exceptions, credentials and timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use gantry_model::build::RegistryAuth;

use crate::limits;

/// Docker's name for its registry in `config.json`.
const DOCKER_INDEX: &str = "https://index.docker.io/v1/";
/// The default registry of references that name none.
const DOCKER_REGISTRY: &str = "docker.io";

/// Options of the registry client.
#[derive(Debug, Clone)]
pub struct Options {
    /// Mirror addresses (`https://mirror.example:5000`, or a bare host) by registry name as used in references. Pulls
    /// try the mirrors in order, and the registry itself last.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// Registries (`host` or `host:port`) that may present any certificate or use plain HTTP: Docker's
    /// `insecure-registries`. As in Docker, this implicitly includes 127.0.0.0/8, ::1 and localhost, unless a CA is
    /// configured for them.
    pub insecure: BTreeSet<String>,
    /// Registries that are accessed only over plain HTTP.
    pub plain_http: BTreeSet<String>,
    /// The registries and mirrors (`host` or `host:port`) in the operator's configuration file. They may be at any address.
    pub configured: BTreeSet<String>,
    /// PEM files with CA certificates that are trusted in addition to the system's.
    pub ca_files: Vec<PathBuf>,
    /// Directories with one subdirectory per registry, containing `ca.crt` (any `*.crt`), `client.cert` and
    /// `client.key`.
    pub certs_dirs: Vec<PathBuf>,
    /// Concurrent downloads per registry.
    pub downloads_max: usize,
    /// Concurrent uploads per registry.
    pub uploads_max: usize,
    /// Size of one request of a resumable upload.
    pub chunk_bytes: u64,
    /// Sent as `User-Agent`.
    pub user_agent: String,
    /// Timeouts and retries.
    pub timing: Timing,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            mirrors: BTreeMap::new(),
            insecure: BTreeSet::new(),
            plain_http: BTreeSet::new(),
            configured: BTreeSet::new(),
            ca_files: Vec::new(),
            certs_dirs: vec!["/etc/docker/certs.d".into(), "/etc/gantry/certs.d".into()],
            downloads_max: limits::DOWNLOADS_MAX,
            uploads_max: limits::UPLOADS_MAX,
            chunk_bytes: limits::CHUNK_BYTES,
            user_agent: concat!("gantry/", env!("CARGO_PKG_VERSION")).to_string(),
            timing: Timing::default(),
        }
    }
}

/// Timeouts and retries. See [`limits`] for the rationale of the defaults.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Timeout for name resolution, TCP and TLS.
    pub connect: Duration,
    /// A transfer is stalled if no data moves for this long.
    pub stall: Duration,
    /// Timeout for the response that completes an upload.
    pub commit: Duration,
    /// Delay before the second attempt.
    pub backoff_min: Duration,
    /// Maximum delay between attempts.
    pub backoff_max: Duration,
    /// The longest `Retry-After` that is honored.
    pub retry_after_max: Duration,
    /// Maximum attempts without progress.
    pub attempts_max: u32,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            connect: limits::CONNECT_TIMEOUT,
            stall: limits::STALL_TIMEOUT,
            commit: limits::COMMIT_TIMEOUT,
            backoff_min: limits::BACKOFF_MIN,
            backoff_max: limits::BACKOFF_MAX,
            retry_after_max: limits::RETRY_AFTER_MAX,
            attempts_max: limits::ATTEMPTS_MAX,
        }
    }
}

/// Credentials by registry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keychain(BTreeMap<String, RegistryAuth>);

impl Keychain {
    /// Creates a keychain from credentials by host, as sent by a client.
    #[must_use]
    pub fn new(by_host: BTreeMap<String, RegistryAuth>) -> Self {
        let normalized = by_host.into_iter().map(|(host, auth)| (registry_key(&host), auth));
        Self(normalized.collect())
    }

    /// Creates a keychain for a single registry.
    #[must_use]
    pub fn of(registry: &str, auth: RegistryAuth) -> Self {
        Self::new(BTreeMap::from([(registry.to_string(), auth)]))
    }

    /// Returns the credentials for a host.
    #[must_use]
    pub fn get(&self, host: &str) -> Option<&RegistryAuth> {
        self.0.get(&registry_key(host))
    }
}

/// Normalizes a registry name from `config.json`: `docker.io` for all of Docker Hub's aliases, otherwise `host[:port]`
/// without scheme and path.
#[must_use]
pub(crate) fn registry_key(name: &str) -> String {
    let bare = name.split_once("://").map_or(name, |(_, rest)| rest);
    let host = bare.split('/').next().unwrap_or(bare);
    match host {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => DOCKER_REGISTRY.to_string(),
        host => host.to_string(),
    }
}

/// Returns the key under which `config.json` and credential helpers store a registry.
#[must_use]
pub(crate) fn config_key(registry: &str) -> String {
    match registry_key(registry) {
        host if host == DOCKER_REGISTRY => DOCKER_INDEX.to_string(),
        host => host,
    }
}
