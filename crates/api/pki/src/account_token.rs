//! The tokens of service accounts: JSON Web Tokens (RFC 7519), signed with ES256 (RFC 7518) by a key that is derived from that of the CA.
//!
//! **Invariant:** a token is verified with its claims and the CA alone, so no token is stored and any server can issue one.
//! Out of scope: whether the claims still hold (`gantry-kube-translate`).

use std::fmt;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use gantry_model::Bytes64;
use gantry_model::object::{ClusterRecord, RootCertificate};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Maximum length of a token.
pub const TOKEN_BYTES_MAX: usize = 8 << 10;

/// The algorithm of all tokens.
pub const ALGORITHM: &str = "ES256";

/// `{"alg":"ES256",`, with which every header starts.
const HEADER_PREFIX: &str = "eyJhbGciOiJFUzI1NiIs";

/// What precedes the 32 bytes of a P-256 key in an `ECPrivateKey` (RFC 5915) without its optional fields.
const PRIVATE_KEY_PREFIX: [u8; 7] = [0x30, 0x25, 0x02, 0x01, 0x01, 0x04, 0x20];

/// A well-formed token. `Debug` omits its content.
#[derive(Clone)]
pub struct AccountToken {
    /// The header and the claims, as they were signed.
    signed: String,
    signature: Vec<u8>,
    /// The [`fingerprint`] of the root that was found to have signed it. A request is authenticated several times, and an open one again
    /// after every change of a role.
    signer: Arc<OnceLock<[u8; 32]>>,
}

impl AccountToken {
    /// Parses a token without verifying it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (signed, signature) = text.rsplit_once('.')?;
        (text.len() <= TOKEN_BYTES_MAX && signed.starts_with(HEADER_PREFIX)).then_some(())?;
        Some(Self {
            signed: signed.to_string(),
            signature: BASE64URL_NOPAD.decode(signature.as_bytes()).ok()?,
            signer: Arc::default(),
        })
    }

    /// Returns the claims if a trusted root of the cluster has signed them, or a retired one whose tokens were kept.
    #[must_use]
    pub fn verify(&self, cluster: &ClusterRecord) -> Option<Value> {
        let is_signed_by = |key: &Bytes64| {
            let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key.0.as_slice());
            public.verify(self.signed.as_bytes(), &self.signature).is_ok()
        };
        let is_signer = |root: &&RootCertificate| match self.signer.get() {
            Some(known) => *known == fingerprint(root),
            None => is_signed_by(&public_key(root)),
        };
        if let Some(signer) = cluster.roots().find(is_signer) {
            self.signer.get_or_init(|| fingerprint(signer));
        } else if !cluster.keys.retired_token_keys.iter().any(is_signed_by) {
            return None;
        }
        let claims = BASE64URL_NOPAD.decode(self.signed.split_once('.')?.1.as_bytes()).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Returns a name for audit records: 64 bits of the signature.
    #[must_use]
    pub fn id(&self) -> String {
        HEXLOWER.encode(&self.signature[..self.signature.len().min(8)])
    }
}

impl fmt::Debug for AccountToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AccountToken(..)")
    }
}

/// Returns a token. During a rotation the new root signs it, so that it outlasts the old one.
///
/// # Panics
/// Panics if the cryptographic library cannot allocate memory.
#[must_use]
pub fn sign(cluster: &ClusterRecord, claims: &Value) -> String {
    let key = signing_key(cluster.roots().last().unwrap_or(&cluster.root));
    let header = format!(
        r#"{{"alg":"{ALGORITHM}","kid":"{}"}}"#,
        key_id(key.public_key().as_ref())
    );
    let [header, claims] = [header, claims.to_string()].map(|part| BASE64URL_NOPAD.encode(part.as_bytes()));
    let signed = format!("{header}.{claims}");
    let signature = key.sign(&SystemRandom::new(), signed.as_bytes());
    let signature = signature.expect("a valid key signs any message");
    format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
}

/// Returns the public keys that verify tokens, as a JWK Set (RFC 7517).
#[must_use]
pub fn public_keys(cluster: &ClusterRecord) -> Value {
    let retired = cluster.keys.retired_token_keys.iter().cloned();
    let keys = cluster.roots().map(public_key).chain(retired).map(|key| {
        // An uncompressed point is a tag and two coordinates of 32 bytes.
        let (x, y) = key.0[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| BASE64URL_NOPAD.encode(coordinate));
        json!({"use": "sig", "kty": "EC", "kid": key_id(&key.0), "crv": "P-256", "alg": ALGORITHM, "x": x, "y": y})
    });
    json!({"keys": keys.collect::<Value>()})
}

/// Returns the key that verifies the tokens of a root.
#[must_use]
pub fn public_key(root: &RootCertificate) -> Bytes64 {
    Bytes64(signing_key(root).public_key().as_ref().to_vec())
}

fn signing_key(root: &RootCertificate) -> EcdsaKeyPair {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, root.key_pem.as_bytes());
    // One in 2^32 candidates is not below the order of the curve.
    let key = (0..=u8::MAX).find_map(|attempt| {
        let scalar = hmac::sign(&secret, format!("service account tokens {attempt}").as_bytes());
        let der = [PRIVATE_KEY_PREFIX.as_slice(), scalar.as_ref()].concat();
        EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, &der).ok()
    });
    key.expect("a candidate is a valid key")
}

fn fingerprint(root: &RootCertificate) -> [u8; 32] {
    Sha256::digest(root.key_pem.as_bytes()).into()
}

fn key_id(public_key: &[u8]) -> String {
    BASE64URL_NOPAD.encode(&Sha256::digest(public_key)[..12])
}
