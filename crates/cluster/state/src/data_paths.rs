//! Finds the services of a namespace that exchange files through a host path.
//!
//! Out of scope: where they are placed (`reconcile`).

use std::path::{Path, PathBuf};

use gantry_model::object::Service;
use gantry_model::spec::DataPath;
use gantry_model::{Name, ServiceId};
use imbl::OrdSet;

use crate::State;
use crate::frontends::set;

/// Services by their [data paths](gantry_model::spec::ServiceSpec::data_paths).
#[derive(Debug, Clone, Default)]
pub(crate) struct DataPathIndex {
    readers: Users,
    writers: Users,
}

/// Paths are ordered by component, so those below a directory directly follow it.
type Users = OrdSet<(Name, PathBuf, ServiceId)>;

impl DataPathIndex {
    /// Adds or removes the entries of a service.
    pub(crate) fn set(&mut self, service: &Service, is_present: bool) {
        // A cron job represents its runs, and a service its one-off commands.
        if service.owner.is_some() || service.spec.is_one_off() {
            return;
        }
        for mount in service.spec.data_paths() {
            let users = match mount.writes {
                true => &mut self.writers,
                false => &mut self.readers,
            };
            let entry = (service.namespace.clone(), mount.path.to_path_buf(), service.id);
            set(users, entry, is_present);
        }
    }
}

/// Iterates over the users of a namespace's paths, starting at `first`.
fn users_from<'a>(
    users: &'a Users,
    namespace: &'a Name,
    first: &Path,
) -> impl Iterator<Item = (&'a Path, ServiceId)> + use<'a> {
    let entries = users.range((namespace.clone(), first.to_path_buf(), ServiceId(0))..);
    entries.map_while(move |(other, path, id)| (other == namespace).then_some((path.as_path(), *id)))
}

/// Iterates over the users of `path`, and of the paths above and below it.
fn overlapping<'a>(users: &'a Users, namespace: &'a Name, path: &'a Path) -> impl Iterator<Item = ServiceId> {
    let above = path.ancestors().skip(1).flat_map(move |ancestor| {
        users_from(users, namespace, ancestor).take_while(move |(other, _)| *other == ancestor)
    });
    let within = users_from(users, namespace, path).take_while(move |(other, _)| other.starts_with(path));
    above.chain(within).map(|(_, id)| id)
}

impl State {
    /// Whether any service of the namespace mounts a data path.
    #[must_use]
    pub fn has_data_paths(&self, namespace: &Name) -> bool {
        let DataPathIndex { readers, writers } = &self.indexes.data_paths;
        [writers, readers]
            .into_iter()
            .any(|users| users_from(users, namespace, Path::new("")).next().is_some())
    }

    /// The other services of its namespace that write what `service` sees through `mount`, or see what it writes. Excludes those that
    /// are being deleted, and may contain duplicates.
    pub fn path_partners<'a>(&'a self, service: &'a Service, mount: DataPath<'a>) -> impl Iterator<Item = &'a Service> {
        let DataPathIndex { readers, writers } = &self.indexes.data_paths;
        let users = [writers].into_iter().chain(mount.writes.then_some(readers));
        users
            .flat_map(move |users| overlapping(users, &service.namespace, mount.path))
            .filter(move |id| *id != service.id && Some(*id) != service.owner)
            .filter_map(move |id| self.service(id))
            .filter(|other| !other.deleting)
    }
}
