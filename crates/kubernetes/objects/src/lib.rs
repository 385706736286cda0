//! Kubernetes objects as JSON values: their types, schemas, encodings, patches, defaults and validation.
//!
//! The reference is kube-apiserver 1.34. Out of scope: storage, and what an object makes Gantry do (`gantry-kube-translate`).

pub mod custom;
pub mod decode;
pub mod discovery;
pub mod json;
pub mod normalize;
pub mod openapi;
pub mod quantity;
pub mod schema;

pub mod managed;
pub mod patch;
pub mod selector;
pub mod table;

pub mod convert;
pub mod defaults;
mod rules;
pub mod strategy;
pub mod validate;
pub mod webhook;

pub mod status;

pub mod types;

pub use json::Json;
pub use status::{FieldError, Status};
pub use types::ResourceType;
