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

/// Returns the `docker login` credentials for an image's registry. Read errors are ignored, because most images need no
/// credentials and the registry reports missing ones.
pub async fn registry_auth(image: &str) -> BTreeMap<String, gantry_proto::api::RegistryAuth> {
    let mut known: BTreeMap<String, RegistryAuth> = BTreeMap::new();
    if let (Ok(reference), Some(config)) = (image.parse::<ImageReference>(), DockerConfig::for_user())
        && let Ok(Some(auth)) = config.credential(reference.registry()).await
    {
        known.insert(reference.registry().to_string(), auth);
    }
    known.to_proto()
}
