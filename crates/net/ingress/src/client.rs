//! The state of a client connection. An idle HTTP/2 connection is detected by its requests.
//!
//! Pings cannot do that: a client that reads a response slowly finds the ping only after the data that was sent before it, and would be
//! disconnected while it is still reading.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::spec::HostPattern;

use crate::headers::Origin;
use crate::limits::{BUFFERED_BYTES_MAX, READ_BYTES_PER_SECOND_MIN};
use crate::slots::Slot;
use crate::socket::CloseState;

/// State shared by the requests of one connection.
pub(crate) struct Client {
    pub(crate) origin: Origin,
    /// The pattern of the certificate presented to the client, or `None` without TLS.
    pub(crate) certificate: Option<HostPattern>,
    pub(crate) slot: Slot,
    pub(crate) activity: Activity,
    pub(crate) close_state: Arc<CloseState>,
}

/// What the requests of a connection have done.
#[derive(Default)]
pub(crate) struct Activity {
    in_flight: Cell<usize>,
    /// Whether a request has ended since the last check.
    has_ended: Cell<bool>,
    sent_bytes: Cell<u64>,
}

impl Activity {
    /// Completes after a whole period without a request.
    pub(crate) async fn until_idle(&self, period: impl Fn() -> Duration) {
        loop {
            self.has_ended.set(false);
            tokio::time::sleep(period()).await;
            if self.in_flight.get() == 0 && !self.has_ended.get() {
                return;
            }
        }
    }

    /// Returns how long a slow client may need for the responses that have ended here, but are still in buffers.
    pub(crate) fn read_time(&self) -> Duration {
        Duration::from_secs(self.sent_bytes.get().min(BUFFERED_BYTES_MAX) / READ_BYTES_PER_SECOND_MIN)
    }
}

/// Keeps a connection from counting as idle. A request's body and its response each hold one.
pub(crate) struct InFlight(Rc<Client>);

impl InFlight {
    pub(crate) fn new(client: &Rc<Client>) -> Self {
        let in_flight = &client.activity.in_flight;
        in_flight.set(in_flight.get() + 1);
        Self(Rc::clone(client))
    }

    /// Counts the bytes of a response body.
    pub(crate) fn add_sent(&self, bytes: u64) {
        let sent_bytes = &self.0.activity.sent_bytes;
        sent_bytes.set(sent_bytes.get().saturating_add(bytes));
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let activity = &self.0.activity;
        activity.in_flight.set(activity.in_flight.get() - 1);
        activity.has_ended.set(true);
    }
}
