//! Writes build output to a local directory or file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::thread::JoinHandle;

use gantry_archive::{Kind, Member};
use gantry_model::ApiError;

use crate::failure::file_error;
use crate::output::archive_writer;
use crate::platform::{Extraction, extract};

/// `--export`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Target {
    /// An image in the node's store.
    #[default]
    Image,
    /// Files in a directory.
    Dir(PathBuf),
    /// A tar of the files. `-` is stdout.
    Tar(PathBuf),
    /// An OCI layout as a tar.
    Oci(PathBuf),
    /// A tar for `docker load`.
    Docker(PathBuf),
    /// No output.
    Discard,
}

impl Target {
    /// Parses `type=TYPE,dest=PATH`. A bare path is a directory.
    ///
    /// # Errors
    /// Fails if the type is unknown or a required destination is missing.
    pub fn parse(text: Option<&str>) -> Result<Self, ApiError> {
        let Some(text) = text else { return Ok(Self::Image) };
        let object = format!("--export {text}");
        let hint = "use --export type=tar,dest=FILE; valid types are image, local, tar, oci, docker and none";
        let invalid = |reason: &str| ApiError::invalid(object.clone(), reason).hint(hint);
        if !text.contains('=') {
            return Ok(if text == "-" {
                Self::Tar("-".into())
            } else {
                Self::Dir(text.into())
            });
        }
        let mut kind = "";
        let mut path = None;
        for field in text.split(',') {
            match field.split_once('=') {
                Some(("type", value)) => kind = value,
                // Image options are parsed by `ImageExport`.
                Some(("name" | "push", _)) if text.contains("type=image") || text.contains("type=registry") => {}
                Some(("dest" | "destination", value)) => path = Some(PathBuf::from(value)),
                Some(_) | None => return Err(invalid("invalid value")),
            }
        }
        let needed = || path.clone().ok_or_else(|| invalid("missing destination"));
        let or_standard_output = || path.clone().unwrap_or_else(|| "-".into());
        match kind {
            "image" | "registry" => Ok(Self::Image),
            "local" => Ok(Self::Dir(needed()?)),
            "tar" => Ok(Self::Tar(or_standard_output())),
            "oci" => Ok(Self::Oci(or_standard_output())),
            "docker" if path.is_none() => Ok(Self::Image),
            "docker" => Ok(Self::Docker(or_standard_output())),
            "none" | "cacheonly" => Ok(Self::Discard),
            _ => Err(invalid("unknown type")),
        }
    }

    /// Returns the destination path, if any.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Image | Self::Discard => None,
            Self::Dir(path) | Self::Tar(path) | Self::Oci(path) | Self::Docker(path) => Some(path),
        }
    }

    /// Opens a sink for the output sent by the node. `reserved` are the other paths that the command writes.
    ///
    /// # Errors
    /// Fails if the file or directory cannot be created.
    pub fn open(&self, reserved: &[PathBuf]) -> Result<Option<Sink>, ApiError> {
        match self {
            Self::Image | Self::Discard => Ok(None),
            Self::Dir(path) => Sink::unpacking(path, Extraction::BuildOutput, reserved).map(Some),
            Self::Tar(path) | Self::Oci(path) | Self::Docker(path) if path.as_os_str() == "-" => {
                Ok(Some(Sink::Stream(Box::new(archive_writer()))))
            }
            Self::Tar(path) | Self::Oci(path) | Self::Docker(path) => {
                let file = File::create(path).map_err(|error| file_error("be written", path, &error))?;
                Ok(Some(Sink::Stream(Box::new(file))))
            }
        }
    }
}

/// The image options of an export, as in `docker buildx build --output`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ImageExport {
    /// Additional image names.
    pub names: Vec<String>,
    /// Whether to push the image.
    pub push: bool,
}

impl ImageExport {
    /// Parses `type=registry,name=NAME` or `type=image,name=NAME,push=true`.
    pub fn parse(text: Option<&str>) -> Self {
        let mut export = Self::default();
        for field in text.unwrap_or_default().split(',') {
            match field.split_once('=') {
                Some(("name", name)) => export.names.push(name.to_string()),
                Some(("type", "registry")) | Some(("push", "true")) => export.push = true,
                Some(_) | None => {}
            }
        }
        export
    }
}

/// A destination for output bytes.
pub enum Sink {
    /// Writes the bytes unchanged.
    Stream(Box<dyn Write + Send>),
    /// Pipes the bytes to a thread that extracts them.
    Unpacking(io::PipeWriter, JoinHandle<io::Result<()>>),
}

impl Sink {
    /// Returns a sink that extracts a tar into a directory, creating it if needed. The tar cannot put a link on the way to one of
    /// the `reserved` paths, which would redirect a later write.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn unpacking(dir: &Path, purpose: Extraction, reserved: &[PathBuf]) -> Result<Self, ApiError> {
        fs::create_dir_all(dir).map_err(|error| file_error("be created", dir, &error))?;
        let (mut reader, writer) = io::pipe().map_err(|error| file_error("be written", dir, &error))?;
        let reserved: Vec<PathBuf> = reserved.iter().filter_map(|path| relative_to(dir, path)).collect();
        let dir = dir.to_path_buf();
        let thread = std::thread::spawn(move || {
            let check = |member: &mut Member| check_reserved(member, &reserved);
            let extracted = extract(io::BufReader::new(&mut reader), &dir, purpose, check);
            // Drain the pipe, so that the writer gets the error from `finish` instead of a broken pipe.
            extracted.and(io::copy(&mut reader, &mut io::sink()).map(drop))
        });
        Ok(Self::Unpacking(writer, thread))
    }

    /// Writes the next bytes.
    ///
    /// # Errors
    /// Fails on a write error.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Stream(writer) => writer.write_all(bytes),
            Self::Unpacking(pipe, _) => pipe.write_all(bytes),
        }
    }

    /// Completes the output.
    ///
    /// # Errors
    /// Fails if the remaining bytes cannot be written.
    pub fn finish(self) -> io::Result<()> {
        match self {
            Self::Stream(mut writer) => writer.flush(),
            Self::Unpacking(pipe, thread) => {
                drop(pipe);
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        }
    }
}

/// Returns `path` relative to `dir`, if it is below that.
fn relative_to(dir: &Path, path: &Path) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    let path = std::path::absolute(path).ok()?;
    let is_dir = |ancestor: &&Path| ancestor.canonicalize().is_ok_and(|resolved| resolved == dir);
    let below = path.strip_prefix(path.ancestors().find(is_dir)?).ok()?;
    Some(normalized(below))
}

/// Resolves `.` and `..` without following links, and drops a leading `/`, as the extractor does.
fn normalized(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => {
                normalized.pop();
            }
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    normalized
}

/// Fails for a link that is a reserved path, a parent of one, or below one.
fn check_reserved(member: &Member, reserved: &[PathBuf]) -> io::Result<()> {
    if !matches!(member.kind, Kind::Symlink | Kind::HardLink) {
        return Ok(());
    }
    let link = normalized(Path::new(OsStr::from_bytes(&member.path)));
    let Some(path) = reserved
        .iter()
        .find(|path| path.starts_with(&link) || link.starts_with(path))
    else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "the link '{}' in the output would redirect '{}', which this command also writes; export to another directory",
        link.display(),
        path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_output_specs() {
        for (text, expected) in [
            ("type=image", Target::Image),
            ("type=image,name=r/x:1,push=true", Target::Image),
            ("type=docker", Target::Image),
            ("type=local,dest=out", Target::Dir("out".into())),
            ("out", Target::Dir("out".into())),
            ("-", Target::Tar("-".into())),
            ("type=tar", Target::Tar("-".into())),
            ("type=oci,dest=a.tar", Target::Oci("a.tar".into())),
            ("type=docker,dest=a.tar", Target::Docker("a.tar".into())),
            ("type=cacheonly", Target::Discard),
        ] {
            assert_eq!(Target::parse(Some(text)).expect(text), expected);
        }
        for text in ["type=local", "type=x", "kind=tar", "dest=x", "type=tar,push=true"] {
            assert!(Target::parse(Some(text)).is_err(), "{text}");
        }
        for (text, names, push) in [
            ("type=image", vec![], false),
            ("type=registry", vec![], true),
            ("type=image,name=r/x:1,push=true", vec!["r/x:1".to_string()], true),
        ] {
            assert_eq!(ImageExport::parse(Some(text)), ImageExport { names, push });
        }
    }

    #[test]
    fn tar_is_extracted_into_a_directory() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let target = Target::Dir(temp.path().join("out"));
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, "dir/file", &b"hi"[..])
            .expect("packed");
        let bytes = archive.into_inner().expect("packed");
        let mut sink = target.open(&[]).expect("opened").expect("a sink");
        sink.write(&bytes).expect("written");
        sink.finish().expect("unpacked");
        assert_eq!(fs::read(temp.path().join("out/dir/file")).expect("read"), b"hi");
    }
}
