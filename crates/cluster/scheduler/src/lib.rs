//! The scheduler: filter → score → place → explain.
//!
//! [`SchedulerCache`] caches the nodes and their reservations and is updated incrementally, so the cost of a decision does not
//! grow with the number of objects in the cluster. [`SchedulerCache::place`] schedules a batch, in which later decisions see
//! earlier ones. Identical requests are scheduled as a group, with one scan of the nodes and then a priority queue.
//! [`SchedulerCache::preempt`] selects preemption victims; [`SchedulerCache::headroom`] and [`SchedulerCache::simulate_node_removal`] answer what-if queries.
//! [`SchedulerCache::rebalance_target`] finds a rebalancing target for a running replica, and [`SchedulerCache::plan_room`] and
//! [`SchedulerCache::plan_consolidation`] plan moves. [`Disruptions`] decides whether a replica may stop, for preemption and for every
//! other cause.
//!
//! **Invariant:** a decision depends only on the cache and the batch, never on batch order, a clock or randomness.
//! **Invariant:** no node is overcommitted on CPU, memory, generic resources, ports or addresses.
//! Out of scope: deciding which replicas should exist (`reconcile`) and committing decisions (`control-plane`).

mod address;
mod affinity_term;
mod allocation;
mod allocations;
mod cache;
mod classes;
mod constraint;
mod context;
mod cost;
mod counts;
mod devices;
mod disruptions;
mod explain;
mod filter;
mod fragmentation;
mod gang;
mod image;
mod label_affinity;
mod label_spread;
mod load;
mod matching;
mod node_usage;
mod nodes;
mod nodes_needed;
mod nomination;
mod packing;
mod place;
mod preempt;
mod queue;
mod rebalance;
mod relocatable;
mod relocation;
mod request;
mod reservation;
mod tenant;
mod topology;
mod vacancy;
mod verbs;
mod volumes;
mod what_if;

pub use cache::SchedulerCache;
pub use constraint::{Ineligible, eligible, may_stay, meets_constraints, satisfies_any};
pub use context::score::{FAILURE_WINDOW, FAILURES_MAX};
pub use devices::has_devices_for;
pub use disruptions::{
    BudgetRefusal, BudgetStatus, Disruption, Disruptions, PodBudget, PodRefusal, Stop, StopRefusal, TurnRefusal,
    has_budget, is_available, serves,
};
pub use explain::{MoveConflict, NodeVerdict, explain_removed_directory};
pub use gang::{GangRoom, RoomMeans};
pub use matching::attribute;
pub use nodes_needed::{NodesNeeded, nodes_needed};
pub use packing::Backlog;
pub use place::{Binding, Decision, ExplanationCache, PlacementReason, ScoringRule};
pub use preempt::Preemption;
pub use rebalance::RebalanceTarget;
pub use relocatable::{
    NotRelocatable, POD_SHM_VOLUME, check_relocatable, check_service_relocatable, has_image_volume, is_stable,
    rebalance_policy,
};
pub use relocation::{
    ConsolidationOptions, ConsolidationPlan, NoRoom, PlannedRelocation, ROOM_RELOCATIONS_MAX, Resident, Residents,
    RoomPlan, StayReason, StoredResidents, pace, preview_consolidation,
};
pub use request::{AttachLimit, CsiDemand, Request, VolumeDemand};
pub use tenant::{Exclusion, Tenant};
pub use what_if::{Headroom, NodeRemovalImpact};

/// The index of a node within one cache.
type NodeIx = u32;
