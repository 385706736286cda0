//! The [age v1](https://c2sp.org/age) file format, with X25519 recipients and passphrases.
//!
//! Out of scope: ASCII armor, SSH keys and plugins.

use std::str::FromStr;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::{hkdf, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use gantry_env::Env;
use gantry_model::{ApiError, ErrorCode};

const INTRO: &str = "age-encryption.org/v1\n";
const X25519_LABEL: &[u8] = b"age-encryption.org/v1/X25519";
const SCRYPT_LABEL: &[u8] = b"age-encryption.org/v1/scrypt";
const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;

/// The base-2 logarithm of scrypt's cost for a passphrase, as in `age`. It takes 256 MiB of memory.
const WORK_FACTOR: u8 = 18;
/// The same for a random key, which cannot be guessed.
const WORK_FACTOR_RANDOM_KEY: u8 = 10;
/// The highest cost that a file may demand, as in `age`.
const WORK_FACTOR_MAX: u8 = 22;

type Key = [u8; 32];

/// An X25519 public key, written as `age1…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recipient(Key);

impl FromStr for Recipient {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key = parse_key(text, "age").map(Self);
        key.ok_or("expected a public key from age-keygen, such as age1ql3z…")
    }
}

/// Who can decrypt a backup.
#[derive(Clone, Copy)]
pub enum Encryption<'a> {
    /// The holder of any of the private keys.
    Recipients(&'a [Recipient]),
    /// The holder of the passphrase.
    Passphrase(&'a str),
    /// Like a passphrase, for a random key.
    RandomKey(&'a str),
}

/// Returns whether the bytes are an age file.
#[must_use]
pub fn is_encrypted(file: &[u8]) -> bool {
    file.starts_with(INTRO.as_bytes())
}

/// Returns `plain` as an age file.
///
/// # Errors
/// Fails if there is no recipient, or one is not a usable key.
pub fn encrypt(plain: &[u8], encryption: Encryption<'_>, env: &dyn Env) -> Result<Vec<u8>, ApiError> {
    try_encrypt(plain, encryption, env)
        .map_err(|_| ApiError::new(ErrorCode::Invalid, "backup", "failed to encrypt: invalid recipient"))
}

fn try_encrypt(plain: &[u8], encryption: Encryption<'_>, env: &dyn Env) -> Result<Vec<u8>, Unspecified> {
    let (file_key, nonce) = (random::<16>(env), random::<16>(env));
    let stanza = |arguments: String, key: Key| -> Result<String, Unspecified> {
        let wrapped = seal(&cipher(&key)?, [0; 12], &file_key)?;
        Ok(format!("-> {arguments}\n{}\n", BASE64.encode(wrapped)))
    };
    let for_passphrase = |passphrase: &str, work_factor: u8| -> Result<String, Unspecified> {
        let salt = random::<16>(env);
        let key = stretch(passphrase, &salt, work_factor)?;
        stanza(format!("scrypt {} {work_factor}", BASE64.encode(salt)), key)
    };
    let for_recipient = |recipient: &Recipient| -> Result<String, Unspecified> {
        let ephemeral = PrivateKey::generate(&X25519)?;
        let share = ephemeral.compute_public_key()?;
        let share: &[u8] = share.as_ref();
        let key = exchange(&ephemeral, &recipient.0, &[share, recipient.0.as_slice()].concat())?;
        stanza(format!("X25519 {}", BASE64.encode(share)), key)
    };
    let stanzas = match encryption {
        Encryption::Recipients([]) => return Err(Unspecified),
        Encryption::Recipients(all) => all.iter().map(for_recipient).collect::<Result<String, _>>()?,
        Encryption::Passphrase(passphrase) => for_passphrase(passphrase, WORK_FACTOR)?,
        Encryption::RandomKey(key) => for_passphrase(key, WORK_FACTOR_RANDOM_KEY)?,
    };
    let header = format!("{INTRO}{stanzas}---");
    let mac = hmac::sign(&mac_key(&file_key)?, header.as_bytes());
    let mut file = format!("{header} {}\n", BASE64.encode(mac)).into_bytes();
    file.extend(nonce);
    let payload = cipher(&derive(&file_key, &nonce, b"payload")?)?;
    let count = plain.len().div_ceil(CHUNK_BYTES).max(1);
    for index in 0..count {
        let chunk = &plain[index * CHUNK_BYTES..plain.len().min((index + 1) * CHUNK_BYTES)];
        file.extend(seal(&payload, chunk_nonce(index, count), chunk)?);
    }
    Ok(file)
}

/// Decrypts an age file. `secret` is its passphrase, or the text of an identity file.
///
/// # Errors
/// Fails if the secret does not fit, or the file was changed.
pub fn decrypt(file: &[u8], secret: &str) -> Result<Vec<u8>, ApiError> {
    let corrupt = || ApiError::new(ErrorCode::Invalid, "backup", "is corrupt or truncated");
    let parts = Parts::of(file).ok_or_else(corrupt)?;
    let mut stanzas = parts.header.split("\n-> ").skip(1);
    let file_key = stanzas.find_map(|stanza| open_stanza(stanza, secret)).ok_or_else(|| {
        let hint = match parts.header.contains("\n-> scrypt ") {
            true => "specify its passphrase, or the unlock key that the cluster had when the backup was taken",
            false => "specify the identity file of one of its recipients",
        };
        ApiError::new(ErrorCode::Denied, "backup", "the key does not decrypt it").hint(hint)
    })?;
    parts.open(&file_key).map_err(|_| corrupt())
}

/// The parts of a file.
struct Parts<'a> {
    /// The text that the MAC covers.
    header: &'a str,
    mac: Vec<u8>,
    nonce: &'a [u8],
    chunks: &'a [u8],
}

impl<'a> Parts<'a> {
    fn of(file: &'a [u8]) -> Option<Self> {
        let end = file.windows(5).position(|window| window == b"\n--- ")?;
        let (header, rest) = file.split_at(end + 4);
        let (mac, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')?);
        let (nonce, chunks) = rest[1..].split_at_checked(16)?;
        Some(Self {
            header: std::str::from_utf8(header).ok()?,
            mac: BASE64.decode(&mac[1..]).ok()?,
            nonce,
            chunks,
        })
    }

    fn open(&self, file_key: &[u8]) -> Result<Vec<u8>, Unspecified> {
        hmac::verify(&mac_key(file_key)?, self.header.as_bytes(), &self.mac)?;
        let payload = cipher(&derive(file_key, self.nonce, b"payload")?)?;
        let chunks = self.chunks.chunks(CHUNK_BYTES + TAG_BYTES);
        let (count, mut plain) = (chunks.len(), Vec::with_capacity(self.chunks.len()));
        for (index, chunk) in chunks.enumerate() {
            plain.extend(open(&payload, chunk_nonce(index, count), chunk)?);
        }
        (count > 0).then_some(plain).ok_or(Unspecified)
    }
}

/// Returns the file key, if the secret opens the stanza.
fn open_stanza(stanza: &str, secret: &str) -> Option<Vec<u8>> {
    let mut lines = stanza.lines();
    let arguments: Vec<&str> = lines.next()?.split(' ').collect();
    let wrapped = BASE64.decode(lines.next()?).ok()?;
    let open_with = |key: Key| open(&cipher(&key).ok()?, [0; 12], &wrapped).ok();
    match arguments.as_slice() {
        ["scrypt", salt, work_factor] => {
            let work_factor = work_factor.parse::<u8>().ok().filter(|one| *one <= WORK_FACTOR_MAX)?;
            open_with(stretch(secret, &BASE64.decode(salt).ok()?, work_factor).ok()?)
        }
        ["X25519", share] => {
            let share = BASE64.decode(share).ok()?;
            secret.lines().find_map(|line| {
                let own = PrivateKey::from_private_key(&X25519, &parse_key(line.trim(), "age-secret-key-")?).ok()?;
                let public = own.compute_public_key().ok()?;
                let public: &[u8] = public.as_ref();
                open_with(exchange(&own, &share, &[share.as_slice(), public].concat()).ok()?)
            })
        }
        _ => None,
    }
}

fn parse_key(text: &str, prefix: &str) -> Option<Key> {
    let (found, bytes) = bech32::decode(text).ok()?;
    Key::try_from(bytes).ok().filter(|_| found.to_lowercase() == prefix)
}

fn random<const BYTES: usize>(env: &dyn Env) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    env.fill_random(&mut bytes);
    bytes
}

fn exchange(own: &PrivateKey, other: &[u8], salt: &[u8]) -> Result<Key, Unspecified> {
    let other = UnparsedPublicKey::new(&X25519, other);
    agree(own, other, Unspecified, |shared| derive(shared, salt, X25519_LABEL))
}

fn stretch(passphrase: &str, salt: &[u8], work_factor: u8) -> Result<Key, Unspecified> {
    let mut key = Key::default();
    let params = scrypt::Params::new(work_factor, 8, 1, key.len()).map_err(|_| Unspecified)?;
    let salt = [SCRYPT_LABEL, salt].concat();
    scrypt::scrypt(passphrase.as_bytes(), &salt, &params, &mut key).map_err(|_| Unspecified)?;
    Ok(key)
}

fn derive(secret: &[u8], salt: &[u8], label: &[u8]) -> Result<Key, Unspecified> {
    let (mut key, info) = (Key::default(), [label]);
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    extracted.expand(&info, hkdf::HKDF_SHA256)?.fill(&mut key)?;
    Ok(key)
}

fn mac_key(file_key: &[u8]) -> Result<hmac::Key, Unspecified> {
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &derive(file_key, &[], b"header")?))
}

fn cipher(key: &Key) -> Result<LessSafeKey, Unspecified> {
    UnboundKey::new(&CHACHA20_POLY1305, key).map(LessSafeKey::new)
}

/// Returns an 11-byte counter, followed by whether the chunk is the last.
fn chunk_nonce(index: usize, count: usize) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&(index as u64).to_be_bytes());
    nonce[11] = u8::from(index + 1 == count);
    nonce
}

fn seal(key: &LessSafeKey, nonce: [u8; 12], plain: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let mut sealed = plain.to_vec();
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)?;
    Ok(sealed)
}

fn open(key: &LessSafeKey, nonce: [u8; 12], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let mut plain = sealed.to_vec();
    key.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut plain)?;
    plain.truncate(sealed.len() - TAG_BYTES);
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use gantry_env::System;

    use super::*;

    const RECIPIENT: &str = "age1zhjl5s5g0x3r9dkwkrsrlwunmkz0ts0z999wqg8w6ptds7ku59fsmhd9dj";
    const IDENTITY: &str = "# a test key\nAGE-SECRET-KEY-1J3JXHVUP0GJELJ8DSAFHLL6M9QVR62S3JJTMGEZ3UTTRZU8K2E8SQKNNVP\n";

    #[test]
    fn a_file_of_the_reference_implementation_is_decrypted() {
        let file = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSB5WFg2NTFuelNvcjZSaFNwc2VHUXNaU3NvaDVhWDNFdG9lMEtqWjg3VTJJ\
                    CmJ5Uy9yR0pCbFlDZ21RQjM5ZkNmdmc1cll3dWxMb3k0a295VS9mYkx2Qm8KLS0tIHZZamQzNmx6MFRwWGNCZWpqekV4Vlkzb1Br\
                    eEdLNW94QmVlM1hUSlRUVzgKJIVW6gwzKUZTUSWbKHNJOfj34Mxe5nHScglEU2FDcmIlyWyjPtU";
        let file = BASE64.decode(file).expect("base64");
        assert_eq!(decrypt(&file, IDENTITY).expect("decrypted"), b"gantry");
        for position in 0..file.len() {
            let mut changed = file.clone();
            changed[position] ^= 1;
            assert!(decrypt(&changed, IDENTITY).is_err(), "byte {position} changed");
            assert!(decrypt(&file[..position], IDENTITY).is_err(), "cut at {position}");
        }
    }

    #[test]
    fn every_length_round_trips_and_a_missing_chunk_is_detected() {
        let recipients: [Recipient; 1] = [RECIPIENT.parse().expect("a recipient")];
        for (encryption, secret) in [
            (Encryption::Recipients(&recipients), IDENTITY),
            (Encryption::RandomKey("key"), "key"),
        ] {
            for length in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
                let plain = vec![7; length];
                let file = encrypt(&plain, encryption, &System).expect("encrypted");
                assert!(is_encrypted(&file));
                assert_eq!(decrypt(&file, secret).expect("decrypted"), plain);
                assert_eq!(decrypt(&file, "other").expect_err("wrong key").code, ErrorCode::Denied);
                assert!(decrypt(&file[..file.len() - TAG_BYTES - 1], secret).is_err());
            }
        }
    }
}
