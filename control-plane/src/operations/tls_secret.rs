//! Reads the certificate in a secret that the ingress serves.

use gantry_model::Timestamp;
use gantry_model::object::DataRecord;
use gantry_pki::Validity;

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
    use std::collections::BTreeMap;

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
