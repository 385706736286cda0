//! Registry protocol errors (OCI distribution specification, "Error Codes").

use axum::http::StatusCode;
use gantry_model::{ApiError, ErrorCode};

/// An error code of the specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The repository has no such blob.
    BlobUnknown,
    /// The upload request is invalid.
    BlobUploadInvalid,
    /// The upload does not exist.
    BlobUploadUnknown,
    /// The digest is malformed or does not match the content.
    DigestInvalid,
    /// A manifest references a blob or manifest that the repository does not have.
    ManifestBlobUnknown,
    /// The manifest is invalid.
    ManifestInvalid,
    /// The repository has no such manifest.
    ManifestUnknown,
    /// The repository name is invalid.
    NameInvalid,
    /// The repository does not exist.
    NameUnknown,
    /// The content does not match its declared length.
    SizeInvalid,
    /// The caller is not authenticated.
    Unauthorized,
    /// The caller lacks permission.
    Denied,
    /// The operation is not supported.
    Unsupported,
    /// Too many requests.
    TooManyRequests,
    /// A chunk does not start at the end of the upload, or a range is outside the content.
    RangeInvalid,
    /// The content is too large.
    TooLarge,
    /// The service is temporarily unavailable; a retry may succeed.
    Unavailable,
    /// An internal error.
    Internal,
}

impl Code {
    /// Returns the code as it appears in error responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BlobUnknown => "BLOB_UNKNOWN",
            Self::BlobUploadInvalid | Self::RangeInvalid => "BLOB_UPLOAD_INVALID",
            Self::BlobUploadUnknown => "BLOB_UPLOAD_UNKNOWN",
            Self::DigestInvalid => "DIGEST_INVALID",
            Self::ManifestBlobUnknown => "MANIFEST_BLOB_UNKNOWN",
            Self::ManifestInvalid => "MANIFEST_INVALID",
            Self::ManifestUnknown => "MANIFEST_UNKNOWN",
            Self::NameInvalid => "NAME_INVALID",
            Self::NameUnknown => "NAME_UNKNOWN",
            Self::SizeInvalid | Self::TooLarge => "SIZE_INVALID",
            Self::Unauthorized => "UNAUTHORIZED",
            Self::Denied => "DENIED",
            Self::Unsupported => "UNSUPPORTED",
            Self::TooManyRequests => "TOOMANYREQUESTS",
            Self::Unavailable => "UNAVAILABLE",
            Self::Internal => "UNKNOWN",
        }
    }

    /// Returns the corresponding HTTP status.
    #[must_use]
    pub const fn status(self) -> StatusCode {
        match self {
            Self::BlobUploadInvalid
            | Self::DigestInvalid
            | Self::ManifestInvalid
            | Self::NameInvalid
            | Self::SizeInvalid => StatusCode::BAD_REQUEST,
            Self::BlobUnknown
            | Self::BlobUploadUnknown
            | Self::ManifestBlobUnknown
            | Self::ManifestUnknown
            | Self::NameUnknown => StatusCode::NOT_FOUND,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::Unsupported => StatusCode::METHOD_NOT_ALLOWED,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::RangeInvalid => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// An error response of the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryError {
    /// The machine-readable code.
    pub code: Code,
    /// The human-readable message.
    pub message: String,
}

impl RegistryError {
    /// Creates an error.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

impl From<ApiError> for RegistryError {
    /// Converts failures that are unrelated to the request's content. Other failures are mapped where they occur.
    fn from(error: ApiError) -> Self {
        let code = match error.code {
            ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Conflict => Code::Unavailable,
            ErrorCode::Exhausted => Code::TooManyRequests,
            ErrorCode::Denied => Code::Denied,
            ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::AlreadyExists | ErrorCode::Internal => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}
