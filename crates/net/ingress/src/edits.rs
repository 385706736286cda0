//! Changes of the headers of a request or response.

use gantry_model::spec::HeaderChanges;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

/// The error for an invalid change of a header.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error("invalid header name '{0}'")]
    Name(String),
    #[error("invalid value of the header {0}")]
    Value(HeaderName),
    #[error("the header {0} cannot be changed")]
    Reserved(HeaderName),
}

/// Headers to remove, and headers to append afterwards.
#[derive(Debug, Clone, Default)]
pub(crate) struct HeaderEdits {
    pub(crate) remove: Vec<HeaderName>,
    pub(crate) append: Vec<(HeaderName, HeaderValue)>,
}

impl HeaderEdits {
    pub(crate) fn none() -> &'static Self {
        static NONE: HeaderEdits = HeaderEdits {
            remove: Vec::new(),
            append: Vec::new(),
        };
        &NONE
    }

    /// Parses changes. Fails if one is invalid, or would write a header that only the ingress may write.
    pub(crate) fn new(changes: &HeaderChanges) -> Result<Self, HeaderError> {
        let name = |name: &str| HeaderName::try_from(name).map_err(|_| HeaderError::Name(name.to_string()));
        let field = |(text, value): &(String, String)| match (name(text)?, HeaderValue::from_bytes(value.as_bytes())) {
            (name, _) if is_framing(name.as_str()) => Err(HeaderError::Reserved(name)),
            (name, Err(_)) => Err(HeaderError::Value(name)),
            (name, Ok(value)) => Ok((name, value)),
        };
        let removed = changes.remove.iter().chain(changes.set.iter().map(|(name, _)| name));
        Ok(Self {
            remove: removed.map(|text| name(text)).collect::<Result<_, _>>()?,
            append: changes
                .set
                .iter()
                .chain(&changes.add)
                .map(field)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns whether a request header is removed. A client must not be able to supply it as `x_user` instead of `x-user`, which
    /// CGI and WSGI do not distinguish. PHP does the same with a dot, and some servers with all punctuation.
    pub(crate) fn removes(&self, name: &str) -> bool {
        let unified = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
        let mut removed = self.remove.iter().map(HeaderName::as_str);
        removed.any(|removed| removed.len() == name.len() && removed.bytes().map(unified).eq(name.bytes().map(unified)))
    }

    /// Returns the size of the appended headers, which each message has a copy of.
    pub(crate) fn bytes(&self) -> usize {
        self.append
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum()
    }

    /// Changes the headers of a response.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        for name in self.remove.iter().filter(|name| !is_framing(name.as_str())) {
            headers.remove(name);
        }
        for (name, value) in &self.append {
            headers.append(name, value.clone());
        }
    }
}

/// Returns whether a header is hop-by-hop.
pub(crate) fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade" | "proxy-authenticate"
    )
}

/// Returns whether only the ingress may write a header, because it delimits or addresses a message.
pub(crate) fn is_framing(name: &str) -> bool {
    is_hop_by_hop(name) || matches!(name, "host" | "content-length" | "te" | "expect")
}
