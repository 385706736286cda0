//! Reads the certificate in a secret that the ingress serves.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::Timestamp;
use gantry_model::object::DataRecord;
use gantry_model::resource::DataEntries;
use gantry_pki::Validity;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};

/// Maximum number of cached results, which take about 1 MiB.
const CHECKED_MAX: usize = 16_384;

/// The results of [`has_matching_key`] by content. Every summary asks for each rule, and an RSA key is slow to load.
static CHECKED: Mutex<BTreeMap<[u8; 32], bool>> = Mutex::new(BTreeMap::new());

/// Returns whether `key` has a supported private key for the certificate in `chain`. They may be the same secret.
pub fn has_matching_key(chain: &DataRecord, key: &DataRecord) -> bool {
    is_key_pair(&chain.data, &key.data)
}

/// Like [`has_matching_key`], for content that may not be stored yet.
pub(super) fn is_key_pair(chain: &DataEntries, key: &DataEntries) -> bool {
    let [chain, key] = [chain, key].map(pem);
    let digest: [u8; 32] = Sha256::new()
        .chain_update(Sha256::digest(&chain))
        .chain_update(&key)
        .finalize()
        .into();
    let lock = || CHECKED.lock().unwrap_or_else(PoisonError::into_inner);
    let known = lock().get(&digest).copied();
    known.unwrap_or_else(|| {
        let is_usable = load(&chain, &key).is_some();
        let mut checked = lock();
        if checked.len() >= CHECKED_MAX {
            checked.pop_first();
        }
        checked.insert(digest, is_usable);
        is_usable
    })
}

/// Returns the part of a secret that the ingress reads.
fn pem(secret: &DataEntries) -> Vec<u8> {
    match (secret.get("tls.crt"), secret.get("tls.key")) {
        (Some(chain), Some(key)) => [chain.0.as_slice(), key.0.as_slice()].join(&b'\n'),
        _ => Vec::from_iter(secret.values().map(|value| value.0.as_slice())).join(&b'\n'),
    }
}

fn load(chain: &[u8], key: &[u8]) -> Option<CertifiedKey> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
    let key = PrivateKeyDer::from_pem_slice(key).ok()?;
    CertifiedKey::from_der(chain.ok()?, key, &rustls::crypto::aws_lc_rs::default_provider()).ok()
}

/// Returns when the certificate expires, or `None` if the secret has none.
pub fn expiry(secret: &DataRecord) -> Option<Timestamp> {
    // In the bundle, the `ca.crt` that cert-manager adds would come first.
    let chain = secret
        .data
        .get("tls.crt")
        .map_or_else(|| secret.bundle(), |chain| chain.0.clone());
    Some(Validity::from_pem(&String::from_utf8_lossy(&chain)).ok()?.not_after)
}

#[cfg(test)]
mod tests {
    use gantry_env::Seeded;
    use gantry_model::spec::DataKind;
    use gantry_model::{Bytes64, DataId, Name};
    use gantry_pki::{CA_LIFETIME, CertificateAuthority};

    use super::*;

    #[test]
    fn the_certificate_of_the_issuer_does_not_count() {
        let issued_at = Timestamp(1_700_000_000_000);
        let entries = [("ca.crt", Timestamp(1_800_000_000_000)), ("tls.crt", issued_at)].map(|(key, now)| {
            let authority = CertificateAuthority::generate("test", &Seeded::new(0, now)).unwrap();
            (
                key.to_string(),
                Bytes64(authority.certificate_pem().as_bytes().to_vec()),
            )
        });
        let secret = DataRecord {
            id: DataId(1),
            kind: DataKind::Secret,
            namespace: Name::new("shop").unwrap(),
            name: Name::new("site").unwrap(),
            version: 1,
            data: BTreeMap::from(entries).into(),
            binary_keys: Vec::new(),
            labels: BTreeMap::new(),
            created_at: issued_at,
        };
        assert_eq!(expiry(&secret), Some(issued_at.after(CA_LIFETIME)));
    }
}
