//! Validates the receiver of a new channel, and reads the parts of a stored one.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gantry_env::Env;
use gantry_model::notification::{MessageFormat, Receiver};
use gantry_model::{ApiError, Bytes64};
use gantry_proto::api::{AddChannelRequest, ChannelType};
use lettre::message::Mailbox;
use percent_encoding::percent_decode_str;
use url::Url;

use super::error::ReceiverError;
use crate::operations::webhook_client;

const SECRET_PREFIX: &str = "whsec_";

/// Standard Webhooks allows keys of 24 to 64 bytes.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// Maximum size of a request, most of which would be CA certificates. The record is rewritten with every message.
const REQUEST_BYTES_MAX: usize = 32 << 10;

/// Returns the receiver that a request describes, without host access.
///
/// # Errors
/// Fails if a field is invalid, or does not apply to the type of the channel.
pub fn parse_receiver(request: &AddChannelRequest, env: &dyn Env) -> Result<Receiver, ApiError> {
    let invalid = |reason: String| ApiError::invalid(format!("notification channel {}", request.name), reason);
    if prost::Message::encoded_len(request) > REQUEST_BYTES_MAX {
        let reason = format!("its settings exceed {} KiB", REQUEST_BYTES_MAX >> 10);
        return Err(invalid(reason).hint("give --ca-file only the CA that signed the receiver's certificate"));
    }
    let parsed = Url::parse(&request.url).ok().filter(Url::has_host);
    let Some((format, mut url)) = parsed.and_then(|url| Some((format_of(request.channel_type(), &url)?, url))) else {
        let reason = "invalid URL: expected http:// or https:// for a webhook, or smtp:// or smtps:// for email";
        return Err(invalid(reason.to_string()));
    };
    let credential = credential(request, &url).map_err(|reason| invalid(reason.to_string()))?;
    // This fails only for a URL without a host.
    let _ = url.set_password(None);
    if !request.ca_pem.is_empty() && webhook_client::verifier(&BASE64_STANDARD.encode(&request.ca_pem)).is_err() {
        return Err(invalid("--ca-file has no certificate in PEM form".to_string()));
    }
    let mut receiver = Receiver {
        format,
        url: Bytes64(url.as_str().into()),
        credential: Bytes64(credential.into_bytes()),
        ca_pem: request.ca_pem.clone(),
        ..Receiver::default()
    };
    match format {
        MessageFormat::Email => set_email(&mut receiver, request, &url),
        MessageFormat::Webhook | MessageFormat::Slack | MessageFormat::Ntfy => {
            set_http(&mut receiver, request, &url, env)
        }
    }
    .map_err(|error| invalid(error.to_string()))?;
    Ok(receiver)
}

/// Returns `None` if the type does not fit the scheme.
fn format_of(requested: ChannelType, url: &Url) -> Option<MessageFormat> {
    Some(match (url.scheme(), requested, url.host_str()) {
        ("smtp" | "smtps", ChannelType::Unspecified | ChannelType::Email, _) => MessageFormat::Email,
        ("http" | "https", ChannelType::Slack, _) | ("https", ChannelType::Unspecified, Some("hooks.slack.com")) => {
            MessageFormat::Slack
        }
        ("http" | "https", ChannelType::Ntfy, _) | ("http" | "https", ChannelType::Unspecified, Some("ntfy.sh")) => {
            MessageFormat::Ntfy
        }
        ("http" | "https", ChannelType::Unspecified | ChannelType::Webhook, _) => MessageFormat::Webhook,
        _ => return None,
    })
}

/// Returns the password if the URL has a user, and otherwise the token.
fn credential(request: &AddChannelRequest, url: &Url) -> Result<String, ReceiverError> {
    let password = match (url.password(), request.password.as_str()) {
        (None, password) => password.to_string(),
        (Some(password), "") => decode(password),
        (Some(_), _) => return Err(ReceiverError::TwoPasswords),
    };
    match (url.username().is_empty(), password.is_empty(), request.token.is_empty()) {
        (true, false, _) => Err(ReceiverError::NoUser),
        (false, _, false) => Err(ReceiverError::UserAndToken),
        (false, _, true) => Ok(password),
        (true, true, _) if request.token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(request.token.clone()),
        (true, true, _) => Err(ReceiverError::InvalidToken),
    }
}

fn set_http(
    receiver: &mut Receiver,
    request: &AddChannelRequest,
    url: &Url,
    env: &dyn Env,
) -> Result<(), ReceiverError> {
    if !request.sender.is_empty() || !request.recipients.is_empty() || request.plaintext {
        return Err(ReceiverError::EmailOptions);
    }
    if receiver.format == MessageFormat::Ntfy && url.path() == "/" {
        return Err(ReceiverError::NoTopic);
    }
    if request.signing_secret.is_empty() {
        receiver.signing_key.0.resize(32, 0);
        env.fill_random(&mut receiver.signing_key.0);
        return Ok(());
    }
    let secret = &request.signing_secret;
    let key = BASE64_STANDARD.decode(secret.strip_prefix(SECRET_PREFIX).unwrap_or(secret));
    let key = key.ok().filter(|key| KEY_BYTES.contains(&key.len()));
    receiver.signing_key.0 = key.ok_or(ReceiverError::InvalidSigningSecret)?;
    Ok(())
}

fn set_email(receiver: &mut Receiver, request: &AddChannelRequest, url: &Url) -> Result<(), ReceiverError> {
    let user = decode(url.username());
    let from = if request.sender.is_empty() {
        &user
    } else {
        &request.sender
    };
    for (is_broken, rule) in [
        (request.recipients.is_empty(), ReceiverError::NoRecipient),
        (
            request.sender.is_empty() && !user.contains('@'),
            ReceiverError::NoSender,
        ),
        (
            !request.token.is_empty() || !request.signing_secret.is_empty(),
            ReceiverError::HttpOptions,
        ),
        (
            request.plaintext && (url.scheme() == "smtps" || !user.is_empty()),
            ReceiverError::Plaintext,
        ),
        (
            !user.is_empty() && receiver.credential.is_empty(),
            ReceiverError::NoPassword,
        ),
    ] {
        if is_broken {
            return Err(rule);
        }
    }
    for address in request.recipients.iter().chain([from]) {
        mailbox(address)?;
    }
    receiver.from.clone_from(from);
    receiver.to.clone_from(&request.recipients);
    receiver.is_plaintext = request.plaintext;
    Ok(())
}

pub(super) fn mailbox(address: &str) -> Result<Mailbox, ReceiverError> {
    let parsed = address.parse();
    parsed.map_err(|_| ReceiverError::InvalidAddress {
        address: address.to_string(),
    })
}

/// Decodes the user or the password of a URL.
pub(super) fn decode(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

pub(super) fn url_of(receiver: &Receiver) -> Result<Url, ReceiverError> {
    Url::parse(&String::from_utf8_lossy(&receiver.url.0)).map_err(|source| ReceiverError::InvalidUrl { source })
}

/// Returns the part of the URL that may be shown, such as `https://ntfy.sh`.
pub fn origin(receiver: &Receiver) -> String {
    let Ok(url) = url_of(receiver) else {
        return String::new();
    };
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme(), url.host_str().unwrap_or_default())
}

/// Returns the signing key in the form that the libraries of Standard Webhooks take.
pub fn signing_secret(receiver: &Receiver) -> String {
    format!("{SECRET_PREFIX}{}", BASE64_STANDARD.encode(&receiver.signing_key.0))
}

#[cfg(test)]
mod tests {
    use gantry_env::System;

    use super::*;

    fn parse(url: &str, edit: fn(&mut AddChannelRequest)) -> Result<Receiver, ApiError> {
        let mut request = AddChannelRequest {
            url: url.to_string(),
            ..AddChannelRequest::default()
        };
        if url.starts_with("smtp") {
            request.recipients.push("ops@example.com".to_string());
        }
        edit(&mut request);
        parse_receiver(&request, &System)
    }

    #[test]
    fn the_url_selects_the_format_and_only_its_origin_is_shown() {
        for (url, format, shown) in [
            (
                "https://hooks.slack.com/services/hunter2",
                MessageFormat::Slack,
                "https://hooks.slack.com",
            ),
            ("https://ntfy.sh/hunter2", MessageFormat::Ntfy, "https://ntfy.sh"),
            (
                "http://hunter2@[::1]:8080/?key=hunter2",
                MessageFormat::Webhook,
                "http://[::1]:8080",
            ),
            (
                "smtps://me@example.com:hunter2@mail",
                MessageFormat::Email,
                "smtps://mail",
            ),
        ] {
            let receiver = parse(url, |_| ()).unwrap();
            assert_eq!((receiver.format, origin(&receiver).as_str()), (format, shown));
            assert!(!format!("{receiver:?}").contains("hunter2"));
        }
        let receiver = parse("smtp://me%40example.com:a%2Fb@mail", |_| ()).unwrap();
        assert_eq!(receiver.from, "me@example.com");
        assert_eq!(receiver.credential.0, b"a/b");
    }

    #[test]
    fn mistakes_are_rejected_without_repeating_a_credential() {
        type Edit = fn(&mut AddChannelRequest);
        let cases: [(&str, Edit, &str); 8] = [
            ("example.com/hunter2", |_| (), "invalid URL"),
            (
                "https://host/hunter2",
                |request| request.set_channel_type(ChannelType::Email),
                "invalid URL",
            ),
            ("https://ntfy.sh", |_| (), "no topic"),
            ("https://host", |request| request.password = "hunter2".into(), "no user"),
            (
                "https://host",
                |request| request.signing_secret = "hunter2".into(),
                "signing secret",
            ),
            (
                "https://host",
                |request| request.ca_pem = "hunter2".into(),
                "no certificate",
            ),
            ("smtp://me:hunter2@mail", |_| (), "no sender"),
            (
                "smtp://me%40a.b:hunter2@mail",
                |request| request.plaintext = true,
                "unencrypted",
            ),
        ];
        for (url, edit, expected) in cases {
            let error = parse(url, edit).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
