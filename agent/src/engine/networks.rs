//! A container's attachments to the node's bridge network and to cluster networks (`membership`).
//!
//! **Invariant:** published ports forward to the container's bridge address, or to its cluster address if it has no
//! bridge address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use gantry_datapath::{LocalPort, StaticAddress, mac_of, set_mac_address, set_static_addresses};
use gantry_model::container::{Interface, NetworkMembership, NetworkMode};
use gantry_model::net::MacAddress;
use gantry_model::spec::PortSpec;
use gantry_model::{ApiError, ReplicaId};

use super::context::{EngineContext, namespace_of};
use super::membership;
use super::record::{Addresses, Record};
use crate::container::files::HostInfo;
use crate::host::blocking;
use crate::host::resolv_conf::ResolvConf;

/// A container's network namespace and addresses.
#[derive(Debug, Clone)]
pub(super) struct Attachment {
    /// Path of the network namespace.
    pub(super) namespace: PathBuf,
    pub(super) addresses: Addresses,
    /// The gateway address. The gateway of cluster networks also resolves their DNS names.
    pub(super) gateway: Option<Ipv4Addr>,
}

/// Connects a container to its networks, the first of which provides the default route. Returns `None` if it has no
/// networks. On failure, partial state remains until [`release`] removes it.
pub(super) async fn attach(
    context: &EngineContext,
    record: &Record,
    ports: &[PortSpec],
) -> Result<Option<Attachment>, ApiError> {
    let networks = record.spec.network.memberships();
    let (bridge, cluster_networks): (Vec<&NetworkMembership>, Vec<&NetworkMembership>) =
        networks.iter().partition(|joined| joined.is_bridge());
    let is_bridge_first = networks.first().is_some_and(NetworkMembership::is_bridge);
    let mut attachment = None;
    if is_bridge_first {
        attachment = Some(join_bridge(context, record, &networks[0], None).await?);
    }
    if !cluster_networks.is_empty() {
        attachment = Some(join_cluster(context, record, &cluster_networks, attachment).await?);
    }
    if let Some(joined) = bridge.first().filter(|_| !is_bridge_first) {
        attachment = Some(join_bridge(context, record, joined, attachment).await?);
    }
    if let Some(attachment) = &attachment {
        publish(context, record, &attachment.addresses, ports).await?;
    }
    Ok(attachment)
}

async fn join_bridge(
    context: &EngineContext,
    record: &Record,
    joined: &NetworkMembership,
    attachment: Option<Attachment>,
) -> Result<Attachment, ApiError> {
    let avoid = context.taken_subnets();
    if let Some(attachment) = &attachment {
        context.bridge.share(record.id, attachment.namespace.clone()).await?;
    }
    let attached = context.bridge.attach(record.id, avoid.clone()).await?;
    if let Some(mac) = joined.mac_address {
        set_mac_address(&attached.namespace, attached.address, mac).await?;
        context.bridge.attach(record.id, avoid.clone()).await?;
    }
    let needs_dns = record.spec.container.dns.is_empty() && ResolvConf::of_node().needs_forwarder();
    if needs_dns && let Err(error) = context.bridge.serve_dns(avoid).await {
        tracing::warn!(%error, "failed to start the DNS forwarder for containers");
    }
    let mut attachment = attachment.unwrap_or(Attachment {
        namespace: attached.namespace,
        addresses: Addresses::default(),
        gateway: None,
    });
    attachment.addresses.bridge = Some(attached.address);
    attachment.gateway.get_or_insert(attached.gateway);
    Ok(attachment)
}

async fn join_cluster(
    context: &EngineContext,
    record: &Record,
    networks: &[&NetworkMembership],
    attachment: Option<Attachment>,
) -> Result<Attachment, ApiError> {
    let shared = attachment.as_ref().map(|attachment| attachment.namespace.clone());
    let current_mac = attachment
        .as_ref()
        .and_then(|attachment| attachment.addresses.cluster_mac);
    let mac = networks.iter().find_map(|joined| joined.mac_address);
    if let Some((current, _)) = current_mac.zip(mac).filter(|(current, wanted)| current != wanted) {
        let reason = format!("has one interface for all user-defined networks, and that has the MAC address {current}");
        return Err(ApiError::invalid(record.object(), reason).hint("omit the MAC address"));
    }
    let joined = membership::join(context, record, networks, shared).await?;
    let mut attachment = attachment.unwrap_or(Attachment {
        namespace: joined.namespace.clone(),
        addresses: Addresses::default(),
        gateway: None,
    });
    attachment.addresses.cluster = Some(joined.address);
    attachment.gateway = Some(joined.gateway);
    if let Some(mac) = mac {
        set_mac_address(&joined.namespace, joined.address, mac).await?;
        context.shared.drivers.network.attach(record.id, joined.address).await?;
        attachment.addresses.cluster_mac = Some(mac);
    }
    update_static_addresses(context, record.id, &mut attachment).await?;
    Ok(attachment)
}

/// Gives a container's interface the static addresses that it has on its networks now.
async fn update_static_addresses(
    context: &EngineContext,
    id: ReplicaId,
    attachment: &mut Attachment,
) -> Result<(), ApiError> {
    let wanted = membership::static_addresses(context, id);
    let addresses = &mut attachment.addresses;
    let had_any = !addresses.static_addresses.is_empty();
    addresses.static_addresses = wanted
        .iter()
        .map(|(network, own)| (network.clone(), own.address))
        .collect();
    if let Some(address) = addresses.cluster.filter(|_| had_any || !wanted.is_empty()) {
        let wanted: Vec<StaticAddress> = wanted.into_values().collect();
        set_static_addresses(&attachment.namespace, address, &wanted).await?;
    }
    Ok(())
}

async fn publish(
    context: &EngineContext,
    record: &Record,
    addresses: &Addresses,
    ports: &[PortSpec],
) -> Result<(), ApiError> {
    let Some(to) = addresses.published().filter(|_| !ports.is_empty()) else {
        return Ok(());
    };
    if addresses.bridge.is_none() {
        context.bridge.adopt(record.id, to, Vec::new());
    }
    context
        .bridge
        .publish(local_ports(to, ports), context.taken_subnets())
        .await?;
    context.relays.open(record.id, to, ports);
    Ok(())
}

/// Returns whether all of these are internal local networks. As in Docker, a container that has only those publishes no ports.
pub(super) fn are_internal<'a>(
    context: &EngineContext,
    mut networks: impl Iterator<Item = &'a NetworkMembership>,
) -> bool {
    let dynamic_info = context.shared.dynamic_info.borrow();
    networks.all(|joined| {
        dynamic_info
            .local_networks
            .get(&joined.network)
            .is_some_and(|local| local.internal)
    })
}

async fn unpublish(context: &EngineContext, id: ReplicaId) -> Result<(), ApiError> {
    context.relays.close(id);
    context.bridge.withdraw(id).await
}

/// Converts published ports for the datapath. Ports bound to an IPv6 address are served only by the relay.
fn local_ports(to: Ipv4Addr, ports: &[PortSpec]) -> Vec<LocalPort> {
    let port = |port: &PortSpec| {
        let host_ip = match port.host_ip {
            Some(IpAddr::V4(address)) if !address.is_unspecified() => Some(address),
            Some(IpAddr::V6(address)) if !address.is_unspecified() => return None,
            Some(_) | None => None,
        };
        Some(LocalPort {
            host_ip,
            published: port.published?,
            protocol: port.protocol,
            to,
            target: port.target,
        })
    };
    ports.iter().filter_map(port).collect()
}

/// Registers the existing addresses and ports of a container adopted from the previous agent.
pub(super) fn adopt(context: &EngineContext, record: &Record) {
    let addresses = &record.addresses;
    if let Some(address) = addresses.cluster {
        let networks = record.spec.network.memberships().iter();
        for joined in networks.filter(|joined| !joined.is_bridge()) {
            membership::adopt(context, record, joined, address);
        }
    }
    if let Some(to) = addresses.published() {
        context.bridge.adopt(record.id, to, local_ports(to, &record.ports));
        context.adopt_ports(record);
        context.relays.open(record.id, to, &record.ports);
    }
}

/// Returns the addresses on which the node serves DNS to containers.
pub(super) async fn dns_addresses(context: &EngineContext) -> Vec<IpAddr> {
    let bridge = context.bridge.ready(context.taken_subnets()).await.ok();
    let addresses = bridge
        .map(|gateway| gateway.address)
        .into_iter()
        .chain(membership::gateway(context));
    addresses.map(IpAddr::V4).collect()
}

/// Releases the container's network resources. A retry continues where it failed.
pub(super) async fn release(context: &EngineContext, record: &Record) -> Result<(), ApiError> {
    if !matches!(record.spec.network, NetworkMode::Own(_)) {
        return Ok(());
    }
    if membership::is_member(context, record.id) || record.addresses.cluster.is_some() {
        membership::leave(context, record).await?;
    }
    unpublish(context, record.id).await?;
    context.bridge.detach(record.id).await?;
    context.release_ports(record.id);
    Ok(())
}

/// Returns the later settings for a network, and the earlier ones where it has none.
pub(crate) fn merge(earlier: NetworkMembership, later: NetworkMembership) -> NetworkMembership {
    NetworkMembership {
        aliases: if later.aliases.is_empty() {
            earlier.aliases
        } else {
            later.aliases
        },
        links: if later.links.is_empty() {
            earlier.links
        } else {
            later.links
        },
        static_address: later.static_address.or(earlier.static_address),
        mac_address: later.mac_address.or(earlier.mac_address),
        ..later
    }
}

/// Connects a running container to another network and returns its new addresses.
pub(super) async fn connect(
    context: &EngineContext,
    record: &Record,
    joined: &NetworkMembership,
) -> Result<Addresses, ApiError> {
    let result = try_connect(context, record, joined).await;
    if result.is_err()
        && let Err(error) = disconnect(context, record, joined).await
    {
        tracing::warn!(%error, container = %record.id, "failed to clean up after a failed network connect; resources remain until the container exits");
    }
    result
}

async fn try_connect(
    context: &EngineContext,
    record: &Record,
    joined: &NetworkMembership,
) -> Result<Addresses, ApiError> {
    let before = current_attachment(context, record).await?;
    // The address that published ports forward to may be about to change.
    let moves_ports = joined.is_bridge() || before.addresses.published().is_none();
    if moves_ports {
        unpublish(context, record.id).await?;
    }
    let after = match joined.is_bridge() {
        true => join_bridge(context, record, joined, Some(before.clone())).await?,
        false => join_cluster(context, record, &[joined], Some(before.clone())).await?,
    };
    if moves_ports {
        publish(context, record, &after.addresses, &record.ports).await?;
    }
    update_resolv_conf(context, record, &before, &after).await;
    Ok(after.addresses)
}

/// Disconnects a running container from one of its networks.
pub(super) async fn disconnect(
    context: &EngineContext,
    record: &Record,
    joined: &NetworkMembership,
) -> Result<Addresses, ApiError> {
    let before = current_attachment(context, record).await?;
    let mut after = before.clone();
    if joined.is_bridge() {
        unpublish(context, record.id).await?;
        context.bridge.leave(record.id).await?;
        after.addresses.bridge = None;
        publish(context, record, &after.addresses, &record.ports).await?;
    } else if membership::leave_network(context, record, &joined.network).await? {
        if after.addresses.bridge.is_none() {
            unpublish(context, record.id).await?;
        }
        after.addresses.cluster = None;
        after.addresses.cluster_mac = None;
    }
    update_static_addresses(context, record.id, &mut after).await?;
    let mut remaining = record.spec.network.memberships().to_vec();
    remaining.retain(|other| other.network != joined.network);
    if are_internal(context, remaining.iter()) {
        unpublish(context, record.id).await?;
    }
    after.gateway = gateway(context, &after.addresses).await;
    update_resolv_conf(context, record, &before, &after).await;
    Ok(after.addresses)
}

/// Returns the current attachment of a running container.
async fn current_attachment(context: &EngineContext, record: &Record) -> Result<Attachment, ApiError> {
    let exited = || ApiError::conflict(record.object(), "exited during the operation");
    let pid = record.lifecycle.state.pid.ok_or_else(exited)?;
    Ok(Attachment {
        namespace: namespace_of(pid),
        addresses: record.addresses.clone(),
        gateway: gateway(context, &record.addresses).await,
    })
}

async fn gateway(context: &EngineContext, addresses: &Addresses) -> Option<Ipv4Addr> {
    if addresses.cluster.is_some() {
        return membership::gateway(context);
    }
    addresses.bridge?;
    Some(context.bridge.ready(context.taken_subnets()).await.ok()?.address)
}

/// Returns the container's interface on each network on which it has an address.
pub(super) async fn interfaces(context: &EngineContext, record: &Record) -> BTreeMap<String, Interface> {
    let mut interfaces = BTreeMap::new();
    let static_addresses = membership::static_addresses(context, record.id);
    for joined in record.spec.network.memberships() {
        let (address, mac) = match joined.is_bridge() {
            true => (record.addresses.bridge, joined.mac_address),
            false => (record.addresses.cluster, record.addresses.cluster_mac),
        };
        let Some(address) = address else {
            continue;
        };
        let subnet = if joined.is_bridge() {
            let ready = || context.bridge.ready(context.taken_subnets());
            let gateway = context.bridge_gateway.get_or_try_init(ready).await.ok();
            gateway.map(|gateway| (gateway.subnet, gateway.address))
        } else {
            let subnet = context.shared.cluster_view.load().node.as_ref().map(|node| node.subnet);
            let own = static_addresses.get(&joined.network).and_then(|own| own.subnet);
            own.or(subnet.zip(membership::gateway(context)))
        };
        if let Some((subnet, gateway)) = subnet {
            let interface = Interface {
                gateway: (!are_internal(context, std::iter::once(joined))).then_some(gateway),
                prefix_length: subnet.prefix(),
                mac_address: mac.unwrap_or(MacAddress(mac_of(address))).to_string(),
            };
            interfaces.insert(joined.network.clone(), interface);
        }
    }
    interfaces
}

/// Returns the contents of `/etc/resolv.conf`. On cluster networks it points to the node's DNS server.
pub(super) fn resolver_of(record: &Record, attachment: Option<&Attachment>) -> String {
    let container = &record.spec.container;
    let node = ResolvConf::of_node();
    let is_on_cluster = attachment.is_some_and(|attachment| attachment.addresses.cluster.is_some());
    let file = match attachment.and_then(|attachment| attachment.gateway) {
        Some(gateway) if is_on_cluster => node.on_cluster_network(container, gateway),
        Some(gateway) => node.behind_gateway(gateway).overridden_by(container),
        None => node.overridden_by(container),
    };
    file.to_string()
}

/// Returns the hostname and addresses for a container's name resolution files.
pub(super) fn host_info<'a>(record: &Record, hostname: &'a str, attachment: Option<&Attachment>) -> HostInfo<'a> {
    let first = record.spec.network.memberships().first();
    let address = attachment.and_then(|attachment| attachment.addresses.on(first?));
    HostInfo {
        hostname,
        address,
        gateway: attachment
            .and_then(|attachment| attachment.gateway)
            .unwrap_or(Ipv4Addr::LOCALHOST),
    }
}

/// Updates a running container's `resolv.conf`, unless the file has been modified.
async fn update_resolv_conf(context: &EngineContext, record: &Record, before: &Attachment, after: &Attachment) {
    let before = resolver_of(record, Some(before));
    let after = resolver_of(record, Some(after));
    if before == after {
        return;
    }
    let dir = context.store.container(record.id).join("bundle/files");
    if let Err(error) = blocking(move || replace(&dir, &before, &after)).await {
        tracing::warn!(%error, container = %record.id, "failed to update resolv.conf; the container keeps its previous DNS servers");
    }
}

/// Finds the file that contains `before` and overwrites it with `after`, in place because it is bind-mounted into the
/// container.
fn replace(dir: &Path, before: &str, after: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // The container can make the file as long as it likes.
        let start = io::Read::take(fs::File::open(&path)?, before.len() as u64 + 1);
        if io::read_to_string(start).is_ok_and(|text| text == before) {
            fs::write(&path, after)?;
        }
    }
    Ok(())
}
