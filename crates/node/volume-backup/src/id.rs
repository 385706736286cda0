//! Content addresses.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// The SHA-256 digest of a blob's plaintext, or of a repository file as it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Id(pub [u8; 32]);

impl Id {
    pub fn of(content: &[u8]) -> Self {
        Self(
            *digest(&SHA256, content)
                .as_ref()
                .first_chunk()
                .expect("SHA-256 has 32 bytes"),
        )
    }

    pub fn parse(text: &str) -> Option<Self> {
        HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok().map(Self)
    }
}

/// A text that is not an [`Id`].
#[derive(Debug, thiserror::Error)]
#[error("an ID must have 64 hexadecimal digits")]
pub struct InvalidId;

impl TryFrom<String> for Id {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or(InvalidId)
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        HEXLOWER.encode(&id.0)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}
