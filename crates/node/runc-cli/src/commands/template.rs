//! `spec`: writes a default `config.json` like runc's.

use serde_json::{Value, json};

use crate::args::SpecArgs;
use crate::spec::CONFIG_FILE;
use crate::{OCI_VERSION, OciError};

/// Writes the file, failing if it already exists.
pub(super) fn write(args: &SpecArgs) -> Result<(), OciError> {
    if args.rootless {
        return Err(OciError::Usage(
            "--rootless is not supported: containers are created as root".to_string(),
        ));
    }
    let path = args.bundle.join(CONFIG_FILE);
    let text = format!("{:#}\n", document());
    let opened = std::fs::File::options().write(true).create_new(true).open(&path);
    opened
        .and_then(|mut file| std::io::Write::write_all(&mut file, text.as_bytes()))
        .map_err(|source| OciError::io("write", &path, source))
}

fn mount(destination: &str, kind: &str, source: &str, options: &[&str]) -> Value {
    json!({"destination": destination, "type": kind, "source": source, "options": options})
}

/// Returns the config of a shell with minimal privileges.
pub(super) fn document() -> Value {
    let capabilities = ["CAP_AUDIT_WRITE", "CAP_KILL", "CAP_NET_BIND_SERVICE"];
    let namespaces = ["pid", "network", "ipc", "uts", "mount", "cgroup"].map(|kind| json!({"type": kind}));
    json!({
        "ociVersion": OCI_VERSION,
        "process": {
            "terminal": true,
            "user": {"uid": 0, "gid": 0},
            "args": ["sh"],
            "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "TERM=xterm"],
            "cwd": "/",
            "capabilities": {
                "bounding": capabilities,
                "effective": capabilities,
                "permitted": capabilities,
            },
            "rlimits": [{"type": "RLIMIT_NOFILE", "hard": 1024, "soft": 1024}],
            "noNewPrivileges": true,
        },
        "root": {"path": "rootfs", "readonly": true},
        "hostname": "gantry",
        "mounts": [
            mount("/proc", "proc", "proc", &[]),
            mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
            mount("/dev/pts", "devpts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]),
            mount("/dev/shm", "tmpfs", "shm", &["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"]),
            mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
            mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", "ro"]),
            mount("/sys/fs/cgroup", "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", "ro"]),
        ],
        "linux": {
            "resources": {"devices": [{"allow": false, "access": "rwm"}]},
            "namespaces": namespaces,
            "maskedPaths": [
                "/proc/acpi", "/proc/asound", "/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/timer_list",
                "/proc/timer_stats", "/proc/sched_debug", "/sys/firmware", "/proc/scsi",
            ],
            "readonlyPaths": ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Spec;

    #[test]
    fn template_round_trips() {
        let spec: Spec = serde_json::from_value(document()).expect("valid");
        assert_eq!(spec.mounts.len(), 7);
        let again = serde_json::to_value(&spec).expect("encodes");
        for path in [
            "/linux/maskedPaths",
            "/linux/resources/devices/0/access",
            "/process/capabilities/bounding",
        ] {
            assert_eq!(again.pointer(path), document().pointer(path), "{path}");
        }
        assert_eq!(serde_json::from_value::<Spec>(again).expect("valid"), spec);
    }
}
