//! The use of a volume by one replica, or by the agent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use gantry_lifecycle::Failure;
use gantry_model::ReplicaId;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::csi::{CsiDriver, CsiSecretRef, CsiVolume, CsiVolumeId};
use gantry_model::spec::{SharedVolume, SubmittedVolume};
use serde::{Deserialize, Serialize};

use super::paths;

/// The prefix of the keys in a volume context that drivers trust to come from the node.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";

/// The arguments of a `NodePublishVolume` that do not change, and are not secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Publication {
    pub(crate) volume: CsiVolume,
    /// Where the driver mounts it.
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
    pub(crate) is_inline: bool,
    /// `None` for the agent.
    pub(crate) replica: Option<ReplicaId>,
    pub(crate) fs_group: Option<u32>,
    /// By key, without [`RESERVED_PREFIX`].
    pub(crate) pod_info: BTreeMap<String, String>,
}

impl Publication {
    /// Returns that of a claim's volume, if a driver provides it. `root` is the kubelet's directory.
    pub(crate) fn of_claim(root: &Path, item: &ReplicaAssignment, submitted: &SubmittedVolume) -> Option<Self> {
        let mut publication = Self::of_replica(root, item, submitted.csi.as_deref()?.clone());
        let mut accesses = item.spec.placement.claim_access.iter();
        publication.is_read_only = submitted.is_read_only
            || accesses
                .any(|access| access.is_read_only && item.slot.volume_name(&access.volume) == submitted.replaces);
        Some(publication)
    }

    /// Returns that of a shared volume, if a driver provides it.
    pub(crate) fn of_inline(root: &Path, item: &ReplicaAssignment, shared: &SharedVolume) -> Option<Self> {
        let inline = shared.csi.as_deref()?;
        let volume = CsiVolume {
            id: CsiVolumeId {
                driver: inline.driver.clone(),
                handle: format!("csi-{}", paths::digest(&format!("{}{}", item.pod_uid(), shared.name))),
            },
            name: shared.name.to_string(),
            fs_type: inline.fs_type.clone(),
            attributes: inline.attributes.clone(),
            publish_secret: inline.publish_secret.clone().map(|name| CsiSecretRef {
                namespace: item.namespace.to_string(),
                name,
            }),
            ..CsiVolume::default()
        };
        Some(Self {
            is_read_only: inline.is_read_only,
            is_inline: true,
            ..Self::of_replica(root, item, volume)
        })
    }

    /// Returns whether its target is mounted. Blocks.
    pub(crate) fn is_mounted(&self) -> bool {
        paths::is_mounted(&self.target, &self.volume)
    }

    /// Its target looks like that of a pod, because a driver's container may share no other directory with the node.
    pub(crate) fn of_agent(root: &Path, volume: &CsiVolume) -> Self {
        let pod = format!("gantry-{}", paths::digest(&volume.id.to_string()));
        Self {
            target: paths::target(root, &pod, volume),
            volume: volume.clone(),
            ..Self::default()
        }
    }

    fn of_replica(root: &Path, item: &ReplicaAssignment, volume: CsiVolume) -> Self {
        let template = &item.spec.template;
        let pod_info = [
            ("pod.name", item.pod_name()),
            ("pod.namespace", item.namespace.to_string()),
            ("pod.uid", item.pod_uid()),
            (
                "serviceAccount.name",
                template.identity.service_account.clone().unwrap_or_default(),
            ),
        ];
        Self {
            target: paths::target(root, &item.pod_uid(), &volume),
            volume,
            replica: Some(item.id),
            fs_group: template.fs_group,
            pod_info: pod_info.map(|(key, value)| (key.to_string(), value)).into(),
            ..Self::default()
        }
    }

    /// Checks the names that become parts of paths.
    pub(crate) fn check_names(&self) -> Result<(), Failure> {
        if paths::is_file_name(&self.volume.name) && paths::is_file_name(&self.volume.id.driver) {
            return Ok(());
        }
        Err(self.failure("both names must be valid file names"))
    }

    /// Checks that no other volume of the pod has the same target. Its driver would write or delete through this one's mount.
    pub(crate) fn check_target(&self, all: &[Self]) -> Result<(), Failure> {
        if all
            .iter()
            .any(|other| other.target == self.target && other.volume.id != self.volume.id)
        {
            return Err(self.failure("an inline volume has the name of a PersistentVolume of its pod: rename it"));
        }
        Ok(())
    }

    /// Returns the volume context. `tokens` is empty if the driver gets none.
    pub(crate) fn context(&self, settings: &CsiDriver, tokens: String) -> BTreeMap<String, String> {
        let mut context = self.volume.attributes.clone();
        // The author of a pod could otherwise pose as another account. Provisioners use the prefix in PersistentVolumes.
        context.retain(|key, _| !(self.is_inline && key.to_lowercase().starts_with(RESERVED_PREFIX)));
        if settings.needs_pod_info {
            for (key, value) in &self.pod_info {
                context.insert(format!("{RESERVED_PREFIX}{key}"), value.clone());
            }
            context.insert(format!("{RESERVED_PREFIX}ephemeral"), self.is_inline.to_string());
        }
        if !tokens.is_empty() {
            context.insert(format!("{RESERVED_PREFIX}serviceAccount.tokens"), tokens);
        }
        context
    }

    /// Returns a failure that names the volume and its driver.
    pub(crate) fn failure(&self, reason: &str) -> Failure {
        Failure {
            reason: format!(
                "volume {}: driver {}: {reason}",
                self.volume.name, self.volume.id.driver
            ),
            retryable: true,
        }
    }
}
