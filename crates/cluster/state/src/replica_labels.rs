//! The current labels of replicas, and the index of the replicas whose labels differ from those of their templates.
//!
//! A selector finds all other replicas through the labels of their revisions (`frontends`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use gantry_model::object::Replica;
use gantry_model::{Name, ReplicaId, ServiceId};
use imbl::OrdSet;

use crate::State;

/// The replicas that have labels of their own.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicaLabelIndex {
    by_service: OrdSet<(ServiceId, ReplicaId)>,
    /// By a hash of the namespace and of each label that the template lacks, so readers verify an entry.
    by_label: OrdSet<(u64, ReplicaId)>,
}

impl ReplicaLabelIndex {
    /// Replaces one version of a replica with another; `None` if it does not exist.
    pub(crate) fn replace(&mut self, before: Option<&Replica>, after: Option<&Replica>) {
        let before = before.filter(|replica| replica.is_relabeled());
        let after = after.filter(|replica| replica.is_relabeled());
        let [old, new] = [before, after].map(|side| side.map(|replica| (replica.service, &replica.metadata().labels)));
        if old == new {
            return;
        }
        if let Some(replica) = before {
            self.by_service.remove(&(replica.service, replica.id));
            for entry in label_entries(replica) {
                self.by_label.remove(&entry);
            }
        }
        if let Some(replica) = after {
            self.by_service.insert((replica.service, replica.id));
            self.by_label.extend(label_entries(replica));
        }
    }
}

fn label_entries(replica: &Replica) -> impl Iterator<Item = (u64, ReplicaId)> {
    let labels = replica.metadata().labels.set.iter();
    labels.map(move |(key, value)| (hash(&replica.namespace, key, value), replica.id))
}

fn hash(namespace: &Name, key: &str, value: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((namespace.as_str(), key, value))
}

impl State {
    /// The current labels of a replica, without the built-in [`gantry_model::resource::LABEL_SERVICE`].
    #[must_use]
    pub fn replica_labels(&self, replica: &Replica) -> Cow<'_, BTreeMap<String, String>> {
        let own = &replica.metadata().labels;
        match self.revision_without_changes(replica) {
            Some(revision) => own.apply(&revision.spec.template.labels),
            None => Cow::Owned(own.set.clone()),
        }
    }

    /// The replicas of a service whose labels differ from those of their templates, in order of id.
    pub fn relabeled_replicas_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        let range = (service, ReplicaId(0))..=(service, ReplicaId(u64::MAX));
        let entries = self.indexes.replica_labels.by_service.range(range);
        entries.filter_map(|(_, id)| self.replica(*id))
    }

    /// The replicas of a service whose labels are not from one of its templates, because they were relabeled or adopted.
    pub fn individual_replicas_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        let replicas = self.replicas_of(service);
        replicas.filter(|replica| replica.is_relabeled() || replica.metadata().origin.is_some())
    }

    /// The replicas of a namespace that have this label although their templates do not, in order of id.
    #[must_use]
    pub fn replicas_with_own_label(&self, namespace: &Name, key: &str, value: &str) -> Vec<&Replica> {
        let hash = hash(namespace, key, value);
        let range = (hash, ReplicaId(0))..=(hash, ReplicaId(u64::MAX));
        let entries = self.indexes.replica_labels.by_label.range(range);
        let has_label = |replica: &&Replica| {
            replica.namespace == *namespace && replica.metadata().labels.set.get(key).is_some_and(|own| own == value)
        };
        entries
            .filter_map(|(_, id)| self.replica(*id))
            .filter(has_label)
            .collect()
    }
}
