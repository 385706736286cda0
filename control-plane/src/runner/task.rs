//! What a task declares, and what it gets for a step.

use std::sync::Arc;
use std::time::Duration;

use gantry_env::Backoff;
use gantry_model::ApiError;
use gantry_state::State;

pub use super::inboxes::Trigger;
use super::inboxes::{Changes, Inbox, Inboxes};
use crate::context::Context;
use crate::context::term::TermHandle;

/// The default delays after failed steps. A rejected transaction is a log entry too.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));

/// One of the leader's tasks.
#[tonic::async_trait]
pub trait Task: Send {
    /// Returns the task's name, and when it runs.
    fn schedule(&self) -> Schedule;

    /// Does what is due. Work that takes long, and must not delay the rest, belongs in [`super::Jobs`].
    ///
    /// # Errors
    /// After an error, the step is repeated with a backoff.
    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError>;

    /// Names an object on which the task keeps failing while it goes on with the others. It must quote nothing that a user has written.
    fn failure(&self) -> Option<String> {
        None
    }
}

/// When a task takes its next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// At once, without a pause: there is more to do.
    Again,
    /// When its trigger fires or one of its jobs ends.
    Idle,
    /// Like [`Self::Idle`], and after this time at the latest.
    Within(Duration),
    /// After this time, whatever happens meanwhile.
    After(Duration),
}

impl Next {
    /// Returns [`Self::Again`] after a step that has written something, and else `otherwise`.
    pub const fn again_if(has_written: bool, otherwise: Self) -> Self {
        if has_written { Self::Again } else { otherwise }
    }
}

/// The name of a task, and when it runs. Its first step needs no trigger.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// The name in logs, in metrics and in `gantry doctor`.
    pub name: &'static str,
    /// What wakes it.
    pub trigger: Trigger,
    /// The time before the first step.
    pub delay: Duration,
    /// The minimum time between two steps, which batches the changes of a busy cluster.
    pub pause: Pause,
    /// The delays after failed steps.
    pub retry: Backoff,
}

impl Schedule {
    /// Returns a schedule without a delay or a pause.
    pub const fn new(name: &'static str, trigger: Trigger) -> Self {
        Self {
            name,
            trigger,
            delay: Duration::ZERO,
            pause: Pause::fixed(Duration::ZERO),
            retry: RETRY,
        }
    }

    /// Sets [`Self::delay`].
    pub const fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sets [`Self::pause`].
    pub const fn with_pause(mut self, pause: Pause) -> Self {
        self.pause = pause;
        self
    }

    /// Sets [`Self::retry`].
    pub const fn with_retry(mut self, retry: Backoff) -> Self {
        self.retry = retry;
        self
    }
}

/// A pause that grows with the duration of the step before it, and so limits a task's share of a core.
#[derive(Debug, Clone, Copy)]
pub struct Pause {
    /// The multiple of the step's duration.
    pub factor: u32,
    /// The lower bound.
    pub min: Duration,
    /// The upper bound.
    pub max: Duration,
}

impl Pause {
    /// Returns a pause that is the same after each step.
    pub const fn fixed(duration: Duration) -> Self {
        Self {
            factor: 0,
            min: duration,
            max: duration,
        }
    }

    pub(super) fn after(self, step: Duration) -> Duration {
        step.saturating_mul(self.factor).clamp(self.min, self.max)
    }
}

/// What a task works with.
#[derive(Clone)]
pub struct Activation {
    /// The server.
    pub context: Arc<Context>,
    /// The term in which the task runs.
    pub term: Arc<TermHandle>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) inboxes: Arc<Inboxes>,
}

impl Activation {
    /// Returns the changes that have passed the task's trigger since the last call, and the state that they lead to. That state includes
    /// the task's own writes. The changes are returned only once, so note them before anything that can fail.
    pub async fn take_changes(&self) -> (Arc<State>, Changes) {
        let applied = self.context.raft.shared_state().revision();
        self.inboxes.take(&self.inbox, applied).await
    }
}
