//! The tokens of service accounts: JSON Web Tokens (RFC 7519) with an HMAC whose key is derived from that of the cluster CA.
//!
//! **Invariant:** a token is a function of its claims and the CA, so no token is stored and any server can issue one.
//! Out of scope: whether the claims still hold (`gantry-kube-translate`).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use gantry_model::object::{ClusterRecord, RootCertificate};
use hmac::{Hmac, Mac};
use serde_json::Value;
use sha2::Sha256;

/// Maximum length of a token.
pub const TOKEN_BYTES_MAX: usize = 8 << 10;

/// `{"alg":"HS256","typ":"JWT"}`. No other header is accepted.
const HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";

/// A well-formed token. `Debug` omits its content.
#[derive(Clone)]
pub struct AccountToken {
    /// The header and the claims, as they were signed.
    signed: String,
    signature: Vec<u8>,
}

impl AccountToken {
    /// Parses a token without verifying it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (signed, signature) = text.rsplit_once('.')?;
        (text.len() <= TOKEN_BYTES_MAX && signed.split_once('.')?.0 == HEADER).then_some(())?;
        Some(Self {
            signed: signed.to_string(),
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    /// Returns the claims if a trusted root of the cluster has signed them.
    #[must_use]
    pub fn verify(&self, cluster: &ClusterRecord) -> Option<Value> {
        let is_signer = |root: &&RootCertificate| mac(root, &self.signed).verify_slice(&self.signature).is_ok();
        cluster.roots().find(is_signer)?;
        let claims = URL_SAFE_NO_PAD.decode(self.signed.split_once('.')?.1).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Returns a name for audit records: 64 bits of the signature.
    #[must_use]
    pub fn id(&self) -> String {
        self.signature
            .iter()
            .take(8)
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

impl fmt::Debug for AccountToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AccountToken(..)")
    }
}

/// Returns a token. During a rotation the new root signs it, so that it outlasts the old one.
#[must_use]
pub fn sign(cluster: &ClusterRecord, claims: &Value) -> String {
    let signed = format!("{HEADER}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
    let root = cluster.roots().last().unwrap_or(&cluster.root);
    let signature = URL_SAFE_NO_PAD.encode(mac(root, &signed).finalize().into_bytes());
    format!("{signed}.{signature}")
}

fn mac(root: &RootCertificate, text: &str) -> Hmac<Sha256> {
    let keyed = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts a key of any length");
    let key = keyed(root.key_pem.as_bytes()).chain_update("service account tokens");
    keyed(&key.finalize().into_bytes()).chain_update(text)
}
