//! Registry endpoints: the addresses of a registry and its mirrors, and their TLS requirements.

use url::Url;

use crate::error::{Cause, RequestTarget, Result};
use crate::options::{Options, registry_key};

/// Docker Hub's address.
const DOCKER_HOST: &str = "registry-1.docker.io";

/// The TLS requirement of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TlsPolicy {
    /// TLS with a certificate that is valid for the host.
    Verified,
    /// TLS with any certificate, falling back to plain HTTP.
    Insecure,
    /// Plain HTTP.
    Plain,
}

/// An address that serves a registry's content.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    /// `host[:port]`, used for credentials, certificates and messages.
    pub(crate) name: String,
    /// The base URL, including any path before `/v2/`. Its scheme is tried first.
    pub(crate) base: Url,
    pub(crate) tls_policy: TlsPolicy,
    /// Whether this is a mirror of another registry.
    pub(crate) is_mirror: bool,
}

impl Endpoint {
    /// Returns the endpoint of the registry itself.
    pub(crate) fn origin(registry: &str, options: &Options) -> Result<Self> {
        let name = registry_key(registry);
        let host = if name == "docker.io" {
            DOCKER_HOST
        } else {
            name.as_str()
        };
        let tls_policy = tls_policy_for(&name, options);
        let target = RequestTarget::new(registry, "", "address");
        Self::new(name.clone(), host, tls_policy, false).map_err(|cause| cause.at(&target))
    }

    /// Returns the endpoint that serves the registry's search.
    pub(crate) fn index(registry: &str, options: &Options) -> Result<Self> {
        let mut endpoint = Self::origin(registry, options)?;
        if endpoint.name == "docker.io" {
            endpoint
                .base
                .set_host(Some("index.docker.io"))
                .expect("the host is valid");
        }
        Ok(endpoint)
    }

    /// Returns the registry's mirrors, followed by the registry itself.
    pub(crate) fn for_pull(registry: &str, options: &Options) -> Result<Vec<Self>> {
        let mut endpoints = Vec::new();
        for address in options.mirrors.get(&registry_key(registry)).into_iter().flatten() {
            let target = RequestTarget::new(registry, "", format!("mirror {address}"));
            endpoints.push(Self::mirror(address, options).map_err(|cause| cause.at(&target))?);
        }
        endpoints.push(Self::origin(registry, options)?);
        Ok(endpoints)
    }

    fn mirror(address: &str, options: &Options) -> Result<Self, Cause> {
        let bare = address.split_once("://").map_or(address, |(_, rest)| rest);
        let name = bare.split('/').next().unwrap_or(bare).to_string();
        let tls_policy = match address.split_once("://").map(|(scheme, _)| scheme) {
            // An explicit `http://` opts in to plain HTTP.
            Some("http") => TlsPolicy::Plain,
            Some("https") | None => tls_policy_for(&name, options),
            Some(scheme) => {
                return Err(Cause::Configuration {
                    what: format!("mirror {address}"),
                    reason: format!("invalid scheme {scheme}: expected http or https"),
                });
            }
        };
        Self::new(name, bare.trim_end_matches('/'), tls_policy, true)
    }

    fn new(name: String, address: &str, tls_policy: TlsPolicy, is_mirror: bool) -> Result<Self, Cause> {
        let scheme = match tls_policy {
            TlsPolicy::Plain => "http",
            TlsPolicy::Verified | TlsPolicy::Insecure => "https",
        };
        let base = Url::parse(&format!("{scheme}://{address}/"));
        let base = base.map_err(|error| Cause::Configuration {
            what: format!("address {address}"),
            reason: error.to_string(),
        })?;
        Ok(Self {
            name,
            base,
            tls_policy,
            is_mirror,
        })
    }

    /// Returns a URL below `/v2/`. `path` consists of already validated names and digests, so it needs no escaping.
    pub(crate) fn url(&self, path: &str) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("{}v2/{path}", self.base.path()));
        url
    }
}

/// Determines the TLS policy from the configuration and Docker's exception for loopback.
pub(crate) fn tls_policy_for(name: &str, options: &Options) -> TlsPolicy {
    if options.plain_http.contains(name) {
        return TlsPolicy::Plain;
    }
    let has_ca = !options.ca_files.is_empty() || options.certs_dirs.iter().any(|dir| dir.join(name).is_dir());
    if options.insecure.contains(name) || (is_loopback(name) && !has_ca) {
        return TlsPolicy::Insecure;
    }
    TlsPolicy::Verified
}

/// Docker resolves the name and compares addresses; this accepts only names that cannot resolve to another host.
fn is_loopback(name: &str) -> bool {
    let Ok(url) = Url::parse(&format!("https://{name}/")) else {
        return false;
    };
    match url.host() {
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.is_loopback(),
        Some(url::Host::Domain(domain)) => domain == "localhost",
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(registry: &str, options: &Options) -> (String, TlsPolicy) {
        let endpoint = Endpoint::origin(registry, options).expect(registry);
        (endpoint.url("a/b/manifests/c").to_string(), endpoint.tls_policy)
    }

    #[test]
    fn registry_names_map_to_urls() {
        let options = Options::default();
        for (registry, address, tls_policy) in [
            (
                "docker.io",
                "https://registry-1.docker.io/v2/a/b/manifests/c",
                TlsPolicy::Verified,
            ),
            ("ghcr.io", "https://ghcr.io/v2/a/b/manifests/c", TlsPolicy::Verified),
            ("h:5000", "https://h:5000/v2/a/b/manifests/c", TlsPolicy::Verified),
            (
                "localhost:5000",
                "https://localhost:5000/v2/a/b/manifests/c",
                TlsPolicy::Insecure,
            ),
            (
                "127.9.9.9:1",
                "https://127.9.9.9:1/v2/a/b/manifests/c",
                TlsPolicy::Insecure,
            ),
            (
                "[::1]:5000",
                "https://[::1]:5000/v2/a/b/manifests/c",
                TlsPolicy::Insecure,
            ),
            (
                "127.0.0.1.example",
                "https://127.0.0.1.example/v2/a/b/manifests/c",
                TlsPolicy::Verified,
            ),
        ] {
            assert_eq!(
                origin(registry, &options),
                (address.to_string(), tls_policy),
                "{registry}"
            );
        }
    }

    #[test]
    fn tls_is_relaxed_only_where_configured() {
        let options = Options {
            insecure: ["old:5000".to_string()].into(),
            plain_http: ["plain:5000".to_string()].into(),
            ca_files: vec!["/ca.pem".into()],
            ..Options::default()
        };
        assert_eq!(origin("old:5000", &options).1, TlsPolicy::Insecure);
        assert_eq!(origin("old:5001", &options).1, TlsPolicy::Verified);
        assert_eq!(origin("plain:5000", &options).0, "http://plain:5000/v2/a/b/manifests/c");
        // The loopback exception does not apply once a CA is configured.
        assert_eq!(origin("localhost:5000", &options).1, TlsPolicy::Verified);
    }

    #[test]
    fn mirrors_come_first_and_in_order() {
        let mut options = Options::default();
        let mirrors = vec![
            "http://m1:5000".to_string(),
            "m2".to_string(),
            "https://m3/hub/".to_string(),
        ];
        options.mirrors.insert("docker.io".into(), mirrors);
        let endpoints = Endpoint::for_pull("docker.io", &options).expect("valid addresses");
        let shown: Vec<_> = endpoints.iter().map(|endpoint| endpoint.url("x").to_string()).collect();
        assert_eq!(
            shown,
            [
                "http://m1:5000/v2/x",
                "https://m2/v2/x",
                "https://m3/hub/v2/x",
                "https://registry-1.docker.io/v2/x"
            ]
        );
        options.mirrors.insert("docker.io".into(), vec!["ftp://m".to_string()]);
        assert!(Endpoint::for_pull("docker.io", &options).is_err());
    }
}
