//! The cluster version, the range of versions that a binary supports, and the features that each version adds. See `docs/upgrades.md`.
//!
//! **Invariant:** these are the only version numbers that members exchange. A change to a stored type or a protocol that the previous
//! version cannot ignore is a [`Feature`].

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ApiError, ErrorCode};

/// A version of the stored formats and protocols. It is independent of the release number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The first version, which has no [`Feature`].
    pub const BASE: Self = Self(1);
    /// The newest version that this binary supports.
    pub const LATEST: Self = Self(2);

    /// Returns the version before this one, or [`Self::BASE`].
    #[must_use]
    pub const fn previous(self) -> Self {
        if self.0 > Self::BASE.0 {
            Self(self.0 - 1)
        } else {
            Self::BASE
        }
    }

    /// Returns whether this version has the feature.
    #[must_use]
    pub const fn supports(self, feature: Feature) -> bool {
        feature.since().0 <= self.0
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::BASE
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Something that a version after [`ClusterVersion::BASE`] added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Compressed log entries and snapshot chunks between servers. Nothing stored changes, so each pair of servers negotiates it.
    CompressedReplication,
    /// Agent sessions that a follower relays to the leader.
    RelayedSessions,
    /// Encrypted logs and snapshots, the rotation of their keys, and the unlock key.
    EncryptionAtRest,
    /// A second trusted root, and cross-signed certificates.
    CaRotation,
    /// Changes of the heartbeat interval, the lease and the election timeout.
    Timing,
    /// Services that are stopped without being deleted.
    StoppedServices,
    /// A grace period that a request sets for the replicas that it stops.
    StopTimeout,
    /// Startup, readiness and liveness probes.
    Probes,
    /// Post-start and pre-stop hooks, including the user and the privileges that they run with.
    Hooks,
    /// Volumes that the containers of a replica share.
    SharedVolumes,
    /// The use of another container's volumes or namespaces.
    Joins,
    /// Mounts of images.
    ImageMounts,
    /// The node conditions for memory and PID pressure.
    NodePressure,
    /// A size limit for the writable layer of a container.
    WritableLayerLimit,
    /// Resources of kinds that are only stored.
    GenericResources,
    /// Stored frontends and routes, and services without a frontend.
    Frontends,
    /// One-off commands.
    OneOffs,
    /// The log drivers `journald` and `syslog`.
    LogDrivers,
    /// The time of the last backup, and the record of a recovery.
    Backups,
    /// DNS names of replicas that are not ready, and their hostnames.
    ReplicaNames,
    /// Aliases that only one service resolves.
    LinkAliases,
    /// Host names that end with a dot.
    AbsoluteHostNames,
    /// The subnet of a user-defined network, and the static addresses of standalone containers in it.
    StaticAddresses,
    /// Objects of the Kubernetes API, and the settings that only they use.
    Kubernetes,
    /// Moves of volumes between nodes, and the sizes of volumes.
    VolumeMoves,
    /// Size limits, backups and standby copies of volumes.
    VolumePolicies,
}

impl Feature {
    /// The features that change the assignments of all nodes, so that every agent must support them while they are in use.
    pub const OF_EVERY_AGENT: &[Self] = &[Self::Frontends, Self::CaRotation];

    /// Returns the version that introduced the feature, and its name in messages.
    const fn entry(self) -> (u32, &'static str) {
        match self {
            Self::CompressedReplication => (2, "compressed replication"),
            Self::RelayedSessions => (2, "a relayed agent session"),
            Self::EncryptionAtRest => (2, "encryption at rest"),
            Self::CaRotation => (2, "a CA rotation"),
            Self::Timing => (2, "a change of timing"),
            Self::StoppedServices => (2, "a stopped service"),
            Self::StopTimeout => (2, "a stop timeout"),
            Self::Probes => (2, "a probe"),
            Self::Hooks => (2, "a lifecycle hook"),
            Self::SharedVolumes => (2, "a shared volume"),
            Self::Joins => (2, "sharing the volumes or namespaces of another container"),
            Self::ImageMounts => (2, "an image mount"),
            Self::NodePressure => (2, "memory or PID pressure"),
            Self::WritableLayerLimit => (2, "a writable layer limit"),
            Self::GenericResources => (2, "a generic resource"),
            Self::OneOffs => (2, "a one-off command"),
            Self::LogDrivers => (2, "a log driver"),
            Self::Frontends => (2, "a separate frontend or route"),
            Self::ReplicaNames => (2, "the DNS name of a replica"),
            Self::StaticAddresses => (2, "a network subnet or a static container address"),
            Self::Kubernetes => (2, "a Kubernetes object"),
            Self::VolumeMoves => (2, "a volume move"),
            Self::VolumePolicies => (2, "a size limit, backup or standby copy of a volume"),
            Self::AbsoluteHostNames => (2, "a host name that ends with a dot"),
            Self::LinkAliases => (2, "a link alias"),
            Self::Backups => (2, "a record of a backup or recovery"),
        }
    }

    /// Returns the version that introduced the feature.
    #[must_use]
    pub const fn since(self) -> ClusterVersion {
        ClusterVersion(self.entry().0)
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.entry().1)
    }
}

/// The cluster versions that a server, an agent or a client supports. Written as `1-2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// The oldest version.
    pub min: ClusterVersion,
    /// The newest version.
    pub max: ClusterVersion,
}

impl VersionRange {
    /// The range of this binary.
    pub const CURRENT: Self = Self::up_to(ClusterVersion::LATEST);

    /// Returns the range of a binary whose newest version is `max`.
    #[must_use]
    pub const fn up_to(max: ClusterVersion) -> Self {
        Self {
            min: max.previous(),
            max,
        }
    }

    /// Returns whether the range includes the version.
    #[must_use]
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// Returns whether a binary with this range implements the feature.
    #[must_use]
    pub const fn supports(self, feature: Feature) -> bool {
        self.max.supports(feature)
    }

    /// Checks that this binary implements a feature that `object` uses.
    ///
    /// # Errors
    /// Fails if the feature is newer than the range.
    pub fn check_feature(self, object: impl Into<String>, feature: Feature) -> Result<(), ApiError> {
        if self.supports(feature) {
            return Ok(());
        }
        let reason = format!(
            "{feature} requires version {}, but this binary supports {self}",
            feature.since()
        );
        Err(ApiError::new(ErrorCode::Invalid, object, reason).hint("upgrade gantry on this machine"))
    }

    /// Checks that this binary can work with `peer`, such as `this client`.
    ///
    /// # Errors
    /// Fails if the two have no version in common.
    pub fn check_peer(self, peer: impl Into<String>, theirs: Self) -> Result<(), ApiError> {
        let hint = if theirs.max < self.min {
            format!("upgrade it to a release that supports version {}", self.max)
        } else if theirs.min > self.max {
            format!(
                "use a release that supports version {}, or upgrade the cluster",
                self.max
            )
        } else {
            return Ok(());
        };
        let reason = format!("supports cluster versions {theirs}, but the other side supports {self}");
        Err(ApiError::new(ErrorCode::Invalid, peer, reason).hint(hint))
    }

    /// Checks that a server with this range can use `object`, a cluster or a data directory at `version`.
    ///
    /// # Errors
    /// Fails if the version is outside the range.
    pub fn check_cluster(self, object: impl Into<String>, version: ClusterVersion) -> Result<(), ApiError> {
        let hint = if version > self.max {
            format!("run a release that supports version {version}; a cluster version cannot be lowered")
        } else if version < self.min {
            format!("run a release that supports version {version}, and raise the cluster version first")
        } else {
            return Ok(());
        };
        let reason = format!("is at cluster version {version}, but this binary supports {self}");
        Err(ApiError::new(ErrorCode::Invalid, object, reason).hint(hint))
    }
}

impl Default for VersionRange {
    fn default() -> Self {
        Self::CURRENT
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            return self.max.fmt(formatter);
        }
        write!(formatter, "{}-{}", self.min, self.max)
    }
}

impl FromStr for VersionRange {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (min.parse().map(ClusterVersion), max.parse().map(ClusterVersion)) {
            (Ok(min), Ok(max)) if min <= max => Ok(Self { min, max }),
            _ => Err(ApiError::new(
                ErrorCode::Invalid,
                "version range",
                "expected MIN-MAX, such as 1-2",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(max: u32) -> VersionRange {
        VersionRange::up_to(ClusterVersion(max))
    }

    #[test]
    fn only_adjacent_versions_work_together() {
        let accepted = [3, 4, 5, 6, 7].map(|theirs| range(5).check_peer("peer", range(theirs)).is_ok());
        assert_eq!(accepted, [false, true, true, true, false]);
    }

    #[test]
    fn a_server_uses_only_its_own_version_and_the_previous_one() {
        let accepted = [3, 4, 5, 6].map(|version| range(5).check_cluster("cluster", ClusterVersion(version)).is_ok());
        assert_eq!(accepted, [false, true, true, false]);
    }

    #[test]
    fn ranges_round_trip_as_text() {
        for (max, text) in [(1, "1"), (2, "1-2"), (10, "9-10")] {
            assert_eq!(range(max).to_string(), text);
            assert_eq!(text.parse(), Ok(range(max)));
        }
        for text in ["", "2-1", "1-", "x"] {
            assert!(text.parse::<VersionRange>().is_err(), "{text}");
        }
    }
}
