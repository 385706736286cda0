//! The event trace of a run: a hash that is equal for two runs of one script, and optional human-readable output.

use std::fmt::Write as _;
use std::hash::Hasher;

use fnv::FnvHasher;

use crate::world::Event;

/// The trace of a run.
pub struct Trace {
    hasher: FnvHasher,
    /// Whether to print trace lines.
    pub verbose: bool,
    scratch: String,
}

impl Trace {
    /// Creates a trace that prints its lines if `verbose` is set.
    #[must_use]
    pub fn new(verbose: bool) -> Self {
        Self {
            hasher: FnvHasher::default(),
            verbose,
            scratch: String::new(),
        }
    }

    /// Returns the FNV-1a (Fowler, Noll, Vo) hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    pub(crate) fn hash_u64(&mut self, value: u64) {
        self.hasher.write(&value.to_le_bytes());
    }

    pub(crate) fn event(&mut self, now: u64, event: &Event) {
        self.hash_u64(now);
        self.scratch.clear();
        match event {
            Event::Raft(from, to, _) => self.hash_u64((*from as u64) << 8 | *to as u64),
            Event::Synced(server, ..) => self.hash_u64(0x1_0000 | *server as u64),
            Event::ProposalOutcome(id, _) => self.hash_u64(0x2_0000 | *id),
            Event::ServerTick(server, _) => self.hash_u64(0x3_0000 | *server as u64),
            Event::AgentTick(node, _) => self.hash_u64(0x4_0000 | *node as u64),
            Event::Delivered(connection, up) => self.hash_u64(0x5_0000 | *connection << 1 | u64::from(*up)),
            other => {
                // The remaining events are small, so formatting each of them is cheap.
                let _infallible = write!(self.scratch, "{other:?}");
                self.hasher.write(self.scratch.as_bytes());
            }
        }
    }

    pub(crate) fn log(&mut self, now: u64, line: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>8.3} {}", now as f64 / 1000.0, line());
        }
    }
}
