//! `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, as interpreted by curl, Go and therefore Docker.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, Uri};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use crate::{Scheme, Target};

/// The proxy configuration.
#[derive(Clone)]
pub struct Proxies {
    matcher: Arc<Matcher>,
}

impl Default for Proxies {
    fn default() -> Self {
        Self::new(None, None, None)
    }
}

impl Proxies {
    /// Reads the environment variables. An invalid proxy URL is ignored with a warning.
    #[must_use]
    pub fn from_env() -> Self {
        let get = |names: [&str; 2]| {
            let found = names.iter().find_map(|name| std::env::var(name).ok());
            found.filter(|value| !value.is_empty())
        };
        Self::new(
            get(["HTTP_PROXY", "http_proxy"]).as_deref(),
            get(["HTTPS_PROXY", "https_proxy"]).as_deref(),
            get(["NO_PROXY", "no_proxy"]).as_deref(),
        )
    }

    /// Parses the values of the three variables.
    #[must_use]
    pub fn new(http: Option<&str>, https: Option<&str>, no_proxy: Option<&str>) -> Self {
        let rules: Vec<&str> = no_proxy.unwrap_or_default().split(',').map(no_proxy_rule).collect();
        let http = http.and_then(proxy_url).unwrap_or_default();
        let https = https.and_then(proxy_url).unwrap_or_default();
        let matcher = Matcher::builder().http(http).https(https).no(rules.join(","));
        Self {
            matcher: Arc::new(matcher.build_lossy()),
        }
    }

    /// Adds the proxy's credentials to a plain HTTP request that goes through it. A TLS tunnel sends them in `CONNECT`.
    pub fn authorize<B>(&self, request: &mut Request<B>) {
        let uri = request.uri();
        let host = uri.host().filter(|_| uri.scheme_str() == Some("http"));
        let proxy = host.and_then(|host| self.proxy_for(false, host.trim_matches(['[', ']'])));
        if let Some(credentials) = proxy.as_ref().and_then(Intercept::basic_auth) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }
    }

    /// Returns whether the target is reached through a proxy on this machine's loopback interface.
    #[must_use]
    pub fn is_on_loopback(&self, target: &Target) -> bool {
        let proxy = self.proxy_for_target(target);
        let host = proxy.as_ref().and_then(|proxy| proxy.uri().host()).unwrap_or_default();
        let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    }

    pub(crate) fn proxy_for_target(&self, target: &Target) -> Option<Intercept> {
        match target.scheme {
            Scheme::Http => self.proxy_for(false, &target.host),
            Scheme::Https => self.proxy_for(true, &target.host),
            Scheme::Other => None,
        }
    }

    /// Returns the proxy for a name or an address without brackets. Loopback hosts are never proxied.
    fn proxy_for(&self, is_tls: bool, host: &str) -> Option<Intercept> {
        if host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
            return None;
        }
        let scheme = if is_tls { "https" } else { "http" };
        let uri = if host.contains(':') {
            format!("{scheme}://[{host}]")
        } else {
            format!("{scheme}://{host}")
        };
        self.matcher.intercept(&uri.parse::<Uri>().ok()?)
    }
}

/// Normalizes a proxy's URL. Only plain HTTP proxies are supported.
fn proxy_url(text: &str) -> Option<String> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = url::Url::parse(&format!("{scheme}{text}")).ok();
    let url = url.filter(|url| url.scheme() == "http");
    if url.is_none() {
        tracing::warn!("ignoring invalid proxy URL in the environment: expected http://host:port");
    }
    url.map(String::from)
}

/// Rewrites the forms of a `NO_PROXY` entry that Go accepts and [`Matcher`] does not.
fn no_proxy_rule(text: &str) -> &str {
    match text.trim() {
        "*" => "*,0.0.0.0/0,::/0",
        rule => rule.trim_start_matches("*.").trim_matches(['[', ']']),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses_proxy(proxies: &Proxies, host: &str) -> bool {
        proxies.proxy_for(true, host).is_some()
    }

    #[test]
    fn only_proxied_plain_requests_carry_credentials() {
        let proxies = Proxies::new(Some("u:p@proxy:3128"), Some("u:p@proxy:3128"), Some("nas.lan"));
        for (url, expected) in [
            ("http://example.com/a", Some("Basic dTpw")),
            ("https://example.com/a", None),
            ("http://nas.lan/a", None),
            ("http://[::1]/a", None),
        ] {
            let mut request = Request::get(url).body(()).expect("a valid URL");
            proxies.authorize(&mut request);
            let sent = request.headers().get(PROXY_AUTHORIZATION);
            assert_eq!(sent.and_then(|value| value.to_str().ok()), expected, "{url}");
        }
    }

    #[test]
    fn no_proxy_matches_hosts_domains_and_networks() {
        let proxies = Proxies::new(
            None,
            Some("proxy:3128"),
            Some("corp.example, .lan,10.0.0.0/8,fd00::/8,192.168.1.5"),
        );
        for host in [
            "corp.example",
            "a.corp.example",
            "nas.lan",
            "10.9.8.7",
            "fd12::1",
            "192.168.1.5",
        ] {
            assert!(!uses_proxy(&proxies, host), "{host}");
        }
        for host in ["notcorp.example", "11.0.0.1", "fe80::1", "192.168.1.6", "ghcr.io"] {
            assert!(uses_proxy(&proxies, host), "{host}");
        }
        assert!(
            !uses_proxy(&proxies, "localhost") && !uses_proxy(&proxies, "127.0.0.2") && !uses_proxy(&proxies, "::1")
        );
        assert!(
            proxies.proxy_for(false, "ghcr.io").is_none(),
            "the proxy applies only to TLS"
        );
        for (rule, host) in [
            ("*", "ghcr.io"),
            ("*", "10.0.0.1"),
            ("*.lan", "nas.lan"),
            ("[fd00::1]", "fd00::1"),
        ] {
            assert!(
                !uses_proxy(&Proxies::new(None, Some("proxy"), Some(rule)), host),
                "{rule}"
            );
        }
    }
}
