//! The controller of the Gateway API, whose objects are custom resources. See `docs/reference/kubernetes/gateway-api.md`.
//!
//! It derives a native gateway from each Gateway of its classes and a native route from each attached route, and writes the statuses.
//!
//! **Invariant:** what it derives is a function of the state. Its memory only saves work, so a new leader finds nothing to write.
//! **Invariant:** an object is evaluated again only if something that it has read changes.
//! **Invariant:** a rule or listener that cannot be carried out keeps its traffic, so that none reaches a less specific one.
//!
//! Definitions differ between releases, so the defaults of the API are applied here too.

mod approval;
mod backends;
mod batch;
mod class;
mod condition;
mod controller;
mod filters;
mod handler;
mod hosts;
mod index;
mod listener;
mod matches;
mod parent;
mod policy;
mod reader;
mod route;
mod rule_error;
mod rules;
mod subject;
mod unattached;

pub use controller::Controller;
pub(crate) use handler::{WithApproval, needs_approval};
pub use subject::is_installed;
pub use unattached::{UnattachedRoute, listener_failure, unattached_routes};
