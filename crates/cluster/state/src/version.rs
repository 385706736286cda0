//! The cluster version, and the gate that keeps newer features out of the log.

use gantry_model::version::{ClusterVersion, Feature};
use gantry_model::{ApiError, ErrorCode};

use crate::{Object, Op, State, Transaction};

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
            Self::Service(service) => service.spec.features().collect(),
            Self::Revision(revision) => revision.spec.features().collect(),
            Self::Resource(resource) => resource.kind().feature().into_iter().collect(),
            Self::Cluster(_)
            | Self::Node(_)
            | Self::Status(_)
            | Self::Replica(_)
            | Self::Data(_)
            | Self::Volume(_)
            | Self::Image(_)
            | Self::Tag(_)
            | Self::Token(_)
            | Self::Registry(_)
            | Self::Identity(_) => Vec::new(),
        }
    }
}
