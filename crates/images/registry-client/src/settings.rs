//! The operator's registry configuration file, similar to Docker's `daemon.json`.
//!
//! ```json
//! { "registries": { "docker.io": { "mirrors": ["https://mirror.example:5000"] }, "old:5000": { "insecure": true } },
//!   "ca_files": ["/etc/ssl/company.pem"], "max_concurrent_downloads": 3, "max_concurrent_uploads": 5 }
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gantry_model::ApiError;
use serde::Deserialize;

use crate::options::{Options, registry_key};

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    registries: BTreeMap<String, Registry>,
    ca_files: Vec<PathBuf>,
    max_concurrent_downloads: Option<usize>,
    max_concurrent_uploads: Option<usize>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Registry {
    mirrors: Vec<String>,
    insecure: bool,
    plain_http: bool,
}

impl Options {
    /// The configuration file of servers and agents.
    pub const PATH: &str = "/etc/gantry/registries.json";

    /// Reads a configuration file on top of the defaults. Returns the defaults if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains unknown keys.
    pub fn read(path: &Path) -> Result<Self, ApiError> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            result => result.map_err(|error| to_api_error(path, format!("failed to read the file: {error}")))?,
        };
        let settings = serde_json::from_slice(&bytes).map_err(|error| to_api_error(path, error.to_string()))?;
        Ok(Self::default().with(settings))
    }

    fn with(mut self, settings: Settings) -> Self {
        for (name, registry) in settings.registries {
            let name = registry_key(&name);
            self.configured.insert(name.clone());
            self.configured
                .extend(registry.mirrors.iter().map(|mirror| registry_key(mirror)));
            if registry.insecure {
                self.insecure.insert(name.clone());
            }
            if registry.plain_http {
                self.plain_http.insert(name.clone());
            }
            if !registry.mirrors.is_empty() {
                self.mirrors.insert(name, registry.mirrors);
            }
        }
        self.ca_files.extend(settings.ca_files);
        self.downloads_max = settings.max_concurrent_downloads.unwrap_or(self.downloads_max).max(1);
        self.uploads_max = settings.max_concurrent_uploads.unwrap_or(self.uploads_max).max(1);
        self
    }
}

fn to_api_error(path: &Path, reason: String) -> ApiError {
    ApiError::invalid(path.display().to_string(), reason)
        .hint("valid keys: registries.NAME.{mirrors, insecure, plain_http}, ca_files, max_concurrent_downloads, max_concurrent_uploads")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Options, ApiError> {
        let dir = tempfile::TempDir::new().expect("create temp dir");
        let path = dir.path().join("registries.json");
        fs::write(&path, text).expect("write file");
        Options::read(&path)
    }

    #[test]
    fn file_overrides_only_the_given_settings() {
        let options = read(
            r#"{"registries": {"index.docker.io": {"mirrors": ["m"]}, "old:5000": {"insecure": true}},
                "max_concurrent_downloads": 0}"#,
        )
        .expect("valid settings");
        assert_eq!(options.mirrors["docker.io"], ["m"]);
        assert!(options.configured.iter().eq(["docker.io", "m", "old:5000"]));
        assert!(options.insecure.contains("old:5000") && options.plain_http.is_empty());
        assert_eq!((options.downloads_max, options.uploads_max), (1, 5));
    }

    #[test]
    fn unknown_key_is_reported() {
        let text = read(r#"{"registries": {"a": {"mirror": "m"}}}"#)
            .expect_err("unknown")
            .to_string();
        assert!(text.contains("registries.json") && text.contains("`mirror`"), "{text}");
        assert!(Options::read(Path::new("/nowhere/registries.json")).is_ok());
    }
}
