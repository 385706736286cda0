//! `--cache-to type=local`: exports the build cache to a local directory as an OCI image layout.
//!
//! **Invariant:** the old cache is kept until the new one is complete, and a layout that is not a build cache is never
//! replaced.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gantry_model::build::CACHE_ANNOTATION;
use gantry_model::spec::{BuildCache, BuildSpec};
use gantry_model::{ApiError, Digest};

use super::sink::Sink;
use crate::failure::{Failure, file_error};
use crate::platform::{self, Extraction};

/// The entries of an image layout. The index is last, because moving it commits the new cache.
const PARTS: [&str; 3] = ["blobs", "oci-layout", "index.json"];
/// Staging directory for the new cache.
const STAGING_DIR: &str = ".new";

/// Checks before the build that no cache directory contains other images.
///
/// # Errors
/// The error names the directory.
pub fn check(spec: &BuildSpec) -> Result<(), ApiError> {
    let Some(dir) = destinations(spec).into_iter().find(|dir| !may_replace(Path::new(dir))) else {
        return Ok(());
    };
    let error = ApiError::conflict(format!("directory {dir}"), "contains images that are not a build cache");
    Err(error.hint("pass an empty or nonexistent directory to --cache-to"))
}

/// Returns the directories of the spec's local caches.
pub fn destinations(spec: &BuildSpec) -> Vec<String> {
    let mut dirs = Vec::new();
    for location in &spec.cache_to {
        if let Ok(BuildCache::Local { dir, .. }) = location.parse() {
            dirs.push(dir);
        }
    }
    dirs
}

/// The caches of one build. A node's reply only selects among the directories that the command has named.
pub struct CacheWriters(BTreeMap<String, Option<CacheWriter>>);

impl CacheWriters {
    /// Returns the writers for the spec's local caches. None touches its directory before it has data.
    pub fn new(spec: &BuildSpec) -> Self {
        Self(destinations(spec).into_iter().map(|dir| (dir, None)).collect())
    }

    /// Writes the next part of a cache.
    ///
    /// # Errors
    /// Fails if the command has not named the directory, or it cannot be written.
    pub fn write(&mut self, dir: &str, data: &[u8]) -> Result<(), Failure> {
        let Some(slot) = self.0.get_mut(dir) else {
            let reason = format!("the node has sent a cache for {dir:?}, which --cache-to does not name");
            return Err(ApiError::denied("build", reason)
                .hint("the node may be compromised")
                .into());
        };
        let writer = match slot {
            Some(writer) => writer,
            None => slot.insert(CacheWriter::open(dir)?),
        };
        Ok(writer.write(data)?)
    }

    /// Replaces the previous caches.
    ///
    /// # Errors
    /// The error names the directory.
    pub fn finish(self) -> Result<(), ApiError> {
        for (dir, writer) in self.0 {
            let finished = writer.map_or(Ok(()), CacheWriter::finish);
            finished.map_err(|error| file_error("store the cache", Path::new(&dir), &error))?;
        }
        Ok(())
    }
}

fn may_replace(dir: &Path) -> bool {
    let is_empty = PARTS.iter().all(|part| !dir.join(part).exists());
    is_empty || is_cache(dir).unwrap_or(false)
}

/// Returns whether every manifest in the layout is annotated as a cache.
fn is_cache(dir: &Path) -> Option<bool> {
    let index: serde_json::Value = serde_json::from_slice(&fs::read(dir.join("index.json")).ok()?).ok()?;
    let is_annotated = |listed: &serde_json::Value| {
        let digest: Digest = listed["digest"].as_str()?.parse().ok()?;
        let text = fs::read_to_string(dir.join("blobs/sha256").join(digest.hex())).ok()?;
        Some(text.contains(CACHE_ANNOTATION))
    };
    Some(
        index["manifests"]
            .as_array()?
            .iter()
            .all(|listed| is_annotated(listed) == Some(true)),
    )
}

/// Writes an exported cache to its directory.
pub struct CacheWriter {
    dir: PathBuf,
    sink: Sink,
}

impl CacheWriter {
    /// Starts writing a new cache.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written.
    pub fn open(dir: &str) -> Result<Self, ApiError> {
        let dir = PathBuf::from(dir);
        remove(&dir.join(STAGING_DIR)).map_err(|error| file_error("be written", &dir, &error))?;
        Ok(Self {
            sink: Sink::unpacking(&dir.join(STAGING_DIR), Extraction::Cache, &[])?,
            dir,
        })
    }

    /// Writes the next chunk of the cache's tar stream.
    ///
    /// # Errors
    /// Fails on a write error.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sink.write(bytes)
    }

    /// Replaces the old cache with the completed one.
    ///
    /// # Errors
    /// Fails on a filesystem error.
    pub fn finish(self) -> io::Result<()> {
        self.sink.finish()?;
        let new = self.dir.join(STAGING_DIR);
        for part in PARTS {
            let location = self.dir.join(part);
            remove(&location)?;
            fs::rename(new.join(part), location)?;
        }
        remove(&new)
    }
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        platform::remove_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_choose_the_directory() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let spec = BuildSpec {
            cache_to: vec![format!("type=local,dest={}", parent.path().join("named").display())],
            ..BuildSpec::default()
        };
        let other = parent.path().join("other");
        let written = CacheWriters::new(&spec).write(&other.to_string_lossy(), b"marker");
        assert!(written.is_err() && !other.exists());
    }

    /// Returns a tar of an image layout with one index.
    fn layout(annotation: &str) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        let digest = "ab".repeat(32);
        let index = format!("{{\"manifests\":[{{\"digest\":\"sha256:{digest}\"}}]}}");
        let blob = format!("{{\"annotations\":{{\"{annotation}\":\"\"}}}}");
        let files = [
            (format!("blobs/sha256/{digest}"), blob),
            ("index.json".into(), index),
            ("oci-layout".into(), "{}".into()),
        ];
        for (path, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            archive
                .append_data(&mut header, path, content.as_bytes())
                .expect("packed");
        }
        archive.into_inner().expect("packed")
    }

    fn export(dir: &Path, archive: &[u8]) {
        let mut cache = CacheWriter::open(&dir.display().to_string()).expect("opened");
        cache.write(archive).expect("written");
        cache.finish().expect("cache is committed");
    }

    #[test]
    fn new_cache_replaces_only_an_old_cache() {
        let location = tempfile::tempdir().expect("temporary directory");
        let dir = location.path().join("cache");
        let spec = BuildSpec {
            cache_to: vec![format!("type=local,dest={}", dir.display())],
            ..BuildSpec::default()
        };
        check(&spec).expect("it does not exist");
        export(&dir, &layout(CACHE_ANNOTATION));
        fs::write(dir.join("blobs/sha256/old"), "old").expect("written");
        check(&spec).expect("it holds a cache");
        export(&dir, &layout(CACHE_ANNOTATION));
        assert!(!dir.join("blobs/sha256/old").exists() && !dir.join(STAGING_DIR).exists());
        assert!(PARTS.iter().all(|part| dir.join(part).exists()));
        export(&dir, &layout("org.example.image"));
        let error = check(&spec).expect_err("the directory contains an unrelated image");
        assert!(error.hint.contains("--cache-to"), "{error}");
        fs::remove_file(dir.join("index.json")).expect("removed");
        assert!(check(&spec).is_err(), "blobs without an index must not be replaced");
    }
}
