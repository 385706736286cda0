//! The release and the cluster versions of the other servers, from their responses to the leader's appends.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::ServerId;
use gantry_model::version::VersionRange;

/// What a server runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// The release, such as `0.1.0`.
    pub release: String,
    /// The cluster versions that it supports.
    pub versions: VersionRange,
}

impl Build {
    /// Returns the build of this server.
    pub fn own(versions: VersionRange) -> Self {
        let release = env!("CARGO_PKG_VERSION").to_string();
        Self { release, versions }
    }
}

/// The last build that each server reported. It is current only on the leader, and only for servers that are reachable.
#[derive(Debug, Default)]
pub struct PeerBuilds(Mutex<BTreeMap<ServerId, Build>>);

impl PeerBuilds {
    /// Returns the build of a server, if it is known.
    pub fn get(&self, server: ServerId) -> Option<Build> {
        let builds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        builds.get(&server).cloned()
    }

    /// Records the build of a server, or that it is unknown.
    pub fn set(&self, server: ServerId, build: Option<Build>) {
        let mut builds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match build {
            Some(build) => builds.insert(server, build),
            None => builds.remove(&server),
        };
    }
}
