//! Generates the files injected into a container: name resolution files as in Docker, configs and secrets. This module
//! is pure.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;

use gantry_model::DataId;
use gantry_model::object::DataRecord;
use gantry_model::spec::{ContainerSpec, DataMount, MountedSize};

use crate::drivers::{FileKind, InjectedFile};
use crate::engine::resolver;

/// Maximum number of DNS servers that a resolver uses (`MAXNS`, resolv.h).
const NAME_SERVERS_MAX: usize = 3;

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

/// Treats single-label names as service names instead of applying the search list. Also Docker's default.
const NO_SEARCH: &str = "ndots:0";

/// The node's DNS server does not respond during an agent restart, which takes less than a second. These options make
/// glibc retry in time (it waits 5 s by default) and keep musl from giving up (it divides the timeout by the attempts).
const RETRY_OPTIONS: [&str; 2] = ["timeout:3", "attempts:4"];

/// Returns `/etc/hosts`, `/etc/hostname`, `/etc/resolv.conf` and `/.dockerenv`.
#[must_use]
pub fn resolution(container: &ContainerSpec, info: HostInfo<'_>) -> Vec<InjectedFile> {
    resolution_with(container, info, resolv_conf(container, info))
}

/// Like `resolution`, with the given contents for `/etc/resolv.conf`.
#[must_use]
pub fn resolution_with(container: &ContainerSpec, info: HostInfo<'_>, resolv_conf: String) -> Vec<InjectedFile> {
    vec![
        file("/etc/hostname", format!("{}\n", info.hostname)),
        file("/etc/hosts", hosts(container, info)),
        file("/etc/resolv.conf", resolv_conf),
        dockerenv(),
    ]
}

/// Like `resolution` for a container on the host network, based on the node's `hosts` and `resolv.conf`.
#[must_use]
pub fn resolution_of_node(
    container: &ContainerSpec,
    hostname: &str,
    (hosts, resolver): (&str, &str),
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
        file("/etc/resolv.conf", resolver::resolv_conf(resolver, container, None)),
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

/// Returns the contents of `/etc/resolv.conf`. The node's DNS server comes first, since only it resolves cluster names.
pub(crate) fn resolv_conf(container: &ContainerSpec, info: HostInfo<'_>) -> String {
    let mut text = String::new();
    let own = info.address.map(|_| info.gateway.to_string());
    for server in own
        .into_iter()
        .chain(container.dns.iter().cloned())
        .take(NAME_SERVERS_MAX)
    {
        let _ = writeln!(text, "nameserver {server}");
    }
    if !container.dns_search.is_empty() {
        let _ = writeln!(text, "search {}", container.dns_search.join(" "));
    }
    let mut options = container.dns_opt.clone();
    let own = info.address.map_or(&[][..], |_| &RETRY_OPTIONS);
    for option in [NO_SEARCH].iter().chain(own) {
        let kind = option.split_inclusive(':').next().unwrap_or(option);
        if !options.iter().any(|given| given.starts_with(kind)) {
            options.push((*option).to_string());
        }
    }
    let _ = writeln!(text, "options {}", options.join(" "));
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
        let files = resolution(container, info);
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
        let node = ("127.0.0.1 localhost\n", "nameserver 127.0.0.53\n");
        let files = resolution_of_node(&container, "alpha", node);
        let texts: Vec<&[u8]> = files.iter().map(|file| file.content.as_slice()).collect();
        let hosts = b"127.0.0.1 localhost\n10.0.0.9\tapi\n127.0.0.1\tnode\n";
        assert_eq!(texts, [&b"alpha\n"[..], hosts, b"nameserver 127.0.0.53\n", b""]);
    }

    #[test]
    fn node_dns_server_comes_first_and_user_options_are_kept() {
        let address = Some(Ipv4Addr::new(10, 128, 0, 7));
        let plain = ContainerSpec::default();
        assert_eq!(
            text(&plain, address, "/etc/resolv.conf"),
            "nameserver 10.128.0.1\noptions ndots:0 timeout:3 attempts:4\n"
        );
        let own = ContainerSpec {
            dns: vec!["9.9.9.9".into(), "1.1.1.1".into(), "8.8.8.8".into()],
            dns_search: vec!["corp".into(), "lan".into()],
            dns_opt: vec!["ndots:2".into(), "attempts:1".into()],
            ..ContainerSpec::default()
        };
        assert_eq!(
            text(&own, address, "/etc/resolv.conf"),
            "nameserver 10.128.0.1\nnameserver 9.9.9.9\nnameserver 1.1.1.1\nsearch corp lan\noptions ndots:2 attempts:1 timeout:3\n"
        );
        assert_eq!(text(&plain, None, "/etc/resolv.conf"), "options ndots:0\n");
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
