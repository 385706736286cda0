//! The `gantry.api.v1.Notifications` service.

use std::sync::Arc;

use gantry_env::FreshIds;
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::notification::{Delivery, MessageFormat, Notification, NotificationChannel};
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::api::notifications_server::Notifications;
use gantry_proto::api::{
    AddChannelReply, AddChannelRequest, ChannelRequest, ChannelSummary, ChannelType, Empty, ListChannelsReply,
};
use gantry_state::{Key, Object, Op, State, Transaction};
use tonic::Request;

use super::{RpcResult, respond};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::operations::members::LEADER_TIMEOUT;
use crate::operations::notification_channels::{self, origin, parse_receiver, signing_secret};

/// Each channel stores its own list of problems.
const CHANNELS_MAX: usize = 32;

/// Longer than an election, or the restart of a server during an upgrade.
const DELAY_DEFAULT: DurationMs = DurationMs::secs(15);

const INTERVAL_DEFAULT: DurationMs = DurationMs::secs(60);

/// The range of a delay and of an interval.
const DURATIONS: std::ops::RangeInclusive<DurationMs> = DurationMs::secs(1)..=DurationMs::secs(24 * 3600);

/// The notification API of one server.
pub struct NotificationsService(pub Arc<Context>);

#[tonic::async_trait]
impl Notifications for NotificationsService {
    async fn add_channel(&self, request: Request<AddChannelRequest>) -> RpcResult<AddChannelReply> {
        respond(add(&self.0, request.get_ref()).await)
    }

    async fn list_channels(&self, _: Request<Empty>) -> RpcResult<ListChannelsReply> {
        let state = self.0.latest_known(LEADER_TIMEOUT).await;
        let channels = state.channels().map(summarize).collect();
        respond(Ok(ListChannelsReply { channels }))
    }

    async fn remove_channel(&self, request: Request<ChannelRequest>) -> RpcResult<Empty> {
        let name = &request.get_ref().name;
        Call::set_target(name);
        let decide = |state: &State| -> Result<Decision, ApiError> {
            find(state, name)?;
            Ok(Transaction::new(self.0.env.now(), vec![Op::Delete(Key::Channel(name.clone()))]).into())
        };
        respond(self.0.commit(decide).await.map(|_| Empty {}))
    }

    async fn test_channel(&self, request: Request<ChannelRequest>) -> RpcResult<Empty> {
        respond(test(&self.0, &request.get_ref().name).await.map(|()| Empty {}))
    }
}

async fn add(context: &Context, request: &AddChannelRequest) -> Result<AddChannelReply, ApiError> {
    // An invalid name is not repeated, because it may be the URL.
    let name = Name::new(&request.name).map_err(|_| {
        let reason = "invalid name: expected 1 to 63 letters, digits, '_', '.' or '-'";
        ApiError::invalid("notification channel", reason).hint("the name comes before the URL")
    })?;
    Call::set_target(name.as_str());
    let key = Key::Channel(name.to_string());
    let delay = request.delay_ms.map_or(DELAY_DEFAULT, DurationMs);
    let interval = request.interval_ms.map_or(INTERVAL_DEFAULT, DurationMs);
    if !DURATIONS.contains(&delay) || !DURATIONS.contains(&interval) {
        let reason = "--delay and --interval must be between 1s and 24h";
        return Err(ApiError::invalid(key.to_string(), reason));
    }
    let mut receiver = parse_receiver(request, context.env.as_ref())?;
    receiver.has_host_access = Call::required()?.has_host_access;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        if state.get(&key).is_some() {
            let hint = format!("choose another name, or run `gantry notify rm {name}` first");
            return Err(ApiError::conflict(key.to_string(), "already exists").hint(hint));
        }
        if state.channels().count() >= CHANNELS_MAX {
            let reason = format!("the cluster already has {CHANNELS_MAX} channels");
            return Err(ApiError::invalid(key.to_string(), reason).hint("remove one with `gantry notify rm`"));
        }
        let now = context.env.now();
        let channel = NotificationChannel {
            name: name.clone(),
            uid: context.env.uid(),
            receiver: receiver.clone(),
            delay,
            interval,
            created_at: now,
            delivery: Delivery {
                event_sequence: state.events().next_back().map_or(0, |event| event.sequence),
                ..Delivery::default()
            },
        };
        let write = Transaction::new(now, vec![Op::put(Object::Channel(Box::new(channel)))]);
        Ok(write.requiring(unchanged(state, key.clone())).into())
    };
    context.commit(decide).await?;
    let mut reply = AddChannelReply::default();
    if receiver.format == MessageFormat::Webhook && request.signing_secret.is_empty() {
        reply.signing_secret = signing_secret(&receiver);
    }
    Ok(reply)
}

async fn test(context: &Context, name: &str) -> Result<(), ApiError> {
    Call::set_target(name);
    let state = context.latest_known(LEADER_TIMEOUT).await;
    let receiver = &find(&state, name)?.receiver;
    let notification = Notification {
        id: context.env.uid(),
        created_at: context.env.now(),
        alerts: Vec::new(),
    };
    // The error is not `Unavailable`, which clients take for a fault of the cluster.
    notification_channels::send(context, receiver, &notification)
        .await
        .map_err(|failure| {
            let reason = format!("failed to send to {}: {failure}", origin(receiver));
            ApiError::invalid(Key::Channel(name.to_string()).to_string(), reason).hint(
                "check that the servers can reach the receiver; to change the channel, remove it and add it again",
            )
        })
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a NotificationChannel, ApiError> {
    state.channel(name).ok_or_else(|| {
        ApiError::not_found(Key::Channel(name.to_string()).to_string(), "does not exist")
            .hint("`gantry notify ls` lists the channels")
    })
}

fn summarize(channel: &NotificationChannel) -> ChannelSummary {
    let delivery = &channel.delivery;
    let channel_type = match channel.receiver.format {
        MessageFormat::Webhook => ChannelType::Webhook,
        MessageFormat::Slack => ChannelType::Slack,
        MessageFormat::Ntfy => ChannelType::Ntfy,
        MessageFormat::Email => ChannelType::Email,
    };
    let firing = delivery.alerts.iter().filter(|alert| alert.resolved_at.is_none());
    let queued = delivery.alerts.iter().filter(|alert| alert.is_pending());
    let in_outbox = delivery.outbox.as_ref().map_or(0, |message| message.alerts.len());
    ChannelSummary {
        name: channel.name.to_string(),
        channel_type: channel_type.into(),
        origin: origin(&channel.receiver),
        recipients: channel.receiver.to.clone(),
        delay_ms: channel.delay.0,
        interval_ms: channel.interval.0,
        created_at_ms: channel.created_at.0,
        sent_at_ms: delivery.sent_at.map(|at| at.0),
        failure: delivery.failure.clone(),
        firing: firing
            .map(|alert| format!("{}: {}", alert.object, alert.reason))
            .collect(),
        pending: u32::try_from(queued.count() + in_outbox).unwrap_or(u32::MAX),
    }
}
