//! What the nodes know of a service whose slots have roles.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::FrontendAssignment;
use crate::ReplicaId;
use crate::demand::DemandPolicy;
use crate::spec::{QUEUE_SIZE, QUEUE_TIMEOUT};

/// The roles behind a frontend. Its only endpoint is the primary. It has none while no claim wins, or the primary hands over; the other
/// members are among its `hosts`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoleRoutes {
    /// The ready standbys, which `standby.SERVICE` resolves to, sorted by id.
    pub standbys: Vec<ReplicaId>,
}

impl FrontendAssignment {
    /// Returns the routed addresses of the ready standbys.
    pub fn standby_addresses(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        let standbys = self.roles.as_ref().map_or(&[][..], |roles| &roles.standbys);
        let hosts = self.hosts.iter().filter(move |host| standbys.contains(&host.replica));
        hosts.map(|host| host.address)
    }

    /// Returns whether nodes may have to reset connections to its replicas.
    #[must_use]
    pub const fn can_cause_resets(&self) -> bool {
        self.roles.is_some() || !self.lost.is_empty()
    }

    /// Returns the policy by which its new requests and connections wait.
    ///
    /// With roles, they wait for a primary as they would for a wake-up. That is not part of `demand`, so nodes do not report them.
    #[must_use]
    pub fn queue_policy(&self) -> Option<DemandPolicy> {
        let policy = self.demand.as_deref().copied();
        if self.roles.is_none() {
            return policy;
        }
        let default = DemandPolicy {
            queue_size: QUEUE_SIZE,
            queue_timeout: QUEUE_TIMEOUT,
            ..DemandPolicy::default()
        };
        Some(DemandPolicy {
            can_sleep: true,
            ..policy.unwrap_or(default)
        })
    }
}
