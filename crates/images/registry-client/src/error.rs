//! Registry client errors and their user-facing messages.

use std::fmt;

use gantry_dialer::Refusal;
use gantry_model::{ApiError, ByteSize, Digest, ErrorCode};
use hyper::StatusCode;

/// Result of an operation on a registry.
pub type Result<T, E = DistributionError> = std::result::Result<T, E>;

/// The object of a request and the registry that it was sent to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestTarget {
    /// The host and port from the reference, or those of a mirror.
    pub registry: String,
    /// Empty for registry-wide requests.
    pub repository: String,
    /// The object, such as `manifest v1` or `blob sha256:…`.
    pub what: String,
}

impl RequestTarget {
    pub(crate) fn new(registry: &str, repository: &str, what: impl Into<String>) -> Self {
        Self {
            registry: registry.to_string(),
            repository: repository.to_string(),
            what: what.into(),
        }
    }
}

impl fmt::Display for RequestTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.repository.is_empty() {
            return write!(formatter, "{} at registry {}", self.what, self.registry);
        }
        write!(formatter, "{} of {}/{}", self.what, self.registry, self.repository)
    }
}

/// A failed operation on a registry.
#[derive(Debug, thiserror::Error)]
#[error("{target}: {cause}")]
pub struct DistributionError {
    /// The object and registry of the failed request.
    pub target: Box<RequestTarget>,
    /// The cause of the failure.
    pub cause: Cause,
}

/// The cause of a failed registry operation.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// Connecting to the host failed.
    #[error("failed to connect to {host}: {reason}")]
    Connect {
        /// Host and port.
        host: String,
        /// The resolver or OS error.
        reason: String,
    },
    /// The registry, its token service or the target of a redirect is at an address that users may not reach.
    #[error("{0}")]
    Refused(Refusal),
    /// The host's certificate is untrusted, or the host requires a client certificate.
    #[error("TLS connection to {host} failed: {reason}")]
    Tls {
        /// Host and port.
        host: String,
        /// The TLS library's error.
        reason: String,
    },
    /// The host speaks plain HTTP where TLS was expected.
    #[error("{host} responded with plain HTTP instead of TLS")]
    PlainHttp {
        /// Host and port.
        host: String,
    },
    /// The connection was lost.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
    /// No data was transferred for too long.
    #[error("transfer stalled for {seconds} s")]
    Stalled {
        /// The duration of the stall.
        seconds: u64,
    },
    /// The registry denied access.
    #[error("access denied ({status}{})", shown(.message))]
    Denied {
        /// 401 or 403.
        status: StatusCode,
        /// The registry's error message.
        message: String,
        /// Whether credentials were sent.
        logged_in: bool,
    },
    /// The registry does not have the object.
    #[error("not found ({status}{})", shown(.message))]
    NotFound {
        /// 404.
        status: StatusCode,
        /// The registry's error message.
        message: String,
    },
    /// Too many requests.
    #[error("rate limited by the registry ({status}{}){}", shown(.message), after(.wait_seconds))]
    RateLimited {
        /// 429, or 503 with `Retry-After`.
        status: StatusCode,
        /// The registry's error message.
        message: String,
        /// The delay requested by the registry.
        wait_seconds: Option<u64>,
    },
    /// The registry returned any other error.
    #[error("registry returned {status}{}", shown(.message))]
    Status {
        /// The status.
        status: StatusCode,
        /// The registry's error message.
        message: String,
    },
    /// A response that is not from a registry, such as a proxy's error page or a captive portal.
    #[error("not a registry response ({status}): {media_type}{}", shown(.start))]
    NotARegistry {
        /// The status.
        status: StatusCode,
        /// The `Content-Type`.
        media_type: String,
        /// The start of the body.
        start: String,
    },
    /// A response that violates the specification.
    #[error("invalid registry response: {reason}")]
    Malformed {
        /// The reason.
        reason: String,
    },
    /// Content does not match its digest.
    #[error("digest mismatch: got {found}, expected {expected}")]
    DigestMismatch {
        /// The requested digest.
        expected: Digest,
        /// The digest of the received content.
        found: Digest,
    },
    /// Content does not match its declared size.
    #[error("size mismatch: got {found} bytes, expected {expected}")]
    SizeMismatch {
        /// From the descriptor or the header.
        expected: u64,
        /// The size received or announced.
        found: u64,
    },
    /// A document that is too large to be held in memory.
    #[error("larger than {}", ByteSize(*.limit))]
    TooLarge {
        /// In bytes.
        limit: u64,
    },
    /// Too many redirects.
    #[error("stopped after {count} redirects, the last to {to}")]
    RedirectLoop {
        /// The number of redirects.
        count: usize,
        /// Scheme and host of the last redirect.
        to: String,
    },
    /// A redirect or token service that would downgrade from TLS.
    #[error("refusing insecure redirect to {to}, which does not use TLS")]
    UnsafeRedirect {
        /// Scheme and host.
        to: String,
    },
    /// The configuration for this registry is invalid.
    #[error("{what}: {reason}")]
    Configuration {
        /// The file or setting.
        what: String,
        /// The reason.
        reason: String,
    },
    /// The image is not available for the platform.
    #[error("no image for {wanted}; available: {available}")]
    NoPlatform {
        /// The requested platform.
        wanted: String,
        /// The available platforms.
        available: String,
    },
    /// The local image store failed.
    #[error("{0}")]
    Store(Box<ApiError>),
}

fn shown(message: &str) -> String {
    if message.is_empty() {
        return String::new();
    }
    format!(": {message}")
}

fn after(seconds: &Option<u64>) -> String {
    seconds.map_or_else(String::new, |seconds| format!("; retry after {seconds} s"))
}

impl Cause {
    pub(crate) fn at(self, target: &RequestTarget) -> DistributionError {
        DistributionError {
            target: Box::new(target.clone()),
            cause: self,
        }
    }

    pub(crate) fn malformed(reason: impl Into<String>) -> Self {
        Self::Malformed { reason: reason.into() }
    }

    /// Returns whether a retry may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Self::Connect { .. }
            | Self::ConnectionLost(_)
            | Self::Stalled { .. }
            | Self::RateLimited { .. }
            | Self::SizeMismatch { .. } => true,
            Self::Status { status, .. } => is_transient(*status),
            // A proxy in front of a restarting registry serves its own error page.
            Self::NotARegistry { status, .. } => is_transient(*status),
            Self::Tls { .. }
            | Self::PlainHttp { .. }
            | Self::Denied { .. }
            | Self::NotFound { .. }
            | Self::Malformed { .. }
            | Self::DigestMismatch { .. }
            | Self::TooLarge { .. }
            | Self::RedirectLoop { .. }
            | Self::UnsafeRedirect { .. }
            | Self::Refused(_)
            | Self::Configuration { .. }
            | Self::NoPlatform { .. }
            | Self::Store(_) => false,
        }
    }

    /// Returns the API error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Connect { .. } | Self::ConnectionLost(_) | Self::RedirectLoop { .. } => ErrorCode::Unavailable,
            Self::Status { status, .. } if status.is_server_error() => ErrorCode::Unavailable,
            Self::Stalled { .. } => ErrorCode::Timeout,
            Self::Denied { .. } => ErrorCode::Denied,
            Self::NotFound { .. } | Self::NoPlatform { .. } => ErrorCode::NotFound,
            Self::RateLimited { .. } => ErrorCode::Exhausted,
            Self::Status { .. }
            | Self::Tls { .. }
            | Self::PlainHttp { .. }
            | Self::NotARegistry { .. }
            | Self::Malformed { .. }
            | Self::DigestMismatch { .. }
            | Self::SizeMismatch { .. }
            | Self::TooLarge { .. }
            | Self::UnsafeRedirect { .. }
            | Self::Refused(_)
            | Self::Configuration { .. } => ErrorCode::Invalid,
            Self::Store(error) => error.code,
        }
    }

    fn hint(&self, target: &RequestTarget) -> String {
        let registry = &target.registry;
        match self {
            Self::Connect { .. } => {
                "check the registry's name and port and this node's network connectivity, then retry".to_string()
            }
            Self::Tls { host, .. } => format!(
                "if {host} uses a private CA, put the CA certificate in /etc/docker/certs.d/{host}/ca.crt or \
                 /etc/gantry/certs.d/{host}/ca.crt"
            ),
            Self::PlainHttp { .. } => {
                "use --plain-http if this is intended; passwords and images are then sent unencrypted".to_string()
            }
            Self::ConnectionLost(_) | Self::Stalled { .. } => {
                "retry; downloaded data is kept and only the rest is fetched".to_string()
            }
            Self::Denied { logged_in: true, .. } => {
                format!("check the account's permissions, or log in with another account: gantry login {registry}")
            }
            Self::Denied { logged_in: false, .. } => {
                format!("check the name; if the repository is private, log in: gantry login {registry}")
            }
            Self::NotFound { .. } => "check the name and the tag".to_string(),
            Self::RateLimited { .. } => {
                format!("wait, log in for a higher limit (gantry login {registry}), or use a mirror")
            }
            Self::Status { status, .. } if status.is_server_error() => {
                "the registry had a server error; check its logs or retry later".to_string()
            }
            Self::NotARegistry { .. } => {
                format!("check that {registry} is a registry and that no proxy or login page intercepts requests")
            }
            Self::DigestMismatch { .. } | Self::SizeMismatch { .. } => {
                "the registry or a proxy is corrupting content; push the image again or use another mirror".to_string()
            }
            Self::RedirectLoop { .. } | Self::Malformed { .. } | Self::Status { .. } => {
                format!("report it to the operator of {registry}")
            }
            Self::UnsafeRedirect { .. } => {
                "ask the operator to serve it over TLS, or configure the registry as insecure if its network is trusted"
                    .to_string()
            }
            Self::TooLarge { .. } => "this is too large for an image manifest; check the name".to_string(),

            Self::Configuration { .. } => "fix the configuration".to_string(),
            Self::NoPlatform { .. } => {
                "select an available platform with --platform, or build the image for this platform".to_string()
            }
            Self::Refused(_) | Self::Store(_) => String::new(),
        }
    }
}

/// Returns whether a status indicates a transient failure.
pub(crate) fn is_transient(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::REQUEST_TIMEOUT
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::INTERNAL_SERVER_ERROR
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

impl DistributionError {
    /// Converts the error to a user-facing API error.
    #[must_use]
    pub fn to_api_error(&self) -> ApiError {
        if let Cause::Store(error) = &self.cause {
            return ApiError::clone(error);
        }
        ApiError::new(self.cause.code(), self.target.to_string(), self.cause.to_string())
            .hint(self.cause.hint(&self.target))
    }
}

impl From<DistributionError> for ApiError {
    fn from(error: DistributionError) -> Self {
        error.to_api_error()
    }
}
