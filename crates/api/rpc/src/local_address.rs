//! Finds this machine's own addresses from its routes. Connecting a UDP socket sends nothing; it only makes the kernel choose a route.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use gantry_model::system_ports::host_of;

/// Addresses from the documentation ranges (RFC 5737 and RFC 3849), which only a default route leads to.
const OUTSIDE: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9),
];

/// The two ends of a connection that this machine has a route for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// This machine's address.
    pub source: IpAddr,
    /// The other end.
    pub destination: SocketAddr,
}

/// Returns the route to one of the addresses of `target`, preferring IPv4. Blocks while it resolves a name.
///
/// # Errors
/// Fails if the name does not resolve, or if none of its addresses has a route.
pub fn route_to(target: impl ToSocketAddrs) -> io::Result<Route> {
    let mut destinations: Vec<SocketAddr> = target.to_socket_addrs()?.collect();
    destinations.sort_by_key(SocketAddr::is_ipv6);
    let mut route = Err(io::ErrorKind::NetworkUnreachable.into());
    for destination in destinations {
        route = route.or_else(|_| source_for(destination).map(|source| Route { source, destination }));
    }
    route
}

fn source_for(destination: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(wildcard_like(SocketAddr::new(destination.ip(), 0)))?;
    socket.connect(destination)?;
    match socket.local_addr()?.ip() {
        // A router may announce a default route without a prefix. Other machines cannot use such an address.
        IpAddr::V6(source) if source.is_unicast_link_local() => Err(io::ErrorKind::AddrNotAvailable.into()),
        source => Ok(source),
    }
}

/// Returns the source address of the default route, preferring IPv4.
#[must_use]
pub fn default_source() -> Option<IpAddr> {
    route_to(OUTSIDE.as_slice()).ok().map(|route| route.source)
}

/// Returns the wildcard address with the family and the port of `address`.
#[must_use]
pub fn wildcard_like(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, address.port()).into(),
    }
}

/// Returns whether other machines reach this one only over IPv6 at `advertised`, which is `HOST:PORT`. Blocks while it resolves a name.
#[must_use]
pub fn is_ipv6(advertised: &str) -> bool {
    if let Ok(address) = host_of(advertised).parse::<IpAddr>() {
        return address.is_ipv6();
    }
    // Debian resolves a machine's own name to 127.0.1.1, which is no address of its network.
    let resolved = advertised.to_socket_addrs().into_iter().flatten();
    let addresses = resolved
        .map(|address| address.ip())
        .filter(|address| !address.is_loopback());
    // IPv4 addresses sort first.
    let preferred = addresses.min().or_else(default_source);
    preferred.is_some_and(|address| address.is_ipv6())
}

/// Returns the address to listen on, so that `advertised` is served: `0.0.0.0` becomes `[::]`, which also accepts IPv4.
#[must_use]
pub fn listen_address(configured: SocketAddr, advertised: &str) -> SocketAddr {
    match configured.ip().is_unspecified() && is_ipv6(advertised) {
        true => (Ipv6Addr::UNSPECIFIED, configured.port()).into(),
        false => configured,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_listener_serves_the_advertised_family() {
        for (configured, advertised, expected) in [
            ("0.0.0.0:7600", "192.0.2.1:7600", "0.0.0.0:7600"),
            ("0.0.0.0:7700", "[2001:db8::1]:7600", "[::]:7700"),
            ("[::]:7600", "192.0.2.1:7600", "[::]:7600"),
            ("127.0.0.1:7600", "[2001:db8::1]:7600", "127.0.0.1:7600"),
        ] {
            let listen = listen_address(configured.parse().expect("an address"), advertised);
            assert_eq!(listen.to_string(), expected, "{configured} for {advertised}");
        }
    }

    #[test]
    fn ipv4_is_preferred_and_ipv6_is_found() {
        let [ipv6, ipv4] = ["[::1]:9", "127.0.0.1:9"].map(|text| text.parse::<SocketAddr>().expect("an address"));
        assert_eq!(route_to([ipv6, ipv4].as_slice()).expect("a route").destination, ipv4);
        assert_eq!(route_to(ipv6).expect("a route").source, ipv6.ip());
    }
}
