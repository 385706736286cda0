//! The pool of floating addresses: addresses of the nodes' own network, for each of which one node at a time answers ARP.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::net::Ipv4Net;

/// Maximum size of the pool. Each change of a node's status revisits every address in use.
pub const FLOATING_ADDRESSES_MAX: usize = 256;

/// An address for which one node at a time answers ARP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FloatingAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The nodes that may take it, in order of preference. Another holder keeps it until one of them does.
    pub candidates: Vec<NodeId>,
    /// The key that authenticates the holders' heartbeats. It is the same for all addresses.
    pub key: String,
}

/// Consecutive addresses, written as `IP`, `FIRST-LAST` or a CIDR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FloatingRange {
    first: Ipv4Addr,
    last: Ipv4Addr,
}

/// The error for an invalid range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid floating pool '{text}': expected an IPv4 address, FIRST-LAST or a CIDR, such as 192.168.1.240-192.168.1.250, with at \
     most {FLOATING_ADDRESSES_MAX} addresses"
)]
pub struct FloatingRangeError {
    text: String,
}

impl FloatingRange {
    /// Iterates over its addresses in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = Ipv4Addr> {
        (self.first.to_bits()..=self.last.to_bits()).map(Ipv4Addr::from)
    }
}

impl FromStr for FloatingRange {
    type Err = FloatingRangeError;

    fn from_str(text: &str) -> Result<Self, FloatingRangeError> {
        let ends = if let Ok(network) = text.parse::<Ipv4Net>() {
            network.address(network.size() - 1).map(|last| (network.base(), last))
        } else {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            first.parse::<Ipv4Addr>().ok().zip(last.parse::<Ipv4Addr>().ok())
        };
        let is_valid = |range: &Self| {
            let distance = range.last.to_bits().checked_sub(range.first.to_bits());
            distance.is_some_and(|distance| (distance as usize) < FLOATING_ADDRESSES_MAX)
        };
        ends.map(|(first, last)| Self { first, last })
            .filter(is_valid)
            .ok_or_else(|| FloatingRangeError { text: text.to_string() })
    }
}

impl fmt::Display for FloatingRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(formatter, "{}", self.first),
            false => write!(formatter, "{}-{}", self.first, self.last),
        }
    }
}

/// Formats a pool as the fewest ranges, or as `none`.
#[must_use]
pub fn describe(pool: &BTreeSet<Ipv4Addr>) -> String {
    let mut ranges: Vec<FloatingRange> = Vec::new();
    for address in pool.iter().copied() {
        match ranges.last_mut() {
            Some(range) if range.last.to_bits() + 1 == address.to_bits() => range.last = address,
            Some(_) | None => ranges.push(FloatingRange {
                first: address,
                last: address,
            }),
        }
    }
    if ranges.is_empty() {
        return "none".to_string();
    }
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_parsed_in_three_forms_and_shown_merged() {
        let ranges =
            ["10.0.0.4/30", "10.0.0.8-10.0.0.9", "10.0.0.20"].map(|text| text.parse::<FloatingRange>().unwrap());
        let pool = ranges.into_iter().flat_map(FloatingRange::addresses).collect();
        assert_eq!(describe(&pool), "10.0.0.4-10.0.0.9, 10.0.0.20");
        for text in [
            "",
            "10.0.0.9-10.0.0.8",
            "10.0.0.0/23",
            "10.0.0.5/24",
            "0.0.0.0/0",
            "::1",
        ] {
            assert!(text.parse::<FloatingRange>().is_err(), "{text}");
        }
    }
}
