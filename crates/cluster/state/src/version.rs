//! The cluster version, and the gate that keeps newer features out of the log.

use gantry_model::version::{ClusterVersion, Feature};

use crate::State;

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
}
