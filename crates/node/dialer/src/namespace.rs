//! The further restrictions on the connections that are opened for one namespace.
//!
//! **Invariant:** they only narrow the [`AddressPolicy`]. An address of a node thus needs an entry of the cluster and of the namespace.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use gantry_model::Name;
use gantry_model::net::{Ipv4Net, PRIVATE_NETWORKS};
use gantry_model::resource::Isolation;
use gantry_model::spec::PolicyRule;

use crate::{AddressClass, AddressPolicy, Refusal};

/// What a namespace may connect to.
#[derive(Debug, Clone)]
pub(crate) struct NamespaceRules {
    pub(crate) name: Name,
    pub(crate) isolation: Option<Isolation>,
    /// The egress rules of its network policies; `None` allows everything.
    pub(crate) egress: Option<Vec<PolicyRule>>,
}

impl NamespaceRules {
    /// Returns the addresses of a host that may be used, which are its IPv4 addresses, because the rules know no others.
    /// `internal` is the result of [`internal_networks`].
    pub(crate) fn check(
        &self,
        host: &str,
        addresses: &[SocketAddr],
        internal: &[Ipv4Net],
    ) -> Result<Vec<SocketAddr>, Refusal> {
        let refusal = |class, addresses| Refusal {
            host: host.to_string(),
            class,
            addresses,
            namespace: Some(self.name.clone()),
        };
        let mut usable = Vec::new();
        for address in addresses {
            let IpAddr::V4(ip) = address.ip().to_canonical() else {
                continue;
            };
            let address = SocketAddrV4::new(ip, address.port());
            if let Some(class) = self.classify(address, internal) {
                return Err(refusal(class, vec![address.into()]));
            }
            usable.push(address.into());
        }
        if usable.is_empty() && !addresses.is_empty() {
            return Err(refusal(AddressClass::Ipv6, addresses.to_vec()));
        }
        // Only a proxy can resolve the name, so no rule for an address applies.
        if usable.is_empty() && !self.allows_any_address() {
            return Err(refusal(AddressClass::NetworkPolicy, Vec::new()));
        }
        Ok(usable)
    }

    fn classify(&self, address: SocketAddrV4, internal: &[Ipv4Net]) -> Option<AddressClass> {
        let ip = *address.ip();
        let is_internal = ip.is_loopback() || ip.is_link_local() || ip.octets()[0] == 0;
        if let Some(isolation) = &self.isolation
            && (is_internal || internal.iter().any(|network| network.contains(ip)))
            && !isolation.allows(address.into())
        {
            return Some(AddressClass::Private);
        }
        let rules = self.egress.as_ref()?;
        (!rules.iter().any(|rule| rule.allows_tcp(address))).then_some(AddressClass::NetworkPolicy)
    }

    fn allows_any_address(&self) -> bool {
        let rules = self.egress.as_ref();
        rules.is_none_or(|rules| rules.iter().any(|rule| rule.from.is_empty()))
    }
}

/// Returns the private networks, the addresses of the cluster, and the networks that this machine is attached to. `members` are the
/// addresses of this machine and of the servers.
pub(crate) fn internal_networks(policy: &AddressPolicy, members: &[IpAddr]) -> io::Result<Vec<Ipv4Net>> {
    let mut networks = [PRIVATE_NETWORKS.as_slice(), &policy.pools].concat();
    for address in policy.nodes.iter().chain(&policy.virtual_ips).chain(members) {
        if let IpAddr::V4(address) = address {
            networks.push(Ipv4Net::new(*address, 32));
        }
    }
    for interface in nix::ifaddrs::getifaddrs()? {
        let address = interface.address.as_ref().and_then(|address| address.as_sockaddr_in());
        let netmask = interface.netmask.as_ref().and_then(|netmask| netmask.as_sockaddr_in());
        if let (Some(address), Some(netmask)) = (address, netmask) {
            networks.push(Ipv4Net::new(address.ip(), netmask.ip().to_bits().leading_ones() as u8));
        }
    }
    Ok(Ipv4Net::aggregate(networks))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::PolicyPeer;

    fn refused(rules: &NamespaceRules, addresses: &[&str]) -> Option<AddressClass> {
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let refusal = rules.check("host", &addresses, &PRIVATE_NETWORKS).err();
        refusal.map(|refusal| refusal.class)
    }

    #[test]
    fn isolation_and_network_policies_both_apply() {
        let mut rules = NamespaceRules {
            name: "shop".parse().unwrap(),
            isolation: Some(Isolation {
                allowed_addresses: vec!["10.0.0.5:443".parse().unwrap()],
                ..Isolation::default()
            }),
            egress: None,
        };
        for (addresses, expected) in [
            (&["203.0.113.1:80"][..], None),
            (&["10.0.0.5:443"], None),
            (&["10.0.0.5:80"], Some(AddressClass::Private)),
            (&["127.0.0.1:80"], Some(AddressClass::Private)),
            (
                &["203.0.113.1:80", "[::ffff:192.168.0.1]:80"],
                Some(AddressClass::Private),
            ),
            (&["[fd00::1]:80", "203.0.113.1:80"], None),
            (&["[fd00::1]:80"], Some(AddressClass::Ipv6)),
        ] {
            assert_eq!(refused(&rules, addresses), expected, "{addresses:?}");
        }
        rules.egress = Some(vec![PolicyRule {
            from: vec![PolicyPeer::Net("10.0.0.0/8".parse().unwrap())],
            ports: Vec::new(),
        }]);
        assert_eq!(refused(&rules, &["10.0.0.5:443"]), None);
        assert_eq!(refused(&rules, &["10.0.0.6:443"]), Some(AddressClass::Private));
        assert_eq!(refused(&rules, &["203.0.113.1:80"]), Some(AddressClass::NetworkPolicy));
        assert_eq!(refused(&rules, &[]), Some(AddressClass::NetworkPolicy));
    }
}
