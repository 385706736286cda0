//! Allocates host user ID ranges to containers with their own user namespace. Ranges never overlap, and a container
//! keeps its range for its lifetime because those IDs own the files in its writable layer.
//!
//! The containers and builds of an isolated namespace share one range until the node reboots. Files on disk have the IDs that containers
//! see, so a volume needs no change for another range on another node.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use gantry_env::{WriteOptions, write_checksummed};
use gantry_model::Name;
use gantry_model::spec::UserNamespace;
use gantry_runtime::UserIds;

use crate::data_dir;

/// First allocatable ID: above regular users and `/etc/subuid` ranges, and below the end of systemd's default range for
/// machines (`UIDRangeMax`, 1,879,048,191).
const FIRST: u32 = 1 << 30;
/// End of the allocatable IDs (exclusive).
const END: u32 = 7 << 28;
/// Default range size, as in Docker and Podman.
const COUNT_DEFAULT: u32 = 65_536;
/// The subdirectory with a writable layer that outlasts its container, and with the range of that layer.
pub(super) const KEPT_DIRECTORY: &str = "kept";
/// The file that stores a container's range.
pub(super) const FILE: &str = "user-ids";

/// The user ID ranges in use.
#[derive(Debug, Default)]
pub(super) struct UserRanges {
    taken: Mutex<BTreeMap<u32, u32>>,
    /// The directory, on an in-memory file system, that has a subdirectory for each shared range.
    shared_dir: PathBuf,
}

impl UserRanges {
    /// Adopts the shared ranges under the agent's run directory.
    pub(super) fn open(run_dir: &Path) -> Self {
        let ranges = Self {
            taken: Mutex::default(),
            shared_dir: run_dir.join("user-ids"),
        };
        ranges.adopt(&ranges.shared_dir);
        ranges
    }

    /// Returns the range of an isolated namespace, or for `None` that of the programs which other builds run on the node.
    pub(super) fn shared(&self, namespace: Option<&Name>) -> io::Result<UserIds> {
        // No name starts with a dot.
        let dir = self.shared_dir.join(namespace.map_or(".builds", Name::as_str));
        self.allocate_range(COUNT_DEFAULT, &dir)
    }

    /// Adopts the ranges of all containers under a directory.
    pub(super) fn adopt(&self, dir: &Path) {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if let Some(range) = read(&path).or_else(|| read(&path.join(KEPT_DIRECTORY))) {
                taken.insert(range.first, range.count);
            }
        }
    }

    /// Returns the container's existing range, or allocates a new one.
    pub(super) fn allocate(&self, userns: UserNamespace, dir: &Path) -> io::Result<Option<UserIds>> {
        let UserNamespace::Auto { size } = userns else {
            return Ok(None);
        };
        self.allocate_range(size.unwrap_or(COUNT_DEFAULT).max(1), dir).map(Some)
    }

    fn allocate_range(&self, count: u32, dir: &Path) -> io::Result<UserIds> {
        // Containers that share a range ask for it concurrently.
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(range) = read(dir).filter(|range| range.count == count) {
            return Ok(range);
        }
        let first = find_gap(&taken, count).ok_or_else(|| io::Error::other("no user ID range is available"))?;
        fs::create_dir_all(dir)?;
        // With another range, the container would no longer own the files in its writable layer.
        write_checksummed(
            &dir.join(FILE),
            &serde_json::to_vec(&(first, count))?,
            WriteOptions::PRIVATE,
        )?;
        taken.insert(first, count);
        Ok(UserIds { first, count })
    }

    /// Frees the range of a container whose files have been deleted.
    pub(super) fn release(&self, dir: &Path) {
        if let Some(range) = read(dir) {
            self.taken
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&range.first);
        }
    }
}

fn read(dir: &Path) -> Option<UserIds> {
    let (first, count) = data_dir::read_disposable(&dir.join(FILE))?;
    Some(UserIds { first, count })
}

/// Returns the start of the first gap that is large enough.
fn find_gap(taken: &BTreeMap<u32, u32>, count: u32) -> Option<u32> {
    let mut first = FIRST;
    for (start, length) in taken {
        if start.checked_sub(first).is_some_and(|gap| gap >= count) {
            break;
        }
        first = first.max(start.saturating_add(*length));
    }
    (END.checked_sub(first)? >= count).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO: UserNamespace = UserNamespace::Auto { size: None };

    #[test]
    fn a_namespace_keeps_its_own_range_when_the_agent_restarts() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let first = |ranges: &UserRanges, name: &str| {
            let name = Name::new(name).expect("a name");
            ranges.shared(Some(&name)).expect("allocated").first
        };
        let ranges = UserRanges::open(dir.path());
        assert_eq!([first(&ranges, "a"), first(&ranges, "a")], [FIRST; 2]);
        let next = UserRanges::open(dir.path());
        assert_eq!([first(&next, "b"), first(&next, "a")], [FIRST + COUNT_DEFAULT, FIRST]);
    }

    #[test]
    fn ranges_never_overlap_and_stay_with_their_container() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let at = |name: &str| dir.path().join(name);
        let ranges = UserRanges::default();
        let of = |ranges: &UserRanges, name: &str, userns| {
            ranges
                .allocate(userns, &at(name))
                .expect("allocated")
                .map(|ids| ids.first)
        };
        assert_eq!(of(&ranges, "none", UserNamespace::Node), None);
        let first = of(&ranges, "a", AUTO);
        assert_eq!(first, Some(FIRST));
        assert_eq!(
            of(&ranges, "b", UserNamespace::Auto { size: Some(10) }),
            Some(FIRST + COUNT_DEFAULT)
        );
        assert_eq!(of(&ranges, "a", AUTO), first, "after a restart in place");

        let next = UserRanges::default();
        next.adopt(dir.path());
        assert_eq!(of(&next, "c", AUTO), Some(FIRST + COUNT_DEFAULT + 10));
        next.release(&at("a"));
        fs::remove_dir_all(at("a")).expect("removed");
        assert_eq!(of(&next, "d", AUTO), Some(FIRST), "the gap is reused");
    }
}
