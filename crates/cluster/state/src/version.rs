//! The cluster version, and the gates that keep newer features out of the log and away from older agents.

use gantry_model::object::{RolloutState, Service};
use gantry_model::resource::{Kind, Spec};
use gantry_model::version::{ClusterVersion, Feature, VersionRange};
use gantry_model::{ApiError, ErrorCode};

use crate::{Object, Op, State, Transaction};

/// Maximum number of nodes that an error names.
const NODES_NAMED_MAX: usize = 8;

impl State {
    /// Returns the cluster version, or `None` before the cluster is initialized.
    #[must_use]
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.cluster().map(|cluster| cluster.config.version)
    }

    /// Returns whether the cluster version has the feature, which implies that every server supports it.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.cluster_version().is_some_and(|version| version.supports(feature))
    }

    /// Checks that a transaction stores nothing that a server of the cluster version could not decode.
    ///
    /// # Errors
    /// Names the first object that uses a newer feature.
    pub fn check_features(&self, transaction: &Transaction) -> Result<(), ApiError> {
        let Some(version) = self
            .cluster_version()
            .filter(|version| *version < ClusterVersion::LATEST)
        else {
            return Ok(());
        };
        let Some((object, feature)) = transaction.features().find(|(_, feature)| !version.supports(*feature)) else {
            return Ok(());
        };
        let since = feature.since();
        let reason = format!("{feature} requires cluster version {since}, but the cluster is at version {version}");
        let hint = format!("upgrade all servers, then run `gantry cluster update --cluster-version {since}`");
        Err(ApiError::new(ErrorCode::Invalid, describe(object, transaction), reason).hint(hint))
    }

    /// Checks that all registered agents support the features of [`Feature::OF_EVERY_AGENT`] that a transaction introduces. An object
    /// that already uses a feature can always be written.
    ///
    /// # Errors
    /// Names the first object that introduces such a feature, and the nodes that lack it.
    pub fn check_agents_support(&self, transaction: &Transaction) -> Result<(), ApiError> {
        let is_introduced = |(object, feature): &(&Object, Feature)| {
            // A revision is only written with its service.
            Feature::OF_EVERY_AGENT.contains(feature)
                && !matches!(object, Object::Revision(_))
                && self
                    .get(&object.key())
                    .is_none_or(|stored| !stored.object.features().contains(feature))
        };
        for (object, feature) in transaction.features().filter(is_introduced) {
            let lacking = self
                .nodes()
                .filter(|node| !node.facts.cluster_versions.supports(feature));
            let mut names: Vec<String> = lacking.map(|node| node.name.clone()).collect();
            if names.is_empty() {
                continue;
            }
            if names.len() > NODES_NAMED_MAX {
                let more = names.split_off(NODES_NAMED_MAX).len();
                names.push(format!("and {more} more"));
            }
            let (since, names) = (feature.since(), names.join(", "));
            let reason =
                format!("{feature} requires version {since} of every agent, but these nodes are older: {names}");
            return Err(
                ApiError::new(ErrorCode::Conflict, describe(object, transaction), reason)
                    .hint("upgrade their agents, or remove them with `gantry node rm`"),
            );
        }
        Ok(())
    }

    /// Checks that the agent of a node supports the features of [`Feature::OF_EVERY_AGENT`] that the cluster uses.
    ///
    /// # Errors
    /// Names an object that uses a feature that the agent lacks.
    pub fn check_agent(&self, node: &str, versions: VersionRange) -> Result<(), ApiError> {
        let features = Feature::OF_EVERY_AGENT.iter().copied();
        let mut lacking = features.filter(|feature| self.supports(*feature) && !versions.supports(*feature));
        let Some((feature, object)) = lacking.find_map(|feature| Some((feature, self.object_using(feature)?))) else {
            return Ok(());
        };
        let since = feature.since();
        let reason =
            format!("supports cluster versions {versions}, but {object} requires version {since} of every agent");
        let hint = format!("upgrade the agent to a release that supports version {since}");
        Err(ApiError::new(ErrorCode::Invalid, format!("node {node}"), reason).hint(hint))
    }

    /// Names a resource or a service that uses the feature. The revision that an unfinished rollout may return to counts as well.
    fn object_using(&self, feature: Feature) -> Option<String> {
        if feature == Feature::CaRotation {
            return self
                .cluster()?
                .keys
                .ca_rotation
                .as_ref()
                .map(|_| "the CA rotation".to_string());
        }
        let kinds = Kind::ALL.iter().copied().filter(|kind| kind.feature() == Some(feature));
        if let Some(resource) = kinds.flat_map(|kind| self.resources(kind)).next() {
            return Some(resource.key().to_string());
        }
        let uses = |service: &&Service| {
            let rollout = service.rollout.as_deref();
            let unfinished = rollout.filter(|one| matches!(one.state, RolloutState::Running | RolloutState::Paused));
            let earlier = unfinished.and_then(|one| self.revision_of(service.id, one.from));
            let earlier = earlier.into_iter().flat_map(|revision| revision.spec.features());
            service.spec.features().chain(earlier).any(|used| used == feature)
        };
        self.services().find(uses).map(Service::object)
    }
}

/// Names an object for the user, who knows a revision only as its service.
fn describe(object: &Object, transaction: &Transaction) -> String {
    let id = match object {
        Object::Service(service) => service.id,
        Object::Revision(revision) => revision.service,
        other => return other.key().to_string(),
    };
    let named = transaction.stored().find_map(|stored| match stored {
        Object::Service(service) if service.id == id => Some(service.object()),
        _ => None,
    });
    named.unwrap_or_else(|| object.key().to_string())
}

impl Transaction {
    /// Iterates over the features that the transaction uses, each with the object that uses it.
    pub fn features(&self) -> impl Iterator<Item = (&Object, Feature)> {
        self.stored()
            .flat_map(|object| object.features().into_iter().map(move |feature| (object, feature)))
    }

    /// Iterates over the objects that the transaction stores. The match is exhaustive, so that a new operation is not added without a gate.
    fn stored(&self) -> impl Iterator<Item = &Object> {
        self.ops.iter().filter_map(|op| match op {
            Op::Put(object) => Some(object.as_ref()),
            Op::Delete(_)
            | Op::Assign { .. }
            | Op::SetDesiredState { .. }
            | Op::EvictUnreachable { .. }
            | Op::EnableTraffic { .. }
            | Op::Relocate { .. }
            | Op::Observe { .. }
            | Op::Explain { .. }
            | Op::AddImageLocation { .. }
            | Op::RemoveImageLocation { .. }
            | Op::MarkNodeDown { .. }
            | Op::Record(_)
            | Op::Audit(_) => None,
        })
    }
}

impl Object {
    /// Returns the features that the object uses.
    fn features(&self) -> Vec<Feature> {
        match self {
            Self::Service(service) => {
                let stopped = service.suspension.map(|_| Feature::StoppedServices);
                let timeout = service.metadata.stop_timeout.map(|_| Feature::StopTimeout);
                service.spec.features().chain(stopped).chain(timeout).collect()
            }
            Self::Node(node) => {
                let facts = &node.facts;
                let has_addresses = !facts.refused_addresses.is_empty()
                    || facts.attached.iter().any(|one| one.static_address.is_some());
                let conditions = facts.conditions.iter().filter_map(|one| one.feature());
                let has_moves = node.keeps_volumes || !facts.volume_sizes.is_empty() || !facts.volume_moves.is_empty();
                conditions
                    .chain(has_addresses.then_some(Feature::StaticAddresses))
                    .chain(has_moves.then_some(Feature::VolumeMoves))
                    .collect()
            }
            Self::Revision(revision) => revision.spec.features().collect(),
            Self::Resource(resource) => {
                let has_subnet = matches!(&resource.spec, Spec::Network(network) if network.subnet.is_some());
                let used = [
                    resource.kind().feature(),
                    has_subnet.then_some(Feature::StaticAddresses),
                    matches!(&resource.spec, Spec::Frontend(spec) if spec.uses_kubernetes())
                        .then_some(Feature::Kubernetes),
                    (!resource.metadata.document.is_empty()).then_some(Feature::Kubernetes),
                ];
                used.into_iter().flatten().collect()
            }
            Self::Cluster(cluster) => {
                let has_backups = cluster.last_backup_at.is_some() || cluster.recovery.is_some();
                let timing = cluster.config.election_timeout.or(cluster.config.previous_lease);
                let used = [
                    cluster.keys.ca_rotation.as_ref().map(|_| Feature::CaRotation),
                    (!cluster.keys.is_unused()).then_some(Feature::EncryptionAtRest),
                    has_backups.then_some(Feature::Backups),
                    timing.map(|_| Feature::Timing),
                ];
                used.into_iter().flatten().collect()
            }
            Self::VolumeMove(_) => vec![Feature::VolumeMoves],
            Self::Volume(volume) => Vec::from_iter(volume.backup.as_ref().map(|_| Feature::VolumePolicies)),
            Self::Status(_)
            | Self::Replica(_)
            | Self::Data(_)
            | Self::Image(_)
            | Self::Tag(_)
            | Self::Token(_)
            | Self::Registry(_)
            | Self::Identity(_) => Vec::new(),
        }
    }
}
