//! Ids: random 64-bit values, displayed as 13 lower-case characters of Crockford's base 32.
//!
//! 64 bits keep tables with millions of rows small. A new id is only stored under the precondition that it is unused,
//! so a collision is rejected rather than merged. Only `gantry-env` generates ids.

use std::fmt;
use std::str::FromStr;

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id_map::mix;

/// Characters in the text form: 13 × 5 bits hold 64.
pub const ID_TEXT_LENGTH: usize = 13;

/// Crockford's alphabet without i, l, o and u, so that no two characters look alike.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// Maps each byte to its digit value, or to [`NO_DIGIT`] if the byte is not in the alphabet.
const DIGITS: [u8; 256] = digits();
const NO_DIGIT: u8 = u8::MAX;

const fn digits() -> [u8; 256] {
    let mut digits = [NO_DIGIT; 256];
    let mut digit = 0;
    while digit < ALPHABET.len() {
        digits[ALPHABET[digit] as usize] = digit as u8;
        digit += 1;
    }
    digits
}

fn encode(value: u64) -> [u8; ID_TEXT_LENGTH] {
    let mut text = [b'0'; ID_TEXT_LENGTH];
    let mut rest = value;
    for slot in text.iter_mut().rev() {
        *slot = ALPHABET[(rest & 31) as usize];
        rest >>= 5;
    }
    text
}

fn decode(text: &str) -> Option<u64> {
    if text.len() != ID_TEXT_LENGTH {
        return None;
    }
    text.bytes()
        .try_fold(0u64, |value, byte| match DIGITS[usize::from(byte)] {
            NO_DIGIT => None,
            digit => value.checked_mul(32)?.checked_add(u64::from(digit)),
        })
}

/// The error for an invalid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid id '{text}': expected {ID_TEXT_LENGTH} characters of 0-9 and a-z without i, l, o, u")]
pub struct IdError {
    text: String,
}

/// Serializes an id as text in human-readable formats and as a number in binary ones.
fn serialize<S: Serializer>(value: u64, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        let text = encode(value);
        serializer.serialize_str(std::str::from_utf8(&text).unwrap_or_default())
    } else {
        serializer.serialize_u64(value)
    }
}

struct TextOrNumber;

impl Visitor<'_> for TextOrNumber {
    type Value = u64;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an id")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        decode(text).ok_or_else(|| E::custom(IdError { text: text.to_string() }))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        Ok(value)
    }
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                let text = encode(self.0);
                formatter.pad(std::str::from_utf8(&text).unwrap_or_default())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(formatter, "{self}")
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                decode(text).map(Self).ok_or_else(|| IdError { text: text.to_string() })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serialize(self.0, serializer)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_any(TextOrNumber).map(Self)
            }
        }
    };
}

id! {
    /// A machine that runs an agent. Packed, so that an `Option` takes 9 bytes instead of 16; a replica holds two.
    #[repr(Rust, packed)]
    NodeId
}
id! {
    /// A resource. A deleted and recreated resource has a new uid.
    Uid
}
id! {
    /// A control-plane process; also its id in Raft.
    ServerId
}
id! {
    /// A service. A deleted and recreated service has a new id.
    ServiceId
}
id! {
    /// One copy of a workload, placed once, on one node, never moved.
    ReplicaId
}

/// Number of low bits that a replica id shares with its service's id. 100,000 services rarely overlap, and 48 bits stay
/// random.
const SERVICE_BITS: u32 = 16;

impl ReplicaId {
    /// Returns the id as Docker's clients expect it: 64 hexadecimal digits. The first 16 are its value, and determine the others.
    #[must_use]
    pub fn to_hex(self) -> String {
        let second = mix(self.0);
        let third = mix(second);
        format!("{:016x}{second:016x}{third:016x}{:016x}", self.0, mix(third))
    }

    /// Returns the first 12 digits of [`Self::to_hex`], which Docker's clients display.
    #[must_use]
    pub fn to_short_hex(self) -> String {
        format!("{:012x}", self.0 >> 16)
    }

    /// Parses the result of [`Self::to_hex`], or at least its first 16 digits.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        let id = Self(u64::from_str_radix(text.get(..16)?, 16).ok()?);
        id.to_hex().starts_with(text).then_some(id)
    }

    /// Returns whether the text form or the hexadecimal form starts with `prefix`.
    #[must_use]
    pub fn has_prefix(self, prefix: &str) -> bool {
        encode(self.0).starts_with(prefix.as_bytes()) || self.to_hex().starts_with(prefix)
    }

    /// Returns this id with the low bits of the service's id; see [`Self::locality_key`]. The prefix, which users type, stays
    /// random.
    #[must_use]
    pub const fn with_service_bits(self, service: ServiceId) -> Self {
        let service_bits = (1 << SERVICE_BITS) - 1;
        Self(self.0 & !service_bits | service.0 & service_bits)
    }

    /// Returns a unique key that clusters a service's replicas in a table, since they are read and written together.
    /// This is only an optimization: any id is valid for any service.
    #[must_use]
    pub const fn locality_key(self) -> u64 {
        self.0.rotate_right(SERVICE_BITS)
    }

    /// Returns the low bits shared with the service's id.
    #[must_use]
    pub const fn service_bits(self) -> u64 {
        self.0 % (1 << SERVICE_BITS)
    }

    /// Returns the id that has the given locality key.
    #[must_use]
    pub const fn from_locality_key(key: u64) -> Self {
        Self(key.rotate_left(SERVICE_BITS))
    }
}

id! {
    /// One version of the content of a config or secret.
    DataId
}
id! {
    /// One attempt to move volumes to another node.
    MoveId
}
id! {
    /// A join token.
    TokenId
}
id! {
    /// One connection of an agent to the leader.
    SessionId
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn text_form_round_trips_and_keeps_order(a: u64, b: u64) {
            let left = NodeId(a);
            let right = NodeId(b);
            prop_assert_eq!(left.to_string().parse::<NodeId>(), Ok(left));
            prop_assert_eq!(left.to_string().cmp(&right.to_string()), a.cmp(&b));
        }
    }

    #[test]
    fn an_id_is_text_in_json_and_a_number_in_binary_formats() {
        let id = ReplicaId(u64::MAX - 1);
        assert_eq!(serde_json::to_string(&id).ok(), Some(format!("\"{id}\"")));
        let number = rmp_serde::to_vec(&id).expect("id serializes");
        assert_eq!(number.len(), 9, "a tag and eight bytes");
        assert_eq!(rmp_serde::from_slice::<ReplicaId>(&number).ok(), Some(id));
        assert!(serde_json::from_str::<ReplicaId>("\"no\"").is_err());
    }

    #[test]
    fn the_hexadecimal_form_has_64_digits_and_round_trips() {
        let id = ReplicaId(0x00ab_cdef_0123_4567);
        let hex = id.to_hex();
        assert_eq!((hex.len(), id.to_short_hex().as_str()), (64, "00abcdef0123"));
        assert_eq!(ReplicaId::from_hex(&hex), Some(id));
        assert_eq!(ReplicaId::from_hex(&format!("{}{}", &hex[..16], "0".repeat(48))), None);
        assert!(id.has_prefix("00abcdef0123") && id.has_prefix(&id.to_string()[..5]));
        assert!(!id.has_prefix("abcdef"));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in ["", "0", "zzzzzzzzzzzzz", "000000000000i", "00000000000000"] {
            assert!(text.parse::<ReplicaId>().is_err(), "{text}");
        }
    }
}
