//! Dry runs. Runs the real admission, reconciliation and scheduling logic on a copy of the state to show the changes
//! and placements of an apply, the remaining headroom, and the impact of removing nodes.

use std::collections::BTreeMap;

use gantry_env::{Env, FreshIds};
use gantry_leader::admission::empty_volumes::left_by_drain;
use gantry_leader::admission::{self, Decision};
use gantry_model::object::{Replica, Service};
use gantry_model::phase::{Desired, Observed};
use gantry_model::spec::Mode;
use gantry_model::{ApiError, Name, NodeId, ServiceId, Timestamp};
use gantry_proto::api::{Headroom, NodeRemovalImpact, PlanReply, PlanRequest, PlannedPlacement, PlannedVolumeMove};
use gantry_reconcile::{Acks, View, reconcile, waiting_gangs};
use gantry_scheduler::{Disruptions, Request, SchedulerCache};
use gantry_state::{Object, Op, State, Transaction};

use super::{applications, explain, messages, plan_room, volume_moves};
use crate::context::lookup;
use crate::context::{Context, Cost};
use crate::signatures::{self, WriteKind};

/// Treats every replica as drained, so that a plan shows everything that can be placed at once.
struct AllDrained;

impl Acks for AllDrained {
    fn drained(&self, _: &Replica) -> bool {
        true
    }
}

/// A simulated copy of the cluster.
struct DryRun {
    state: State,
    fleet: SchedulerCache,
    now: Timestamp,
    /// The replicas that fit on no node, each with the reason.
    pending: Vec<(Request, String)>,
    reply: PlanReply,
}

impl DryRun {
    /// Starts a dry run from the current state.
    #[must_use]
    pub fn new(state: &State, now: Timestamp) -> Self {
        Self {
            fleet: SchedulerCache::from_state(state),
            state: state.clone(),
            now,
            pending: Vec::new(),
            reply: PlanReply::default(),
        }
    }

    /// Applies `decision` and schedules the replicas that it would create.
    pub fn apply(&mut self, env: &dyn Env, decision: &Decision, namespace: &Name) {
        self.write(decision.transaction.clone());
        self.reply.changes = messages::changes(&decision.changes);
        let mut counts = Counts::new();
        let services: Vec<Service> = self
            .state
            .services_in(namespace)
            .filter(|service| !service.deleting && service.quarantine.is_empty())
            .cloned()
            .collect();
        for service in services {
            self.reconcile_service(env, &service, &mut counts);
        }
        self.place_gangs(namespace, &mut counts);
        self.make_room(&mut counts);
        let placement = |((service, node, reason), count)| PlannedPlacement {
            service,
            node,
            count,
            reason,
        };
        self.reply.placements = counts.into_iter().map(placement).collect();
    }

    fn reconcile_service(&mut self, env: &dyn Env, service: &Service, counts: &mut Counts) {
        let view = View {
            state: &self.state,
            now: self.now,
            acks: &AllDrained,
        };
        let planned = reconcile(&view, service.id, &mut || env.replica_id());
        count_blocked(&planned.ops, service, counts);
        let mut ops = planned.ops;
        let decisions = self.fleet.place(&planned.place, self.now);
        for (request, decision) in planned.place.into_iter().zip(decisions) {
            match &decision.result {
                Ok(placed) => {
                    let node = explain::node_name(&self.state, placed.node);
                    *counts
                        .entry((service.name.to_string(), node, String::new()))
                        .or_default() += 1;
                }
                Err(explanation) => self.pending.push((request, explanation.to_string())),
            }
            ops.extend(decision.op(&self.state));
        }
        self.write(Transaction::new(self.now, ops));
    }

    /// Schedules the pending replicas of the namespace's gangs.
    fn place_gangs(&mut self, namespace: &Name, counts: &mut Counts) {
        let state = self.state.clone();
        let view = View {
            state: &state,
            now: self.now,
            acks: &AllDrained,
        };
        let services: Vec<ServiceId> = state.services_in(namespace).map(|service| service.id).collect();
        for mut gang in waiting_gangs(&state, &services) {
            gang.collect_requests(&view);
            let plan = gang.decide(&view, &mut self.fleet, &Disruptions::default());
            let mut ops = plan.stops;
            for decision in plan.decisions {
                let Some(replica) = state.replica(decision.replica) else {
                    continue;
                };
                let (node, reason) = match &decision.result {
                    Ok(placed) => (explain::node_name(&state, placed.node), String::new()),
                    Err(explanation) => (String::new(), explanation.to_string()),
                };
                *counts
                    .entry((replica.service_name.to_string(), node, reason))
                    .or_default() += 1;
                ops.extend(decision.op(&state));
            }
            self.write(Transaction::new(self.now, ops));
        }
    }

    /// Counts each pending replica on the node that moves would free for it, or else with its reason.
    fn make_room(&mut self, counts: &mut Counts) {
        let requests: Vec<&Request> = self.pending.iter().map(|(request, _)| request).collect();
        let room = plan_room::plan(&self.state, &self.fleet, &requests, self.now);
        for (request, reason) in self.pending.drain(..) {
            let (node, reason) = match room.nodes.get(&request.replica) {
                Some(node) => (
                    explain::node_name(&self.state, *node),
                    "after other replicas have moved".to_string(),
                ),
                None => (String::new(), reason),
            };
            *counts
                .entry((request.service_name.to_string(), node, reason))
                .or_default() += 1;
        }
        self.reply.moves = room.moves;
    }

    fn write(&mut self, transaction: Transaction) {
        let index = self.state.revision() + 1;
        let (_, changes) = self.state.apply(index, 0, &transaction);
        for change in &changes {
            self.fleet.apply(change);
        }
    }

    /// Computes the headroom of each service in the namespace.
    pub fn compute_headroom(&mut self, namespace: &Name) {
        let replicated = |service: &&Service| matches!(service.spec.mode, Mode::Replicated { .. }) && !service.deleting;
        let services = self.state.services_in(namespace).filter(replicated);
        let room = |service: &Service| {
            let room = explain::headroom(&self.fleet, &self.state, service, self.now);
            Headroom {
                service: service.name.to_string(),
                additional: room.more,
                limit: room.limit.map(|limit| limit.summary).unwrap_or_default(),
            }
        };
        self.reply.headroom = services.map(room).collect();
    }

    /// Computes the impact of removing the given nodes.
    pub fn simulate_node_removal(&mut self, nodes: &[NodeId]) {
        let (planned, moved) = volume_moves::preview(&self.state, nodes);
        self.reply.volume_moves = planned;
        let mut following: BTreeMap<ServiceId, u32> = BTreeMap::new();
        for replica in nodes.iter().flat_map(|node| self.state.replicas_on(*node)) {
            let runs = replica.desired == Desired::Run && replica.holds_resources();
            let claims = self.state.claims_of(replica);
            if runs && claims.iter().any(|claim| claim.pinned && moved.contains(&claim.key)) {
                *following.entry(replica.service).or_default() += 1;
            }
        }
        let impact = |impact: gantry_scheduler::NodeRemovalImpact| {
            let service = self.state.service(impact.service);
            let waits = || gantry_reconcile::drain_blocker(&self.state, service?, nodes);
            let reason = impact.why.map(|why| why.to_string());
            NodeRemovalImpact {
                namespace: service.map(|service| service.namespace.to_string()).unwrap_or_default(),
                service: service.map_or_else(|| impact.service.to_string(), |service| service.name.to_string()),
                moved: impact.moved,
                unschedulable: impact.unschedulable,
                losing_volumes: impact.losing_volumes,
                moved_with_volumes: following
                    .get(&impact.service)
                    .map_or(0, |count| impact.unschedulable.min(*count)),
                reason: reason
                    .or_else(|| Some(format!("a drain waits: {}", waits()?)))
                    .unwrap_or_default(),
            }
        };
        let impacts = self.fleet.simulate_node_removal(&self.state, nodes, self.now);
        let losing = impacts.iter().filter(|impact| impact.losing_volumes > 0);
        let losing = losing.map(|impact| impact.service).collect();
        for (record, reason) in left_by_drain(&self.state, nodes, &losing) {
            let entry = volume_moves::staying(&self.state, record);
            self.reply.volume_moves.push(PlannedVolumeMove { reason, ..entry });
        }
        self.reply.removal_impacts = impacts.into_iter().map(impact).collect();
    }

    /// Returns the result of the dry run.
    #[must_use]
    pub fn reply(self) -> PlanReply {
        self.reply
    }
}

/// Replica counts by service, node and reason.
type Counts = BTreeMap<(String, String, String), u32>;

/// Counts new replicas that are blocked, for example on a dependency.
fn count_blocked(ops: &[Op], service: &Service, counts: &mut Counts) {
    for op in ops {
        if let Some(Object::Replica(replica)) = op.object()
            && replica.desired == Desired::Run
            && is_new(replica)
            && let Some(explanation) = &replica.explanation
        {
            let key = (service.name.to_string(), String::new(), explanation.to_string());
            *counts.entry(key).or_default() += 1;
        }
    }
}

/// Returns whether the replica has no observed status other than its creation time.
fn is_new(replica: &Replica) -> bool {
    let initial = Observed {
        at: replica.observed.at,
        ..Observed::default()
    };
    replica.observed == initial
}

/// Describes the moves that would make room for the replicas that a decision adds to a namespace, one in each line.
#[must_use]
pub fn describe_moves(env: &dyn Env, state: &State, decision: &Decision, namespace: &Name) -> Vec<String> {
    let mut dry_run = DryRun::new(state, env.now());
    dry_run.apply(env, decision, namespace);
    let mut lines = Vec::new();
    for planned in dry_run.reply().moves {
        let replica = match planned.replica.as_str() {
            "" => "a replica of another namespace",
            name => name,
        };
        lines.push(format!(
            "to make room, {replica} would move from {} to {}",
            planned.source, planned.target
        ));
    }
    lines
}

/// Fails if the apply of a plan request would be refused by a signature rule.
pub async fn check_signatures(context: &Context, state: &State, request: &PlanRequest) -> Result<(), ApiError> {
    if request.application.is_none() || gantry_leader::signatures::rules(state).is_empty() {
        return Ok(());
    }
    let decide = || {
        let application = applications::decode(context, request.application.clone())?;
        let mut decision = applications::admit(context, state, &application, request.prune)?;
        context.check_policy(state, &mut decision)?;
        Ok(decision)
    };
    let mut decision = context.isolation.run(Cost::High, decide).await?;
    signatures::review(context, state, &mut decision, WriteKind::DryRun).await
}

/// Runs the dry run for a plan request: an apply, headroom, and node removal.
pub fn plan(context: &Context, state: &State, request: PlanRequest) -> Result<PlanReply, ApiError> {
    let env = context.env.as_ref();
    let without = request.without_nodes.iter().map(|name| lookup::node(state, name));
    let without: Vec<NodeId> = without.map(|node| Ok(node?.id)).collect::<Result<_, ApiError>>()?;
    let mut dry_run = DryRun::new(state, env.now());
    if request.application.is_some() {
        let application = applications::decode(context, request.application)?;
        let mut decision = applications::admit(context, state, &application, request.prune)?;
        admission::suspend::start_applied(state, &application, &mut decision);
        context.check_policy(state, &mut decision)?;
        dry_run.apply(env, &decision, &application.namespace);
        if request.headroom {
            dry_run.compute_headroom(&application.namespace);
        }
    }
    if !without.is_empty() {
        dry_run.simulate_node_removal(&without);
    }
    Ok(dry_run.reply())
}
