//! Errors of certificate and identity operations.

use std::path::PathBuf;

use gantry_model::{ApiError, ErrorCode};

/// A failed operation on keys, certificates or their files.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// Key generation failed.
    #[error("failed to generate a key pair: {0}")]
    GenerateKey(rcgen::Error),
    /// A certificate could not be signed.
    #[error("failed to sign a certificate for {subject}: {source}")]
    Sign {
        /// The certificate's subject.
        subject: String,
        /// The cause.
        source: rcgen::Error,
    },
    /// The CA key or certificate is corrupt.
    #[error("failed to load the CA: {0}")]
    LoadCa(rcgen::Error),
    /// A CSR is malformed or not signed by its own key.
    #[error("invalid certificate request: {0}")]
    Request(rcgen::Error),
    /// The key of a CSR uses an unsupported algorithm.
    #[error("invalid certificate request: the key is not ECDSA P-256, or for a user RSA with SHA-256")]
    RequestKey,
    /// A requested host name is invalid or reserved for members.
    #[error("invalid host name or address '{0}' for a certificate")]
    HostName(String),
    /// A PEM text lacks an expected block.
    #[error("no {what} in the PEM text")]
    Pem {
        /// The expected block.
        what: &'static str,
    },
    /// A certificate cannot be parsed.
    #[error("failed to parse the certificate: {0}")]
    Certificate(String),
    /// A certificate does not have the form that the CA issues.
    #[error("the certificate has no {0}, so it was not issued by a gantry cluster")]
    Foreign(&'static str),
    /// A file of an identity could not be read.
    #[error("failed to read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// An identity file is not PEM text.
    #[error("{} is corrupt, or is encrypted because the cluster has an unlock key", path.display())]
    NotText {
        /// The file.
        path: PathBuf,
    },
    /// A file of an identity could not be written.
    #[error("failed to write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

impl From<PkiError> for ApiError {
    fn from(error: PkiError) -> Self {
        let code = match &error {
            PkiError::Request(_) | PkiError::RequestKey | PkiError::HostName(_) => ErrorCode::Invalid,
            PkiError::Read { source, .. } if source.kind() == std::io::ErrorKind::NotFound => ErrorCode::NotFound,
            PkiError::GenerateKey(_)
            | PkiError::Sign { .. }
            | PkiError::LoadCa(_)
            | PkiError::Pem { .. }
            | PkiError::Certificate(_)
            | PkiError::Foreign(_)
            | PkiError::Read { .. }
            | PkiError::NotText { .. }
            | PkiError::Write { .. } => ErrorCode::Internal,
        };
        ApiError::new(code, "identity", error.to_string())
    }
}
