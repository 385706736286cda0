//! The mounts of images.

use gantry_lifecycle::Failure;
use gantry_model::spec::{ContainerSpec, UNUSED_TARGET_PREFIX};

use crate::drivers::{Drivers, ReadyMount};

/// Fetches and mounts the images of a container's image mounts. The namespace is empty for a standalone container.
pub(crate) async fn mount_images(
    drivers: &Drivers,
    namespace: &str,
    container: &ContainerSpec,
) -> Result<Vec<ReadyMount>, Failure> {
    let mut mounts = Vec::new();
    for mount in container.image_mounts.iter() {
        if mount.target.starts_with(UNUSED_TARGET_PREFIX) {
            continue;
        }
        let holder = ContainerSpec {
            image: mount.image.clone(),
            image_digest: mount.image_digest.clone(),
            ..ContainerSpec::default()
        };
        let layers = drivers.images.ensure(namespace, &holder).await?.layers;
        let source = drivers.volumes.mount_image(layers, mount.subpath.clone()).await;
        mounts.push(ReadyMount {
            target: mount.target.clone(),
            read_only: true,
            source: source.map_err(|failure| Failure {
                reason: format!("failed to mount image {}: {}", mount.image, failure.reason),
                retryable: failure.retryable,
            })?,
        });
    }
    Ok(mounts)
}
