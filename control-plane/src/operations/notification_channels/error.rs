//! Why a receiver is invalid, or has not accepted a message.

use gantry_dialer::{ConnectError, with_sources};
use lettre::transport::smtp;

use super::SEND_TIMEOUT;

/// An invalid setting of a receiver.
#[derive(Debug, thiserror::Error)]
pub enum ReceiverError {
    #[error("has a password both in its URL and in --password-file")]
    TwoPasswords,
    #[error("has a password but no user; write the URL as SCHEME://USER@HOST")]
    NoUser,
    #[error("has both a user and a token; use one of them")]
    UserAndToken,
    #[error("its token has a space or a character outside ASCII")]
    InvalidToken,
    #[error("--from, --to and --no-tls apply only to email")]
    EmailOptions,
    #[error("its URL has no topic; write it as https://HOST/TOPIC")]
    NoTopic,
    #[error("invalid signing secret: expected whsec_ and 24 to 64 bytes in base64")]
    InvalidSigningSecret,
    #[error("has no recipient; add --to ADDRESS")]
    NoRecipient,
    #[error("has no sender; add --from ADDRESS")]
    NoSender,
    #[error("--token-file and --signing-secret-file do not apply to email")]
    HttpOptions,
    #[error("--no-tls applies only to smtp:// without a user, so that no password is sent unencrypted")]
    Plaintext,
    #[error("has a user but no password; add --password-file")]
    NoPassword,
    #[error("invalid email address '{address}': expected USER@DOMAIN")]
    InvalidAddress { address: String },
    #[error("invalid URL: {source}")]
    InvalidUrl { source: url::ParseError },
}

/// Why an attempt to send a message has failed.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Receiver(#[from] ReceiverError),
    #[error("failed to log in: {source}")]
    Login { source: smtp::Error },
    #[error("the server does not offer STARTTLS; use smtps://, or --no-tls for a local relay")]
    NoStartTls,
    #[error("the server has not accepted the email: {0}")]
    NotAccepted(smtp::Error),
    #[error(transparent)]
    InvalidEmail(lettre::error::Error),
    #[error(transparent)]
    Smtp(#[from] smtp::Error),
    #[error(transparent)]
    Resolve(#[from] ConnectError),
    #[error(transparent)]
    ResolverTask(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("invalid request: {source}")]
    InvalidRequest { source: hyper::http::Error },
    #[error("{}", ConnectError::of(.0).map_or_else(|| with_sources(.0), ToString::to_string))]
    Request(hyper_util::client::legacy::Error),
    #[error("the response has the status {0}")]
    Status(hyper::StatusCode),
    #[error("no response within {} s", SEND_TIMEOUT.as_secs())]
    Timeout,
}

impl SendError {
    /// Returns whether the receiver may object to the content, as a spam filter or a size limit does.
    pub(super) fn may_concern_content(&self) -> bool {
        matches!(self, Self::NotAccepted(error) if error.is_permanent())
            || matches!(self, Self::Status(status) if matches!(status.as_u16(), 400 | 403 | 413 | 422))
    }
}
