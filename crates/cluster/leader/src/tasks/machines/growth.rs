//! Finds the fewest machines on which the pending replicas fit.
//!
//! It runs the scheduler on a copy of the cluster, in the order in which things will happen: stopping replicas exit, moves make room, and
//! the machines that are on their way join. While replicas are left, it adds one machine of the pool that takes the most of them. Like the
//! scheduler it is greedy, so a perfect packing may need fewer.
//!
//! **Invariant:** a machine is added only if a pending replica is placed on it, and for a gang only if the pools can provide all that the gang needs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::identity;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::net::Ipv4Net;
use gantry_model::object::{
    Availability, Machine, MachinePhase, MachineTemplate, Node, NodeFacts, NodeStatus, RelocationCause, Replica,
    Service, Slot,
};
use gantry_model::spec::Mode;
use gantry_model::{ByteSize, DurationMs, MilliCpu, Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{NoAcks, View, reconcile, waiting_gangs};
use gantry_scheduler::{Decision, Request, SchedulerCache, StoredResidents};
use gantry_state::State;

use super::obstacles::is_empty;
use super::pool::Pool;

/// How long a replica is pending before it counts, since a scale-in or a rollout often frees room.
const DELAY: DurationMs = DurationMs::secs(2);
/// How long a replica waits for moves, which are rate-limited, instead of getting a machine.
const ROOM_TIMEOUT: DurationMs = DurationMs::secs(120);
/// The most searches for room, and the most gangs, in one plan.
const SEARCHES_MAX: usize = 32;
/// The services share this many requests in one plan, but each has at least one.
const REQUESTS_MAX: usize = 4096;
/// The length of a node's subnet in a state without a cluster record.
const NODE_PREFIX_DEFAULT: u8 = 24;

/// What a pool can add.
#[derive(Debug, Clone)]
pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    pub(super) vacancies: usize,
    /// Further machines below its maximum, which it adds only once those have joined.
    pub(super) deferred: usize,
    /// Why it adds no more than its vacancies, such as `is at its maximum of 3 machines`.
    pub(super) limit: String,
}

/// The result of [`plan`].
#[derive(Debug, Clone, Default)]
pub(super) struct Growth<'a> {
    /// The pool of each machine to add.
    pub(super) additions: Vec<&'a Pool>,
    /// The nodes that pending replicas wait for.
    pub(super) needed: BTreeSet<NodeId>,
    /// The pools that do not grow because their machines are not what their settings describe, with the evidence.
    pub(super) mismatches: BTreeMap<Name, String>,
    /// The explanations for the services with pending replicas.
    pub(super) services: BTreeMap<ServiceId, BTreeSet<String>>,
}

/// Plans for the pending replicas. If there are any, it is linear in the size of the cluster.
pub(super) fn plan<'a>(state: &'a State, offers: Vec<Offer<'a>>, now: Timestamp) -> Growth<'a> {
    let services = waiting_services(state, now);
    if services.is_empty() {
        return Growth::default();
    }
    let mut trial = Trial::new(state, offers, now);
    let mut requests = pending_requests(state, &services, now);
    trial.place(&mut requests);
    trial.make_room(&mut requests);
    trial.add_machines(&mut requests);
    trial.note_unserved(&requests);
    let view = View {
        state,
        now,
        acks: &NoAcks,
    };
    for mut gang in waiting_gangs(state, &services).into_iter().take(SEARCHES_MAX) {
        gang.collect_requests(&view);
        for (requests, needed) in gang.demand() {
            trial.serve_gang(requests, needed);
        }
    }
    trial.growth
}

/// Returns the services with a replica that the scheduler has rejected.
fn waiting_services(state: &State, now: Timestamp) -> Vec<ServiceId> {
    if state.counts().replicas_pending == 0 {
        return Vec::new();
    }
    let pending = state
        .replicas()
        .filter(|replica| replica.is_active() && replica.node.is_none());
    let waiting = pending.filter(|replica| replica.explanation.is_some() && now.since(replica.created_at) >= DELAY);
    let services: BTreeSet<ServiceId> = waiting.map(|replica| replica.service).collect();
    let is_sound = |id: &ServiceId| state.service(*id).is_some_and(|service| service.quarantine.is_empty());
    services.into_iter().filter(is_sound).collect()
}

/// Returns the requests that a new node could serve, apart from those of gangs.
fn pending_requests(state: &State, services: &[ServiceId], now: Timestamp) -> Vec<Request> {
    let view = View {
        state,
        now,
        acks: &NoAcks,
    };
    // The successor of a move is cancelled if it finds no node.
    let moving = state
        .replicas_in_transition()
        .filter(|replica| replica.relocation().is_some());
    let moving: BTreeSet<(ServiceId, Slot)> = moving.map(|replica| (replica.service, replica.slot)).collect();
    let mut unused = u64::MAX;
    let mut requests: Vec<Request> = Vec::new();
    for service in services {
        let plan = reconcile(&view, *service, &mut || {
            unused -= 1;
            ReplicaId(unused)
        });
        let stored = plan
            .place
            .into_iter()
            .filter(|request| state.replica(request.replica).is_some());
        let free = stored.filter(|request| request.node.is_none() && !moving.contains(&(*service, request.slot)));
        requests.extend(free.take(REQUESTS_MAX.div_ceil(services.len())));
    }
    let with_csi = requests.iter_mut().filter_map(|request| request.volumes.csi.as_mut());
    for csi in with_csi.filter(|csi| !csi.rejects_new_nodes) {
        csi.real_nodes = Some(state.nodes().map(|node| node.id).collect());
    }
    requests
}

/// A cluster with hypothetical nodes and placements.
#[derive(Clone)]
struct Trial<'a> {
    state: &'a State,
    now: Timestamp,
    cache: SchedulerCache,
    offers: Vec<Offer<'a>>,
    /// The machines on their way that are not in the cache yet.
    coming: VecDeque<&'a Machine>,
    /// The services that get a replica on every new node.
    global: Vec<&'a Service>,
    /// The pool of each hypothetical node.
    pools: BTreeMap<NodeId, &'a Name>,
    /// Hypothetical nodes and replicas get their IDs downwards from here.
    unused_id: u64,
    growth: Growth<'a>,
}

impl<'a> Trial<'a> {
    fn new(state: &'a State, offers: Vec<Offer<'a>>, now: Timestamp) -> Self {
        let mut cache = SchedulerCache::from_state(state);
        cache.assume_terminated();
        let is_global = |service: &&Service| service.spec.mode == Mode::Global && !service.deleting;
        let coming = offers
            .iter()
            .flat_map(|offer| coming_machines(state, offer.pool, now))
            .collect();
        Self {
            state,
            now,
            cache,
            coming,
            offers,
            global: state.services().filter(is_global).collect(),
            pools: BTreeMap::new(),
            unused_id: u64::MAX,
            growth: Growth::default(),
        }
    }

    fn next_id(&mut self) -> u64 {
        self.unused_id -= 1;
        self.unused_id
    }

    fn note(&mut self, service: ServiceId, text: String) {
        self.growth.services.entry(service).or_default().insert(text);
    }

    fn schedule(&mut self, requests: &[Request]) -> Vec<Decision> {
        self.cache
            .place_together(requests, 0, self.now)
            .unwrap_or_else(identity)
    }

    /// Places the requests that fit, and leaves the others.
    fn place(&mut self, requests: &mut Vec<Request>) {
        let decisions = self.schedule(requests);
        for (request, decision) in std::mem::take(requests).into_iter().zip(decisions) {
            let Ok(binding) = decision.result else {
                requests.push(request);
                continue;
            };
            self.growth.needed.insert(binding.node);
            if let Some(pool) = self.pools.get(&binding.node).copied() {
                self.note(request.service, format!("waiting for a new machine of pool {pool}"));
            }
        }
    }

    /// Removes the requests for which moves make room.
    fn make_room(&mut self, requests: &mut Vec<Request>) {
        let state = self.state;
        let now = self.now;
        // While replicas move, their services are unstable, and a search would miss the rest of its plan.
        let served: BTreeSet<ServiceId> = state
            .replicas_in_transition()
            .filter_map(|replica| beneficiary(state, replica))
            .collect();
        requests.retain(|request| !(served.contains(&request.service) && may_wait_for_room(state, request, now)));
        let mut residents = StoredResidents::new(state);
        let mut without_room = BTreeSet::new();
        for _ in 0..SEARCHES_MAX {
            let mut untried = requests
                .iter()
                .filter(|request| !without_room.contains(&request.service));
            let Some(request) = untried.find(|request| may_wait_for_room(state, request, now)).cloned() else {
                return;
            };
            let found = self.cache.plan_room(&request, &mut residents, now);
            for planned in found.iter().flat_map(|found| &found.moves) {
                if self.cache.assume_relocation(planned, now) {
                    self.growth.needed.insert(planned.to);
                }
            }
            let before = requests.len();
            if found.is_ok() {
                self.place(requests);
            }
            if requests.len() == before {
                without_room.insert(request.service);
            }
        }
    }

    /// Places requests on the machines that are on their way, and then on new ones.
    fn add_machines(&mut self, requests: &mut Vec<Request>) {
        while !requests.is_empty() {
            let (pool, template) = if let Some(machine) = self.coming.pop_front() {
                (&machine.pool, &machine.template)
            } else if let Some(index) = self.best_offer(requests) {
                let pool = self.offers[index].pool;
                self.offers[index].vacancies -= 1;
                self.growth.additions.push(pool);
                (&pool.name, &pool.template)
            } else {
                return;
            };
            let (node, _) = self.add_node(template);
            self.pools.insert(node, pool);
            self.place(requests);
        }
    }

    /// Adds machines for a gang if at least `needed` of its requests then fit.
    fn serve_gang(&mut self, mut requests: Vec<Request>, needed: usize) {
        let all = requests.clone();
        let mut attempt = self.clone();
        // A pool that adds one machine at a time would otherwise never begin with a gang that needs two.
        for offer in &mut attempt.offers {
            offer.vacancies += std::mem::take(&mut offer.deferred);
        }
        attempt.place(&mut requests);
        attempt.add_machines(&mut requests);
        if all.len() - requests.len() >= needed {
            attempt.defer_additions(self);
            *self = attempt;
            return self.note_unserved(&requests);
        }
        // An empty machine that shows a mismatch must stay, or it would be created again.
        let mismatched = attempt
            .offers
            .iter()
            .filter(|offer| attempt.growth.mismatches.contains_key(&offer.pool.name));
        let evidence = mismatched.filter_map(|offer| attempt.unused_machine(offer.pool));
        self.growth.needed.extend(evidence.map(|machine| machine.id));
        self.growth.mismatches.append(&mut attempt.growth.mismatches);
        for request in all {
            let text = "the machine pools cannot add enough machines for the whole gang";
            self.note(request.service, text.to_string());
        }
    }

    /// Restores the limits that the offers had `before`, and drops the additions since then that exceed them. A later plan repeats those.
    fn defer_additions(&mut self, before: &Self) {
        let planned = self.growth.additions.split_off(before.growth.additions.len());
        self.offers.clone_from(&before.offers);
        for pool in planned {
            let offer = self.offers.iter_mut().find(|offer| offer.pool.name == pool.name);
            let offer = offer.expect("each addition is from an offer");
            if offer.vacancies > 0 {
                offer.vacancies -= 1;
                self.growth.additions.push(pool);
            } else {
                offer.deferred -= 1;
            }
        }
    }

    /// Returns the index of the offer with the best [`OfferRank`].
    fn best_offer(&mut self, requests: &[Request]) -> Option<usize> {
        let mut candidates = Vec::new();
        for index in 0..self.offers.len() {
            let pool = self.offers[index].pool;
            let fitting = self.fitting(pool, requests);
            if fitting.is_empty() {
                continue;
            }
            if let Some(machine) = self.unused_machine(pool) {
                let name = &machine.name;
                let evidence = format!("pending replicas fit its settings, but not its empty machine {name}");
                self.growth.needed.insert(machine.id);
                self.growth.mismatches.insert(pool.name.clone(), evidence);
            } else if self.offers[index].vacancies > 0 {
                candidates.push(OfferRank {
                    share: Reverse(Demand::of(fitting).share_of(Demand::of(requests))),
                    cpu: pool.template.cpu,
                    memory: pool.template.memory,
                    index,
                });
            }
        }
        candidates.into_iter().min().map(|rank| rank.index)
    }

    /// Returns an empty machine with the pool's settings on which no pending replica fits. Another one would not help either.
    fn unused_machine(&self, pool: &'a Pool) -> Option<&'a Machine> {
        let state = self.state;
        pool.machines(state).find(|machine| {
            machine.template == pool.template
                && state.node(machine.id).is_some_and(Node::is_schedulable)
                && is_empty(state, machine.id)
                && !self.cache.is_in_use(machine.id)
        })
    }

    /// Returns the requests that one more machine of the pool would take.
    fn fitting<'r>(&mut self, pool: &Pool, requests: &'r [Request]) -> Vec<&'r Request> {
        let (node, global) = self.add_node(&pool.template);
        let decisions = self.schedule(requests);
        self.cache.undo(&decisions);
        self.cache.undo(&global);
        self.cache.assume_node(node, None);
        let is_on_node = |decision: &Decision| decision.result.as_ref().is_ok_and(|binding| binding.node == node);
        let placed = requests
            .iter()
            .zip(&decisions)
            .filter(|(_, decision)| is_on_node(decision));
        placed.map(|(request, _)| request).collect()
    }

    fn note_unserved(&mut self, requests: &[Request]) {
        let mut unexplained: BTreeSet<ServiceId> = requests.iter().map(|request| request.service).collect();
        for Offer { pool, mut limit, .. } in self.offers.clone() {
            if self.growth.mismatches.contains_key(&pool.name) {
                limit = "has machines that offer less than its settings".to_string();
            }
            // Each service alone, because the machine would be filled by the first ones.
            for group in requests.chunk_by(|first, second| first.service == second.service) {
                if !self.fitting(pool, &group[..1]).is_empty() {
                    unexplained.remove(&group[0].service);
                    self.note(group[0].service, format!("machine pool {} {limit}", pool.name));
                }
            }
        }
        for service in unexplained {
            self.note(
                service,
                "a new machine of any pool would not take it either".to_string(),
            );
        }
    }

    /// Adds a hypothetical node with its global replicas, and returns their placements.
    fn add_node(&mut self, template: &MachineTemplate) -> (NodeId, Vec<Decision>) {
        let node = NodeId(self.next_id());
        self.cache
            .assume_node(node, Some(hypothetical_node(self.state, node, template)));
        let mut requests = Vec::new();
        for service in self.global.clone() {
            requests.push(global_request(service, ReplicaId(self.next_id()), node));
        }
        (node, self.cache.place(&requests, self.now))
    }
}

/// Returns the machines that are expected to join. After a restore, the operator has some time to let the lost ones do so.
fn coming_machines<'a>(state: &'a State, pool: &'a Pool, now: Timestamp) -> impl Iterator<Item = &'a Machine> {
    pool.machines(state).filter(move |machine| {
        let may_return = machine.phase == MachinePhase::Lost
            && now.since(machine.since) < pool.join_timeout
            && !state.is_revoked(&machine.id.to_string());
        (machine.phase.is_on_its_way() || may_return) && state.node(machine.id).is_none()
    })
}

/// Returns the service for which the replica is leaving its node.
fn beneficiary(state: &State, replica: &Replica) -> Option<ServiceId> {
    let request = &replica.relocation()?.request;
    let is_making_room = request.cause == RelocationCause::Room && replica.holds_resources();
    let pending = state.replica(request.beneficiary.filter(|_| is_making_room)?)?;
    Some(pending.service)
}

/// Orders the offers for the next machine, the best first: the one that takes the most of the pending replicas, then the smallest, and
/// then the first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OfferRank {
    share: Reverse<u128>,
    cpu: MilliCpu,
    memory: ByteSize,
    index: usize,
}

/// The total reservations of some requests.
#[derive(Debug, Clone, Copy, Default)]
struct Demand {
    replicas: u128,
    cpu_millis: u128,
    memory_bytes: u128,
}

impl Demand {
    fn of<'r>(requests: impl IntoIterator<Item = &'r Request>) -> Self {
        let mut total = Self::default();
        for request in requests {
            let (MilliCpu(cpu), ByteSize(memory)) = request.spec.reserved();
            total.replicas += 1;
            total.cpu_millis += u128::from(cpu);
            total.memory_bytes += u128::from(memory);
        }
        total
    }

    /// Returns the sum of its shares of the replicas, the CPU and the memory of `whole`, in millionths.
    fn share_of(self, whole: Self) -> u128 {
        millionths(self.replicas, whole.replicas)
            + millionths(self.cpu_millis, whole.cpu_millis)
            + millionths(self.memory_bytes, whole.memory_bytes)
    }
}

fn millionths(part: u128, whole: u128) -> u128 {
    part * 1_000_000 / whole.max(1)
}

/// Whether a pending replica is young enough to wait for moves instead of getting a machine.
fn may_wait_for_room(state: &State, request: &Request, now: Timestamp) -> bool {
    let replica = state.replica(request.replica);
    replica.is_some_and(|replica| now.since(replica.created_at) < ROOM_TIMEOUT)
}

fn hypothetical_node(state: &State, id: NodeId, template: &MachineTemplate) -> Node {
    let prefix = state
        .cluster()
        .map_or(NODE_PREFIX_DEFAULT, |cluster| cluster.config.node_prefix);
    Node {
        id,
        name: id.to_string(),
        address: String::new(),
        subnet: Ipv4Net::new(Ipv4Addr::UNSPECIFIED, prefix),
        labels: template.labels.clone(),
        availability: Availability::Active,
        keeps_volumes: false,
        ingress_draining_since: None,
        status: NodeStatus::Ready,
        status_since: Timestamp(0),
        facts: NodeFacts {
            os: "linux".to_string(),
            arch: template.arch.clone(),
            cpu: template.cpu,
            memory: template.memory,
            ..NodeFacts::default()
        },
        metadata: Default::default(),
        joined_at: Timestamp(0),
    }
}

fn global_request(service: &Service, replica: ReplicaId, node: NodeId) -> Request {
    Request {
        replica,
        service: service.id,
        namespace: service.namespace.clone(),
        service_name: service.name.clone(),
        slot: Slot::Node(node),
        revision: service.revision,
        spec: Arc::clone(&service.spec),
        node: Some(node),
        avoid: Vec::new(),
        volumes_on: Vec::new(),
        volumes: Default::default(),
        prepared_on: None,
        may_preempt: false,
    }
}
