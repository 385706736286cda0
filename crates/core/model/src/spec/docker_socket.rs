//! Bind mounts of the Docker socket, which exists only on nodes that also run Docker. Such a node lists it among its devices.

use std::path::Path;

/// The path of the socket, and its name among the devices of a node.
pub const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// What to use instead of the socket.
pub const DOCKER_SOCKET_HINT: &str = "Gantry does not serve the Docker API: use x-gantry.ingress instead of a proxy that reads labels, \
     `gantry logs` or a logging driver instead of a log collector, `gantry stats` or the metrics instead of a monitor, and \
     x-gantry.cron instead of a scheduler; otherwise install Docker on a node";

/// Returns whether a host path is [`DOCKER_SOCKET`], with or without the `/var` of the symlink `/var/run`.
#[must_use]
pub fn is_docker_socket(path: &str) -> bool {
    [DOCKER_SOCKET, "/run/docker.sock"]
        .iter()
        .any(|socket| Path::new(path) == Path::new(socket))
}
