//! An optional timestamp of six bytes, for records that exist by the million.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Timestamp;

/// Serializes like `Option<Timestamp>`. Holds 48 bits, of which the largest value represents `None`; later timestamps,
/// in the year 10889, are clamped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct MaybeTime([u8; 6]);

const NONE_MILLIS: u64 = (1 << 48) - 1;

impl MaybeTime {
    /// The absent timestamp.
    pub const NONE: Self = Self([u8::MAX; 6]);

    /// Returns the timestamp, if present.
    #[must_use]
    pub const fn get(self) -> Option<Timestamp> {
        if self.is_none() {
            None
        } else {
            Some(Timestamp(self.millis()))
        }
    }

    /// Returns whether the timestamp is present.
    #[must_use]
    pub const fn is_some(&self) -> bool {
        !self.is_none()
    }

    /// Returns whether the timestamp is absent.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        self.millis() == NONE_MILLIS
    }

    const fn millis(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
    }
}

impl Default for MaybeTime {
    fn default() -> Self {
        Self::NONE
    }
}

impl From<Timestamp> for MaybeTime {
    fn from(time: Timestamp) -> Self {
        let [bytes @ .., _, _] = time.millis().min(NONE_MILLIS - 1).to_le_bytes();
        Self(bytes)
    }
}

impl From<Option<Timestamp>> for MaybeTime {
    fn from(time: Option<Timestamp>) -> Self {
        time.map_or(Self::NONE, Self::from)
    }
}

impl fmt::Debug for MaybeTime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(formatter)
    }
}

impl Serialize for MaybeTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.get().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MaybeTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Option::<Timestamp>::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serializes_as_an_option_and_no_timestamp_maps_to_none() {
        for text in ["null", "0", "1798243200000"] {
            let time: MaybeTime = serde_json::from_str(text).expect("valid optional timestamp");
            assert_eq!(time.get(), text.parse().ok().map(Timestamp));
            assert_eq!(serde_json::to_string(&time).expect("JSON"), text);
        }
        assert!(!MaybeTime::from(Timestamp(u64::MAX)).is_none());
    }
}
