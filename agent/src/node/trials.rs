//! Tracks the frontends that lead to a service on trial.

use std::sync::{Arc, Mutex, PoisonError};

use gantry_datapath::ConnectionCounters;
use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::sync::watch;

type Frontends = OrdMap<ServiceId, Arc<FrontendAssignment>>;

/// The trials that this node observes.
#[derive(Default)]
pub struct NodeTrials {
    /// All frontends, as of the last call of [`Self::follow`].
    known: Mutex<Frontends>,
    /// Those with a running trial.
    pub(crate) frontends: watch::Sender<Frontends>,
    pub(crate) counters: ConnectionCounters,
}

impl NodeTrials {
    pub(crate) fn new(counters: ConnectionCounters) -> Self {
        Self {
            counters,
            ..Self::default()
        }
    }

    /// Notes the frontends after a set was applied. Subscribers are woken only when a trial begins or ends.
    pub(crate) fn follow(&self, frontends: &Frontends) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *known, frontends.clone());
        self.frontends.send_if_modified(|on_trial| {
            let mut is_modified = false;
            for change in before.diff(frontends) {
                is_modified |= match change {
                    DiffItem::Add(id, frontend)
                    | DiffItem::Update {
                        new: (id, frontend), ..
                    } if is_on_trial(frontend) => on_trial.insert(*id, Arc::clone(frontend)).is_none(),
                    DiffItem::Add(id, _) | DiffItem::Update { new: (id, _), .. } | DiffItem::Remove(id, _) => {
                        on_trial.remove(id).is_some()
                    }
                };
            }
            is_modified
        });
    }
}

fn is_on_trial(frontend: &FrontendAssignment) -> bool {
    frontend.split().is_some_and(|split| split.trial.is_some())
}
