//! The certificates of the default rules and of gateways, selected by SNI (RFC 6066).
//!
//! **Invariant:** a client that sends no server name, or one without a certificate, never receives another host's
//! certificate. The cluster's default certificate is served only for the hosts of the rules that were assigned it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use gantry_dialer::AltNames;
use gantry_model::object::DataRecord;
use gantry_model::resource::ClientValidation;
use gantry_model::spec::{HostPattern, IngressRule, IngressTls, SecretRef};
use gantry_model::{DataId, Name};
use rustls::SignatureScheme;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::server_tls::ClientPolicy;
use crate::snapshot::IngressSnapshot;

/// Maximum size of a chain or a key in PEM. It is above the 100 KiB of DER that OpenSSL accepts from a peer.
const PEM_BYTES_MAX: usize = 144 << 10;

/// An error in a certificate secret.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The certificate chain is not valid PEM.
    #[error("failed to parse the PEM certificate chain")]
    Certificates(#[source] rustls_pki_types::pem::Error),
    /// The chain or the key is too large.
    #[error("the PEM data exceeds {PEM_BYTES_MAX} bytes: remove the certificates that are not in the chain")]
    TooLarge,
    /// The PEM data contains no certificate.
    #[error("no certificate found in the PEM data")]
    NoCertificate,
    /// The key is missing or not valid PEM.
    #[error("failed to parse the PEM private key")]
    Key(#[source] rustls_pki_types::pem::Error),
    /// The certificate and key do not match or are unsupported.
    #[error("unusable certificate or key")]
    Unusable(#[source] rustls::Error),
}

/// The error for a secret that is not in the snapshot.
#[derive(Debug, thiserror::Error)]
#[error("not available on this node")]
pub(crate) struct MissingSecret;

/// Why a certificate cannot be loaded from its secrets.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Missing(#[from] MissingSecret),
    #[error("{}", crate::with_source(.0))]
    Invalid(CertificateError),
}

/// A certificate chain and its key.
pub(crate) struct Certificate {
    pub(crate) key: Arc<CertifiedKey>,
    names: AltNames,
}

impl Certificate {
    fn parse(chain: &[u8], key: &[u8]) -> Result<Self, CertificateError> {
        if chain.len().max(key.len()) > PEM_BYTES_MAX {
            return Err(CertificateError::TooLarge);
        }
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
        let chain = chain.map_err(CertificateError::Certificates)?;
        let names = AltNames::of(chain.first().ok_or(CertificateError::NoCertificate)?);
        let key = PrivateKeyDer::from_pem_slice(key).map_err(CertificateError::Key)?;
        let key = CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider());
        let key = Arc::new(key.map_err(CertificateError::Unusable)?);
        Ok(Self { key, names })
    }

    /// Loads a certificate from its secret, which also has the key unless `key` is set.
    pub(crate) fn load(
        snapshot: &IngressSnapshot,
        chain: &SecretRef,
        key: Option<&SecretRef>,
    ) -> Result<Self, LoadError> {
        let pem = |reference: &SecretRef| {
            secret(snapshot, reference).map(|record| {
                // A Kubernetes secret may also have `ca.crt`, which is not the start of the chain.
                match (record.data.get("tls.crt"), record.data.get("tls.key")) {
                    (Some(chain), Some(key)) => [chain.0.as_slice(), key.0.as_slice()].join(&b'\n'),
                    _ => record.bundle(),
                }
            })
        };
        Self::parse(&pem(chain)?, &pem(key.unwrap_or(chain))?).map_err(LoadError::Invalid)
    }

    /// Returns the best of a listener's certificates for a client: one that it supports, with its exact server name or else a
    /// wildcard for it, and of those the first.
    pub(crate) fn choose<'a>(all: &'a [Arc<Self>], name: &str, schemes: &[SignatureScheme]) -> Option<&'a Arc<Self>> {
        all.iter().min_by_key(|certificate| {
            let is_supported = certificate.key.key.choose_scheme(schemes).is_some();
            let is_exact = certificate.names.hosts.iter().any(|host| host == name);
            Reverse((is_supported, is_exact, certificate.names.covers(name)))
        })
    }
}

/// Returns the content of a secret.
pub(crate) fn secret<'a>(
    snapshot: &'a IngressSnapshot,
    reference: &SecretRef,
) -> Result<&'a Arc<DataRecord>, MissingSecret> {
    let record = reference.id.and_then(|id| snapshot.secrets.get(&id));
    record.ok_or(MissingSecret)
}

/// The versions of the secrets of a chain and its key.
type Versions = (Option<DataId>, Option<DataId>);

fn versions(tls: &IngressTls) -> Versions {
    (tls.secret.id, tls.key.as_ref().unwrap_or(&tls.secret).id)
}

/// The namespace and the names of the secrets of a chain and its key.
type SecretNames = (Name, Name, Option<Name>);

fn cluster_default(rule: &IngressRule) -> Option<&IngressTls> {
    rule.tls.as_ref().filter(|tls| tls.is_cluster_default())
}

/// The certificates of a table.
#[derive(Default, Clone)]
pub struct Certificates {
    /// For the default rules. The hosts without a certificate pass TLS through.
    by_host: HashMap<HostPattern, Option<Arc<Certificate>>>,
    /// The cluster's default certificate. A host whose namespace may not use it has `None`, which hides another's wildcard rule.
    fallbacks: HashMap<HostPattern, Option<Arc<Certificate>>>,
    loaded: HashMap<Versions, Arc<Certificate>>,
    /// One copy of each chain, with however many secrets of its key the rules combine it.
    by_chain: HashMap<Option<DataId>, Arc<Certificate>>,
    /// These would otherwise be parsed again for each rule at every update.
    invalid: HashMap<Versions, Arc<LoadError>>,
    /// Only for secrets that are still in use.
    last_valid: HashMap<SecretNames, Arc<Certificate>>,
    /// What is served instead of unusable versions.
    kept: HashMap<Versions, Arc<Certificate>>,
    policies: HashMap<ClientValidation, Arc<ClientPolicy>>,
}

impl fmt::Debug for Certificates {
    /// Omits the keys.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Certificates({})", self.loaded.len())
    }
}

impl Certificates {
    /// Returns the certificates of a snapshot, and an error message for each unusable one. Only new versions are parsed.
    #[must_use]
    pub fn updated(&self, snapshot: &IngressSnapshot) -> (Self, Vec<String>) {
        let mut next = Self::default();
        let mut problems = Vec::new();
        next.load_defaults(self, snapshot, &mut problems);
        for gateway in snapshot.gateways.values() {
            for listener in &gateway.listeners {
                let owner = || {
                    format!(
                        "listener {} of gateway {}/{}",
                        listener.name, gateway.namespace, gateway.name
                    )
                };
                for tls in &listener.certificates {
                    if let (_, Some(reason)) = next.load_or_keep(self, snapshot, &gateway.namespace, tls) {
                        problems.push(format!("secret {} of {}: {reason}", tls.secret.source, owner()));
                    }
                }
                let Some(validation) = &listener.client_validation else {
                    continue;
                };
                let policy = next.policies.entry(validation.clone());
                if policy.or_insert_with(|| self.policy(validation)).is_unusable {
                    problems.push(format!(
                        "{} admits no client: its CA bundle has no valid certificate",
                        owner()
                    ));
                }
            }
        }
        problems.dedup();
        (next, problems)
    }

    /// Gives each host of the default rules the certificate of its oldest rule, unless a rule passes it through.
    fn load_defaults(&mut self, previous: &Self, snapshot: &IngressSnapshot, problems: &mut Vec<String>) {
        let of_services = snapshot.frontends.values().filter_map(|service| {
            let ingress = service.ingress.as_ref()?;
            Some(((ingress.created_at, &service.namespace, &service.name), &ingress.rules))
        });
        let routes = snapshot.routes.values().filter(|route| route.attachments.is_empty());
        let of_routes = routes.map(|route| ((route.created_at, &route.namespace, &route.name), &route.rules));
        let mut rules = Vec::new();
        let mut all = Vec::new();
        for (source, of_source) in of_services.chain(of_routes) {
            all.push(of_source.as_slice());
            let with_tls = of_source
                .iter()
                .filter(|rule| rule.is_stream || (rule.tls.is_some() && cluster_default(rule).is_none()));
            rules.extend(with_tls.map(|rule| (source, rule)));
        }
        rules.sort_by_key(|(source, _)| *source);
        for ((_, namespace, name), rule) in rules {
            let Some(tls) = rule.tls.as_ref().filter(|_| !rule.is_stream) else {
                self.by_host.insert(rule.host.clone(), None);
                continue;
            };
            let (certificate, failure) = self.load_or_keep(previous, snapshot, namespace, tls);
            if certificate.is_some() {
                self.by_host.entry(rule.host.clone()).or_insert(certificate);
            }
            if let Some(reason) = failure {
                problems.push(format!(
                    "secret {} of {namespace}/{name} for {}: {reason}",
                    tls.secret.source, rule.host
                ));
            }
        }
        if let Some(reason) = self.load_fallbacks(previous, snapshot, &all) {
            problems.push(format!("the default certificate: {reason}"));
        }
    }

    /// Gives the cluster's default certificate to the hosts of the rules that have it, after all other certificates.
    /// Returns why its newest version is unusable.
    fn load_fallbacks(
        &mut self,
        previous: &Self,
        snapshot: &IngressSnapshot,
        all: &[&[IngressRule]],
    ) -> Option<String> {
        let rules = all.iter().copied().flatten();
        let tls = rules.clone().find_map(cluster_default)?;
        let (certificate, failure) = self.load_or_keep(previous, snapshot, tls.secret.namespace.as_ref()?, tls);
        let Some(certificate) = certificate else {
            return failure;
        };
        for rule in rules {
            let fallback = self.fallbacks.entry(rule.host.clone()).or_default();
            if cluster_default(rule).is_none() {
                continue;
            }
            *fallback = Some(Arc::clone(&certificate));
            // A host that asks for it does not get the certificate of a wildcard rule or a gateway instead.
            if rule.asks_for_certificate() && matches!(rule.host, HostPattern::Exact(_)) {
                self.by_host
                    .entry(rule.host.clone())
                    .or_insert_with(|| Some(Arc::clone(&certificate)));
            }
        }
        failure
    }

    /// Returns the certificate, or else the last valid one of the same secrets and the reason. A deleted secret leaves none.
    fn load_or_keep(
        &mut self,
        previous: &Self,
        snapshot: &IngressSnapshot,
        namespace: &Name,
        tls: &IngressTls,
    ) -> (Option<Arc<Certificate>>, Option<String>) {
        let key = tls.key.as_ref().map(|key| key.source.clone());
        let names = (
            tls.secret.namespace_or(namespace).clone(),
            tls.secret.source.clone(),
            key,
        );
        let error = match self.load(previous, snapshot, tls) {
            Ok(None) => return (None, None),
            Ok(Some(certificate)) => {
                self.last_valid.insert(names, Arc::clone(&certificate));
                return (Some(certificate), None);
            }
            Err(error) => error,
        };
        let exists = tls.secrets().all(|reference| reference.id.is_some());
        let Some(kept) = previous.last_valid.get(&names).filter(|_| exists) else {
            return (None, Some(error.to_string()));
        };
        self.last_valid.entry(names).or_insert_with(|| Arc::clone(kept));
        self.kept.insert(versions(tls), Arc::clone(kept));
        let reason = format!("{error}; the last valid certificate is served until the ingress restarts");
        (Some(Arc::clone(kept)), Some(reason))
    }

    /// Returns `None` while the cluster obtains the certificate, whose status `explain` shows.
    fn load(
        &mut self,
        previous: &Self,
        snapshot: &IngressSnapshot,
        tls: &IngressTls,
    ) -> Result<Option<Arc<Certificate>>, Arc<LoadError>> {
        if tls.acme.is_some() && tls.secret.id.is_none() {
            return Ok(None);
        }
        let key = versions(tls);
        let certificate = match self.loaded.get(&key).or_else(|| previous.loaded.get(&key)) {
            Some(certificate) => Arc::clone(certificate),
            None => Arc::new(self.parse(previous, snapshot, tls)?),
        };
        let certificate = Arc::clone(self.by_chain.entry(tls.secret.id).or_insert(certificate));
        self.loaded.insert(key, Arc::clone(&certificate));
        Ok(Some(certificate))
    }

    /// Parses a certificate, unless it is known to be invalid.
    fn parse(
        &mut self,
        previous: &Self,
        snapshot: &IngressSnapshot,
        tls: &IngressTls,
    ) -> Result<Certificate, Arc<LoadError>> {
        let key = versions(tls);
        let error = match self.invalid.get(&key).or_else(|| previous.invalid.get(&key)) {
            Some(known) => Arc::clone(known),
            None => match Certificate::load(snapshot, &tls.secret, tls.key.as_ref()) {
                Ok(certificate) => return Ok(certificate),
                Err(error) => Arc::new(error),
            },
        };
        // A missing secret may yet arrive.
        if matches!(*error, LoadError::Invalid(_)) {
            self.invalid.insert(key, Arc::clone(&error));
        }
        Err(error)
    }

    /// Adds a PEM certificate chain and key for a host of the default rules. The first certificate added for a host wins.
    ///
    /// # Errors
    /// Fails if the certificate or key is unusable.
    pub fn add(&mut self, host: &HostPattern, chain: &[u8], key: &[u8]) -> Result<(), CertificateError> {
        let certificate = Arc::new(Certificate::parse(chain, key)?);
        self.by_host.entry(host.clone()).or_insert(Some(certificate));
        Ok(())
    }

    /// Returns the most specific hosts of the default rules for a server name, and their certificate unless they pass TLS through.
    pub(crate) fn find(&self, name: &str) -> Option<(&HostPattern, Option<&Arc<Certificate>>)> {
        let patterns = HostPattern::all_matching(name);
        let (pattern, certificate) = patterns.iter().find_map(|host| self.by_host.get_key_value(host))?;
        Some((pattern, certificate.as_ref()))
    }

    /// Returns the most specific hosts of the default rules for a server name, if those have the cluster's default certificate.
    pub(crate) fn fallback(&self, name: &str) -> Option<(&HostPattern, &Arc<Certificate>)> {
        let patterns = HostPattern::all_matching(name);
        let (pattern, certificate) = patterns.iter().find_map(|host| self.fallbacks.get_key_value(host))?;
        Some((pattern, certificate.as_ref()?))
    }

    pub(crate) fn of(&self, tls: &IngressTls) -> Option<&Arc<Certificate>> {
        let key = versions(tls);
        self.loaded.get(&key).or_else(|| self.kept.get(&key))
    }

    pub(crate) fn policy(&self, validation: &ClientValidation) -> Arc<ClientPolicy> {
        let known = self.policies.get(validation).cloned();
        known.unwrap_or_else(|| Arc::new(ClientPolicy::new(Some(validation))))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use gantry_model::spec::DataKind;
    use gantry_model::{Bytes64, Timestamp};

    use super::*;

    pub(crate) fn add_secret(snapshot: &mut IngressSnapshot, text: &str) -> SecretRef {
        let id = DataId(snapshot.secrets.len() as u64 + 1);
        let name = Name::new("shop").unwrap();
        let record = DataRecord {
            id,
            kind: DataKind::Secret,
            namespace: name.clone(),
            name: name.clone(),
            version: 1,
            data: Arc::new([("key".to_string(), Bytes64(text.into()))].into()),
            binary_keys: Vec::new(),
            labels: Default::default(),
            created_at: Timestamp(0),
        };
        snapshot.secrets.insert(id, Arc::new(record));
        SecretRef {
            id: Some(id),
            ..SecretRef::new(name)
        }
    }

    #[test]
    fn a_chain_is_stored_once_and_an_invalid_key_is_parsed_once() {
        let created = rcgen::generate_simple_self_signed(["a.test".to_string()]).unwrap();
        let mut snapshot = IngressSnapshot::default();
        let mut tls = IngressTls::from_secret(add_secret(&mut snapshot, &created.cert.pem()));
        let mut empty = Certificates::default();
        let mut all = Certificates::default();
        let mut loaded = Vec::new();
        for _ in 0..2 {
            tls.key = Some(add_secret(&mut snapshot, &created.signing_key.serialize_pem()));
            loaded.push(all.load(&empty, &snapshot, &tls).unwrap().unwrap());
        }
        assert!(Arc::ptr_eq(&loaded[0], &loaded[1]));
        tls.key = Some(add_secret(&mut snapshot, "no key"));
        let (Err(first), Err(second)) = (all.load(&empty, &snapshot, &tls), empty.load(&all, &snapshot, &tls)) else {
            panic!("the key was accepted");
        };
        assert!(Arc::ptr_eq(&first, &second));
    }

    #[test]
    fn an_oversized_chain_or_key_is_not_parsed() {
        let large = vec![b' '; PEM_BYTES_MAX + 1];
        for result in [Certificate::parse(&large, b""), Certificate::parse(b"", &large)] {
            assert!(matches!(result, Err(CertificateError::TooLarge)));
        }
    }

    #[test]
    fn a_mismatched_key_keeps_the_last_valid_certificate_of_the_same_secret() {
        let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["a.test".to_string()]).unwrap());
        let mut snapshot = IngressSnapshot::default();
        let [valid, mut broken] = [&own, &other].map(|pair| {
            let pem = [own.cert.pem(), pair.signing_key.serialize_pem()].concat();
            IngressTls::from_secret(add_secret(&mut snapshot, &pem))
        });
        let update = |previous: &Certificates, namespace: &str, tls: &IngressTls| {
            let mut next = Certificates::default();
            let (_, failure) = next.load_or_keep(previous, &snapshot, &Name::new(namespace).unwrap(), tls);
            (next, failure)
        };
        let (first, _) = update(&Certificates::default(), "shop", &valid);
        let (second, _) = update(&first, "shop", &broken);
        let (third, failure) = update(&second, "shop", &broken);
        assert!(Arc::ptr_eq(first.of(&valid).unwrap(), third.of(&broken).unwrap()));
        assert!(failure.unwrap().contains("the last valid certificate"));
        assert!(update(&third, "bank", &broken).0.of(&broken).is_none());
        broken.secret.id = None;
        assert!(update(&third, "shop", &broken).0.of(&broken).is_none());
    }
}
