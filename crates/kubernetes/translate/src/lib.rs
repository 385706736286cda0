//! Translates between Kubernetes objects and the state of the cluster. See `docs/design/kubernetes.md`.
//!
//! **Invariant:** an object and what it makes the cluster do are written in one transaction, by the admission functions of the native
//! API. Statuses and views are functions of the state. Out of scope: scheduling, rollouts, HTTP and the permission for a request.

pub mod accounts;
mod acme;
mod admission_policies;
pub mod admission_review;
pub mod api_services;
mod appearance;
mod built_in;
mod certificates;
mod collector;
pub mod csi_volumes;
mod data;
pub mod document;
pub mod events;
mod flow_control;
pub mod front_proxy;
pub mod gateway;
pub mod handler;
mod input;
pub mod kubernetes_store;
pub mod leases;
mod lengths;
mod messages;
pub mod migration;
pub mod namespaces;
pub mod network;
mod node_terms;
pub mod nodes;
mod object;
pub mod pod;
mod pod_template;
mod policy;
pub mod polled_autoscalers;
pub mod previews;
mod priority;
mod provided;
pub mod rbac;
mod references;
mod runtime_classes;
mod storage;
mod stored_keys;
pub mod support;
mod tolerations;
pub mod uid;
pub mod verbs;
pub mod version;
pub mod workloads;
mod write;

pub use collector::checks::{Check, GARBAGE_COLLECTOR, NAMESPACE_CONTROLLER, Verdict, deleted_objects};
pub use collector::{CONTROLLERS, CSI_OBJECTS, aggregated, collect, controller};
pub use data::check_immutable;
pub use handler::{Handler, Put};
pub use object::{DeleteOptions, Entry, Object, ObjectKey, Propagation, Source};
pub use policy::{native_quota, reconfigure, record_usage};
pub use storage::{inherit_backup_policy, track_csi_backups};
pub use write::{Write, status_of};
