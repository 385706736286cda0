//! Encrypts backups in the [age](https://c2sp.org/age) format, to X25519 recipients or a passphrase.
//!
//! Out of scope: ASCII armor, SSH keys and plugins.

#![expect(
    deprecated,
    reason = "age prefers post-quantum keys, but existing identity files have X25519 keys"
)]

use std::io::{Read, Write};

use age::{DecryptError, Decryptor, Encryptor, scrypt, x25519};
use gantry_model::object::UnlockKey;
use gantry_model::{ApiError, ErrorCode};

/// A public key, written as `age1…`.
pub type Recipient = x25519::Recipient;

/// The base-2 logarithm of scrypt's cost for a passphrase, as in `age`. It takes 256 MiB of memory.
const WORK_FACTOR: u8 = 18;
/// The same for a random key, which cannot be guessed.
const WORK_FACTOR_RANDOM_KEY: u8 = 10;
/// The highest cost that a file may demand, as in `age`. The library's default depends on the speed of the machine.
const WORK_FACTOR_MAX: u8 = 22;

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
    file.starts_with(b"age-encryption.org/")
}

/// Returns `plain` as an age file.
///
/// # Errors
/// Fails if there is no recipient.
pub fn encrypt(plain: &[u8], encryption: Encryption<'_>) -> Result<Vec<u8>, ApiError> {
    let for_passphrase = |passphrase: &str, work_factor: u8| {
        let mut recipient = scrypt::Recipient::new(passphrase.to_string().into());
        recipient.set_work_factor(work_factor);
        Encryptor::with_recipients(std::iter::once(&recipient as &dyn age::Recipient))
    };
    let encryptor = match encryption {
        Encryption::Recipients(all) => {
            Encryptor::with_recipients(all.iter().map(|recipient| recipient as &dyn age::Recipient))
        }
        Encryption::Passphrase(passphrase) => for_passphrase(passphrase, WORK_FACTOR),
        Encryption::RandomKey(key) => for_passphrase(key, WORK_FACTOR_RANDOM_KEY),
    };
    let failed = |reason: String| ApiError::invalid("backup", format!("failed to encrypt: {reason}"));
    let encryptor = encryptor.map_err(|error| failed(error.to_string()))?;
    let file = encryptor.wrap_output(Vec::new()).and_then(|mut writer| {
        writer.write_all(plain)?;
        writer.finish()
    });
    file.map_err(|error| failed(error.to_string()))
}

/// Decrypts an age file. `secret` is its passphrase, the text of an identity file, or unlock keys, one per line.
///
/// # Errors
/// Fails if the secret does not fit, or the file was changed.
pub fn decrypt(file: &[u8], secret: &str) -> Result<Vec<u8>, ApiError> {
    let mut outcome = decrypt_with(file, secret);
    for key in secret.lines().filter_map(|line| line.parse::<UnlockKey>().ok()) {
        if outcome.as_ref().is_err_and(|error| error.code == ErrorCode::Denied) {
            outcome = decrypt_with(file, key.as_str());
        }
    }
    outcome
}

fn decrypt_with(file: &[u8], secret: &str) -> Result<Vec<u8>, ApiError> {
    let corrupt = || ApiError::invalid("backup", "is corrupt or truncated");
    let decryptor = Decryptor::new_buffered(file).map_err(|_| corrupt())?;
    let (opened, hint) = if decryptor.is_scrypt() {
        let mut identity = scrypt::Identity::new(secret.to_string().into());
        identity.set_max_work_factor(WORK_FACTOR_MAX);
        (
            decryptor.decrypt(std::iter::once(&identity as &dyn age::Identity)),
            "specify its passphrase, or the unlock key that the cluster had when the backup was taken",
        )
    } else {
        let identities: Vec<x25519::Identity> = secret.lines().filter_map(|line| line.trim().parse().ok()).collect();
        let opened = decryptor.decrypt(identities.iter().map(|identity| identity as &dyn age::Identity));
        (opened, "specify the identity file of one of its recipients")
    };
    let mut reader = opened.map_err(|error| match error {
        DecryptError::DecryptionFailed | DecryptError::NoMatchingKeys => {
            ApiError::denied("backup", "the key does not decrypt it").hint(hint)
        }
        _ => corrupt(),
    })?;
    let mut plain = Vec::with_capacity(file.len());
    reader.read_to_end(&mut plain).map_err(|_| corrupt())?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECIPIENT: &str = "age1zhjl5s5g0x3r9dkwkrsrlwunmkz0ts0z999wqg8w6ptds7ku59fsmhd9dj";
    const IDENTITY: &str = "# a test key\nAGE-SECRET-KEY-1J3JXHVUP0GJELJ8DSAFHLL6M9QVR62S3JJTMGEZ3UTTRZU8K2E8SQKNNVP\n";

    #[test]
    fn any_line_may_hold_the_unlock_key() {
        let keys = [1, 2, 3].map(|byte| UnlockKey::from_bytes([byte; 32]).as_str().to_string());
        let file = encrypt(b"state", Encryption::RandomKey(&keys[1])).expect("encrypted");
        assert_eq!(decrypt(&file, &keys.join("\n")).expect("decrypted"), b"state");
        let others = format!("{}\n{}", keys[0], keys[2]);
        assert_eq!(decrypt(&file, &others).expect_err("wrong keys").code, ErrorCode::Denied);
    }

    #[test]
    fn only_the_right_secret_decrypts_an_intact_file() {
        let recipients: [Recipient; 1] = [RECIPIENT.parse().expect("a recipient")];
        for (encryption, secret) in [
            (Encryption::Recipients(&recipients), IDENTITY),
            (Encryption::RandomKey("key"), "key"),
        ] {
            let file = encrypt(b"state", encryption).expect("encrypted");
            assert!(is_encrypted(&file));
            assert_eq!(decrypt(&file, secret).expect("decrypted"), b"state");
            assert_eq!(decrypt(&file, "other").expect_err("wrong key").code, ErrorCode::Denied);
            let truncated = decrypt(&file[..file.len() - 1], secret).expect_err("truncated");
            assert_eq!(truncated.code, ErrorCode::Invalid);
        }
    }
}
