//! Translates the Docker Engine API into calls of Gantry's gRPC API. See `docs/design/docker.md`.
//!
//! [`handle`] responds to one request, and [`serve`] to those on a Unix socket. Both call a [`Backend`], which has the caller's identity.
//!
//! **Invariant:** this crate authorizes nothing, and stores only a cache of the latest list of replicas. Permissions, limits and the audit log are those of the gRPC calls.
//! **Invariant:** a query string is never logged, because some clients repeat a container's environment in it.

mod backend;
mod budget;
mod build;
mod containers;
pub mod detach_keys;
mod endpoint;
mod error;
pub mod filter;
mod hijack;
pub mod images;
mod json;
mod networks;
pub mod options;
mod pattern;
mod query;
mod registry_auth;
pub mod render;
mod request;
mod response;
mod router;
mod scoped;
mod socket;
mod streams;
mod system;
#[cfg(test)]
mod testing;
mod time;
mod volumes;
mod workloads;

pub use backend::{Backend, Scope};
pub use router::{handle, reference, refuse};
pub use socket::serve;
