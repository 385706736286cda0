//! Generates the files injected into a container: name resolution files as in Docker, configs and secrets. This module
//! is pure.

use std::fmt::Write;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_lifecycle::Failure;
use gantry_model::DataId;
use gantry_model::object::DataRecord;
use gantry_model::spec::{ContainerSpec, MountedSize};
use gantry_runtime::{DataFile, HostFile, LOOPBACK_HOSTS};
use imbl::OrdMap;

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
pub fn resolution(container: &ContainerSpec, info: HostInfo<'_>, resolv_conf: String) -> Vec<HostFile> {
    let mut hosts = format!("{LOOPBACK_HOSTS}{}", extra_hosts(container, info.gateway));
    let names = match (info.hostname.split_once('.'), &container.domainname) {
        (Some((short, _)), _) => format!("{} {short}", info.hostname),
        (None, Some(domain)) => format!("{0}.{domain} {0}", info.hostname),
        (None, None) => info.hostname.to_string(),
    };
    let _ = writeln!(hosts, "{}\t{names}", info.address.unwrap_or(Ipv4Addr::LOCALHOST));
    files(info.hostname, hosts, resolv_conf)
}

/// Like `resolution` for a container on the host network, based on the node's `hosts`.
#[must_use]
pub fn resolution_of_node(
    container: &ContainerSpec,
    hostname: &str,
    hosts: &str,
    resolv_conf: String,
) -> Vec<HostFile> {
    let hosts = format!("{hosts}{}", extra_hosts(container, Ipv4Addr::LOCALHOST));
    files(hostname, hosts, resolv_conf)
}

/// Returns the same files as the kubelet. `node_hosts` is the node's `/etc/hosts`, for a container on the host network.
#[must_use]
pub fn managed_resolution(
    container: &ContainerSpec,
    info: HostInfo<'_>,
    node_hosts: Option<&str>,
    resolv_conf: String,
) -> Vec<HostFile> {
    let hostname = info.hostname;
    let mut hosts = match node_hosts {
        Some(hosts) => format!("# Kubernetes-managed hosts file (host network).\n{hosts}"),
        None => {
            let address = info.address.unwrap_or(Ipv4Addr::LOCALHOST);
            let qualified = container
                .domainname
                .as_ref()
                .map(|domain| format!("{hostname}.{domain}\t"));
            let qualified = qualified.unwrap_or_default();
            format!("# Kubernetes-managed hosts file.\n{LOOPBACK_HOSTS}{address}\t{qualified}{hostname}\n")
        }
    };
    if !container.extra_hosts.is_empty() {
        hosts.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in container.extra_hosts.chunk_by(|(_, left), (_, right)| left == right) {
        let names: Vec<&str> = alias.iter().map(|(name, _)| name.as_str()).collect();
        let _ = writeln!(hosts, "{}\t{}", alias[0].1, names.join("\t"));
    }
    vec![
        file("/etc/hostname", format!("{hostname}\n")),
        file("/etc/hosts", hosts),
        file("/etc/resolv.conf", resolv_conf),
    ]
}

fn files(hostname: &str, hosts: String, resolv_conf: String) -> Vec<HostFile> {
    vec![
        file("/etc/hostname", format!("{hostname}\n")),
        file("/etc/hosts", hosts),
        file("/etc/resolv.conf", resolv_conf),
        // Docker's marker, which programs use to detect that they run in a container.
        file("/.dockerenv", String::new()),
    ]
}

/// Returns the lines of `/etc/hosts` for the container's `extra_hosts`.
fn extra_hosts(container: &ContainerSpec, gateway: Ipv4Addr) -> String {
    let line = |(name, address): &(String, String)| match address.as_str() {
        "host-gateway" => format!("{gateway}\t{name}\n"),
        address => format!("{address}\t{name}\n"),
    };
    container.extra_hosts.iter().map(line).collect()
}

/// Creates a name resolution file.
pub(crate) fn file(target: &str, content: String) -> HostFile {
    HostFile {
        target: target.into(),
        content: content.into_bytes(),
    }
}

/// Returns the configs and secrets of a container.
///
/// # Errors
/// Fails if one of them is not available on the node, or they are too large together.
pub fn data(container: &ContainerSpec, available: &OrdMap<DataId, Arc<DataRecord>>) -> Result<Vec<DataFile>, Failure> {
    let configs = container.configs.iter().map(|mount| ("config", mount));
    let secrets = container.secrets.iter().map(|mount| ("secret", mount));
    let mut size = MountedSize::default();
    let mut files = Vec::new();
    for (kind, mount) in configs.chain(secrets) {
        let failure = |reason: &str, retryable| Failure {
            reason: format!("{kind} '{}' {reason}", mount.source),
            retryable,
        };
        let id = mount
            .id
            .ok_or_else(|| failure("has no version: reapply its manifest", false))?;
        // It arrives with the next full set.
        let record = available
            .get(&id)
            .ok_or_else(|| failure("has not reached this node yet", true))?;
        let selected = mount
            .files(&record.data)
            .map_err(|error| failure(&error.to_string(), false))?;
        size.add_files(&selected)
            .map_err(|error| failure(&error.to_string(), false))?;
        files.extend(selected.into_iter().map(|(target, content)| DataFile {
            target: target.into(),
            uid: mount.uid,
            gid: mount.gid,
            mode: mount.mode,
            content: content.0.clone(),
        }));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::DataMount;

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
            .find(|file| file.target.as_os_str() == target)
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
    fn a_managed_hosts_file_has_a_header_and_one_line_per_alias() {
        let alias = |name: &str| (name.to_string(), "192.0.2.9".to_string());
        let container = ContainerSpec {
            extra_hosts: vec![alias("foo"), alias("bar")],
            domainname: Some("db.shop".to_string()),
            ..ContainerSpec::default()
        };
        let info = HostInfo {
            hostname: "db-0",
            address: Some(Ipv4Addr::new(10, 128, 0, 7)),
            gateway: Ipv4Addr::new(10, 128, 0, 1),
        };
        let hosts = |of_node| {
            let files = managed_resolution(&container, info, of_node, String::new());
            String::from_utf8(files[1].content.clone()).expect("valid UTF-8")
        };
        let aliases = "\n# Entries added by HostAliases.\n192.0.2.9\tfoo\tbar\n";
        assert_eq!(
            hosts(None),
            format!("# Kubernetes-managed hosts file.\n{LOOPBACK_HOSTS}10.128.0.7\tdb-0.db.shop\tdb-0\n{aliases}")
        );
        assert_eq!(
            hosts(Some("127.0.0.1 alpha\n")),
            format!("# Kubernetes-managed hosts file (host network).\n127.0.0.1 alpha\n{aliases}")
        );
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
        let error = data(&with(Some(DataId(1))), &OrdMap::new()).expect_err("not received");
        assert_eq!(error.reason, "secret 'cert' has not reached this node yet");
        assert!(error.retryable);
        let error = data(&with(None), &OrdMap::new()).expect_err("no version");
        assert_eq!(error.reason, "secret 'cert' has no version: reapply its manifest");
        assert!(!error.retryable);
    }
}
