//! Tokens of the cluster's registry: `GNTRYREG-ID-SECRET`, the password that a registry client logs in with.
//! Bearer tokens of users have the same form with another prefix.

use std::fmt;
use std::str::FromStr;

use gantry_env::{Env, FreshIds};
use gantry_model::TokenId;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::base32;

/// The prefix by which users and secret scanners recognise a registry token.
const PREFIX: &str = "GNTRYREG";
/// The prefix of a user's bearer token.
const ACCESS_PREFIX: &str = "GNTRYUSR";
/// 160 bits: infeasible to guess, and a whole number of base 32 characters.
const SECRET_BYTES: usize = 20;

/// A token with its secret. `Debug` omits the secret; `Display` is the token string.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistrySecret {
    /// The id of the token's record.
    pub id: TokenId,
    secret: [u8; SECRET_BYTES],
}

/// The error for an invalid registry token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid registry token: expected a token from `gantry registry token create`")]
pub struct InvalidRegistrySecret;

impl RegistrySecret {
    /// Generates a token.
    #[must_use]
    pub fn create(env: &dyn Env) -> Self {
        let mut secret = [0; SECRET_BYTES];
        env.fill_random(&mut secret);
        Self {
            id: env.token_id(),
            secret,
        }
    }

    /// Returns the digest of the secret, which is what the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> String {
        data_encoding::HEXLOWER.encode(&Sha256::digest(self.secret))
    }

    /// Returns whether the secret matches a stored digest.
    #[must_use]
    pub fn matches_digest(&self, stored_sha256: &str) -> bool {
        self.sha256().as_bytes().ct_eq(stored_sha256.as_bytes()).into()
    }
}

impl fmt::Display for RegistrySecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{PREFIX}-{}-{}", self.id, base32::encode(&self.secret))
    }
}

impl fmt::Debug for RegistrySecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RegistrySecret({})", self.id)
    }
}

impl FromStr for RegistrySecret {
    type Err = InvalidRegistrySecret;

    fn from_str(text: &str) -> Result<Self, InvalidRegistrySecret> {
        parse(PREFIX, text).ok_or(InvalidRegistrySecret)
    }
}

/// A user's bearer token, `GNTRYUSR-ID-SECRET`. `Debug` omits the secret; `Display` is the token string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessSecret(RegistrySecret);

impl AccessSecret {
    /// Generates a token.
    #[must_use]
    pub fn create(env: &dyn Env) -> Self {
        Self(RegistrySecret::create(env))
    }

    /// Parses a token string.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        parse(ACCESS_PREFIX, text).map(Self)
    }

    /// Parses the value of an `Authorization` header with the scheme `Bearer`.
    #[must_use]
    pub fn from_authorization(header: &str) -> Option<Self> {
        let (scheme, token) = header.split_once(' ')?;
        Self::parse(token).filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    }

    /// Returns the id of the token's record.
    #[must_use]
    pub const fn id(&self) -> TokenId {
        self.0.id
    }

    /// Returns the digest of the secret, which is what the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> String {
        self.0.sha256()
    }

    /// Returns whether the secret matches a stored digest.
    #[must_use]
    pub fn matches_digest(&self, stored_sha256: &str) -> bool {
        self.0.matches_digest(stored_sha256)
    }
}

impl fmt::Display for AccessSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{ACCESS_PREFIX}-{}-{}",
            self.0.id,
            base32::encode(&self.0.secret)
        )
    }
}

fn parse(prefix: &str, text: &str) -> Option<RegistrySecret> {
    let (id, secret) = text.trim().strip_prefix(prefix)?.strip_prefix('-')?.split_once('-')?;
    Some(RegistrySecret {
        id: id.parse().ok()?,
        secret: base32::decode(secret).ok()?.try_into().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_env::System;

    #[test]
    fn the_two_kinds_of_token_are_not_interchangeable() {
        let secret = AccessSecret::create(&System);
        assert_eq!(AccessSecret::parse(&secret.to_string()), Some(secret.clone()));
        assert!(secret.to_string().parse::<RegistrySecret>().is_err());
        assert_eq!(AccessSecret::parse(&RegistrySecret::create(&System).to_string()), None);
    }

    #[test]
    fn secret_round_trips_and_matches_only_its_own_digest() {
        let secret = RegistrySecret::create(&System);
        let read: RegistrySecret = secret.to_string().parse().expect("valid token");
        assert_eq!(read, secret);
        assert!(read.matches_digest(&secret.sha256()));
        assert!(!read.matches_digest(&RegistrySecret::create(&System).sha256()));
        for text in [
            "",
            "GNTRYREG",
            "GNTRYREG-0-0",
            "GNTRY-1-admin-x",
            &format!("{secret}-x"),
            &secret.to_string()[1..],
        ] {
            assert_eq!(text.parse::<RegistrySecret>(), Err(InvalidRegistrySecret), "{text}");
        }
    }
}
