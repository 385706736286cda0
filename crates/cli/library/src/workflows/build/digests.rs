//! A cache of file digests keyed by `stat(2)` data, so that an unchanged context is not read again on the next build.
//!
//! **Invariant:** a cached digest is valid only while the file's device, inode, size, mtime and ctime are unchanged,
//! and only if the file was stable when it was read. A file modified within [`RACY_INTERVAL`] of being read could change again
//! without a new timestamp (the same rule as in git's index).
//!
//! Losing the cache only costs a re-read, so it is never synced and its errors are ignored.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::{ApiError, Digest, DurationMs, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::failure::file_error;

/// The coarsest timestamp granularity of any filesystem (FAT).
const RACY_INTERVAL: DurationMs = DurationMs::secs(2);

/// Size of the read buffer used for hashing.
const READ_BYTES: usize = 256 * 1024;

/// Minimum number of files per thread. Fewer files are read faster than a thread starts.
const FILES_PER_THREAD: usize = 16;

/// Maximum number of cached directories. The least recently used are evicted.
const DIRS_MAX: usize = 64;

/// The `stat(2)` fields that reveal a change to a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileStamp(u64, u64, u64, i64, i64);

impl FileStamp {
    fn of(metadata: &Metadata) -> Self {
        let nanos = |seconds: i64, nanos: i64| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        Self(
            metadata.dev(),
            metadata.ino(),
            metadata.len(),
            nanos(metadata.mtime(), metadata.mtime_nsec()),
            nanos(metadata.ctime(), metadata.ctime_nsec()),
        )
    }

    /// Returns whether any change after `at` would result in a different timestamp.
    fn is_stable(&self, at: Timestamp) -> bool {
        let stable_before = i128::from(at.0.saturating_sub(RACY_INTERVAL.0)) * 1_000_000;
        i128::from(self.3.max(self.4)) < stable_before
    }
}

/// The cached digests of one directory's files, by relative path.
#[derive(Debug, Default)]
pub struct DigestCache {
    /// The cache file. `None` for temporary directories.
    file: Option<PathBuf>,
    digests: HashMap<String, (FileStamp, String)>,
    is_layout: bool,
}

impl DigestCache {
    /// Loads the cache for a directory.
    pub fn load(dir: &Path) -> Self {
        Self::load_from(cache_dir(), dir)
    }

    fn load_from(cache: Option<PathBuf>, dir: &Path) -> Self {
        let file = cache.zip(dir.canonicalize().ok()).map(|(cache, dir)| {
            let name = Digest::from_bytes(Sha256::digest(dir.as_os_str().as_bytes()).into());
            cache.join(format!("{}.json", name.hex()))
        });
        let read = |path: &PathBuf| serde_json::from_slice(&fs::read(path).ok()?).ok();
        let digests = file.as_ref().and_then(read).unwrap_or_default();
        Self {
            file,
            digests,
            is_layout: false,
        }
    }

    /// Returns a cache for an image layout, whose blobs are named by digest. Contents are verified when they are sent.
    pub fn for_layout() -> Self {
        Self {
            is_layout: true,
            ..Self::default()
        }
    }

    fn by_name(&self, path: &str) -> Option<String> {
        let name = path.strip_prefix("blobs/sha256/").filter(|_| self.is_layout)?;
        Digest::from_hex(name).map(|digest| digest.to_string())
    }

    /// Returns the digests of `files` in order. Uncached files are hashed in parallel on all CPUs.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn digests(&mut self, files: &[ContextFile]) -> Result<Vec<String>, ApiError> {
        // Take the time before reading, so that files modified from now on count as unstable.
        let now = System.now();
        let states: Vec<FileStamp> = files.iter().map(|file| FileStamp::of(&file.metadata)).collect();
        let cached = |file: &ContextFile, state: &FileStamp| {
            let (at, digest) = self.digests.get(&file.path)?;
            (at == state).then(|| digest.clone())
        };
        let known =
            |(file, state): (&ContextFile, &FileStamp)| self.by_name(&file.path).or_else(|| cached(file, state));
        let mut digests: Vec<Option<String>> = files.iter().zip(&states).map(known).collect();
        let unknown: Vec<usize> = (0..files.len()).filter(|index| digests[*index].is_none()).collect();
        let paths: Vec<&Path> = unknown.iter().map(|index| files[*index].full_path.as_path()).collect();
        for (index, digest) in unknown.iter().zip(read_all(&paths)?) {
            digests[*index] = Some(digest.to_string());
        }
        let digests: Vec<String> = digests.into_iter().flatten().collect();
        if !unknown.is_empty() || self.digests.len() > files.len() {
            let stable = files.iter().zip(states).zip(&digests);
            let stable: HashMap<_, _> = stable
                .filter(|((_, state), _)| state.is_stable(now))
                .map(|((file, state), digest)| (file.path.clone(), (state, digest.clone())))
                .collect();
            // Recently modified files are re-read until they are stable, which does not require rewriting the cache.
            if stable != self.digests {
                self.digests = stable;
                // On failure, the digests are recomputed next time.
                let _ = self.save();
            }
        }
        Ok(digests)
    }

    fn save(&self) -> io::Result<()> {
        let Some((file, dir)) = self.file.as_ref().and_then(|file| Some((file, file.parent()?))) else {
            return Ok(());
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let sorted: BTreeMap<_, _> = self.digests.iter().collect();
        let options = WriteOptions::PRIVATE.unsynced().concurrent();
        let written = write_atomic(file, &serde_json::to_vec(&sorted)?, options);
        evict_oldest(dir)?;
        written
    }

    /// Returns the path of the cache file, so that a stale cache can be deleted.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }
}

fn evict_oldest(dir: &Path) -> io::Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        found.push((entry.metadata()?.modified()?, entry.path()));
    }
    found.sort_unstable();
    for (_, path) in found.iter().take(found.len().saturating_sub(DIRS_MAX)) {
        fs::remove_file(path)?;
    }
    Ok(())
}

/// Follows the XDG Base Directory Specification.
fn cache_dir() -> Option<PathBuf> {
    let env_path = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let cache = env_path("XDG_CACHE_HOME").or_else(|| Some(env_path("HOME")?.join(".cache")))?;
    Some(cache.join("gantry/contexts"))
}

/// A file found in a context directory.
#[derive(Debug)]
pub struct ContextFile {
    /// Path relative to the directory.
    pub path: String,
    /// Path on this machine.
    pub full_path: PathBuf,
    /// The file's `stat(2)` data.
    pub metadata: Metadata,
}

fn read_all(paths: &[&Path]) -> Result<Vec<Digest>, ApiError> {
    let workers = std::thread::available_parallelism().map_or(1, |count| count.get());
    let workers = workers.min(paths.len().div_ceil(FILES_PER_THREAD));
    if workers < 2 {
        let mut buffer = vec![0; READ_BYTES];
        return paths.iter().map(|path| read(path, &mut buffer)).collect();
    }
    let next = AtomicUsize::new(0);
    let found: Mutex<Vec<(usize, Result<Digest, ApiError>)>> = Mutex::new(Vec::with_capacity(paths.len()));
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                let mut own = Vec::new();
                let mut buffer = vec![0; READ_BYTES];
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(path) = paths.get(index) else { break };
                    own.push((index, read(path, &mut buffer)));
                }
                found.lock().expect("no worker panics").append(&mut own);
            });
        }
    });
    let mut found = found.into_inner().expect("no worker panics");
    found.sort_unstable_by_key(|(index, _)| *index);
    found.into_iter().map(|(_, digest)| digest).collect()
}

fn read(path: &Path, buffer: &mut [u8]) -> Result<Digest, ApiError> {
    let read_error = |error: io::Error| file_error("be read", path, &error);
    let mut file = File::open(path).map_err(read_error)?;
    let mut hasher = Sha256::new();
    loop {
        match file.read(buffer).map_err(read_error)? {
            0 => return Ok(Digest::from_bytes(hasher.finalize().into())),
            count => hasher.update(&buffer[..count]),
        }
    }
}

/// Returns the digest of a file's content.
#[cfg(test)]
pub fn digest(path: &Path) -> Result<String, ApiError> {
    read(path, &mut vec![0; READ_BYTES]).map(|digest| digest.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        root: tempfile::TempDir,
        cache: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                root: tempfile::tempdir().expect("temporary directory"),
                cache: tempfile::tempdir().expect("temporary directory"),
            }
        }

        /// Writes a file and returns its path.
        fn write(&self, name: &str, content: &str) -> PathBuf {
            let path = self.root.path().join(name);
            fs::write(&path, content).expect("written");
            path
        }

        fn known(&self) -> DigestCache {
            DigestCache::load_from(Some(self.cache.path().to_path_buf()), self.root.path())
        }

        fn found(&self, name: &str) -> ContextFile {
            let full_path = self.root.path().join(name);
            ContextFile {
                path: name.to_string(),
                metadata: fs::symlink_metadata(&full_path).expect("file exists"),
                full_path,
            }
        }

        fn digest(&self, name: &str) -> String {
            let digests = self.known().digests(&[self.found(name)]).expect("read");
            digests.into_iter().next().expect("one for each file")
        }
    }

    #[test]
    fn digests_match_the_content_with_and_without_cache() {
        let dir = Fixture::new();
        for number in 0..100 {
            dir.write(&number.to_string(), &format!("content {number}"));
        }
        let files: Vec<ContextFile> = (0..100).map(|number| dir.found(&number.to_string())).collect();
        let fresh = dir.known().digests(&files).expect("read");
        let again = dir.known().digests(&files).expect("read");
        let expected: Vec<String> = files
            .iter()
            .map(|file| digest(&file.full_path).expect("read"))
            .collect();
        assert_eq!((&fresh, &again), (&expected, &expected));
    }

    #[test]
    fn recently_modified_file_is_not_cached() {
        let dir = Fixture::new();
        let path = dir.write("a", "one");
        let before = dir.digest("a");
        assert!(dir.known().digests.is_empty());
        fs::write(path, "two").expect("written");
        assert_ne!(dir.digest("a"), before);
    }

    #[test]
    fn cached_digest_is_used_only_while_the_file_is_unchanged() {
        let dir = Fixture::new();
        dir.write("a", "one");
        let state = FileStamp::of(&dir.found("a").metadata);
        let mut known = dir.known();
        known
            .digests
            .insert("a".to_string(), (state.clone(), "remembered".to_string()));
        known.save().expect("saved");
        assert_eq!(dir.digest("a"), "remembered");
        for other in [
            FileStamp(state.0 + 1, state.1, state.2, state.3, state.4),
            FileStamp(state.0, state.1 + 1, state.2, state.3, state.4),
            FileStamp(state.0, state.1, state.2 + 1, state.3, state.4),
            FileStamp(state.0, state.1, state.2, state.3 - 1, state.4),
            FileStamp(state.0, state.1, state.2, state.3, state.4 - 1),
        ] {
            let mut known = dir.known();
            known.digests.insert("a".to_string(), (other, "remembered".to_string()));
            known.save().expect("saved");
            assert_eq!(dir.digest("a"), digest(&dir.found("a").full_path).expect("read"));
        }
    }

    #[test]
    fn file_is_stable_only_after_the_racy_interval() {
        let at = |seconds: u64| Timestamp(seconds * 1000);
        let state = |mtime: i64, ctime: i64| FileStamp(0, 0, 0, mtime * 1_000_000_000, ctime * 1_000_000_000);
        assert!(state(10, 10).is_stable(at(13)));
        assert!(!state(10, 10).is_stable(at(12)));
        assert!(!state(1, 12).is_stable(at(13)), "only the mtime was set back");
        assert!(!state(99, 1).is_stable(at(13)), "the mtime is in the future");
    }

    #[test]
    fn corrupt_cache_is_ignored_and_old_caches_are_evicted() {
        let dir = Fixture::new();
        dir.write("a", "one");
        let file = dir.known().file().expect("a file").to_path_buf();
        fs::write(&file, "{").expect("written");
        assert_eq!(dir.digest("a"), digest(&dir.found("a").full_path).expect("read"));
        for number in 0..DIRS_MAX + 5 {
            fs::write(dir.cache.path().join(format!("{number}.json")), "{}").expect("written");
        }
        dir.known().save().expect("saved");
        assert_eq!(fs::read_dir(dir.cache.path()).expect("listed").count(), DIRS_MAX);
        assert!(file.exists(), "the newest cache is kept");
    }
}
