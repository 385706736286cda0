//! The state of a client connection. An idle HTTP/2 connection is detected by its requests.
//!
//! Pings cannot do that: a client that reads a response slowly finds the ping only after the data that was sent before it, and would be
//! disconnected while it is still reading.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;

use crate::headers::Origin;
use crate::limits::{BUFFERED_BYTES_MAX, READ_BYTES_PER_SECOND_MIN};
use crate::port::{Entrance, Responder};
use crate::scope::Scope;
use crate::server_tls::ClientPolicy;
use crate::slots::Slot;

/// State shared by the requests of one connection.
pub(crate) struct Client {
    pub(crate) origin: Origin,
    pub(crate) entrance: Rc<Entrance>,
    pub(crate) tls: Option<Box<TlsClient>>,
    pub(crate) slot: Rc<Slot>,
    pub(crate) activity: Activity,
    pub(crate) is_http2: Cell<bool>,
}

/// What a client has sent in its TLS handshake.
#[derive(Default)]
pub(crate) struct TlsClient {
    /// In lower case; empty if there was none.
    pub(crate) server_name: String,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// The policy that has last admitted the chain.
    pub(crate) admitted_by: RefCell<Option<Arc<ClientPolicy>>>,
}

impl Client {
    /// Returns the routes that may get a request for a host. It uses the current listeners, so a connection survives their changes
    /// unless a new handshake would have another outcome.
    pub(crate) fn scope(&self, host: &str) -> Scope {
        let port = self.entrance.port.borrow();
        let listener = port.listener(host).filter(|listener| !listener.protocol.is_stream());
        let mut scope = port.scope(listener);
        if let Some(tls) = &self.tls {
            scope.is_misdirected = port.is_misdirected(&tls.server_name, host);
            let policy = listener.and_then(|listener| listener.policy.as_ref());
            if policy.is_some_and(|policy| !tls.is_admitted_by(policy)) {
                scope.listener = None;
                // A default rule's handshake does not ask for a certificate.
                scope.is_misdirected |= matches!(port.responder(host), Some(Responder::Gateway(_)));
            }
        }
        scope
    }
}

impl TlsClient {
    fn is_admitted_by(&self, policy: &Arc<ClientPolicy>) -> bool {
        let mut admitted_by = self.admitted_by.borrow_mut();
        if admitted_by.as_ref().is_some_and(|last| Arc::ptr_eq(last, policy)) {
            return true;
        }
        *admitted_by = policy.admits(&self.chain).then(|| Arc::clone(policy));
        admitted_by.is_some()
    }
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

    /// Counts the written bytes of a response body.
    pub(crate) fn add_sent(&self, bytes: u64) {
        self.sent_bytes.set(self.sent_bytes.get().saturating_add(bytes));
    }

    /// Returns how long a slow client may need for the parts of responses that are still in buffers.
    pub(crate) fn read_time(&self) -> Duration {
        Duration::from_secs(self.sent_bytes.get().min(BUFFERED_BYTES_MAX) / READ_BYTES_PER_SECOND_MIN)
    }
}

/// Keeps a connection from counting as idle. A request holds one until both its body and its response have ended.
pub(crate) struct InFlight {
    pub(crate) client: Rc<Client>,
}

impl InFlight {
    pub(crate) fn new(client: &Rc<Client>) -> Self {
        let in_flight = &client.activity.in_flight;
        in_flight.set(in_flight.get() + 1);
        Self {
            client: Rc::clone(client),
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let activity = &self.client.activity;
        activity.in_flight.set(activity.in_flight.get() - 1);
        activity.has_ended.set(true);
    }
}
