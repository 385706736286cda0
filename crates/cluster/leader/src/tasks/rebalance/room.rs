//! Moves replicas so that a pending one fits, and holds the freed node for it.
//!
//! Preemption comes first: it is decided with the placement, and a replica of higher priority does not wait for others to start.
//!
//! **Invariant:** a round runs one bounded search, namespaces take turns, and each causes a limited number of moves.
//! **Invariant:** a search that failed is repeated only after a change.
//! **Invariant:** the successor of a move gets no room made, so moves do not cascade.

use std::collections::BTreeMap;

use gantry_model::object::{RelocationCause, RelocationRequest, Replica};
use gantry_model::{DurationMs, Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::{ROOM_RELOCATIONS_MAX, Request, RoomPlan, SchedulerCache};
use gantry_state::{Change, State};

use super::round::{Round, affects_plans};

/// How long a replica is pending before others move, since a scale-in or a rollout often frees room. It doubles after each search
/// without a result.
const DELAY: DurationMs = DurationMs::secs(2);
const DELAY_MAX: DurationMs = DurationMs::secs(32);

/// How long a node stays held after its last move. The replica is placed in that time, or the next moves of its plan start.
const HOLD_TIMEOUT: DurationMs = DurationMs::secs(10);

/// The most moves for the pending replicas of one namespace within [`NAMESPACE_WINDOW`].
const NAMESPACE_RELOCATIONS_MAX: usize = 2 * ROOM_RELOCATIONS_MAX;
const NAMESPACE_WINDOW: DurationMs = DurationMs::secs(600);

/// Pending replicas that get room one after another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    service: ServiceId,
    /// The only node that they can run on, if there is one.
    node: Option<NodeId>,
}

/// The place of a group in the queue for searches. The least goes first, so the order of the fields is the rule: namespaces take
/// turns in alphabetical order, and within one the group that has been due the longest.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Turn<'a> {
    lap: Lap,
    namespace: &'a Name,
    due_at: DurationMs,
    group: Group,
}

/// The trip through the namespaces in which one has its next turn.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lap {
    Current,
    Next,
}

impl Lap {
    fn of(namespace: &Name, last_served: Option<&Name>) -> Self {
        match last_served {
            Some(last) if namespace <= last => Self::Next,
            Some(_) | None => Self::Current,
        }
    }
}

/// A recent move, which counts against the namespace that it was for.
#[derive(Debug)]
struct Charge {
    at: Timestamp,
    namespace: Name,
}

/// The first unschedulable replica of a group.
#[derive(Debug)]
struct Waiting {
    request: Request,
    /// The state revision at which the scheduler rejected it.
    rejected_at: u64,
    /// The state revision of the last search without a result.
    searched_at: Option<u64>,
    /// The monotonic start of `delay`, which the next round sets.
    since: Option<DurationMs>,
    delay: DurationMs,
}

/// A node whose freed capacity is held. A new leader restores it from the stored relocations.
#[derive(Debug)]
struct Hold {
    beneficiary: ReplicaId,
    /// The monotonic time since which no replica is leaving the node.
    idle_since: Option<DurationMs>,
}

/// Makes room for pending replicas.
#[derive(Debug, Default)]
pub(crate) struct RoomMaker {
    waiting: BTreeMap<Group, Waiting>,
    holds: BTreeMap<NodeId, Hold>,
    charges: Vec<Charge>,
    /// The namespace of the last search.
    last_namespace: Option<Name>,
    /// The state revision of the last change that can affect a search.
    changed_at: u64,
    /// A waiting replica has not been searched for since that change.
    needs_search: bool,
    /// See [`Self::take_released`].
    has_released: bool,
}

impl RoomMaker {
    pub(super) fn begin(state: &State) -> Self {
        let mut maker = Self::default();
        for replica in state.replicas_in_transition() {
            if let Some(relocation) = replica.relocation()
                && let Some(beneficiary) = relocation.request.beneficiary.and_then(|id| state.replica(id))
            {
                maker.charges.push(Charge {
                    at: relocation.since,
                    namespace: beneficiary.namespace.clone(),
                });
                if let Some(node) = replica.node.filter(|_| is_pending(beneficiary)) {
                    maker.hold(node, beneficiary.id);
                }
            }
        }
        maker
    }

    /// Records a request that the scheduler has rejected.
    pub(crate) fn note_unschedulable(&mut self, state: &State, request: &Request) {
        let home = request.volumes.nodes.as_ref().and_then(|nodes| nodes.first().copied());
        let group = Group {
            service: request.service,
            node: request.node.or(home),
        };
        let waiting = self.waiting.entry(group).or_insert_with(|| Waiting {
            request: request.clone(),
            rejected_at: state.revision(),
            searched_at: None,
            since: None,
            delay: DELAY,
        });
        if waiting.rejected_at != state.revision() {
            waiting.request = request.clone();
            waiting.rejected_at = state.revision();
        }
        waiting.searched_at = None;
        self.needs_search = true;
    }

    pub(super) fn on_change(&mut self, change: &Change) {
        if !self.waiting.is_empty() && affects_plans(&change.key) {
            self.changed_at = change.revision;
            self.needs_search = true;
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.needs_search || !self.holds.is_empty()
    }

    /// Sets the held nodes in the cache. One that was rebuilt has lost them.
    pub(crate) fn apply_holds(&self, state: &State, cache: &mut SchedulerCache) {
        let holds = self
            .holds
            .iter()
            .filter_map(|(node, hold)| Some((*node, pending(state, hold.beneficiary)?.service)));
        cache.set_held_nodes(holds.collect());
    }

    /// Returns whether a hold has ended since the last call, so that the replicas that it kept away may fit.
    pub(crate) fn take_released(&mut self) -> bool {
        std::mem::take(&mut self.has_released)
    }

    /// Searches for one waiting replica, and starts its moves if they are at most `relocations_max`.
    pub(super) fn decide(&mut self, round: &mut Round<'_>, relocations_max: usize) {
        let now = round.clocks.now;
        self.charges
            .retain(|charge| charge.at <= now && now.since(charge.at) < NAMESPACE_WINDOW);
        self.expire_holds(round);
        self.apply_holds(round.state, round.cache);
        let Some((group, mut waiting)) = self
            .next_group(round)
            .and_then(|group| self.waiting.remove_entry(&group))
        else {
            return;
        };
        let namespace = &waiting.request.namespace;
        let relocations_max = relocations_max.min(self.relocations_left_for(namespace));
        self.last_namespace = Some(namespace.clone());
        waiting.since = Some(round.clocks.monotonic);
        waiting.delay = waiting.delay.doubled(1).min(DELAY_MAX);
        match search(round, &waiting.request) {
            Some(plan) if plan.moves.len() <= relocations_max => {
                self.start(round, &waiting.request, &plan);
                waiting.delay = DELAY;
            }
            // It waits for the rate limits.
            Some(_) => {}
            None => waiting.searched_at = Some(round.state.revision()),
        }
        self.waiting.insert(group, waiting);
    }

    fn relocations_left_for(&self, namespace: &Name) -> usize {
        let charged = self.charges.iter().filter(|charge| charge.namespace == *namespace);
        NAMESPACE_RELOCATIONS_MAX.saturating_sub(charged.count())
    }

    fn hold(&mut self, node: NodeId, beneficiary: ReplicaId) {
        self.holds.insert(
            node,
            Hold {
                beneficiary,
                idle_since: None,
            },
        );
    }

    fn expire_holds(&mut self, round: &Round<'_>) {
        let monotonic = round.clocks.monotonic;
        let before = self.holds.len();
        self.holds.retain(|node, hold| {
            let is_busy = round
                .state
                .replicas_on(*node)
                .any(|replica| round.is_relocating(replica, RelocationCause::Room));
            hold.idle_since = (!is_busy).then_some(hold.idle_since.unwrap_or(monotonic));
            let has_expired = hold
                .idle_since
                .is_some_and(|since| monotonic.saturating_sub(since) >= HOLD_TIMEOUT);
            !has_expired && pending(round.state, hold.beneficiary).is_some()
        });
        self.has_released |= self.holds.len() < before;
    }

    /// Forgets the replicas that no longer wait, and returns the group whose turn it is.
    fn next_group(&mut self, round: &Round<'_>) -> Option<Group> {
        let monotonic = round.clocks.monotonic;
        self.waiting
            .retain(|_, waiting| pending(round.state, waiting.request.replica).is_some());
        let busy = self.holds.values().filter(|hold| hold.idle_since.is_none());
        let served: Vec<ServiceId> = busy
            .filter_map(|hold| Some(round.state.replica(hold.beneficiary)?.service))
            .collect();
        self.needs_search = false;
        let mut due = Vec::new();
        for (group, waiting) in &mut self.waiting {
            if waiting.searched_at.is_some_and(|revision| revision >= self.changed_at) {
                continue;
            }
            self.needs_search = true;
            let due_at = *waiting.since.get_or_insert(monotonic) + waiting.delay;
            if due_at <= monotonic && !served.contains(&waiting.request.service) {
                let namespace = &waiting.request.namespace;
                let lap = Lap::of(namespace, self.last_namespace.as_ref());
                due.push(Turn {
                    lap,
                    namespace,
                    due_at,
                    group: *group,
                });
            }
        }
        due.into_iter().min().map(|turn| turn.group)
    }

    /// Starts one move of each service in the plan. A later search finds the others again.
    fn start(&mut self, round: &mut Round<'_>, waiting: &Request, plan: &RoomPlan) {
        let state = round.state;
        for planned in &plan.moves {
            let Some(replica) = state
                .replica(planned.request.replica)
                .filter(|replica| !round.moved.contains(&replica.service))
            else {
                continue;
            };
            let beneficiary = match replica.namespace == waiting.namespace {
                true => format!("{}.{}", waiting.service_name, waiting.slot),
                false => "a replica of another namespace".to_string(),
            };
            let reason = format!(
                "moving to {} makes room on {} for {beneficiary}",
                state.node_name(planned.to),
                state.node_name(plan.node)
            );
            let mut request = RelocationRequest::new(RelocationCause::Room, reason).with_target(planned.to);
            request.beneficiary = Some(waiting.replica);
            round.start(replica, request);
            self.charges.push(Charge {
                at: round.clocks.now,
                namespace: waiting.namespace.clone(),
            });
        }
        self.hold(plan.node, waiting.replica);
        self.apply_holds(state, round.cache);
    }
}

/// Returns the moves that make room for the request, if it needs any and may have them.
fn search(round: &mut Round<'_>, request: &Request) -> Option<RoomPlan> {
    let mut slot = round
        .state
        .replicas_of(request.service)
        .filter(|replica| replica.slot == request.slot);
    let is_successor = slot.any(|replica| replica.is_active() && replica.relocation().is_some());
    if is_successor || round.cache.is_nominated(request.replica) {
        return None;
    }
    let plan = round.cache.plan_room(request, &mut round.residents, round.clocks.now);
    plan.ok().filter(|plan| !plan.moves.is_empty())
}

fn pending(state: &State, id: ReplicaId) -> Option<&Replica> {
    state.replica(id).filter(|replica| is_pending(replica))
}

fn is_pending(replica: &Replica) -> bool {
    replica.is_active() && replica.node.is_none()
}
