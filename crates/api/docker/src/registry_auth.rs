//! The registry credentials that clients send in headers and bodies.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use gantry_model::ImageReference;
use gantry_proto::api::RegistryAuth;
use gantry_proto::api::registry_auth::{Basic, Kind};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::json;

/// Credentials by registry host.
pub(crate) type Keychain = BTreeMap<String, RegistryAuth>;

/// Docker's `AuthConfig`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AuthConfig {
    username: String,
    password: String,
    /// `USER:PASSWORD` in Base64.
    auth: String,
    identitytoken: String,
    registrytoken: String,
    pub(crate) serveraddress: String,
}

impl AuthConfig {
    /// Returns the credentials; `None` for anonymous access.
    pub(crate) fn credentials(self) -> Option<RegistryAuth> {
        let basic = |user: &str, password: &str| {
            Kind::Basic(Basic {
                user: user.to_string(),
                password: password.to_string(),
            })
        };
        let kind = if !self.registrytoken.is_empty() {
            Kind::Bearer(self.registrytoken)
        } else if !self.identitytoken.is_empty() {
            Kind::Identity(self.identitytoken)
        } else if !self.username.is_empty() {
            basic(&self.username, &self.password)
        } else {
            let pair = String::from_utf8(decode_base64(&self.auth)?).ok()?;
            let (user, password) = pair.split_once(':')?;
            basic(user, password)
        };
        Some(RegistryAuth { kind: Some(kind) })
    }
}

/// Reads `X-Registry-Auth`, which is for the registry of `reference`. As in Docker, an invalid header means anonymous access.
pub(crate) fn from_header(header: Option<&str>, reference: &ImageReference) -> Keychain {
    Keychain::from_iter(credentials(header).map(|auth| (reference.registry().to_string(), auth)))
}

/// Like [`from_header`], without the registry.
pub(crate) fn credentials(header: Option<&str>) -> Option<RegistryAuth> {
    decode::<AuthConfig>(header?).ok()?.credentials()
}

/// Reads `X-Registry-Config`, which has the credentials of every registry that a build may use.
pub(crate) fn from_config_header(header: Option<&str>) -> Keychain {
    let configs: Option<BTreeMap<String, AuthConfig>> = header.and_then(|header| decode(header).ok());
    let configs = configs.into_iter().flatten();
    configs
        .filter_map(|(host, config)| Some((host, config.credentials()?)))
        .collect()
}

fn decode<T: DeserializeOwned>(header: &str) -> Result<T> {
    let bytes = decode_base64(header).ok_or_else(|| Error::invalid("invalid Base64"))?;
    json::decode(serde_json::from_slice(&bytes).map_err(|error| json::invalid(&error))?)
}

/// Clients differ in the alphabet and the padding.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let text = text.trim_end_matches('=');
    URL_SAFE_NO_PAD
        .decode(text)
        .or_else(|_| STANDARD_NO_PAD.decode(text))
        .ok()
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE};

    use super::*;

    #[test]
    fn every_form_of_credentials_is_read() {
        let reference = "example.org:5000/web".parse().unwrap();
        let read = |header: String| {
            from_header(Some(&header), &reference)
                .remove("example.org:5000")
                .and_then(|auth| auth.kind)
        };
        let basic = Some(Kind::Basic(Basic {
            user: "me".to_string(),
            password: "???>>>".to_string(),
        }));
        let document = r#"{"Username":"me","password":"???>>>","email":null}"#;
        assert_eq!(read(URL_SAFE.encode(document)), basic);
        assert_eq!(read(STANDARD_NO_PAD.encode(document)), basic);
        let joined = format!(r#"{{"auth":"{}"}}"#, STANDARD.encode("me:???>>>"));
        assert_eq!(read(URL_SAFE.encode(joined)), basic);
        let token = r#"{"username":"me","IdentityToken":"t"}"#;
        assert_eq!(read(URL_SAFE.encode(token)), Some(Kind::Identity("t".to_string())));
        for anonymous in [URL_SAFE.encode("{}"), URL_SAFE.encode("null"), "%".to_string()] {
            assert_eq!(read(anonymous), None);
        }
    }
}
