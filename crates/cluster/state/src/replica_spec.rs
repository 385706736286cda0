//! The spec of a replica: that of its revision, with [its own changes](gantry_model::object::TemplateChanges).
//!
//! For example, `web.1` is resized from 1 to 2 CPUs. Its effective spec reserves 2, which is what its node has to provide. Its revision
//! still reserves 1, which is what its successor will need.
//!
//! `cargo xtask tidy` rejects a lookup by the revision number of a replica, so that every reader chooses between them.

use std::borrow::Cow;

use gantry_model::object::{Replica, RevisionRecord};
use gantry_model::spec::ServiceSpec;

use crate::State;

impl State {
    /// Returns [the spec that a replica runs](Replica::effective_spec); `None` if its revision is not retained.
    #[must_use]
    pub fn effective_spec(&self, replica: &Replica) -> Option<Cow<'_, ServiceSpec>> {
        Some(replica.effective_spec(&self.revision_without_changes(replica)?.spec))
    }

    /// Returns [everything that a replica has asked to run](gantry_model::object::TemplateChanges::extended), for decisions about access.
    #[must_use]
    pub fn extended_spec(&self, replica: &Replica) -> Option<Cow<'_, ServiceSpec>> {
        Some(
            replica
                .metadata()
                .changes
                .extended(&self.revision_without_changes(replica)?.spec),
        )
    }

    /// Returns the revision that a replica was created from, whose sizes, images, deadline and placement **may not be the replica's**.
    ///
    /// Use [`Self::effective_spec`], except for a successor, to compute the changes themselves, or to borrow what all replicas of a
    /// revision share: naming, labels, ports and volumes.
    #[must_use]
    pub fn revision_without_changes(&self, replica: &Replica) -> Option<&RevisionRecord> {
        self.revision_of(replica.service, replica.revision)
    }
}
