//! MessagePack with named fields, protected by a CRC-32 in storage.
//!
//! Fields are named so that new ones can be added; an unknown one is an error.
//! RocksDB checksums its own blocks; this checksum also covers
//! corruption in memory on the way there, and binds a value to its key.
//!
//! Each type of reader or writer compiles the serde code of the whole model again, so use only those of this module.

mod decoder;

use std::io::{self, BufWriter, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::decoder::Decoder;

/// Size of the checksum that precedes a stored value.
const CHECKSUM_BYTES: usize = 4;

/// Bytes that a stream gets at once; the encoder writes a few at a time.
const STREAM_BUFFER_BYTES: usize = 256 * 1024;

pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    append(Vec::new(), value)
}

/// Writes a value in the encoding of the log and of snapshots.
///
/// # Errors
/// Fails if the writer does.
pub fn encode_into<T: Serialize>(writer: &mut dyn Write, value: &T) -> io::Result<()> {
    let mut buffered = BufWriter::with_capacity(STREAM_BUFFER_BYTES, writer);
    rmp_serde::encode::write_named(&mut buffered, value).map_err(io::Error::other)?;
    buffered.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
}

/// Like [`encode`], at the end of an existing buffer.
fn append<T: Serialize>(mut bytes: Vec<u8>, value: &T) -> io::Result<Vec<u8>> {
    rmp_serde::encode::write_named(&mut bytes, value).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Decodes a value from the encoding of the log and of snapshots.
///
/// # Errors
/// Fails if the bytes are malformed, or have a field or a variant that the type lacks.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    T::deserialize(&mut Decoder::new(bytes)).map_err(|error| error.0)
}

pub fn encode_checksummed<T: Serialize>(key: &[u8], value: &T) -> io::Result<Vec<u8>> {
    let mut stored = append(vec![0; CHECKSUM_BYTES], value)?;
    let sum = checksum(key, &stored[CHECKSUM_BYTES..]);
    stored[..CHECKSUM_BYTES].copy_from_slice(&sum);
    Ok(stored)
}

pub fn decode_checksummed<T: DeserializeOwned>(key: &[u8], stored: &[u8]) -> io::Result<T> {
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch");
    let (sum, body) = stored.split_at_checked(CHECKSUM_BYTES).ok_or_else(corrupt)?;
    if sum != checksum(key, body) {
        return Err(corrupt());
    }
    decode_verified(body)
}

/// Decodes bytes whose checksum is right. A failure is no corruption then, but the work of another build, and has the kind
/// [`io::ErrorKind::Unsupported`].
pub fn decode_verified<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))
}

fn checksum(key: &[u8], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(body);
    hasher.finalize().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flips_and_wrong_keys_are_detected() {
        let stored = encode_checksummed(b"key", &vec!["value".to_string(); 3]).unwrap();
        assert!(decode_checksummed::<Vec<String>>(b"key", &stored).is_ok());
        assert!(decode_checksummed::<Vec<String>>(b"kez", &stored).is_err());
        for bit in 0..stored.len() * 8 {
            let mut corrupt = stored.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(
                decode_checksummed::<Vec<String>>(b"key", &corrupt).is_err(),
                "bit {bit}"
            );
        }
        assert!(decode_checksummed::<Vec<String>>(b"key", &stored[..2]).is_err());
    }
}
