//! The state of a worker thread: its routing table, upstreams and connections.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::context::Shared;
use crate::routing::{Routing, TableWithStats, UpstreamKey};
use crate::slots::Slots;
use crate::upstream::Upstream;

/// The state of one worker thread.
pub(crate) struct Worker {
    pub(crate) common: Arc<Shared>,
    pub(crate) routing: RefCell<Rc<Routing>>,
    pub(crate) clock: Rc<dyn Fn() -> u64>,
    /// Cancelled to shut connections down gracefully.
    pub(crate) closing: CancellationToken,
    upstreams: RefCell<HashMap<UpstreamKey, Rc<Upstream>>>,
    pub(crate) slots: Rc<Slots>,
}

impl Worker {
    pub(crate) fn new(common: Arc<Shared>, connections_max: usize) -> Self {
        let env = Arc::clone(&common.env);
        Self {
            slots: Rc::new(Slots::new(Arc::clone(&common), connections_max)),
            common,
            routing: RefCell::default(),
            clock: Rc::new(move || env.monotonic_us()),
            closing: CancellationToken::new(),
            upstreams: RefCell::default(),
        }
    }

    pub(crate) fn set_table(&self, table: TableWithStats) {
        let routing = Routing::new(table, &mut self.upstreams.borrow_mut());
        *self.routing.borrow_mut() = Rc::new(routing);
    }

    pub(crate) fn sweep(&self) {
        let now_us = (self.clock)();
        for upstream in self.upstreams.borrow().values() {
            upstream.sweep(now_us, self.common.limits.idle_timeout);
        }
    }
}
