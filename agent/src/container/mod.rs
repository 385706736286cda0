//! The container driver: what the replica workers and the standalone engine both do to a container.

pub(crate) mod attach;
pub(crate) mod files;
pub(crate) mod image_mounts;
pub(crate) mod probe;
pub(crate) mod process;
