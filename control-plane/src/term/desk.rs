//! Where a person's write is handed to a controller that has nothing to do: see [`Controller::escort`]. Nobody waits for one that is busy.

use std::sync::{Mutex, PoisonError};

use gantry_leader::Controller;
use gantry_model::Problem;
use gantry_raft::Proposed;
use gantry_state::Transaction;
use tokio::sync::oneshot;

/// See the module.
#[derive(Debug, Default)]
pub struct Desk(Mutex<Option<oneshot::Sender<Errand>>>);

/// Dropped unanswered when the write was not proposed.
#[derive(Debug)]
pub struct Errand {
    pub write: Transaction,
    /// Revision of the state that it was decided on.
    pub decided_at: u64,
    pub answer: Answer,
}

pub type Answer = oneshot::Sender<Result<Proposed, Problem>>;

impl Desk {
    /// What became of the write; none when it was not taken, and is the caller's to propose.
    pub async fn offer(&self, write: &Transaction, decided_at: u64) -> Option<Result<Proposed, Problem>> {
        let controller = Controller::may_escort(write).then(|| self.exchange(None))??;
        let (answer, answered) = oneshot::channel();
        controller
            .send(Errand {
                write: write.clone(),
                decided_at,
                answer,
            })
            .ok()?;
        answered.await.ok()
    }

    /// Waits for a write. One that comes as this is given up goes back to its writer.
    pub async fn attend(&self) -> Option<Errand> {
        let (sender, errand) = oneshot::channel();
        self.exchange(Some(sender));
        errand.await.ok()
    }

    fn exchange(&self, new: Option<oneshot::Sender<Errand>>) -> Option<oneshot::Sender<Errand>> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), new)
    }
}
