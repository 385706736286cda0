//! The files that a sign-in adds to a context, whose identity is then a certificate of the session.
//!
//! **Invariant:** other programs are given the paths of these files and never their content, so they follow the next sign-in.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::ApiError;
use gantry_model::sign_in::Session;
use gantry_pki::{AccessSecret, CaDigest, Identity};
use serde::{Deserialize, Serialize};

use super::{Config, Context};
use crate::error::file_error;

/// The session's bearer token.
pub const TOKEN_FILE: &str = "session-token";

/// The session's identity, in the layout of a registry's directory in `certs.d`.
pub const CERTS_DIR: &str = "certs";

/// The trusted roots.
pub const CA_FILE: &str = "certs/ca.crt";

const CERTIFICATE_FILE: &str = "certs/client.cert";
const KEY_FILE: &str = "certs/client.key";
const TARGET_FILE: &str = "sign-in.json";

/// Where a user signs in. The last one is the default for the next sign-in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The address of a server as the user has given it, which may be the only one that this machine can reach.
    pub server: String,
    /// The provider; empty for the cluster's only one.
    pub provider: String,
}

impl Target {
    /// Returns that of the context's last sign-in.
    pub fn read(config: &Config) -> Option<Self> {
        let dir = config.read_dir_path();
        let target = serde_json::from_slice(&fs::read(dir.join(TARGET_FILE)).ok()?).ok()?;
        is_session(&dir).then_some(target)
    }

    /// Checks that a sign-in at the cluster with this root replaces nothing but an earlier sign-in there.
    ///
    /// # Errors
    /// Returns `ErrorCode::Conflict` otherwise.
    pub fn check_overwrite(&self, config: &Config, root: Option<CaDigest>) -> Result<(), ApiError> {
        let dir = config.write_dir_path();
        if Identity::exists(&dir) && !is_session(&dir) {
            let error = ApiError::conflict(format!("context {}", dir.display()), "already contains an identity");
            return Err(error.hint("name a new context with --context NAME"));
        }
        // The same server has another root after a CA rotation.
        if Self::read(config).is_some_and(|last| last.server == self.server) {
            return Ok(());
        }
        config.check_overwrite(root)
    }
}

/// Saves a new session, and returns the absolute path of the context.
pub(crate) fn save(
    config: &Config,
    target: &Target,
    context: &Context,
    identity: &Identity,
    token: &AccessSecret,
) -> Result<PathBuf, ApiError> {
    let dir = context.save(config, identity)?;
    let certs = dir.join(CERTS_DIR);
    fs::create_dir_all(&certs).map_err(|error| file_error("be created", &certs, &error))?;
    let target = serde_json::to_string_pretty(target).expect("strings serialize to JSON");
    let token = token.to_string();
    for (name, text) in [
        (CA_FILE, &identity.ca_pem),
        (CERTIFICATE_FILE, &identity.cert_pem),
        (KEY_FILE, &identity.key_pem),
        (TARGET_FILE, &target),
        (TOKEN_FILE, &token),
    ] {
        let path = dir.join(name);
        let written = write_atomic(&path, text.as_bytes(), WriteOptions::PRIVATE.concurrent());
        written.map_err(|error| file_error("be written", &path, &error))?;
    }
    absolute_dir(config)
}

/// Returns the directory of the context as other programs need it.
pub(crate) fn absolute_dir(config: &Config) -> Result<PathBuf, ApiError> {
    let dir = config.read_dir_path();
    std::path::absolute(&dir).map_err(|error| file_error("be resolved", &dir, &error))
}

/// Returns the token of the context's session, which may have ended.
///
/// # Errors
/// Fails if the context is signed out.
pub(crate) fn token(config: &Config) -> Result<AccessSecret, ApiError> {
    let dir = config.read_dir_path();
    let text = fs::read_to_string(dir.join(TOKEN_FILE)).unwrap_or_default();
    AccessSecret::parse(&text).ok_or_else(|| {
        ApiError::denied(format!("context {}", dir.display()), "is not signed in").hint("run `gantry auth login`")
    })
}

/// Deletes the token of a session that has ended. The trusted roots stay for the next sign-in.
pub(crate) fn remove_token(config: &Config) -> Result<(), ApiError> {
    let path = config.read_dir_path().join(TOKEN_FILE);
    fs::remove_file(&path).map_err(|error| file_error("be removed", &path, &error))
}

fn is_session(dir: &Path) -> bool {
    Identity::load(dir).is_ok_and(|identity| Session::id_of_certificate(&identity.id).is_some())
}
