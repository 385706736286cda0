//! The host and port of a connection.

use hyper::Uri;

use crate::ConnectError;

/// The protocol of a connection, which selects the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS.
    Https,
    /// Any other protocol. It never uses a proxy.
    Other,
}

/// What to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub(crate) scheme: Scheme,
    /// A name, or an address without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Target {
    /// Creates a target. An IPv6 address may be in brackets.
    #[must_use]
    pub fn new(scheme: Scheme, host: &str, port: u16) -> Self {
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        Self { scheme, host, port }
    }

    /// Returns the target of a URL.
    ///
    /// # Errors
    /// Fails unless it is an HTTP or HTTPS URL with a host.
    pub fn of(uri: &Uri) -> Result<Self, ConnectError> {
        let host = uri.host().ok_or(ConnectError::InvalidUrl)?;
        match uri.scheme_str() {
            Some("http") => Ok(Self::new(Scheme::Http, host, uri.port_u16().unwrap_or(80))),
            Some("https") => Ok(Self::new(Scheme::Https, host, uri.port_u16().unwrap_or(443))),
            _ => Err(ConnectError::InvalidUrl),
        }
    }

    /// Returns `HOST:PORT`, with brackets around an IPv6 address.
    pub(crate) fn authority(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    /// Returns whether `HOST[:PORT]` names this target. Without a port, it stands for those of HTTP and HTTPS.
    pub(crate) fn is_named_by(&self, name: &str) -> bool {
        let authority = self.authority();
        let host = authority.strip_suffix(":443").or(authority.strip_suffix(":80"));
        name.eq_ignore_ascii_case(&authority) || host.is_some_and(|host| name.eq_ignore_ascii_case(host))
    }
}
