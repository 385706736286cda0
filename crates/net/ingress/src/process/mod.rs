//! Runs the ingress as a separate process (`gantry_daemon`), so that it keeps serving when the agent exits.
//!
//! **Invariant:** while there are rules, the ingress addresses are always bound. A client that connects during a
//! handover waits in the accept queue.

mod exclusion;
mod handle;
mod predecessors;
mod serve;
mod wire;

pub use handle::Handle;
pub use serve::run;

/// The name of the process in messages.
const NAME: &str = "ingress";
