//! The cluster's keys: what the servers' data keys follow, and the rotation of the CA. See `docs/design/keys.md`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Role;
use crate::{ApiError, Bytes64, Timestamp};

/// The prefix by which users and secret scanners recognise an unlock key.
const UNLOCK_KEY_PREFIX: &str = "GNTRYKEY-1-";

const UNLOCK_KEY_BYTES: usize = 32;

/// The replicated settings of the cluster's keys. The data keys themselves never leave their server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterKeys {
    /// Every server replaces its data key when this grows. It grows with every change of the unlock key.
    pub data_key_generation: u64,
    /// If set, the servers encrypt their data keys with it, and need it to start.
    pub unlock_key: Option<UnlockKey>,
    /// Every member compares its certificates with the cluster's when this changes, which it does with each step of a CA rotation.
    pub ca_generation: u64,
    /// The CA rotation in progress.
    pub ca_rotation: Option<CaRotation>,
    /// The public keys of retired roots whose service account tokens stay valid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retired_token_keys: Vec<Bytes64>,
}

impl ClusterKeys {
    /// Returns whether no key was ever rotated.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the rotation in progress if its root already signs the certificates of the role.
    #[must_use]
    pub fn rotation_for(&self, role: Role) -> Option<&CaRotation> {
        let rotation = self.ca_rotation.as_ref();
        rotation.filter(|rotation| matches!(role, Role::Admin | Role::User) || rotation.signs_members)
    }
}

/// The cluster CA; its key never leaves the servers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RootCertificate {
    /// The certificate, PEM.
    pub certificate_pem: String,
    /// The private key, PEM.
    pub key_pem: String,
}

impl fmt::Debug for RootCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RootCertificate(..)")
    }
}

/// A CA rotation, during which the members trust both the cluster's root and the new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaRotation {
    /// The new root.
    pub root: RootCertificate,
    /// The new root's name and key, signed by the old root. With it, a peer that trusts only the old root accepts new certificates.
    pub cross_signed_pem: String,
    /// When the rotation started.
    pub started_at: Timestamp,
    /// Whether the new root also signs for servers and agents. They switch last, because their other clients reject the cross-signed certificate.
    pub signs_members: bool,
}

/// What a server's data key must match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyPolicy {
    /// See [`ClusterKeys::data_key_generation`].
    pub generation: u64,
    /// See [`ClusterKeys::unlock_key`].
    pub unlock_key: Option<UnlockKey>,
}

/// 256 random bits as text: `GNTRYKEY-1-HEX`. `Debug` omits them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnlockKey(String);

impl UnlockKey {
    /// Returns the key that consists of the given random bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; UNLOCK_KEY_BYTES]) -> Self {
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        Self(format!("{UNLOCK_KEY_PREFIX}{digits}"))
    }

    /// Returns the key as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UnlockKey(..)")
    }
}

impl FromStr for UnlockKey {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let digits = text.trim().strip_prefix(UNLOCK_KEY_PREFIX).unwrap_or_default();
        if digits.len() == 2 * UNLOCK_KEY_BYTES && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Ok(Self(format!("{UNLOCK_KEY_PREFIX}{}", digits.to_ascii_lowercase())));
        }
        let reason = format!("expected {UNLOCK_KEY_PREFIX} and 64 hexadecimal digits");
        Err(ApiError::invalid("unlock key", reason)
            .hint("copy the whole key; `gantry cluster encryption unlock-key` prints it while the cluster runs"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unlock_key_round_trips_and_is_never_printed() {
        let key = UnlockKey::from_bytes([0xab; 32]);
        assert_eq!(format!(" {}\n", key.as_str()).parse(), Ok(key.clone()));
        assert_eq!(key.as_str().to_uppercase().parse(), Ok(key.clone()));
        assert!(!format!("{key:?}").contains("abab"));
        let error = key.as_str()[..70].parse::<UnlockKey>().unwrap_err();
        assert!(!error.to_string().contains("abab"), "{error}");
    }
}
