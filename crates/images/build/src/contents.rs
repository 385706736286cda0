//! Content-addressed store of build context files, kept between builds so that unchanged files are not transferred
//! again.
//!
//! **Invariant:** a file stored under a digest is complete and matches it: it is written to a temporary file, verified
//! and renamed. Nothing is synced, since a lost file only costs a transfer. A file that a power loss has torn, or that is
//! damaged, counts as missing.
//! **Invariant:** a namespace finds only the files that it has sent itself, so knowing a digest gives it no other's.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use gantry_env::Env;
use gantry_helper::Grant;
use gantry_model::{Digest, DurationMs, Name};
use gantry_sys::path::proc_path;
use sha2::{Digest as _, Sha256};

use crate::error::{BuildError, Result};

/// Files used within this period may belong to a running build.
const IN_USE_WINDOW: DurationMs = DurationMs::secs(3600);

/// The store of context files, by digest.
#[derive(Debug)]
pub struct Contents {
    dir: PathBuf,
    /// The namespace whose files these are; `None` for those of the builds without one.
    namespace: Option<Name>,
    /// In a helper, the descriptor that `dir` names.
    _grant: Option<File>,
}

/// A file being received.
#[derive(Debug)]
pub struct Incoming {
    digest: Digest,
    file: File,
    tmp: PathBuf,
    path: PathBuf,
    hasher: Sha256,
}

impl Contents {
    /// Opens or creates the store in `dir`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).map_err(BuildError::io("create directory", dir))?;
        let contents = Self {
            dir: dir.to_path_buf(),
            namespace: None,
            _grant: None,
        };
        // Remove transfers interrupted by a crash.
        for entry in fs::read_dir(dir).map_err(BuildError::io("list", dir))? {
            let path = entry.map_err(BuildError::io("list", dir))?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                fs::remove_file(&path).map_err(BuildError::io("remove", &path))?;
            }
        }
        Ok(contents)
    }

    /// Returns the part of the store that a namespace uses. Sizes and eviction cover all parts.
    pub(crate) fn of_namespace(&self, namespace: Option<Name>) -> Self {
        Self {
            dir: self.dir.clone(),
            namespace,
            _grant: None,
        }
    }

    pub(crate) const fn namespace(&self) -> Option<&Name> {
        self.namespace.as_ref()
    }

    /// Returns the directory for a helper, which opens it with [`Self::granted`].
    pub(crate) fn grant(&self) -> Result<Grant> {
        Grant::directory(&self.dir).map_err(BuildError::io("open", &self.dir))
    }

    pub(crate) fn granted(dir: File, namespace: Option<Name>) -> Self {
        Self {
            dir: proc_path(&dir),
            namespace,
            _grant: Some(dir),
        }
    }

    /// Creates a file that is deleted when it is closed.
    pub(crate) fn create_unnamed(&self, env: &dyn Env) -> Result<File> {
        let path = self.dir.join(format!("{:016x}.new", env.random_u64()));
        let file = File::create_new(&path).map_err(BuildError::io("create", &path))?;
        remove(&path)?;
        Ok(file)
    }

    fn path(&self, digest: Digest) -> PathBuf {
        match &self.namespace {
            // An extension would mark the file as incomplete, and a name can contain a dot.
            Some(namespace) => self.dir.join(format!(
                "{}-{:x}",
                digest.hex(),
                base16ct::HexDisplay(&Sha256::digest(namespace.as_str()))
            )),
            None => self.dir.join(digest.hex()),
        }
    }

    /// Whether the content is present and intact. Reads the whole file.
    #[must_use]
    pub fn has(&self, digest: Digest, size: u64) -> bool {
        let path = self.path(digest);
        let has_size = fs::metadata(&path).is_ok_and(|found| found.len() == size);
        has_size && File::open(&path).and_then(digest_of).is_ok_and(|found| found == digest)
    }

    /// Starts receiving a file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be created.
    pub fn receive(&self, digest: Digest, env: &dyn Env) -> Result<Incoming> {
        let path = self.path(digest);
        let tmp = self.dir.join(format!("{}-{:016x}.new", digest.hex(), env.random_u64()));
        let file = File::create_new(&tmp).map_err(BuildError::io("create", &tmp))?;
        Ok(Incoming {
            digest,
            file,
            tmp,
            path,
            hasher: Sha256::new(),
        })
    }

    /// Starts receiving a file whose digest is not yet known.
    pub(crate) fn receive_unknown(&self, env: &dyn Env) -> Result<Incoming> {
        let placeholder = Digest::from_bytes([0; 32]);
        self.receive(placeholder, env)
    }

    /// Opens a file and marks it as used.
    pub(crate) fn open_content(&self, digest: Digest) -> Result<File> {
        let path = self.path(digest);
        let file = File::open(&path).map_err(BuildError::io("open", &path))?;
        // The last-use time only affects eviction order, so errors are ignored.
        let _ = nix::sys::stat::futimens(
            &file,
            &nix::sys::time::TimeSpec::UTIME_NOW,
            &nix::sys::time::TimeSpec::UTIME_OMIT,
        );
        Ok(file)
    }

    /// Returns the total size in bytes.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read.
    pub fn size(&self) -> Result<u64> {
        Ok(self.list()?.iter().map(|(_, metadata)| metadata.len()).sum())
    }

    fn list(&self) -> Result<Vec<(PathBuf, fs::Metadata)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(BuildError::io("list", &self.dir))? {
            let entry = entry.map_err(BuildError::io("list", &self.dir))?;
            // Skip files removed concurrently.
            if let Ok(metadata) = entry.metadata() {
                found.push((entry.path(), metadata));
            }
        }
        Ok(found)
    }

    /// Evicts the least recently used files until at most `max_bytes` remain. Files used within [`IN_USE_WINDOW`] are kept,
    /// since a build may be about to open them. Returns the bytes freed.
    pub(crate) fn shrink(&self, max_bytes: u64, env: &dyn Env) -> Result<u64> {
        use std::os::unix::fs::MetadataExt;
        let mut found = self.list()?;
        let mut size: u64 = found.iter().map(|(_, metadata)| metadata.len()).sum();
        if size <= max_bytes {
            return Ok(0);
        }
        let in_use_since = env.now().0.saturating_sub(IN_USE_WINDOW.0) / 1000;
        found.retain(|(path, metadata)| {
            let is_incoming = path.extension().is_some();
            !is_incoming && u64::try_from(metadata.atime()).unwrap_or(0) < in_use_since
        });
        found.sort_by_key(|(_, metadata)| (metadata.atime(), metadata.atime_nsec()));
        let before = size;
        for (path, metadata) in found {
            if size <= max_bytes {
                break;
            }
            remove(&path)?;
            size -= metadata.len();
        }
        Ok(before - size)
    }

    /// Removes files unused for `unused_for` and returns the bytes freed. A build that needs one requests it again.
    pub(crate) fn prune(&self, unused_for: DurationMs, env: &dyn Env, dry_run: bool) -> Result<u64> {
        use std::os::unix::fs::MetadataExt;
        let limit = env.now().0.saturating_sub(unused_for.0);
        let mut freed = 0;
        for (path, metadata) in self.list()? {
            let used_ms = u64::try_from(metadata.atime()).unwrap_or(0).saturating_mul(1000);
            let is_incoming = path.extension().is_some();
            if is_incoming || (used_ms > limit && unused_for.0 > 0) {
                continue;
            }
            if !dry_run {
                remove(&path)?;
            }
            freed += metadata.len();
        }
        Ok(freed)
    }
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(BuildError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

impl Incoming {
    /// Appends bytes.
    ///
    /// # Errors
    /// Returns an error if the write fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        self.file.write_all(bytes).map_err(BuildError::io("write", &self.tmp))
    }

    /// Commits the file under a digest that is now known.
    pub(crate) fn finish_as(mut self, digest: Digest, contents: &Contents) -> Result<()> {
        self.digest = digest;
        self.path = contents.path(digest);
        self.finish()
    }

    /// Verifies the digest and commits the file.
    ///
    /// # Errors
    /// Returns an error if the digest does not match or the rename fails.
    pub fn finish(self) -> Result<()> {
        let found = Digest::from_bytes(self.hasher.clone().finalize().into());
        if found != self.digest {
            return Err(BuildError::DigestMismatch {
                what: "build context file".to_string(),
                expected: self.digest.to_string(),
                found,
            });
        }
        fs::rename(&self.tmp, &self.path).map_err(BuildError::io("rename a file to", &self.path))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        // The file no longer exists if it was committed; a leftover is removed at the next start.
        let _ = fs::remove_file(&self.tmp);
    }
}

/// Returns the digest of a reader's content.
pub(crate) fn digest_of(mut source: impl Read) -> io::Result<Digest> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 128 << 10];
    loop {
        match source.read(&mut buffer) {
            Ok(0) => return Ok(Digest::from_bytes(hasher.finalize().into())),
            Ok(length) => hasher.update(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_env::System;

    fn receive(contents: &Contents, digest: Digest, bytes: &[u8]) -> Result<()> {
        let mut incoming = contents.receive(digest, &System)?;
        incoming.write(bytes)?;
        incoming.finish()
    }

    #[test]
    fn shrink_evicts_least_recently_used_files() {
        use std::time::{Duration, UNIX_EPOCH};
        let dir = tempfile::tempdir().expect("temporary directory");
        let contents = Contents::open(dir.path()).expect("opens");
        let put = |text: &[u8], used: Option<u64>| {
            let digest = digest_of(text).expect("digest");
            receive(&contents, digest, text).expect("stored");
            let file = File::options().write(true).open(contents.path(digest)).expect("open");
            if let Some(used) = used {
                let times = fs::FileTimes::new().set_accessed(UNIX_EPOCH + Duration::from_secs(used));
                file.set_times(times).expect("times");
            }
            digest
        };
        let new = put(b"newer", Some(2000));
        let old = put(b"older", Some(1000));
        let fresh = put(b"fresh", None);
        let shrink = |max_bytes| contents.shrink(max_bytes, &System).expect("shrinks");
        assert_eq!(shrink(15), 0, "within the limit");
        assert_eq!(shrink(14), 5);
        // `has` would read the file, which counts as a use.
        assert!(contents.path(new).exists() && !contents.has(old, 5));
        assert_eq!(shrink(0), 5, "recently used files are kept");
        assert!(!contents.has(new, 5) && contents.has(fresh, 5));
    }

    #[test]
    fn a_namespace_finds_only_its_own_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let shared = Contents::open(dir.path()).expect("opens");
        let [own, other] = ["a.b", "c"].map(|name| shared.of_namespace(Name::new(name).ok()));
        let digest = digest_of(&b"hello"[..]).expect("digest");
        receive(&own, digest, b"hello").expect("stored");
        assert_eq!(
            [&own, &other, &shared].map(|part| part.has(digest, 5)),
            [true, false, false]
        );
        assert_eq!(shared.prune(DurationMs(0), &System, false).expect("prunes"), 5);
    }

    #[test]
    fn rejects_content_with_the_wrong_digest() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let contents = Contents::open(dir.path()).expect("opens");
        let digest = digest_of(&b"hello"[..]).expect("digest");
        let error = receive(&contents, digest, b"hullo").expect_err("digest mismatch");
        assert!(matches!(error, BuildError::DigestMismatch { .. }), "{error}");
        assert!(!contents.has(digest, 5));
        assert_eq!(fs::read_dir(dir.path()).expect("directory").count(), 0);
        receive(&contents, digest, b"hello").expect("digest matches");
        assert!(contents.has(digest, 5) && !contents.has(digest, 4));
        fs::write(contents.path(digest), [0; 5]).expect("torn");
        assert!(!contents.has(digest, 5));
        assert_eq!(contents.size().expect("size"), 5);
        assert_eq!(contents.prune(DurationMs::secs(60), &System, false).expect("prunes"), 0);
        assert_eq!(contents.prune(DurationMs(0), &System, false).expect("prunes"), 5);
        assert!(!contents.has(digest, 5));
    }
}
