//! What has changed in one replica since it was created from its template: its containers' sizes and images, its deadline and placement, and containers
//! for debugging.
//!
//! **Invariant:** the changes end with the replica. Its successor starts from the template.
//! **Invariant:** a node reserves and enforces only granted sizes.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::PullStatus;
use crate::boxed_or_default::static_default;
use crate::spec::{Container, Placement, Resize, ServiceSpec, SharedVolume, TaintEffect, Toleration};
use crate::{Bytes64, DurationMs, Name, NodeId, Timestamp};

/// The differences between what a replica runs and its template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TemplateChanges {
    /// The containers that were added, in that order. None is ever changed or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ephemeral_containers: Vec<EphemeralContainer>,
    /// The shared volumes that only they mount.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ephemeral_volumes: Vec<SharedVolume>,
    /// The images of the containers that [pull at each start](Container::pulls_at_start), once their tags have moved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pulled: Vec<PulledImage>,
    /// The images that containers have instead of those in the template.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ChangedImage>,
    /// Replaces the [deadline](crate::spec::JobSpec::replica_deadline) of the template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline: Option<DurationMs>,
    /// Replaces the [rules for nodes](Placement::set_node_rules) of the template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Box<Placement>>,
    /// The node that a client has bound it to. It is placed on no other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The sizes for which its node has room.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub granted: Vec<Resize>,
    /// The sizes that are to replace `granted`; empty if none are pending. They cover at least the same containers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requested: Vec<Resize>,
    /// Whether the controller has found that the node lacks room for `requested`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_room: bool,
    /// When sizes were last requested or granted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resized_at: Option<Timestamp>,
    /// The changes as the client wrote them. Only its API reads this.
    #[serde(skip_serializing_if = "Bytes64::is_empty")]
    pub source: Bytes64,
}

/// A container that runs once, has no reservation, and never affects the readiness or outcome of its replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EphemeralContainer {
    /// The container. It starts once its image has a digest.
    pub container: Container,
    /// The failed attempts to pull its image.
    #[serde(default)]
    pub pull: PullStatus,
}

/// The image that one container has instead of that in its template. The container restarts once it has a digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangedImage {
    /// The container's name.
    pub container: Name,
    /// The image, as the client wrote it.
    pub image: String,
    /// The manifest digest, once the cluster has the image.
    pub digest: Option<String>,
    /// The failed attempts to pull it.
    pub pull: PullStatus,
}

/// What the tag of a container means in one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PulledImage {
    /// The container's name.
    pub container: Name,
    /// The image, written as in the container.
    pub image: String,
    /// The manifest digest.
    pub digest: String,
}

static_default!(TemplateChanges);

impl EphemeralContainer {
    /// Returns whether its image has yet to be pulled.
    #[must_use]
    pub fn awaits_image(&self) -> bool {
        self.container.spec.image_digest.is_none()
    }
}

impl TemplateChanges {
    /// Returns the sizes that were last asked for.
    #[must_use]
    pub fn desired(&self) -> &[Resize] {
        match self.requested.is_empty() {
            true => &self.granted,
            false => &self.requested,
        }
    }

    /// Returns the digest of the image that a container runs.
    #[must_use]
    pub fn digest_of<'a>(&'a self, container: &'a Container) -> Option<&'a String> {
        let mut all = self.pulled.iter();
        let pulled = all.find(|pulled| pulled.container == container.name && pulled.image == container.spec.image);
        pulled
            .map(|pulled| &pulled.digest)
            .or(container.spec.image_digest.as_ref())
    }

    /// Implements [`Replica::effective_spec`](super::Replica::effective_spec).
    pub(super) fn effective<'a>(&self, spec: &'a ServiceSpec) -> Cow<'a, ServiceSpec> {
        // Every field is named, so that a new kind of change does not compile until it is considered here.
        let Self {
            granted,
            images,
            pulled: _,
            deadline,
            placement,
            node,
            ephemeral_containers: _,
            ephemeral_volumes: _,
            requested: _,
            lacks_room: _,
            resized_at: _,
            source: _,
        } = self;
        let mut spec = spec.changed(granted, []);
        // A container keeps its earlier image until the new one has been pulled.
        for changed in images.iter().filter(|changed| changed.digest.is_some()) {
            spec.to_mut()
                .set_image(&changed.container, &changed.image, changed.digest.clone());
        }
        self.set_pulled_digests(&mut spec);
        if deadline.is_some() {
            spec.to_mut().job.replica_deadline = *deadline;
        }
        if let Some(rules) = placement {
            spec.to_mut().placement.set_node_rules(rules);
        }
        // A client that has bound the replica has decided on the rules that a kubelet does not check.
        if node.is_some() {
            let placement = &mut *spec.to_mut().placement;
            placement.label_affinity.clear();
            placement.label_spread.clear();
            placement.ignores_cordon = true;
            placement.tolerations.push(Toleration {
                effect: Some(TaintEffect::NoSchedule),
                ..Toleration::default()
            });
        }
        spec
    }

    /// Returns the changed images that the cluster has.
    #[must_use]
    pub fn available_images(&self) -> Vec<PulledImage> {
        let available = self.images.iter().filter_map(|changed| {
            Some(PulledImage {
                digest: changed.digest.clone()?,
                container: changed.container.clone(),
                image: changed.image.clone(),
            })
        });
        available.collect()
    }

    /// Iterates over the digests that replace those of the template.
    pub fn replaced_digests(&self) -> impl Iterator<Item = &String> {
        let changed = self.images.iter().filter_map(|changed| changed.digest.as_ref());
        changed.chain(self.pulled.iter().map(|pulled| &pulled.digest))
    }

    /// Iterates over the images that the template lacks, each with its digest and its pulls.
    pub fn own_images(&self) -> impl Iterator<Item = (&str, Option<&str>, &PullStatus)> {
        let added = self.ephemeral_containers.iter().map(|ephemeral| {
            let spec = &ephemeral.container.spec;
            (spec.image.as_str(), spec.image_digest.as_deref(), &ephemeral.pull)
        });
        let changed = self.images.iter();
        added.chain(changed.map(|changed| (changed.image.as_str(), changed.digest.as_deref(), &changed.pull)))
    }

    /// Iterates mutably over the digests and pulls of [`Self::own_images`].
    pub fn own_images_mut(&mut self) -> impl Iterator<Item = (&mut Option<String>, &mut PullStatus)> {
        let added = self.ephemeral_containers.iter_mut();
        let added = added.map(|ephemeral| (&mut ephemeral.container.spec.image_digest, &mut ephemeral.pull));
        let changed = self.images.iter_mut();
        added.chain(changed.map(|changed| (&mut changed.digest, &mut changed.pull)))
    }

    /// Returns `spec` with everything that the replica has asked to run, including its ephemeral containers and the images that are still
    /// being pulled. This decides which images, secrets and privileges it uses. The placement and the deadline are those of `spec`.
    #[must_use]
    pub fn extended<'a>(&self, spec: &'a ServiceSpec) -> Cow<'a, ServiceSpec> {
        let added = self.ephemeral_containers.iter();
        let mut spec = spec.changed(&self.granted, added.map(|ephemeral| &ephemeral.container));
        for volume in &self.ephemeral_volumes {
            spec.to_mut().template.declare(volume);
        }
        for changed in &self.images {
            let digest = changed.digest.clone();
            spec.to_mut().set_image(&changed.container, &changed.image, digest);
        }
        self.set_pulled_digests(&mut spec);
        spec
    }

    fn set_pulled_digests(&self, spec: &mut Cow<'_, ServiceSpec>) {
        if self.pulled.is_empty() {
            return;
        }
        for container in spec.to_mut().template.all_mut() {
            let digest = self.digest_of(container).cloned();
            container.spec.image_digest = digest;
        }
    }

    /// Returns the largest `amount` of `spec` with the granted or the requested sizes, which is what a quota counts.
    ///
    /// A deadline can bring the replica into the scope of another quota. The replica also stays in the scope of its template, where its
    /// successor needs the room.
    #[must_use]
    pub fn charge(&self, spec: &ServiceSpec, amount: impl Fn(&ServiceSpec) -> u64) -> u64 {
        let of_template = self.at_largest_size(spec, &amount);
        if self.deadline.is_none() {
            return of_template;
        }
        let mut terminating = spec.clone();
        terminating.job.replica_deadline = self.deadline;
        of_template.max(self.at_largest_size(&terminating, &amount))
    }

    fn at_largest_size(&self, spec: &ServiceSpec, amount: &impl Fn(&ServiceSpec) -> u64) -> u64 {
        let granted = amount(&spec.changed(&self.granted, []));
        match self.requested.is_empty() {
            true => granted,
            false => granted.max(amount(&spec.changed(&self.requested, []))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ContainerSpec;

    #[test]
    fn a_spec_is_copied_only_once_a_change_is_in_effect() {
        let template = ServiceSpec {
            template: ContainerSpec::default().into(),
            ..ServiceSpec::default()
        };
        let mut changes = TemplateChanges::default();
        changes.images.push(ChangedImage {
            container: template.template.first().name.clone(),
            image: "app:2".to_string(),
            digest: None,
            pull: PullStatus::default(),
        });
        assert!(matches!(changes.effective(&template), Cow::Borrowed(_)));
        assert_eq!(changes.extended(&template).template.first().spec.image, "app:2");

        changes.images[0].digest = Some("sha256:2".to_string());
        changes.deadline = Some(DurationMs::secs(1));
        let spec = changes.effective(&template);
        assert_eq!(spec.template.first().spec.image, "app:2");
        assert_eq!(spec.job.replica_deadline, changes.deadline);
    }
}
