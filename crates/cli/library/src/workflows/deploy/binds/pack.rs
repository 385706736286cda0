//! Packs a file or directory of the project as an OCI image layout with one uncompressed layer.
//!
//! **Invariant:** the digest depends only on the namespace and on names, contents, modes and owners, unless modification times are requested.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gantry_archive::limits::TAR_BLOCK_BYTES;
use gantry_archive::{Entry, Kind, Packing, TarWriter};
use gantry_image_spec::{CONFIG_OCI, Descriptor, HashingWriter, INDEX_OCI, MANIFEST_OCI, digest_of};
use gantry_model::spec::{LABEL_PROJECT_NAMESPACE, PROJECT_BYTES_MAX, PROJECT_CONTENT, PROJECT_ENTRIES_MAX};
use gantry_model::{ByteSize, Digest};
use serde_json::{Value, json};

/// Names with this prefix delete files in an image layer (OCI image specification, "Whiteouts").
const WHITEOUT_PREFIX: &[u8] = b".wh.";

const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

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
    // The size of the layer is known only at its end, so its header is written into this gap last.
    let mut file = File::create_new(archive)?;
    file.seek(SeekFrom::Start(TAR_BLOCK_BYTES as u64))?;
    let mut layer = TarWriter::new(HashingWriter::new(BufWriter::new(&file)));
    append_tree(&mut layer, content)?;
    let layer = layer.finish()?;
    let diff_id = layer.digest();
    let size = layer.size();
    layer.into_sink().flush()?;

    // The image is never run, and a fixed platform gives the same digest on every machine.
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "config": { "Labels": { LABEL_PROJECT_NAMESPACE: content.namespace } },
        "rootfs": { "type": "layers", "diff_ids": [diff_id] },
    });
    let mut layout = TarWriter::new(&file);
    let config = append_document(&mut layout, "config.json", CONFIG_OCI, &config)?;
    let layers = [Descriptor::new(LAYER_MEDIA_TYPE, diff_id, size)];
    let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST_OCI, "config": config, "layers": layers });
    let manifest = append_document(&mut layout, "image.json", MANIFEST_OCI, &manifest)?;
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    append_document(&mut layout, "index.json", INDEX_OCI, &index)?;
    layout.finish()?;

    file.rewind()?;
    TarWriter::new(file).begin(&Entry {
        size,
        ..Entry::plain(b"layer.tar", Kind::File, 0o644)
    })?;
    Ok(manifest.digest)
}

fn append_document(
    layout: &mut TarWriter<&File>,
    name: &str,
    media_type: &str,
    document: &Value,
) -> io::Result<Descriptor> {
    let bytes = document.to_string().into_bytes();
    layout.append_file(name, 0, bytes.len() as u64, bytes.as_slice())?;
    Ok(Descriptor::new(media_type, digest_of(&bytes), bytes.len() as u64))
}

/// Lists the tree first, so that content over a limit is rejected before any of it is read.
fn append_tree(layer: &mut TarWriter<impl Write>, content: &Content<'_>) -> io::Result<()> {
    for (path, metadata) in list(content)? {
        let below = path.strip_prefix(content.root).unwrap_or(&path);
        let name: PathBuf = Path::new(PROJECT_CONTENT).iter().chain(below).collect();
        let appended = match metadata {
            Some(metadata) => append(layer, &name, &path, &metadata, content.keeps_times),
            None => layer.begin(&Entry::plain(
                name.as_os_str().as_encoded_bytes(),
                Kind::Directory,
                0o755,
            )),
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
    layer: &mut TarWriter<impl Write>,
    name: &Path,
    path: &Path,
    metadata: &Metadata,
    keeps_time: bool,
) -> io::Result<()> {
    let last = name.file_name().unwrap_or_default();
    if last.as_encoded_bytes().starts_with(WHITEOUT_PREFIX) {
        return Err(io::Error::other("names that start with '.wh.' are reserved"));
    }
    let kind = metadata.file_type();
    let is_skipped = kind.is_socket() && name != Path::new(PROJECT_CONTENT);
    if !(kind.is_dir() || kind.is_symlink() || kind.is_file() || is_skipped) {
        return Err(io::Error::other("it is a socket, a pipe or a device"));
    }
    layer.append_path(
        name,
        path,
        metadata,
        if keeps_time {
            Packing::Exact
        } else {
            Packing::Reproducible
        },
    )
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}
