//! The only source of time, randomness and new ids, and the atomic file write that other crates share.
//!
//! **Invariant:** no other crate reads a clock or generates random numbers; `clippy.toml` bans those calls. Code that
//! must be deterministic across servers or simulation runs receives times and ids from a caller that got them here.

mod backoff;
mod clock_history;
mod file;
mod seeded;
mod system;

use std::time::Duration;

use gantry_model::{DataId, DurationMs, NodeId, ReplicaId, ServerId, ServiceId, SessionId, Timestamp, TokenId, Uid};

pub use backoff::Backoff;
pub use clock_history::{ClockHistory, ClockHistoryFile};
pub use file::{
    WriteOptions, read_checksummed, sync_dir, with_checksum, write_atomic, write_checksummed, write_disposable,
};
pub use seeded::Seeded;
pub use system::System;

/// Clock, randomness and ids.
pub trait Env: Send + Sync {
    /// Wall clock time in UTC, for records and display. It may jump.
    fn now(&self) -> Timestamp;

    /// Monotonic time since an arbitrary point, for timeouts. Excludes time spent suspended.
    fn monotonic(&self) -> DurationMs;

    /// Monotonic time in microseconds, for measurements. The default has millisecond resolution.
    fn monotonic_us(&self) -> u64 {
        self.monotonic().0.saturating_mul(1000)
    }

    /// Fills the buffer with cryptographically secure random bytes.
    fn fill_random(&self, buffer: &mut [u8]);

    /// A random number.
    fn random_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill_random(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// A random number below `bound` (which must not be 0; 0 gives 0); the bias is below 2⁻³² for bounds below 2³².
    fn random_below(&self, bound: u64) -> u64 {
        self.random_u64().checked_rem(bound).unwrap_or(0)
    }

    /// A random duration below `bound`.
    fn jitter(&self, bound: Duration) -> Duration {
        Duration::from_micros(self.random_below(u64::try_from(bound.as_micros()).unwrap_or(u64::MAX)))
    }
}

macro_rules! fresh {
    ($($method:ident -> $id:ident),* $(,)?) => {
        /// Generates new ids from an [`Env`].
        pub trait FreshIds: Env {
            $(
                #[doc = concat!("A fresh [`", stringify!($id), "`].")]
                fn $method(&self) -> $id {
                    $id(self.random_u64())
                }
            )*
        }

        impl<E: Env + ?Sized> FreshIds for E {}
    };
}

fresh! {
    node_id -> NodeId,
    server_id -> ServerId,
    service_id -> ServiceId,
    replica_id -> ReplicaId,
    data_id -> DataId,
    token_id -> TokenId,
    session_id -> SessionId,
    uid -> Uid,
}
