//! Packs a file or directory of the project as an OCI image layout with one uncompressed layer.
//!
//! **Invariant:** the digest depends only on the namespace and on names, contents, modes and owners, unless modification times are requested.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_model::spec::{LABEL_PROJECT_NAMESPACE, PROJECT_BYTES_MAX, PROJECT_CONTENT, PROJECT_ENTRIES_MAX};
use gantry_model::{ByteSize, Digest};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};

/// Names with this prefix delete files in an image layer (OCI image specification, "Whiteouts").
const WHITEOUT_PREFIX: &[u8] = b".wh.";

/// The content to pack.
pub struct Content<'a> {
    /// The namespace whose services may mount it.
    pub namespace: &'a str,
    /// The file or directory. A symbolic link is followed here, but not below.
    pub root: &'a Path,
    /// Directories at or below `root` that are packed as empty directories, whatever they contain.
    pub emptied: Vec<&'a Path>,
    /// Directories at or below `root` that are packed even if they do not exist.
    pub required: Vec<&'a Path>,
    /// Whether modification times are kept.
    pub keeps_times: bool,
}

/// Writes the image layout to `archive` and returns the digest of its manifest.
///
/// # Errors
/// When a file cannot be read or represented, or the content exceeds a limit.
pub fn pack(content: &Content<'_>, archive: &Path) -> io::Result<Digest> {
    let mut layout = Builder::new(File::create_new(archive)?);
    let mut layer_header = plain_header(EntryType::Regular, 0o644);
    let mut entry = layout.append_writer(&mut layer_header, "layer.tar")?;
    let mut layer = Builder::new(HashingWriter::new(BufWriter::new(&mut entry)));
    append_tree(&mut layer, content)?;
    let (diff_id, size) = layer.into_inner()?.finish()?;
    entry.finish()?;
    // The image is never run, and a fixed platform gives the same digest on every machine.
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": { "Labels": { LABEL_PROJECT_NAMESPACE: content.namespace } },
        "rootfs": { "type": "layers", "diff_ids": [diff_id.to_string()] },
    });
    let config = append_document(&mut layout, "config.json", &config)?;
    let manifest = json!({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", config), "layers": [descriptor("layer.v1.tar", (diff_id, size))],
    });
    let manifest = append_document(&mut layout, "image.json", &manifest)?;
    let index = json!({ "schemaVersion": 2, "manifests": [descriptor("manifest.v1+json", manifest)] });
    append_document(&mut layout, "index.json", &index)?;
    layout.finish()?;
    Ok(manifest.0)
}

fn descriptor(kind: &str, (digest, size): (Digest, u64)) -> Value {
    json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest.to_string(), "size": size })
}

fn append_document(layout: &mut Builder<File>, name: &str, document: &Value) -> io::Result<(Digest, u64)> {
    let bytes = document.to_string().into_bytes();
    let mut header = plain_header(EntryType::Regular, 0o644);
    header.set_size(bytes.len() as u64);
    layout.append_data(&mut header, name, bytes.as_slice())?;
    Ok((Digest::from_bytes(Sha256::digest(&bytes).into()), bytes.len() as u64))
}

fn plain_header(kind: EntryType, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(0);
    header
}

/// Lists the tree first, so that content over a limit is rejected before any of it is read.
fn append_tree(layer: &mut Builder<impl Write>, content: &Content<'_>) -> io::Result<()> {
    for (path, metadata) in list(content)? {
        let below = path.strip_prefix(content.root).unwrap_or(&path);
        let name: PathBuf = Path::new(PROJECT_CONTENT).iter().chain(below).collect();
        let appended = match metadata {
            Some(metadata) => append(layer, &name, &path, &metadata, content.keeps_times),
            None => layer.append_data(&mut plain_header(EntryType::Directory, 0o755), name, io::empty()),
        };
        appended.map_err(|error| with_path(&path, &error))?;
    }
    Ok(())
}

/// Returns all entries in a fixed order, parents first. A required directory that does not exist has no metadata.
fn list(content: &Content<'_>) -> io::Result<Vec<(PathBuf, Option<Metadata>)>> {
    let mut entries = Vec::new();
    let mut bytes = 0u64;
    let mut pending = BTreeSet::from([content.root.to_path_buf()]);
    let required = content.required.iter().flat_map(|path| path.ancestors());
    let required: BTreeSet<&Path> = required.filter(|path| path.starts_with(content.root)).collect();
    pending.extend(required.iter().map(|path| path.to_path_buf()));
    while let Some(path) = pending.pop_first() {
        let is_followed = path == content.root || required.contains(path.as_path());
        let metadata = match if is_followed {
            path.metadata()
        } else {
            path.symlink_metadata()
        } {
            Err(error) if error.kind() == io::ErrorKind::NotFound && required.contains(path.as_path()) => None,
            metadata => Some(metadata.map_err(|error| with_path(&path, &error))?),
        };
        if metadata.as_ref().is_some_and(Metadata::is_dir) && !content.emptied.contains(&path.as_path()) {
            for entry in fs::read_dir(&path).map_err(|error| with_path(&path, &error))? {
                pending.insert(entry?.path());
            }
        }
        bytes = bytes.saturating_add(metadata.as_ref().filter(|item| item.is_file()).map_or(0, Metadata::len));
        entries.push((path, metadata));
        if bytes > PROJECT_BYTES_MAX || (entries.len() + pending.len()) as u64 > PROJECT_ENTRIES_MAX {
            let limit = ByteSize(PROJECT_BYTES_MAX);
            let reason = format!("it exceeds the limit of {limit} or {PROJECT_ENTRIES_MAX} files");
            return Err(io::Error::other(reason));
        }
    }
    Ok(entries)
}

fn append(
    layer: &mut Builder<impl Write>,
    name: &Path,
    path: &Path,
    metadata: &Metadata,
    keeps_time: bool,
) -> io::Result<()> {
    let mut header = plain_header(EntryType::Regular, metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    if keeps_time {
        header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
    }
    let last = name.file_name().unwrap_or_default();
    if last.as_encoded_bytes().starts_with(WHITEOUT_PREFIX) {
        return Err(io::Error::other("names that start with '.wh.' are reserved"));
    }
    if metadata.is_dir() {
        header.set_entry_type(EntryType::Directory);
        layer.append_data(&mut header, name, io::empty())
    } else if metadata.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        layer.append_link(&mut header, name, fs::read_link(path)?)
    } else if metadata.is_file() {
        header.set_size(metadata.len());
        let mut file = File::open(path)?.take(metadata.len());
        layer.append_data(&mut header, name, &mut file)?;
        match file.limit() {
            0 => Ok(()),
            _ => Err(io::Error::other("it was truncated while being read")),
        }
    } else if metadata.file_type().is_socket() && name != Path::new(PROJECT_CONTENT) {
        // A socket in a directory is useless without its process.
        Ok(())
    } else {
        Err(io::Error::other("it is a socket, a pipe or a device"))
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// A writer that computes the digest and size of the data written to it.
struct HashingWriter<W> {
    inner: W,
    hasher: Sha256,
    size: u64,
}

impl<W: Write> HashingWriter<W> {
    fn new(inner: W) -> Self {
        Self {
            inner,
            hasher: Sha256::new(),
            size: 0,
        }
    }

    fn finish(mut self) -> io::Result<(Digest, u64)> {
        self.inner.flush()?;
        Ok((Digest::from_bytes(self.hasher.finalize().into()), self.size))
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
