//! The rules of device access control, and the BPF program that is compiled from them for v2.

mod policy;
pub(crate) mod program;

use std::fmt;

pub use policy::{DevicePolicy, WildcardConflict};

/// A device type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeviceKind {
    /// Both block and character devices.
    Any,
    /// Block devices.
    Block,
    /// Character devices.
    Character,
}

/// Device access flags, with the values of `BPF_DEVCG_ACC_*` in `linux/bpf.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Access(u32);

impl Access {
    /// No access.
    pub const NONE: Self = Self(0);
    /// Create a device node.
    pub const MKNOD: Self = Self(1);
    /// Read access.
    pub const READ: Self = Self(2);
    /// Write access.
    pub const WRITE: Self = Self(4);
    /// Mknod, read and write access.
    pub const ALL: Self = Self(7);

    /// Parses the letters `r` (read), `w` (write) and `m` (mknod) in any order. Returns `None` for any other letter.
    #[must_use]
    pub fn parse(letters: &str) -> Option<Self> {
        letters.chars().try_fold(Self::NONE, |access, letter| {
            Some(access.with(match letter {
                'r' => Self::READ,
                'w' => Self::WRITE,
                'm' => Self::MKNOD,
                _ => return None,
            }))
        })
    }

    /// Returns the union of both.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the flags that are not in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether both have a flag in common.
    #[must_use]
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) const fn bits(self) -> u32 {
        self.0
    }

    fn letters(self) -> String {
        [(Self::READ, 'r'), (Self::WRITE, 'w'), (Self::MKNOD, 'm')]
            .into_iter()
            .filter_map(|(access, letter)| self.intersects(access).then_some(letter))
            .collect()
    }
}

/// A set of devices and an access mode to allow or deny.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceRule {
    /// The device type.
    pub kind: DeviceKind,
    /// Major number, or `None` for all.
    pub major: Option<u32>,
    /// Minor number, or `None` for all.
    pub minor: Option<u32>,
    /// The access mode.
    pub access: Access,
}

impl DeviceRule {
    /// Full access to all devices, as for a privileged container.
    pub const EVERYTHING: Self = Self {
        kind: DeviceKind::Any,
        major: None,
        minor: None,
        access: Access::ALL,
    };

    /// Parses the format of the kernel and Docker, which [`fmt::Display`] also writes: `c 1:3 rwm`, `b *:* m`, `a`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split_whitespace();
        let kind = match fields.next()? {
            "a" => DeviceKind::Any,
            "b" => DeviceKind::Block,
            "c" => DeviceKind::Character,
            _ => return None,
        };
        let Some(numbers) = fields.next() else {
            return (kind == DeviceKind::Any).then_some(Self::EVERYTHING);
        };
        let number = |text: &str| match text {
            "*" => Some(None),
            number => number.parse().ok().map(Some),
        };
        let (major, minor) = numbers.split_once(':')?;
        let rule = Self {
            kind,
            major: number(major)?,
            minor: number(minor)?,
            access: Access::parse(fields.next()?)?,
        };
        fields.next().is_none().then_some(rule)
    }
}

impl fmt::Display for DeviceRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            DeviceKind::Any => 'a',
            DeviceKind::Block => 'b',
            DeviceKind::Character => 'c',
        };
        let number = |number: Option<u32>| number.map_or_else(|| "*".to_string(), |number| number.to_string());
        let major = number(self.major);
        let minor = number(self.minor);
        write!(formatter, "{kind} {major}:{minor} {}", self.access.letters())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_in_the_kernel_format() {
        for text in ["c *:* m", "c 1:3 rwm", "b 8:* rw", "a *:* rwm"] {
            let rule = DeviceRule::parse(text).expect("parses");
            assert_eq!(rule.to_string(), text);
        }
        assert_eq!(DeviceRule::parse("a"), Some(DeviceRule::EVERYTHING));
        assert_eq!(
            DeviceRule::parse("c 10:200 mr").map(|rule| rule.to_string()),
            Some("c 10:200 rm".to_string())
        );
        for text in ["", "c", "d 1:3 r", "c 1 r", "c 1:3 x", "c 1:3 r more", "c -1:3 r"] {
            assert_eq!(DeviceRule::parse(text), None, "{text}");
        }
    }
}
