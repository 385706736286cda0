//! The leader's tasks that delete objects. They are above `leader_tasks`, because they ask admission and aggregated API servers.

mod checks;
mod csi;
mod deletions;
mod garbage;
mod nodes;
mod previews;

pub use csi::sync_csi_objects;
pub use deletions::complete_deletions;
pub use garbage::collect_garbage;
pub use nodes::complete_node_writes;
pub use previews::expire_previews;
