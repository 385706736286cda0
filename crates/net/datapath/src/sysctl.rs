//! Sysctls of the calling thread's network namespace.
//!
//! **Invariant:** a sysctl is written only if its value differs, so a read-only `/proc/sys` with the right values is
//! sufficient.

use std::path::Path;
use std::{fs, io};

use crate::NetworkError;

/// Returns whether a sysctl under `/proc/sys/net` has the given value.
pub(crate) fn has_value(name: &str, value: &str) -> Result<bool, NetworkError> {
    has_value_at(&Path::new("/proc/sys/net").join(name), value)
}

fn has_value_at(path: &Path, value: &str) -> Result<bool, NetworkError> {
    let current = fs::read_to_string(path).map_err(failed("read", path))?;
    Ok(current.trim() == value)
}

/// Lists the interfaces in a directory under `/proc/sys/net`, including `all` and `default`.
pub(crate) fn interfaces(dir: &str) -> Result<Vec<String>, NetworkError> {
    let path = Path::new("/proc/sys/net").join(dir);
    let entries = fs::read_dir(&path).map_err(failed("read", &path))?;
    let names = entries.map(|entry| {
        Ok(entry
            .map_err(failed("read", &path))?
            .file_name()
            .to_string_lossy()
            .into_owned())
    });
    names.collect()
}

/// Sets a sysctl under `/proc/sys/net`. Returns whether its value changed.
pub(crate) fn set(name: &str, value: &str) -> Result<bool, NetworkError> {
    set_at(&Path::new("/proc/sys/net").join(name), value)
}

/// Like [`set`], for the path of the sysctl's file.
pub(crate) fn set_at(path: &Path, value: &str) -> Result<bool, NetworkError> {
    if has_value_at(path, value)? {
        return Ok(false);
    }
    fs::write(path, value).map_err(failed("write", path))?;
    Ok(true)
}

/// Sets a sysctl that the kernel may lack, such as an IPv6 one.
pub(crate) fn set_if_present(name: &str, value: &str) -> Result<(), NetworkError> {
    if Path::new("/proc/sys/net").join(name).exists() {
        set(name, value)?;
    }
    Ok(())
}

pub(crate) fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> NetworkError + use<> {
    let path = path.to_path_buf();
    move |source| NetworkError::File {
        action,
        path: path.clone(),
        source,
    }
}
