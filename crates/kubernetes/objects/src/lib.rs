//! Kubernetes objects as JSON values: their types, schemas, encodings, patches, defaults and validation.
//!
//! The types are those of Kubernetes 1.36, and the reference for behavior is kube-apiserver 1.34.
//! Out of scope: storage, and what an object makes Gantry do (`gantry-kube-translate`).

pub mod admission_policy;
pub mod conversion_review;
pub mod convert;
pub mod custom;
pub mod decode;
pub mod defaults;
pub mod discovery;
pub mod encode;
pub mod json;
mod kind;
pub mod managed;
pub mod normalize;
pub mod openapi;
pub mod patch;
pub mod quantity;
mod rules;
pub mod schema;
pub mod selector;
pub mod status;
pub mod strategy;
mod syntax;
pub mod table;
pub mod types;
pub mod validate;
pub mod webhook;

pub use json::Json;
pub use kind::KubeKind;
pub use status::{FieldError, Status};
pub use syntax::{is_subdomain, parse_cidr};
pub use types::ResourceType;

/// The minor version of Kubernetes whose API is served. `docs/design/formats.md` describes how to raise it.
pub const MINOR_VERSION: &str = "36";

/// The same as a full version. It has no pre-release suffix, which would fail the constraints of charts.
pub const GIT_VERSION: &str = "v1.36.4+gantry";
