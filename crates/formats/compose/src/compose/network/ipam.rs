//! Static service addresses: `ipam` of networks, and `ipv4_address` and `ipv6_address` of attachments.
//!
//! A static address is the service's virtual IP, which an only replica also has as its own. No other address comes from
//! the subnet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use gantry_model::Name;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::{Mode, NetworkAttachment, ServiceSpec};

use super::foreign_driver;
use crate::compose::scalar::{parsed, scalar, to_name};
use crate::compose::{Context, ParsedService, keys};
use crate::diagnostic::{Sink, Site};
use crate::yaml::cursor::Cursor;

const SUBNET_HELP: &str = "use a private network with zero host bits, such as 172.28.0.0/16 or fd00:28::/64";

/// A subnet for static addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subnet {
    Ipv4(Ipv4Net),
    /// Base address and prefix length in bits.
    Ipv6(Ipv6Addr, u8),
}

/// The subnets of each network, with their locations.
pub(crate) type Subnets = BTreeMap<Name, Vec<(Subnet, Site)>>;

impl Subnet {
    /// Accepts only private ranges, so that cluster services cannot shadow public addresses.
    fn parse(text: &str) -> Option<Self> {
        if let Ok(net) = text.parse::<Ipv4Net>() {
            let last = net.address(net.size() - 1)?;
            return (net.base().is_private() && last.is_private()).then_some(Self::Ipv4(net));
        }
        let (base, prefix) = text.split_once('/')?;
        let base: Ipv6Addr = base.parse().ok()?;
        let prefix: u8 = prefix.parse().ok()?;
        let is_net = prefix <= 128 && u128::from(base) & host_mask(prefix) == 0;
        // Unique local addresses (RFC 4193) and documentation addresses (RFC 3849).
        let is_private = prefix >= 8 && base.segments()[0] >> 9 == 0x7e;
        let is_documentation = prefix >= 32 && base.segments()[..2] == [0x2001, 0xdb8];
        (is_net && (is_private || is_documentation)).then_some(Self::Ipv6(base, prefix))
    }

    fn ipv4(self) -> Option<Ipv4Net> {
        match self {
            Self::Ipv4(net) => Some(net),
            Self::Ipv6(..) => None,
        }
    }

    /// Returns whether the attachment has no static address of this subnet's family.
    const fn lacks_address(self, attachment: &NetworkAttachment) -> bool {
        match self {
            Self::Ipv4(_) => attachment.ipv4_address.is_none(),
            Self::Ipv6(..) => attachment.ipv6_address.is_none(),
        }
    }

    fn has_ipv6(self, address: Ipv6Addr) -> bool {
        match self {
            Self::Ipv4(_) => false,
            Self::Ipv6(base, prefix) => u128::from(address) & !host_mask(prefix) == u128::from(base),
        }
    }
}

fn host_mask(prefix: u8) -> u128 {
    u128::MAX.checked_shr(u32::from(prefix)).unwrap_or(0)
}

/// Returns the subnets declared by the top-level `networks`.
pub(crate) fn subnets(networks: &Cursor<'_>) -> Subnets {
    let mut all = Subnets::new();
    if !networks.is_map() {
        return all;
    }
    for network in networks.all_entries() {
        let Some(ipam) = network.get("ipam") else { continue };
        ipam.check_keys(keys::IPAM);
        let Some(config) = ipam.get("config") else { continue };
        // Its subnet is that of a physical network, whose addresses must not become virtual IPs.
        if foreign_driver(&network).is_some() {
            config.warn_ignored("the network's driver is not supported");
            continue;
        }
        for item in config.items() {
            item.check_keys(keys::IPAM_CONFIG);
            if let Some(subnet) = item.read("subnet", |at| Some((subnet(at)?, at.site())))
                && let Ok(name) = to_name(network.key())
            {
                all.entry(name).or_default().push(subnet);
            }
        }
    }
    all
}

fn subnet(at: &Cursor<'_>) -> Option<Subnet> {
    let text = scalar(at)?.text.trim();
    let subnet = Subnet::parse(text);
    if subnet.is_none() {
        at.warn_with(
            format!("subnet '{text}' has no effect: it cannot hold service addresses"),
            SUBNET_HELP,
        );
    }
    subnet
}

/// Warns about each subnet whose network has services without a static address, which Docker would give one from the subnet.
pub(crate) fn check_subnets(subnets: &Subnets, services: &[ParsedService], sink: &Sink) {
    for (network, declared) in subnets {
        for (subnet, site) in declared {
            let mut outside = services.iter().filter(|service| {
                let attachment = service.spec.networks.get(network);
                attachment.is_some_and(|attachment| subnet.lacks_address(attachment))
            });
            let Some(first) = outside.next() else { continue };
            let subject = match outside.count() {
                0 => format!("service '{}' gets its address", first.name),
                others => format!("service '{}' and {others} more get their addresses", first.name),
            };
            let key = subnet.ipv4().map_or("ipv6_address", |_| "ipv4_address");
            let message = format!("{subject} from the cluster's pools, not from this subnet");
            sink.warn(site, message, Some(format!("set '{key}' where the address matters")));
        }
    }
}

/// Warns about the static addresses of a service whose replicas cannot have them as their own.
pub(crate) fn check_addresses(service: &Cursor<'_>, spec: &ServiceSpec) {
    let kind = match spec.mode {
        _ if spec.has_one_replica() => return,
        _ if spec.autoscale.is_some() => "an autoscaled service",
        Mode::Replicated { .. } => "a service with several replicas",
        Mode::Global => "a global service",
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => "a job",
    };
    let Some(networks) = service.get("networks") else {
        return;
    };
    for (name, attachment) in spec.networks.iter() {
        let Some(entry) = networks.get(name.as_str()) else {
            continue;
        };
        let keys = [
            attachment.ipv4_address.map(|_| "ipv4_address"),
            attachment.ipv6_address.map(|_| "ipv6_address"),
        ];
        for at in keys.into_iter().flatten().filter_map(|key| entry.get(key)) {
            at.warn(format!(
                "the address of {kind} is a balanced virtual IP: its replicas cannot bind it, and connect from other addresses"
            ));
        }
    }
}

/// Reads the static addresses of a service on one network.
pub(crate) fn addresses(at: &Cursor<'_>, network: &Name, attachment: &mut NetworkAttachment, context: &Context<'_>) {
    let subnets = context.subnets.get(network).map_or(&[][..], Vec::as_slice);
    if let Some(given) = at.get("ipv4_address")
        && let Some(address) = parsed::<Ipv4Addr>(&given.deferring())
    {
        let mut nets = subnets.iter().filter_map(|(subnet, _)| subnet.ipv4());
        attachment.subnet = nets.find(|net| net.contains(address) && net.base() != address);
        attachment.ipv4_address = attachment.subnet.map(|_| address);
        if attachment.subnet.is_none() {
            report_outside_subnet(&given, network, &address.to_string());
        }
    }
    if let Some(given) = at.get("ipv6_address")
        && let Some(address) = parsed::<Ipv6Addr>(&given.deferring())
    {
        if !attachment.ipv6 {
            given.warn_with(
                format!("{address} has no effect: network '{network}' has no IPv6"),
                "set `enable_ipv6: true` on the network",
            );
        } else if subnets.iter().any(|(subnet, _)| subnet.has_ipv6(address)) {
            attachment.ipv6_address = Some(address);
        } else {
            report_outside_subnet(&given, network, &address.to_string());
        }
    }
}

fn report_outside_subnet(at: &Cursor<'_>, network: &Name, address: &str) {
    let root = at.top();
    // Declaring a subnet would not help, and the driver's warning names the alternatives.
    if let Some(driver) = root.read("networks", |all| all.read(network.as_str(), foreign_driver)) {
        return at.warn(format!("{address} has no effect: driver '{driver}' is not supported"));
    }
    at.warn_with(
        format!("{address} has no effect: it is not in a usable subnet of network '{network}'"),
        "use the service's name, or declare a subnet such as `ipam: {config: [{subnet: 172.28.0.0/16}]}`",
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_must_be_private_with_zero_host_bits() {
        for (text, address, expected) in [
            ("172.28.0.0/16", "172.28.255.9", true),
            ("172.28.0.0/16", "172.29.0.1", false),
            ("fd00:28::/64", "fd00:28::9", true),
            ("fd00:28::/64", "fd00:28:0:1::9", false),
            ("2001:db8::/32", "2001:db8:9::1", true),
        ] {
            let subnet = Subnet::parse(text).expect(text);
            let contains = match address.parse::<Ipv4Addr>() {
                Ok(address) => subnet.ipv4().is_some_and(|net| net.contains(address)),
                Err(_) => subnet.has_ipv6(address.parse().expect("an address")),
            };
            assert_eq!(contains, expected, "{address} in {text}");
        }
        for text in [
            "",
            "8.8.8.0/24",
            "172.0.0.0/8",
            "172.28.0.1/16",
            "2a00::/16",
            "fd00::1/64",
            "fd00::/129",
            "fd00::",
        ] {
            assert_eq!(Subnet::parse(text), None, "{text}");
        }
    }
}
