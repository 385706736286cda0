//! What the nodes know of a service whose slots have roles.

use serde::{Deserialize, Serialize};

use crate::ReplicaId;

/// The roles behind a frontend. Its only endpoint is the primary. It has none while no claim wins, or the primary hands over; the other
/// members are among its `hosts`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoleRoutes {
    /// The ready standbys, which `standby.SERVICE` resolves to, sorted by id.
    pub standbys: Vec<ReplicaId>,
}
