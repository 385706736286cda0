//! Host port allocation for standalone containers. This module is pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::{ApiError, ReplicaId, system_ports};

/// Range for automatically assigned ports: Docker's, which is above the cluster's.
pub(super) const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;

/// Tracks which container holds which host port.
#[derive(Debug, Default)]
pub(super) struct PortAllocator {
    taken: BTreeMap<(Protocol, u16), Vec<Holder>>,
    next: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Holder {
    container: ReplicaId,
    name: String,
    host_ip: Option<IpAddr>,
}

/// Returns the conflict if a port is held by something other than a standalone container.
pub(super) type TakenBy<'a> = dyn Fn(Protocol, u16, Option<IpAddr>) -> Option<String> + 'a;

impl PortAllocator {
    /// Allocates all of a container's ports, or none of them.
    pub(super) fn claim(
        &mut self,
        container: ReplicaId,
        name: &str,
        wanted: &[PortSpec],
        external_owner: &TakenBy<'_>,
    ) -> Result<Vec<PortSpec>, ApiError> {
        self.release(container);
        let mut allocated = Vec::new();
        for port in wanted {
            let numbered = match (port.published, port.published_last) {
                (Some(number), None) => self.check(port, number, external_owner).map(|()| number),
                (Some(first), Some(last)) => self.first_free(port, first..=last, external_owner),
                (None, _) => self.find(port, external_owner),
            };
            let number = match numbered {
                Ok(number) => number,
                Err(error) => {
                    self.release(container);
                    return Err(ApiError {
                        object: format!("container {name}"),
                        ..error
                    });
                }
            };
            self.hold(container, name, port, number);
            allocated.push(PortSpec {
                published: Some(number),
                published_last: None,
                mode: PortMode::Host,
                ..port.clone()
            });
        }
        Ok(allocated)
    }

    /// Registers the existing ports of a container adopted from the previous agent.
    pub(super) fn adopt(&mut self, container: ReplicaId, name: &str, ports: &[PortSpec]) {
        for port in ports {
            if let Some(number) = port.published {
                self.hold(container, name, port, number);
            }
        }
    }

    /// Releases a container's ports.
    pub(super) fn release(&mut self, container: ReplicaId) {
        self.taken.retain(|_, holders| {
            holders.retain(|holder| holder.container != container);
            !holders.is_empty()
        });
    }

    fn hold(&mut self, container: ReplicaId, name: &str, port: &PortSpec, number: u16) {
        let holder = Holder {
            container,
            name: name.to_string(),
            host_ip: specific(port.host_ip),
        };
        self.taken.entry((port.protocol, number)).or_default().push(holder);
    }

    fn check(&self, port: &PortSpec, number: u16, external_owner: &TakenBy<'_>) -> Result<(), ApiError> {
        let wanted = specific(port.host_ip);
        let holders = self.taken.get(&(port.protocol, number)).into_iter().flatten();
        let clashing = |holder: &&Holder| holder.host_ip.is_none() || wanted.is_none() || holder.host_ip == wanted;
        let conflict = match holders.clone().find(clashing) {
            Some(holder) => Some(format!("is already taken by container {}", holder.name)),
            None => {
                let mut reserved = system_ports::fixed(port.protocol).iter();
                match reserved.find(|(reserved, _)| *reserved == number) {
                    Some((_, user)) => Some(format!("is reserved for Gantry's {user}")),
                    None => external_owner(port.protocol, number, wanted),
                }
            }
        };
        match conflict {
            None => Ok(()),
            Some(why) => {
                let reason = format!("port {number}/{} of this node {why}", port.protocol);
                Err(ApiError::conflict("", reason).hint("publish a different port"))
            }
        }
    }

    fn first_free(
        &self,
        port: &PortSpec,
        mut range: RangeInclusive<u16>,
        external_owner: &TakenBy<'_>,
    ) -> Result<u16, ApiError> {
        let reason = format!("no port from {} to {} is free on this node", range.start(), range.end());
        range
            .find(|number| self.check(port, *number, external_owner).is_ok())
            .ok_or_else(|| ApiError::conflict("", reason).hint("publish a different port range"))
    }

    fn find(&mut self, port: &PortSpec, external_owner: &TakenBy<'_>) -> Result<u16, ApiError> {
        let count = u32::from(EPHEMERAL.end() - EPHEMERAL.start()) + 1;
        let start = u32::from(self.next.max(*EPHEMERAL.start()) - EPHEMERAL.start());
        for step in 0..count {
            let offset = (start + step) % count;
            let number = EPHEMERAL.start() + u16::try_from(offset).unwrap_or(0);
            if self.check(port, number, external_owner).is_ok() {
                self.next = number
                    .checked_add(1)
                    .filter(|next| EPHEMERAL.contains(next))
                    .unwrap_or(*EPHEMERAL.start());
                return Ok(number);
            }
        }
        let reason = format!("no port between {} and {} is free", EPHEMERAL.start(), EPHEMERAL.end());
        Err(ApiError::exhausted("", reason).hint("remove containers that publish ports"))
    }
}

/// Maps the unspecified address to `None`, which means all addresses.
fn specific(host_ip: Option<IpAddr>) -> Option<IpAddr> {
    host_ip.filter(|address| !address.is_unspecified())
}

/// Returns the cluster service that publishes the port on this node.
pub(super) fn cluster_owner<'a>(
    services: impl Iterator<Item = &'a FrontendAssignment>,
    protocol: Protocol,
    number: u16,
    host_ip: Option<IpAddr>,
) -> Option<String> {
    for service in services {
        let clashes = |port: &PortSpec| {
            let theirs = specific(port.host_ip);
            let same = (port.protocol, port.published) == (protocol, Some(number));
            same && (theirs.is_none() || host_ip.is_none() || theirs == host_ip)
        };
        if service.ports.iter().any(clashes) {
            return Some(format!("service {}/{}", service.namespace, service.name));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn port(published: Option<u16>, host_ip: Option<[u8; 4]>) -> PortSpec {
        PortSpec {
            target: 80,
            published,
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Ingress,
            host_ip: host_ip.map(|octets| IpAddr::V4(Ipv4Addr::from(octets))),
            interface: None,
            name: None,
        }
    }

    const NO_OWNER: &TakenBy<'static> = &|_, _, _| None;

    #[test]
    fn a_port_has_one_owner_per_address() {
        let mut ports = PortAllocator::default();
        let local = port(Some(80), Some([127, 0, 0, 1]));
        ports
            .claim(ReplicaId(1), "one", std::slice::from_ref(&local), NO_OWNER)
            .expect("free");
        let other = port(Some(80), Some([10, 0, 0, 1]));
        ports
            .claim(ReplicaId(2), "two", &[other], NO_OWNER)
            .expect("another address");
        for wanted in [local, port(Some(80), None), port(Some(80), Some([0, 0, 0, 0]))] {
            let result = ports.claim(ReplicaId(3), "three", &[port(Some(81), None), wanted], NO_OWNER);
            let error = result.expect_err("taken");
            assert!(error.reason.contains("container "), "{error}");
        }
        ports
            .claim(ReplicaId(4), "four", &[port(Some(81), None)], NO_OWNER)
            .expect("released after the failed claim");
        ports.release(ReplicaId(1));
        ports.release(ReplicaId(2));
        ports
            .claim(ReplicaId(3), "three", &[port(Some(80), None)], NO_OWNER)
            .expect("free again");
    }

    #[test]
    fn first_free_port_of_a_range_is_allocated() {
        let mut ports = PortAllocator::default();
        let range = PortSpec {
            published_last: Some(8091),
            ..port(Some(8090), None)
        };
        let mut claim = |id, name| {
            let allocated = ports.claim(ReplicaId(id), name, std::slice::from_ref(&range), NO_OWNER);
            allocated.map(|allocated| (allocated[0].published, allocated[0].published_last))
        };
        assert_eq!(claim(1, "one"), Ok((Some(8090), None)));
        assert_eq!(claim(2, "two"), Ok((Some(8091), None)));
        let error = claim(3, "three").expect_err("both are taken");
        assert!(error.reason.contains("from 8090 to 8091"), "{error}");
    }

    #[test]
    fn automatic_ports_skip_taken_ports() {
        let mut ports = PortAllocator::default();
        let taken = |_, number, _| (number < 32_770).then(|| "service shop/web".to_string());
        let wanted = [port(None, None), port(None, None)];
        let allocated = ports.claim(ReplicaId(1), "one", &wanted, &taken).expect("found");
        let numbers: Vec<_> = allocated.iter().map(|port| port.published).collect();
        assert_eq!(numbers, [Some(32_770), Some(32_771)]);
        let error = ports
            .claim(ReplicaId(2), "two", &[port(Some(400), None)], &taken)
            .expect_err("taken by a service");
        assert!(error.to_string().contains("service shop/web"), "{error}");
    }
}
