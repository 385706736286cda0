//! Reads the change feed once for all tasks, and wakes those whose triggers fire.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_model::panic::contain;
use gantry_model::resource::Kind;
use gantry_raft::{ChangeFeed, Update};
use gantry_state::{Change, Key, State};
use tokio::sync::{Notify, watch};

use super::panics;
use crate::context::Context;
use crate::context::watch_engine::next_update;

/// Maximum number of changes that wait for one task. Each keeps an old version of its object in memory.
const CHANGES_MAX: usize = 16_384;

/// What wakes a task, apart from its timer and the end of its jobs.
#[derive(Debug, Clone, Copy)]
pub enum Trigger {
    /// Nothing in the state.
    None,
    /// Each applied log entry, including those that only change the members.
    Revision,
    /// The changes that pass this filter. It sees every change in the cluster, so it must be cheap.
    Changes(fn(&Change) -> bool),
}

impl Trigger {
    /// The changes of the Kubernetes objects that have no native equivalent.
    pub const GENERIC_RESOURCES: Self =
        Self::Changes(|change| matches!(&change.key, Key::Resource(key) if key.kind == Kind::Generic));
}

/// What has changed since a task last asked.
#[derive(Debug)]
pub enum Changes {
    /// Anything may have: the task is new or has fallen behind, or a snapshot was installed.
    Unknown,
    /// The changes that have passed its trigger, in order.
    Known(Vec<Change>),
}

/// The trigger of one task, and its changes.
pub(super) struct Inbox {
    pub(super) name: &'static str,
    pub(super) woken: Notify,
    trigger: Trigger,
    /// They start as unknown, so none are kept for a task that never asks.
    changes: Mutex<Changes>,
}

impl Inbox {
    pub(super) fn forget_changes(&self) {
        *self.changes() = Changes::Unknown;
    }

    fn reset(&self) {
        self.forget_changes();
        self.woken.notify_one();
    }

    fn deliver(&self, changes: &[Change]) {
        match self.trigger {
            Trigger::None => {}
            Trigger::Revision => self.woken.notify_one(),
            Trigger::Changes(filter) => {
                for change in changes.iter().filter(|change| filter(change)) {
                    self.push(change);
                }
            }
        }
    }

    fn push(&self, change: &Change) {
        match &mut *self.changes() {
            Changes::Known(known) if known.len() < CHANGES_MAX => known.push(change.clone()),
            changes => *changes = Changes::Unknown,
        }
        self.woken.notify_one();
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The inboxes of all tasks of a term.
pub(super) struct Inboxes {
    delivered: Mutex<Delivered>,
    /// The revision of [`Delivered::state`].
    revision: watch::Sender<u64>,
}

/// One lock covers both, so that a task gets exactly the changes that lead to its state.
struct Delivered {
    state: Arc<State>,
    inboxes: Vec<Arc<Inbox>>,
}

impl Inboxes {
    pub(super) fn new(state: State) -> Self {
        Self {
            revision: watch::Sender::new(state.revision()),
            delivered: Mutex::new(Delivered {
                state: Arc::new(state),
                inboxes: Vec::new(),
            }),
        }
    }

    pub(super) fn add(&self, name: &'static str, trigger: Trigger) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox {
            name,
            woken: Notify::new(),
            trigger,
            changes: Mutex::new(Changes::Unknown),
        });
        self.delivered().inboxes.push(inbox.clone());
        inbox
    }

    /// Delivers the updates of the feed until the server stops.
    pub(super) async fn fill(self: Arc<Self>, context: Arc<Context>, mut feed: ChangeFeed) {
        while let Some(update) = next_update(&context, &mut feed).await {
            self.deliver(&context, update);
        }
    }

    fn deliver(&self, context: &Context, update: Update) {
        let mut delivered = self.delivered();
        for inbox in &delivered.inboxes {
            let Update::Changes { changes, .. } = &update else {
                inbox.reset();
                continue;
            };
            if let Err(panic) = contain(|| inbox.deliver(changes)) {
                panics::report(context, inbox.name, &panic);
                inbox.reset();
            }
        }
        let (Update::Changes { state, .. } | Update::Reset { state }) = update;
        self.revision.send_replace(state.revision());
        delivered.state = Arc::new(state);
    }

    /// Waits until `revision` has been delivered, and empties an inbox.
    pub(super) async fn take(&self, inbox: &Inbox, revision: u64) -> (Arc<State>, Changes) {
        let mut revisions = self.revision.subscribe();
        drop(revisions.wait_for(|delivered| *delivered >= revision).await);
        let delivered = self.delivered();
        let changes = std::mem::replace(&mut *inbox.changes(), Changes::Known(Vec::new()));
        (delivered.state.clone(), changes)
    }

    fn delivered(&self) -> MutexGuard<'_, Delivered> {
        self.delivered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
