//! Chooses address pools for a new cluster that do not overlap the first machine's networks, which would otherwise
//! become unreachable.
//!
//! Cloud providers use addresses from all over 10.0.0.0/8. For example, Google's default networks are in 10.128.0.0/9.

use std::net::Ipv4Addr;

use gantry_model::ApiError;
use gantry_model::net::Ipv4Net;
use gantry_model::object::ClusterConfig;
use gantry_model::pools::check_unreserved;

/// Fallback replica pools. The last is the carrier-grade NAT range (RFC 6598).
const REPLICA_POOLS: [Ipv4Net; 2] = [net([10, 0, 0, 0], 10), net([100, 64, 0, 0], 10)];
/// Fallback service pools. The last is the benchmarking range (RFC 2544).
const SERVICE_POOLS: [Ipv4Net; 3] = [
    net([10, 80, 0, 0], 12),
    net([172, 16, 0, 0], 12),
    net([198, 18, 0, 0], 15),
];

const fn net([a, b, c, d]: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::aligned(Ipv4Addr::new(a, b, c, d), prefix)
}

/// An entry in this machine's routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    destination: Ipv4Net,
    interface: String,
    /// Whether the network is directly connected.
    is_direct: bool,
}

/// The address pools of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pools {
    /// The pool for replica addresses.
    pub replicas: Ipv4Net,
    /// The pool for service virtual IPs.
    pub services: Ipv4Net,
}

impl Pools {
    /// Returns the requested pools, choosing any that are omitted so that they overlap no route.
    ///
    /// # Errors
    /// Fails if a requested pool overlaps a reserved range or a directly connected network.
    pub fn choose(replicas: Option<Ipv4Net>, services: Option<Ipv4Net>, routes: &[Route]) -> Result<Self, ApiError> {
        let requested = [("--replica-pool", replicas), ("--service-pool", services)];
        for (option, pool) in requested.iter().filter_map(|(option, pool)| Some((option, (*pool)?))) {
            check_unreserved(pool).map_err(|reason| {
                ApiError::invalid(format!("{option} {pool}"), reason.to_string())
                    .hint("choose a private range, or omit the option")
            })?;
            if let Some(route) = routes
                .iter()
                .find(|route| route.is_direct && route.destination.overlaps(pool))
            {
                let reason = format!(
                    "overlaps the network of local interface {} ({}), which would become unreachable",
                    route.interface, route.destination
                );
                return Err(ApiError::conflict(format!("{option} {pool}"), reason)
                    .hint("choose a range that no machine uses, or omit the option"));
            }
        }
        let replicas =
            replicas.unwrap_or_else(|| first_free(ClusterConfig::REPLICA_POOL, &REPLICA_POOLS, routes, services));
        let services =
            services.unwrap_or_else(|| first_free(ClusterConfig::SERVICE_POOL, &SERVICE_POOLS, routes, Some(replicas)));
        Ok(Self { replicas, services })
    }

    /// Returns a warning for each pool that overlaps a route.
    #[must_use]
    pub fn warnings(self, routes: &[Route]) -> Vec<String> {
        let warning = |(option, pool): (&str, Ipv4Net)| {
            let route = routes.iter().find(|route| route.destination.overlaps(pool))?;
            Some(format!(
                "warning: the pool {pool} overlaps the route to {} on {}; choose another with {option} if machines use these addresses",
                route.destination, route.interface
            ))
        };
        let pools = [("--replica-pool", self.replicas), ("--service-pool", self.services)];
        pools.into_iter().filter_map(warning).collect()
    }
}

/// Returns the first pool that overlaps no route, or else the first that only overlaps networks behind a gateway, where
/// a conflict matters less.
fn first_free(default: Ipv4Net, others: &[Ipv4Net], routes: &[Route], taken: Option<Ipv4Net>) -> Ipv4Net {
    let candidates = || std::iter::once(default).chain(others.iter().copied());
    let fits = |pool: &Ipv4Net, is_relevant: &dyn Fn(&Route) -> bool| {
        let is_taken = taken.is_some_and(|taken| taken.overlaps(*pool));
        !is_taken
            && !routes
                .iter()
                .any(|route| is_relevant(route) && route.destination.overlaps(*pool))
    };
    let unused = candidates().find(|pool| fits(pool, &|_| true));
    let reachable = || candidates().find(|pool| fits(pool, &|route| route.is_direct));
    unused.or_else(reachable).unwrap_or(default)
}

/// Returns this machine's routes, excluding those installed by a current or former cluster.
#[must_use]
pub fn routes() -> Vec<Route> {
    parse(&std::fs::read_to_string("/proc/net/route").unwrap_or_default())
}

/// Parses `/proc/net/route`: `Iface Destination Gateway Flags RefCnt Use Metric Mask …`, with addresses in
/// native-endian hexadecimal.
fn parse(text: &str) -> Vec<Route> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = |field: usize| {
            let number = u32::from_str_radix(fields.get(field)?, 16).ok()?;
            Some(Ipv4Addr::from(number.to_ne_bytes()))
        };
        let prefix = u32::from(address(7)?).count_ones();
        Some(Route {
            destination: Ipv4Net::new(address(1)?, u8::try_from(prefix).ok()?),
            interface: (*fields.first()?).to_string(),
            is_direct: address(2)?.is_unspecified(),
        })
    };
    let routes: Vec<Route> = text.lines().skip(1).filter_map(route).collect();
    // On a node, routes to its peers cannot be distinguished from other gateway routes.
    let is_node = routes.iter().any(|route| is_gantry_interface(&route.interface));
    let is_relevant = |route: &Route| {
        route.destination.prefix() > 0 && !is_gantry_interface(&route.interface) && (route.is_direct || !is_node)
    };
    routes.into_iter().filter(is_relevant).collect()
}

/// Returns whether the interface belongs to Gantry. `*` means no interface, as in a blackhole route.
fn is_gantry_interface(link: &str) -> bool {
    link == "*" || ["gantry", "gv", "gl"].iter().any(|prefix| link.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().expect("a network")
    }

    fn route(to: &str, is_direct: bool) -> Route {
        Route {
            destination: net(to),
            interface: "eth0".to_string(),
            is_direct,
        }
    }

    fn chosen(routes: &[Route]) -> [String; 2] {
        let pools = Pools::choose(None, None, routes).expect("default pools are available");
        [pools.replicas.to_string(), pools.services.to_string()]
    }

    #[test]
    fn default_pools_avoid_local_networks() {
        assert_eq!(
            chosen(&[route("192.168.1.0/24", true)]),
            ["10.128.0.0/10", "10.96.0.0/12"]
        );
        // A Google Cloud VM, whose only directly connected address is its gateway.
        assert_eq!(chosen(&[route("10.128.0.1/32", true)]), ["10.0.0.0/10", "10.96.0.0/12"]);
        assert_eq!(
            chosen(&[route("10.0.0.0/8", true), route("172.17.0.0/16", true)]),
            ["100.64.0.0/10", "198.18.0.0/15"]
        );
        let everywhere = ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "198.18.0.0/15"];
        let behind_a_router = everywhere.map(|to| route(to, false));
        assert_eq!(chosen(&behind_a_router), ["10.128.0.0/10", "10.96.0.0/12"]);
    }

    #[test]
    fn requested_pool_must_not_overlap_a_local_network() {
        let routes = [route("10.1.0.0/16", true), route("10.2.0.0/16", false)];
        let choose = |pool: &str| Pools::choose(Some(net(pool)), None, &routes);
        assert_eq!(
            choose("10.2.0.0/16").map(|pools| pools.replicas),
            Ok(net("10.2.0.0/16"))
        );
        let warnings = |pool: &str| choose(pool).expect("the pool is accepted").warnings(&routes);
        assert!(warnings("10.2.0.0/16").concat().contains("the route to 10.2.0.0/16"));
        assert!(warnings("10.3.0.0/16").is_empty());
        let to_error = choose("10.0.0.0/10").expect_err("pool overlaps a local network");
        assert!(
            to_error.reason.contains("eth0") && to_error.reason.contains("10.1.0.0/16"),
            "{to_error}"
        );
        let adjusted = Pools::choose(Some(net("10.96.0.0/16")), None, &routes).expect("pool is unused");
        assert_eq!(adjusted.services, net("10.80.0.0/12"));
    }

    #[test]
    fn requested_pool_must_not_overlap_a_reserved_range() {
        for (pool, kind) in [
            ("0.0.0.0/0", "unspecified"),
            ("127.0.0.0/8", "loopback"),
            ("169.0.0.0/8", "link-local"),
            ("224.0.0.0/8", "multicast"),
            ("255.255.255.255/32", "broadcast"),
        ] {
            for (replicas, services) in [(Some(net(pool)), None), (None, Some(net(pool)))] {
                let error = Pools::choose(replicas, services, &[]).expect_err("the range is reserved");
                assert!(error.reason.contains(kind), "{error}");
            }
        }
    }

    #[test]
    fn parses_the_kernel_routing_table() {
        let hex = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
        let line = |link: &str, to, gateway, mask| {
            format!(
                "{link}\t{}\t{}\t0001\t0\t0\t0\t{}\t0\t0\t0\n",
                hex(to),
                hex(gateway),
                hex(mask)
            )
        };
        let own = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".to_string(),
            line("eth0", [0; 4], [192, 168, 0, 1], [0; 4]),
            line("eth0", [192, 168, 0, 0], [0; 4], [255, 255, 255, 0]),
            line("eth0", [10, 128, 2, 0], [192, 168, 0, 2], [255, 255, 255, 0]),
        ]
        .concat();
        assert_eq!(
            parse(&own),
            [route("192.168.0.0/24", true), route("10.128.2.0/24", false)]
        );
        let node_table = own + &line("*", [10, 128, 1, 0], [0; 4], [255, 255, 255, 0]);
        assert_eq!(parse(&node_table), [route("192.168.0.0/24", true)]);
    }
}
