//! The users of an htpasswd file, and the verification of their passwords.
//!
//! **Invariant:** an error names a line by its number only. The file may be any secret of the namespace.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_model::object::DataRecord;
use md5::{Digest as _, Md5};

/// Each step doubles the time, and 14 takes about a second, for which the passwords of all other routes wait.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;
/// The key of the file in a Kubernetes secret.
const FILE_KEY: &str = "auth";
/// The digits of MD5-crypt.
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The reason why a list of users is unusable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HtpasswdError {
    #[error("it has no users: add one with `htpasswd -nB USER`")]
    Empty,
    #[error("line {0} is not USER:HASH with a bcrypt, apr1 or {{SHA}} hash: create it with `htpasswd -nB USER`")]
    Syntax(usize),
    #[error("line {0} has a bcrypt cost outside 4 to 14: create it with `htpasswd -nB -C 10 USER`")]
    Cost(usize),
}

/// A password hash.
#[derive(Clone)]
pub(super) struct Hash {
    pub(super) text: String,
    scheme: Scheme,
}

#[derive(Clone, Copy)]
enum Scheme {
    Bcrypt,
    /// MD5-crypt with this prefix.
    Md5(&'static str),
    Sha1([u8; SHA1_OUTPUT_LEN]),
}

/// Returns the lines of a secret: the file under the key `auth`, or else all values, each a file or the hash of the user in its key.
pub(super) fn text_of(secret: &DataRecord) -> String {
    let file = secret.data.get(FILE_KEY).filter(|file| file.0.contains(&b':'));
    if let Some(file) = file {
        return String::from_utf8_lossy(&file.0).into_owned();
    }
    let lines = secret
        .data
        .iter()
        .map(|(key, value)| match String::from_utf8_lossy(&value.0) {
            text if text.contains(':') => format!("{text}\n"),
            text => format!("{key}:{}\n", text.trim()),
        });
    lines.collect()
}

/// Returns the hash of each user. The first line of a user counts, as in Apache and nginx.
pub(super) fn parse(text: &str) -> Result<BTreeMap<String, Hash>, HtpasswdError> {
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // A comment may follow in a third field.
        let mut fields = line.split(':');
        let user = fields.next().unwrap_or_default();
        let hash = Hash::parse(fields.next().unwrap_or_default(), number)?;
        users.entry(user.to_string()).or_insert(hash);
    }
    if users.is_empty() {
        return Err(HtpasswdError::Empty);
    }
    Ok(users)
}

impl Hash {
    fn parse(text: &str, line: usize) -> Result<Self, HtpasswdError> {
        let scheme = if let Ok(parts) = text.parse::<bcrypt::HashParts>() {
            if !BCRYPT_COSTS.contains(&parts.get_cost()) {
                return Err(HtpasswdError::Cost(line));
            }
            Some(Scheme::Bcrypt)
        } else if let Some(encoded) = text.strip_prefix("{SHA}") {
            let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
            decoded.try_into().ok().map(Scheme::Sha1)
        } else {
            let mut prefixes = ["$apr1$", "$1$"].into_iter();
            prefixes
                .find(|prefix| md5_parts(text, prefix).is_some())
                .map(Scheme::Md5)
        };
        Ok(Self {
            text: text.to_string(),
            scheme: scheme.ok_or(HtpasswdError::Syntax(line))?,
        })
    }

    /// Returns whether this is the hash of a password, comparing in constant time. Blocks for up to a second.
    pub(super) fn verify(&self, password: &[u8]) -> bool {
        match self.scheme {
            Scheme::Bcrypt => bcrypt::verify(password, &self.text).unwrap_or(false),
            Scheme::Md5(prefix) => md5_parts(&self.text, prefix).is_some_and(|(salt, expected)| {
                verify_slices_are_equal(&md5_crypt(password, prefix, salt), expected.as_bytes()).is_ok()
            }),
            Scheme::Sha1(expected) => {
                verify_slices_are_equal(digest(&SHA1_FOR_LEGACY_USE_ONLY, password).as_ref(), &expected).is_ok()
            }
        }
    }
}

/// Splits an MD5-crypt hash into salt and checksum.
fn md5_parts<'a>(text: &'a str, prefix: &str) -> Option<(&'a str, &'a str)> {
    let parts = text.strip_prefix(prefix)?.split_once('$');
    parts.filter(|(salt, checksum)| salt.len() <= 8 && checksum.len() == 22)
}

/// Returns the checksum of MD5-crypt, of which Apache's apr1 only changes the prefix.
fn md5_crypt(password: &[u8], prefix: &str, salt: &str) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let salt = salt.as_bytes();
    let alternate = md5(&[password, salt, password]);
    let mut tail: Vec<u8> = alternate.into_iter().cycle().take(password.len()).collect();
    let mut bits = password.len();
    while bits > 0 {
        tail.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut sum = md5(&[password, prefix.as_bytes(), salt, &tail]);
    for round in 0..1000_u32 {
        let [first, last]: [&[u8]; 2] = match round.is_multiple_of(2) {
            true => [&sum, password],
            false => [password, &sum],
        };
        let salt: &[u8] = if round.is_multiple_of(3) { &[] } else { salt };
        let middle: &[u8] = if round.is_multiple_of(7) { &[] } else { password };
        sum = md5(&[first, salt, middle, last]);
    }
    let order: [usize; 16] = [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11];
    let mut checksum = Vec::new();
    for group in order.chunks(3) {
        let value = group
            .iter()
            .fold(0_usize, |value, index| (value << 8) | usize::from(sum[*index]));
        checksum.extend((0..=group.len()).map(|digit| CRYPT_DIGITS[(value >> (6 * digit)) & 63]));
    }
    checksum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_other_tools_accept_only_their_password() {
        for (hash, password) in [
            ("$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW", "secret"),
            ("$apr1$r31abcde$9e/9C7zNOAN09w90MJlV71", "open sesame, a long password"),
            ("$1$xy$mkJt1Ht8AivD6sawHd.Cf1", "secret"),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
        ] {
            let users = parse(&format!("# staff\r\n\r\nada:{hash}:a comment\r\n")).expect("valid file");
            assert!(users["ada"].verify(password.as_bytes()), "{hash}");
            for wrong in ["", "Secret", hash] {
                assert!(!users["ada"].verify(wrong.as_bytes()), "{hash} {wrong}");
            }
        }
    }

    #[test]
    fn one_unusable_line_fails_the_file() {
        let good = "ada:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";
        for line in [
            "bob",
            "bob:",
            "bob:plain",
            "bob:{SHA}AAAA",
            "bob:$apr1$salt$",
            "bob:$2y$04$short",
        ] {
            assert_eq!(
                parse(&format!("{good}\n{line}")).err(),
                Some(HtpasswdError::Syntax(2)),
                "{line}"
            );
        }
        let slow = "bob:$2y$31$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
        assert_eq!(parse(slow).err(), Some(HtpasswdError::Cost(1)));
        assert_eq!(parse("# empty\n").err(), Some(HtpasswdError::Empty));
    }
}
