//! The client context: a directory with an identity and the server addresses of a cluster.

pub mod docker;
pub mod named;
pub mod session;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::object::Role;
use gantry_model::{ApiError, Timestamp};
use gantry_pki::{AccessSecret, CaDigest, Identity, certificates_der};
use gantry_proto::api::ClusterStatusReply;
use serde::{Deserialize, Serialize};

use crate::error::file_error;

const SERVERS_FILE: &str = "context.json";
const SYSTEM_DIR: &str = "/etc/gantry";

/// The agent's default runtime directory, which holds its socket.
pub const AGENT_RUN_DIR: &str = "/run/gantry";

/// The directory in [`AGENT_RUN_DIR`] with the context of a running `gantry dev`. Its group may read it, but not write to it.
pub const SHARED_CONTEXT: &str = "context";

/// Exists while the default data directory holds a cluster of `gantry dev`, running or not.
const DEV_CONTEXT_DIR: &str = "/var/lib/gantry/dev-context";

/// A bearer token, which is used instead of the context's identity.
const TOKEN_VARIABLE: &str = "GANTRY_ACCESS_TOKEN";

/// The path of the CA certificate, for a bearer token without a context.
const CA_VARIABLE: &str = "GANTRY_CA";

/// Maximum age of the saved server list. Membership rarely changes, but a list that predates the second server is
/// useless once the first fails.
const SERVERS_MAX_AGE: Duration = Duration::from_secs(60);

/// Selects the context and the servers. The default is the current context with its saved servers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// The name or directory of the context.
    pub context: Option<PathBuf>,
    /// Addresses that override the saved servers, unless empty.
    pub servers: Vec<String>,
}

/// The saved settings of a context, apart from its identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// The human-readable cluster name.
    pub cluster: String,
    /// The server addresses.
    pub servers: Vec<String>,
}

impl Context {
    /// Creates a context from a cluster status.
    pub fn from_status(reply: &ClusterStatusReply) -> Self {
        Self {
            cluster: reply.name.clone(),
            servers: reply.servers.iter().map(|server| server.address.clone()).collect(),
        }
    }

    /// Loads the identity and the servers. [`Config::servers`] overrides the saved servers.
    ///
    /// # Errors
    /// Fails if the context is missing or corrupt.
    pub fn load(config: &Config) -> Result<(Identity, Vec<String>), ApiError> {
        let dir = config.read_dir_path();
        if !Identity::exists(&dir) {
            return Err(missing(&dir));
        }
        Ok((Identity::load(&dir)?, Self::servers(config)?))
    }

    /// Returns the configured servers, or else the saved ones, starting with that of the last sign-in.
    ///
    /// # Errors
    /// See [`Context::read`].
    pub fn servers(config: &Config) -> Result<Vec<String>, ApiError> {
        if !config.servers.is_empty() {
            return Ok(config.servers.clone());
        }
        let saved = Self::read(&config.read_dir_path()).map(|context| context.servers);
        let mut servers = saved.map_err(|error| error.hint("specify a server with --server HOST:PORT"))?;
        if let Some(target) = session::Target::read(config) {
            servers.retain(|server| *server != target.server);
            servers.insert(0, target.server);
        }
        Ok(servers)
    }

    /// Reads the settings in a context directory.
    ///
    /// # Errors
    /// Fails if they are missing or corrupt.
    pub fn read(dir: &Path) -> Result<Self, ApiError> {
        let path = dir.join(SERVERS_FILE);
        let text = fs::read(&path).map_err(|error| file_error("be read", &path, &error))?;
        serde_json::from_slice(&text)
            .map_err(|error| ApiError::internal(path.display().to_string(), format!("is corrupt: {error}")))
    }

    /// Saves the identity and the servers to the context directory, and returns its path.
    ///
    /// # Errors
    /// Fails on a filesystem error.
    pub fn save(&self, config: &Config, identity: &Identity) -> Result<PathBuf, ApiError> {
        let dir = config.write_dir_path();
        self.save_in(&dir, identity)?;
        Ok(dir)
    }

    /// Like [`Context::save`], but into the given directory.
    ///
    /// # Errors
    /// Fails on a filesystem error.
    pub(crate) fn save_in(&self, dir: &Path, identity: &Identity) -> Result<(), ApiError> {
        identity.save(dir)?;
        self.save_servers(dir)?;
        docker::refresh(dir, identity)
    }

    /// Saves the cluster's current servers, so that clients can fail over when the first is gone. Does nothing if
    /// [`Config::servers`] is set. Write errors are ignored, because the old list still works.
    pub fn update_servers(self, config: &Config) {
        if config.tracks_servers() && !self.servers.is_empty() {
            let _ = self.save_servers(&config.read_dir_path());
        }
    }

    /// Returns whether the saved server list should be refreshed.
    pub(crate) fn is_stale(config: &Config, now: Timestamp) -> bool {
        let path = config.read_dir_path().join(SERVERS_FILE);
        let written = fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
        let written = written.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let age = written.map(|time| u128::from(now.0).saturating_sub(time.as_millis()));
        config.tracks_servers() && age.is_some_and(|age| age >= SERVERS_MAX_AGE.as_millis())
    }

    fn save_servers(&self, dir: &Path) -> Result<(), ApiError> {
        let path = dir.join(SERVERS_FILE);
        let json = serde_json::to_vec_pretty(self).expect("context serializes to JSON");
        write_atomic(&path, &json, WriteOptions::PRIVATE.concurrent())
            .map_err(|error| file_error("be written", &path, &error))
    }
}

impl Config {
    /// Returns whether the saved servers follow the cluster's. Rewriting a shared context would make it private.
    fn tracks_servers(&self) -> bool {
        self.servers.is_empty() && self.read_dir_path() != shared_dir()
    }

    /// Checks that saving a context would not overwrite the identity of another cluster, which may be the user's only one.
    /// `ca` is the digest of the target cluster's CA, or `None` for a new cluster.
    ///
    /// # Errors
    /// Returns `ErrorCode::Conflict` if the directory holds another cluster's identity.
    pub fn check_overwrite(&self, ca: Option<CaDigest>) -> Result<(), ApiError> {
        let dir = self.write_dir_path();
        let existing = Identity::load(&dir).ok().and_then(|identity| identity.roots().ok());
        if existing.is_none_or(|roots| ca.is_some_and(|ca| roots.contains(&ca))) {
            return Ok(());
        }
        let object = format!("context {}", dir.display());
        Err(ApiError::conflict(object,
            "already contains an identity for another cluster",
        )
        .hint("use a different directory with --context, or remove this one if its cluster no longer exists or has another CA"))
    }

    /// Checks that joining as a user would not overwrite an admin identity, which may be the cluster's only one.
    ///
    /// # Errors
    /// Returns `ErrorCode::Conflict` if the directory holds an admin identity.
    pub fn check_not_admin(&self) -> Result<(), ApiError> {
        let dir = self.write_dir_path();
        if !Identity::load(&dir).is_ok_and(|identity| identity.role == Role::Admin) {
            return Ok(());
        }
        let object = format!("context {}", dir.display());
        Err(ApiError::conflict(object, "already contains an admin identity")
            .hint("name a new context with --context NAME"))
    }

    /// Returns the CA certificate that the environment names, or else that of the context.
    ///
    /// # Errors
    /// Fails if there is neither, or it cannot be read.
    pub fn ca_pem(&self) -> Result<String, ApiError> {
        if let Some(path) = std::env::var_os(CA_VARIABLE).filter(|path| !path.is_empty()) {
            return fs::read_to_string(&path).map_err(|error| file_error("be read", Path::new(&path), &error));
        }
        let dir = self.read_dir_path();
        if !Identity::exists(&dir) {
            return Err(missing(&dir)
                .hint("select a context with --context, or set GANTRY_CA to the path of the CA certificate"));
        }
        Ok(Identity::load(&dir)?.ca_pem)
    }

    /// Returns the digests of the certificates in [`Config::ca_pem`].
    ///
    /// # Errors
    /// Fails if there are none.
    pub fn roots(&self) -> Result<Vec<CaDigest>, ApiError> {
        let roots = certificates_der(&self.ca_pem()?)?;
        Ok(roots.iter().map(|root| CaDigest::of(root)).collect())
    }

    /// Returns whether a bearer token takes precedence over the context's identity.
    pub fn has_token(&self) -> bool {
        matches!(access_token(), Ok(Some(_)))
    }

    /// Returns whether there is a bearer token or an identity.
    pub fn has_credentials(&self) -> bool {
        self.has_token() || Identity::exists(&self.read_dir_path())
    }

    /// Returns whether the credentials are those of a user, whose roles limit what they allow.
    pub fn is_user(&self) -> bool {
        self.has_token() || Identity::load(&self.read_dir_path()).is_ok_and(|identity| identity.role == Role::User)
    }

    /// Returns the directory of the selected context, or else the first default directory that has an identity.
    pub fn read_dir_path(&self) -> PathBuf {
        named::resolve(self.context.as_deref()).unwrap_or_else(default_read_dir)
    }

    /// Returns the directory of the selected context, or else the user's default directory.
    fn write_dir_path(&self) -> PathBuf {
        let selected = named::resolve(self.context.as_deref());
        selected.or_else(user_dir).unwrap_or_else(|| PathBuf::from(SYSTEM_DIR))
    }
}

/// Returns the bearer token in the environment, if any.
///
/// # Errors
/// Fails if it is malformed or empty. A missing CI secret must not select the context's identity, which may be an admin.
pub(crate) fn access_token() -> Result<Option<AccessSecret>, ApiError> {
    let Some(text) = std::env::var_os(TOKEN_VARIABLE) else {
        return Ok(None);
    };
    text.to_str().and_then(AccessSecret::parse).map(Some).ok_or_else(|| {
        ApiError::invalid(TOKEN_VARIABLE, "invalid bearer token")
            .hint("create one with `gantry user token USER`, or unset the variable to use the context")
    })
}

fn missing(dir: &Path) -> ApiError {
    // Only `gantry dev` lets a group into the run directory.
    let has_group = fs::metadata(AGENT_RUN_DIR).is_ok_and(|metadata| metadata.mode() & 0o777 == 0o710);
    let shared = fs::File::open(shared_dir().join(gantry_pki::IDENTITY_FILE));
    if has_group && shared.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) {
        return ApiError::denied("gantry dev", "is running, but only root and the members of its group may use it").hint(
            "use sudo, or join the group that it has printed, by default with `sudo usermod -aG gantry $USER`, and log in again",
        );
    }
    let error = ApiError::not_found(format!("context {}", dir.display()), "no cluster identity found");
    if dir == default_read_dir() && Path::new(DEV_CONTEXT_DIR).exists() {
        return error.hint("the cluster of `gantry dev` is stopped; start it again with `sudo gantry dev`");
    }
    let contexts = named::all().into_iter().filter(|(_, dir)| Identity::exists(dir));
    let names: Vec<String> = contexts.map(|(name, _)| name).collect();
    error.hint(missing_hint(&names))
}

/// Returns the remedy for a context without an identity, given the names of the contexts that have one.
fn missing_hint(contexts: &[String]) -> String {
    let others = match contexts {
        [] => String::new(),
        [name] => format!("your only context is {name}: select it with `gantry context use {name}`; otherwise "),
        names => format!(
            "your contexts are {}: select one with `gantry context use NAME`; otherwise ",
            names.join(", ")
        ),
    };
    format!(
        "{others}run a cluster on this machine with `sudo gantry dev`, create one with `gantry cluster init --ssh USER@HOST`, \
         join one with `gantry cluster join --token-file FILE HOST:PORT`, or select another context with --context",
    )
}

fn default_read_dir() -> PathBuf {
    let own = user_dir().unwrap_or_else(|| PathBuf::from(SYSTEM_DIR));
    let candidates = [own.clone(), PathBuf::from(SYSTEM_DIR), shared_dir()];
    candidates.into_iter().find(|dir| Identity::exists(dir)).unwrap_or(own)
}

fn shared_dir() -> PathBuf {
    Path::new(AGENT_RUN_DIR).join(SHARED_CONTEXT)
}

fn user_dir() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
    Some(Path::new(&home).join(".config/gantry"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_env::{Env, System};
    use gantry_model::DurationMs;
    use gantry_pki::{CertificateAuthority, Subject, Validity};

    #[test]
    fn context_round_trips_and_explicit_servers_override_it() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut config = Config {
            context: Some(dir.path().join("context")),
            ..Config::default()
        };
        let error = Context::load(&config).expect_err("no context exists");
        assert!(
            error.hint.contains("cluster init") && error.hint.contains("gantry dev"),
            "{error}"
        );
        let ca = CertificateAuthority::generate("test", &System).expect("CA is generated");
        let subject = Subject {
            role: Role::Admin,
            id: "0123456789abc".to_string(),
        };
        let validity = Validity::starting(System.now(), DurationMs::secs(60));
        let identity = ca.issue(&subject, validity, &System).expect("an identity");
        let context = Context {
            cluster: "test".to_string(),
            servers: vec!["10.0.0.1:7600".to_string()],
        };
        assert_eq!(config.check_overwrite(None), Ok(()));
        context.save(&config, &identity).expect("saved");
        assert_eq!(
            config.check_overwrite(Some(ca.digest())),
            Ok(()),
            "the same cluster again"
        );
        assert!(config.check_not_admin().is_err());
        let error = config.check_overwrite(None).expect_err("another cluster");
        assert!(error.hint.contains("--context"), "{error}");
        let (loaded, servers) = Context::load(&config).expect("loaded");
        assert_eq!((loaded.id, servers), (identity.id, context.servers));
        let updated = Context {
            servers: vec!["10.0.0.1:7600".to_string(), "10.0.0.3:7600".to_string()],
            ..context
        };
        updated.clone().update_servers(&config);
        assert_eq!(Context::load(&config).expect("loaded").1, updated.servers);
        let later = Timestamp(System.now().0 + 61_000);
        assert!(!Context::is_stale(&config, System.now()) && Context::is_stale(&config, later));
        config.servers = vec!["10.0.0.2:7600".to_string()];
        updated.update_servers(&config);
        assert_eq!(Context::load(&config).expect("loaded").1, ["10.0.0.2:7600"]);
        assert!(
            !Context::is_stale(&config, later),
            "explicit servers disable the refresh"
        );
    }

    #[test]
    fn missing_identity_names_the_existing_contexts() {
        let names = ["alice", "prod"].map(String::from);
        assert!(missing_hint(&[]).starts_with("run a cluster"));
        assert!(missing_hint(&names[..1]).contains("`gantry context use alice`"));
        assert!(missing_hint(&names).contains("alice, prod"));
    }
}
