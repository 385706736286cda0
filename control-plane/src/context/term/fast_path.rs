//! Fast path that hands an API write to an idle controller (see [`Controller::schedule_inline`]). Writers never wait for a busy
//! controller.

use std::sync::{Mutex, PoisonError};

use gantry_leader::Controller;
use gantry_model::ApiError;
use gantry_state::{Outcome, Transaction};
use tokio::sync::oneshot;

/// The slot in which an idle controller waits for a write.
#[derive(Debug, Default)]
pub struct FastPathSlot(Mutex<Option<oneshot::Sender<WriteRequest>>>);

/// A write for the controller. Dropped without a reply if the write was not proposed.
#[derive(Debug)]
pub struct WriteRequest {
    pub write: Transaction,
    /// Revision of the state that the write is based on.
    pub decided_at: u64,
    pub reply: ReplySender,
}

pub type ReplySender = oneshot::Sender<Result<Outcome, ApiError>>;

impl FastPathSlot {
    /// Offers a write to the controller and returns the outcome, or `None` if the caller must propose the write itself.
    pub async fn offer(&self, write: &Transaction, decided_at: u64) -> Option<Result<Outcome, ApiError>> {
        let controller = Controller::can_schedule_inline(write).then(|| self.exchange(None))??;
        let (reply, response) = oneshot::channel();
        controller
            .send(WriteRequest {
                write: write.clone(),
                decided_at,
                reply,
            })
            .ok()?;
        response.await.ok()
    }

    /// Waits for a write. A write that arrives while this future is being dropped is returned to its writer.
    pub async fn recv(&self) -> Option<WriteRequest> {
        let (sender, receiver) = oneshot::channel();
        self.exchange(Some(sender));
        receiver.await.ok()
    }

    fn exchange(&self, new: Option<oneshot::Sender<WriteRequest>>) -> Option<oneshot::Sender<WriteRequest>> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), new)
    }
}
