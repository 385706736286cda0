//! Interning of equal parts of stored objects.
//!
//! Objects deserialized from the log or a snapshot own a copy of every part. In a large cluster such copies would be
//! most of the state: each replica holds its service's name and a placement explanation, and each service holds the
//! spec of its revision.
//!
//! **Invariant:** interning never changes an object's value.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::Name;
use gantry_model::explain::Explanation;
use gantry_model::object::{Replica, Service};

use crate::{Object, State};

/// Interns the replica explanations of one entry or snapshot by summary. Typically many replicas share a few
/// explanations.
#[derive(Debug, Default)]
pub(crate) struct ExplanationInterner(BTreeMap<String, Arc<Explanation>>);

impl ExplanationInterner {
    /// Returns an equal explanation, sharing the allocation of an earlier one if possible.
    pub(crate) fn intern(&mut self, seen: Option<&Arc<Explanation>>) -> Option<Arc<Explanation>> {
        let seen = seen?;
        if let Some(known) = self.0.get(&seen.summary).filter(|known| *known == seen) {
            return Some(known.clone());
        }
        self.0.insert(seen.summary.clone(), seen.clone());
        Some(seen.clone())
    }
}

impl State {
    /// Like [`State::intern`], for a replica.
    pub(crate) fn intern_replica(&self, replica: &mut Replica, seen: &mut ExplanationInterner) {
        replica.explanation = seen.intern(replica.explanation.as_ref());
        if let Some(service) = self.service(replica.service) {
            intern_names(replica, service);
        }
    }

    /// Replaces parts of an object that is about to be stored with equal parts that are already stored.
    pub(crate) fn intern(&self, object: &mut Object, seen: &mut ExplanationInterner) {
        match object {
            Object::Replica(replica) => self.intern_replica(replica, seen),
            Object::Service(service) => {
                if let Some(revision) = self.revision_of(service.id, service.revision) {
                    intern(&mut service.spec, &revision.spec);
                }
            }
            Object::Revision(revision) => {
                if let Some(service) = self.service(revision.service) {
                    intern(&mut revision.spec, &service.spec);
                }
            }
            Object::Resource(resource) => {
                if let Some(object) = resource.data_mut()
                    && let Some(version) = object.version.and_then(|id| self.data(id))
                {
                    intern(&mut object.data, &version.data);
                }
            }
            Object::Release(release) => {
                if let Some(earlier) = self.releases(&release.namespace).next_back() {
                    for (name, spec) in &mut release.services {
                        if let Some((own, known)) = spec.as_mut().zip(earlier.spec(name)) {
                            intern(own, known);
                        }
                    }
                }
                for record in &mut release.data {
                    if let Some(version) = self.data(record.id) {
                        intern(&mut record.data, &version.data);
                    }
                }
            }
            Object::Cluster(_)
            | Object::Node(_)
            | Object::Data(_)
            | Object::Volume(_)
            | Object::VolumeMove(_)
            | Object::BackupSeries(_)
            | Object::CsiAttachment(_)
            | Object::RecoverableVolume(_)
            | Object::Image(_)
            | Object::Tag(_)
            | Object::Status(_)
            | Object::UsageEstimate(_)
            | Object::Machine(_)
            | Object::Identity(_)
            | Object::Channel(_)
            | Object::SignIn(_)
            | Object::Token(_)
            | Object::Registry(_) => {}
        }
    }
}

fn intern_names(replica: &mut Replica, service: &Service) {
    let names: [(&mut Name, &Name); 2] = [
        (&mut replica.namespace, &service.namespace),
        (&mut replica.service_name, &service.name),
    ];
    for (own, name) in names {
        if own == name {
            own.clone_from(name);
        }
    }
}

fn intern<T: PartialEq>(own: &mut Arc<T>, known: &Arc<T>) {
    if !Arc::ptr_eq(own, known) && own == known {
        own.clone_from(known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_explanations_share_one_allocation() {
        let mut known = ExplanationInterner::default();
        let mut intern_summary = |summary: &str| {
            let seen = Arc::new(Explanation {
                summary: summary.to_string(),
                ..Explanation::default()
            });
            known.intern(Some(&seen)).expect("an explanation was passed")
        };
        let seen = ["full", "drained", "drained", "full"].map(&mut intern_summary);
        assert!(Arc::ptr_eq(&seen[0], &seen[3]) && Arc::ptr_eq(&seen[1], &seen[2]));
        assert_eq!(
            (seen[0].summary.as_str(), seen[2].summary.as_str()),
            ("full", "drained")
        );
        assert_eq!(known.intern(None), None);
    }
}
