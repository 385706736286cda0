//! Notification channels: their validation, the formats of their messages, and one attempt to send a message.
//!
//! **Invariant:** no error and no reply contains a credential, or more of a URL than its scheme, host and port. The body of an HTTP
//! response is never read, because it may repeat the path.
//! Out of scope: what is sent when (`notifier`).

mod email;
mod error;
mod http;
mod message;
mod receiver;

use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_model::notification::{MessageFormat, Notification, Receiver};

use self::error::SendError;
pub use self::receiver::{origin, parse_receiver, signing_secret};
use crate::context::Context;

/// Timeout of one attempt. Standard Webhooks recommends 15 to 30 seconds.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a message, without a quorum if need be. A refused one is repeated without its details, which can quote a container and would
/// otherwise block the channel.
///
/// # Errors
/// Returns why the receiver has not accepted it.
pub async fn send(context: &Context, receiver: &Receiver, notification: &Notification) -> Result<(), SendError> {
    let mut result = attempt(context, receiver, notification).await;
    if result.as_ref().is_err_and(SendError::may_concern_content) && !notification.alerts.is_empty() {
        let mut brief = notification.clone();
        for alert in &mut brief.alerts {
            alert.reason = "omitted".to_string();
            alert.remedy = "run gantry notify ls".to_string();
        }
        result = attempt(context, receiver, &brief).await;
    }
    result
}

async fn attempt(context: &Context, receiver: &Receiver, notification: &Notification) -> Result<(), SendError> {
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
    result.unwrap_or(Err(SendError::Timeout))
}
