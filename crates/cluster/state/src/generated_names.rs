//! Finds a replica by its [generated name](generated_name). The index has an entry per revision, and none per replica.

use std::collections::BTreeSet;
use std::hash::Hasher;

use gantry_model::object::{Replica, RevisionRecord};
use gantry_model::spec::generated_name;
use gantry_model::{Name, ServiceId};

use crate::State;

/// The hash of the stem of a revision's names, its service and its number.
pub(crate) type StemEntry = (u64, ServiceId, u32);

/// Returns the index entry of a revision whose replicas have generated names.
pub(crate) fn entry(revision: &RevisionRecord) -> Option<StemEntry> {
    let prefix = revision.spec.template.identity.generated_prefix()?;
    Some((hash(generated_name::stem(prefix)), revision.service, revision.number))
}

fn hash(stem: &str) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(stem.as_bytes());
    hasher.finish()
}

impl State {
    /// Returns the services of a namespace that may generate this name.
    #[must_use]
    pub fn services_generating(&self, namespace: &Name, name: &str) -> BTreeSet<ServiceId> {
        let stems = generated_name::parse(name).into_iter().flat_map(|(stems, _)| stems);
        let entries = stems.map(hash).flat_map(|stem| {
            let range = (stem, ServiceId(0), 0)..=(stem, ServiceId(u64::MAX), u32::MAX);
            self.indexes.name_stems.range(range)
        });
        let services = entries.filter_map(|(_, id, _)| self.service(*id));
        services
            .filter(|service| service.namespace == *namespace)
            .map(|service| service.id)
            .collect()
    }

    /// Returns the replica of a namespace for which this name was generated.
    #[must_use]
    pub fn replica_generated_as(&self, namespace: &Name, name: &str) -> Option<&Replica> {
        let (_, ids) = generated_name::parse(name)?;
        let services = self.services_generating(namespace, name).into_iter();
        let mut candidates = services.flat_map(|service| {
            let unclustered = self.indexes.unclustered_of(service).filter(|id| ids.contains(id));
            let clustered = self.objects.clustered_replicas_in(service, ids.clone());
            clustered.chain(unclustered.filter_map(|id| self.replica(id)))
        });
        candidates.find(|replica| {
            let revision = self.revision_without_changes(replica);
            let own = revision.and_then(|revision| revision.spec.template.identity.name(replica.id, replica.slot));
            own.as_deref() == Some(name)
        })
    }
}
