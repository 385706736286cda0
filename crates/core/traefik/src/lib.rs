//! Translates Traefik's dynamic configuration into ingress rules, whether it comes from labels, a file or Kubernetes objects.
//!
//! **Invariant:** an option is carried out, is known to be harmless and reported, or is an error.
//! Out of scope: where definitions are stored and who may refer to them, which a [`Provider`] decides.

mod error;
mod middleware;
mod options;
mod priority;
mod provider;
mod responses;
mod router;
mod service;

pub use error::{ConfigError, ReferenceError};
pub use middleware::apply_middlewares;
pub use options::{Definition, Options, flatten};
pub use priority::{Routed, inversion};
pub use provider::{Provider, Section};
pub use router::{EntryPoints, escape};
pub use service::{apply_transport, set_sticky};
