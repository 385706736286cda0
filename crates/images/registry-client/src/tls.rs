//! TLS configuration for registries: system CAs, per-registry private CAs and client certificates.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_dialer::TlsSettings;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;

use crate::endpoint::TlsPolicy;
use crate::error::Cause;
use crate::options::Options;

/// Reads and checks the TLS settings for one host (`host[:port]`).
pub(crate) fn settings(name: &str, tls_policy: TlsPolicy, options: &Options) -> Result<TlsSettings, Cause> {
    let files = CertFiles::load(name, options)?;
    let mut settings = TlsSettings::default();
    match tls_policy {
        TlsPolicy::Verified | TlsPolicy::Plain => settings.authorities = authorities(&files, options)?,
        TlsPolicy::Insecure => settings.is_insecure = true,
    }
    if let Some((certificate, key)) = &files.identity {
        let chain = certificates(certificate)?;
        let key_der = PrivateKeyDer::from_pem_file(key).map_err(|error| in_file(key, &error))?;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        CertifiedKey::from_der(chain.clone(), key_der.clone_key(), &provider)
            .map_err(|error| in_file(certificate, &error))?;
        settings.identity = Some((chain, key_der));
    }
    Ok(settings)
}

/// The files in a registry's certificate directories.
#[derive(Default)]
struct CertFiles {
    ca_certs: Vec<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

impl CertFiles {
    /// Follows Docker's layout: every `*.crt` is a CA certificate, and every `*.cert` is a client certificate with a
    /// matching `*.key`.
    fn load(name: &str, options: &Options) -> Result<Self, Cause> {
        let mut files = Self::default();
        for dir in &options.certs_dirs {
            let Ok(entries) = fs::read_dir(dir.join(name)) else {
                continue;
            };
            let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
            paths.sort();
            for path in paths {
                match path.extension().and_then(|extension| extension.to_str()) {
                    Some("crt") => files.ca_certs.push(path),
                    Some("cert") => {
                        let key = path.with_extension("key");
                        if !key.is_file() {
                            return Err(Cause::Configuration {
                                what: path.display().to_string(),
                                reason: format!("missing key file {}", key.display()),
                            });
                        }
                        files.identity = Some((path, key));
                    }
                    _ => {}
                }
            }
        }
        Ok(files)
    }
}

fn authorities(files: &CertFiles, options: &Options) -> Result<Vec<CertificateDer<'static>>, Cause> {
    let mut authorities = Vec::new();
    for path in options.ca_files.iter().chain(&files.ca_certs) {
        for certificate in certificates(path)? {
            let checked = RootCertStore::empty().add(certificate.clone());
            checked.map_err(|error| in_file(path, &error))?;
            authorities.push(certificate);
        }
    }
    Ok(authorities)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Cause> {
    let pems = CertificateDer::pem_file_iter(path).map_err(|error| in_file(path, &error))?;
    let certificates: Vec<_> = pems.collect::<Result<_, _>>().map_err(|error| in_file(path, &error))?;
    if certificates.is_empty() {
        return Err(configuration(
            &path.display().to_string(),
            &"no certificate found in the file",
        ));
    }
    Ok(certificates)
}

fn in_file(path: &Path, reason: &dyn std::fmt::Display) -> Cause {
    configuration(&path.display().to_string(), reason)
}

fn configuration(what: &str, reason: &dyn std::fmt::Display) -> Cause {
    Cause::Configuration {
        what: what.to_string(),
        reason: reason.to_string(),
    }
}
