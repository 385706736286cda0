//! Decides when the pending replicas of a gang are placed.
//!
//! The services of a gang create their replicas as usual, in any number of transactions, but place none. The gang places the stored ones.
//!
//! # Example
//!
//! The gangs `a` and `b` each have 4 replicas that need one GPU, and run on 8 GPUs. A node with one replica of each fails.
//!
//! 1. Each service creates a successor. Neither fits, and both gangs hold 3 GPUs that they cannot use.
//! 2. After [`GANG_REPAIR_TIMEOUT`], `a` finds that it fits without `b`, whose 3 replicas are stopped.
//! 3. The successor of `a` is placed. The 4 new replicas of `b` wait, and leave the 2 free GPUs to others.
//!
//! **Invariant:** an empty slot is filled only if the gang then has all the slots that it needs.

mod deadlock;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::{Replica, Service, StopCause};
use gantry_model::spec::GANG_REPLICAS_MAX;
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp, plural};
use gantry_scheduler::{Decision, Disruptions, GangRoom, Request, RoomMeans, SchedulerCache};
use gantry_state::{Key, Op, Precondition, State};

use crate::plan::View;
use crate::quotas::resource_quotas::Allowance;
use crate::requirements::gang_slots::GangSlots;
use crate::service::reconcile;

/// How long gangs wait for their lost replicas before one is stopped for another. A shorter time would restart it for the
/// reboot of one node; a longer one leaves the other nodes idle.
pub const GANG_REPAIR_TIMEOUT: DurationMs = DurationMs::secs(60);

/// A gang that has pending replicas.
#[derive(Debug)]
pub struct WaitingGang<'a> {
    name: &'a str,
    /// Its services; at least one.
    pub members: Vec<&'a Service>,
    pending: Vec<&'a Replica>,
    slots: GangSlots<'a>,
    /// The requests of the pending replicas that wait only for the scheduler.
    pub requests: Vec<Request>,
    require: Vec<Precondition>,
}

/// The next step of a gang.
#[derive(Debug, Default)]
pub struct GangPlan {
    /// Placements, which the cache has assumed and one transaction must hold, and the explanations of the other replicas.
    pub decisions: Vec<Decision>,
    /// The preconditions of that transaction.
    pub require: Vec<Precondition>,
    /// Where the gang will fit, if it does not yet.
    pub room: Option<GangRoom>,
    /// The operations that stop other incomplete gangs, which `room` depends on.
    pub stops: Vec<Op>,
    /// The services of those gangs. No other change of them may share a transaction with `stops`.
    pub disrupted: BTreeSet<ServiceId>,
    /// When to decide again if nothing changes earlier.
    pub wake_at: Option<Timestamp>,
}

/// Requests of which at least `needed` are placed, or none.
#[derive(Default)]
struct Group {
    requests: Vec<Request>,
    needed: usize,
}

/// The inputs of a search for future room.
#[derive(Clone, Copy)]
struct Search<'a> {
    view: &'a View<'a>,
    cache: &'a SchedulerCache,
    disruptions: &'a Disruptions,
}

impl Search<'_> {
    /// Returns where `needed` of the requests fit once the terminating replicas have exited, and those that they may preempt.
    fn room_by_preemption(self, requests: &[Request], needed: usize) -> Option<GangRoom> {
        let means = RoomMeans::Preemption(self.disruptions);
        self.cache
            .find_gang_room(self.view.state, requests, needed, means, self.view.now)
    }
}

/// Returns the waiting gangs of these services: by priority, then those that already run, then the longest waiting.
#[must_use]
pub fn waiting_gangs<'a>(state: &'a State, services: &[ServiceId]) -> Vec<WaitingGang<'a>> {
    let mut seen = BTreeSet::new();
    let mut gangs = Vec::new();
    for service in services.iter().filter_map(|id| state.service(*id)) {
        let Some(gang) = service.gang() else { continue };
        if !seen.insert((&service.namespace, &gang.name)) {
            continue;
        }
        let members: Vec<&Service> = state.gang_members(service).collect();
        let replicas = members.iter().flat_map(|member| state.replicas_of(member.id));
        let pending: Vec<&Replica> = replicas
            .filter(|replica| replica.is_active() && replica.node.is_none())
            .collect();
        if !pending.is_empty() {
            gangs.push(WaitingGang {
                name: &gang.name,
                slots: GangSlots::of(state, &members),
                members,
                pending,
                requests: Vec::new(),
                require: Vec::new(),
            });
        }
    }
    gangs.sort_by_cached_key(|gang| {
        let since = gang.pending.iter().map(|replica| replica.created_at).min();
        (
            Reverse(gang.priority()),
            gang.slots.running.is_empty(),
            since,
            gang.members[0].id,
        )
    });
    gangs
}

impl WaitingGang<'_> {
    fn priority(&self) -> Option<i32> {
        self.members.iter().map(|member| member.spec.placement.priority).max()
    }

    /// Collects the requests of the services. Returns false if one that has pending replicas has other changes to write first.
    pub fn collect_requests(&mut self, view: &View<'_>) -> bool {
        let waiting: BTreeSet<ServiceId> = self.pending.iter().map(|replica| replica.service).collect();
        let mut is_settled = true;
        // The replicas that these plans would create are discarded.
        let mut unused = u64::MAX;
        for member in &self.members {
            if !waiting.contains(&member.id) || !member.quarantine.is_empty() {
                continue;
            }
            let plan = reconcile(view, member.id, &mut || {
                unused -= 1;
                ReplicaId(unused)
            });
            is_settled &= plan.ops.is_empty();
            self.require.extend(plan.require);
            let requests = plan.place_with_gang.into_iter();
            self.requests
                .extend(requests.filter(|request| view.state.replica(request.replica).is_some()));
        }
        is_settled
    }

    /// Decides about the [collected](Self::collect_requests) requests. It places at most one group, so call it again after a placement.
    /// Its stops and preemptions are within `disruptions`, to which the caller adds those that it writes.
    pub fn decide(&self, view: &View<'_>, cache: &mut SchedulerCache, disruptions: &Disruptions) -> GangPlan {
        let mut plan = GangPlan::default();
        for group in self.groups().iter().filter(|group| !group.requests.is_empty()) {
            if group.requests.len() < group.needed {
                let why = self.explain_missing(view.state, group);
                plan.decisions.extend(refuse(group, &why));
                continue;
            }
            match cache.place_together(&group.requests, group.needed.max(1), view.now) {
                Ok(decisions) => return self.placement(view.state, decisions),
                Err(decisions) if group.needed == 0 => plan.decisions.extend(decisions),
                Err(decisions) => plan
                    .decisions
                    .extend(refuse(group, &self.explain_shortage(group, &decisions))),
            }
            if plan.room.is_none() {
                let search = Search {
                    view,
                    cache,
                    disruptions,
                };
                self.find_room(search, group, &mut plan);
            }
            if !plan.stops.is_empty() {
                break;
            }
        }
        plan
    }

    /// Returns the groups of the [collected](Self::collect_requests) requests that only lack room, each with how many must fit.
    pub fn demand(&self) -> impl Iterator<Item = (Vec<Request>, usize)> + use<> {
        let groups = self.groups().into_iter().map(|group| (group.requests, group.needed));
        groups.filter(|(requests, needed)| requests.len() >= (*needed).max(1))
    }

    /// Divides the requests into those that complete the gang, those that enlarge it, and those that it does not need, such as
    /// successors in slots that are still filled.
    fn groups(&self) -> [Group; 3] {
        let slots = &self.slots;
        let mut completing = Group {
            needed: slots.required().saturating_sub(slots.present),
            ..Group::default()
        };
        let mut enlarging = Group {
            needed: slots.size.saturating_sub(slots.present),
            ..Group::default()
        };
        let mut optional = Group::default();
        let mut requested = BTreeSet::new();
        let mut vacancies = slots.vacancies.clone();
        for request in &self.requests {
            let slot = (request.service, request.slot);
            let group = match vacancies
                .get_mut(&request.service)
                .filter(|_| !slots.filled.contains(&slot))
            {
                None => &mut optional,
                Some(left) => {
                    // It would be counted although it fills no further vacancy, so it waits until those are filled.
                    if *left == 0 || !requested.insert(slot) {
                        continue;
                    }
                    *left -= 1;
                    match slots.grows_at_once() && !slots.last_placed.contains_key(&slot) {
                        true => &mut enlarging,
                        false => &mut completing,
                    }
                }
            };
            if group.requests.len() < GANG_REPLICAS_MAX as usize {
                group.requests.push(request.clone());
            }
        }
        [completing, enlarging, optional]
    }

    /// Returns the plan that commits placements. The state skips the assignment of a replica that was deleted concurrently, so
    /// preconditions make all of them fail with it.
    fn placement(&self, state: &State, decisions: Vec<Decision>) -> GangPlan {
        let placed = decisions.iter().filter(|decision| decision.result.is_ok());
        let keys: BTreeSet<Key> = placed
            .filter_map(|decision| state.replica(decision.replica))
            .flat_map(|replica| [Key::Replica(replica.id), Key::Service(replica.service)])
            .collect();
        let mut require = self.require.clone();
        for key in keys {
            let modified = state.modified(&key);
            require.push(Precondition::Unchanged { key, modified });
        }
        GangPlan {
            decisions,
            require,
            ..GangPlan::default()
        }
    }

    /// Looks for future room for a group that does not fit.
    fn find_room(&self, search: Search<'_>, group: &Group, plan: &mut GangPlan) {
        let Search { view, cache, .. } = search;
        let deadline = self.repair_deadline(view, group);
        let is_overdue = deadline.is_some_and(|deadline| deadline <= view.now);
        plan.wake_at = plan.wake_at.or(deadline.filter(|_| !is_overdue));
        if is_overdue || group.requests.iter().any(|request| cache.outranks_any(request)) {
            plan.room = search.room_by_preemption(&group.requests, group.needed.max(1));
        }
        if is_overdue && plan.room.is_none() {
            // Nothing else queues this gang when another becomes overdue.
            plan.wake_at = Some(view.now.after(GANG_REPAIR_TIMEOUT));
            self.break_deadlock(search, group, plan);
        }
        // Another gang would have been stopped in vain if other pending replicas took the room.
        if is_overdue && let Some(room) = &mut plan.room {
            room.exclude_equal_priority();
        }
    }

    /// Returns when the repair of a running gang is overdue, or `None` if the group replaces no lost replica.
    fn repair_deadline(&self, view: &View<'_>, group: &Group) -> Option<Timestamp> {
        let lost = group
            .requests
            .iter()
            .filter(|request| group.needed > 0 && self.replaces_loss(request));
        let replacements = lost.filter_map(|request| view.state.replica(request.replica));
        let lost_at = replacements.map(|replica| replica.created_at).min()?;
        // After a power cut, the first node to return must wait for the others.
        let nodes = self
            .slots
            .running
            .iter()
            .filter_map(|replica| view.state.node(replica.node?));
        let ready_since = nodes.map(|node| node.status_since).max()?;
        Some(view.deadline(lost_at.max(ready_since), GANG_REPAIR_TIMEOUT))
    }

    /// Whether the slot of a request is empty for another reason than scaling or a rollout, which must not stop a gang that runs.
    fn replaces_loss(&self, request: &Request) -> bool {
        match self.slots.last_placed.get(&(request.service, request.slot)) {
            Some(last) => !last.desired_reason.is(StopCause::Replaced),
            None => !self.slots.grows_at_once(),
        }
    }

    /// Explains that too few replicas wait for the scheduler.
    fn explain_missing(&self, state: &State, group: &Group) -> Explanation {
        let name = self.name;
        if group.needed > GANG_REPLICAS_MAX as usize {
            let summary = format!(
                "gang {name}: {} replicas exceed the limit of {GANG_REPLICAS_MAX}",
                group.needed
            );
            return Explanation::new(WaitReason::Unschedulable, summary, "scale it in, or set a minimum size");
        }
        let missing = u32::try_from(group.needed - group.requests.len()).unwrap_or(u32::MAX);
        let total = self.slots.present + group.needed;
        let summary = format!(
            "gang {name}: waiting for {} of {total}",
            plural(missing, "more replica")
        );
        let requested: BTreeSet<ReplicaId> = self.requests.iter().map(|request| request.replica).collect();
        let mut blocked = self.pending.iter().filter(|replica| !requested.contains(&replica.id));
        match blocked.find_map(|replica| Some((replica.name(), replica.explanation.as_deref()?))) {
            Some((replica, why)) => {
                let reason = WaitReason::Service(why.blocker().unwrap_or(Blocker::Pending));
                Explanation::new(reason, format!("{summary}; {replica}: {}", why.summary), why.to_hint())
            }
            None => {
                let member = state.service(self.pending[0].service);
                let refusal = member.and_then(|member| Allowance::of(state, member).check_room(&member.spec).err());
                let (summary, hint) = match refusal {
                    Some(refusal) => (
                        format!("{summary}; {refusal}"),
                        "raise the quota, or delete another waiting gang: pending replicas count against quotas",
                    ),
                    None => (
                        summary,
                        "check the replica counts of its services, and the quotas of the namespace",
                    ),
                };
                Explanation::new(WaitReason::Service(Blocker::Pending), summary, hint)
            }
        }
    }

    /// Explains how many replicas fit, and what the first of the others lacks beside them.
    fn explain_shortage(&self, group: &Group, decisions: &[Decision]) -> Explanation {
        let fitting = self.slots.present + decisions.iter().filter(|decision| decision.result.is_ok()).count();
        let total = self.slots.present + group.needed;
        let mut outcomes = group.requests.iter().zip(decisions);
        let (service, why) = outcomes
            .find_map(|(request, decision)| Some((&request.service_name, decision.result.as_ref().err()?)))
            .expect("a group with enough requests fails only if one of them does");
        Explanation {
            summary: format!(
                "gang {}: {fitting} of {total} replicas fit; the next of {service}: {}",
                self.name, why.summary
            ),
            reason: Some(WaitReason::Unschedulable),
            ..why.clone()
        }
    }
}

/// Gives all requests of a group the same explanation.
fn refuse(group: &Group, why: &Explanation) -> Vec<Decision> {
    let requests = group.requests.iter();
    requests
        .map(|request| Decision {
            replica: request.replica,
            result: Err(why.clone()),
        })
        .collect()
}
