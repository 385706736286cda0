//! What the cluster has allocated or ordered for a service or frontend, so that clients reach it: addresses, names and certificates.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::spec::PolicyRule;
use crate::{Name, SmallMap, Text, Timestamp};

/// How a service is reached on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceNetwork {
    /// The virtual IP; absent if the service has always used DNS round robin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip: Option<Ipv4Addr>,
    /// The IPv6 virtual IP, if the manifest sets one. Otherwise it is derived from `vip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip_ipv6: Option<Ipv6Addr>,
    /// DNS names on the network: the service name and its aliases.
    #[serde(default)]
    pub names: Vec<String>,
    /// Whether the service declares the network as internal (no external connectivity).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Whether the service is dual-stack on this network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Whether the service declares that standalone containers may attach to the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// The network policy that the service declares for this network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Vec<PolicyRule>>,
}

/// The status of a service's automatic (ACME) certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateStatus {
    /// Challenge responses that every node's ingress serves to the CA, by token.
    #[serde(default)]
    pub challenges: SmallMap<String, String>,
    /// Number of consecutive failed attempts.
    #[serde(default)]
    pub failures: u32,
    /// The error of the last attempt.
    #[serde(default)]
    pub reason: Text,
    /// Earliest time of the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// The TXT record of the order in progress, which a new leader deletes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_record: Option<DnsRecord>,
}

/// A TXT record that answers a DNS-01 challenge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnsRecord {
    /// See [`crate::spec::AcmeDns::secret`].
    pub secret: Name,
    /// The record's name.
    pub name: String,
    /// The record's value.
    pub value: String,
}

static_default!(CertificateStatus);
