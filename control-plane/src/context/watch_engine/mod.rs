//! The engine of every list and watch: `Resources`, events, the console's summaries and the Kubernetes API.
//!
//! A list shows one revision, which its later pages restore with [`rewind`]. A watch is a position in the server's history: a
//! [`Follower`] wakes it when there is more, and an [`Outbox`] takes its messages to a gRPC client. An API only renders objects.
//!
//! **Invariant:** a watch has no queue of changes. A client that reads too slowly falls out of the history, and must list again.
//! Out of scope: who may read what (`access`), and the history itself (`gantry_raft::ResourceHistory`).

mod follower;
mod history;
mod outbox;
mod selectors;

pub use follower::{Follower, Wake, next_update, ticks};
pub use history::{offload, rewind, unchanged_until};
pub use outbox::{Outbox, ResponseStream};
pub use selectors::reserve_selectors;
