//! Decides the parts of an object beside its spec: the fields that the server sets, labels, owners and finalizers.

pub(super) mod lifecycle;
pub mod owners;
pub mod replicas;
pub(super) mod server_fields;
