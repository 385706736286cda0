//! Decides which addresses a user may make a server or an agent connect to.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::Name;
use gantry_model::net::{AddressRange, Ipv4Net, MAPPED_IPV6_PREFIX, METADATA_ADDRESSES};
use nix::sys::socket::SockaddrStorage;
use serde::{Deserialize, Serialize};

/// The well-known prefix of NAT64 (RFC 6052), which an IPv4 address follows.
const NAT64_PREFIX: [u16; 6] = [0x64, 0xff9b, 0, 0, 0, 0];

/// The addresses of a cluster, which are refused, and the exceptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPolicy {
    /// The pools of replica addresses, of virtual IPs, and of the node's standalone containers.
    pub pools: Vec<Ipv4Net>,
    /// The virtual IPs, some of which may be outside the pools.
    pub virtual_ips: Vec<IpAddr>,
    /// The addresses of the nodes.
    pub nodes: Vec<IpAddr>,
    /// The servers, as `HOST:PORT`.
    pub servers: Vec<String>,
    /// What an admin has allowed.
    pub allowed: Vec<AddressRange>,
}

/// Why an address is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressClass {
    /// A loopback or unspecified address.
    Loopback,
    /// A link-local address, or another one of a cloud's metadata service.
    LinkLocal,
    /// An address of this machine, a node or a server.
    Member,
    /// An address of a container, or a virtual IP.
    Workload,
    /// For an isolated namespace, a private address or one on a network of this machine.
    Private,
    /// For a namespace with restrictions, an IPv6 address.
    Ipv6,
    /// One that the namespace's network policies do not allow.
    NetworkPolicy,
}

/// A refused connection. Its message includes the command that allows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The name or address that the user supplied.
    pub host: String,
    /// The class of the first refused address.
    pub class: AddressClass,
    /// The refused addresses; none if only a proxy can resolve the name.
    pub addresses: Vec<SocketAddr>,
    /// The namespace whose restrictions refuse them; `None` for those of the cluster.
    pub namespace: Option<Name>,
}

impl AddressPolicy {
    /// Checks all addresses of a host. `members` are those of this machine and of the servers.
    pub(crate) fn check(&self, host: &str, addresses: &[SocketAddr], members: &[IpAddr]) -> Result<(), Refusal> {
        let mut refused = Vec::new();
        let mut first_class = None;
        for address in addresses {
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            if let Some(class) = self.classify(address.ip(), members)
                && !self.allowed.iter().any(|range| range.contains(address))
                && !refused.contains(&address)
            {
                first_class = first_class.or(Some(class));
                refused.push(address);
            }
        }
        first_class.map_or(Ok(()), |class| {
            Err(Refusal {
                host: host.to_string(),
                class,
                addresses: refused,
                namespace: None,
            })
        })
    }

    fn classify(&self, address: IpAddr, members: &[IpAddr]) -> Option<AddressClass> {
        let address = without_nat64(address);
        let is_loopback = match address {
            // Linux connects to this machine for 0.0.0.0.
            IpAddr::V4(address) => address.is_loopback() || address.octets()[0] == 0,
            IpAddr::V6(address) => address.is_loopback() || address.is_unspecified(),
        };
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_in_pool = match address {
            IpAddr::V4(address) => self.pools.iter().any(|pool| pool.contains(address)),
            IpAddr::V6(address) => address.segments().starts_with(&MAPPED_IPV6_PREFIX),
        };
        if is_loopback {
            Some(AddressClass::Loopback)
        } else if is_link_local || METADATA_ADDRESSES.contains(&address) {
            Some(AddressClass::LinkLocal)
        } else if self.nodes.contains(&address) || members.contains(&address) {
            Some(AddressClass::Member)
        } else if is_in_pool || self.virtual_ips.contains(&address) {
            Some(AddressClass::Workload)
        } else {
            None
        }
    }
}

fn without_nat64(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) if address.segments().starts_with(&NAT64_PREFIX) => {
            IpAddr::V4(Ipv4Addr::from_bits(address.to_bits() as u32))
        }
        IpAddr::V4(_) | IpAddr::V6(_) => address,
    }
}

/// Lists the addresses of this machine's interfaces.
pub(crate) fn local_addresses() -> io::Result<Vec<IpAddr>> {
    let interfaces = nix::ifaddrs::getifaddrs()?;
    Ok(interfaces.filter_map(|interface| ip_of(&interface.address?)).collect())
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = &self.host;
        let namespace = self.namespace.as_ref().map_or("", Name::as_str);
        let class = match self.class {
            AddressClass::Loopback => "a loopback address",
            AddressClass::LinkLocal => "a link-local or metadata address",
            AddressClass::Member => "an address of a node or server",
            AddressClass::Workload => "an address of a container or service",
            AddressClass::Private => "on a private network or a network of the nodes",
            AddressClass::Ipv6 => {
                return write!(
                    formatter,
                    "{host} has no IPv4 address, which the rules of namespace {namespace} require"
                );
            }
            AddressClass::NetworkPolicy => {
                return write!(
                    formatter,
                    "the network policies of namespace {namespace} do not let a pod without labels connect to {host}"
                );
            }
        };
        write!(formatter, "{host} is {class}, which a cluster admin must allow first: ")?;
        match &self.namespace {
            Some(namespace) => write!(formatter, "gantry namespace update {namespace}")?,
            None => formatter.write_str("gantry cluster update")?,
        }
        self.addresses.iter().try_for_each(|address| match address {
            SocketAddr::V4(_) => write!(formatter, " --allow-address {address}"),
            // A shell would expand the brackets.
            SocketAddr::V6(_) => write!(formatter, " --allow-address '{address}'"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::AddressClass::{LinkLocal, Loopback, Member, Workload};
    use super::*;

    fn check(allowed: &[&str], addresses: &[&str]) -> Result<(), Refusal> {
        let policy = AddressPolicy {
            pools: vec!["10.128.0.0/10".parse().unwrap()],
            virtual_ips: vec!["172.30.0.5".parse().unwrap()],
            nodes: vec!["192.0.2.1".parse().unwrap()],
            servers: Vec::new(),
            allowed: allowed.iter().map(|range| range.parse().unwrap()).collect(),
        };
        let members = ["2001:db8::2".parse().unwrap()];
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        policy.check("host", &addresses, &members)
    }

    #[test]
    fn internal_addresses_are_refused_in_every_form() {
        for (address, expected) in [
            ("127.0.0.2", Some(Loopback)),
            ("0.0.0.0", Some(Loopback)),
            ("[::]", Some(Loopback)),
            ("[::1]", Some(Loopback)),
            ("[::ffff:7f00:1]", Some(Loopback)),
            ("169.254.169.254", Some(LinkLocal)),
            ("[64:ff9b::a9fe:a9fe]", Some(LinkLocal)),
            ("[fe80::1]", Some(LinkLocal)),
            ("[fd00:ec2::254]", Some(LinkLocal)),
            ("192.0.2.1", Some(Member)),
            ("[::ffff:192.0.2.1]", Some(Member)),
            ("[2001:db8::2]", Some(Member)),
            ("10.130.0.7", Some(Workload)),
            ("[::ffff:10.130.0.7]", Some(Workload)),
            ("[fd67:616e:7472:7900::a82:7]", Some(Workload)),
            ("172.30.0.5", Some(Workload)),
            ("10.0.0.7", None),
            ("192.0.2.2", None),
            ("[64:ff9b::c000:202]", None),
            ("[2001:db8::3]", None),
        ] {
            let refusal = check(&[], &[&format!("{address}:80")]).err();
            assert_eq!(refusal.map(|refusal| refusal.class), expected, "{address}");
        }
    }

    #[test]
    fn the_printed_command_allows_exactly_the_refused_addresses() {
        let resolved = ["192.0.2.2:5000", "[::ffff:127.0.0.1]:5000", "[::1]:5000"];
        assert_eq!(
            check(&[], &resolved).unwrap_err().to_string(),
            "host is a loopback address, which a cluster admin must allow first: \
             gantry cluster update --allow-address 127.0.0.1:5000 --allow-address '[::1]:5000'"
        );
        let allowed = ["127.0.0.1:5000", "[::1]:5000"];
        assert_eq!(check(&allowed, &resolved), Ok(()));
        assert!(check(&allowed[..1], &resolved).is_err());
        assert!(check(&allowed, &["127.0.0.1:5001"]).is_err());
    }
}
