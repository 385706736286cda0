//! Keeps RocksDB from opening a database that a newer RocksDB wrote, whose files it may misread or discard.
//!
//! RocksDB records its version in a new `OPTIONS-*` file whenever it opens a database.

use std::path::Path;
use std::{fs, io};

use crate::OpenError;

/// Major, minor and patch number.
type Version = [u32; 3];

/// The version of the linked library. The C API does not report it, so a test compares it with what the library writes.
const LINKED: Version = [11, 8, 1];

/// Checks that no newer RocksDB has opened the database in `dir`, if there is one. Changes nothing. Blocking.
pub fn check(dir: &Path) -> Result<(), OpenError> {
    let path = dir.to_path_buf();
    match newest_recorded(dir) {
        Ok(Some(found)) if found > LINKED => Err(OpenError::NewerRocksDb {
            path,
            found: display(found),
            linked: display(LINKED),
        }),
        Ok(_) => Ok(()),
        Err(source) => Err(OpenError::Io { path, source }),
    }
}

/// Returns the newest version in the options files of a database.
fn newest_recorded(dir: &Path) -> io::Result<Option<Version>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut newest = None;
    for entry in entries {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with("OPTIONS-") {
            continue;
        }
        let options = match fs::read(entry.path()) {
            // A running server has replaced the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            options => options?,
        };
        newest = newest.max(String::from_utf8_lossy(&options).lines().find_map(parse_line));
    }
    Ok(newest)
}

/// Parses a line such as `rocksdb_version=11.8.1`.
fn parse_line(line: &str) -> Option<Version> {
    let mut numbers = line.trim().strip_prefix("rocksdb_version=")?.split('.');
    let mut next = || numbers.next()?.parse::<u32>().ok();
    Some([next()?, next()?, next()?])
}

fn display([major, minor, patch]: Version) -> String {
    format!("{major}.{minor}.{patch}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_constant_is_the_version_that_the_linked_library_writes() {
        let dir = tempfile::tempdir().unwrap();
        drop(rocksdb::DB::open_default(dir.path()).unwrap());
        assert_eq!(newest_recorded(dir.path()).unwrap(), Some(LINKED));
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let is_accepted = |version: Version| {
            let options = format!("[Version]\n  rocksdb_version={}\n", display(version));
            fs::write(dir.path().join("OPTIONS-000007"), options).unwrap();
            check(dir.path()).is_ok()
        };
        let [major, minor, patch] = LINKED;
        let versions = [[9, 99, 99], LINKED, [major, minor, patch + 1], [100, 0, 0]];
        assert_eq!(versions.map(is_accepted), [true, true, false, false]);
    }
}
