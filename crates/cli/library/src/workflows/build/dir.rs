//! Lists a directory as context entries with digests.
//!
//! **Invariant:** parents precede their children and names are sorted, so the same directory always yields the same
//! list.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use gantry_dockerfile::IgnoreRules;
use gantry_model::ApiError;
use gantry_model::build::{ContextEntry, ContextEntryKind};

use super::digests::{ContextFile, DigestCache};
use crate::failure::file_error;

/// Permissions, set-id and sticky bits.
const MODE_BITS: u32 = 0o7777;

/// Maps content digests to local files.
#[derive(Debug, Default)]
pub struct FileIndex {
    paths: HashMap<String, PathBuf>,
    /// The digest cache files that were used.
    cache_files: Vec<PathBuf>,
}

impl FileIndex {
    /// Returns the path of a file with this digest.
    pub fn get(&self, digest: &str) -> Option<&Path> {
        self.paths.get(digest).map(PathBuf::as_path)
    }

    /// Deletes the digest caches. Called when a file's content does not match its cached digest.
    pub fn invalidate_caches(&self) {
        for path in &self.cache_files {
            // A missing cache file needs no invalidation.
            let _ = fs::remove_file(path);
        }
    }
}

/// Lists a directory recursively.
///
/// # Errors
/// Fails if an entry cannot be read or represented in a context.
pub fn walk(
    root: &Path,
    rules: &IgnoreRules,
    mut cache: DigestCache,
    files: &mut FileIndex,
) -> Result<Vec<ContextEntry>, ApiError> {
    let mut walker = Walker {
        root,
        rules,
        pending: Vec::new(),
    };
    let mut entries = walker.entries()?;
    let digests = cache.digests(&walker.pending)?;
    files.cache_files.extend(cache.file().map(Path::to_path_buf));
    let mut found = walker.pending.into_iter().zip(digests);
    for entry in &mut entries {
        if let ContextEntryKind::File { digest, .. } = &mut entry.kind {
            let (file, content) = found.next().expect("one digest for each file");
            files.paths.insert(content.clone(), file.full_path);
            *digest = content;
        }
    }
    Ok(entries)
}

struct Walker<'w> {
    root: &'w Path,
    rules: &'w IgnoreRules,
    /// Files that still need a digest, in entry order.
    pending: Vec<ContextFile>,
}

impl Walker<'_> {
    fn entries(&mut self) -> Result<Vec<ContextEntry>, ApiError> {
        let mut entries: Vec<ContextEntry> = Vec::new();
        // For each open directory: its remaining children and, if it is ignored, the length of `entries` after its own.
        let mut levels = vec![(self.children("")?, None)];
        while let Some((children, ignored_at)) = levels.last_mut() {
            let Some(path) = children.next() else {
                // An ignored directory is listed only if an exception re-includes something in it.
                if *ignored_at == Some(entries.len()) {
                    entries.pop();
                }
                levels.pop();
                continue;
            };
            if self.child(path.clone(), &mut entries)? {
                levels.push((
                    self.children(&path)?,
                    self.rules.is_ignored(&path).then_some(entries.len()),
                ));
            }
        }
        Ok(entries)
    }

    /// The paths of a directory's entries, sorted.
    fn children(&self, path: &str) -> Result<std::vec::IntoIter<String>, ApiError> {
        let location = self.root.join(path);
        let read_error = |error: std::io::Error| file_error("be read", &location, &error);
        let mut names = Vec::new();
        for entry in fs::read_dir(&location).map_err(read_error)? {
            match entry.map_err(read_error)?.file_name().into_string() {
                Ok(name) => names.push(name),
                Err(name) if self.is_wholly_ignored(&Path::new(path).join(&name)) => {}
                Err(name) => {
                    let object = location.join(name).display().to_string();
                    let error = ApiError::invalid(object, "file name is not valid UTF-8");
                    return Err(error.hint("rename it, or exclude it with .dockerignore"));
                }
            }
        }
        names.sort_unstable();
        if !path.is_empty() {
            names = names.into_iter().map(|name| format!("{path}/{name}")).collect();
        }
        Ok(names.into_iter())
    }

    /// Whether a path and everything below it is ignored. As in Docker, a wildcard matches bytes that are not UTF-8.
    fn is_wholly_ignored(&self, path: &Path) -> bool {
        if !self.rules.is_ignored(&path.to_string_lossy()) {
            return false;
        }
        let location = self.root.join(path);
        if !self.rules.has_exceptions() || location.is_symlink() {
            return true;
        }
        let mut children = fs::read_dir(location).into_iter().flatten().flatten();
        children.all(|child| self.is_wholly_ignored(&path.join(child.file_name())))
    }

    /// Lists one entry, and returns whether it is a directory to descend into.
    fn child(&mut self, path: String, entries: &mut Vec<ContextEntry>) -> Result<bool, ApiError> {
        let ignored = self.rules.is_ignored(&path);
        if ignored && !self.rules.has_exceptions() {
            return Ok(false);
        }
        let full_path = self.root.join(&path);
        let metadata = match fs::symlink_metadata(&full_path) {
            Ok(metadata) => metadata,
            // Deleted concurrently.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(file_error("be read", &full_path, &error)),
        };
        if metadata.is_dir() {
            entries.push(entry(path, &metadata, ContextEntryKind::Dir));
            return Ok(true);
        }
        // Sockets, pipes and devices are meaningless on another machine.
        if ignored || !(metadata.is_file() || metadata.is_symlink()) {
            return Ok(false);
        }
        let kind = kind(&full_path, &metadata)?;
        entries.push(entry(path.clone(), &metadata, kind));
        if metadata.is_file() {
            self.pending.push(ContextFile {
                path,
                full_path,
                metadata,
            });
        }
        Ok(false)
    }
}

fn kind(location: &Path, metadata: &Metadata) -> Result<ContextEntryKind, ApiError> {
    if metadata.is_symlink() {
        let target = fs::read_link(location).map_err(|error| file_error("be read", location, &error))?;
        let target = target.to_str().map(ToString::to_string);
        let target = target
            .ok_or_else(|| ApiError::invalid(location.display().to_string(), "symlink target is not valid UTF-8"))?;
        return Ok(ContextEntryKind::Link { target });
    }
    Ok(ContextEntryKind::File {
        digest: String::new(),
        size: metadata.len(),
    })
}

fn entry(path: String, metadata: &Metadata, kind: ContextEntryKind) -> ContextEntry {
    ContextEntry {
        path,
        mode: metadata.mode() & MODE_BITS,
        uid: 0,
        gid: 0,
        mtime_ns: metadata
            .mtime()
            .saturating_mul(1_000_000_000)
            .saturating_add(metadata.mtime_nsec()),
        inode: (metadata.is_file() && metadata.nlink() > 1).then(|| metadata.ino()),
        kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workflows::build::digests;

    fn listed(rules: &str, populate: impl Fn(&Path)) -> Result<Vec<String>, ApiError> {
        let location = tempfile::tempdir().expect("temporary directory");
        populate(location.path());
        let rules = IgnoreRules::parse(rules).expect("rules");
        let mut files = FileIndex::default();
        let entries = walk(location.path(), &rules, DigestCache::default(), &mut files)?;
        for entry in &entries {
            if let ContextEntryKind::File { digest, .. } = &entry.kind {
                let location = files.get(digest).expect("a file of that content");
                assert_eq!(digests::digest(location).expect("read"), *digest);
            }
        }
        Ok(entries.into_iter().map(|entry| entry.path).collect())
    }

    fn tree(root: &Path) {
        for dir in ["a/deep", "node_modules/x", "empty"] {
            fs::create_dir_all(root.join(dir)).expect("created");
        }
        for file in [
            "a/deep/one",
            "a/two",
            "node_modules/x/y",
            "node_modules/keep",
            "Dockerfile",
            "z.log",
        ] {
            fs::write(root.join(file), file).expect("written");
        }
        std::os::unix::fs::symlink("a/two", root.join("link")).expect("linked");
    }

    #[test]
    fn parents_come_first_and_ignore_rules_apply() {
        let all = listed("", tree).expect("walked");
        assert_eq!(
            all,
            [
                "Dockerfile",
                "a",
                "a/deep",
                "a/deep/one",
                "a/two",
                "empty",
                "link",
                "node_modules",
                "node_modules/keep",
                "node_modules/x",
                "node_modules/x/y",
                "z.log"
            ]
        );
        let some = listed("node_modules\n*.log\n**/deep", tree).expect("walked");
        assert_eq!(some, ["Dockerfile", "a", "a/two", "empty", "link"]);
        let exception = listed("*\n!node_modules/keep\n!Dockerfile", tree).expect("walked");
        assert_eq!(exception, ["Dockerfile", "node_modules", "node_modules/keep"]);
    }

    #[test]
    fn pipes_and_sockets_are_skipped() {
        let socket = |root: &Path| {
            std::os::unix::net::UnixListener::bind(root.join("s")).expect("bound");
        };
        assert_eq!(listed("", socket).expect("walked"), Vec::<String>::new());
        let pipe = |root: &Path| {
            let path = root.join("p");
            let created = std::process::Command::new("mkfifo").arg(path).status();
            assert!(created.is_ok_and(|status| status.success()));
        };
        assert_eq!(listed("", pipe).expect("walked"), Vec::<String>::new());
    }

    #[test]
    fn non_utf8_name_fails_only_if_it_is_included() {
        use std::os::unix::ffi::OsStrExt;
        let populate = |root: &Path| {
            let dir = root.join("old").join(std::ffi::OsStr::from_bytes(b"caf\xe9.d"));
            fs::create_dir_all(&dir).expect("created");
            fs::write(dir.join("keep"), "").expect("written");
        };
        assert_eq!(listed("old/*.d", populate).expect("walked"), ["old"]);
        assert_eq!(listed("old\n!other", populate).expect("walked"), Vec::<String>::new());
        assert!(listed("", populate).is_err());
        assert!(listed("old\n!**/keep", populate).is_err());
    }
}
