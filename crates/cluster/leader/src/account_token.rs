//! The tokens of service accounts: JSON Web Tokens (RFC 7519) with an HMAC whose key is derived from that of the cluster CA.
//!
//! **Invariant:** a token is a function of its claims and the CA, so no token is stored and every leader sends a pod the same one.
//! Out of scope: whether the claims still hold (`gantry-kube-translate`).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use gantry_model::object::{ClusterRecord, Replica, RootCertificate};
use gantry_model::spec::PodSettings;
use hmac::{Hmac, Mac};
use serde_json::{Value, json};
use sha2::Sha256;

/// The issuer of all tokens, and the audience of those that the API accepts.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The claim with the namespace, the account and the object that a token is bound to.
pub const CLAIM_BINDING: &str = "kubernetes.io";

/// The claim with the id of the replica that a token was mounted into.
pub const CLAIM_REPLICA: &str = "gantry/replica";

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

/// Returns the claims of a token for the API that neither expires nor is bound to an object.
#[must_use]
pub fn claims(namespace: &str, account: &str) -> Value {
    json!({
        "iss": ISSUER,
        "aud": [ISSUER],
        "sub": format!("system:serviceaccount:{namespace}:{account}"),
        CLAIM_BINDING: {"namespace": namespace, "serviceaccount": {"name": account}},
    })
}

/// Returns a token. During a rotation the new root signs it, so that it outlasts the old one.
#[must_use]
pub fn sign(cluster: &ClusterRecord, claims: &Value) -> String {
    let signed = format!("{HEADER}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
    let root = cluster.roots().last().unwrap_or(&cluster.root);
    let signature = URL_SAFE_NO_PAD.encode(mac(root, &signed).finalize().into_bytes());
    format!("{signed}.{signature}")
}

/// Returns the token that is mounted into a pod.
#[must_use]
pub fn of_pod(cluster: &ClusterRecord, replica: &Replica, pod: &PodSettings) -> String {
    let mut claims = claims(replica.namespace.as_str(), &pod.service_account);
    claims[CLAIM_REPLICA] = replica.id.to_string().into();
    claims[CLAIM_BINDING]["pod"] = json!({"name": pod.pod_name(replica.id, replica.slot)});
    sign(cluster, &claims)
}

fn mac(root: &RootCertificate, text: &str) -> Hmac<Sha256> {
    let keyed = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts a key of any length");
    let key = keyed(root.key_pem.as_bytes()).chain_update("service account tokens");
    keyed(&key.finalize().into_bytes()).chain_update(text)
}
