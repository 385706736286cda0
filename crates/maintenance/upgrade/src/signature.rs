//! Verifies the signature of a release, in the format of [minisign](https://jedisct1.github.io/minisign/).
//!
//! The signature's trusted comment is `gantry RELEASE`. It distinguishes a release from other files that the key has signed, and reveals
//! a downgrade before the binary runs.
//!
//! Out of scope: signing (`cargo xtask package`), and changing the keys, which no API call can do.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use gantry_model::ApiError;
use minisign_verify::{PublicKey, Signature};
use semver::Version;

/// The default file with a member's pinned keys. `deploy/debian/postinst` and `remote.sh` write it.
pub const RELEASE_KEYS_FILE: &str = "/etc/gantry/release.pub";

/// The size of the parts in which a binary is hashed.
const PART_BYTES: usize = 256 << 10;

/// Several times the size of a signature. It has to fit into the environment of the guard.
const SIGNATURE_BYTES_MAX: usize = 8 << 10;

/// The public keys whose releases a member accepts.
#[derive(Debug)]
pub struct ReleaseKeys(Vec<PublicKey>);

/// A line of a key file that is neither a public key nor a comment.
#[derive(Debug, thiserror::Error)]
#[error("line {line} is not a minisign public key")]
pub struct InvalidKey {
    line: usize,
}

/// A signature that names a pinned key. Nothing in it is authentic until [`Self::verify`] has succeeded.
pub(crate) struct SignedRelease {
    key: PublicKey,
    signature: Signature,
    release: Version,
}

/// Why a member does not accept a binary.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("has pinned no release key in {}", .0.display())]
    NoKey(PathBuf),
    #[error("failed to read the release keys in {}: {source}", path.display())]
    ReadKeys { path: PathBuf, source: io::Error },
    #[error("has invalid release keys in {}: {source}", path.display())]
    InvalidKeys { path: PathBuf, source: InvalidKey },
    #[error("the new binary has no minisign signature with the trusted comment 'gantry RELEASE'")]
    Malformed,
    #[error("the new binary is not signed by a key in {}", .0.display())]
    UnknownKey(PathBuf),
    #[error("has release {current}, and refuses a downgrade to {offered}")]
    Downgrade { current: Version, offered: Version },
    #[error("failed to read the new binary: {0}")]
    ReadBinary(io::Error),
    #[error("the new binary does not match its signature")]
    Mismatch,
    #[error("the new binary is release {reported}, but is signed as {signed}")]
    Mislabeled { reported: String, signed: Version },
}

impl ReleaseKeys {
    /// Parses any number of concatenated public key files.
    ///
    /// # Errors
    /// Fails on any other content, such as a secret key.
    pub fn parse(text: &str) -> Result<Self, InvalidKey> {
        let mut keys = Vec::new();
        for (line, content) in (1..).zip(text.lines().map(str::trim)) {
            if !content.is_empty() && !content.starts_with("untrusted comment:") {
                keys.push(PublicKey::from_base64(content).map_err(|_| InvalidKey { line })?);
            }
        }
        Ok(Self(keys))
    }

    pub(crate) fn read(path: &Path) -> Result<Self, Rejection> {
        let path = path.to_path_buf();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(Rejection::ReadKeys { path, source }),
        };
        match Self::parse(&text) {
            Ok(keys) if keys.0.is_empty() => Err(Rejection::NoKey(path)),
            Ok(keys) => Ok(keys),
            Err(source) => Err(Rejection::InvalidKeys { path, source }),
        }
    }
}

impl SignedRelease {
    /// Finds the key of a signature. The file is read every time, so that a change needs no restart.
    pub(crate) fn new(keys_file: &Path, signature: &str) -> Result<Self, Rejection> {
        let keys = ReleaseKeys::read(keys_file)?;
        if signature.len() > SIGNATURE_BYTES_MAX {
            return Err(Rejection::Malformed);
        }
        let signature = Signature::decode(signature).map_err(|_| Rejection::Malformed)?;
        let release = signature.trusted_comment().strip_prefix("gantry ");
        let release = release.and_then(|release| Version::parse(release).ok());
        let release = release.ok_or(Rejection::Malformed)?;
        let key = keys.0.into_iter().find(|key| key.verify_stream(&signature).is_ok());
        let key = key.ok_or_else(|| Rejection::UnknownKey(keys_file.to_path_buf()))?;
        Ok(Self {
            key,
            signature,
            release,
        })
    }

    /// Checks that the release is not older than `current`. Another build of the same release is accepted.
    pub(crate) fn check_not_older(&self, current: &str) -> Result<(), Rejection> {
        match Version::parse(current) {
            Ok(current) if self.release.cmp_precedence(&current).is_lt() => Err(Rejection::Downgrade {
                current,
                offered: self.release.clone(),
            }),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Checks that the key has signed this content as this release.
    pub(crate) fn verify(&self, mut binary: impl Read) -> Result<(), Rejection> {
        let verifier = self.key.verify_stream(&self.signature);
        let mut verifier = verifier.map_err(|_| Rejection::Mismatch)?;
        let mut part = vec![0; PART_BYTES];
        loop {
            match binary.read(&mut part).map_err(Rejection::ReadBinary)? {
                0 => return verifier.finalize().map_err(|_| Rejection::Mismatch),
                length => verifier.update(&part[..length]),
            }
        }
    }

    /// Checks the release that the binary reports, which the next upgrade is compared with.
    pub(crate) fn check_reported(&self, reported: &str) -> Result<(), Rejection> {
        if self.release.to_string() == reported {
            return Ok(());
        }
        Err(Rejection::Mislabeled {
            reported: reported.to_string(),
            signed: self.release.clone(),
        })
    }
}

impl Rejection {
    /// Returns the error of the member that `object` names.
    pub(crate) fn into_error(self, object: &str) -> ApiError {
        let hint = match self {
            Self::NoKey(_) | Self::ReadKeys { .. } | Self::InvalidKeys { .. } | Self::UnknownKey(_) => {
                "if you trust the key of this release, add its release.pub to that file on the member's machine, or run \
                 `gantry node add --release-key FILE USER@HOST`; no restart is needed"
            }
            Self::Malformed | Self::Mismatch | Self::Mislabeled { .. } => {
                "use a package from `cargo xtask package`, or sign the binary with `minisign -Sm FILE -t \"$(FILE --version)\"`"
            }
            Self::Downgrade { .. } => "to downgrade, install the older release on the member's machine and restart it",
            Self::ReadBinary(_) => "run the command again",
        };
        ApiError::invalid(object, self.to_string()).hint(hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Written by minisign 0.11.
    const KEY: &str =
        "untrusted comment: minisign public key\nRWRJjLlrt08QyaCp9W7S1bYFQGU4c5mqyzLzvLA73vIm0q7nhtWw7GJC\n";
    const OTHER_KEY: &str =
        "untrusted comment: minisign public key\nRWRQQ5GDViiXTJY43OgvCdm+uvcU/E4DZBPmYovz5Nn5wWxVtmP7R9ON\n";
    /// The signature of `binary` by `KEY`.
    const SIGNATURE: &str = "\
untrusted comment: signature
RURJjLlrt08QyW3WIUkYQBrOpDvM5npxTmCXrsHd8mEvYXMo+dmLGCdy7idgvT3crd9Ikb88FzzSV7eYe1Aej0T9wD5nxcHQMQE=
trusted comment: gantry 1.2.0
Whn7tZSSfqPDKKMvFZfcTmrbJup5mI01jQbiy2vpaYm5yZ2tlHxjF4/rFCFSvnDksWen9W+nst7gdc89/RT4Cw==
";

    fn check(keys: &str, signature: &str, content: &str, current: &str) -> Result<(), Rejection> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), keys).unwrap();
        let signed = SignedRelease::new(file.path(), signature)?;
        signed.check_not_older(current)?;
        signed.verify(content.as_bytes())
    }

    #[test]
    fn any_pinned_key_can_sign_a_release_that_is_not_older() {
        for current in ["1.1.9", "1.2.0-rc.1", "1.2.0", "1.2.0+build"] {
            check(&format!("{OTHER_KEY}\n{KEY}"), SIGNATURE, "binary", current).unwrap();
        }
    }

    #[test]
    fn other_keys_contents_and_older_releases_are_rejected() {
        let relabeled = SIGNATURE.replace("gantry 1.2.0", "gantry 9.0.0");
        let other_file = SIGNATURE.replace("gantry 1.2.0", "file:SHA256SUMS");
        for (keys, signature, content, current, reason) in [
            ("", SIGNATURE, "binary", "1.0.0", "has pinned no release key"),
            ("\nsecret", SIGNATURE, "binary", "1.0.0", "line 2 is not a minisign"),
            (OTHER_KEY, SIGNATURE, "binary", "1.0.0", "is not signed by a key in"),
            (KEY, "", "binary", "1.0.0", "has no minisign signature"),
            (KEY, other_file.as_str(), "binary", "1.0.0", "has no minisign signature"),
            (KEY, SIGNATURE, "changed", "1.0.0", "does not match its signature"),
            (KEY, SIGNATURE, "binary", "1.10.0", "refuses a downgrade to 1.2.0"),
            (
                KEY,
                relabeled.as_str(),
                "binary",
                "1.10.0",
                "does not match its signature",
            ),
        ] {
            let rejection = check(keys, signature, content, current).unwrap_err();
            assert!(rejection.to_string().contains(reason), "{rejection}");
        }
    }
}
