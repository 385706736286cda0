//! Notification channels: their validation, the formats of their messages, and one attempt to send a message.
//!
//! **Invariant:** no error and no reply contains a credential, or more of a URL than its scheme, host and port. The body of an HTTP
//! response is never read, because it may repeat the path.
//! Out of scope: what is sent when (`notifier`).

mod email;
mod http;
mod message;
mod receiver;

use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_model::notification::{MessageFormat, Notification, Receiver};

pub use self::receiver::{origin, parse_receiver, signing_secret};
use crate::context::Context;

/// Timeout of one attempt. Standard Webhooks recommends 15 to 30 seconds.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// Why an attempt has failed.
enum Failure {
    /// The receiver may object to the content, as a spam filter or a size limit does.
    Refused(String),
    Other(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Other(reason)
    }
}

/// Sends a message, without a quorum if need be. A refused one is repeated without its details, which can quote a container and would
/// otherwise block the channel.
///
/// # Errors
/// Returns why the receiver has not accepted it.
pub async fn send(context: &Context, receiver: &Receiver, notification: &Notification) -> Result<(), String> {
    let mut result = attempt(context, receiver, notification).await;
    if matches!(result, Err(Failure::Refused(_))) && !notification.alerts.is_empty() {
        let mut brief = notification.clone();
        for alert in &mut brief.alerts {
            alert.reason = "omitted".to_string();
            alert.remedy = "run gantry notify ls".to_string();
        }
        result = attempt(context, receiver, &brief).await;
    }
    result.map_err(|(Failure::Refused(reason) | Failure::Other(reason))| reason)
}

async fn attempt(context: &Context, receiver: &Receiver, notification: &Notification) -> Result<(), Failure> {
    let dialer = match receiver.has_host_access {
        true => Dialer::unrestricted(),
        false => context.dialer(),
    };
    let name = context.raft.state().cluster().map(|cluster| cluster.name.clone());
    let message = message::Message {
        cluster: name.as_deref().unwrap_or_default(),
        notification,
    };
    let sending = async {
        match receiver.format {
            MessageFormat::Email => email::send(dialer, receiver, &message).await,
            MessageFormat::Webhook | MessageFormat::Slack | MessageFormat::Ntfy => {
                http::send(dialer, receiver, &message, context.env.now()).await
            }
        }
    };
    let result = tokio::time::timeout(SEND_TIMEOUT, Box::pin(sending)).await;
    result.unwrap_or_else(|_| Err(format!("no response within {} s", SEND_TIMEOUT.as_secs()).into()))
}
