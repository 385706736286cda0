//! The reconciler: computes the plan that moves a service towards its spec.
//!
//! [`reconcile`] examines one service and returns operations, replicas that need a node, and a requeue time. It reads
//! only the stored state, so a new leader continues exactly where the previous one stopped.
//!
//! Reading order; `cargo xtask tidy` keeps the modules free of import cycles:
//!
//! 1. `plan` has the inputs and the result.
//! 2. Queries of the stored state: `storage` (where data ties a replica), `scaling` (how many replicas), `requirements` (which slots,
//!    in which order, after which other services), `quotas` (whether they fit) and [`claims`] (names, addresses and ports).
//! 3. `builder` accumulates a plan and calls no policy.
//! 4. Policies add to the plan: `slots` for one slot, `rollouts` for a change of revision, `workloads` for a whole service.
//! 5. `service` runs the policies in order, and `gang` holds back the result until several services can start together.
//!
//! `evacuation` (what is left on a node), `reports` (statuses and explanations) and `invariant` examine the result.
//!
//! **Invariant:** a replica that receives traffic is drained first, and stopped only once no node routes to it.
//! **Invariant:** a converged service yields an empty plan.
//! **Invariant:** a slot has one replica, and a second only while it is being replaced.
//! Out of scope: placement (`scheduler`), commits and timing (`control-plane`), in-place restarts (`agent`).

mod builder;
mod calendar;
pub mod claims;
mod evacuation;
mod gang;
mod invariant;
mod name_allocator;
mod names;
mod plan;
mod quotas;
mod remedies;
mod reports;
mod requirements;
mod rollouts;
mod scaling;
mod scheduling_gates;
mod service;
mod slots;
mod storage;
mod workloads;

pub use calendar::{latest_run, local_time, next_run, time_zone};
pub use evacuation::attachments::explain_attachment;
pub use evacuation::drain_failure::drain_failure;
pub use evacuation::evacuate::{RemainingReplica, remaining};
pub use evacuation::node_removal::{end_removed_pod, remove_node};
pub use evacuation::{attachments, volume_moves};
pub use gang::{GANG_REPAIR_TIMEOUT, GangPlan, WaitingGang, waiting_gangs};
pub use invariant::{InvariantViolation, check_invariants};
pub use names::replica_name;
pub use plan::{Acks, HISTORY_PER_SLOT, NoAcks, ServicePlan, View, WatchStatus};
pub use quotas::peak_usage::{live_specs, replicas_max};
pub use quotas::quota_usage::quota_usage;
pub use quotas::resource_quotas::{
    Refusal, check_account, check_countable, check_demand, check_gang_room, check_stopping, is_limit, is_quota,
    limit_ranges, lock_quota, quota_room, resource_quotas, starts_replicas,
};
pub use reports::changes::{Mark, marks, preceding_change};
pub use reports::convergence::{ServiceProgress, converged};
pub use reports::deadlines::crashing_replica;
pub use reports::degraded::port_conflicts;
pub use reports::explain::{Diagnosis, Target, explain, explain_recent_restart};
pub use reports::outage::{Outage, is_unavailable, outage};
pub use reports::status::{Assessment, assess};
pub use requirements::blocker::blocked;
pub use requirements::budget::{drain_blocker, eviction_blocker};
pub use requirements::depends::{dependants, dependencies, is_migration};
pub use requirements::exclusive::is_exclusive;
pub use requirements::job_results::{JobResults, has_failed};
pub use requirements::retry::{Retry, completed, retry};
pub use requirements::revisions::runnable_revisions;
pub use requirements::strategy::{available_at, canary_percent};
pub use requirements::undone::is_executing;
pub use requirements::unhealthy::is_kept_unhealthy;
pub use rollouts::exposure::retain_exposure;
pub use rollouts::rollback::{rollback_to, rollback_warning};
pub use scaling::autoscale::{
    SCALE_DOWN_WINDOW, SCALE_TOLERANCE_PERMILLE, SCALE_UP_MAX, SCALE_UP_PERIOD, ScaleClocks, ScaleHistory, Scaling,
    count_for_average, is_within_tolerance,
};
pub use scaling::demand_scaler::{DemandScaler, SCALE_DOWN_AFTER, SILENT_NODE_WAIT, is_silent};
pub use scaling::sleep::{reason_to_be_awake, scheduled_awake};
pub use scaling::waking::is_waking;
pub use service::{reconcile, reconcile_in_pass, request_for};
pub use slots::backoff::{BACKOFF_FIRST, BACKOFF_MAX};
pub use slots::clients::replicas_to_count;
pub use slots::fence::may_abandon;
pub use slots::overlap::must_listen;
pub use slots::turns::TURN_WAIT_MAX;
pub use storage::first_consumers::{VolumeOffers, select_nodes};
pub use storage::host_paths::host_path_warnings;
pub use storage::unprotected::is_unprotected;
pub use storage::usable_copies::{describe_data_holding, is_node_directory};
pub use storage::volumes::{check_volumes, demand_of_new_slot, unconfirmed_volumes};
pub use storage::writable_layers::{ANNOTATION_REMOVED, keeps_writable_layers};
pub use storage::{copies, usable_copies};
pub use workloads::cron::{CronRun, cron_run, run_name};
pub use workloads::delete::deletion_blocker;
pub use workloads::replica_adoption::{
    adopters, outlives_service, release_replica, replica_release_obstacle, selects_replica, transfer,
};
