//! Host-side setup: resource names, the gateway link, the host end of replica veth pairs, and sysctls.
//!
//! Each replica has its own veth pair and the node routes between them. Since replicas share no bridge, they cannot
//! spoof each other, NATed replies cannot bypass the node, and `br_netfilter` has no effect if other software loads it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use gantry_model::ReplicaId;
use gantry_model::net::Ipv4Net;
use gantry_netplan::{AddressFamilies, Plan, TunnelLinks, mapped_ipv6};

use crate::links::{Link, Links};
use crate::routes::Target;
use crate::sysctl::failed;
use crate::{Config, NetworkError, ipv6, namespace, sysctl};

/// Maximum link name length (`IFNAMSIZ` without the trailing NUL, linux/if.h).
const LINK_NAME_LENGTH_MAX: usize = 15;
/// Maximum table name length that Gantry allows. nftables allows 255.
const TABLE_NAME_LENGTH_MAX: usize = 31;
/// MTU to use if no underlay link is known.
const MTU_DEFAULT: u32 = 1500;
/// Lists the links on which `route_localnet` was enabled, so that teardown can disable it.
const LOCALNET_FILE: &str = "route_localnet";

/// The end of the name of a network's table with the copied denies.
pub(crate) const MIRROR_SUFFIX: &str = "_firewall";

/// Validated resource names.
pub(crate) struct Names {
    pub(crate) link: String,
    pub(crate) table: String,
    run_dir: PathBuf,
    underlay: Option<String>,
    pub(crate) tunnel_daemon_args: Option<Vec<String>>,
    pub(crate) key_dir: Option<PathBuf>,
    /// Two-letter prefix of replica link names.
    pub(crate) prefix: &'static str,
}

impl Names {
    pub(crate) fn new(config: Config, prefix: &'static str) -> Result<Self, NetworkError> {
        validate_name(&config.link, "link", LINK_NAME_LENGTH_MAX)?;
        validate_name(&config.table, "table", TABLE_NAME_LENGTH_MAX)?;
        let Config {
            link,
            table,
            run_dir,
            underlay,
            tunnel_daemon_args,
            key_dir,
            anchor_dir: _,
        } = config;
        Ok(Self {
            link,
            table,
            run_dir,
            underlay,
            tunnel_daemon_args,
            key_dir,
            prefix,
        })
    }

    /// Returns the names of the tunnel links.
    pub(crate) fn tunnel_links(&self) -> TunnelLinks {
        let stem: String = self.link.chars().take(LINK_NAME_LENGTH_MAX - 1).collect();
        TunnelLinks {
            vxlan: format!("{stem}t"),
            wireguard: ["w", "x"].map(|suffix| format!("{stem}{suffix}")),
        }
    }

    /// Returns the name of the nftables table for tunnels.
    pub(crate) fn tunnel_table(&self) -> String {
        format!("{}_tunnels", self.table)
    }

    /// Returns the directory of the namespace files.
    pub(crate) fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    /// Returns the path of a replica's namespace file.
    pub(crate) fn namespace(&self, replica: ReplicaId) -> PathBuf {
        self.run_dir.join(replica.to_string())
    }

    /// Returns the name of the host end of a replica's veth pair: 2 + 13 characters, the maximum length.
    pub(crate) fn replica_link(&self, replica: ReplicaId) -> String {
        format!("{}{replica}", self.prefix)
    }

    /// Returns the names of the host ends of the probe client's and the probe server's links. Rules take them for replica links.
    pub(crate) fn probe_links(&self) -> [String; 2] {
        let stem: String = self.link.chars().take(LINK_NAME_LENGTH_MAX - 4).collect();
        ["c", "s"].map(|suffix| format!("{}-{stem}{suffix}", self.prefix))
    }

    /// Lists the replicas that have a namespace file.
    pub(crate) fn replicas(&self) -> Result<Vec<ReplicaId>, NetworkError> {
        let entries = match fs::read_dir(&self.run_dir) {
            Err(source) if source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("read", &self.run_dir))?,
        };
        let mut replicas = Vec::new();
        for entry in entries {
            let name = entry.map_err(failed("read", &self.run_dir))?.file_name();
            replicas.extend(name.to_str().and_then(|name| name.parse::<ReplicaId>().ok()));
        }
        replicas.sort_unstable();
        Ok(replicas)
    }
}

fn validate_name(name: &str, kind: &'static str, length_max: usize) -> Result<(), NetworkError> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_-".contains(&byte);
    let starts_with_letter = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    if starts_with_letter && name.len() <= length_max && name.bytes().all(allowed) {
        return Ok(());
    }
    let name = name.to_string();
    Err(NetworkError::Name { name, kind, length_max })
}

/// Sets up the gateway link, its routes and the sysctls that the plan needs. Returns the MTU for replicas.
pub(crate) async fn ensure(links: &Links, names: &Names, plan: &Plan) -> Result<u32, NetworkError> {
    sysctl::set("ipv4/ip_forward", "1")?;
    let gateway = plan.gateway;
    let link = links.ensure_gateway(&names.link, gateway.address).await?;
    withdraw_ipv6(links, names, plan).await?;
    if plan.has_ipv6() {
        ipv6::ensure_gateway(links, plan, &names.link).await?;
    } else {
        sysctl::set_if_present(&format!("ipv6/conf/{}/disable_ipv6", names.link), "1")?;
    }
    // Reject traffic to removed replicas immediately, instead of sending it to the default route.
    let own = (gateway.subnet, Target::Unreachable);
    let fixed = plan.fixed.iter().map(|address| Ipv4Net::new(*address, 32));
    // Gives the node, as a client of a VIP, a source address that replicas on all nodes can reply to.
    let vips = plan.vip_ranges.iter().copied().chain(fixed);
    let vips = vips.map(|range| (range, Target::Link(link.index, gateway.address)));
    // Setting an existing route again would notify route watchers, including this node's.
    let present = links.own_routes().await?;
    for (subnet, target) in vips.chain([own]) {
        if present.get(&subnet) != Some(&target) {
            links.set_route(subnet, target).await?;
        }
    }
    if plan.loopback_ports {
        allow_loopback_sources(links, names, plan).await?;
    }
    underlay_mtu(links, names, plan).await
}

/// Takes IPv6 from the running replicas that have lost it. No rule would check their IPv6 packets any longer.
async fn withdraw_ipv6(links: &Links, names: &Names, plan: &Plan) -> Result<(), NetworkError> {
    if plan.families == AddressFamilies::Ipv4Only {
        return Ok(());
    }
    let routed = links.ipv6_host_routes().await?;
    for (replica, address) in &plan.replicas {
        if plan.replicas_ipv6.contains(replica) || !routed.contains_key(&mapped_ipv6(*address)) {
            continue;
        }
        // With an address and a route, the replica's connections would time out instead of falling back to IPv4 at once.
        let path = names.namespace(*replica);
        if namespace::exists(&path) {
            let removed = namespace::open_or_create(&path).await?.links.remove_mapped().await;
            if let Err(error) = removed {
                tracing::warn!(%error, %replica, "failed to remove the IPv6 address of a replica");
            }
        }
        sysctl::set_if_present(&format!("ipv6/conf/{}/disable_ipv6", names.replica_link(*replica)), "1")?;
    }
    Ok(())
}

/// Configures the host end of a replica's veth pair.
pub(crate) async fn ensure_replica(
    links: &Links,
    link: &Link,
    (address, mac): (Ipv4Addr, [u8; 6]),
    gateway: Ipv4Addr,
) -> Result<(), NetworkError> {
    links.set_up(link).await?;
    // Needed for ports published on the node's 127.0.0.1. A rule drops packets that replicas send to loopback
    // addresses.
    sysctl::set(&format!("ipv4/conf/{}/route_localnet", link.name), "1")?;
    links.set_neighbor_at(link, address.into(), mac).await?;
    links
        .set_route(Ipv4Net::new(address, 32), Target::Link(link.index, gateway))
        .await?;
    Ok(())
}

/// Allows packets from 127.0.0.1 to a published port to leave for replicas on other nodes, masqueraded on egress. A
/// rule drops external packets to loopback addresses, which this setting would otherwise admit.
pub(crate) async fn allow_loopback_sources(links: &Links, names: &Names, plan: &Plan) -> Result<(), NetworkError> {
    for index in underlays(links, plan).await? {
        let Some(link) = links.by_index(index).await? else {
            continue;
        };
        if link.name != "lo" && sysctl::set(&format!("ipv4/conf/{}/route_localnet", link.name), "1")? {
            remember_localnet(names, &link.name)?;
        }
    }
    Ok(())
}

async fn underlays(links: &Links, plan: &Plan) -> Result<BTreeSet<u32>, NetworkError> {
    let mut underlays = BTreeSet::new();
    for via in plan.routes.values() {
        underlays.extend(links.link_towards(*via).await?);
    }
    Ok(underlays)
}

/// Returns the smallest MTU among the links to other nodes and the links of default routes.
async fn underlay_mtu(links: &Links, names: &Names, plan: &Plan) -> Result<u32, NetworkError> {
    if let Some(name) = &names.underlay {
        return Ok(links.existing(name).await?.mtu);
    }
    smallest_mtu(links, underlays(links, plan).await?).await
}

/// Returns the smallest MTU among these links and the links of default routes.
pub(crate) async fn smallest_mtu(links: &Links, mut indexes: BTreeSet<u32>) -> Result<u32, NetworkError> {
    indexes.extend(links.default_links().await?);
    let mut smallest = None;
    for index in indexes {
        let link = links.by_index(index).await?;
        let mtu = link.filter(|link| link.name != "lo").map(|link| link.mtu);
        smallest = [smallest, mtu].into_iter().flatten().min();
    }
    Ok(smallest.unwrap_or(MTU_DEFAULT))
}

fn remember_localnet(names: &Names, link: &str) -> Result<(), NetworkError> {
    let path = names.run_dir.join(LOCALNET_FILE);
    fs::create_dir_all(&names.run_dir).map_err(failed("create", &names.run_dir))?;
    let file = fs::OpenOptions::new().create(true).append(true).open(&path);
    let written = file.and_then(|mut file| writeln!(file, "{link}"));
    written.map_err(failed("write", &path))
}

/// Disconnects a replica from this network while its namespace stays in use.
pub(crate) async fn disconnect(links: &Links, names: &Names, replica: ReplicaId) -> Result<(), NetworkError> {
    // Release the namespace first. Otherwise the missing link would be treated as drift and recreated.
    let path = names.namespace(replica);
    let released = tokio::task::spawn_blocking(move || namespace::release(&path)).await;
    released.unwrap_or(Ok(()))?;
    links.delete(&names.replica_link(replica)).await
}

/// Removes a network's routes, namespaces and links, restores the changed sysctls, and removes the run directory if it is empty.
pub(crate) async fn teardown(links: &Links, names: &Names) -> Result<(), NetworkError> {
    for subnet in links.own_routes().await?.into_keys() {
        links.delete_route(subnet).await?;
    }
    for replica in names.replicas()? {
        disconnect(links, names, replica).await?;
    }
    links.delete(&names.link).await?;
    let path = names.run_dir.join(LOCALNET_FILE);
    for link in fs::read_to_string(&path).unwrap_or_default().lines() {
        sysctl::set_if_present(&format!("ipv4/conf/{link}/route_localnet"), "0")?;
    }
    // The file and directory may not exist, and a non-empty directory is kept.
    let _ = fs::remove_file(&path);
    let _ = fs::remove_dir(&names.run_dir);
    Ok(())
}

/// Returns whether a change to a table calls for a check of the host firewall. `own` is a table of the network.
pub(crate) fn is_foreign(table: &str, own: &str) -> bool {
    !is_own(table, own) || table.ends_with(MIRROR_SUFFIX)
}

/// Returns whether a table belongs to the service network or the local network, one of which has the table `own`.
pub(crate) fn is_own(table: &str, own: &str) -> bool {
    let suffix = table.strip_prefix(own.strip_suffix("_local").unwrap_or(own));
    suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('_'))
}
