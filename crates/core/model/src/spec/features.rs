//! The features of later cluster versions that a spec uses.

use super::{ContainerSpec, EndpointMode, ServiceSpec};
use crate::version::{ClusterVersion, Feature};

impl ServiceSpec {
    /// Iterates over the features that the spec uses. The cluster and the agent of each replica must support them.
    pub fn features(&self) -> impl Iterator<Item = Feature> + use<> {
        let template = &self.template;
        let uses = [
            (Feature::Probes, template.all().any(|one| !one.probes.is_default())),
            (Feature::Hooks, template.all().any(|one| !one.hooks.is_default())),
            (
                Feature::LogDrivers,
                template.all().any(|one| one.spec.log.driver.is_some()),
            ),
            (Feature::OneOffs, self.is_one_off()),
            (Feature::Joins, template.all().any(|one| !one.joins.is_empty())),
            (
                Feature::ImageMounts,
                self.containers().any(|one| !one.image_mounts.is_empty()),
            ),
            (Feature::VolumePolicies, !self.volume_policies.is_empty()),
            (Feature::SharedVolumes, !template.volumes.is_empty()),
            (
                Feature::WritableLayerLimit,
                self.containers().any(|one| one.writable_layer_limit.is_some()),
            ),
            (
                Feature::LinkAliases,
                self.networks.values().any(|one| !one.links.is_empty()),
            ),
            (
                Feature::AbsoluteHostNames,
                self.containers().any(has_absolute_host_name),
            ),
            (Feature::Kubernetes, template.pod.is_some()),
            (
                Feature::Kubernetes,
                self.networks
                    .values()
                    .any(|one| one.network == crate::cluster_network::POD_NETWORK),
            ),
            (Feature::Frontends, self.endpoint_mode == EndpointMode::None),
            (
                Feature::Kubernetes,
                self.update.limits.is_some()
                    || self.rollback.limits.is_some()
                    || !self.placement.alternatives.is_empty()
                    || !self.placement.label_affinity.is_empty(),
            ),
        ];
        uses.into_iter()
            .filter_map(|(feature, is_used)| is_used.then_some(feature))
    }

    /// Returns the version that an agent must support to run a replica.
    #[must_use]
    pub fn required_version(&self) -> ClusterVersion {
        self.features()
            .map(Feature::since)
            .max()
            .unwrap_or(ClusterVersion::BASE)
    }
}

/// Version 1 accepts a trailing dot only in a template.
fn has_absolute_host_name(container: &ContainerSpec) -> bool {
    let mut names = container.hostname.iter().chain(container.domainname.iter());
    names.any(|name| name.ends_with('.') && !name.contains("{{"))
}
