//! Where a repository is, and the secrets that open it.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Error;

/// The address of a repository in restic's syntax: `/DIRECTORY` or `s3:[http[s]://]HOST[:PORT]/BUCKET[/PREFIX]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// An absolute path on this node.
    Directory(PathBuf),
    /// A bucket of an S3 server, addressed in path style.
    S3 {
        /// `http://` or `https://`, the host and an optional port.
        endpoint: String,
        /// The name of the bucket.
        bucket: String,
        /// Empty, or a path without a slash at either end.
        prefix: String,
    },
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.starts_with('/') && !text.contains('\0') {
            return Ok(Self::Directory(text.into()));
        }
        text.strip_prefix("s3:")
            .and_then(parse_s3)
            .ok_or_else(|| Error::Invalid {
                what: "backup location",
                // Anything before an `@` may be a secret.
                value: text
                    .rsplit_once('@')
                    .map_or(text.into(), |(_, rest)| format!("...@{rest}")),
                expected: "an absolute directory or s3:[http[s]://]HOST[:PORT]/BUCKET[/PREFIX]",
            })
    }
}

fn parse_s3(text: &str) -> Option<Location> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("https", text));
    let (host, path) = rest.trim_end_matches('/').split_once('/')?;
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let is_name = |name: &str, punctuation: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    let valid = matches!(scheme, "http" | "https") && is_name(host, ".-_:[]") && is_name(bucket, ".-_");
    (valid && is_relative_path(path)).then(|| Location::S3 {
        endpoint: format!("{scheme}://{host}"),
        bucket: bucket.into(),
        prefix: prefix.into(),
    })
}

/// Returns whether `path` consists of file names that single slashes separate.
pub(crate) fn is_relative_path(path: &str) -> bool {
    path.split('/').all(|name| is_file_name(name.as_bytes()))
}

/// Returns whether `name` can only refer to an entry of the directory in which it is looked up.
pub(crate) fn is_file_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3 {
                endpoint,
                bucket,
                prefix,
            } if prefix.is_empty() => write!(f, "s3:{endpoint}/{bucket}"),
            Self::S3 {
                endpoint,
                bucket,
                prefix,
            } => write!(f, "s3:{endpoint}/{bucket}/{prefix}"),
        }
    }
}

/// The secrets of a repository. `Debug` omits them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// Encrypts the repository (`RESTIC_PASSWORD`). Must not be empty.
    pub password: String,
    /// Required for S3 (`AWS_ACCESS_KEY_ID`).
    pub access_key_id: Option<String>,
    /// Required for S3 (`AWS_SECRET_ACCESS_KEY`).
    pub secret_access_key: Option<String>,
    /// The region in S3 signatures (`AWS_DEFAULT_REGION`). The default is `us-east-1`.
    pub region: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("region", &self.region)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_normalized() {
        for (text, normalized) in [
            ("/srv/backups", "/srv/backups"),
            ("s3:host/bucket/", "s3:https://host/bucket"),
            ("s3:http://[::1]:8333/bucket/a/b", "s3:http://[::1]:8333/bucket/a/b"),
        ] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), normalized);
        }
    }

    #[test]
    fn invalid_locations_are_rejected_without_their_secrets() {
        for text in [
            "",
            "relative",
            "s3:host",
            "s3:ftp://host/b",
            "s3:host/b/../c",
            "s3:https://id:hunter2@host/b",
        ] {
            assert!(!text.parse::<Location>().unwrap_err().to_string().contains("hunter2"));
        }
    }
}
