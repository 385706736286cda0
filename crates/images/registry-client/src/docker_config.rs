//! `~/.docker/config.json`: Docker's credential file, which `login` and `logout` also write.
//!
//! **Invariant:** all other content of the file is preserved. The file is replaced by an atomic rename, with mode 0600.

mod helper;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_env::{WriteOptions, write_atomic};
use gantry_model::build::RegistryAuth;
use gantry_model::{ApiError, ErrorCode};
use serde_json::{Map, Value, json};

use crate::options::{Keychain, config_key, registry_key};

/// The file's proxy keys and the corresponding environment variables.
const PROXIES: [(&str, &str); 5] = [
    ("httpProxy", "HTTP_PROXY"),
    ("httpsProxy", "HTTPS_PROXY"),
    ("ftpProxy", "FTP_PROXY"),
    ("allProxy", "ALL_PROXY"),
    ("noProxy", "NO_PROXY"),
];

/// A Docker configuration file. It is reread for every operation, because other programs write it too.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    path: PathBuf,
}

impl DockerConfig {
    /// Uses the file at this path, which need not exist.
    #[must_use]
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Uses `$DOCKER_CONFIG/config.json`, or else `~/.docker/config.json`. Returns `None` if neither variable is set.
    #[must_use]
    pub fn for_user() -> Option<Self> {
        let dir = match std::env::var_os("DOCKER_CONFIG") {
            Some(dir) => PathBuf::from(dir),
            None => PathBuf::from(std::env::var_os("HOME")?).join(".docker"),
        };
        Some(Self::at(dir.join("config.json")))
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the credentials for a registry from its specific helper, the default helper or the file, in that order.
    ///
    /// # Errors
    /// Fails if the file or the helper fails. Missing credentials are not an error.
    pub async fn credential(&self, registry: &str) -> Result<Option<RegistryAuth>, ApiError> {
        let document = self.read()?;
        if let Some(helper) = helper_of(&document, registry)
            && let Some(found) = helper::get(&helper, &config_key(registry)).await?
        {
            return Ok(Some(found));
        }
        let wanted = registry_key(registry);
        let auths = document.get("auths").and_then(Value::as_object);
        let entries = auths.into_iter().flatten();
        for (_, entry) in entries.filter(|(name, _)| registry_key(name) == wanted) {
            if let Some(found) = self.decode(entry)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the credentials for several registries, to be sent with a request.
    ///
    /// # Errors
    /// As [`DockerConfig::credential`].
    pub async fn keychain<'a>(&self, registries: impl IntoIterator<Item = &'a str>) -> Result<Keychain, ApiError> {
        let mut found = BTreeMap::new();
        for registry in registries {
            if let Some(auth) = self.credential(registry).await? {
                found.insert(registry.to_string(), auth);
            }
        }
        Ok(Keychain::new(found))
    }

    /// Returns the proxy variables for containers and builds from `proxies.default`, each in upper and lower case.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn proxies(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let document = self.read()?;
        let proxies = document.get("proxies").and_then(|proxies| proxies.get("default"));
        let setting = |key: &str| proxies?.get(key)?.as_str().filter(|text| !text.is_empty());
        let variables = PROXIES.iter().filter_map(|(key, name)| Some((*name, setting(key)?)));
        let both_cases = variables
            .flat_map(|(name, value)| [name.to_string(), name.to_lowercase()].map(|name| (name, value.to_string())));
        Ok(both_cases.collect())
    }

    /// Stores credentials for a registry, in the helper if one is configured and otherwise in the file.
    ///
    /// # Errors
    /// Fails if the file or the helper fails.
    pub async fn login(&self, registry: &str, auth: &RegistryAuth) -> Result<(), ApiError> {
        let mut document = self.read()?;
        let key = config_key(registry);
        let entry = match helper_of(&document, registry) {
            Some(helper) => {
                helper::store(&helper, &key, auth).await?;
                // Docker keeps an empty entry, so that logins can be listed.
                json!({})
            }
            None => encode(auth),
        };
        let auths = document.entry("auths").or_insert_with(|| json!({}));
        let Some(auths) = auths.as_object_mut() else {
            return Err(self.invalid("auths is not an object"));
        };
        auths.insert(key, entry);
        self.write(&document)
    }

    /// Removes the credentials for a registry. Returns whether there were any.
    ///
    /// # Errors
    /// Fails if the file or the helper fails.
    pub async fn logout(&self, registry: &str) -> Result<bool, ApiError> {
        let mut document = self.read()?;
        let mut existed = false;
        if let Some(helper) = helper_of(&document, registry) {
            existed |= helper::erase(&helper, &config_key(registry)).await?;
        }
        let wanted = registry_key(registry);
        if let Some(auths) = document.get_mut("auths").and_then(Value::as_object_mut) {
            let before = auths.len();
            auths.retain(|name, _| registry_key(name) != wanted);
            if auths.len() != before {
                existed = true;
                self.write(&document)?;
            }
        }
        Ok(existed)
    }

    /// Makes a context the current one of the docker CLI.
    ///
    /// # Errors
    /// Fails if the file is invalid or cannot be written.
    pub fn use_context(&self, name: &str) -> Result<(), ApiError> {
        let mut document = self.read()?;
        document.insert("currentContext".to_string(), name.into());
        self.write(&document)
    }

    fn read(&self) -> Result<Map<String, Value>, ApiError> {
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Map::new()),
            result => result.map_err(|cause| failed("read", &self.path, &cause))?,
        };
        if bytes.trim_ascii().is_empty() {
            return Ok(Map::new());
        }
        serde_json::from_slice(&bytes).map_err(|error| self.invalid(error.to_string()))
    }

    fn write(&self, document: &Map<String, Value>) -> Result<(), ApiError> {
        // Write through a symlink instead of replacing it.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let write = || {
            if let Some(dir) = path.parent() {
                fs::create_dir_all(dir)?;
            }
            let mut text = serde_json::to_vec_pretty(document)?;
            text.push(b'\n');
            write_atomic(&path, &text, WriteOptions::PRIVATE.concurrent())
        };
        write().map_err(|cause| failed("write", &path, &cause))
    }

    fn decode(&self, entry: &Value) -> Result<Option<RegistryAuth>, ApiError> {
        let text = |key: &str| entry.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
        if let Some(token) = text("identitytoken") {
            return Ok(Some(RegistryAuth::Identity(token.to_string())));
        }
        if let Some(token) = text("registrytoken") {
            return Ok(Some(RegistryAuth::Bearer(token.to_string())));
        }
        if let (Some(user), Some(password)) = (text("username"), text("password")) {
            return Ok(Some(RegistryAuth::Basic {
                user: user.to_string(),
                password: password.to_string(),
            }));
        }
        let Some(auth) = text("auth") else { return Ok(None) };
        let bytes = STANDARD
            .decode(auth.trim())
            .map_err(|_| self.invalid("invalid auth entry: not base64"))?;
        let plain = String::from_utf8(bytes).map_err(|_| self.invalid("invalid auth entry: not UTF-8"))?;
        let (user, password) = plain
            .split_once(':')
            .ok_or_else(|| self.invalid("invalid auth entry: expected base64 of user:password"))?;
        Ok(Some(RegistryAuth::Basic {
            user: user.to_string(),
            // Old Docker versions padded passwords with NUL bytes.
            password: password.trim_end_matches('\0').to_string(),
        }))
    }

    fn invalid(&self, reason: impl Into<String>) -> ApiError {
        ApiError::invalid(self.path.display().to_string(), reason)
            .hint("fix the file, or move it aside and log in again")
    }
}

fn encode(auth: &RegistryAuth) -> Value {
    match auth {
        RegistryAuth::Basic { user, password } => json!({ "auth": STANDARD.encode(format!("{user}:{password}")) }),
        RegistryAuth::Identity(token) => json!({ "auth": "", "identitytoken": token }),
        RegistryAuth::Bearer(token) => json!({ "auth": "", "registrytoken": token }),
    }
}

/// Returns the registry's specific helper, or else the default one.
fn helper_of(document: &Map<String, Value>, registry: &str) -> Option<String> {
    let wanted = registry_key(registry);
    let specific = document.get("credHelpers").and_then(Value::as_object);
    let specific = specific
        .into_iter()
        .flatten()
        .find(|(name, _)| registry_key(name) == wanted);
    let helper = specific
        .map(|(_, helper)| helper)
        .or_else(|| document.get("credsStore"));
    helper
        .and_then(Value::as_str)
        .filter(|name| !name.is_empty())
        .map(str::to_string)
}

fn failed(action: &str, path: &Path, cause: &io::Error) -> ApiError {
    ApiError::new(
        ErrorCode::Internal,
        path.display().to_string(),
        format!("failed to {action} the file: {cause}"),
    )
}
