//! Generates the files injected into a container: name resolution files as in Docker, configs and secrets. This module
//! is pure.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;

use gantry_model::DataId;
use gantry_model::object::DataRecord;
use gantry_model::spec::{ContainerSpec, DataMount, MountedSize};

use crate::drivers::{FileKind, InjectedFile};

/// A config or secret that is not available on the node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DataError {
    /// The leader has not resolved its version.
    #[error("{kind} '{source_name}' has no version: reapply its manifest")]
    NoVersion {
        /// Config or secret.
        kind: &'static str,
        /// Its name.
        source_name: String,
    },
    /// It has not been received yet and will arrive with the next full set.
    #[error("{kind} '{source_name}' has not reached this node yet")]
    NotReceived {
        /// Config or secret.
        kind: &'static str,
        /// Its name.
        source_name: String,
    },
    /// It lacks the key that the mount selects.
    #[error("{kind} '{source_name}' {reason}")]
    MissingKey {
        /// Config or secret.
        kind: &'static str,
        /// Its name.
        source_name: String,
        /// What is missing.
        reason: String,
    },
    /// Its files exceed the limit, together with those of the earlier mounts.
    #[error("{kind} '{source_name}' {reason}")]
    TooLarge {
        /// Config or secret.
        kind: &'static str,
        /// Its name.
        source_name: String,
        /// The limit.
        reason: String,
    },
}

/// A replica's hostname and addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostInfo<'a> {
    /// The hostname.
    pub hostname: &'a str,
    /// The address, or `None` without a network.
    pub address: Option<Ipv4Addr>,
    /// The node's address in the replica's subnet, which is both gateway and DNS server.
    pub gateway: Ipv4Addr,
}

/// Returns `/etc/hosts`, `/etc/hostname`, `/etc/resolv.conf` and `/.dockerenv`.
#[must_use]
pub fn resolution(container: &ContainerSpec, info: HostInfo<'_>, resolv_conf: String) -> Vec<InjectedFile> {
    vec![
        file("/etc/hostname", format!("{}\n", info.hostname)),
        file("/etc/hosts", hosts(container, info)),
        file("/etc/resolv.conf", resolv_conf),
        dockerenv(),
    ]
}

/// Like `resolution` for a container on the host network, based on the node's `hosts`.
#[must_use]
pub fn resolution_of_node(
    container: &ContainerSpec,
    hostname: &str,
    hosts: &str,
    resolv_conf: String,
) -> Vec<InjectedFile> {
    let mut hosts = hosts.to_string();
    for (name, address) in &container.extra_hosts {
        let address = match address.as_str() {
            "host-gateway" => "127.0.0.1",
            other => other,
        };
        let _ = writeln!(hosts, "{address}\t{name}");
    }
    vec![
        file("/etc/hostname", format!("{hostname}\n")),
        file("/etc/hosts", hosts),
        file("/etc/resolv.conf", resolv_conf),
        dockerenv(),
    ]
}

/// Returns Docker's empty marker file, which programs use to detect that they run in a container.
fn dockerenv() -> InjectedFile {
    file("/.dockerenv", String::new())
}

/// Creates a name resolution file.
pub(crate) fn file(target: &str, content: String) -> InjectedFile {
    InjectedFile {
        target: target.to_string(),
        uid: 0,
        gid: 0,
        mode: 0o644,
        kind: FileKind::NameResolution,
        content: content.into_bytes(),
    }
}

/// Returns the contents of `/etc/hosts`.
fn hosts(container: &ContainerSpec, info: HostInfo<'_>) -> String {
    // The lines that Docker writes (libnetwork, etchosts.go).
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\nff00::\tip6-mcastprefix\n\
         ff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    for (name, address) in &container.extra_hosts {
        let address = match address.as_str() {
            "host-gateway" => info.gateway.to_string(),
            other => other.to_string(),
        };
        let _ = writeln!(text, "{address}\t{name}");
    }
    let address = info.address.unwrap_or(Ipv4Addr::LOCALHOST);
    let short = info.hostname.split('.').next().unwrap_or(info.hostname);
    match &container.domainname {
        Some(domain) if short == info.hostname => {
            let _ = writeln!(text, "{address}\t{short}.{domain} {short}");
        }
        _ if short == info.hostname => {
            let _ = writeln!(text, "{address}\t{short}");
        }
        _ => {
            let _ = writeln!(text, "{address}\t{} {short}", info.hostname);
        }
    }
    text
}

/// Returns the configs and secrets of a container.
///
/// # Errors
/// Fails if one of them is not available on the node, or they are too large together.
pub fn data(
    container: &ContainerSpec,
    available: &BTreeMap<DataId, DataRecord>,
) -> Result<Vec<InjectedFile>, DataError> {
    let mut size = MountedSize::default();
    let mut info = |kind: &'static str, mount: &DataMount| {
        let source_name = mount.source.to_string();
        let Some(id) = mount.id else {
            return Err(DataError::NoVersion { kind, source_name });
        };
        let Some(record) = available.get(&id) else {
            return Err(DataError::NotReceived { kind, source_name });
        };
        let selected = mount.files(&record.data);
        let selected = selected.map_err(|reason| DataError::MissingKey {
            kind,
            source_name: source_name.clone(),
            reason,
        })?;
        size.add_files(&selected).map_err(|reason| DataError::TooLarge {
            kind,
            source_name,
            reason,
        })?;
        let files = selected.into_iter().map(|(target, content)| InjectedFile {
            target,
            uid: mount.uid,
            gid: mount.gid,
            mode: mount.mode,
            kind: FileKind::Data,
            content: content.0.clone(),
        });
        Ok(files.collect::<Vec<InjectedFile>>())
    };
    let configs = container.configs.iter().map(|mount| ("config", mount));
    let secrets = container.secrets.iter().map(|mount| ("secret", mount));
    let mut files = Vec::new();
    for (kind, mount) in configs.chain(secrets) {
        files.extend(info(kind, mount)?);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(container: &ContainerSpec, address: Option<Ipv4Addr>, target: &str) -> String {
        let info = HostInfo {
            hostname: "db.shop",
            address,
            gateway: Ipv4Addr::new(10, 128, 0, 1),
        };
        let files = resolution(container, info, String::new());
        let file = files
            .iter()
            .find(|file| file.target == target)
            .expect("the file exists");
        String::from_utf8(file.content.clone()).expect("valid UTF-8")
    }

    #[test]
    fn hosts_file_lists_the_replica_and_extra_hosts() {
        let container = ContainerSpec {
            extra_hosts: vec![
                ("api".into(), "10.0.0.9".into()),
                ("node".into(), "host-gateway".into()),
            ],
            ..ContainerSpec::default()
        };
        let hosts = text(&container, Some(Ipv4Addr::new(10, 128, 0, 7)), "/etc/hosts");
        for line in [
            "127.0.0.1\tlocalhost",
            "10.0.0.9\tapi",
            "10.128.0.1\tnode",
            "10.128.0.7\tdb.shop db",
        ] {
            assert!(hosts.lines().any(|other| other == line), "{line} in {hosts}");
        }
        assert_eq!(text(&container, None, "/etc/hostname"), "db.shop\n");
    }

    #[test]
    fn host_network_uses_the_node_files() {
        let container = ContainerSpec {
            extra_hosts: vec![
                ("api".into(), "10.0.0.9".into()),
                ("node".into(), "host-gateway".into()),
            ],
            ..ContainerSpec::default()
        };
        let resolv_conf = "nameserver 127.0.0.53\n".to_string();
        let files = resolution_of_node(&container, "alpha", "127.0.0.1 localhost\n", resolv_conf);
        let texts: Vec<&[u8]> = files.iter().map(|file| file.content.as_slice()).collect();
        let hosts = b"127.0.0.1 localhost\n10.0.0.9\tapi\n127.0.0.1\tnode\n";
        assert_eq!(texts, [&b"alpha\n"[..], hosts, b"nameserver 127.0.0.53\n", b""]);
    }

    #[test]
    fn missing_secret_is_named_in_the_error() {
        let mount = |id| DataMount {
            source: "cert".parse().expect("a name"),
            id,
            target: "/run/secrets/cert".into(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            items: Default::default(),
        };
        let with = |id| ContainerSpec {
            secrets: vec![mount(id)],
            ..ContainerSpec::default()
        };
        let error = data(&with(Some(DataId(1))), &BTreeMap::new()).expect_err("not received");
        assert_eq!(error.to_string(), "secret 'cert' has not reached this node yet");
        assert!(matches!(
            data(&with(None), &BTreeMap::new()),
            Err(DataError::NoVersion { .. })
        ));
    }
}
