//! The deleted, old and standby copies among the volumes that nodes list.

use crate::container::Volume;
use crate::volume_copy::{CopyKind, RetiredName};
use crate::{ApiError, Timestamp};

/// Copies on different nodes that were deleted within this time count as deleted together.
const SIMULTANEOUS_MS_MAX: u64 = 10_000;

impl Volume {
    /// Returns the name of the volume that this is a deleted, old or standby copy of.
    #[must_use]
    pub fn original(&self) -> Option<&str> {
        let short = RetiredName::parse(&self.name)?.volume;
        Some(self.labels.get("gantry.copy-of").map_or(short, String::as_str))
    }

    /// Returns when the retention period of a copy ends.
    #[must_use]
    pub fn expiry(&self) -> Option<Timestamp> {
        let time: jiff::Timestamp = self.labels.get("gantry.expires")?.parse().ok()?;
        Some(Timestamp(time.as_millisecond().unsigned_abs()))
    }

    /// Returns the other deleted copies of volumes with the same name.
    pub fn deleted_siblings<'a>(&'a self, all: &'a [Self]) -> impl Iterator<Item = &'a Self> {
        all.iter().filter(move |other| {
            other.name != self.name
                && CopyKind::of(&other.name) == CopyKind::Deleted
                && other.original() == self.original()
        })
    }

    /// Checks that this copy can become the volume again. `all` has the volumes and copies of all nodes.
    ///
    /// # Errors
    /// Fails if another volume has taken its place.
    pub fn check_undelete(&self, all: &[Self]) -> Result<(), ApiError> {
        // Each node may have its own volume of a name, if these were deleted together.
        let is_simultaneous = |other: &Self| {
            let times = other.expiry().zip(self.expiry());
            times.is_some_and(|(first, second)| first.millis().abs_diff(second.millis()) <= SIMULTANEOUS_MS_MAX)
        };
        let is_alone = !self
            .deleted_siblings(all)
            .any(|other| other.node != self.node && is_simultaneous(other));
        let original = self.original();
        let is_successor =
            |other: &&Self| Some(other.name.as_str()) == original && (is_alone || other.node == self.node);
        all.iter().find(is_successor).map_or(Ok(()), |current| {
            let reason = format!("exists again, on node {}", current.node);
            Err(ApiError::conflict(format!("volume {}", current.name), reason).hint(format!(
                "if a service mounts it, `gantry volume adopt {0} --copy {1}` replaces it and restarts the replicas; otherwise run \
                 `gantry volume rm {0} --node {2}`, and then `gantry volume undelete {1}`",
                current.name, self.name, current.node
            )))
        })
    }
}
