//! Why a connection could not be established.

use std::io;

use gantry_model::ApiError;
use rustls::CertificateError;

use crate::limits::CONNECT_TIMEOUT;

/// A failure to establish a connection; nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectFailure {
    /// The connection was refused or unroutable, or the name did not resolve.
    #[error("{address}: {}", describe_io_error(source))]
    Network {
        /// The target address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The connection attempt timed out.
    #[error("{address}: no response within {} s", CONNECT_TIMEOUT.as_secs())]
    Timeout {
        /// The target address.
        address: String,
    },
    /// The peer responded but is not the expected member of this cluster.
    #[error("{address}: {}", describe_tls_error(source, expected))]
    Tls {
        /// The target address.
        address: String,
        /// The expected certificate name.
        expected: String,
        /// The cause.
        source: io::Error,
    },
    /// An agent is reachable neither directly nor through a reverse tunnel.
    #[error("{direct}; a reverse tunnel failed too: {reason}")]
    NoTunnel {
        /// Why the direct connection failed.
        direct: Box<ConnectFailure>,
        /// Why the tunnel failed.
        reason: String,
    },
}

impl ConnectFailure {
    /// Converts the failure into a user-facing error about `object`.
    #[must_use]
    pub fn to_error(&self, object: &str) -> ApiError {
        match self {
            Self::Network { source, address } if address.starts_with("127.") => {
                ApiError::unavailable(object, describe_io_error(source)).hint(
                    "check the address, and that gantry is running on this machine: `gantry dev` or `gantry server`",
                )
            }
            Self::Network { source, .. } => ApiError::unavailable(object, describe_io_error(source))
                .hint("check the address, that gantry is running there, and that no firewall blocks the connection"),
            Self::Timeout { .. } => {
                let reason = format!("no response within {} s", CONNECT_TIMEOUT.as_secs());
                ApiError::unavailable(object, reason).hint("check the address, and that no firewall drops the packets")
            }
            Self::Tls { source, expected, .. } => ApiError::unavailable(object, describe_tls_error(source, expected))
                .hint(
                    "check that the address is a server of this cluster and that both machines' clocks are correct; \
                     whatever missed a CA rotation must join again",
                ),
            Self::NoTunnel { direct, reason } => {
                let mut error = direct.to_error(object);
                error.reason = format!("{}; a reverse tunnel failed too: {reason}", error.reason);
                error
            }
        }
    }

    /// Returns whether the peer presented a certificate from an unexpected CA.
    pub(crate) fn is_foreign_ca(&self) -> bool {
        match self {
            Self::Tls { source, .. } => matches!(
                tls_error(source),
                Some(rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature
                ))
            ),
            Self::Network { .. } | Self::Timeout { .. } => false,
            Self::NoTunnel { direct, .. } => direct.is_foreign_ca(),
        }
    }
}

fn describe_io_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_string(),
        io::ErrorKind::ConnectionReset => "connection reset".to_string(),
        io::ErrorKind::HostUnreachable => "no route to host".to_string(),
        io::ErrorKind::NetworkUnreachable => "network unreachable".to_string(),
        _ => {
            let text = error.to_string();
            let plain = text.split(" (os error").next().unwrap_or_default();
            plain.to_string()
        }
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

fn describe_tls_error(error: &io::Error, expected: &str) -> String {
    match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "its certificate is not from the expected cluster".to_string()
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => format!("it is not the expected member ({expected})"),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "its certificate has expired".to_string(),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        )) => "its certificate is not valid yet".to_string(),
        Some(rustls::Error::InvalidCertificate(CertificateError::Revoked)) => {
            "it was removed from the cluster".to_string()
        }
        Some(rustls::Error::InvalidMessage(_)) => "it does not speak TLS".to_string(),
        Some(other) => format!("TLS handshake failed: {other}"),
        None => format!("TLS handshake failed: {}", describe_io_error(error)),
    }
}
