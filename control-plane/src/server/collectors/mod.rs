//! The leader's tasks that delete objects. They are above `leader_tasks`, because they ask admission and aggregated API servers.

mod checks;
mod csi;
mod deletions;
mod garbage;
mod nodes;
mod previews;

pub use csi::SyncCsiObjects;
pub use deletions::CompleteDeletions;
pub use garbage::CollectGarbage;
pub use nodes::CompleteNodeWrites;
pub use previews::ExpirePreviews;
