//! The reconciler: computes the plan that moves a service towards its spec.
//!
//! [`reconcile`] examines one service and returns operations, replicas that need a node, and a requeue time. It reads
//! only the stored state, so a new leader continues exactly where the previous one stopped.
//!
//! Reading order; `cargo xtask tidy` keeps the modules free of import cycles:
//!
//! 1. Types: `plan`, `blocker`, `by_slot`.
//! 2. Queries of the stored state: `volumes`, `global`, `desired`, `strategy`, `budget`, `retry`, `predecessor`, `pod_claims`,
//!    `first_consumers`, `depends`, `released`, `revisions`, `peak_usage`, `quota_usage`, `resource_quotas`.
//! 3. `builder`, which accumulates a plan and calls no policy.
//! 4. Policies, which add to the plan. For one slot: `placement_status`, `eviction`, `fence`, `relocate`, `overlap`, `progress`,
//!    `preparation`, `stage`, `slot`. For a service: `adoption`, `renumber`, `failures`, `rollout`, `window`, `job`, `cron`, `reap`, `drain`, `replicated`, `suspend`, `delete`.
//! 5. `service`, where [`reconcile`] runs the policies in order.
//!
//! `status` (from `tally`, `verdict` and `deadlines`), `convergence`, `explain` and `invariant` report on the result.
//!
//! **Invariant:** a replica that receives traffic is drained first, and stopped only once no node routes to it.
//! **Invariant:** a converged service yields an empty plan.
//! **Invariant:** a slot has one replica, and a second only while it is being replaced.
//! Out of scope: placement (`scheduler`), commits and timing (`control-plane`), in-place restarts (`agent`).

mod adoption;
pub mod attachments;
mod autoscale;
mod backoff;
mod blocker;
mod budget;
mod builder;
mod by_slot;
mod calendar;
pub mod claims;
mod convergence;
pub mod copies;
mod cron;
mod csi_placement;
mod deadlines;
mod degraded;
mod delete;
mod demand_scaler;
mod depends;
mod desired;
mod drain;
mod drain_failure;
mod drained_volumes;
mod evacuate;
mod eviction;
mod exclusive;
mod explain;
mod exposure;
mod failures;
mod fence;
mod first_consumers;
mod gang;
mod gang_quota;
mod gang_slots;
mod global;
mod host_paths;
mod initializer;
mod invariant;
mod job;
mod job_end;
mod job_results;
mod job_slot;
mod joins;
mod load_series;
mod move_error;
mod move_group;
pub mod moves;
mod name_allocator;
mod names;
mod node_removal;
mod orphans;
mod overlap;
mod peak_usage;
mod placement_status;
mod plan;
mod pod_claims;
mod predecessor;
mod preparation;
mod preparation_status;
mod progress;
mod quota_usage;
mod reap;
mod released;
mod relocate;
mod remedies;
mod renumber;
mod replicated;
mod resource_quotas;
mod retry;
mod revisions;
mod rollback;
mod rollout;
mod scaling_behavior;
mod scheduling_gates;
mod service;
mod sleep;
mod slot;
mod stage;
mod stateful;
mod status;
mod strategy;
mod surplus;
mod suspend;
mod tally;
mod turns;
mod undone;
mod unhealthy;
pub mod usable_copies;
mod verdict;
mod volumes;
mod waking;
mod window;
mod writable_layers;

pub use adoption::{adopters, outlives_service, release, release_obstacle, selects_replica, transfer};
pub use attachments::explain_attachment;
pub use autoscale::{
    SCALE_DOWN_WINDOW, SCALE_TOLERANCE_PERMILLE, SCALE_UP_MAX, SCALE_UP_PERIOD, ScaleClocks, ScaleHistory, Scaling,
    count_for_average, is_within_tolerance,
};
pub use backoff::{BACKOFF_FIRST, BACKOFF_MAX};
pub use blocker::blocked;
pub use budget::{drain_blocker, eviction_blocker};
pub use calendar::{latest_run, local_time, next_run, time_zone};
pub use convergence::{ServiceProgress, converged};
pub use cron::{CronRun, cron_run, run_name};
pub use deadlines::crashing_replica;
pub use degraded::port_conflicts;
pub use delete::deletion_blocker;
pub use demand_scaler::{DemandScaler, SCALE_DOWN_AFTER, SILENT_NODE_WAIT, is_silent};
pub use depends::{dependants, dependencies, is_migration};
pub use drain_failure::drain_failure;
pub use evacuate::{RemainingReplica, remaining};
pub use exclusive::is_exclusive;
pub use explain::{Diagnosis, Target, explain, explain_recent_restart};
pub use exposure::retain_exposure;
pub use fence::may_abandon;
pub use first_consumers::{VolumeOffers, select_nodes};
pub use gang::{GANG_REPAIR_TIMEOUT, GangPlan, WaitingGang, waiting_gangs};
pub use host_paths::host_path_warnings;
pub use invariant::{InvariantViolation, check_invariants};
pub use job_results::{JobResults, has_failed};
pub use names::replica_name;
pub use node_removal::{end_removed_pod, remove_node};
pub use peak_usage::{live_specs, replicas_max};
pub use plan::{Acks, HISTORY_PER_SLOT, NoAcks, ServicePlan, View, WatchStatus};
pub use quota_usage::quota_usage;
pub use resource_quotas::{
    Refusal, check_account, check_countable, check_demand, check_gang_room, check_stopping, is_limit, is_quota,
    limit_ranges, lock_quota, quota_room, resource_quotas, starts_replicas,
};
pub use retry::{Retry, completed, retry};
pub use revisions::runnable_revisions;
pub use rollback::{rollback_to, rollback_warning};
pub use service::{reconcile, reconcile_in_pass, request_for};
pub use sleep::{reason_to_be_awake, scheduled_awake};
pub use status::{Assessment, assess};
pub use strategy::available_at;
pub use turns::TURN_WAIT_MAX;
pub use undone::is_executing;
pub use unhealthy::is_kept_unhealthy;
pub use usable_copies::{describe_data_holding, is_node_directory};
pub use volumes::{check_volumes, demand_of_new_slot, unconfirmed_volumes};
pub use waking::is_waking;
pub use writable_layers::{ANNOTATION_REMOVED, keeps_writable_layers};
