//! Mounts: `-v`, `--tmpfs` and `--volumes-from`.

use gantry_model::ApiError;
use gantry_model::container::VolumesFrom;
use gantry_model::spec::{Mount, MountKind, Propagation, TMPFS_HINT};

use super::invalid;

const VOLUME_HINT: &str =
    "use /path, NAME:/path or /source:/path, with options after another colon: ro, rw, nocopy, rshared…";

/// Returns a volume, which is anonymous if it has no name.
pub fn volume_kind(name: Option<&str>, no_copy: bool, subpath: Option<String>) -> MountKind {
    MountKind::Volume {
        name: name.and_then(|name| name.parse().ok()),
        node_name: name.map(str::to_string),
        no_copy,
        subpath,
        device: None,
    }
}

/// Returns a bind mount of a whole path.
pub fn bind_kind(source: String, create_host_path: bool, propagation: Propagation) -> MountKind {
    MountKind::Bind {
        source,
        create_host_path,
        propagation,
        subpath: None,
        path_type: None,
    }
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. The source is an absolute path or the name of a volume.
pub fn volume(text: &str) -> Result<Mount, ApiError> {
    let to_error = |reason: String| invalid("--volume", text, reason, VOLUME_HINT);
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts.as_slice() {
        [target] => (None, *target, ""),
        [source, target] => (Some(*source), *target, ""),
        [source, target, options] => (Some(*source), *target, *options),
        _ => return Err(to_error("too many colons".to_string())),
    };
    if !target.starts_with('/') || target == "/" {
        return Err(to_error(format!(
            "invalid target '{target}': expected an absolute path other than /"
        )));
    }
    let mut read_only = false;
    let mut no_copy = false;
    let mut propagation = Propagation::Rprivate;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" | "readonly" => read_only = true,
            "rw" => read_only = false,
            "nocopy" => no_copy = true,
            // SELinux labels, which no supported distribution enforces by default. Docker accepts them on every
            // platform.
            "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            other => {
                propagation = parse_propagation(other).ok_or_else(|| to_error(format!("unknown option '{other}'")))?
            }
        }
    }
    let is_private = matches!(propagation, Propagation::Rprivate | Propagation::Private);
    if !is_private && !source.is_some_and(|path| path.starts_with('/')) {
        return Err(to_error("only a bind mount can propagate mounts".to_string()));
    }
    let kind = match source {
        None => volume_kind(None, no_copy, None),
        Some(path) if path.starts_with('/') => bind_kind(path.to_string(), true, propagation),
        Some(name) if is_volume_name(name) => volume_kind(Some(name), no_copy, None),
        Some(name) => {
            return Err(to_error(format!(
                "invalid source '{name}': expected an absolute path or a volume name"
            )));
        }
    };
    Ok(Mount {
        target: target.to_string(),
        read_only,
        kind,
    })
}

/// Docker's rule: a letter or digit, then letters, digits, `_`, `.` and `-`.
pub fn is_volume_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|first| first.is_ascii_alphanumeric())
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Parses a propagation mode, such as `rslave`.
pub fn parse_propagation(word: &str) -> Option<Propagation> {
    Some(match word {
        "rprivate" => Propagation::Rprivate,
        "private" => Propagation::Private,
        "rshared" => Propagation::Rshared,
        "shared" => Propagation::Shared,
        "rslave" => Propagation::Rslave,
        "slave" => Propagation::Slave,
        _ => return None,
    })
}

/// Parses `TARGET[:OPTIONS]`.
pub fn tmpfs(text: &str) -> Result<Mount, ApiError> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    if !target.starts_with('/') || target == "/" {
        let reason = format!("invalid target '{target}': expected an absolute path other than /");
        return Err(invalid(
            "--tmpfs",
            text,
            reason,
            "use /path or /path:size=64m,mode=1777",
        ));
    }
    let read = MountKind::tmpfs(options);
    let (kind, read_only) = read.map_err(|reason| invalid("--tmpfs", text, reason, TMPFS_HINT))?;
    Ok(Mount {
        target: target.to_string(),
        read_only,
        kind,
    })
}

/// Parses `CONTAINER[:MODE]`.
pub fn volumes_from(text: &str) -> Result<VolumesFrom, ApiError> {
    let (container, mode) = text.split_once(':').unwrap_or((text, "rw"));
    let read_only = match mode {
        "ro" => true,
        "rw" | "z" | "Z" => false,
        _ => {
            let reason = format!("invalid mode '{mode}': expected ro or rw");
            return Err(invalid("--volumes-from", text, reason, "use CONTAINER or CONTAINER:ro"));
        }
    };
    let container = container.to_string();
    Ok(VolumesFrom { container, read_only })
}
