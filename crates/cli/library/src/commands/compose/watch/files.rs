//! Finds the files of a watch rule that have changed, by comparing scans.
//!
//! Scanning needs no kernel watches, which are limited per user and miss changes on network and shared file systems.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gantry_compose::WatchRule;
use gantry_dockerfile::IgnoreRules;
use gantry_model::ApiError;

/// Version control, and the temporary files of editors.
const ALWAYS_IGNORED: &str =
    "**/.git **/.idea **/*___jb_*___ **/*~ **/.#* **/#*# **/4913 **/.*.sw[n-px] **/.*.kate-swp **/*-go-tmp-umask";

/// What identifies a version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stamp {
    Directory,
    /// The inode, the size, and the time of the last change of content or mode.
    File(u64, u64, i64, i64),
}

/// The watched files of one rule.
pub struct Files {
    root: PathBuf,
    include: IgnoreRules,
    /// Each with the directory that its patterns are relative to.
    ignore: Vec<(PathBuf, IgnoreRules)>,
    /// By path relative to `root`.
    seen: BTreeMap<PathBuf, Stamp>,
    /// The paths that have changed since they were last handled.
    pub changed: BTreeSet<PathBuf>,
    /// What has ceased to be at a path since then, and whether that was a directory.
    vanished: BTreeSet<(PathBuf, bool)>,
    /// A directory at `root` is not in `seen`: its removal must not remove the target, which may hold the image's files.
    is_root_directory: bool,
}

impl Files {
    /// Scans the files of a rule. `context` is the build context of its service, whose `.dockerignore` applies too.
    ///
    /// # Errors
    /// Fails if a pattern is invalid.
    pub fn new(rule: &WatchRule, context: Option<&Path>) -> Result<Self, ApiError> {
        let invalid = |error: gantry_dockerfile::IgnoreError| {
            let object = format!("watch rule for {}", rule.path.display());
            ApiError::invalid(object, error.to_string())
        };
        let patterns = |texts: &[String]| IgnoreRules::from_patterns(texts.iter().map(String::as_str)).map_err(invalid);
        let always = IgnoreRules::from_patterns(ALWAYS_IGNORED.split(' ')).map_err(invalid)?;
        let mut ignore = vec![
            (rule.path.clone(), always),
            (rule.path.clone(), patterns(&rule.ignore)?),
        ];
        if let Some(context) = context
            && let Ok(text) = fs::read_to_string(context.join(".dockerignore"))
        {
            ignore.push((context.to_path_buf(), IgnoreRules::parse(&text).map_err(invalid)?));
        }
        let mut files = Self {
            root: rule.path.clone(),
            include: patterns(&rule.include)?,
            ignore,
            seen: BTreeMap::new(),
            changed: BTreeSet::new(),
            vanished: BTreeSet::new(),
            is_root_directory: false,
        };
        files.scan();
        if !(rule.initial_sync && rule.action.syncs()) {
            files.changed.clear();
        }
        Ok(files)
    }

    /// Returns the number of files and directories.
    pub fn count(&self) -> usize {
        self.seen.len()
    }

    /// Adds to `changed`, and returns whether anything has changed since the last scan.
    pub fn scan(&mut self) -> bool {
        let mut found = BTreeMap::new();
        let mut pending = vec![PathBuf::new()];
        while let Some(relative) = pending.pop() {
            let Ok(metadata) = self.metadata(&relative) else {
                continue;
            };
            let path = self.path(&relative);
            let is_dir = metadata.is_dir();
            let (is_ignored, has_exceptions) = self.exclusion(&path);
            if is_dir && (!is_ignored || has_exceptions) {
                let children = fs::read_dir(&path).into_iter().flatten().flatten();
                pending.extend(children.map(|child| relative.join(child.file_name())));
            }
            let is_root = relative.as_os_str().is_empty();
            let is_included =
                self.include.is_empty() || is_root || self.include.is_ignored(&relative.to_string_lossy());
            if is_ignored || !is_included {
                continue;
            }
            if metadata.is_file() || metadata.is_symlink() {
                let stamp = Stamp::File(metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec());
                found.insert(relative, stamp);
            } else if is_dir && !is_root {
                found.insert(relative, Stamp::Directory);
            }
        }
        let modified = found
            .iter()
            .filter(|(path, stamp)| self.seen.get(*path) != Some(*stamp));
        let removed = self.seen.keys().filter(|path| !found.contains_key(*path));
        let changed: Vec<PathBuf> = modified.map(|(path, _)| path).chain(removed).cloned().collect();
        for path in &changed {
            let is_directory = |stamp: &Stamp| *stamp == Stamp::Directory;
            let before = self.seen.get(path).map(is_directory);
            if before != found.get(path).map(is_directory) {
                self.vanished.extend(before.map(|before| (path.clone(), before)));
            }
        }
        let was_directory = std::mem::replace(&mut self.is_root_directory, self.root.is_dir());
        if was_directory && !self.is_root_directory {
            self.vanished.insert((PathBuf::new(), true));
        }
        self.seen = found;
        let has_changed = !changed.is_empty();
        self.changed.extend(changed);
        has_changed
    }

    /// Marks the changes as handled.
    pub fn forget_changes(&mut self) {
        self.changed.clear();
        // The target of a root that is still missing remains a directory.
        let is_missing = !self.root.exists();
        self.vanished
            .retain(|(path, was_directory)| is_missing && *was_directory && path.as_os_str().is_empty());
    }

    /// Returns whether a directory has replaced a file or a link at the path, or the reverse. A copy cannot overwrite the old entry.
    pub fn has_changed_kind(&self, relative: &Path) -> bool {
        let other = |metadata: fs::Metadata| (relative.to_path_buf(), !metadata.is_dir());
        self.metadata(relative)
            .is_ok_and(|metadata| self.vanished.contains(&other(metadata)))
    }

    /// Returns whether a parent of the path has become a file or a link, through which the path must not be resolved.
    pub fn is_below_file(&self, relative: &Path) -> bool {
        let mut parents = relative.ancestors().skip(1);
        parents.any(|parent| matches!(self.seen.get(parent), Some(Stamp::File(..))))
    }

    /// Returns whether a path is ignored, and whether a path below it may not be.
    fn exclusion(&self, path: &Path) -> (bool, bool) {
        let mut is_ignored = false;
        let mut has_exceptions = true;
        for (base, rules) in &self.ignore {
            if path
                .strip_prefix(base)
                .is_ok_and(|below| rules.is_ignored(&below.to_string_lossy()))
            {
                is_ignored = true;
                has_exceptions &= rules.has_exceptions();
            }
        }
        (is_ignored, has_exceptions)
    }

    /// Returns the local path of an entry of `changed`.
    pub fn path(&self, relative: &Path) -> PathBuf {
        self.root.iter().chain(relative).collect()
    }

    /// Follows a symbolic link only if the rule names it.
    pub fn metadata(&self, relative: &Path) -> io::Result<fs::Metadata> {
        match relative.as_os_str().is_empty() {
            true => fs::metadata(&self.root),
            false => fs::symlink_metadata(self.path(relative)),
        }
    }
}

#[cfg(test)]
mod tests {
    use gantry_compose::WatchAction;

    use super::*;

    #[test]
    fn only_included_files_that_nothing_ignores_are_reported() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        };
        write(".dockerignore", "src/generated.py");
        write("src/old.py", "");
        write("src/same.py", "");
        let rule = WatchRule {
            path: dir.path().join("src"),
            action: WatchAction::Sync,
            target: "/app".to_string(),
            include: vec!["**/*.py".to_string()],
            ignore: vec!["vendor/".to_string()],
            initial_sync: false,
            exec: None,
        };
        let mut files = Files::new(&rule, Some(dir.path())).expect("valid patterns");
        assert!(!files.scan() && files.changed.is_empty());
        for name in ["a/new.py", "notes.txt", "vendor/x.py", "generated.py", ".git/x.py"] {
            write(&format!("src/{name}"), "text");
        }
        fs::remove_file(dir.path().join("src/old.py")).expect("removed");
        assert!(files.scan());
        assert_eq!(files.changed, ["a/new.py", "old.py"].map(PathBuf::from).into());
    }
}
