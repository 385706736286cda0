//! The value of one limit, and how each version of cgroups writes it.

use std::fmt;

/// An upper limit, or unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// No limit.
    Unlimited,
    /// At most this value.
    Max(u64),
}

impl Limit {
    /// Converts from the convention of Docker, the OCI spec and v1, where a negative number means unlimited.
    #[must_use]
    pub fn from_signed(number: i64) -> Self {
        u64::try_from(number).map_or(Self::Unlimited, Self::Max)
    }

    /// Formats the limit for v2 files.
    pub(crate) fn v2(self) -> String {
        match self {
            Self::Unlimited => "max".to_string(),
            Self::Max(number) => number.to_string(),
        }
    }

    /// Formats the limit for most v1 files.
    pub(crate) fn v1(self) -> String {
        match self {
            Self::Unlimited => "-1".to_string(),
            Self::Max(number) => number.to_string(),
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unlimited => formatter.write_str("unlimited"),
            Self::Max(number) => number.fmt(formatter),
        }
    }
}
