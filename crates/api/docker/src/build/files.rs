//! A file tree from a client, kept for the duration of a build.
//!
//! **Invariant:** no path of a client reaches the file system. The listing is in memory, and all contents share one file without a name,
//! which the kernel frees even after a crash.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_archive::compression::decompress_any;
use gantry_archive::limits::{Limits, TAR_BLOCK_BYTES};
use gantry_archive::{Kind, TarReader, is_tar_header};
use gantry_dockerfile::limits::TEXT_BYTES_MAX;
use gantry_env::{Env, System};
use gantry_model::build::{ContextEntry, ContextEntryKind};
use gantry_model::{ApiError, Digest};
use gantry_rpc::task;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use super::memory::{self, BUFFER_BYTES, Reservation};

/// Maximum size of a build context. A compressed archive counts in both forms.
pub const CONTEXT_BYTES_MAX: u64 = 32 << 30;

/// Maximum memory of a listing, enough for about a million files.
const LISTING_BYTES_MAX: u64 = 512 << 20;

/// Approximate memory of an entry without its paths.
const ENTRY_BYTES: usize = 384;

/// Free space that is left to the databases on the same disk: 5 %, but at most this much.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// Size of a read or write, and so of a message.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum length of a path or the target of a link, as in Linux. Each parent of a path is an entry, so its cost is quadratic.
const PATH_BYTES_MAX: usize = 4096;

/// The archives that are unpacked at a time. Each takes a thread, and up to 128 MiB if it is compressed.
static UNPACKING: Semaphore = Semaphore::const_new(4);

/// The locations of a file's content in the spool file, in order.
pub type Extents = Vec<Range<u64>>;

/// The type and content of an entry.
pub enum Node {
    Directory,
    File(Sha256, Extents),
    Symlink(String),
    /// Another name of the file at this path.
    HardLink(String),
}

/// A file tree and its contents.
#[derive(Debug)]
pub struct Files {
    spool: Arc<File>,
    /// Bytes in `spool`, which `pending` follows.
    length: u64,
    pending: Vec<u8>,
    bytes_max: u64,
    listing_bytes: u64,
    reservation: Reservation,
    /// Paths sort by component, so a directory directly precedes its descendants.
    entries: BTreeMap<PathBuf, ContextEntry>,
    contents: HashMap<String, Extents>,
}

pub fn invalid(reason: impl Into<String>) -> ApiError {
    ApiError::invalid("build context", reason)
}

fn too_large(bytes_max: u64) -> ApiError {
    ApiError::exhausted("build context", format!("exceeds the limit of {} MiB", bytes_max >> 20))
        .hint("exclude files with .dockerignore")
}

fn too_long(path: &str) -> ApiError {
    invalid(format!("the path '{path:.60}…' is longer than {PATH_BYTES_MAX} bytes"))
}

fn io_error(error: impl Into<io::Error>) -> ApiError {
    ApiError::unavailable("build context", format!("failed to store: {}", error.into()))
}

fn unreadable(error: impl std::fmt::Display) -> ApiError {
    invalid(format!("failed to read the archive: {error}"))
}

async fn blocking<T: Send + 'static>(
    operation: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    task::spawn_blocking(operation).await.map_err(io_error)?
}

impl Files {
    /// Creates an empty tree of at most `bytes_max` on the file system of `directory`.
    pub fn create(directory: &Path, bytes_max: u64) -> Result<Self, ApiError> {
        let path = directory.join(format!(".context-{:016x}", System.random_u64()));
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(0o600);
        let spool = options.open(&path).map_err(io_error)?;
        std::fs::remove_file(&path).map_err(io_error)?;
        Ok(Self {
            spool: Arc::new(spool),
            length: 0,
            pending: Vec::new(),
            bytes_max,
            listing_bytes: 0,
            reservation: memory::reserve(BUFFER_BYTES)?,
            entries: BTreeMap::new(),
            contents: HashMap::new(),
        })
    }

    /// Stores data and returns its location. It can be read after [`Self::flush`].
    pub async fn append(&mut self, data: &[u8]) -> Result<Range<u64>, ApiError> {
        let start = self.length + self.pending.len() as u64;
        self.pending.extend_from_slice(data);
        if self.pending.len() >= CHUNK_BYTES {
            self.flush().await?;
        }
        Ok(start..start + data.len() as u64)
    }

    pub async fn flush(&mut self) -> Result<(), ApiError> {
        let data = std::mem::take(&mut self.pending);
        let spool = Arc::clone(&self.spool);
        let offset = self.length;
        let bytes_max = self.bytes_max;
        self.length += data.len() as u64;
        blocking(move || write(&spool, offset, &data, bytes_max)).await
    }

    /// Counts memory against the limit of the listing.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.listing_bytes += bytes as u64;
        if self.listing_bytes > LISTING_BYTES_MAX.min(self.bytes_max) {
            let error = ApiError::exhausted("build context", "has too many files");
            return Err(error.hint("exclude files with .dockerignore"));
        }
        self.reservation.merge(memory::reserve(bytes)?);
        Ok(())
    }

    /// Adds or replaces an entry, and adds its missing parents. As in Docker, root owns all entries.
    pub fn insert(&mut self, path: &str, mode: u32, mtime_ns: i64, node: Node) -> Result<(), ApiError> {
        let path = normalize(path)?;
        if path.is_empty() {
            return Ok(());
        }
        let entry = |path: &str, mode, kind| ContextEntry {
            path: path.to_string(),
            mode,
            uid: 0,
            gid: 0,
            mtime_ns,
            inode: None,
            kind,
        };
        for parent in path.rmatch_indices('/').map(|(end, _)| &path[..end]) {
            if self.entries.contains_key(Path::new(parent)) {
                break;
            }
            self.add(entry(parent, 0o755, ContextEntryKind::Dir))?;
        }
        let entry = match node {
            Node::Directory => entry(&path, mode, ContextEntryKind::Dir),
            Node::Symlink(target) if target.len() > PATH_BYTES_MAX => return Err(too_long(&target)),
            Node::Symlink(target) => entry(&path, mode, ContextEntryKind::Link { target }),
            Node::File(hasher, extents) => {
                let digest = Digest::from_bytes(hasher.finalize().into()).to_string();
                let size = extents.iter().map(|extent| extent.end - extent.start).sum();
                self.contents.insert(digest.clone(), extents);
                entry(&path, mode, ContextEntryKind::File { digest, size })
            }
            Node::HardLink(target) => {
                let original = self.entries.get_mut(Path::new(&normalize(&target)?));
                let original =
                    original.ok_or_else(|| invalid(format!("'{path}' links to the missing file '{target}'")))?;
                // The size of the listing only grows, so it is unique.
                original.inode.get_or_insert(self.listing_bytes);
                ContextEntry {
                    path,
                    ..original.clone()
                }
            }
        };
        self.add(entry)
    }

    fn add(&mut self, entry: ContextEntry) -> Result<(), ApiError> {
        let link_bytes = match &entry.kind {
            ContextEntryKind::Link { target } => target.len(),
            ContextEntryKind::Dir | ContextEntryKind::File { .. } => 0,
        };
        self.reserve(ENTRY_BYTES + 2 * entry.path.len() + link_bytes)?;
        self.entries.insert(PathBuf::from(&entry.path), entry);
        Ok(())
    }

    /// Removes a file from the listing.
    pub fn remove(&mut self, path: &str) {
        self.entries.remove(Path::new(&normalize(path).unwrap_or_default()));
    }

    /// Replaces the listing with the content of a tar archive, which may be compressed. The archive is the file `member` of the current
    /// listing, or else all stored data. Any other data becomes the only file, named `dockerfile`.
    pub async fn unpack(mut self, member: Option<&str>, dockerfile: &str) -> Result<Self, ApiError> {
        self.flush().await?;
        let range = match member {
            // A member of an archive has one extent.
            Some(path) => self.find(path).and_then(|extents| extents.first().cloned()),
            None => Some(0..self.length),
        };
        let range = range.ok_or_else(|| invalid("is not a file"))?;
        let dockerfile = dockerfile.to_string();
        let permit = UNPACKING.acquire().await;
        blocking(move || {
            let _permit = permit;
            self.entries.clear();
            self.index(range, &dockerfile)?;
            Ok(self)
        })
        .await
    }

    fn index(&mut self, mut range: Range<u64>, dockerfile: &str) -> Result<(), ApiError> {
        if !self.is_archive(&range)? {
            range = self.decompress(&range)?;
        }
        if !self.is_archive(&range)? {
            let mut hasher = digest_io::IoWrapper(Sha256::new());
            io::copy(&mut self.reader(&range), &mut hasher).map_err(io_error)?;
            return self.insert(dockerfile, 0o644, 0, Node::File(hasher.0, vec![range]));
        }
        let mut tar = TarReader::new(self.reader(&range), Limits::UNLIMITED);
        let mut buffer = vec![0; CHUNK_BYTES];
        let text = |bytes: Vec<u8>| {
            String::from_utf8(bytes).map_err(|error| {
                let name = String::from_utf8_lossy(error.as_bytes());
                invalid(format!("file name '{name}' is not valid UTF-8")).hint("exclude it with .dockerignore")
            })
        };
        while let Some(member) = tar.next_member().map_err(unreadable)? {
            let node = match member.kind {
                Kind::File if member.sparse.is_some() => {
                    let error = invalid(format!("'{}' is stored as a sparse file", member.name()));
                    return Err(error.hint("create the archive without --sparse"));
                }
                Kind::File => {
                    let start = range.start + tar.position();
                    let mut hasher = Sha256::new();
                    while let count @ 1.. = tar.read_body(&mut buffer).map_err(unreadable)? {
                        hasher.update(&buffer[..count]);
                    }
                    let extent = start..range.start + tar.position();
                    Node::File(hasher, vec![extent])
                }
                Kind::Directory => Node::Directory,
                Kind::Symlink => Node::Symlink(text(member.link)?),
                Kind::HardLink => Node::HardLink(text(member.link)?),
                // As in `gantry build`.
                Kind::CharDevice { .. } | Kind::BlockDevice { .. } | Kind::Fifo => continue,
            };
            let mtime_ns = member.mtime.0.saturating_mul(1_000_000_000);
            let mtime_ns = mtime_ns.saturating_add(member.mtime.1.into());
            self.insert(&text(member.path)?, member.mode & 0o7777, mtime_ns, node)?;
        }
        Ok(())
    }

    fn is_archive(&self, range: &Range<u64>) -> Result<bool, ApiError> {
        let mut block = Vec::new();
        let mut start = self.reader(range).take(TAR_BLOCK_BYTES as u64);
        start.read_to_end(&mut block).map_err(io_error)?;
        Ok(is_tar_header(&block) || block.iter().all(|byte| *byte == 0))
    }

    fn decompress(&mut self, range: &Range<u64>) -> Result<Range<u64>, ApiError> {
        let start = self.length;
        let mut plain = decompress_any(self.reader(range)).map_err(unreadable)?;
        let mut chunk = Vec::new();
        while plain
            .by_ref()
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut chunk)
            .map_err(unreadable)?
            > 0
        {
            write(&self.spool, self.length, &chunk, self.bytes_max)?;
            self.length += chunk.len() as u64;
            chunk.clear();
        }
        Ok(start..self.length)
    }

    fn reader(&self, range: &Range<u64>) -> BufReader<Section> {
        BufReader::with_capacity(64 << 10, Section(Arc::clone(&self.spool), range.clone()))
    }

    /// Returns the entries, parents first.
    pub fn entries(&self) -> Vec<ContextEntry> {
        self.entries.values().cloned().collect()
    }

    /// Returns the locations of the content with this digest, [split] into chunks.
    pub fn chunks(&self, digest: &str) -> Option<Extents> {
        self.contents.get(digest).map(|extents| split(extents))
    }

    pub async fn read(&self, range: Range<u64>) -> Result<Vec<u8>, ApiError> {
        let spool = Arc::clone(&self.spool);
        blocking(move || {
            let mut data = vec![0; (range.end - range.start) as usize];
            spool.read_exact_at(&mut data, range.start).map_err(io_error)?;
            Ok(data)
        })
        .await
    }

    /// Reads a Dockerfile or an ignore file. Returns `None` if it does not exist.
    pub async fn read_text(&self, path: &str) -> Result<Option<String>, ApiError> {
        let Some(extents) = self.find(path) else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        for extent in extents.clone() {
            if bytes.len() as u64 + extent.end - extent.start > TEXT_BYTES_MAX as u64 {
                return Err(ApiError::invalid(
                    path,
                    format!("is longer than {TEXT_BYTES_MAX} bytes"),
                ));
            }
            bytes.extend(self.read(extent).await?);
        }
        let text = String::from_utf8(bytes).map_err(|_| ApiError::invalid(path, "is not valid UTF-8"))?;
        Ok(Some(text))
    }

    /// Returns the name and the text of the Dockerfile. As in Docker, the default name may be lower case.
    pub async fn dockerfile(&self, name: &str) -> Result<(String, String), ApiError> {
        let is_lower_case = name == "Dockerfile" && self.find(name).is_none();
        let found = if is_lower_case { "dockerfile" } else { name };
        // Clients recognize Docker's wording.
        let missing = || ApiError::invalid("", format!("Cannot locate specified Dockerfile: {name}"));
        Ok((found.to_string(), self.read_text(found).await?.ok_or_else(missing)?))
    }

    /// Finds a regular file, following symbolic links within the tree.
    pub fn find(&self, path: &str) -> Option<&Extents> {
        let mut pending: Vec<&str> = path.rsplit('/').collect();
        let mut current = PathBuf::new();
        // The limit of Linux.
        let mut links = 0..40;
        while let Some(name) = pending.pop() {
            if name == ".." {
                current.pop();
            } else if !matches!(name, "" | ".") {
                current.push(name);
                if let ContextEntryKind::Link { target } = &self.entries.get(&current)?.kind {
                    links.next()?;
                    current.pop();
                    if target.starts_with('/') {
                        current.clear();
                    }
                    pending.extend(target.rsplit('/'));
                }
            }
        }
        match &self.entries.get(&current)?.kind {
            ContextEntryKind::File { digest, .. } => self.contents.get(digest),
            ContextEntryKind::Dir | ContextEntryKind::Link { .. } => None,
        }
    }
}

/// Splits locations so that each is small enough for a message, and not empty.
pub fn split(extents: &[Range<u64>]) -> Extents {
    let mut chunks = Vec::new();
    for extent in extents {
        for start in extent.clone().step_by(CHUNK_BYTES) {
            chunks.push(start..extent.end.min(start + CHUNK_BYTES as u64));
        }
    }
    chunks
}

/// Returns a relative path without empty components.
fn normalize(path: &str) -> Result<String, ApiError> {
    if path.len() > PATH_BYTES_MAX {
        return Err(too_long(path));
    }
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if names.contains(&"..") {
        return Err(invalid(format!("'{path}' is outside the context")));
    }
    Ok(names.join("/"))
}

fn write(spool: &File, offset: u64, data: &[u8], bytes_max: u64) -> Result<(), ApiError> {
    if offset + data.len() as u64 > bytes_max {
        return Err(too_large(bytes_max));
    }
    let disk = rustix::fs::fstatvfs(spool).map_err(io_error)?;
    let reserve = RESERVE_BYTES_MAX.min(disk.f_blocks * disk.f_frsize / 20);
    // A Dockerfile is accepted on a disk that is already nearly full.
    if offset > 0 && disk.f_bavail * disk.f_frsize < reserve + data.len() as u64 {
        let error = ApiError::exhausted("build context", "does not fit on the disk");
        return Err(error.hint("exclude files with .dockerignore, or free disk space"));
    }
    spool.write_all_at(data, offset).map_err(io_error)
}

/// Reads a part of a file.
struct Section(Arc<File>, Range<u64>);

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(file, rest) = self;
        let wanted = (rest.end - rest.start).min(buffer.len() as u64) as usize;
        let count = file.read_at(&mut buffer[..wanted], rest.start)?;
        rest.start += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use gantry_archive::{Entry, TarWriter};
    use gantry_model::ErrorCode;

    use super::*;

    fn archive(files: &[(&str, &[u8])], links: &[(&str, Kind, &str)]) -> Vec<u8> {
        let mut tar = TarWriter::new(Vec::new());
        for (path, content) in files {
            tar.append_file(path, 7, content.len() as u64, *content).unwrap();
        }
        for (path, kind, target) in links {
            let entry = Entry {
                link: target.as_bytes(),
                ..Entry::plain(path.as_bytes(), *kind, 0o777)
            };
            tar.begin(&entry).unwrap();
        }
        tar.finish().unwrap()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    async fn unpacked(bytes: &[u8]) -> Result<Files, ApiError> {
        let mut files = Files::create(&std::env::temp_dir(), 1 << 20)?;
        files.append(bytes).await?;
        files.unpack(None, "Dockerfile").await
    }

    #[tokio::test]
    async fn an_archive_is_listed_with_parents_first_and_links_stay_inside() {
        let links = [
            ("hard", Kind::HardLink, "./a/b/c"),
            ("dockerfile", Kind::Symlink, "/../a/b/c"),
            ("host", Kind::Symlink, "/etc/passwd"),
            ("loop", Kind::Symlink, "loop"),
        ];
        let tar = archive(&[("a.txt", b""), ("./a/b/c", b"FROM x")], &links);
        for bytes in [gzip(&tar), tar] {
            let files = unpacked(&bytes).await.unwrap();
            let entries = files.entries();
            let paths: Vec<&str> = entries.iter().map(|entry| entry.path.as_str()).collect();
            assert_eq!(
                paths,
                ["a", "a/b", "a/b/c", "a.txt", "dockerfile", "hard", "host", "loop"]
            );
            assert!(entries[2].inode.is_some() && entries[2].inode == entries[5].inode);
            assert_eq!(entries[2].mtime_ns, 7_000_000_000);
            assert_eq!(files.dockerfile("Dockerfile").await.unwrap().1, "FROM x");
            assert!(files.find("host").is_none() && files.find("loop").is_none());
        }
    }

    #[tokio::test]
    async fn other_data_is_a_dockerfile() {
        let files = unpacked(b"FROM x").await.unwrap();
        assert_eq!(files.dockerfile("Dockerfile").await.unwrap().1, "FROM x");
    }

    #[tokio::test]
    async fn escaping_paths_and_compression_bombs_are_rejected() {
        let error = unpacked(&archive(&[("a/../../b", b"")], &[])).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Invalid, "{error}");
        let mut files = Files::create(&std::env::temp_dir(), CONTEXT_BYTES_MAX).unwrap();
        let error = files
            .insert(&"a/".repeat(20_000), 0o755, 0, Node::Directory)
            .unwrap_err();
        assert_eq!(error.code, ErrorCode::Invalid, "{error}");
        let bomb = gzip(&archive(&[("zeros", &vec![0; 2 << 20])], &[]));
        let error = unpacked(&bomb).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Exhausted, "{error}");
    }
}
