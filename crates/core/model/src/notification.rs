//! Notification channels, and the progress of their deliveries. See `docs/reference/operations/notifications.md`.

use serde::{Deserialize, Serialize};

use crate::{Bytes64, DurationMs, Name, Timestamp, Uid};

/// A receiver of notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NotificationChannel {
    /// Name.
    pub name: Name,
    /// Distinguishes it from an earlier channel with this name.
    pub uid: Uid,
    /// Where its messages go.
    pub receiver: Receiver,
    /// How long an outage must last before it is sent, and how long any problem must be absent to be resolved.
    pub delay: DurationMs,
    /// The minimum time between two messages.
    pub interval: DurationMs,
    /// Creation time.
    pub created_at: Timestamp,
    /// What the leader has sent, and has yet to send.
    pub delivery: Delivery,
}

/// The address and the credentials of a channel. `Debug` omits those that are confidential.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Receiver {
    /// The format of the messages.
    pub format: MessageFormat,
    /// The URL as UTF-8. Its user, path and query are confidential.
    pub url: Bytes64,
    /// The password of the URL's user, or else a bearer token; may be empty.
    pub credential: Bytes64,
    /// The HMAC key of HTTP requests.
    pub signing_key: Bytes64,
    /// The CAs to trust instead of the system's; may be empty.
    pub ca_pem: String,
    /// The sender of emails.
    pub from: String,
    /// The recipients of emails.
    pub to: Vec<String>,
    /// Whether `smtp://` does without STARTTLS.
    pub is_plaintext: bool,
    /// Whether its creator had host access, so that it may have a loopback or cluster address.
    pub has_host_access: bool,
}

/// The format of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessageFormat {
    /// JSON, as in Standard Webhooks.
    #[default]
    Webhook,
    /// An incoming webhook of Slack.
    Slack,
    /// A topic of ntfy.
    Ntfy,
    /// Plain text over SMTP.
    Email,
}

/// The progress of one sender on one channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Delivery {
    /// The problems whose resolution is in no message yet.
    pub alerts: Vec<Alert>,
    /// The message that is retried until the receiver accepts it.
    pub outbox: Option<Notification>,
    /// When the receiver last accepted a message.
    pub sent_at: Option<Timestamp>,
    /// Why the last attempt failed; empty if it did not.
    pub failure: String,
    /// The failures in the events up to this sequence number have become alerts.
    pub event_sequence: u64,
}

/// One message. It does not change between attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Notification {
    /// Lets a receiver detect a repetition.
    pub id: Uid,
    /// Creation time.
    pub created_at: Timestamp,
    /// The new and the resolved problems; none in a test message.
    pub alerts: Vec<Alert>,
}

/// A problem. Its kind and object identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Alert {
    /// The kind of problem.
    pub kind: AlertKind,
    /// What it affects, such as `service shop/web`.
    pub object: String,
    /// What was wrong when it was detected.
    pub reason: String,
    /// What to do.
    pub remedy: String,
    /// When it began, or else when it was detected.
    pub since: Timestamp,
    /// When it was found to have ended.
    pub resolved_at: Option<Timestamp>,
    /// Whether an earlier message has reported its beginning.
    pub is_reported: bool,
}

/// The kinds of problems, with causes before their effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertKind {
    /// A server reaches no leader that a majority follows.
    NoQuorum,
    /// A server does not respond to the leader.
    ServerDown,
    /// A server's state differs from that of the others, or did and was replaced.
    StateDiverged,
    /// A server has found its files damaged.
    ServerDamaged,
    /// A service has no ready replica. It precedes its causes, so that the title of a message names it.
    ServiceUnavailable,
    /// A node's lease has expired.
    NodeDown,
    /// A data directory is almost out of space or inodes, or will be within a day.
    DiskFull,
    /// The same for a volume with a size of its own.
    VolumeFull,
    /// A certificate of a member, the CA or the ingress expires soon, or has expired.
    CertificateExpiring,
    /// A replica keeps exiting soon after it starts.
    CrashLoop,
    /// A rollout was paused or rolled back after a failure, or an image cannot be pulled.
    RolloutFailed,
    /// A lasting share of the requests for a service get status 5xx.
    RequestsFailing,
    /// A container was killed at the end of its grace period. It is sent once and never resolved.
    Killed,
    /// A job, or the latest run of a cron job, has failed.
    JobFailed,
    /// A service will not converge without a user, for another reason.
    ServiceFailed,
    /// A backup of the cluster or of a volume has failed, or is blocked.
    BackupFailed,
    /// A backup of the cluster or of a volume has not succeeded in time.
    BackupOverdue,
    /// A service that follows its image is being updated. It is no problem, so it is sent once and never resolved.
    ImageUpdated,
    /// The checks or updates of a service that follows its image keep failing.
    ImageUpdateBlocked,
}

impl AlertKind {
    /// Returns what follows the object in a headline.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::NoQuorum => "no quorum",
            Self::ServerDown | Self::NodeDown => "down",
            Self::ServiceUnavailable => "unavailable",
            Self::StateDiverged => "state differs",
            Self::ServerDamaged => "damaged files",
            Self::DiskFull => "disk filling up",
            Self::VolumeFull => "volume filling up",
            Self::CertificateExpiring => "certificate expiring",
            Self::CrashLoop => "crash loop",
            Self::RolloutFailed => "rollout failed",
            Self::RequestsFailing => "requests failing",
            Self::Killed => "killed",
            Self::JobFailed => "job failed",
            Self::ServiceFailed => "failed",
            Self::BackupFailed => "backup failed",
            Self::BackupOverdue => "backup overdue",
            Self::ImageUpdated => "new image",
            Self::ImageUpdateBlocked => "image update blocked",
        }
    }

    /// Returns whether it is sent once and never resolved.
    #[must_use]
    pub const fn is_notice(self) -> bool {
        matches!(self, Self::ImageUpdated | Self::ImageUpdateBlocked | Self::Killed)
    }
}

impl Alert {
    /// Creates an alert that is neither reported nor resolved.
    pub fn new(kind: AlertKind, object: &str, reason: &str, remedy: &str, since: Timestamp) -> Self {
        /// Bounds the size of a channel's record.
        const TEXT_BYTES_MAX: usize = 500;
        Self {
            kind,
            object: object.to_string(),
            reason: crate::limits::truncate(reason, TEXT_BYTES_MAX).to_string(),
            remedy: crate::limits::truncate(remedy, TEXT_BYTES_MAX).to_string(),
            since,
            resolved_at: None,
            is_reported: false,
        }
    }

    /// Returns whether it is a problem that lasts.
    #[must_use]
    pub const fn is_firing(&self) -> bool {
        self.resolved_at.is_none() && !self.kind.is_notice()
    }

    /// Returns whether its beginning or its end is in no message yet.
    #[must_use]
    pub const fn is_pending(&self) -> bool {
        !self.is_reported || self.resolved_at.is_some()
    }
}
