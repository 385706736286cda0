//! Typed quantities: CPU, memory, durations and timestamps.

use std::fmt;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::go_duration;

/// The error for an invalid quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} '{text}': {hint}")]
pub struct UnitError {
    text: String,
    what: &'static str,
    hint: &'static str,
}

macro_rules! quantity {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let number = self.0;
                number.serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <$inner>::deserialize(deserializer).map(Self)
            }
        }

        impl $name {
            /// Zero.
            pub const ZERO: Self = Self(0);

            /// The difference, or zero when `other` is larger.
            #[must_use]
            pub const fn saturating_sub(self, other: Self) -> Self {
                Self(self.0.saturating_sub(other.0))
            }

            /// The sum, or the largest value when it would overflow.
            #[must_use]
            pub const fn saturating_add(self, other: Self) -> Self {
                Self(self.0.saturating_add(other.0))
            }
        }

        impl Add for $name {
            type Output = Self;
            fn add(self, other: Self) -> Self {
                self.saturating_add(other)
            }
        }

        impl Sub for $name {
            type Output = Self;
            fn sub(self, other: Self) -> Self {
                self.saturating_sub(other)
            }
        }

        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                *self = *self + other;
            }
        }

        impl SubAssign for $name {
            fn sub_assign(&mut self, other: Self) {
                *self = *self - other;
            }
        }
    };
}

quantity! {
    /// Thousandths of a CPU core.
    MilliCpu, u64
}
quantity! {
    /// Bytes of memory or disk.
    ByteSize, u64
}
quantity! {
    /// A duration in milliseconds.
    DurationMs, u64
}
quantity! {
    /// Milliseconds since the Unix epoch, UTC. Packed, so that an `Option` takes 9 bytes instead of 16.
    #[repr(Rust, packed)]
    Timestamp, u64
}

impl MilliCpu {
    /// Whole cores.
    #[must_use]
    pub const fn cores(cores: u64) -> Self {
        Self(cores * 1000)
    }

    /// Returns the CPU shares that Kubernetes derives from a request of this size: 1024 per core, within the kernel's bounds.
    #[must_use]
    pub fn to_shares(self) -> u64 {
        (self.0.saturating_mul(1024) / 1000).clamp(2, 262_144)
    }
}

impl ByteSize {
    /// Mebibytes.
    #[must_use]
    pub const fn mib(mib: u64) -> Self {
        Self(mib << 20)
    }
}

impl DurationMs {
    /// Whole seconds.
    #[must_use]
    pub const fn secs(secs: u64) -> Self {
        Self(secs * 1000)
    }

    /// Converts to the standard library's type.
    #[must_use]
    pub const fn to_std(self) -> std::time::Duration {
        std::time::Duration::from_millis(self.0)
    }

    /// Returns the delay of an exponential backoff that starts at this one and has doubled `times` times. It saturates, so a
    /// caller can pass any count of failures and apply its maximum to the result. `gantry_env::Backoff` adds jitter.
    #[must_use]
    pub const fn doubled(self, times: u32) -> Self {
        Self(self.0.saturating_mul(2_u64.saturating_pow(times)))
    }
}

/// By how much two clocks may differ and still agree. It covers the delay of a message in an overloaded cluster.
pub const CLOCK_TOLERANCE: DurationMs = DurationMs::secs(60);

impl Timestamp {
    /// Returns the milliseconds by value, since the packed field cannot be borrowed.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0
    }

    /// The point in time `duration` later.
    #[must_use]
    pub const fn after(self, duration: DurationMs) -> Self {
        Self(self.0.saturating_add(duration.0))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> DurationMs {
        DurationMs(self.0.saturating_sub(earlier.0))
    }

    /// Returns whether this time is later than `now` by more than [`CLOCK_TOLERANCE`].
    #[must_use]
    pub const fn is_ahead_of(self, now: Self) -> bool {
        self.since(now).0 > CLOCK_TOLERANCE.0
    }
}

impl fmt::Display for MilliCpu {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / 1000, self.0 % 1000) {
            (cores, 0) => write!(formatter, "{cores}"),
            (cores, milli) => {
                let text = format!("{cores}.{milli:03}");
                formatter.write_str(text.trim_end_matches('0'))
            }
        }
    }
}

impl FromStr for MilliCpu {
    type Err = UnitError;

    /// Parses decimal cores as in Compose: `0.5`, `2`, `1.25`. Precision finer than 0.001 is rejected.
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let error = || UnitError {
            text: text.to_string(),
            what: "number of CPUs",
            hint: "expected a decimal such as 0.5 or 2, at least 0.001",
        };
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        let significant = fraction.trim_end_matches('0');
        if text.is_empty() || text == "." || !digits(whole) || !digits(fraction) || significant.len() > 3 {
            return Err(error());
        }
        let whole: u64 = if whole.is_empty() {
            0
        } else {
            whole.parse().map_err(|_| error())?
        };
        let milli: u64 = format!("{significant:0<3}").parse().map_err(|_| error())?;
        let total = whole.checked_mul(1000).and_then(|cores| cores.checked_add(milli));
        total.map(Self).ok_or_else(error)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
        let mut unit = 0;
        let mut value = self.0 as f64;
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }
        if value.fract() == 0.0 || unit == 0 {
            write!(formatter, "{value:.0} {}", UNITS[unit])
        } else {
            write!(formatter, "{value:.1} {}", UNITS[unit])
        }
    }
}

impl FromStr for ByteSize {
    type Err = UnitError;

    /// Compose's byte values: digits and an optional `b`, `k|kb`, `m|mb`, `g|gb`, `t|tb`, `kib`…, all in powers of 1024.
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let error = || UnitError {
            text: text.to_string(),
            what: "byte size",
            hint: "expected a number with b, k, m, g or t, such as 64m",
        };
        let lower = text.trim().to_ascii_lowercase();
        let split = lower
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(lower.len());
        let (number, suffix) = lower.split_at(split);
        let shift = match suffix.trim() {
            "" | "b" => 0,
            "k" | "kb" | "kib" => 10,
            "m" | "mb" | "mib" => 20,
            "g" | "gb" | "gib" => 30,
            "t" | "tb" | "tib" => 40,
            _ => return Err(error()),
        };
        if let Ok(whole) = number.parse::<u64>() {
            return whole.checked_mul(1 << shift).map(Self).ok_or_else(error);
        }
        let value: f64 = number.parse().map_err(|_| error())?;
        let bytes = value * (1u64 << shift) as f64;
        if !bytes.is_finite() || bytes < 0.0 || bytes >= u64::MAX as f64 {
            return Err(error());
        }
        Ok(Self(bytes as u64))
    }
}

impl fmt::Display for DurationMs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0;
        if ms == 0 {
            return formatter.write_str("0s");
        }
        let parts = [(3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
        let mut rest = ms;
        for (size, unit) in parts {
            let count = rest / size;
            if count > 0 {
                write!(formatter, "{count}{unit}")?;
                rest %= size;
            }
        }
        Ok(())
    }
}

impl FromStr for DurationMs {
    type Err = UnitError;

    /// Compose's durations: `1m30s`, `500ms`, `2h`, `10us` (rounded down to whole milliseconds), also `0`.
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let error = || UnitError {
            text: text.to_string(),
            what: "duration",
            hint: "expected numbers with us, ms, s, m or h, such as 1m30s",
        };
        let duration = go_duration::parse(text).ok_or_else(error)?;
        u64::try_from(duration.as_millis()).map(Self).map_err(|_| error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_doubles_and_saturates() {
        let delays = [0, 1, 4, 56, 57, 64, u32::MAX].map(|times| DurationMs(250).doubled(times).0);
        assert_eq!(delays, [250, 500, 4000, 250 << 56, u64::MAX, u64::MAX, u64::MAX]);
        assert_eq!(DurationMs::ZERO.doubled(u32::MAX), DurationMs::ZERO);
    }

    #[test]
    fn cpu_parses_as_decimal_cores() {
        for (text, milli) in [("0.5", 500), ("2", 2000), (".25", 250), ("1.2500", 1250), ("0.001", 1)] {
            assert_eq!(text.parse(), Ok(MilliCpu(milli)), "{text}");
        }
        for text in ["", ".", "0.0001", "-1", "1e3", "a", "99999999999999999999"] {
            assert!(text.parse::<MilliCpu>().is_err(), "{text}");
        }
    }

    #[test]
    fn byte_sizes_are_powers_of_1024() {
        for (text, bytes) in [
            ("64m", 64 << 20),
            ("1GiB", 1 << 30),
            ("10", 10),
            ("1.5k", 1536),
            ("2 MB", 2 << 20),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "m", "1x", "-5m", "99999999999t"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn durations_parse_and_display() {
        for (text, ms) in [
            ("1m30s", 90_000),
            ("500ms", 500),
            ("2h", 7_200_000),
            ("0", 0),
            ("1.5s", 1500),
        ] {
            assert_eq!(text.parse(), Ok(DurationMs(ms)), "{text}");
        }
        for text in ["", "5", "1d", "ms", "1s2"] {
            assert!(text.parse::<DurationMs>().is_err(), "{text}");
        }
        assert_eq!(DurationMs(90_500).to_string(), "1m30s500ms");
    }
}
