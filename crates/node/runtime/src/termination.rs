//! The file in which a container leaves a message about its exit. Each start empties it.
//!
//! **Invariant:** the file is a mount point in the container, which can therefore not replace it with a symlink or a device.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use gantry_model::Timestamp;
use gantry_model::limits::TERMINATION_MESSAGE_BYTES_MAX;
use gantry_shim::plan::MountPlan;

use crate::logs::{Range, Reader};
use crate::{LaunchError, LaunchInput, mounts};

/// The path of the file in the bundle. It is among the host files, which count as disk usage of the container.
const FILE: &str = "files/termination-log";

/// The most lines and bytes of the log that stand in for a message, as in the kubelet.
const LOG_LINES_MAX: usize = 80;
const LOG_BYTES_MAX: usize = 2 << 10;

/// Creates the file and plans its mount, unless the mount point would be in a read-only mount.
pub(crate) fn mount(input: &LaunchInput<'_>) -> Result<Option<MountPlan>, LaunchError> {
    let Some(target) = &input.options.termination_log else {
        return Ok(None);
    };
    let mut read_only = input.mounts.iter().filter(|mount| mount.read_only);
    if read_only.any(|mount| target.starts_with(&mount.target)) {
        return Ok(None);
    }
    let path = input.bundle.join(FILE);
    let created = fs::write(&path, "").and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o666)));
    created.map_err(LaunchError::io("create", &path))?;
    Ok(Some(mounts::bind(&path, target, mounts::PRIVATE)))
}

/// Returns the end of the message that the container of a bundle has left; nothing if it has no such file.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn message(bundle: &Path) -> io::Result<Vec<u8>> {
    let mut file = match File::open(bundle.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let limit = TERMINATION_MESSAGE_BYTES_MAX as u64;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit)))?;
    let mut text = Vec::new();
    file.take(limit).read_to_end(&mut text)?;
    Ok(text)
}

/// Returns the end of what was written to a log from `since` on.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn end_of_log(log: &Path, since: Timestamp) -> io::Result<Vec<u8>> {
    let range = Range {
        tail: Some(LOG_LINES_MAX),
        since: Some(since),
    };
    let mut reader = Reader::open(log, range)?;
    reader.close();
    let mut text = Vec::new();
    while let Some(record) = reader.next_record()? {
        text.extend(record.text);
        text.extend((!record.is_partial).then_some(b'\n'));
    }
    Ok(text.split_off(text.len().saturating_sub(LOG_BYTES_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_the_end_of_its_file_or_of_the_last_run_in_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(message(dir.path()).expect("no file is no error"), b"");
        fs::create_dir(dir.path().join("files")).expect("created");
        fs::write(dir.path().join(FILE), "a".repeat(5000) + "end").expect("written");
        let text = message(dir.path()).expect("read");
        assert!(text.len() == TERMINATION_MESSAGE_BYTES_MAX && text.ends_with(b"aend"));

        let log = dir.path().join("container.log");
        let lines = [(1, "F earlier"), (3, "F failed"), (3, "P DONE")];
        let lines = lines.map(|(second, text)| format!("1970-01-01T00:00:0{second}.000000000Z stdout {text}\n"));
        fs::write(&log, lines.concat()).expect("written");
        assert_eq!(end_of_log(&log, Timestamp(2000)).expect("read"), b"failed\nDONE");
    }
}
