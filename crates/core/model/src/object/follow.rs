//! What a service follows, and which digests it skips.

use super::Service;
use crate::spec::{FollowSpec, ServiceSpec};

/// Number of skipped digests that a service keeps. A tag rarely returns to an older one.
const SKIPPED_MAX: usize = 16;

impl Service {
    /// Returns how its image is updated. Copies of a service, such as the runs of a cron job, are not.
    #[must_use]
    pub fn follow(&self) -> Option<&FollowSpec> {
        let follow = self.spec.image_pull.follow.as_deref()?;
        let is_copy = self.owner.is_some() || self.is_cron_run() || self.spec.is_one_off();
        let is_uncontrolled = self.is_orphan() || self.metadata.single_replica.is_some();
        (!is_copy && !is_uncontrolled && !self.deleting).then_some(follow)
    }

    /// Returns the image of the first container as the manifest has it.
    #[must_use]
    pub fn applied_image(&self) -> &str {
        let applied = self.follow().and_then(|follow| follow.applied_image.as_deref());
        applied.unwrap_or(self.spec.main_image())
    }

    /// Returns whether an update to this digest has failed or was rolled back.
    #[must_use]
    pub fn skips(&self, digest: &str) -> bool {
        let status = self.metadata.follow.as_deref();
        status.is_some_and(|status| status.skipped.iter().any(|skipped| skipped == digest))
    }

    /// Excludes a digest from further updates.
    pub fn skip(&mut self, digest: &str) {
        let skipped = &mut self.metadata.follow.get_or_insert_default().skipped;
        skipped.retain(|earlier| earlier != digest);
        skipped.push(digest.to_string());
        if skipped.len() > SKIPPED_MAX {
            skipped.remove(0);
        }
    }

    /// Keeps the next check from undoing a rollback from `undone` to the current spec.
    pub fn note_rollback(&mut self, undone: &ServiceSpec) {
        if self.follow().is_none() {
            return;
        }
        if let Some(digest) = undone.main_digest() {
            self.skip(digest);
        }
        if let Some(status) = &mut self.metadata.follow {
            let restored = self.spec.main_digest();
            status.skipped.retain(|digest| Some(digest.as_str()) != restored);
        }
    }
}
