//! Reads the mount points of the agent's mount namespace.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use gantry_model::ApiError;

use crate::data_dir::io_error;

/// Returns the mount points beneath a directory, in the order in which they were mounted.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn mounts_below(dir: &Path) -> Result<Vec<PathBuf>, ApiError> {
    let dir = match dir.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        resolved => resolved.map_err(|error| io_error("resolve", dir, &error))?,
    };
    let table = Path::new("/proc/self/mounts");
    let table = fs::read(table).map_err(|error| io_error("read", table, &error))?;
    Ok(points_below(&table, &dir))
}

fn points_below(table: &[u8], dir: &Path) -> Vec<PathBuf> {
    let lines = table.split(|byte| *byte == b'\n');
    let points = lines
        .filter_map(|line| line.split(|byte| *byte == b' ').nth(1))
        .map(unescape);
    points.filter(|point| point.starts_with(dir) && point != dir).collect()
}

/// Decodes a field of the mount table, in which every backslash begins three octal digits (getmntent(3)).
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    loop {
        let (byte, rest) = match field {
            [b'\\', high, middle, low, rest @ ..] => (((high & 3) << 6) | ((middle & 7) << 3) | (low & 7), rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_beneath_the_directory_are_listed() {
        let table = b"a /my\\040data ext4 rw\nb /my\\040data/nfs nfs rw\nc /my\\040data2/nfs nfs rw\n";
        assert_eq!(points_below(table, Path::new("/my data")), [Path::new("/my data/nfs")]);
        let found = points_below(b"a /data/\xff nfs rw\n", Path::new("/data"));
        assert_eq!(found[0].as_os_str().as_encoded_bytes(), b"/data/\xff");
    }
}
