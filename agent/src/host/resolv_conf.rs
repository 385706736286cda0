//! Derives a container's `/etc/resolv.conf` from the node's, as Docker does, and as the kubelet does for pods.
//!
//! Out of scope: forwarding to the servers of a container's `dns`, which the node's DNS server does.

use std::fmt;
use std::net::Ipv4Addr;

use gantry_model::Name;
use gantry_model::cluster_network::CLUSTER_DOMAIN;
use gantry_model::spec::{ContainerSpec, DnsPolicy};

/// Maximum number of DNS servers that a resolver uses (`MAXNS`, resolv.h).
const SERVERS_MAX: usize = 3;
/// Maximum number of search domains of a pod, as in Kubernetes.
const POD_SEARCH_MAX: usize = 32;
/// Makes a resolver try a name as it is first, so that a service wins over the search domains.
const SERVICE_NDOTS: &str = "ndots:0";
/// Makes a resolver try the search domains first for names with up to four dots, which covers `_PORT._tcp.SERVICE.NAMESPACE.svc`.
const POD_NDOTS: &str = "ndots:5";

/// The contents of a resolv.conf(5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    servers: Vec<String>,
    search: Vec<String>,
    options: Vec<String>,
    /// Other directives, such as `sortlist`.
    other_lines: Vec<String>,
}

impl ResolvConf {
    /// Reads the node's file. A node without one has no settings.
    pub(crate) fn of_node() -> Self {
        Self::parse(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
    }

    fn parse(text: &str) -> Self {
        let mut file = Self::default();
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
            let mut words = line.split_whitespace().map(str::to_string);
            match words.next().as_deref() {
                Some("nameserver") => file.servers.extend(words.next()),
                // The last of these directives counts.
                Some("search" | "domain") => file.search = words.collect(),
                Some("options") => file.options.extend(words),
                Some(_) => file.other_lines.push(line.to_string()),
                None => {}
            }
        }
        file
    }

    /// Returns whether containers can reach none of the servers, as with systemd-resolved's stub on the node's loopback.
    pub(crate) fn needs_forwarder(&self) -> bool {
        !self.servers.iter().any(|server| is_reachable(server))
    }

    /// Replaces the servers that only the node can reach with the forwarder on `gateway`.
    pub(crate) fn behind_gateway(mut self, gateway: Ipv4Addr) -> Self {
        self.servers.retain(|server| is_reachable(server));
        if self.servers.is_empty() {
            self.servers.push(gateway.to_string());
        }
        self
    }

    /// Replaces each list that the container sets.
    pub(crate) fn overridden_by(mut self, container: &ContainerSpec) -> Self {
        for (inherited, own) in [
            (&mut self.servers, &container.dns),
            (&mut self.search, &*container.dns_search),
            (&mut self.options, &*container.dns_opt),
        ] {
            if !own.is_empty() {
                inherited.clone_from(own);
            }
        }
        self
    }

    /// Returns the file for a cluster network. It lists only the node's DNS server on `gateway`: glibc would take its
    /// NXDOMAIN as final, and musl would query all servers at once and take the first response.
    pub(crate) fn on_cluster_network(self, container: &ContainerSpec, gateway: Ipv4Addr) -> Self {
        let mut file = self.overridden_by(container);
        file.servers = vec![gateway.to_string()];
        file.options
            .retain(|option| option_name(option) != "ndots" || has_number(option));
        if !file.options.iter().any(|option| option_name(option) == "ndots") {
            file.options.push(SERVICE_NDOTS.to_string());
        }
        file
    }

    /// Returns the file that the container's DNS policy selects, combined with the container's settings.
    pub(crate) fn by_policy(self, container: &ContainerSpec, namespace: &Name, gateway: Ipv4Addr) -> Self {
        let mut file = match container.dns_policy {
            DnsPolicy::Inherit => return self.overridden_by(container),
            DnsPolicy::Cluster => {
                let own = format!("{namespace}.svc.");
                let cluster = [own.as_str(), "svc.", ""].map(|prefix| format!("{prefix}{CLUSTER_DOMAIN}"));
                let mut search = cluster.to_vec();
                extend_unique(&mut search, &self.search, POD_SEARCH_MAX);
                Self {
                    servers: vec![gateway.to_string()],
                    search,
                    options: vec![POD_NDOTS.to_string()],
                    other_lines: Vec::new(),
                }
            }
            DnsPolicy::Node => self,
            DnsPolicy::None => Self::default(),
        };
        extend_unique(&mut file.servers, &container.dns, SERVERS_MAX);
        extend_unique(&mut file.search, &container.dns_search, POD_SEARCH_MAX);
        for option in container.dns_opt.iter() {
            file.options.retain(|other| option_name(other) != option_name(option));
            file.options.push(option.clone());
        }
        file
    }
}

impl fmt::Display for ResolvConf {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for server in &self.servers {
            writeln!(formatter, "nameserver {server}")?;
        }
        // `.` stands for no search domain.
        let domains = self.search.iter().map(String::as_str);
        let search: Vec<&str> = domains.filter(|domain| *domain != ".").collect();
        if !search.is_empty() {
            writeln!(formatter, "search {}", search.join(" "))?;
        }
        if !self.options.is_empty() {
            writeln!(formatter, "options {}", self.options.join(" "))?;
        }
        for line in &self.other_lines {
            writeln!(formatter, "{line}")?;
        }
        Ok(())
    }
}

/// Returns whether a container with only IPv4 can reach a server of the node.
fn is_reachable(server: &str) -> bool {
    let address = server.parse::<Ipv4Addr>();
    address.is_ok_and(|address| !address.is_loopback() && !address.is_unspecified())
}

fn option_name(option: &str) -> &str {
    option.split_once(':').map_or(option, |(name, _)| name)
}

fn has_number(option: &str) -> bool {
    let value = option.split_once(':').map(|(_, value)| value);
    value.is_some_and(|value| value.parse::<u32>().is_ok())
}

/// Appends the items that `list` lacks, up to a length of `length_max`.
fn extend_unique(list: &mut Vec<String>, items: &[String], length_max: usize) {
    for item in items {
        if list.len() < length_max && !list.contains(item) {
            list.push(item.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);
    const NODE: &str =
        "# comment\nnameserver 127.0.0.1\nnameserver 10.0.0.2\ndomain old\nsearch corp lan\noptions rotate\n";
    const STUB: &str = "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n";

    fn container(dns: &str, dns_search: &str, dns_opt: &str) -> ContainerSpec {
        let words = |text: &str| -> Vec<String> { text.split_whitespace().map(str::to_string).collect() };
        ContainerSpec {
            dns: words(dns),
            dns_search: words(dns_search).into(),
            dns_opt: words(dns_opt).into(),
            ..ContainerSpec::default()
        }
    }

    #[test]
    fn a_cluster_network_has_one_server_and_inherits_what_the_container_does_not_set() {
        let plain = ContainerSpec::default;
        for (node, container, expected) in [
            ("", plain(), "options ndots:0\n"),
            (NODE, plain(), "search corp lan\noptions rotate ndots:0\n"),
            (STUB, plain(), "options edns0 trust-ad ndots:0\n"),
            ("domain corp\n", plain(), "search corp\noptions ndots:0\n"),
            ("options ndots:2\n", plain(), "options ndots:2\n"),
            ("options ndots:-1\n", plain(), "options ndots:0\n"),
            ("sortlist 10.0.0.0\n", plain(), "options ndots:0\nsortlist 10.0.0.0\n"),
            (NODE, container("9.9.9.9", ".", ""), "options rotate ndots:0\n"),
            (
                NODE,
                container("", "own", "use-vc"),
                "search own\noptions use-vc ndots:0\n",
            ),
            (NODE, container("", "", "ndots:3"), "search corp lan\noptions ndots:3\n"),
        ] {
            let file = ResolvConf::parse(node).on_cluster_network(&container, GATEWAY);
            assert_eq!(file.to_string(), format!("nameserver {GATEWAY}\n{expected}"), "{node}");
        }
    }

    #[test]
    fn the_bridge_network_uses_the_gateway_only_if_no_server_is_reachable() {
        let file = |node: &str, container: ContainerSpec| {
            let inherited = ResolvConf::parse(node).behind_gateway(GATEWAY);
            inherited.overridden_by(&container).to_string()
        };
        let plain = ContainerSpec::default;
        assert_eq!(
            file(NODE, plain()),
            "nameserver 10.0.0.2\nsearch corp lan\noptions rotate\n"
        );
        assert_eq!(file(STUB, plain()), "nameserver 10.128.0.1\noptions edns0 trust-ad\n");
        assert_eq!(
            file(NODE, container("127.0.0.1", ".", "")),
            "nameserver 127.0.0.1\noptions rotate\n"
        );
        for (node, expected) in [
            (NODE, false),
            (STUB, true),
            ("", true),
            ("nameserver fe80::1%eth0", true),
        ] {
            assert_eq!(ResolvConf::parse(node).needs_forwarder(), expected, "{node}");
        }
    }

    #[test]
    fn a_pod_adds_its_dns_config_to_what_its_policy_selects() {
        let namespace: Name = "shop".parse().expect("a name");
        let mut container = container("9.9.9.9", "lan own", "ndots:2");
        for (policy, expected) in [
            (
                DnsPolicy::Cluster,
                "nameserver 10.128.0.1\nnameserver 9.9.9.9\n\
                 search shop.svc.cluster.local svc.cluster.local cluster.local corp lan own\noptions ndots:2\n",
            ),
            (
                DnsPolicy::Node,
                "nameserver 10.0.0.2\nnameserver 9.9.9.9\nsearch corp lan own\noptions rotate ndots:2\n",
            ),
            (DnsPolicy::None, "nameserver 9.9.9.9\nsearch lan own\noptions ndots:2\n"),
        ] {
            let node = ResolvConf::parse(NODE).behind_gateway(GATEWAY);
            container.dns_policy = policy;
            let file = node.by_policy(&container, &namespace, GATEWAY);
            assert_eq!(file.to_string(), expected, "{policy:?}");
        }
    }
}
