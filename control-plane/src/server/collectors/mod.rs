//! The leader's tasks that delete objects, and the controllers of the Kubernetes API. They are above `leader_tasks`, because they ask admission and aggregated API servers.

mod checks;
mod controllers;
mod garbage;
mod nodes;
mod previews;

pub use controllers::start_controllers;
pub use garbage::CollectGarbage;
pub use nodes::CompleteNodeWrites;
pub use previews::ExpirePreviews;
