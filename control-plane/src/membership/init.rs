//! `gantry cluster init`: creates everything that a new cluster needs before its first server starts.
//!
//! The CA, the first server's identity and the initial tokens are written to the server's data directory. On its first
//! start, the server stores them in the replicated state and deletes the bootstrap file.

use std::borrow::Cow;
use std::fs;
use std::path::{Path, PathBuf};

use gantry_env::{Env, FreshIds, WriteOptions, sync_dir, write_atomic};
use gantry_model::object::{ClusterRecord, IdentityRecord, Role, TokenRecord};
use gantry_model::{ApiError, DurationMs, ServerId};
use gantry_pki::{CertificateAuthority, Identity, Subject, Token, Validity};
use gantry_raft::{Keyring, Options};
use serde::{Deserialize, Serialize};

use crate::membership::config::{InitConfig, TOKEN_TTL_DEFAULT, host_of};

/// Lifetime of the initial admin certificate: one year, because it is renewed only when used.
pub const ADMIN_LIFETIME: DurationMs = DurationMs::secs(365 * 24 * 3600);

/// The file of the initial state. It is encrypted if the server has a data key.
const BOOTSTRAP_FILE: &str = "bootstrap.json";

/// The initial state that the first server stores on its first start.
#[derive(Debug, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The cluster's record.
    pub cluster: ClusterRecord,
    /// The initial join tokens.
    pub tokens: Vec<TokenRecord>,
    /// The first server and the first admin.
    #[serde(default)]
    pub identities: Vec<IdentityRecord>,
}

/// The result of `cluster init`.
#[derive(Debug)]
pub struct InitReport {
    /// The admin identity for API access.
    pub admin: Identity,
    /// Join token for servers.
    pub server_token: String,
    /// Join token for agents.
    pub agent_token: String,
    /// Lifetime of the join tokens.
    pub tokens_expire_after: DurationMs,
}

/// Creates a new cluster in the data directory of its first server.
///
/// # Errors
/// Fails if the directory already contains a server or cannot be written.
pub fn init(config: &InitConfig, env: &dyn Env) -> Result<InitReport, ApiError> {
    let dir = identity_dir(&config.data_dir);
    if Identity::exists(&dir) {
        let reason = "already contains a server";
        return Err(ApiError::conflict(config.data_dir.display().to_string(), reason)
            .hint("start it with `gantry server`, or specify another --data-dir"));
    }
    gantry_pki::ensure_private_dir(&config.data_dir)?;
    let ca = CertificateAuthority::generate(&config.name, env)?;
    let now = env.now();
    let lifetime = config.config.certificate_lifetime;
    let issue = |role, id: String, hosts: &[String], lifetime| {
        ca.issue_for_hosts(&Subject { role, id }, hosts, Validity::starting(now, lifetime), env)
    };
    let hosts = [host_of(&config.advertise)];
    let server = issue(Role::Server, env.server_id().to_string(), &hosts, lifetime)?;
    let admin = issue(Role::Admin, env.node_id().to_string(), &[], ADMIN_LIFETIME)?;
    let digest = server.ca_digest()?;
    let (server_token, server_record) = Token::create(Role::Server, digest, TOKEN_TTL_DEFAULT, env);
    let (agent_token, agent_record) = Token::create(Role::Agent, digest, TOKEN_TTL_DEFAULT, env);
    let bootstrap = Bootstrap {
        cluster: ClusterRecord {
            name: config.name.clone(),
            created_at: now,
            keys: Default::default(),
            root: ca.to_root(),
            config: config.config.clone(),
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        },
        tokens: vec![server_record, agent_record],
        identities: vec![
            IdentityRecord::new(
                Role::Server,
                &server.id,
                &config.advertise,
                now,
                server.peer()?.not_after,
            ),
            IdentityRecord::new(Role::Admin, &admin.id, "initial-admin", now, admin.peer()?.not_after),
        ],
    };
    let valid = bootstrap.cluster.validate();
    valid.map_err(|violations| violations.into_error("cluster settings"))?;
    let keys = Keyring::open(&config.data_dir, &[])?;
    keys.initialize(&bootstrap.cluster.key_policy())?;
    write_bootstrap(&keys, &config.data_dir, &bootstrap)?;
    server.save(&dir)?;
    Ok(InitReport {
        admin,
        server_token: server_token.to_string(),
        agent_token: agent_token.to_string(),
        tokens_expire_after: TOKEN_TTL_DEFAULT,
    })
}

/// Returns the directory of a server's identity.
#[must_use]
pub fn identity_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("identity")
}

/// Returns the Raft directory of a server.
pub fn raft_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft")
}

/// Returns the default Raft options for the server in a data directory.
pub fn raft_options(data_dir: &Path, server: ServerId, advertise: &str) -> Options {
    Options {
        watermark: data_dir.join("watermark"),
        boot: gantry_sys::boot_id().unwrap_or_default(),
        ..Options::new(server, advertise, raft_dir(data_dir))
    }
}

fn bootstrap_file(data_dir: &Path) -> PathBuf {
    data_dir.join(BOOTSTRAP_FILE)
}

/// Reads the bootstrap file, which exists only until the first server's first start.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read_bootstrap(keys: &Keyring, data_dir: &Path) -> Result<Option<Bootstrap>, ApiError> {
    let path = bootstrap_file(data_dir);
    let internal = |reason: String| ApiError::internal(path.display().to_string(), reason);
    let decrypt = |stored: Vec<u8>| keys.decrypt(BOOTSTRAP_FILE.as_bytes(), &stored).map(Cow::into_owned);
    match fs::read(&path).and_then(decrypt) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| internal(error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(internal(format!("failed to read: {error}"))),
    }
}

/// Deletes the bootstrap file once it is stored, because it contains the CA key.
///
/// # Errors
/// Fails if the file cannot be deleted.
pub fn delete_bootstrap(data_dir: &Path) -> Result<(), ApiError> {
    let path = bootstrap_file(data_dir);
    fs::remove_file(&path)
        .and_then(|()| sync_dir(data_dir))
        .map_err(|error| ApiError::internal(path.display().to_string(), format!("failed to delete: {error}")))
}

fn write_bootstrap(keys: &Keyring, data_dir: &Path, bootstrap: &Bootstrap) -> Result<(), ApiError> {
    let path = bootstrap_file(data_dir);
    let internal = |reason: String| {
        ApiError::internal(path.display().to_string(), reason).hint("check the directory's owner and free space")
    };
    let bytes = serde_json::to_vec(bootstrap).map_err(|error| internal(error.to_string()))?;
    let bytes = keys
        .encrypt(BOOTSTRAP_FILE.as_bytes(), bytes)
        .map_err(|error| internal(error.to_string()))?;
    write_atomic(&path, &bytes, WriteOptions::PRIVATE).map_err(|error| internal(format!("failed to write: {error}")))
}
