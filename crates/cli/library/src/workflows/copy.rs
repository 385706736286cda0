//! Transfers files of a container or replica as a tar that is packed and unpacked locally.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::task::Poll;

use bytes::Bytes;
use clap::Args;
use gantry_archive::limits::{Limits, TAR_EXTENSION_BYTES_MAX};
use gantry_archive::{Kind, Member, TarReader, TarWriter};
use gantry_client::{Engine, next_message};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{Chunk, CopyFromRequest, CopyToStart};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::upload::{self, send_archive};
use crate::failure::{Failure, Outcome, file_error};
use crate::platform::{Extraction, extract};
use crate::terminal;

// What to copy, and how.
#[derive(Debug, Args)]
pub struct CopyPaths {
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    archive: bool,
    /// Always follow a symbolic link in the source path
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// CONTAINER:PATH, a local path, or - to read a tar archive from stdin
    pub source: String,
    /// CONTAINER:PATH, a local path, or - to write a tar archive to stdout
    pub target: String,
}

enum CopyPath<'a> {
    Local(&'a str),
    Container(&'a str, &'a str),
}

/// As in Docker, an argument that starts with `/` or `.` is a local path, even if it contains colons.
fn location(text: &str) -> CopyPath<'_> {
    if text.starts_with(['/', '.']) || text == "-" {
        return CopyPath::Local(text);
    }
    match text.split_once(':') {
        Some((container, path)) if !container.is_empty() => CopyPath::Container(container, path),
        _ => CopyPath::Local(text),
    }
}

/// The direction of a copy, with its source and target paths.
pub enum Direction<'a> {
    In(&'a str, &'a str),
    Out(&'a str, &'a str),
}

impl CopyPaths {
    /// Returns the container that the arguments name, and the direction.
    ///
    /// # Errors
    /// Fails unless exactly one argument names a container.
    pub fn direction(&self) -> Result<(&str, Direction<'_>), ApiError> {
        match (location(&self.source), location(&self.target)) {
            (CopyPath::Container(name, path), CopyPath::Local(target)) => Ok((name, Direction::Out(path, target))),
            (CopyPath::Local(source), CopyPath::Container(name, path)) => Ok((name, Direction::In(source, path))),
            (CopyPath::Local(_), CopyPath::Local(_)) => Err(invalid_args(&self.source, "no container specified")),
            (CopyPath::Container(..), CopyPath::Container(..)) => Err(invalid_args(
                &self.source,
                "copying between containers is not supported",
            )),
        }
    }

    /// Copies the files, with `container` in place of the name in the arguments.
    pub async fn copy(&self, engine: &Engine, container: &str) -> Outcome {
        match self.direction()?.1 {
            Direction::Out(path, target) => copy_out(engine, self, container, path, target).await,
            Direction::In(source, path) => copy_in(engine, self, source, container, path).await,
        }
    }
}

fn invalid_args(text: &str, reason: &str) -> ApiError {
    ApiError::invalid(format!("cp {text}"), reason)
        .hint("use CONTAINER:PATH for one argument and a local path for the other")
}

async fn copy_out(engine: &Engine, args: &CopyPaths, container: &str, path: &str, target: &str) -> Outcome {
    let request = CopyFromRequest {
        container: container.to_string(),
        path: path.to_string(),
        follow_link: args.follow_link,
        absolute_names: false,
    };
    let mut chunks = engine.copy_from(request).await?;
    if target == "-" {
        return save(chunks, None).await;
    }
    let destination = Destination::resolve(Path::new(target), path)?;
    let preserve_owners = args.archive;
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let reader = PipeReader {
        receiver,
        current: Bytes::new(),
    };
    let unpacking = tokio::task::spawn_blocking(move || unpack(reader, &destination, preserve_owners));
    let received = async move {
        // If the thread has exited, it returns its own error.
        while let Some(chunk) = next_message(&mut chunks).await?
            && sender.send(chunk.data).await.is_ok()
        {}
        Ok::<(), ApiError>(())
    };
    let received = received.await;
    let unpacked = unpacking.await.map_err(io::Error::other)?;
    received?;
    unpacked.map_err(|error| file_error("write", Path::new(target), &error).into())
}

/// Writes the tar of a container to a file, or else to stdout.
pub async fn save(chunks: Streaming<Chunk>, to: Option<&Path>) -> Outcome {
    if to.is_none() && terminal::stdout_is_tty() {
        let reason = "refusing to write a tar archive to a terminal";
        let error = ApiError::invalid("standard output", reason);
        return Err(error.hint("redirect the output to a file or pipe").into());
    }
    upload::save(chunks, to, None).await
}

/// Maximum size of the headers of one member: a long name, a long link target and pax records, and room for the rest.
const HEADERS_BYTES_MAX: usize = 4 * TAR_EXTENSION_BYTES_MAX as usize;

/// Capacity of the chunk queue. Receiving waits for the disk when it is full.
const CHUNKS_MAX: usize = 4;

struct PipeReader {
    receiver: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for PipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.receiver.blocking_recv() {
                Some(next) => self.current = next,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.current.len());
        buffer[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}

/// The local destination of a copy, resolved by Docker's rules.
struct Destination {
    /// The existing directory to unpack into.
    base: PathBuf,
    /// The name of the top-level entry, whatever the node calls it. `None` if the command asks for the contents of a directory.
    rename: Option<String>,
}

impl Destination {
    fn resolve(target: &Path, source: &str) -> Result<Self, ApiError> {
        if target.is_dir() {
            let name = Path::new(source).file_name().filter(|_| !source.ends_with("/."));
            return Ok(Self {
                base: target.to_path_buf(),
                rename: name.and_then(OsStr::to_str).map(String::from),
            });
        }
        // Write to the symlink's target instead of replacing the link.
        let link_target = std::fs::read_link(target).ok();
        let link_target = link_target.map(|link| target.parent().unwrap_or(Path::new("")).join(link));
        let target = link_target.as_deref().unwrap_or(target);
        let parent = target
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let name = target.file_name().map(|name| name.to_string_lossy().to_string());
        if !parent.is_dir() || target.to_string_lossy().ends_with('/') {
            return Err(ApiError::not_found(target.display().to_string(), "is not a directory")
                .hint("create it first, or specify a file in an existing directory"));
        }
        // `path/.` copies the directory's contents, which are then the top-level entries of the tar.
        if source.ends_with("/.") {
            return Ok(Self {
                base: target.to_path_buf(),
                rename: None,
            });
        }
        Ok(Self {
            base: parent.to_path_buf(),
            rename: name,
        })
    }
}

/// Unpacks an untrusted tar from a container. Every path is relative to the destination and must stay inside it.
/// Ownership is preserved if `preserve_owners` is set.
fn unpack(reader: impl Read, destination: &Destination, preserve_owners: bool) -> io::Result<()> {
    // The root directory and paths that end in `..` have no name to replace, so all their entries go below the new
    // name.
    let mut top = None;
    extract(
        reader,
        &destination.base,
        Extraction::Copy { preserve_owners },
        |member| {
            let own = Path::new(OsStr::from_bytes(&member.path));
            let top = *top.get_or_insert_with(|| usize::from(own.components().any(|part| part != Component::CurDir)));
            let rename = |path: &[u8]| {
                let path = Path::new(OsStr::from_bytes(path));
                let escapes = || io::Error::other(format!("'{}' escapes the destination directory", path.display()));
                let renamed = renamed(path, destination.rename.as_deref().map(|name| (name, top)));
                renamed.map(|path| path.into_os_string().into_vec()).ok_or_else(escapes)
            };
            member.path = rename(&member.path)?;
            if member.kind == Kind::HardLink {
                member.link = rename(&member.link)?;
            }
            Ok(())
        },
    )
}

/// Replaces the given number of leading components with a name. Returns `None` if the path is absolute or contains
/// `..`.
fn renamed(own: &Path, rename: Option<(&str, usize)>) -> Option<PathBuf> {
    let parts: Vec<Component<'_>> = own.components().filter(|part| *part != Component::CurDir).collect();
    if !parts.iter().all(|part| matches!(part, Component::Normal(_))) {
        return None;
    }
    let Some((rename, top)) = rename else {
        return Some(parts.iter().collect());
    };
    let rest: PathBuf = parts.iter().skip(top).collect();
    Some(PathBuf::from(rename).join(rest).components().collect())
}

async fn copy_in(engine: &Engine, args: &CopyPaths, source: &str, container: &str, path: &str) -> Outcome {
    let source = PathBuf::from(source);
    let from_input = source.as_os_str() == "-";
    // A symlink's target may exist only inside the container.
    let exists = source.exists() || !args.follow_link && source.is_symlink();
    if !from_input && !exists {
        return Err(file_error("read", &source, &io::Error::from(io::ErrorKind::NotFound)).into());
    }
    // If the target is an existing directory, the source keeps its name. Otherwise the last component is the new name.
    let is_existing_dir = from_input || is_remote_dir(engine, container, path).await?;
    // Copying a directory creates the target directory.
    let path = match !is_existing_dir && source.is_dir() {
        true => path.trim_end_matches('/'),
        false => path,
    };
    let is_dir = is_existing_dir || path.ends_with('/');
    let (dir, name) = if is_dir {
        (path.to_string(), None)
    } else {
        let link_target = read_remote_link(engine, container, path).await?;
        let (dir, name) = split_target(link_target.as_deref().unwrap_or(path));
        (dir, Some(name))
    };
    let start = CopyToStart {
        container: container.to_string(),
        path: dir,
        // A tar from stdin keeps the owners recorded in it.
        archive: args.archive || from_input,
        ..CopyToStart::default()
    };
    let follow = args.follow_link;
    let packed = source.clone();
    let write = move |sink: &mut dyn Write| pack(&packed, name.as_deref(), follow, sink);
    send_archive(engine, start, &source, write).await
}

fn split_target(path: &str) -> (String, String) {
    match path.rsplit_once('/') {
        Some(("", name)) => ("/".to_string(), name.to_string()),
        Some((dir, name)) => (dir.to_string(), name.to_string()),
        None => ("/".to_string(), path.to_string()),
    }
}

async fn is_remote_dir(engine: &Engine, container: &str, path: &str) -> Result<bool, Failure> {
    let first = stat_remote(engine, container, path, true).await?;
    Ok(first.is_some_and(|member| member.kind == Kind::Directory))
}

/// Returns the target of a symlink in the container. The copy writes to the target instead of replacing the link.
async fn read_remote_link(engine: &Engine, container: &str, path: &str) -> Result<Option<String>, Failure> {
    let first = stat_remote(engine, container, path, false).await?;
    let link = first.filter(|member| member.kind == Kind::Symlink);
    let link = link.map(|member| String::from_utf8_lossy(&member.link).into_owned());
    Ok(link.map(|link| match link.starts_with('/') {
        true => link,
        false => format!("{}/{link}", split_target(path).0.trim_end_matches('/')),
    }))
}

/// Returns the tar member of a path in the container, or `None` if it does not exist.
async fn stat_remote(
    engine: &Engine,
    container: &str,
    path: &str,
    follow_link: bool,
) -> Result<Option<Member>, Failure> {
    let request = CopyFromRequest {
        container: container.to_string(),
        path: path.to_string(),
        follow_link,
        absolute_names: false,
    };
    let first = async {
        let mut chunks = engine.copy_from(request).await?;
        let mut prefix = Vec::new();
        while let Some(chunk) = next_message(&mut chunks).await? {
            prefix.extend_from_slice(&chunk.data);
            if let Poll::Ready(member) = first_member(&prefix) {
                return Ok(member);
            }
            if prefix.len() > HEADERS_BYTES_MAX {
                let reason = format!("the node has sent more than {HEADERS_BYTES_MAX} bytes of tar headers");
                return Err(
                    ApiError::internal(format!("{container}:{path}"), reason).hint("the node may be compromised")
                );
            }
        }
        Ok::<Option<Member>, ApiError>(None)
    };
    match first.await {
        Err(error) if error.code == ErrorCode::NotFound => Ok(None),
        first => Ok(first?),
    }
}

/// Parses the first member from the start of a tar. Long names and link targets precede its header in extension headers.
fn first_member(prefix: &[u8]) -> Poll<Option<Member>> {
    let mut reader = TarReader::new(prefix, Limits::ARCHIVE);
    match reader.next_member() {
        Ok(Some(member)) => Poll::Ready(Some(member)),
        Ok(None) | Err(_) if reader.position() == prefix.len() as u64 => Poll::Pending,
        Ok(None) | Err(_) => Poll::Ready(None),
    }
}

/// Packs the source as a tar. Stdin is already a tar and is passed through.
fn pack(source: &Path, name: Option<&str>, follow: bool, sink: &mut dyn Write) -> io::Result<()> {
    if source.as_os_str() == "-" {
        return io::copy(&mut io::stdin().lock(), sink).map(drop);
    }
    // A symlink keeps its own name. `.` and `..` have to be resolved to get one.
    let resolved = match source.file_name() {
        Some(_) => source.to_path_buf(),
        None => source.canonicalize()?,
    };
    let own = resolved.file_name().unwrap_or_default().to_string_lossy().to_string();
    let top = match name {
        Some(name) => name.to_string(),
        // `path/.` copies the directory's contents rather than the directory.
        None if source.to_string_lossy().ends_with("/.") => ".".to_string(),
        None => own,
    };
    let mut archive = TarWriter::new(sink);
    let stat: fn(&Path) -> io::Result<Metadata> = if follow { Path::metadata } else { Path::symlink_metadata };
    archive.append_tree(Path::new(&top), source, stat)?;
    archive.finish().map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    use super::*;

    #[test]
    fn arguments_are_classified_as_in_docker() {
        assert!(matches!(location("web:/etc"), CopyPath::Container("web", "/etc")));
        assert!(matches!(location("./a:b"), CopyPath::Local("./a:b")));
        assert!(matches!(location("/a:b"), CopyPath::Local("/a:b")));
        assert!(matches!(location("-"), CopyPath::Local("-")));
        assert!(matches!(location("plain"), CopyPath::Local("plain")));
    }

    /// Unpacks a tar from a container into a directory that does not exist yet.
    fn unpack_new(entries: impl FnOnce(&mut tar::Builder<Vec<u8>>)) -> (tempfile::TempDir, PathBuf) {
        let location = tempfile::tempdir().expect("temporary directory");
        let target = location.path().join("new");
        let mut archive = tar::Builder::new(Vec::new());
        entries(&mut archive);
        let bytes = archive.into_inner().expect("archive is complete");
        let destination = Destination::resolve(&target, "/").expect("parent exists");
        unpack(bytes.as_slice(), &destination, false).expect("archive unpacks");
        (location, target)
    }

    fn add(archive: &mut tar::Builder<Vec<u8>>, kind: tar::EntryType, path: &str, link: Option<&str>, text: &str) {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(text.len() as u64);
        let added = match link {
            Some(link) => archive.append_link(&mut header, path, link),
            None => archive.append_data(&mut header, path, text.as_bytes()),
        };
        added.expect("entry is added");
    }

    #[test]
    fn container_root_keeps_its_directories() {
        let (_location, target) = unpack_new(|archive| {
            add(archive, tar::EntryType::Directory, "./", None, "");
            add(archive, tar::EntryType::Regular, "./.dockerenv", None, "");
            add(archive, tar::EntryType::Directory, "./etc", None, "");
            add(archive, tar::EntryType::Regular, "./etc/hosts", None, "here");
        });
        assert!(target.join(".dockerenv").is_file());
        assert_eq!(
            std::fs::read_to_string(target.join("etc/hosts")).expect("file exists"),
            "here"
        );
    }

    #[test]
    fn hard_links_and_pipes_survive_renaming() {
        let (_location, target) = unpack_new(|archive| {
            add(archive, tar::EntryType::Directory, "data", None, "");
            add(archive, tar::EntryType::Regular, "data/a", None, "text");
            add(archive, tar::EntryType::Link, "data/b", Some("data/a"), "");
            add(archive, tar::EntryType::Fifo, "data/pipe", None, "");
        });
        let inode = |name: &str| std::fs::metadata(target.join(name)).expect("file exists").ino();
        assert_eq!(inode("a"), inode("b"));
        let pipe = std::fs::metadata(target.join("pipe")).expect("pipe exists");
        assert!(pipe.file_type().is_fifo());
    }

    #[test]
    fn a_source_keeps_its_name_in_an_existing_directory() {
        let location = tempfile::tempdir().expect("temporary directory");
        let name = |source: &str| {
            Destination::resolve(location.path(), source)
                .expect("a directory")
                .rename
        };
        for source in ["/etc/app", "/etc/app/", "app"] {
            assert_eq!(name(source).as_deref(), Some("app"), "{source}");
        }
        for source in ["/etc/app/.", "/", ".", "/etc/.."] {
            assert_eq!(name(source), None, "{source}");
        }
    }

    #[test]
    fn pipe_is_not_created_through_an_escaping_symlink() {
        let location = tempfile::tempdir().expect("temporary directory");
        let outside = tempfile::tempdir().expect("temporary directory");
        let mut archive = tar::Builder::new(Vec::new());
        let link = outside.path().to_string_lossy().into_owned();
        add(&mut archive, tar::EntryType::Symlink, "data/x", Some(&link), "");
        add(&mut archive, tar::EntryType::Fifo, "data/x/pipe", None, "");
        let bytes = archive.into_inner().expect("archive is complete");
        std::fs::create_dir(location.path().join("data")).expect("directory is created");
        let destination = Destination::resolve(location.path(), "/data").expect("destination is a directory");
        unpack(bytes.as_slice(), &destination, false).expect_err("symlink escapes the destination");
        assert!(!outside.path().join("pipe").exists());
    }

    #[test]
    fn container_paths_stay_inside_the_destination() {
        let path = |own: &str, rename| renamed(Path::new(own), rename);
        assert_eq!(path("etc/passwd", None), Some(PathBuf::from("etc/passwd")));
        assert_eq!(
            path("etc/passwd", Some(("copy", 1))),
            Some(PathBuf::from("copy/passwd"))
        );
        assert_eq!(path("passwd", Some(("copy", 1))), Some(PathBuf::from("copy")));
        assert_eq!(
            path("etc/passwd", Some(("copy", 0))),
            Some(PathBuf::from("copy/etc/passwd"))
        );
        assert_eq!(path("./passwd", None), Some(PathBuf::from("passwd")));
        assert_eq!((path("../x", None), path("/x", None)), (None, None));
    }

    #[test]
    fn first_member_waits_for_the_header_after_long_names() {
        let name = "n".repeat(150);
        let target = "t".repeat(150);
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_link(&mut header, &name, &target).expect("appended");
        let bytes = archive.into_inner().expect("archive is complete");
        for length in [0, 100, 512, 600, 1024, 2048] {
            assert!(first_member(&bytes[..length]).is_pending(), "{length}");
        }
        let Poll::Ready(Some(member)) = first_member(&bytes) else {
            panic!("the archive is complete");
        };
        assert_eq!((member.kind, member.link), (Kind::Symlink, target.into_bytes()));
    }
}
