//! The machine pool of a run: the production scaler on the leader, and a modelled provider whose machines become nodes like any other.
//!
//! Out of scope: restores, and machines that are destroyed at the provider, which [`crate::machines`] covers.

use gantry_env::Seeded;
use gantry_leader::tasks::machines::{Call, Inputs, Pool, Reply, Round, Scaler, machine_of_token};
use gantry_model::{DurationMs, NodeId, Timestamp, TokenId};
use gantry_state::{Object, Op, Outcome, Precondition, State};

use crate::models::cloud::{Cloud, Instance, join_token};
use crate::script::{Fault, Feature, Host};
use crate::specs;
use crate::world::client::add_removal;
use crate::world::node::Node;
use crate::world::raft::Origin;
use crate::world::{Event, World};

/// The interval between rounds without a write, as in production.
const ROUND_INTERVAL_MS: u64 = 1_000;
/// The interval at which the provider's operations take effect.
const PROVIDER_TICK_MS: u64 = 500;

/// The settings of the pool, and the account of its provider.
pub struct Provider {
    pub(crate) pool: Pool,
    pub(crate) cloud: Cloud,
}

/// The scaler's task during one tenure.
#[derive(Default)]
pub struct ScalerTask {
    scaler: Scaler,
    /// The round whose write is in flight, and the state that it was decided on.
    proposed: Option<(Round, State)>,
    /// The replies on their way, each with the time of its arrival.
    replies: Vec<(DurationMs, Call, Reply)>,
    next_round_at: u64,
}

impl Provider {
    pub(crate) fn new(seed: u64) -> Self {
        let settings = format!(
            "name={},provider=/provider,min={},max=3,cpu={},memory=4g,idle=8s,join-timeout=25s,provider-timeout=10s",
            specs::POOL,
            u32::from(seed.is_multiple_of(7)),
            specs::MACHINE_CPU,
        );
        Self {
            pool: settings.parse().expect("the pool is valid"),
            cloud: Cloud::default(),
        }
    }
}

impl World {
    /// Runs a round of a leader's scaler, if one is due.
    pub(super) fn run_scaler(&mut self, server: usize) {
        if !self.script.has(Feature::Pools) || !self.can_serve_reads(server) {
            return;
        }
        let monotonic = DurationMs(self.now);
        let wall = self.wall(server);
        let machine = &mut self.servers[server];
        let Some(leader) = &mut machine.leader else { return };
        let task = &mut leader.scaler;
        if task.proposed.is_some() || self.now < task.next_round_at || machine.state.cluster().is_none() {
            return;
        }
        task.next_round_at = self.now + ROUND_INTERVAL_MS;
        for (_, call, reply) in task.replies.extract_if(.., |(at, ..)| *at <= monotonic) {
            task.scaler.finish(call, reply, monotonic);
        }
        let env = Seeded::new(self.rng.next_u64(), Timestamp(wall.0 - self.now));
        env.advance(monotonic);
        let state = machine.state.clone();
        let inputs = Inputs {
            state: &state,
            pools: std::slice::from_ref(&self.provider.pool),
            servers: &[],
            env: &env,
        };
        let round = task.scaler.decide(inputs, &mut |_, ttl| join_token(&env, ttl));
        let mut write = round.transaction.clone().requiring(Precondition::Term(leader.term));
        for id in &round.retired {
            add_removal(&state, *id, &mut write);
        }
        if write.ops.is_empty() {
            return self.start_calls(server, round, &state, state.revision());
        }
        self.check.check_growth(self.now, &self.provider.pool, &state, &write);
        task.proposed = Some((round, state));
        let tenure = leader.tenure;
        self.propose(server, Origin::Scaler(tenure), write);
    }

    pub(super) fn on_scaler_outcome(&mut self, server: usize, tenure: u64, outcome: Option<Outcome>) {
        let leader = self.servers[server].leader.as_mut();
        let Some(leader) = leader.filter(|leader| leader.tenure == tenure) else {
            return;
        };
        if let (Some((round, state)), Some(Outcome::Committed { revision })) = (leader.scaler.proposed.take(), outcome)
        {
            leader.scaler.next_round_at = self.now;
            self.start_calls(server, round, &state, revision);
        }
    }

    /// Starts the calls of a round that was decided on `state`, and is committed at `revision`.
    fn start_calls(&mut self, server: usize, round: Round, state: &State, revision: u64) {
        self.provider.cloud.fault = self.faults.values().find_map(|fault| match fault {
            Fault::Provider(fault) => Some(*fault),
            _ => None,
        });
        for call in &round.calls {
            self.start_call(server, call.clone(), state, &round);
        }
        let replies = std::mem::take(&mut self.provider.cloud.replies);
        if let Some(leader) = &mut self.servers[server].leader {
            leader.scaler.scaler.committed(&round, revision);
            leader.scaler.replies.extend(replies);
        }
    }

    fn start_call(&mut self, server: usize, call: Call, state: &State, round: &Round) {
        let now = DurationMs(self.now);
        match call {
            Call::List(_) => self.provider.cloud.list(call, now, &mut self.rng),
            Call::Inspect(id) => {
                let reply = self.inspect_node(server, id);
                self.provider.cloud.replies.push((now, call, reply));
            }
            Call::Create(id) => {
                let name = self.provider.pool.machine_name(state, id);
                let instance = Instance::new(issued_token(round, id), specs::MACHINE_CPU);
                self.provider
                    .cloud
                    .change(call, (name, Some(instance)), now, &mut self.rng);
            }
            Call::Delete(id) => {
                self.check.check_machine_deletion(self.now, id);
                let name = self.provider.pool.machine_name(state, id);
                self.provider.cloud.change(call, (name, None), now, &mut self.rng);
            }
        }
    }

    /// Asks an agent whether it has data.
    fn inspect_node(&self, server: usize, id: NodeId) -> Reply {
        let node = self.nodes.iter().find(|node| node.id == id && node.agent.is_some());
        match node.filter(|node| !self.is_cut(Host::Server(server), Host::Node(node.number))) {
            Some(node) if node.disk.directories().next().is_none() => Reply::Done(Vec::new()),
            Some(_) => Reply::Failed("it has volumes".to_string()),
            None => Reply::Failed("it does not respond".to_string()),
        }
    }

    /// Applies the provider's operations that are due, and starts the agents of the machines that have booted.
    pub(super) fn provider_tick(&mut self) {
        self.schedule(PROVIDER_TICK_MS, Event::ProviderTick);
        let now = DurationMs(self.now);
        for (_, instance) in self.provider.cloud.advance(now) {
            if let Some(node) = self.nodes.iter().position(|node| Some(node.id) == instance.identity) {
                self.lose_machine(node);
            }
        }
        let mut enrolled = Vec::new();
        for (name, instance) in &mut self.provider.cloud.instances {
            if instance.identity.is_some() || instance.boots_at.is_none_or(|at| at > now) {
                continue;
            }
            // A token yields one certificate, for the ID of its machine.
            let id = machine_of_token(&self.check.state, instance.token).map(|machine| machine.id);
            instance.identity = id.filter(|id| self.nodes.iter().all(|node| node.id != *id));
            enrolled.extend(instance.identity.map(|id| (id, name.clone())));
        }
        for (id, name) in enrolled {
            let number = self.nodes.len();
            self.nodes.push(Node::of_pool(number, self.script.seed, id, name));
            self.start_agent(number);
        }
    }
}

/// Returns the token that a round has issued for a machine.
fn issued_token(round: &Round, id: NodeId) -> TokenId {
    let issued = round.transaction.ops.iter().find_map(|op| match op {
        Op::Put(object) => match object.as_ref() {
            Object::Machine(machine) if machine.id == id => machine.tokens.last().copied(),
            _ => None,
        },
        _ => None,
    });
    issued.expect("a round stores the token of a machine that it creates")
}
