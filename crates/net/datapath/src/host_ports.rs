//! Finds the ports that host programs listen on, and remembers them across a restart of the program.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::DurationMs;
use gantry_model::spec::Protocol;
use gantry_netplan::HostListener;

use crate::sockets::{self, HostSocket};

/// How long a port stays reserved for a host program after the program closes it. Long enough for `systemctl restart`.
/// This is also the delay before a container gets a port that was freed for it.
const RESTART_GRACE: DurationMs = DurationMs::secs(10);

impl HostSocket {
    /// Lists the host's sockets on `ports`. A protocol or family that the kernel has no `sock_diag` support for is omitted.
    pub async fn list(ports: BTreeSet<(Protocol, u16)>) -> Vec<Self> {
        if ports.is_empty() {
            return Vec::new();
        }
        let list = move || {
            let protocols: BTreeSet<Protocol> = ports.iter().map(|(protocol, _)| *protocol).collect();
            let mut found = Vec::new();
            for (protocol, is_ipv6) in protocols
                .into_iter()
                .flat_map(|protocol| [(protocol, false), (protocol, true)])
            {
                match sockets::host_sockets(protocol, is_ipv6) {
                    Ok(sockets) => found.extend(sockets),
                    Err(error) => tracing::debug!(%error, %protocol, is_ipv6, "failed to list the host's sockets"),
                }
            }
            found.retain(|Self { listener, .. }| ports.contains(&(listener.protocol, listener.address.port())));
            found
        };
        tokio::task::spawn_blocking(list).await.unwrap_or_default()
    }

    /// Returns one listener for each address family that the socket accepts.
    pub fn listeners(&self) -> impl Iterator<Item = HostListener> + use<> {
        let ipv4 = HostListener {
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.listener.address.port())),
            ..self.listener
        };
        std::iter::once(self.listener).chain(self.is_dual_stack.then_some(ipv4))
    }
}

/// The listeners that were seen within the last 10 seconds.
#[derive(Debug, Default)]
pub struct RecentListeners {
    last_seen: BTreeMap<HostListener, DurationMs>,
}

impl RecentListeners {
    /// Records the listeners that exist at the monotonic time `now`, and returns all recent ones.
    pub fn update(&mut self, seen: impl IntoIterator<Item = HostListener>, now: DurationMs) -> BTreeSet<HostListener> {
        self.last_seen.extend(seen.into_iter().map(|listener| (listener, now)));
        self.last_seen.retain(|_, seen_at| now < *seen_at + RESTART_GRACE);
        self.last_seen.keys().copied().collect()
    }
}

/// Returns the addresses of this machine's interfaces; empty if they cannot be listed.
#[must_use]
pub fn local_addresses() -> BTreeSet<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_remembered_until_the_grace_period_ends() {
        let sshd = HostListener {
            protocol: Protocol::Tcp,
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 22)),
        };
        let mut recent = RecentListeners::default();
        assert_eq!(recent.update([sshd], DurationMs::secs(1)), [sshd].into());
        assert_eq!(recent.update([], DurationMs::secs(10)), [sshd].into());
        assert_eq!(recent.update([], DurationMs::secs(11)), [].into());
    }
}
