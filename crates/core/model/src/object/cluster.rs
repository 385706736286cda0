//! Cluster-wide state and settings.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{ClusterKeys, Consolidation, DefaultCertificate, IngressNodes, KeyPolicy, Recovery, RootCertificate};
use crate::dns_rule::{self, DnsRule};
use crate::net::{AddressRange, Ipv4Net};
use crate::spec::{Rebalance, Strategy};
use crate::version::ClusterVersion;
use crate::{DurationMs, Encryption, KeyEpoch, Timestamp, floating_pool, pools};

/// The cluster's singleton record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    /// Display name, `gantry` by default.
    pub name: String,
    /// When the cluster was initialised.
    pub created_at: Timestamp,
    /// The state of key and CA rotation.
    #[serde(default, skip_serializing_if = "ClusterKeys::is_unused")]
    pub keys: ClusterKeys,
    /// The cluster CA; during a rotation, the old one.
    pub root: RootCertificate,
    /// Settings.
    pub config: ClusterConfig,
    /// Incremented for each subnet allocated to a node.
    #[serde(default)]
    pub subnets_allocated: u64,
    /// Progress of the tunnel key rotation.
    #[serde(default)]
    pub tunnels: TunnelRotation,
    /// When the newest backup that was written completely was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup_at: Option<Timestamp>,
    /// The last restore or forced new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
}

impl ClusterRecord {
    /// Returns what the servers' data keys must match.
    #[must_use]
    pub fn key_policy(&self) -> KeyPolicy {
        KeyPolicy {
            generation: self.keys.data_key_generation,
            unlock_key: self.keys.unlock_key.clone(),
        }
    }

    /// Iterates over the trusted roots: the cluster's, and then the new one of a rotation.
    pub fn roots(&self) -> impl Iterator<Item = &RootCertificate> {
        std::iter::once(&self.root).chain(self.keys.ca_rotation.as_ref().map(|rotation| &rotation.root))
    }

    /// Returns the certificates of the trusted roots as a PEM bundle.
    #[must_use]
    pub fn trusted_pem(&self) -> String {
        self.roots().map(|root| root.certificate_pem.as_str()).collect()
    }
}

/// The stored state of the tunnel key rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TunnelRotation {
    /// The current key epoch.
    pub epoch: KeyEpoch,
    /// When the epoch started.
    pub since: Timestamp,
}

/// The error for timing settings with which a cluster cannot work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimingError {
    /// The heartbeat interval is too short, or too long for the lease.
    #[error("the heartbeat must be at least 50ms, and the lease at least two heartbeats")]
    Heartbeat,
    /// The election timeout is out of range.
    #[error("the election timeout must be between {ELECTION_TIMEOUT_MIN} and {ELECTION_TIMEOUT_MAX}")]
    ElectionTimeout,
}

/// Settings of the cluster, given at `cluster init`; see also [`ClusterConfig::changeable`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The version of the stored formats and protocols. It never decreases.
    pub version: ClusterVersion,
    /// The pools of replica addresses, split into one subnet per node.
    pub replica_pools: Vec<Ipv4Net>,
    /// Prefix length of a node's subnet.
    pub node_prefix: u8,
    /// The pools of service virtual IPs.
    pub service_pools: Vec<Ipv4Net>,
    /// The addresses from which gateways and load balancers get floating ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub floating_pool: BTreeSet<Ipv4Addr>,
    /// Whether every network with external access has IPv6, including that of pods.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dual_stack: bool,
    /// How often an agent sends a heartbeat.
    pub heartbeat: DurationMs,
    /// A node without a heartbeat for this long is marked down and its replicas are rescheduled.
    pub lease: DurationMs,
    /// Lifetime of the certificates of servers and agents.
    pub certificate_lifetime: DurationMs,
    /// The default placement strategy for services.
    #[serde(default)]
    pub placement: Strategy,
    /// The default policy for moving replicas to nodes that join.
    #[serde(default)]
    pub rebalance: Rebalance,
    /// Whether replicas move in order to empty nodes.
    #[serde(default)]
    pub consolidation: Consolidation,
    /// Number of nodes that store each tagged image, capped at the cluster size.
    #[serde(default = "image_copies_default")]
    pub image_copies: u32,
    /// Which nodes run the HTTP ingress and receive its TLS keys.
    #[serde(default)]
    pub ingress_nodes: IngressNodes,
    /// The certificate for the hosts that have none of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_certificate: Option<Box<DefaultCertificate>>,
    /// Which traffic between nodes is encrypted.
    #[serde(default)]
    pub encryption: Encryption,
    /// Lifetime of tunnel keys. Rotation requires all nodes to be up.
    #[serde(default = "tunnel_key_lifetime_default")]
    pub tunnel_key_lifetime: DurationMs,
    /// The longest lifetime of a new token of a service account or a user.
    #[serde(default = "max_token_ttl_default")]
    pub max_token_ttl: DurationMs,
    /// The election timeout, if it is longer than [`ELECTION_TIMEOUT_MIN`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub election_timeout: Option<DurationMs>,
    /// The [inherited lease](Self::inherited_lease) of earlier settings, while it is longer and nodes may still hold it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_lease: Option<DurationMs>,
    /// The loopback, link-local, node and pool addresses that users may make servers and agents connect to, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<AddressRange>,
    /// The rewrites and stub zones of the cluster's DNS, ordered by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_rules: Vec<DnsRule>,
    /// Which images need a signature, ordered by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signature_rules: Vec<super::SignatureRule>,
}

/// The default and shortest time without a heartbeat after which servers may replace their leader.
pub const ELECTION_TIMEOUT_MIN: DurationMs = DurationMs(750);

/// The longest election timeout. With it, replacing a failed leader takes up to twice as long.
pub const ELECTION_TIMEOUT_MAX: DurationMs = DurationMs::secs(10);

impl ClusterConfig {
    /// The default pool of replica addresses.
    pub const REPLICA_POOL: Ipv4Net = Ipv4Net::aligned(Ipv4Addr::new(10, 128, 0, 0), 10);
    /// The default pool of virtual IPs, as in kubeadm.
    pub const SERVICE_POOL: Ipv4Net = Ipv4Net::aligned(Ipv4Addr::new(10, 96, 0, 0), 12);

    /// Iterates over all pools, each with its kind for messages.
    pub fn pools(&self) -> impl Iterator<Item = (Ipv4Net, &'static str)> + '_ {
        let replicas = self.replica_pools.iter().map(|pool| (*pool, "replica pool"));
        replicas.chain(self.service_pools.iter().map(|pool| (*pool, "service pool")))
    }

    /// Returns the time without a heartbeat after which servers may replace their leader.
    #[must_use]
    pub fn election_timeout(&self) -> DurationMs {
        self.election_timeout.unwrap_or(ELECTION_TIMEOUT_MIN)
    }

    /// Returns how long after an election a node may still hold a lease of an earlier leader. With a lengthened election timeout,
    /// that leader may have renewed leases for that long after it was replaced.
    #[must_use]
    pub fn inherited_lease(&self) -> DurationMs {
        let current = self.lease + self.election_timeout.unwrap_or_default();
        current.max(self.previous_lease.unwrap_or_default())
    }

    /// Changes the lease and the election timeout, and records a longer lease that nodes may still hold.
    pub fn set_timing(&mut self, lease: DurationMs, election_timeout: DurationMs) {
        let before = self.inherited_lease();
        self.lease = lease;
        self.election_timeout = Some(election_timeout).filter(|timeout| *timeout != ELECTION_TIMEOUT_MIN);
        self.previous_lease = None;
        self.previous_lease = Some(before).filter(|before| *before > self.inherited_lease());
    }

    /// Checks the heartbeat interval, the lease and the election timeout.
    ///
    /// # Errors
    /// Returns the rule that they break.
    pub fn check_timing(&self) -> Result<(), TimingError> {
        if self.heartbeat.0 < 50 || self.lease.0 / 2 < self.heartbeat.0 {
            return Err(TimingError::Heartbeat);
        }
        if !(ELECTION_TIMEOUT_MIN..=ELECTION_TIMEOUT_MAX).contains(&self.election_timeout()) {
            return Err(TimingError::ElectionTimeout);
        }
        Ok(())
    }

    /// The settings that `cluster update` changes, by the names of its options.
    #[must_use]
    pub fn changeable(&self) -> [(&'static str, String); 18] {
        let allowed: Vec<String> = self.allowed_addresses.iter().map(ToString::to_string).collect();
        let allowed = if allowed.is_empty() {
            "none".to_string()
        } else {
            allowed.join(",")
        };
        let certificate = self
            .default_certificate
            .as_ref()
            .map_or_else(|| "none".to_string(), ToString::to_string);
        let switch = |is_on: bool| if is_on { "on" } else { "off" }.to_string();
        [
            ("placement", self.placement.to_string()),
            ("rebalance", self.rebalance.to_string()),
            ("consolidate", switch(self.consolidation.enabled)),
            ("headroom", self.consolidation.headroom.to_string()),
            ("image-copies", self.image_copies.to_string()),
            ("ingress-nodes", self.ingress_nodes.to_string()),
            ("default-tls", certificate),
            ("allow-address", allowed),
            ("replica-pools", pools::list(&self.replica_pools)),
            ("service-pools", pools::list(&self.service_pools)),
            ("floating-pool", floating_pool::describe(&self.floating_pool)),
            ("dual-stack", switch(self.dual_stack)),
            ("dns-rules", dns_rule::describe(&self.dns_rules)),
            ("heartbeat", self.heartbeat.to_string()),
            ("lease", self.lease.to_string()),
            ("election-timeout", self.election_timeout().to_string()),
            ("max-token-ttl", self.max_token_ttl.to_string()),
            ("cluster-version", self.version.to_string()),
        ]
    }
}

/// One day. A rotation costs a few messages and two handshakes per pair of nodes.
const fn tunnel_key_lifetime_default() -> DurationMs {
    DurationMs::secs(24 * 3600)
}

/// 365 days, to which Kubernetes extends the default token of a pod.
const fn max_token_ttl_default() -> DurationMs {
    DurationMs::secs(365 * 24 * 3600)
}

/// Two copies, so that images survive the loss of any one node.
const fn image_copies_default() -> u32 {
    2
}

impl Default for ClusterConfig {
    /// 10.128.0.0/10 in /24 per node, virtual addresses in 10.96.0.0/12, heartbeat 1 s, lease 5 s, certificates 90 days (as
    /// in Swarm), two copies of each image.
    fn default() -> Self {
        Self {
            version: ClusterVersion::LATEST,
            replica_pools: vec![Self::REPLICA_POOL],
            node_prefix: 24,
            service_pools: vec![Self::SERVICE_POOL],
            floating_pool: BTreeSet::new(),
            dual_stack: false,
            heartbeat: DurationMs::secs(1),
            lease: DurationMs::secs(5),
            certificate_lifetime: DurationMs::secs(90 * 24 * 3600),
            placement: Strategy::Binpack,
            rebalance: Rebalance::Conservative,
            consolidation: Consolidation::default(),
            image_copies: image_copies_default(),
            ingress_nodes: IngressNodes::default(),
            default_certificate: None,
            encryption: Encryption::default(),
            tunnel_key_lifetime: tunnel_key_lifetime_default(),
            max_token_ttl: max_token_ttl_default(),
            election_timeout: None,
            previous_lease: None,
            allowed_addresses: Vec::new(),
            dns_rules: Vec::new(),
            signature_rules: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_assumes_the_longest_lease_that_may_still_be_held() {
        let mut config = ClusterConfig::default();
        let mut set = |lease_s, election_ms| {
            config.set_timing(DurationMs::secs(lease_s), DurationMs(election_ms));
            (config.inherited_lease().0, config.previous_lease.is_some())
        };
        assert_eq!(set(60, 750), (60_000, false));
        assert_eq!(set(20, 750), (60_000, true));
        assert_eq!(set(5, 750), (60_000, true), "a second change keeps the first lease");
        assert_eq!(set(60, 3_000), (63_000, false));
        assert_eq!(set(60, 750), (63_000, true));
    }
}
