//! The paths of a node that only the kubelet or another container runtime would provide or read.

use std::path::Path;

/// Paths with what to use instead. An entry covers everything below it, and the first match applies. `/run` is also `/var/run`.
const ALTERNATIVES: &[(&[&str], &str)] = &[
    (
        &["/var/lib/docker/containers"],
        "the logs of containers are in /var/log/pods",
    ),
    (
        &[
            "/run/containerd",
            "/run/k3s/containerd",
            "/run/crio",
            "/run/dockershim.sock",
            "/run/cri-dockerd.sock",
        ],
        "list containers with the Kubernetes API, or with Docker's API at /var/run/docker.sock",
    ),
    (
        &["/var/lib/containerd", "/var/lib/containers", "/var/lib/docker"],
        "read logs from /var/log/pods, and usage from the node's /metrics/cadvisor",
    ),
    (
        &["/etc/containerd", "/etc/crio"],
        "select a runtime with a RuntimeClass, and credentials with imagePullSecrets",
    ),
    (
        &["/var/lib/kubelet/device-plugins", "/var/lib/kubelet/pod-resources"],
        "describe devices with CDI files in /etc/cdi",
    ),
    (
        &[
            "/var/lib/kubelet/config.yaml",
            "/var/lib/kubelet/cpu_manager_state",
            "/var/lib/kubelet/kubeconfig",
            "/var/lib/kubelet/pki",
            "/etc/kubernetes/kubelet.conf",
            "/etc/kubernetes/pki",
        ],
        "read the Node from the API, with the pod's service account",
    ),
    (&["/etc/kubernetes/manifests"], "replace static pods with a DaemonSet"),
    (
        &["/etc/cni", "/opt/cni", "/var/lib/cni"],
        "the pod network and NetworkPolicies are built in, and run no CNI plugins",
    ),
];

/// Returns the warning for a mount of such a path, or of such a part of it.
pub(super) fn warning(host_path: &str, subpath: &str) -> Option<String> {
    let mut path = Path::new(host_path).join(subpath);
    if let Ok(below) = path.strip_prefix("/var/run") {
        path = Path::new("/run").join(below);
    }
    ALTERNATIVES.iter().find_map(|(paths, alternative)| {
        let found = paths.iter().find(|known| path.starts_with(known))?;
        Some(format!("Gantry neither provides nor reads {found}: {alternative}"))
    })
}
