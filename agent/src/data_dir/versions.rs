//! A file with the successive versions of one value, as lines of JSON.
//!
//! Appending a version takes one sync. Replacing the file takes two, a new inode and a rename.
//!
//! **Invariant:** a version that is incomplete, because of a crash, a full disk or a write in progress, hides no other version.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use gantry_env::{WriteOptions, write_atomic};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The file is replaced once it is this many times as long as the new version. A start and a stop of a replica fit.
const VERSIONS_MAX: u64 = 8;

/// Stores a new version durably. There must be only one writer.
pub(super) fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    // The first line break ends an incomplete version.
    let mut line = vec![b'\n'];
    serde_json::to_writer(&mut line, value)?;
    line.push(b'\n');
    match File::options().append(true).open(path) {
        Ok(mut file) if file.metadata()?.len() < VERSIONS_MAX * line.len() as u64 => {
            file.write_all(&line)?;
            file.sync_data()
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => write_atomic(path, &line, WriteOptions::PRIVATE),
    }
}

/// Returns the last complete version, or `None` if the file is missing. Fails if there is none, or it is not a `T`.
pub(super) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    for line in bytes.rsplit(|byte| *byte == b'\n') {
        match serde_json::from_slice(line) {
            Err(error) if !error.is_data() => {}
            parsed => return Ok(Some(parsed?)),
        }
    }
    Err(io::Error::new(ErrorKind::InvalidData, "the file is corrupt"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_write_hides_no_other_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        save(&path, &[1, 1]).unwrap();
        let first = fs::read(&path).unwrap();
        let second = b"\n[2,2]";
        // A file system may extend the file with zeros before it writes the data.
        for padding in [&b""[..], b"\0\0\0", b"\0\0]\n"] {
            for written in 0..second.len() {
                fs::write(&path, [&first, &second[..written], padding].concat()).unwrap();
                assert_eq!(load(&path).unwrap(), Some([1, 1]));
                save(&path, &[3, 3]).unwrap();
                assert_eq!(load(&path).unwrap(), Some([3, 3]));
            }
        }
    }

    #[test]
    fn the_file_is_bounded_and_an_unreadable_version_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        assert_eq!(load::<[u8; 1]>(&path).unwrap(), None);
        for version in 10..100 {
            save(&path, &[version]).unwrap();
            assert_eq!(load(&path).unwrap(), Some([version]));
        }
        assert!(fs::metadata(&path).unwrap().len() <= VERSIONS_MAX * 6);
        save(&path, &["of another type"]).unwrap();
        assert!(load::<[u8; 1]>(&path).is_err());
        fs::write(&path, "[1").unwrap();
        assert!(load::<[u8; 1]>(&path).is_err());
    }
}
