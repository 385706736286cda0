//! An administrator's rules for the names that the cluster's DNS would otherwise forward to the nodes' resolvers.
//!
//! **Invariant:** a rule is only created by parsing, so it is valid and its names are in lower case without a trailing dot.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use crate::cluster_network::{CLUSTER_DOMAIN, DNS_ADDRESS, is_cluster_name};
use crate::text_serde::serde_as_text;

/// Maximum number of rules. Every node gets all of them, and compares each with every external name.
pub const DNS_RULES_MAX: usize = 64;
/// Maximum number of servers of a stub zone, as for the resolvers of a node (MAXNS in glibc).
const SERVERS_MAX: usize = 3;
/// Maximum length of a name as text (RFC 1035, 2.3.4).
const NAME_BYTES_MAX: usize = 253;
/// Maximum length of a label (RFC 1035, 2.3.4).
const LABEL_BYTES_MAX: usize = 63;
const DNS_PORT: u16 = 53;

/// A rule, written as `rewrite NAME=TARGET` or `stub-zone ZONE=SERVER[,SERVER…]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsRule {
    name: String,
    action: DnsAction,
}

/// How the names of a rule are resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsAction {
    /// Like this other name.
    Alias(String),
    /// To this address.
    Address(Ipv4Addr),
    /// By these servers.
    Forward(Vec<SocketAddr>),
}

/// The error for an invalid rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DnsRuleError {
    /// The kind or the `=` is missing.
    #[error("expected a rewrite as NAME=TARGET, or a stub zone as ZONE=SERVER")]
    Syntax,
    /// A name is malformed.
    #[error("invalid DNS name {0:?}: expected one such as shop.example.com")]
    Name(String),
    /// The cluster resolves the name itself.
    #[error("a rule cannot change the names in {CLUSTER_DOMAIN}: create a Service of type ExternalName")]
    ClusterDomain,
    /// A server is malformed, or would forward to itself.
    #[error("invalid DNS server {0:?}: expected the IP or IP:PORT of a server other than the cluster's")]
    Server(String),
    /// There are too many servers.
    #[error("a stub zone has at most {SERVERS_MAX} servers")]
    TooManyServers,
}

impl DnsRule {
    /// Parses `NAME=TARGET`. `*.NAME` stands for all names below `NAME`, and the target is a name or an IPv4 address.
    ///
    /// # Errors
    /// Fails if a part is invalid.
    pub fn rewrite(text: &str) -> Result<Self, DnsRuleError> {
        let (name, target) = text.split_once('=').ok_or(DnsRuleError::Syntax)?;
        let name = match name.strip_prefix("*.") {
            Some(parent) => format!("*.{}", parse_external_name(parent)?),
            None => parse_external_name(name)?,
        };
        let action = match target.parse() {
            Ok(address) => DnsAction::Address(address),
            Err(_) => DnsAction::Alias(parse_name(target)?),
        };
        Ok(Self { name, action })
    }

    /// Parses `ZONE=SERVER[,SERVER…]`.
    ///
    /// # Errors
    /// Fails if a part is invalid.
    pub fn stub_zone(text: &str) -> Result<Self, DnsRuleError> {
        let (zone, servers) = text.split_once('=').ok_or(DnsRuleError::Syntax)?;
        if servers.split(',').count() > SERVERS_MAX {
            return Err(DnsRuleError::TooManyServers);
        }
        Ok(Self {
            name: parse_external_name(zone)?,
            action: DnsAction::Forward(servers.split(',').map(parse_server).collect::<Result<_, _>>()?),
        })
    }

    /// Returns the name or zone, which identifies the rule.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the action of the most specific rule for a name, which has no trailing dot.
    #[must_use]
    pub fn select<'a>(rules: &'a [Self], name: &str) -> Option<&'a DnsAction> {
        let name = name.to_ascii_lowercase();
        let matching = rules.iter().filter(|rule| rule.matches(&name));
        let best = matching.max_by_key(|rule| rule.name.trim_start_matches('*').len());
        best.map(|rule| &rule.action)
    }

    fn matches(&self, name: &str) -> bool {
        match &self.action {
            // The target of a wildcard may be one of its names.
            DnsAction::Alias(target) if target == name => false,
            DnsAction::Alias(_) | DnsAction::Address(_) => match self.name.strip_prefix('*') {
                Some(suffix) => name.ends_with(suffix),
                None => name == self.name,
            },
            DnsAction::Forward(_) => {
                let below = name.strip_suffix(self.name.as_str());
                below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
            }
        }
    }
}

impl FromStr for DnsRule {
    type Err = DnsRuleError;

    fn from_str(text: &str) -> Result<Self, DnsRuleError> {
        match text.split_once(' ') {
            Some(("rewrite", rule)) => Self::rewrite(rule),
            Some(("stub-zone", rule)) => Self::stub_zone(rule),
            Some(_) | None => Err(DnsRuleError::Syntax),
        }
    }
}

impl fmt::Display for DnsRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.action {
            DnsAction::Alias(target) => write!(formatter, "rewrite {name}={target}"),
            DnsAction::Address(address) => write!(formatter, "rewrite {name}={address}"),
            DnsAction::Forward(servers) => {
                let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
                write!(formatter, "stub-zone {name}={}", servers.join(","))
            }
        }
    }
}

serde_as_text!(DnsRule);

/// Lists rules on one line.
pub(crate) fn describe(rules: &[DnsRule]) -> String {
    if rules.is_empty() {
        return "none".to_string();
    }
    rules.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn parse_name(text: &str) -> Result<String, DnsRuleError> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_mistyped_address = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if name.len() > NAME_BYTES_MAX || is_mistyped_address || !name.split('.').all(is_valid_label) {
        return Err(DnsRuleError::Name(text.to_string()));
    }
    Ok(name.to_ascii_lowercase())
}

fn is_valid_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn parse_external_name(text: &str) -> Result<String, DnsRuleError> {
    let name = parse_name(text)?;
    if name == CLUSTER_DOMAIN || is_cluster_name(&name) {
        return Err(DnsRuleError::ClusterDomain);
    }
    Ok(name)
}

fn parse_server(text: &str) -> Result<SocketAddr, DnsRuleError> {
    let server = match text.parse::<IpAddr>() {
        Ok(address) => Some(SocketAddr::new(address, DNS_PORT)),
        Err(_) => text.parse().ok(),
    };
    server
        .filter(|server| server.port() != 0 && !server.ip().is_unspecified() && server.ip() != DNS_ADDRESS)
        .ok_or_else(|| DnsRuleError::Server(text.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_rule_applies() {
        let texts = [
            "rewrite a.corp.test=192.0.2.1",
            "rewrite *.corp.test=edge.corp.test",
            "stub-zone Corp.Test.=192.0.2.2,[::1]:54",
        ];
        let rules = texts.map(|text| text.parse::<DnsRule>().unwrap());
        for (name, index) in [
            ("A.corp.test", 0),
            ("b.a.corp.test", 1),
            ("edge.corp.test", 2),
            ("corp.test", 2),
        ] {
            let rule: &DnsRule = &rules[index];
            assert_eq!(DnsRule::select(&rules, name), Some(&rule.action), "{name}");
            assert_eq!(rule.to_string().parse::<DnsRule>().unwrap(), *rule);
        }
        assert_eq!(DnsRule::select(&rules, "mycorp.test"), None);
    }

    #[test]
    fn rules_that_cannot_work_are_refused() {
        for text in [
            "rewrite a.test",
            "rewrite a..test=b.test",
            "rewrite a.test=192.0.2.300",
            "rewrite *.cluster.local=b.test",
            "stub-zone *.test=192.0.2.1",
            "stub-zone test=ns.test",
            "stub-zone test=169.254.76.10",
            "stub-zone test=::1,::2,::3,::4",
        ] {
            assert!(text.parse::<DnsRule>().is_err(), "{text}");
        }
    }
}
