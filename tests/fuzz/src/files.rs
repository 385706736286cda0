//! Observes what a target has done to the file system.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::linked::sha256;

/// How much of a file is compared. Only a sparse one is longer.
const COMPARED_BYTES_MAX: u64 = 4 << 20;

/// A directory `outside` with the file `marker`, beside the directories that a target may write to.
pub(crate) struct Outside {
    path: PathBuf,
    before: [Option<String>; 2],
}

impl Outside {
    pub(crate) fn create(parent: &Path) -> Self {
        let path = parent.join("outside");
        fs::create_dir(&path).expect("the directory can be created");
        fs::write(path.join("marker"), "unchanged").expect("a marker file");
        let before = snapshot(&path);
        Self { path, before }
    }

    /// Checks that it is unchanged, and that it has no more than `siblings` entries beside it.
    pub(crate) fn assert_unchanged(&self, siblings: usize) {
        assert_eq!(snapshot(&self.path), self.before, "files outside have changed");
        let entries = fs::read_dir(self.path.join("..")).expect("readable");
        assert_eq!(entries.count(), 1 + siblings);
    }
}

/// Captures the ctime, which any write, link, chmod or chown advances, and the attributes whose change a coarse clock
/// could hide.
fn snapshot(dir: &Path) -> [Option<String>; 2] {
    [dir.to_path_buf(), dir.join("marker")].map(|path| {
        let file = fs::symlink_metadata(path).ok()?;
        let changed = (file.ctime(), file.ctime_nsec());
        let attributes = (file.mode(), file.uid(), file.nlink(), file.size());
        Some(format!("{changed:?} {attributes:?}"))
    })
}

/// Describes the owner, mode and content of each entry below a directory, as far as its path is not too long to open.
pub(crate) fn tree(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut tree = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(root.join(&directory)).into_iter().flatten().flatten() {
            let status = entry.metadata().expect("a listed entry has metadata");
            let relative = directory.join(entry.file_name());
            let content = if status.is_file() {
                format!("{} {} {:?}", status.size(), status.mtime(), digest_of(&entry.path()))
            } else {
                format!("{} {:?}", status.rdev(), fs::read_link(entry.path()).ok())
            };
            if status.is_dir() {
                pending.push(relative.clone());
            }
            let description = format!("{:o} {}:{} {content}", status.mode(), status.uid(), status.gid());
            tree.insert(relative, description);
        }
    }
    tree
}

fn digest_of(path: &Path) -> Option<String> {
    let mut content = Vec::new();
    File::open(path)
        .ok()?
        .take(COMPARED_BYTES_MAX)
        .read_to_end(&mut content)
        .ok()?;
    Some(sha256(&content).hex())
}
