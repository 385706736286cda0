//! The state of a worker thread: its routing table, upstreams and connections.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::compression::Compressor;
use crate::context::Shared;
use crate::error_log::ErrorLog;
use crate::external_client::ExternalClient;
use crate::routing::Routing;
use crate::slots::Slots;
use crate::work::Shares;

/// The state of one worker thread.
pub(crate) struct Worker {
    pub(crate) common: Arc<Shared>,
    pub(crate) routing: Routing,
    pub(crate) external: ExternalClient,
    pub(crate) clock: Rc<dyn Fn() -> u64>,
    /// Cancelled to shut connections down gracefully.
    pub(crate) closing: CancellationToken,
    pub(crate) slots: Rc<Slots>,
    pub(crate) shares: Shares,
    pub(crate) compressor: Compressor,
    pub(crate) errors: ErrorLog,
    /// Maximum sessions of each UDP listener.
    pub(crate) udp_sessions_max: Cell<usize>,
}

impl Worker {
    pub(crate) fn new(common: Arc<Shared>, workers: usize) -> Self {
        let env = Arc::clone(&common.env);
        let clock: Rc<dyn Fn() -> u64> = Rc::new(move || env.monotonic_us());
        Self {
            slots: Rc::new(Slots::new(Arc::clone(&common), workers)),
            routing: Routing::new(Arc::clone(&common.demand), Arc::clone(&common.trials)),
            common,
            external: ExternalClient::default(),
            shares: Shares::new(Rc::clone(&clock)),
            compressor: Compressor::default(),
            errors: ErrorLog::default(),
            clock,
            closing: CancellationToken::new(),
            udp_sessions_max: Cell::new(0),
        }
    }

    pub(crate) fn sweep(&self) {
        self.shares.sweep();
        self.compressor.sweep();
        self.routing.sweep((self.clock)(), self.common.limits.idle_timeout);
    }
}
