//! Stores and sends the messages of one channel, and retries each until the receiver accepts it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Backoff, FreshIds, WriteOptions, write_atomic};
use gantry_leader::admission::unchanged;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::notification::{Delivery, NotificationChannel};
use gantry_model::{DurationMs, Uid};
use gantry_rpc::task::spawn_blocking;
use gantry_state::{Key, Object, Op, Outcome, State, Transaction};
use tokio::sync::watch;

use super::tracker::{Clocks, Observation, Tracker};
use crate::context::Context;
use crate::operations::notification_channels;

/// The range of the delay between two attempts.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// Where a sender keeps its progress.
pub enum Store {
    /// In the channel's record.
    Replicated,
    /// In a file that exists only while there is something to send or to resolve. It holds no credential.
    Local { path: PathBuf, delivery: Box<Delivery> },
}

impl Store {
    /// Reads a local store. Without a readable file, the outage is at worst reported again.
    pub fn open(path: PathBuf) -> Self {
        Self::Local {
            delivery: Self::read(&path).unwrap_or_default(),
            path,
        }
    }

    /// Reads the file of a local store.
    pub fn read(path: &std::path::Path) -> std::io::Result<Box<Delivery>> {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    }
}

/// The sender of one channel.
pub struct Sender {
    context: Arc<Context>,
    channel: Uid,
    store: Store,
    tracker: Tracker,
    backoff: Backoff,
    /// On the monotonic clock.
    retry_at: DurationMs,
    /// The last message that was accepted. It is not sent again while that cannot be stored.
    accepted: Option<Uid>,
}

impl Sender {
    pub fn new(context: Arc<Context>, channel: Uid, store: Store) -> Self {
        Self {
            context,
            channel,
            store,
            tracker: Tracker::default(),
            backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            retry_at: DurationMs::ZERO,
            accepted: None,
        }
    }

    /// Takes one step for each observation.
    pub async fn run(mut self, mut observations: watch::Receiver<Observation>) {
        while observations.changed().await.is_ok() {
            let observation = observations.borrow_and_update().clone();
            if observation.is_empty() {
                self.tracker = Tracker::default();
            } else {
                self.track(&observation).await;
                self.deliver().await;
            }
        }
    }

    async fn track(&mut self, observation: &Observation) {
        let state = self.context.raft.shared_state();
        let Some((channel, mut delivery)) = self.load(&state) else {
            return;
        };
        let env = &self.context.env;
        let clocks = Clocks {
            wall: env.now(),
            monotonic: env.monotonic(),
        };
        self.tracker.update(&mut delivery, channel.delay, observation, clocks);
        self.tracker.compose(&mut delivery, channel, env.uid(), clocks);
        self.save(&state, channel, delivery).await;
    }

    async fn deliver(&mut self) {
        let context = self.context.clone();
        let state = context.raft.shared_state();
        let Some((channel, mut delivery)) = self.load(&state) else {
            return;
        };
        let Some(message) = &delivery.outbox else { return };
        let id = message.id;
        let result = match self.accepted == Some(id) {
            true => Ok(()),
            false if context.env.monotonic() < self.retry_at => return,
            false => notification_channels::send(&context, &channel.receiver, message).await,
        };
        match result {
            Ok(()) => {
                tracing::info!(channel = %channel.name, %id, "sent a notification");
                self.accepted = Some(id);
                self.backoff.reset();
                delivery.outbox = None;
                delivery.sent_at = Some(context.env.now());
                delivery.failure.clear();
            }
            Err(error) => {
                let delay = self.backoff.next_delay(context.env.as_ref());
                tracing::warn!(channel = %channel.name, %error, retry_s = delay.as_secs(), "failed to send a notification");
                self.retry_at = context.env.monotonic() + DurationMs::secs(delay.as_secs());
                delivery.failure = truncate(&error.to_string(), MESSAGE_BYTES_MAX).to_string();
            }
        }
        self.save(&state, channel, delivery).await;
    }

    fn load<'a>(&self, state: &'a State) -> Option<(&'a NotificationChannel, Delivery)> {
        let channel = state.channels().find(|channel| channel.uid == self.channel)?;
        let delivery = match &self.store {
            Store::Replicated => &channel.delivery,
            Store::Local { delivery, .. } => delivery.as_ref(),
        };
        Some((channel, delivery.clone()))
    }

    /// Writes a delivery that has changed. If a replicated write fails, the next step computes it again.
    async fn save(&mut self, state: &State, channel: &NotificationChannel, changed: Delivery) {
        match &mut self.store {
            Store::Replicated if changed != channel.delivery => {
                let leadership = self.context.raft.leadership().borrow().clone();
                if !leadership.is_leader {
                    return;
                }
                let precondition = unchanged(state, Key::Channel(channel.name.to_string()));
                let record = Object::Channel(Box::new(NotificationChannel {
                    delivery: changed,
                    ..channel.clone()
                }));
                let write = Transaction::new(self.context.env.now(), vec![Op::put(record)]).requiring(precondition);
                let outcome = self.context.raft.in_term(leadership.term).propose(write).await;
                if !matches!(outcome, Ok(Outcome::Committed { .. })) {
                    tracing::debug!(channel = %channel.name, ?outcome, "failed to store the progress of notifications");
                }
            }
            Store::Local { path, delivery } if changed != **delivery => {
                delivery.as_mut().clone_from(&changed);
                let path = path.clone();
                let writing = spawn_blocking(move || match changed.alerts.is_empty() && changed.outbox.is_none() {
                    true => std::fs::remove_file(&path),
                    false => write_atomic(&path, &serde_json::to_vec(&changed)?, WriteOptions::PRIVATE),
                });
                // A full disk must not keep the message from being sent.
                if let Ok(Err(error)) = writing.await {
                    tracing::warn!(channel = %channel.name, %error, "failed to store the progress of notifications");
                }
            }
            Store::Replicated | Store::Local { .. } => {}
        }
    }
}
