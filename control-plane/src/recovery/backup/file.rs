//! The content of a backup file.
//!
//! ```text
//! magic (8) | cluster version (4, little endian) | zstd of MessagePack | SHA-256 of the above (32)
//! ```

use std::io;

use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_model::{ApiError, ServerId, Timestamp};
use gantry_state::State;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"GANTRYB1";
const CHECKSUM_BYTES: usize = 32;

/// The fastest regular level, because a backup runs beside the server's other work.
const COMPRESSION_LEVEL: i32 = 1;

/// The replicated state at one revision.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// When it was taken.
    pub taken_at: Timestamp,
    /// The Raft term at that time.
    pub term: u64,
    /// The servers at that time, with their addresses.
    pub servers: Vec<(ServerId, String)>,
    /// The state.
    pub state: State,
}

impl Backup {
    /// Returns the unencrypted file. Blocking.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let version = self.state.cluster_version().unwrap_or(ClusterVersion::LATEST);
        let prefix = [MAGIC.as_slice(), version.0.to_le_bytes().as_slice()].concat();
        let mut writer = zstd::Encoder::new(prefix, COMPRESSION_LEVEL)?;
        gantry_raft::encode_into(&mut writer, self)?;
        let mut file = writer.finish()?;
        file.extend(Sha256::digest(&file));
        Ok(file)
    }

    /// Verifies and decodes an unencrypted file, which errors call `object`. Blocking.
    ///
    /// # Errors
    /// Fails if the file is not an intact backup, or its cluster version is not among `versions`.
    pub fn decode(object: &str, file: &[u8], versions: VersionRange) -> Result<Self, ApiError> {
        let invalid = |reason: &str| ApiError::invalid(object, reason);
        if !file.starts_with(MAGIC) {
            return Err(invalid("is not a backup of a cluster").hint("create one with `gantry cluster backup FILE`"));
        }
        let intact = file.split_last_chunk::<CHECKSUM_BYTES>();
        let intact = intact.filter(|(content, sum)| Sha256::digest(content).as_slice() == sum.as_slice());
        let parts = intact.and_then(|(content, _)| content.get(MAGIC.len()..)?.split_first_chunk::<4>());
        let (version, compressed) = parts.ok_or_else(|| invalid("is corrupt or truncated").hint("use another copy"))?;
        versions.check_stored(object, ClusterVersion(u32::from_le_bytes(*version)))?;
        let content =
            zstd::decode_all(compressed).map_err(|error| invalid(&format!("failed to decompress: {error}")))?;
        gantry_raft::decode(&content).map_err(|error| invalid(&format!("failed to decode: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_and_truncation_is_detected() {
        let backup = Backup {
            taken_at: Timestamp(5),
            term: 3,
            servers: vec![(ServerId(1), "192.0.2.1:7600".to_string())],
            state: State::default(),
        };
        let file = backup.encode().expect("encoded");
        let decode = |file: &[u8]| Backup::decode("backup", file, VersionRange::CURRENT);
        assert_eq!(decode(&file).expect("decoded").servers, backup.servers);
        for position in 0..file.len() {
            let mut changed = file.clone();
            changed[position] ^= 1;
            assert!(decode(&changed).is_err(), "byte {position} changed");
            assert!(decode(&file[..position]).is_err(), "cut at {position}");
        }
        let next = ClusterVersion::LATEST.next();
        let error = Backup::decode("backup", &file, VersionRange { min: next, max: next }).expect_err("too old");
        assert!(error.hint.contains("no migration"), "{error}");
    }
}
