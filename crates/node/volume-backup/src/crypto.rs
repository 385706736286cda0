//! restic's authenticated encryption (AES-256-CTR, then Poly1305-AES) and its key files.

use aws_lc_rs::cipher::{AES_128, AES_256, Algorithm, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::{constant_time, hmac};
use data_encoding::BASE64;
use gantry_env::{Env, System};
use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit;
use serde::{Deserialize, Serialize};

/// The size of the nonce and the tag around a ciphertext.
pub const OVERHEAD_BYTES: usize = 32;

/// The cost of new key files: N, r and p. That takes 32 MiB.
const SCRYPT_COST: (u64, u32, u32) = (1 << 15, 8, 3);

/// Bounds for key files, which are not authenticated. restic stays below 60 MiB and half a second.
const SCRYPT_MEMORY_BYTES_MAX: u128 = 128 << 20;
const SCRYPT_WORK_BYTES_MAX: u128 = 4 << 30;
const SCRYPT_FACTOR_MAX: u32 = 128;

/// A master key, or the key that a password yields.
pub struct Key {
    encrypt: [u8; 32],
    k: [u8; 16],
    r: [u8; 16],
}

impl Key {
    pub fn generate() -> Self {
        Self {
            encrypt: random(),
            k: random(),
            r: random(),
        }
    }

    fn from_parts(encrypt: &[u8], k: &[u8], r: &[u8]) -> Option<Self> {
        Some(Self {
            encrypt: encrypt.try_into().ok()?,
            k: k.try_into().ok()?,
            r: r.try_into().ok()?,
        })
    }

    /// Appends a random nonce, the ciphertext and the tag to `output`.
    pub fn seal(&self, plaintext: &[u8], output: &mut Vec<u8>) {
        let nonce = random();
        output.reserve(plaintext.len() + OVERHEAD_BYTES);
        output.extend_from_slice(&nonce);
        let start = output.len();
        output.extend_from_slice(plaintext);
        apply_keystream(&AES_256, &self.encrypt, nonce, &mut output[start..]);
        let tag = self.tag(nonce, &output[start..]);
        output.extend_from_slice(&tag);
    }

    /// Returns the plaintext, or `None` if `sealed` is not authentic.
    pub fn open(&self, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let (&nonce, rest) = sealed.split_first_chunk::<16>()?;
        let (ciphertext, tag) = rest.split_last_chunk::<16>()?;
        constant_time::verify_slices_are_equal(tag, &self.tag(nonce, ciphertext)).ok()?;
        sealed.truncate(sealed.len() - 16);
        sealed.drain(..16);
        apply_keystream(&AES_256, &self.encrypt, nonce, &mut sealed);
        Some(sealed)
    }

    fn tag(&self, nonce: [u8; 16], ciphertext: &[u8]) -> [u8; 16] {
        let mut key = [0; 32];
        key[..16].copy_from_slice(&self.r);
        // The first block of the keystream is the encrypted nonce.
        apply_keystream(&AES_128, &self.k, nonce, &mut key[16..]);
        Poly1305::new(&key.into()).compute_unpadded(ciphertext).into()
    }

    /// Derives the chunker's table. It is secret so that the sizes of chunks do not identify known files.
    pub fn chunker_table(&self) -> [u64; 256] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.encrypt);
        std::array::from_fn(|index| {
            let tag = hmac::sign(&key, format!("gantry chunker {index}").as_bytes());
            u64::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
        })
    }
}

fn apply_keystream(algorithm: &'static Algorithm, key: &[u8], nonce: [u8; 16], data: &mut [u8]) {
    UnboundCipherKey::new(algorithm, key)
        .and_then(EncryptingKey::ctr)
        .and_then(|key| key.less_safe_encrypt(data, EncryptionContext::Iv128(nonce.into())))
        .expect("the key and the nonce have the algorithm's sizes");
}

pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    System.fill_random(&mut bytes);
    bytes
}

/// The master key, encrypted with a password.
#[derive(Serialize, Deserialize)]
pub struct KeyFile {
    #[serde(default)]
    created: String,
    kdf: String,
    #[serde(rename = "N")]
    n: u64,
    r: u32,
    p: u32,
    salt: String,
    data: String,
}

impl KeyFile {
    pub fn new(master: &Key, password: &str, created: String) -> Self {
        let (n, r, p) = SCRYPT_COST;
        let salt = BASE64.encode(&random::<64>());
        let mut file = Self {
            created,
            kdf: "scrypt".into(),
            n,
            r,
            p,
            salt,
            data: String::new(),
        };
        let plaintext = serde_json::json!({
            "mac": { "k": BASE64.encode(&master.k), "r": BASE64.encode(&master.r) },
            "encrypt": BASE64.encode(&master.encrypt),
        });
        let mut sealed = Vec::new();
        let key = file.derive(password).expect("the cost is within the bounds");
        key.seal(plaintext.to_string().as_bytes(), &mut sealed);
        file.data = BASE64.encode(&sealed);
        file
    }

    /// Returns the key that encrypts `data`, or `None` if the parameters are invalid or too costly.
    pub fn derive(&self, password: &str) -> Option<Key> {
        let factors = 1..=SCRYPT_FACTOR_MAX;
        let memory_bytes = 128 * u128::from(self.n) * u128::from(self.r);
        let valid = self.kdf == "scrypt"
            && self.n.is_power_of_two()
            && factors.contains(&self.r)
            && factors.contains(&self.p)
            && memory_bytes <= SCRYPT_MEMORY_BYTES_MAX
            && memory_bytes * u128::from(self.p) <= SCRYPT_WORK_BYTES_MAX;
        let log_n = valid.then(|| self.n.ilog2())?.try_into().ok()?;
        let parameters = scrypt::Params::new(log_n, self.r, self.p).ok()?;
        let salt = BASE64.decode(self.salt.as_bytes()).ok()?;
        let mut key = [0; 64];
        scrypt::scrypt(password.as_bytes(), &salt, &parameters, &mut key).ok()?;
        Key::from_parts(&key[..32], &key[32..48], &key[48..])
    }

    /// Returns the master key, or `None` if `derived` comes from another password.
    pub fn unlock(&self, derived: &Key) -> Option<Key> {
        let plaintext = derived.open(BASE64.decode(self.data.as_bytes()).ok()?)?;
        let master: serde_json::Value = serde_json::from_slice(&plaintext).ok()?;
        let field = |pointer| BASE64.decode(master.pointer(pointer)?.as_str()?.as_bytes()).ok();
        Key::from_parts(&field("/encrypt")?, &field("/mac/k")?, &field("/mac/r")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_or_truncation_is_detected() {
        let key = Key::generate();
        let mut sealed = Vec::new();
        key.seal(b"plaintext", &mut sealed);
        assert_eq!(key.open(sealed.clone()).unwrap(), b"plaintext");
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert!(key.open(changed).is_none() && key.open(sealed[..index].to_vec()).is_none());
        }
    }

    #[test]
    fn costly_key_files_are_rejected() {
        for (n, r, p) in [
            (0_u64, 8, 1),
            (1 << 63, 8, 1),
            (1 << 20, 8, 1),
            (2, u32::MAX, 1),
            (2, 8, u32::MAX),
            (2, 0, 0),
        ] {
            let file = serde_json::json!({ "kdf": "scrypt", "N": n, "r": r, "p": p, "salt": "", "data": "" });
            assert!(
                serde_json::from_value::<KeyFile>(file)
                    .unwrap()
                    .derive("password")
                    .is_none()
            );
        }
    }
}
