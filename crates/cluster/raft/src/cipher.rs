//! Authenticated encryption of one record with AES-256-GCM-SIV (RFC 8452).
//!
//! ```text
//! key id (4) | 0xc1 | nonce (12) | ciphertext | tag (16)
//! ```
//! Nonces are random. With plain GCM that would limit a key to 2³² records, which a busy log reaches within months.
//! **Invariant:** no unencrypted entry, snapshot or file has `0xc1` as its fifth byte; MessagePack and UTF-8 never use that value.

use std::{fmt, io};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use gantry_env::{Env, System};
use sha2::{Digest, Sha256};

const ID_BYTES: usize = 4;
const MARKER: u8 = 0xc1;
const TAG_BYTES: usize = 16;

/// The bytes at the start of a record that identify its key.
pub const PREFIX_BYTES: usize = ID_BYTES + 1;

const HEADER_BYTES: usize = PREFIX_BYTES + NONCE_LEN;

/// The size of a record beyond that of its plaintext.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

pub type KeyId = [u8; ID_BYTES];
pub type Secret = [u8; 32];

/// An encryption key.
pub struct Cipher {
    pub id: KeyId,
    pub secret: Secret,
    key: LessSafeKey,
}

/// Returns the id of the key that encrypted a record, or `None` if it is not encrypted.
pub fn key_id(stored: &[u8]) -> Option<KeyId> {
    let (id, rest) = stored.split_first_chunk::<ID_BYTES>()?;
    (rest.first() == Some(&MARKER)).then_some(*id)
}

fn derive(purpose: &str, material: &[u8]) -> Secret {
    Sha256::new()
        .chain_update(purpose)
        .chain_update(material)
        .finalize()
        .into()
}

impl Cipher {
    pub fn new(secret: Secret) -> Self {
        let [a, b, c, d, ..] = derive("gantry key id\0", &secret);
        let key = UnboundKey::new(&AES_256_GCM_SIV, &secret).expect("the key has 256 bits");
        Self {
            id: [a, b, c, d],
            secret,
            key: LessSafeKey::new(key),
        }
    }

    pub fn generate() -> Self {
        let mut secret = Secret::default();
        System.fill_random(&mut secret);
        Self::new(secret)
    }

    /// Derives a key from text that has 256 bits of entropy, so it needs no stretching.
    pub fn from_text(text: &str) -> Self {
        Self::new(derive("gantry unlock key\0", text.as_bytes()))
    }

    /// Returns a record that decrypts only with the same `context`, which names its place.
    pub fn encrypt(&self, context: &[u8], plain: &[u8]) -> io::Result<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        System.fill_random(&mut nonce);
        let mut record = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        record.extend_from_slice(&self.id);
        record.push(MARKER);
        record.extend_from_slice(&nonce);
        record.extend_from_slice(plain);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(context), &mut record[HEADER_BYTES..])
            .map_err(|_| io::Error::other("failed to encrypt"))?;
        record.extend_from_slice(tag.as_ref());
        Ok(record)
    }

    pub fn decrypt(&self, context: &[u8], record: &[u8]) -> io::Result<Vec<u8>> {
        let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "authentication tag mismatch");
        if record.len() < OVERHEAD_BYTES || key_id(record) != Some(self.id) {
            return Err(corrupt());
        }
        let nonce = Nonce::try_assume_unique_for_key(&record[PREFIX_BYTES..HEADER_BYTES]).map_err(|_| corrupt())?;
        let mut plain = record[HEADER_BYTES..].to_vec();
        self.key
            .open_in_place(nonce, Aad::from(context), &mut plain)
            .map_err(|_| corrupt())?;
        plain.truncate(record.len() - OVERHEAD_BYTES);
        Ok(plain)
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Cipher({:08x})", u32::from_be_bytes(self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_decrypts_only_unchanged_with_its_key_and_context() {
        let cipher = Cipher::generate();
        let record = cipher.encrypt(b"here", b"secret").unwrap();
        assert_eq!(cipher.decrypt(b"here", &record).unwrap(), b"secret");
        assert_ne!(cipher.encrypt(b"here", b"secret").unwrap(), record);
        assert!(cipher.decrypt(b"there", &record).is_err());
        assert!(Cipher::generate().decrypt(b"here", &record).is_err());
        for position in 0..record.len() {
            let mut changed = record.clone();
            changed[position] ^= 1;
            assert!(cipher.decrypt(b"here", &changed).is_err(), "byte {position}");
            assert!(cipher.decrypt(b"here", &record[..position]).is_err());
        }
    }
}
