//! A node's HTTP ingress: routes external requests and connections to replicas.
//!
//! ```text
//!   table ─ apply ─→ every worker ─ acknowledged
//!   client ── listener ── worker: connection ┬ request → forward ┬ upstream ── replica
//!                                            └ relay ────────────┘
//! ```
//!
//! There is one thread per core, each with its own reactor, client connections and upstream connections, so the request
//! path takes no locks. Threads share only the read-only table and counters, and the queue of a frontend that has a demand policy.
//!
//! **Invariant:** once [`Ingress::apply`] has returned, no worker sends a request or keeps an idle connection to a
//! replica that is not in the table. Requests already in flight continue.
//!
//! **Invariant:** client input is parsed by hyper and re-serialized. No byte of a request's framing is forwarded.
//!
//! **Invariant:** no timeout ends a stream that is active in either direction, unless its rule limits the whole response.
//!
//! The agent runs the ingress in a separate process ([`process`]) that survives agent restarts.
//!
//! Out of scope: the definition of rules (`model`, `leader`) and their delivery to the node (`agent`).

mod access_log;
mod access_record;
mod affinity;
mod backend_tls;
mod backends;
mod budget;
mod buffered_body;
mod buffering;
mod certificates;
mod client;
mod compressed_body;
mod compression;
mod computed;
mod connection;
mod context;
mod conventions;
mod cors;
mod delivery;
mod demand;
mod edits;
mod encoder;
mod error_log;
mod error_page;
mod event_loop;
mod evidence;
mod external_client;
mod filters;
mod forward;
mod grpc;
mod guard;
mod headers;
mod http1;
mod index;
mod ingress;
mod intake;
mod leasing;
mod limits;
mod listener;
mod load;
mod maintenance;
mod mirror;
mod namespaces;
mod peek;
mod port;
mod probe;
pub mod process;
mod protection;
mod proxy_protocol;
mod recent;
mod relay;
mod reply;
mod request;
mod request_body;
mod response_body;
mod routing;
#[cfg(any(test, feature = "fuzzing"))]
mod routing_check;
mod rule;
mod scope;
mod server_tls;
mod slots;
mod snapshot;
mod socket;
mod sockets;
mod spool;
mod stats;
mod table;
mod target;
mod transport;
mod udp;
mod upgrade;
mod upstream;
mod work;
mod worker;

pub use certificates::{CertificateError, Certificates};
#[cfg(feature = "fuzzing")]
pub use http1::fuzzing;
pub use ingress::{Config, Ingress, IngressError};
pub use limits::Limits;
pub use recent::{ServiceRequests, TakenRequests};
#[cfg(any(test, feature = "fuzzing"))]
pub use routing_check::check_routing;
pub use snapshot::{IngressSnapshot, SnapshotDelta, external_name};
pub use stats::{LATENCY_BOUNDS_US, Report, RouteReport};
pub use table::Table;

/// Formats an error and its source on one line.
#[must_use]
pub fn with_source(error: &dyn std::error::Error) -> String {
    let source = error.source().map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}
