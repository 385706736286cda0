//! Mounts of the Docker socket. In a replica, the agent serves that socket, and nothing of the node is mounted.
//!
//! **Invariant:** admission exempts exactly the mounts that the agent replaces, because both ask [`Mount::is_docker_socket`] about the
//! stored spec. Whatever else leads to that path, such as a subpath, `..`, a placeholder or a symbolic link, is host access.

use std::path::Path;

use super::{Join, JoinSource, Mount, MountKind, ServiceSpec};

/// The paths of the socket, with and without the symbolic link `/var/run`.
const PATHS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

impl Mount {
    /// Returns whether this is a bind mount of the Docker socket as a whole.
    #[must_use]
    pub fn is_docker_socket(&self) -> bool {
        let is_socket = |source: &str| PATHS.iter().any(|path| Path::new(source) == Path::new(path));
        matches!(&self.kind, MountKind::Bind { source, subpath: None, .. } if is_socket(source))
    }
}

impl ServiceSpec {
    /// Returns whether a container mounts the Docker socket.
    #[must_use]
    pub fn mounts_docker_socket(&self) -> bool {
        let mut mounts = self.containers().flat_map(|container| &container.mounts);
        mounts.any(Mount::is_docker_socket)
    }

    /// Returns whether a container mounts the Docker socket, or may inherit that mount from a standalone container.
    #[must_use]
    pub fn may_have_docker_socket(&self) -> bool {
        let may_inherit = |join: &Join| join.kind.is_volumes() && matches!(join.source, JoinSource::Standalone(_));
        self.mounts_docker_socket() || self.external_joins().any(may_inherit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_socket(source: &str, subpath: Option<&str>) -> bool {
        let mut kind = MountKind::bind(source.to_string(), true);
        if let Some(part) = kind.subpath_mut() {
            *part = subpath.map(str::to_string);
        }
        let mount = Mount {
            target: "/socket".to_string(),
            read_only: false,
            kind,
        };
        mount.is_docker_socket()
    }

    #[test]
    fn only_the_whole_socket_is_replaced() {
        for source in ["/var/run/docker.sock", "/run/docker.sock", "//var/./run/docker.sock/"] {
            assert!(is_socket(source, None), "{source}");
            assert!(!is_socket(source, Some("part")), "{source}");
        }
        assert!(!is_socket("/var/run", Some("docker.sock")));
        for source in [
            "/var/run",
            "/run/docker.sock/..",
            "/run/docker.sock/../../etc",
            "/run/../run/docker.sock",
            "/run/docker.sock.d",
            "/run/gantry/docker.sock",
            "/run/{{.Service.Name}}.sock",
            "run/docker.sock",
        ] {
            assert!(!is_socket(source, None), "{source}");
        }
    }
}
