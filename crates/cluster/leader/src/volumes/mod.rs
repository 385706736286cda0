//! The upkeep of volumes on their nodes: backups, deletion, renaming, and the removal of old copies. See `docs/design/volumes.md`.

pub mod backups;
pub mod csi_backups;
pub mod deletion;
pub mod renaming;
pub mod retention;
