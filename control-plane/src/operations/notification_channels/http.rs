//! Posts a message, signed as in Standard Webhooks 1.0. Redirects are not followed.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use gantry_dialer::{Connector, Dialer};
use gantry_model::Timestamp;
use gantry_model::notification::{MessageFormat, Receiver};
use hmac::{Hmac, KeyInit, Mac};
use http_body_util::Full;
use hyper::Request;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use sha2::Sha256;
use url::Position;

use super::error::SendError;
use super::message::Message;
use super::receiver::{decode, url_of};
use crate::operations::webhook_client;

/// Timeout for name resolution, TCP and TLS.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);

/// With the title, this stays below the 2,000 characters that Discord's Slack-compatible webhooks accept.
const SLACK_BYTES_MAX: usize = 1500;

/// ntfy turns a message of more than 4,096 bytes into an attachment.
const NTFY_BYTES_MAX: usize = 3900;

pub async fn send(dialer: Dialer, receiver: &Receiver, message: &Message<'_>, now: Timestamp) -> Result<(), SendError> {
    let mut request = request(receiver, message, now)?.map(|body| Full::new(Bytes::from(body)));
    dialer.proxies().authorize(&mut request);
    let connector = Connector {
        dialer,
        tls: Arc::new(tls_config(&receiver.ca_pem)?),
        timeout: CONNECT_TIMEOUT,
    };
    let client = connector.into_client::<Full<Bytes>>();
    let status = client.request(request).await.map_err(SendError::Request)?.status();
    if !status.is_success() {
        return Err(SendError::Status(status));
    }
    Ok(())
}

fn request(receiver: &Receiver, message: &Message<'_>, now: Timestamp) -> Result<Request<String>, SendError> {
    let url = url_of(receiver)?;
    let uri = format!(
        "{}://{}",
        url.scheme(),
        &url[Position::BeforeHost..Position::AfterQuery]
    );
    let mut request = Request::post(uri).header("user-agent", concat!("gantry/", env!("CARGO_PKG_VERSION")));
    let credential = String::from_utf8_lossy(&receiver.credential.0);
    if !url.username().is_empty() {
        let login = BASE64_STANDARD.encode(format!("{}:{credential}", decode(url.username())));
        request = request.header("authorization", format!("Basic {login}"));
    } else if !credential.is_empty() {
        request = request.header("authorization", format!("Bearer {credential}"));
    }
    let (content_type, body) = match receiver.format {
        MessageFormat::Webhook | MessageFormat::Email => ("application/json", message.json().to_string()),
        MessageFormat::Slack => {
            let text = format!("*{}*\n{}", message.title(), message.text(SLACK_BYTES_MAX));
            // Otherwise a container could write `<!channel>` or a disguised link.
            let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            // Mattermost and Discord also expand `@channel` and `@everyone`.
            let escaped = escaped.replace('@', "@\u{200B}");
            ("application/json", json!({ "text": escaped }).to_string())
        }
        MessageFormat::Ntfy => {
            let (priority, tag) = match message.is_firing() {
                true => ("high", "rotating_light"),
                false => ("default", "white_check_mark"),
            };
            request = request
                .header("title", message.title().into_bytes())
                .header("priority", priority)
                .header("tags", tag);
            ("text/plain; charset=utf-8", message.text(NTFY_BYTES_MAX))
        }
    };
    let id = message.id();
    let seconds = now.0 / 1000;
    let signed = request
        .header("content-type", content_type)
        .header(
            "webhook-signature",
            signature(&receiver.signing_key.0, &id, seconds, &body),
        )
        .header("webhook-id", id)
        .header("webhook-timestamp", seconds);
    signed.body(body).map_err(|source| SendError::InvalidRequest { source })
}

fn signature(key: &[u8], id: &str, seconds: u64, body: &str) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.update(format!("{id}.{seconds}.{body}").as_bytes());
    format!("v1,{}", BASE64_STANDARD.encode(mac.finalize().into_bytes()))
}

fn tls_config(ca_pem: &str) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = match webhook_client::verifier(&BASE64_STANDARD.encode(ca_pem)) {
        Ok(verifier) => builder.dangerous().with_custom_certificate_verifier(verifier),
        // A machine without CAs can still use plain HTTP.
        Err(_) => builder.with_root_certificates(RootCertStore::empty()),
    };
    Ok(builder.with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use gantry_model::notification::{Alert, AlertKind, Notification};
    use gantry_model::{Bytes64, Uid};

    use super::*;

    #[test]
    fn the_signature_equals_that_of_the_reference_library() {
        let key = BASE64_STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        assert_eq!(
            signature(
                &key,
                "msg_p5jXN8AQM9LWM0D4loKWxJek",
                1_614_265_330,
                r#"{"test": 2432232314}"#
            ),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn a_user_becomes_a_header_and_a_reason_cannot_mention_a_slack_channel() {
        let notification = Notification {
            id: Uid(1),
            created_at: Timestamp(0),
            alerts: vec![Alert::new(
                AlertKind::JobFailed,
                "service a/b",
                "<!channel> @all",
                "",
                Timestamp(0),
            )],
        };
        let message = Message {
            cluster: "prod",
            notification: &notification,
        };
        let receiver = Receiver {
            format: MessageFormat::Slack,
            url: Bytes64(b"https://me@chat:8443/hook?a=b#c".to_vec()),
            credential: Bytes64(b"pw".to_vec()),
            ..Receiver::default()
        };
        let request = request(&receiver, &message, Timestamp(0)).unwrap();
        assert_eq!(request.uri(), "https://chat:8443/hook?a=b");
        assert_eq!(request.headers()["authorization"], "Basic bWU6cHc=");
        assert!(request.body().contains("&lt;!channel&gt; @\u{200B}all"));
    }
}
