//! The format of the secrets that hold registry credentials.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::RegistryAuth;

/// The part of Docker's `config.json` that a pull secret needs. A Kubernetes pull secret has the same format.
#[derive(Serialize, Deserialize)]
struct DockerConfig {
    auths: BTreeMap<String, Login>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Login {
    /// `USER:PASSWORD` in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    auth: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    password: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    identitytoken: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    registrytoken: String,
}

impl RegistryAuth {
    /// Returns the content of a pull secret with these credentials for `registry`.
    #[must_use]
    pub fn to_pull_secret(&self, registry: &str) -> Vec<u8> {
        let mut login = Login::default();
        match self.clone() {
            Self::Basic { user, password } => {
                login.username = user;
                login.password = password;
            }
            Self::Identity(token) => login.identitytoken = token,
            Self::Bearer(token) => login.registrytoken = token,
        }
        let auths = BTreeMap::from([(registry.to_string(), login)]);
        serde_json::to_vec(&DockerConfig { auths }).expect("strings can be serialized")
    }

    /// Returns the credentials that the content of a pull secret has for `registry`, and never those of another host.
    #[must_use]
    pub fn from_pull_secret(content: &[u8], registry: &str) -> Option<Self> {
        let config: DockerConfig = serde_json::from_slice(content).ok()?;
        let mut logins = config.auths.into_iter().filter(|(key, _)| host(key) == host(registry));
        logins.find_map(|(_, login)| login.into_auth())
    }
}

impl Login {
    fn into_auth(self) -> Option<RegistryAuth> {
        if !self.registrytoken.is_empty() {
            return Some(RegistryAuth::Bearer(self.registrytoken));
        }
        if !self.identitytoken.is_empty() {
            return Some(RegistryAuth::Identity(self.identitytoken));
        }
        if !self.username.is_empty() {
            let user = self.username;
            let password = self.password;
            return Some(RegistryAuth::Basic { user, password });
        }
        let decoded = String::from_utf8(STANDARD.decode(self.auth).ok()?).ok()?;
        let (user, password) = decoded.split_once(':')?;
        Some(RegistryAuth::Basic {
            user: user.to_string(),
            password: password.to_string(),
        })
    }
}

/// Returns the registry that a key of `auths` names, which may be a URL or an alias of Docker Hub.
fn host(key: &str) -> &str {
    let bare = key.split_once("://").map_or(key, |(_, rest)| rest);
    match bare.split('/').next().unwrap_or(bare) {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => "docker.io",
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_only_found_for_their_registry() {
        let basic = RegistryAuth::Basic {
            user: "ada".to_string(),
            password: "a:b".to_string(),
        };
        for auth in [basic.clone(), RegistryAuth::Identity("t".to_string())] {
            let secret = auth.to_pull_secret("example.org:5000");
            assert_eq!(RegistryAuth::from_pull_secret(&secret, "example.org:5000"), Some(auth));
            assert_eq!(RegistryAuth::from_pull_secret(&secret, "example.org"), None);
        }
        let docker = br#"{"auths": {"https://index.docker.io/v1/": {"auth": "YWRhOmE6Yg==", "email": ""}}}"#;
        assert_eq!(RegistryAuth::from_pull_secret(docker, "docker.io"), Some(basic));
    }
}
