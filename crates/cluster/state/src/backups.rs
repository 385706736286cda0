//! Reads the backup policies of volumes, and which repositories have their snapshots.
//!
//! Out of scope: when a backup is due, and all writes (`leader`).

use gantry_model::Name;
use gantry_model::object::{BackupSeries, Service, VolumeRecord};
use gantry_model::spec::{BackupPolicy, Mode};

use crate::{Key, Object, State};

impl State {
    /// The volume's backup policy, and the namespace of its secret: that of its users, or the stored one while none declares the volume.
    #[must_use]
    pub fn backup_policy<'a>(&'a self, record: &'a VolumeRecord) -> Option<(&'a Name, &'a BackupPolicy)> {
        let mut policies = self.volume_policies(record).into_iter();
        let applied = policies.find_map(|(service, policy)| Some((&service.namespace, policy.backup.as_ref()?)));
        applied.or_else(|| {
            let status = record.backup.as_deref().filter(|_| record.deleted_at.is_none())?;
            (!self.is_declared(record, &status.namespace)).then_some((&status.namespace, &status.policy))
        })
    }

    /// Whether a service of the namespace decides on the volume's policy.
    #[must_use]
    pub fn is_declared(&self, record: &VolumeRecord, namespace: &Name) -> bool {
        let declares = |user: &Service| {
            let spec = &user.spec;
            // Jobs and DaemonSets do not carry the policy of their claims.
            let is_passive = spec.behavior.claimed_volumes() && !matches!(spec.mode, Mode::Replicated { .. });
            user.namespace == *namespace
                && !spec.is_one_off()
                && !is_passive
                && (spec.declares_volume(namespace, &record.name) || spec.attaches(&record.name))
        };
        self.users_of(record).into_iter().any(declares)
    }

    /// The ID of the repository that a [location](BackupPolicy::location) was last seen to have.
    #[must_use]
    pub fn repository_id(&self, location: &str) -> Option<&str> {
        let series = self.newest_series(BackupSeries::key_of(location, ""), |series| series.location == location)?;
        Some(&series.repository)
    }

    /// The selected series that was stored last. It reads all of them.
    pub fn find_backup_series(&self, is_selected: impl Fn(&BackupSeries) -> bool) -> Option<&BackupSeries> {
        self.newest_series(String::new(), is_selected)
    }

    fn newest_series(&self, prefix: String, is_selected: impl Fn(&BackupSeries) -> bool) -> Option<&BackupSeries> {
        let following = self.objects.range(Key::BackupSeries(prefix.clone())..);
        let within = following.map_while(|(key, stored)| match (key, stored.object.as_ref()) {
            (Key::BackupSeries(key), Object::BackupSeries(series)) if key.starts_with(&prefix) => {
                Some((stored.modified, series.as_ref()))
            }
            _ => None,
        });
        let selected = within.filter(|(_, series)| is_selected(series));
        selected.max_by_key(|(modified, _)| *modified).map(|(_, series)| series)
    }
}
