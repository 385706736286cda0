//! The entry point: computes the plan for one service by running the policies in order.

use gantry_model::object::Replica;
use gantry_model::spec::Mode;
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::{Disruptions, Request};
use gantry_state::{Op, State};

use crate::builder::PlanBuilder;
use crate::plan::{NoAcks, ServicePlan, View};
use crate::requirements::by_slot::ReplicasBySlot;
use crate::requirements::desired::wanted;
use crate::rollouts::{exposure, test_job};
use crate::scheduling_gates;
use crate::slots::{addresses, drain, eviction, fence, members, placement_status, preparation, reap, stage};
use crate::workloads::{cron, delete, job, orphans, renumber, replica_adoption, replicated, suspend};

/// Interval at which a service that takes part in an adoption is checked again.
const ADOPTION_RECHECK_INTERVAL: DurationMs = DurationMs::secs(1);

/// Plans the next steps of a service. `ids` generates new IDs. A nonexistent service has an empty plan.
///
/// Call it again after any change to the service, its replicas, its dependencies (see [`crate::dependants`]) or its
/// nodes, after new acknowledgements while a replica is draining, and at `wake_at`.
pub fn reconcile(view: &View<'_>, service: ServiceId, ids: &mut dyn FnMut() -> ReplicaId) -> ServicePlan {
    reconcile_in_pass(view, &mut Disruptions::default(), service, ids)
}

/// Like [`reconcile`], for a plan that is committed together with others. It respects the stops in `disruptions`, and adds its own.
pub fn reconcile_in_pass(
    view: &View<'_>,
    disruptions: &mut Disruptions,
    service: ServiceId,
    ids: &mut dyn FnMut() -> ReplicaId,
) -> ServicePlan {
    let Some(service) = view.state.service(service) else {
        return ServicePlan::default();
    };
    let by_slot = ReplicasBySlot::of(view.state, service.id);
    let mut builder = PlanBuilder::new(view, service, &by_slot, disruptions, ids);
    if service.deleting {
        delete::delete(&mut builder);
        return builder.finish_plan();
    }
    if cron::finish_deletion(&mut builder) || test_job::delete_if_abandoned(&mut builder) {
        return builder.finish_plan();
    }
    // Replicas on removed nodes are first marked lost. The next plan replaces them.
    if placement_status::mark_lost(&mut builder) || fence::give_up_for_failover(&mut builder) {
        builder.requeue_at(view.now);
        return builder.finish_plan();
    }
    if addresses::update(&mut builder) {
        return builder.finish_plan();
    }
    if replica_adoption::release_unselected(&mut builder) || replica_adoption::adopt_replicas(&mut builder) {
        // An adopter that changes its mind does not queue the service that waits for it.
        builder.requeue_at(view.now.after(ADOPTION_RECHECK_INTERVAL));
        return builder.finish_plan();
    }
    replica_adoption::sync_metadata(&mut builder);
    if suspend::stop_undone(&mut builder) {
        return builder.finish_plan();
    }
    let wanted = wanted(view.state, service);
    preparation::advance(&mut builder, &wanted);
    if let Some(suspension) = service.suspension {
        suspend::advance(&mut builder, suspension);
        drain::finish_drained(&mut builder, &wanted);
        reap::reap(&mut builder, &wanted);
        exposure::remove_unused_networks(&mut builder);
        return builder.finish_plan();
    }
    if !service.is_orphan() && renumber::keep_best(&mut builder, &wanted) {
        return builder.finish_plan();
    }
    suspend::stop_slots(&mut builder, &wanted);
    placement_status::stop_for_moves(&mut builder);
    if eviction::evict(&mut builder) {
        return builder.finish_plan();
    }
    match service.spec.mode {
        _ if service.is_orphan() => orphans::advance(&mut builder, &wanted),
        Mode::Replicated { .. } | Mode::Global => replicated::reconcile_slots(&mut builder, &wanted),
        Mode::ReplicatedJob { .. } | Mode::GlobalJob if let Some(cron) = &service.spec.cron => {
            cron::run(&mut builder, cron);
            job::complete_rollout(&mut builder, &wanted);
        }
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => job::run_all(&mut builder, &wanted),
    }
    stage::enable_traffic(&mut builder);
    replicated::scale_in(&mut builder, &wanted);
    members::assign_tasks(&mut builder);
    drain::finish_drained(&mut builder, &wanted);
    reap::reap(&mut builder, &wanted);
    exposure::remove_unused_networks(&mut builder);
    place_pending(&mut builder);
    builder.finish_plan()
}

/// Returns the scheduling request of an unscheduled replica, or `None` if it is not waiting for the scheduler.
#[must_use]
pub fn request_for(state: &State, replica: &Replica, now: Timestamp) -> Option<Request> {
    let view = View {
        state,
        now,
        acks: &NoAcks,
    };
    let plan = reconcile(&view, replica.service, &mut || ReplicaId(!replica.id.0));
    let mut requests = plan.place.into_iter().chain(plan.place_with_gang);
    requests.find(|request| request.replica == replica.id)
}

/// Requests placement of unscheduled replicas, or records what blocks them.
fn place_pending(builder: &mut PlanBuilder<'_>) {
    for replica in builder
        .replicas()
        .filter(|replica| replica.is_active() && replica.node.is_none())
    {
        if builder.is_retired(replica)
            || placement_status::drop_stranded(builder, replica)
            || fence::blocks_placement(builder, replica)
            || builder.awaits_predecessor(replica)
        {
            continue;
        }
        let gated = scheduling_gates::explain(&builder.effective_spec(replica), replica.metadata());
        let explanation = gated.or_else(|| builder.gate_of_slot(replica.id, replica.slot, replica.revision));
        if explanation.is_none() {
            builder.place(replica);
        } else if replica.explanation != explanation {
            builder.push(Op::Explain {
                replica: replica.id,
                explanation,
            });
        }
    }
}
