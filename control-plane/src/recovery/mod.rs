//! The leader's work after a restore or a forced new cluster. See `docs/reference/operations/backup.md`.
//!
//! It contacts the nodes and the former servers (`announce`), and schedules nothing until it has compared the nodes with its state
//! (`hold`). Meanwhile it shows only what the nodes confirm (`liveness`). A former server stops for good (`fence`),
//! and a node that the state lacks is refused (`lost_nodes`).

pub mod agreement;
mod announce;
pub mod backup;
mod fence;
mod hold;
pub(crate) mod liveness;
pub(crate) mod lost_nodes;
pub mod repairs;

pub(crate) use self::announce::{AnnounceRecovery, is_recent};
pub(crate) use self::fence::Fence;
pub(crate) use self::hold::{await_sessions, confirm, hold};
