//! The names of the volumes that this node should have, so that it never creates one again. Everything here blocks.
//!
//! Each is the name of a symlink in `known-volumes/`, which is outside `volumes/` because that may be a disk that has failed to mount. A
//! known volume without a data directory is *missing*, until the directory is back or a user removes the volume.
//!
//! **Invariant:** a name is added after its volume is durable, and durably removed before the volume is. A loss of power therefore makes
//! no volume missing. A lost name is added again.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use gantry_env::sync_dir;
use gantry_lifecycle::Failure;
use gantry_model::ReplicaId;
use gantry_model::volume_copy::CopyKind;

use super::{ANONYMOUS, shipped};

/// Held while names are added or removed, so that a volume that is being removed is not added again.
static CHANGING: Mutex<()> = Mutex::new(());

/// The volumes that this node should have.
#[derive(Debug, Clone)]
pub(crate) struct KnownVolumes {
    data_dir: PathBuf,
}

impl KnownVolumes {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_path_buf(),
        }
    }

    /// Returns the volumes that are missing.
    pub(crate) fn missing(&self) -> BTreeSet<String> {
        let mut names = names_in(&self.dir());
        names.retain(|name| !name.starts_with('.') && self.is_missing(name));
        names
    }

    /// Fails if a volume is missing.
    pub(crate) fn check(&self, name: &str) -> Result<(), Failure> {
        let remedy = format!("run `gantry volume rm {name}` on this node");
        self.require(name, &format!("volume {name}"), &remedy)
    }

    /// Fails if the anonymous volumes of a standalone container are missing.
    pub(super) fn check_anonymous(&self, container: ReplicaId) -> Result<(), Failure> {
        let what = "an anonymous volume of the container";
        self.require(&format!("{ANONYMOUS}{container}"), what, "create the container again")
    }

    fn require(&self, name: &str, what: &str, remedy: &str) -> Result<(), Failure> {
        if !self.is_missing(name) {
            return Ok(());
        }
        Err(Failure {
            reason: format!(
                "{what} is missing from {}: mount the disk that has it; only if the data is gone, {remedy}",
                self.volumes().display()
            ),
            retryable: true,
        })
    }

    /// Adds the volumes that are new, and removes the names of containers that are gone.
    pub(crate) fn update(&self) -> io::Result<()> {
        let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let known = names_in(&self.dir());
        for name in known.iter().filter(|name| name.starts_with('.')) {
            if !self.belongs_to_container(name) {
                fs::remove_file(self.dir().join(name))?;
            }
        }
        let mut new = names_in(&self.volumes());
        new.retain(|name| !known.contains(name) && self.has_lasting_data(name));
        if new.is_empty() {
            return Ok(());
        }
        for name in &new {
            sync_dir(&self.volumes().join(name))?;
        }
        sync_dir(&self.volumes())?;
        fs::create_dir_all(self.dir())?;
        sync_dir(&self.data_dir)?;
        for name in &new {
            symlink(Path::new("../volumes").join(name), self.dir().join(name))?;
        }
        sync_dir(&self.dir())
    }

    /// Durably removes a name, and then runs `remove`, which takes the volume away.
    pub(crate) fn remove_with<T>(&self, name: &str, remove: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        match fs::remove_file(self.dir().join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.and_then(|()| sync_dir(&self.dir()))?,
        }
        remove()
    }

    /// The name is read again afterwards, because a removal may have come in between.
    fn is_missing(&self, name: &str) -> bool {
        let is_known = || self.dir().join(name).is_symlink();
        is_known() && !self.data(name).exists() && is_known()
    }

    fn has_lasting_data(&self, name: &str) -> bool {
        let is_lasting = match name.starts_with('.') {
            true => self.belongs_to_container(name),
            false => {
                CopyKind::of(name) == CopyKind::Current && !shipped::is_unmodified_copy(&self.volumes().join(name))
            }
        };
        is_lasting && self.data(name).exists()
    }

    /// Those of replicas are scratch space, unless they belong to a slot and so have names of their own.
    fn belongs_to_container(&self, name: &str) -> bool {
        let id = name.strip_prefix(ANONYMOUS);
        id.is_some_and(|id| self.data_dir.join("containers").join(id).exists())
    }

    fn data(&self, name: &str) -> PathBuf {
        match name.starts_with('.') {
            true => self.volumes().join(name),
            false => self.volumes().join(name).join("_data"),
        }
    }

    fn dir(&self) -> PathBuf {
        self.data_dir.join("known-volumes")
    }

    fn volumes(&self) -> PathBuf {
        self.data_dir.join("volumes")
    }
}

/// Lists a directory; one that does not exist is empty.
fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}
