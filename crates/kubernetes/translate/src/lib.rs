//! Translates between Kubernetes objects and the state of the cluster. See `docs/design/kubernetes.md`.
//!
//! **Invariant:** an object and what it makes the cluster do are written in one transaction, by the admission functions of the native
//! API. Statuses and views are functions of the state. Out of scope: scheduling, rollouts, HTTP and the permission for a request.

pub mod accounts;

mod collector;

mod data;

pub mod document;

pub mod events;

pub mod handler;

mod lengths;

mod messages;
pub mod namespaces;

mod nodes;

pub mod network;

pub mod operations;

pub mod pod;

mod provided;

mod policy;

pub mod rbac;

mod storage;

mod references;

pub mod support;

pub mod uid;

pub mod version;

mod webhooks;

pub mod workloads;

mod write;

pub use collector::collect;
pub use handler::{DeleteOptions, Entry, Handler, Object, ObjectKey, Propagation, Source};
pub use policy::record_usage;
pub use write::{Write, status_of};
