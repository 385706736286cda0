//! The leader's tasks that delete objects. They are above `leader_tasks`, because they ask admission and aggregated API servers.

mod checks;
mod deletions;
mod garbage;

pub use deletions::complete_deletions;
pub use garbage::collect_garbage;
