//! The flat network of all pods, its DNS domain, and the address at which pods reach the servers.
//!
//! **Invariant:** every name on this network contains the namespace of its owner, so no namespace can take a name of another.

use std::net::Ipv4Addr;

/// The name of the network.
pub const POD_NETWORK: &str = "cluster.local";

/// The DNS domain of its names.
pub const CLUSTER_DOMAIN: &str = "cluster.local";

/// The address that every node forwards to a server. It is link-local and the same in every cluster, so that it is in no pool and
/// in every server's certificate.
pub const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 76, 1);

/// The TCP port of [`API_ADDRESS`].
pub const API_PORT: u16 = 443;

/// The DNS names of [`API_ADDRESS`] that clients verify, the fully qualified one first.
pub const API_NAMES: [&str; 4] = [
    "kubernetes.default.svc.cluster.local",
    "kubernetes.default.svc",
    "kubernetes.default",
    "kubernetes",
];

/// The namespace of the DNS server in a usual Kubernetes cluster. Manifests refer to that server, and here get the one of their node.
pub const DNS_NAMESPACE: &str = "kube-system";

/// The name of its Service, which is also the value of the label `k8s-app` of its pods.
pub const DNS_SERVICE: &str = "kube-dns";

/// The cluster IP of that Service, which every node translates to its own DNS server.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 76, 10);

/// The port of DNS (RFC 1035, 4.2).
pub const DNS_PORT: u16 = 53;

/// Returns whether a name is one lower-case DNS label. Only such namespaces and frontends have names on the network.
#[must_use]
pub fn is_label(name: &str) -> bool {
    !name.bytes().any(|byte| byte == b'.' || byte.is_ascii_uppercase())
}

/// Returns whether a lower-case name without a trailing dot is in the cluster's domain.
#[must_use]
pub fn is_cluster_name(name: &str) -> bool {
    let below = name.strip_suffix(CLUSTER_DOMAIN);
    below.is_some_and(|below| below.ends_with('.'))
}

/// The parts of `[HOSTNAME.]FRONTEND.NAMESPACE.svc.cluster.local`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrontendName<'a> {
    /// The label of one endpoint.
    pub hostname: Option<&'a str>,
    /// The name of the frontend.
    pub frontend: &'a str,
    /// Its namespace.
    pub namespace: &'a str,
}

impl<'a> FrontendName<'a> {
    /// Parses a lower-case name without a trailing dot.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let labels = name.strip_suffix(CLUSTER_DOMAIN)?.strip_suffix(".svc.")?;
        let mut labels = labels.rsplitn(3, '.');
        Some(Self {
            namespace: labels.next()?,
            frontend: labels.next()?,
            hostname: labels.next(),
        })
    }
}
