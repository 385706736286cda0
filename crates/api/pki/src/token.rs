//! Join tokens: `GNTRY-1-ROLE-CADIGEST-ID-SECRET`.
//!
//! A token pins the CA that a joining member must verify before it sends anything, and authorizes that member to the
//! cluster. The last part ends with a checksum over all parts, which distinguishes a typo from an unknown token.

use std::fmt;
use std::str::FromStr;

use gantry_env::{Env, FreshIds};
use gantry_model::object::{Role, TokenRecord};
use gantry_model::{ApiError, DurationMs, ErrorCode, KeywordError, Timestamp, TokenId};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::base32;

/// The prefix by which users and secret scanners recognise a join token.
pub const TOKEN_PREFIX: &str = "GNTRY";

const VERSION: &str = "1";
const DIGEST_BYTES: usize = 32;
/// 144 bits: infeasible to guess, and a whole number of base 32 characters together with the checksum.
const SECRET_BYTES: usize = 18;
const CHECKSUM_BYTES: usize = 2;
const PARTS: usize = 6;

/// The error for an invalid join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not have the token prefix.
    #[error("invalid join token: it must begin with {TOKEN_PREFIX}-{VERSION}-")]
    Prefix,
    /// Unsupported format version.
    #[error("the join token has format version '{0}', but only version {VERSION} is supported")]
    Version(String),
    /// Wrong number of parts.
    #[error("the join token has {0} parts instead of {PARTS}: it was not copied completely")]
    Parts(usize),
    /// Invalid role.
    #[error("the join token has an {0}")]
    Role(KeywordError),
    /// A part has too few or too many characters.
    #[error("the {part} of the join token has {actual} characters instead of {expected}: it was not copied completely")]
    Length {
        /// The affected part.
        part: &'static str,
        /// Actual length.
        actual: usize,
        /// Expected length.
        expected: usize,
    },
    /// An invalid character.
    #[error("the {part} of the join token contains the invalid character '{character}'")]
    Character {
        /// The affected part.
        part: &'static str,
        /// The character.
        character: char,
    },
    /// All parts are well-formed, but the checksum does not match.
    #[error("the join token has a typo: its checksum does not match")]
    Checksum,
    /// The secret does not match the stored token.
    #[error("the join token is not known to this cluster, or was revoked")]
    Unknown,
    /// The token has expired.
    #[error("the join token has expired")]
    Expired,
}

impl From<TokenError> for ApiError {
    fn from(error: TokenError) -> Self {
        let code = match error {
            TokenError::Unknown | TokenError::Expired => ErrorCode::Denied,
            TokenError::Prefix
            | TokenError::Version(_)
            | TokenError::Parts(_)
            | TokenError::Role(_)
            | TokenError::Length { .. }
            | TokenError::Character { .. }
            | TokenError::Checksum => ErrorCode::Invalid,
        };
        let hint = match code {
            ErrorCode::Denied => "create a new one with `gantry cluster token create`",
            _ => "copy the whole token again from `gantry cluster token create`",
        };
        ApiError::new(code, "join token", error.to_string()).hint(hint)
    }
}

/// SHA-256 of the CA certificate (DER).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CaDigest(pub [u8; DIGEST_BYTES]);

impl CaDigest {
    /// The digest of a certificate.
    #[must_use]
    pub fn of(certificate_der: &[u8]) -> Self {
        Self(Sha256::digest(certificate_der).into())
    }

    /// The digest of the first certificate in a PEM text.
    ///
    /// # Errors
    /// Fails if the text has no certificate.
    pub fn from_pem(pem: &str) -> Result<Self, crate::PkiError> {
        Ok(Self::of(&crate::certificate_der(pem)?))
    }
}

/// The error for a text that is not a [`CaDigest`].
#[derive(Debug, thiserror::Error)]
#[error("expected the 52 characters of the root that `gantry cluster ca status` shows")]
pub struct InvalidCaDigest;

impl FromStr for CaDigest {
    type Err = InvalidCaDigest;

    fn from_str(text: &str) -> Result<Self, InvalidCaDigest> {
        let bytes = base32::decode(text).map_err(|_| InvalidCaDigest)?;
        bytes.try_into().map(Self).map_err(|_| InvalidCaDigest)
    }
}

impl fmt::Display for CaDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&base32::encode(&self.0))
    }
}

impl fmt::Debug for CaDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

/// A join token with its secret. `Debug` omits the secret; `Display` is the token string.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The role that the token grants.
    pub role: Role,
    /// The digest of the CA that the holder must verify.
    pub ca_digest: CaDigest,
    /// The id of the token's record.
    pub id: TokenId,
    secret: [u8; SECRET_BYTES],
}

impl Token {
    /// Generates a token and its stored record.
    #[must_use]
    pub fn create(role: Role, ca_digest: CaDigest, ttl: DurationMs, env: &dyn Env) -> (Self, TokenRecord) {
        let mut secret = [0; SECRET_BYTES];
        env.fill_random(&mut secret);
        let token = Self {
            role,
            ca_digest,
            id: env.token_id(),
            secret,
        };
        let now = env.now();
        let record = TokenRecord {
            id: token.id,
            role,
            secret_sha256: token.secret_sha256(),
            created_at: now,
            expires_at: now.after(ttl),
            user: None,
            single_use: false,
            used_by: None,
            retry_sha256: None,
        };
        (token, record)
    }

    /// Verifies that the token matches the record and has not expired.
    ///
    /// # Errors
    /// [`TokenError::Unknown`] if the role or secret differs, [`TokenError::Expired`] if the token has expired.
    pub fn verify(&self, record: &TokenRecord, now: Timestamp) -> Result<(), TokenError> {
        let own = self.secret_sha256();
        let stored = record.secret_sha256.to_ascii_lowercase();
        let same_secret: bool = own.as_bytes().ct_eq(stored.as_bytes()).into();
        if !same_secret || self.role != record.role || self.id != record.id {
            return Err(TokenError::Unknown);
        }
        if now >= record.expires_at {
            return Err(TokenError::Expired);
        }
        Ok(())
    }

    fn secret_sha256(&self) -> String {
        data_encoding::HEXLOWER.encode(&Sha256::digest(self.secret))
    }

    fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        let digest: [u8; 32] = Sha256::new()
            .chain_update(self.role.as_str())
            .chain_update(self.ca_digest.0)
            .chain_update(self.id.0.to_be_bytes())
            .chain_update(self.secret)
            .finalize()
            .into();
        [digest[0], digest[1]]
    }
}

impl fmt::Display for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tail = [self.secret.as_slice(), &self.checksum()].concat();
        let Self {
            role, ca_digest, id, ..
        } = self;
        write!(
            formatter,
            "{TOKEN_PREFIX}-{VERSION}-{role}-{ca_digest}-{id}-{}",
            base32::encode(&tail)
        )
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Token({} {})", self.role, self.id)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let parts: Vec<&str> = text.trim().split('-').collect();
        if !parts[0].eq_ignore_ascii_case(TOKEN_PREFIX) {
            return Err(TokenError::Prefix);
        }
        if parts.get(1).is_some_and(|version| *version != VERSION) {
            return Err(TokenError::Version(parts[1].to_string()));
        }
        let [_, _, role, ca_digest, id, tail] = parts.as_slice() else {
            return Err(TokenError::Parts(parts.len()));
        };
        let ca_digest = bytes::<DIGEST_BYTES>("CA digest", ca_digest)?;
        let id = parse_id(id)?;
        let tail = bytes::<{ SECRET_BYTES + CHECKSUM_BYTES }>("secret", tail)?;
        let mut secret = [0; SECRET_BYTES];
        secret.copy_from_slice(&tail[..SECRET_BYTES]);
        let token = Self {
            role: role.to_ascii_lowercase().parse().map_err(TokenError::Role)?,
            ca_digest: CaDigest(ca_digest),
            id,
            secret,
        };
        if token.checksum() == tail[SECRET_BYTES..] {
            Ok(token)
        } else {
            Err(TokenError::Checksum)
        }
    }
}

fn bytes<const N: usize>(part: &'static str, text: &str) -> Result<[u8; N], TokenError> {
    let length = |expected| TokenError::Length {
        part,
        actual: text.chars().count(),
        expected,
    };
    let expected = base32::text_length(N);
    if text.chars().count() != expected {
        return Err(length(expected));
    }
    let bytes = base32::decode(text).map_err(|character| TokenError::Character { part, character })?;
    bytes.try_into().map_err(|_| length(expected))
}

/// Parses the id. It uses the same alphabet but encodes a number, so its bits are right-aligned.
fn parse_id(text: &str) -> Result<TokenId, TokenError> {
    let part = "id";
    let expected = TokenId(0).to_string().len();
    if text.chars().count() != expected {
        return Err(TokenError::Length {
            part,
            actual: text.chars().count(),
            expected,
        });
    }
    base32::decode(text).map_err(|character| TokenError::Character { part, character })?;
    let plain: String = text
        .to_ascii_lowercase()
        .chars()
        .map(|character| match character {
            'o' => '0',
            'i' | 'l' => '1',
            other => other,
        })
        .collect();
    plain.parse().map_err(|_| TokenError::Checksum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_env::Seeded;
    use proptest::prelude::*;

    fn sample(seed: u64) -> (Token, TokenRecord, Seeded) {
        let env = Seeded::new(seed, Timestamp(1_000_000));
        let (token, record) = Token::create(Role::Agent, CaDigest::of(b"ca"), DurationMs::secs(60), &env);
        (token, record, env)
    }

    #[test]
    fn token_round_trips_and_ignores_case_and_whitespace() {
        let (token, record, env) = sample(1);
        let text = token.to_string();
        assert!(text.starts_with("GNTRY-1-agent-"), "{text}");
        for variant in [text.clone(), text.to_uppercase(), format!("  {text}\n")] {
            assert_eq!(variant.parse::<Token>().as_ref(), Ok(&token), "{variant}");
        }
        assert_eq!(token.verify(&record, env.now()), Ok(()));
        assert!(!format!("{token:?}").contains(&text[text.len() - 20..]));
        assert!(!record.secret_sha256.contains(&text[text.len() - 20..]));
    }

    #[test]
    fn each_typo_has_a_specific_error() {
        let text = sample(2).0.to_string();
        let cut = &text[..text.len() - 1];
        let checks = [
            ("SWMTKN-1-x".to_string(), "must begin with GNTRY-1-"),
            (String::new(), "must begin with GNTRY-1-"),
            (text.replace("GNTRY-1", "GNTRY-2"), "format version '2'"),
            ("GNTRY-1-agent".to_string(), "3 parts instead of 6"),
            (text.replace("agent", "boss"), "invalid role 'boss'"),
            (
                cut.to_string(),
                "secret of the join token has 31 characters instead of 32",
            ),
            (format!("{cut}!"), "invalid character '!'"),
            (text.replace("agent", "server"), "typo"),
        ];
        for (text, expected) in checks {
            let error = text.parse::<Token>().expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn expired_and_mismatched_tokens_are_rejected() {
        let (token, record, env) = sample(3);
        env.advance(DurationMs::secs(60));
        assert_eq!(token.verify(&record, env.now()), Err(TokenError::Expired));
        let other = sample(4).0;
        assert_eq!(other.verify(&record, Timestamp(0)), Err(TokenError::Unknown));
        let mut promoted = record.clone();
        promoted.role = Role::Server;
        assert_eq!(token.verify(&promoted, Timestamp(0)), Err(TokenError::Unknown));
    }

    proptest! {
        /// A 16-bit checksum misses one typo in 65,536; it catches all of these.
        #[test]
        fn one_wrong_character_is_detected(position in 0usize..1000, replacement in "[0-9a-z]") {
            let token = sample(5).0;
            let text = token.to_string();
            let position = position % text.len();
            let mut wrong = text.clone();
            wrong.replace_range(position..=position, &replacement);
            match wrong.parse::<Token>() {
                Ok(parsed) => prop_assert_eq!(parsed, token),
                Err(_) => prop_assert_ne!(wrong, text),
            }
        }

        #[test]
        fn parsing_never_panics(text: String) {
            prop_assert!(text.parse::<Token>().is_err());
        }
    }
}
