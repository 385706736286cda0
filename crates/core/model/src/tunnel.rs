//! Encryption of traffic between nodes.

use std::fmt;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::KeywordError;
use crate::bytes64::{decode, encode};

/// The public WireGuard (Curve25519) key of a node, serialized as base64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TunnelKey(pub [u8; 32]);

impl fmt::Display for TunnelKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&encode(&self.0))
    }
}

impl fmt::Debug for TunnelKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

impl Serialize for TunnelKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TunnelKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = decode(&String::deserialize(deserializer)?);
        let key = bytes.and_then(|bytes| bytes.try_into().ok());
        key.map(Self)
            .ok_or_else(|| D::Error::custom("invalid key: expected 32 bytes in base64"))
    }
}

/// The key rotation counter. To rotate keys without packet loss, a node has two encrypted links and sends through one
/// of them. The spare link gets a new key and must reach all nodes before it becomes active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyEpoch {
    /// The number of rotations. The first link is active in even epochs, the second in odd epochs.
    #[serde(default)]
    pub number: u64,
    /// Whether all nodes have stopped sending through the spare links, so that these may get new keys.
    #[serde(default)]
    pub is_settled: bool,
}

impl KeyEpoch {
    /// Returns the index of the active link, 0 or 1.
    #[must_use]
    pub const fn active(self) -> usize {
        (self.number % 2) as usize
    }

    /// Returns the index of the spare link.
    #[must_use]
    pub const fn spare(self) -> usize {
        1 - self.active()
    }
}

/// Which traffic between nodes is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Encryption {
    /// As `CrossSubnet`, and within a subnet if both nodes have WireGuard in their kernel. The userspace one is too slow for a default.
    #[default]
    Auto,
    /// Traffic between nodes on different subnets, if both support encryption.
    CrossSubnet,
    /// All traffic. Nodes that cannot encrypt do not reach each other's replicas.
    Always,
    /// No traffic.
    Never,
}

impl fmt::Display for Encryption {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Auto => "auto",
            Self::CrossSubnet => "cross-subnet",
            Self::Always => "always",
            Self::Never => "never",
        })
    }
}

impl FromStr for Encryption {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        let all = [Self::Auto, Self::CrossSubnet, Self::Always, Self::Never];
        all.into_iter()
            .find(|candidate| candidate.to_string() == text)
            .ok_or_else(|| KeywordError::new("encryption mode", text, "auto, cross-subnet, always or never"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_use_the_wireguard_text_format() {
        let text = "\"8bdQrVLqiw3ZoHCucNh1YfH0iCWuyStniRr8t7H24Fk=\"";
        let key: TunnelKey = serde_json::from_str(text).expect("valid key");
        assert_eq!(serde_json::to_string(&key).expect("key serializes"), text);
        assert!(serde_json::from_str::<TunnelKey>("\"8bdQ\"").is_err());
    }

    #[test]
    fn encryption_modes_round_trip() {
        for setting in [
            Encryption::Auto,
            Encryption::CrossSubnet,
            Encryption::Always,
            Encryption::Never,
        ] {
            assert_eq!(setting.to_string().parse(), Ok(setting));
        }
        assert!("sometimes".parse::<Encryption>().is_err());
    }
}
