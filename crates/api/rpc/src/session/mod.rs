//! An agent's side of the session transport, shared with the simulated agents of the benchmarks.
//!
//! An agent prefers a direct session, which costs the least, and keeps idle spare connections to the two followers that are first in the
//! election order. When it loses the leader, it resumes over the first of them without a handshake: the follower either becomes the
//! leader or relays to it. A relayed agent returns to a direct session once it can reach the leader.
//!
//! Out of scope: the content of assignments and reports, and the node's lease.

mod dialer;
mod link;
mod spare;

pub use dialer::SessionDialer;
pub use link::{LossReason, SessionLink, SessionLoss};
