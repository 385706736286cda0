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

/// Sends a message once. It needs no quorum.
///
/// # Errors
/// Returns why the receiver has not accepted it.
pub async fn send(context: &Context, receiver: &Receiver, notification: &Notification) -> Result<(), String> {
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
    result.unwrap_or_else(|_| Err(format!("no response within {} s", SEND_TIMEOUT.as_secs())))
}
