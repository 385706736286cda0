//! Loads the seccomp profiles that a node provides.

use std::fs;
use std::path::{Component, Path, PathBuf};

use gantry_model::spec::ContainerSpec;

/// The kubelet's directory, into which operators and DaemonSets install profiles.
pub(super) const PROFILES: &str = "/var/lib/kubelet/seccomp";

/// Why a profile cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProfileError {
    #[error("seccomp profile {name} is outside {dir}")]
    Outside { name: PathBuf, dir: PathBuf },
    #[error("failed to read seccomp profile {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
}

/// Replaces the path of a profile in `dir` with its content. An error is the reason why the container cannot start yet.
pub(super) fn load(dir: &Path, container: &mut ContainerSpec) -> Result<(), ProfileError> {
    let Some(name) = container.node_seccomp_profile().map(Path::new) else {
        return Ok(());
    };
    let is_plain = |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
    if !name.components().all(is_plain) {
        return Err(ProfileError::Outside {
            name: name.to_path_buf(),
            dir: dir.to_path_buf(),
        });
    }
    let path = dir.join(name);
    let text = fs::read_to_string(&path);
    let text = text.map_err(|source| ProfileError::Read { path, source })?;
    container.seccomp_profile = Some(text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_read_only_from_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("audit.json");
        fs::write(&file, "{}").unwrap();
        let loaded = |name: &str| {
            let mut container = ContainerSpec {
                seccomp_profile: Some(format!("localhost/{name}")),
                ..ContainerSpec::default()
            };
            load(dir.path(), &mut container).map(|()| container.seccomp_profile.unwrap())
        };
        assert_eq!(loaded("audit.json").unwrap(), "{}");
        for name in ["absent.json", "../audit.json", file.to_str().unwrap()] {
            assert!(loaded(name).is_err(), "{name}");
        }
    }
}
