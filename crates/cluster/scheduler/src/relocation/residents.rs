//! What the planners need to know of the replicas on a node, beyond their reservations.

use std::collections::BTreeMap;

use gantry_model::object::{RelocationCause, Replica};
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::State;

use crate::cache::SchedulerCache;
use crate::relocatable::{NotRelocatable, check_relocatable, is_stable};
use crate::request::Request;

/// How long a node receives no planned moves after it had to be relieved. The estimates were too low for it, as when other
/// processes use its memory.
const RELIEF_HOLD: DurationMs = DurationMs::secs(24 * 3600);

/// A replica that holds resources on a node.
#[derive(Debug, Clone)]
pub struct Resident {
    /// The replica.
    pub replica: ReplicaId,
    /// The request that would place its successor, with the replica's own ID. A global replica has none.
    pub successor: Option<Request>,
    /// Why it may not move.
    pub obstacle: Option<NotRelocatable>,
}

impl Resident {
    /// Describes a replica that was placed with this request, and may move.
    #[must_use]
    pub fn relocatable(request: Request) -> Self {
        Self {
            replica: request.replica,
            successor: Some(request),
            obstacle: None,
        }
    }
}

/// A source of residents. A plan asks for each node at most once. A function from a node to its residents is such a source.
pub trait Residents {
    /// Lists the replicas on a node. Global ones may be left out.
    fn on(&mut self, cache: &SchedulerCache, node: NodeId) -> Vec<Resident>;

    /// Whether replicas may move to the node.
    fn accepts_relocations(&self, _node: NodeId, _now: Timestamp) -> bool {
        true
    }

    /// Whether the node's actual free memory, as far as is known, suffices for a replica of the service.
    fn has_memory(&self, _service: ServiceId, _node: NodeId) -> bool {
        true
    }
}

impl<F: FnMut(NodeId) -> Vec<Resident>> Residents for F {
    fn on(&mut self, _cache: &SchedulerCache, node: NodeId) -> Vec<Resident> {
        self(node)
    }
}

/// The residents according to a state.
pub struct StoredResidents<'a> {
    state: &'a State,
    is_stable: BTreeMap<ServiceId, bool>,
    memory_check: Option<&'a dyn Fn(ServiceId, NodeId) -> bool>,
    ignores_backoffs: bool,
}

impl<'a> StoredResidents<'a> {
    /// Creates the source. It reads only the nodes that a plan examines.
    #[must_use]
    pub const fn new(state: &'a State) -> Self {
        Self {
            state,
            is_stable: BTreeMap::new(),
            memory_check: None,
            ignores_backoffs: false,
        }
    }

    /// Sets the function behind [`Residents::has_memory`]. Only the leader has the nodes' reports.
    #[must_use]
    pub fn with_memory_check(mut self, check: &'a dyn Fn(ServiceId, NodeId) -> bool) -> Self {
        self.memory_check = Some(check);
        self
    }

    /// Lets the replicas move whose last move was cancelled, as a one-time consolidation does.
    #[must_use]
    pub const fn without_backoffs(mut self) -> Self {
        self.ignores_backoffs = true;
        self
    }

    fn check(&mut self, replica: &Replica) -> Result<(), NotRelocatable> {
        let state = self.state;
        match check_relocatable(state, replica) {
            Err(NotRelocatable::RelocationFailed) if self.ignores_backoffs => {}
            result => result?,
        }
        let service = state.service(replica.service).ok_or(NotRelocatable::Unstable)?;
        let known = self
            .is_stable
            .entry(service.id)
            .or_insert_with(|| is_stable(state, service));
        if *known { Ok(()) } else { Err(NotRelocatable::Unstable) }
    }
}

impl Residents for StoredResidents<'_> {
    fn on(&mut self, cache: &SchedulerCache, node: NodeId) -> Vec<Resident> {
        let state = self.state;
        let holding = state.replicas_on(node).filter(|replica| replica.holds_resources());
        holding
            .map(|replica| Resident {
                replica: replica.id,
                successor: cache.reschedule_request(replica),
                obstacle: self.check(replica).err(),
            })
            .collect()
    }

    fn has_memory(&self, service: ServiceId, node: NodeId) -> bool {
        self.memory_check.is_none_or(|check| check(service, node))
    }

    fn accepts_relocations(&self, node: NodeId, now: Timestamp) -> bool {
        let mut relocations = self.state.replicas_on(node).filter_map(Replica::relocation);
        !relocations.any(|relocation| {
            relocation.request.cause == RelocationCause::Relief && now.since(relocation.since) < RELIEF_HOLD
        })
    }
}
