//! The user's Docker config: registry logins and proxies.

use std::collections::BTreeMap;

use gantry_model::ImageReference;
use gantry_model::build::RegistryAuth;
use gantry_proto::Convert;
use gantry_registry_client::DockerConfig;

/// Returns the proxy variables for containers and builds from the Docker config. The config is optional, so read errors
/// are ignored.
pub fn proxies() -> BTreeMap<String, String> {
    let config = DockerConfig::for_user();
    config.and_then(|config| config.proxies().ok()).unwrap_or_default()
}

/// Returns the `docker login` credentials for registries. Read errors are ignored, because most images need no credentials and the
/// registry reports missing ones.
pub async fn logins(registries: impl IntoIterator<Item = String>) -> BTreeMap<String, RegistryAuth> {
    let mut known = BTreeMap::new();
    let Some(config) = DockerConfig::for_user() else {
        return known;
    };
    for registry in registries {
        if let Ok(Some(auth)) = config.credential(&registry).await {
            known.insert(registry, auth);
        }
    }
    known
}

/// Returns the [`logins`] for an image's registry, as a request carries them.
pub async fn registry_auth(image: &str) -> BTreeMap<String, gantry_proto::api::RegistryAuth> {
    let reference = image.parse::<ImageReference>().ok();
    let registry = reference.map(|reference| reference.registry().to_string());
    logins(registry).await.to_proto()
}
