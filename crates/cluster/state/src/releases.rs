//! The releases of projects. Their content is derived from the services, with which they share their specs.
//!
//! Out of scope: when a release is stored or deleted, and rollbacks (`leader`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::object::{DataRecord, LeftVolumes, Release, Service};
use gantry_model::resource::DataEntries;
use gantry_model::spec::{DataKind, anonymous_service_prefix};
use gantry_model::{DataId, Name, NodeId};

use crate::{Change, Key, Object, State};

impl State {
    /// The retained releases of a project, oldest first.
    pub fn releases(&self, namespace: &Name) -> impl DoubleEndedIterator<Item = &Release> + use<'_> {
        let key = |number| Key::Release(namespace.to_string(), number);
        let stored = self.objects.range(key(0)..=key(u32::MAX));
        let releases: Vec<&Release> = stored.filter_map(|(_, stored)| stored.object.as_release()).collect();
        releases.into_iter()
    }

    /// One release of a project.
    #[must_use]
    pub fn release(&self, namespace: &Name, number: u32) -> Option<&Release> {
        let stored = self.objects.get(&Key::Release(namespace.to_string(), number))?;
        stored.object.as_release()
    }

    /// Adds what a write has left out: from the stored release, or for a new one from the services as they are now.
    pub(crate) fn fill_in_release(&self, release: &mut Release) {
        let stored = self.release(&release.namespace, release.number);
        for (name, spec) in release.services.iter_mut().filter(|(_, spec)| spec.is_none()) {
            let current = || {
                self.service_named(&release.namespace, name)
                    .map(|service| &service.spec)
            };
            *spec = stored.map_or_else(current, |stored| stored.spec(name)).cloned();
        }
        release.services.retain(|_, spec| spec.is_some());
        if let Some(stored) = stored {
            release.data.clone_from(&stored.data);
            release.left_volumes.clone_from(&stored.left_volumes);
            return;
        }
        let versions: BTreeSet<DataId> = release.specs().flat_map(|(_, spec)| spec.data_versions()).collect();
        let records = versions.into_iter().filter_map(|id| self.data(id));
        release.data = records.map(without_secret).collect();
    }

    /// Notes in the releases of a deleted service where its anonymous volumes are. To be called before their records are deleted.
    pub(crate) fn keep_left_volumes(&mut self, service: &Service, changes: &mut Vec<Change>) {
        let prefix = anonymous_service_prefix(service.id);
        let kept = self
            .volumes(&prefix)
            .filter(|record| record.deleted_at.is_none() && record.lost.is_none() && record.used);
        let nodes: BTreeMap<String, NodeId> = kept.map(|record| (record.key.clone(), record.node)).collect();
        if nodes.is_empty() || service.spec.behavior.outside_project() {
            return;
        }
        let left = Arc::new(LeftVolumes {
            service: service.id,
            nodes,
        });
        let releases = self.releases(&service.namespace);
        let releases: Vec<Release> = releases
            .filter(|release| release.services.contains_key(&service.name))
            .cloned()
            .collect();
        for mut release in releases {
            release.left_volumes.insert(service.name.clone(), Arc::clone(&left));
            let object = Object::from(release);
            self.store(object.key(), Arc::new(object), changes);
        }
    }
}

fn without_secret(record: &DataRecord) -> DataRecord {
    let data = match record.kind {
        DataKind::Config => record.data.clone(),
        DataKind::Secret => DataEntries::default(),
    };
    DataRecord { data, ..record.clone() }
}
