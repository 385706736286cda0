//! Unsupported options of `docker run`.

use crate::unsupported_flags::UnsupportedSet;

/// The unsupported options of `docker run`.
#[derive(Debug, Clone, Copy)]
pub struct RunFlags;

impl UnsupportedSet for RunFlags {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[
        ("ip6", "addresses are assigned by the node", ADDRESS_HINT),
        ("link-local-ip", "addresses are assigned by the node", ADDRESS_HINT),
        (
            "volume-driver",
            "volumes are directories on the node",
            "mount the filesystem on the node, then bind-mount it with -v /path:/path",
        ),
        (
            "storage-opt",
            "only the writable layers of a service's replicas can be limited",
            "use --tmpfs /path:size=64m, or mount a filesystem of the required size",
        ),
        ("runtime", "gantry uses its built-in runtime", "remove the option"),
        ("isolation", "only applies to Windows", "remove the option"),
        (
            "disable-content-trust",
            "images are verified by digest, and Notary signatures are not checked",
            "remove the option; use IMAGE@sha256:… to pin an image",
        ),
        (
            "use-api-socket",
            "containers are not given access to the node's agent",
            "remove the option; if access is required, mount the agent's socket with -v",
        ),
        (
            "cgroup-parent",
            "container cgroups are created under the agent's cgroup parent",
            "remove the option; set limits with --memory, --cpus and related options",
        ),
        ("annotation", "annotations are not used by the runtime", "use --label"),
        (
            "kernel-memory",
            "the kernel no longer supports this limit",
            "use --memory, which includes kernel memory",
        ),
    ];
    const FLAGS: &'static [&'static str] = &["disable-content-trust", "use-api-socket"];
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[
        ("volume-driver", "local"),
        ("runtime", "runc"),
        ("runtime", "io.containerd.runc.v2"),
        ("isolation", "default"),
        ("disable-content-trust", "true"),
        ("use-api-socket", "false"),
    ];
}

const ADDRESS_HINT: &str = "remove the option; publish ports with -p, or find the address with `gantry inspect`";
