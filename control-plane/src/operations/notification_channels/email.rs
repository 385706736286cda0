//! Submits a message to an SMTP server.
//!
//! **Invariant:** STARTTLS is required, not opportunistic, so an attacker who removes the offer gets no password.

use std::time::{Duration, UNIX_EPOCH};

use gantry_dialer::{Dialer, Scheme, Target};
use gantry_model::notification::Receiver;
use gantry_rpc::task::spawn_blocking;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};
use url::Url;

use super::error::SendError;
use super::message::Message;
use super::receiver::{decode, mailbox, url_of};

/// Timeout for connecting to one address of the server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn send(dialer: Dialer, receiver: &Receiver, message: &Message<'_>) -> Result<(), SendError> {
    let email = compose(receiver, message)?;
    let url = url_of(receiver)?;
    let hello = ClientId::Domain(mailbox(&receiver.from)?.email.domain().to_string());
    let mut connection = connect(dialer, receiver, &url, &hello).await?;
    if !url.username().is_empty() {
        let password = String::from_utf8_lossy(&receiver.credential.0).into_owned();
        let credentials = Credentials::new(decode(url.username()), password);
        let result = connection.auth(DEFAULT_MECHANISMS, &credentials).await;
        result.map_err(|source| SendError::Login { source })?;
    }
    let result = connection.send(email.envelope(), &email.formatted()).await;
    result.map_err(SendError::NotAccepted)?;
    // The email is accepted, so a server that is slow to respond to QUIT must not cause a retry.
    drop(tokio::time::timeout(Duration::from_secs(1), connection.quit()).await);
    Ok(())
}

async fn connect(
    dialer: Dialer,
    receiver: &Receiver,
    url: &Url,
    hello: &ClientId,
) -> Result<AsyncSmtpConnection, SendError> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let mut tls = TlsParameters::builder(host.to_string());
    if !receiver.ca_pem.is_empty() {
        let roots = Certificate::from_pem(receiver.ca_pem.as_bytes())?;
        tls = tls
            .certificate_store(CertificateStore::None)
            .add_root_certificate(roots);
    }
    let (port, implicit, starttls) = match (url.scheme() == "smtps", receiver.is_plaintext) {
        (true, _) => (SUBMISSIONS_PORT, Some(tls.build()?), None),
        (false, false) => (SUBMISSION_PORT, None, Some(tls.build()?)),
        (false, true) => (SMTP_PORT, None, None),
    };
    let target = Target::new(Scheme::Other, host, url.port().unwrap_or(port));
    let resolved = spawn_blocking(move || dialer.resolve(&target)).await;
    let addresses = resolved??;
    let connecting =
        AsyncSmtpConnection::connect_tokio1(addresses.as_slice(), Some(CONNECT_TIMEOUT), hello, implicit, None);
    let mut connection = connecting.await?;
    if let Some(tls) = starttls {
        if !connection.can_starttls() {
            return Err(SendError::NoStartTls);
        }
        connection.starttls(tls, hello).await?;
    }
    Ok(connection)
}

fn compose(receiver: &Receiver, message: &Message<'_>) -> Result<lettre::Message, SendError> {
    let from = mailbox(&receiver.from)?;
    let mut builder = lettre::Message::builder()
        .message_id(Some(format!("<{}@{}>", message.id(), from.email.domain())))
        .date(UNIX_EPOCH + Duration::from_millis(message.notification.created_at.0))
        .from(from)
        .subject(message.title())
        .header(ContentType::TEXT_PLAIN);
    for recipient in &receiver.to {
        builder = builder.to(mailbox(recipient)?);
    }
    builder.body(message.text(usize::MAX)).map_err(SendError::InvalidEmail)
}
