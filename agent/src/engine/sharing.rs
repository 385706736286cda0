//! The volumes and namespaces of a standalone container, for other containers and for replicas.

use async_trait::async_trait;
use gantry_model::ApiError;
use gantry_model::spec::{Mount, MountKind};

use super::context::EngineContext;
use super::launch;
use crate::drivers::{JoinedNetwork, LaunchNetwork, ReadyMount, StandaloneContainers};

#[async_trait]
impl StandaloneContainers for EngineContext {
    async fn shared_mounts(&self, container: &str, except: &[Mount]) -> Result<Vec<Mount>, ApiError> {
        let (id, entry) = self
            .find(container)?
            .ok_or_else(|| super::not_found(container, &self.node))?;
        let record = entry.record().as_ref().clone();
        let declared = record.spec.container.mounts.clone();
        let of_images = record.spec.container.image_mounts.clone();
        // The container may never have started, and its image may declare volumes.
        let launch = launch::rootfs_spec(self, record).await?;
        let mut mounts = Vec::new();
        for ReadyMount { target, read_only, .. } in launch.mounts {
            let own = declared.iter().find(|mount| mount.target == target);
            let kind = match own.map(|mount| &mount.kind) {
                Some(MountKind::Tmpfs { .. }) => continue,
                None if of_images.iter().any(|mount| mount.target == target) => continue,
                _ if except.iter().any(|mount| mount.target == target) => continue,
                Some(MountKind::Volume {
                    name: None,
                    node_name: None,
                    ..
                })
                | None => MountKind::Volume {
                    name: None,
                    node_name: Some(self.shared.drivers.volumes.share(id, target.clone()).await?),
                    no_copy: true,
                    subpath: None,
                    device: None,
                },
                Some(kind) => kind.clone(),
            };
            mounts.push(Mount {
                target,
                read_only,
                kind,
            });
        }
        Ok(mounts)
    }

    fn init_process(&self, container: &str) -> Result<u32, ApiError> {
        self.process_of(container)
    }

    fn joined_network(&self, container: &str) -> Result<JoinedNetwork, ApiError> {
        let (path, hostname) = self.network_of(container)?;
        Ok(JoinedNetwork {
            network: path.map_or(LaunchNetwork::Host, LaunchNetwork::Path),
            hostname,
            files: launch::files_of_peer(self, container),
        })
    }
}
