//! Reads the variables that a container takes from files in the shared volumes of its replica, as Kubernetes' `fileKeyRef`.
//!
//! ```text
//! # A comment
//! URL='postgres://db'  # Quotes are required. Nothing is escaped, and a value may have several lines.
//! ```
//!
//! **Invariant:** the files belong to the containers, so no path leaves its volume, only regular files are opened, and no error quotes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use gantry_model::Name;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::{ContainerSpec, FileKey};
use gantry_sys::Errno;
use gantry_sys::path::Resolve;

use super::error::{EnvFileError, ValueError};
use crate::host::blocking;
use crate::node::context::Shared;
use crate::replica::error::PrepareError;

/// Total size of the files of one container. Twice what its variables may have.
const FILES_BYTES_MAX: usize = 4 << 20;

const BLANKS: [char; 2] = [' ', '\t'];

/// The values of the keys that exist. As with the kubelet, an empty value is missing.
pub(in crate::replica) type FileValues = BTreeMap<FileKey, String>;

/// The assignments of a file, up to its first mistake.
#[derive(Default)]
struct EnvFile<'a> {
    values: BTreeMap<&'a str, &'a str>,
    invalid_line: Option<usize>,
}

/// Reads the keys that a container refers to.
pub(in crate::replica) async fn read_file_values(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &ContainerSpec,
) -> Result<FileValues, PrepareError> {
    let keys: BTreeSet<FileKey> = container.environment.file_keys().cloned().collect();
    if keys.is_empty() {
        return Ok(FileValues::new());
    }
    let mut volumes = BTreeMap::new();
    for volume in item.spec.template.volumes.iter() {
        if keys.iter().any(|key| key.volume == volume.name) {
            let path = shared.drivers.volumes.ensure_shared(item.id, volume.clone()).await?;
            volumes.insert(volume.name.clone(), path);
        }
    }
    let values = blocking(move || read_keys(&volumes, &Vec::from_iter(keys))).await;
    values.map_err(PrepareError::blocked)
}

/// Reads each file once. `keys` are sorted.
fn read_keys(volumes: &BTreeMap<Name, PathBuf>, keys: &[FileKey]) -> Result<FileValues, ValueError> {
    let mut values = FileValues::new();
    let mut bytes_left = FILES_BYTES_MAX;
    for keys in keys.chunk_by(|left, right| left.volume == right.volume && left.path == right.path) {
        let FileKey { volume, path, .. } = &keys[0];
        let Some(root) = volumes.get(volume) else { continue };
        let failed = |reason| ValueError::EnvFile {
            volume: volume.clone(),
            path: path.clone(),
            reason,
        };
        let content = read(root, path, bytes_left).map_err(failed)?;
        bytes_left -= content.len();
        let file = EnvFile::decode(&content);
        for key in keys {
            if let Some(value) = file.get(&key.key).map_err(failed)? {
                values.insert(key.clone(), value.to_string());
            }
        }
    }
    Ok(values)
}

/// Returns the content of a file, or nothing if it is missing.
fn read(volume: &Path, path: &str, bytes_max: usize) -> Result<Vec<u8>, EnvFileError> {
    let file = match Resolve::InRoot.open_regular(File::open(volume)?, Path::new(path)) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(Vec::new()),
        Err(Errno::EINVAL) => return Err(EnvFileError::NotRegular),
        Err(errno) => return Err(io::Error::from(errno).into()),
    };
    let mut content = Vec::new();
    file.take(bytes_max as u64 + 1).read_to_end(&mut content)?;
    if content.len() > bytes_max {
        let limit_mib = FILES_BYTES_MAX >> 20;
        return Err(EnvFileError::TooLarge { limit_mib });
    }
    Ok(content)
}

impl<'a> EnvFile<'a> {
    /// Bytes that are not UTF-8 are a mistake, because replacing them would change a value unnoticed.
    fn decode(content: &'a [u8]) -> Self {
        let text = content.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        let mut file = Self::parse(text);
        if text.len() < content.len() {
            file.invalid_line.get_or_insert(1 + text.matches('\n').count());
        }
        file
    }

    fn parse(text: &'a str) -> Self {
        let mut file = Self::default();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            if rest.starts_with('#') {
                rest = &rest[first_line(rest).len()..];
            } else if let Some((name, value)) = take_assignment(&mut rest) {
                file.values.entry(name).or_insert(value);
            } else {
                file.invalid_line = Some(1 + text[..text.len() - rest.len()].matches('\n').count());
                break;
            }
            rest = rest.trim_start();
        }
        file
    }

    /// Returns the first value of a key. A mistake matters only if it precedes that.
    fn get(&self, key: &str) -> Result<Option<&'a str>, EnvFileError> {
        match (self.values.get(key), self.invalid_line) {
            (None, Some(line)) => Err(EnvFileError::Syntax { line }),
            (value, _) => Ok(value.copied().filter(|value| !value.is_empty())),
        }
    }
}

/// Removes the assignment at the start of `text`, if there is a valid one, and returns its name and value.
fn take_assignment<'a>(text: &mut &'a str) -> Option<(&'a str, &'a str)> {
    let whole = *text;
    let line = first_line(whole);
    let (name, after) = line.split_once('=')?;
    if name.is_empty() || name.ends_with(BLANKS) {
        return None;
    }
    // As in a shell, a blank ends the value.
    if after.starts_with(BLANKS) {
        *text = &whole[line.len()..];
        return Some((name, ""));
    }
    let (value, rest) = whole[name.len() + 1..].strip_prefix('\'')?.split_once('\'')?;
    let remark = first_line(rest).trim_start();
    if !remark.is_empty() && !remark.starts_with('#') {
        return None;
    }
    *text = rest;
    Some((name, value))
}

fn first_line(text: &str) -> &str {
    text.split_once('\n').map_or(text, |(line, _)| line)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn value_is_the_first_quoted_text_of_its_key() {
        for (text, expected) in [
            ("A='1'", Ok(Some("1"))),
            ("# A='0'\n\n  A='$B \\n\"#' # one\nA='2'\n", Ok(Some("$B \\n\"#"))),
            ("B='x\nA=y'\r\nA='1\n2'\nmistake", Ok(Some("1\n2"))),
            ("A=''\nA='1'", Ok(None)),
            ("A= '1'", Ok(None)),
            ("B='1'", Ok(None)),
            ("A=1", Err(1)),
            ("\nA ='1'", Err(2)),
            ("B='1\n'\nA='1", Err(3)),
            ("B='1'2\nA='1'", Err(1)),
        ] {
            let found = EnvFile::parse(text).get("A").map_err(|error| error.to_string());
            assert_eq!(
                found,
                expected.map_err(|line| EnvFileError::Syntax { line }.to_string()),
                "{text}"
            );
        }
    }

    #[test]
    fn no_value_is_altered_to_make_it_text() {
        let file = EnvFile::decode(b"A='1'\nB='\xff'\n");
        assert_eq!(file.get("A").unwrap(), Some("1"));
        assert!(matches!(file.get("B"), Err(EnvFileError::Syntax { line: 2 })));
    }

    #[test]
    fn only_small_regular_files_of_the_volume_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(dir.path().join("outside"), "A='1'").unwrap();
        std::fs::write(volume.join("inside"), "A='2'").unwrap();
        symlink(dir.path().join("outside"), volume.join("absolute")).unwrap();
        symlink("../outside", volume.join("relative")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(read(&volume, "inside", 5).unwrap(), b"A='2'");
        assert_eq!(read(&volume, "absolute", 5).unwrap(), b"");
        assert_eq!(read(&volume, "relative", 5).unwrap(), b"");
        assert!(matches!(read(&volume, "pipe", 5), Err(EnvFileError::NotRegular)));
        assert!(matches!(read(&volume, "inside", 4), Err(EnvFileError::TooLarge { .. })));
    }
}
