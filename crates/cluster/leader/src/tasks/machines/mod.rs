//! Adds machines to pools for pending replicas, and deletes those that are empty. A [`Scaler`] decides; its driver commits each [`Round`],
//! makes its calls and reports their replies.
//!
//! # Example
//!
//! Three replicas are pending, and two fit on a machine of the pool `workers`.
//!
//! 1. A round stores two machines. The next one stores a join token for each, and then has the provider create them by name.
//! 2. The leader fails. Its successor counts both as on their way, and repeats the creations with the same names and new tokens.
//! 3. A token yields a certificate for the ID of its machine. The first node joins with the labels of the pool.
//! 4. The second machine never joins. Its identity is revoked, the provider deletes it, and after a delay a third takes its place.
//! 5. The service is scaled in. An empty node is checked for data, drained, checked again and removed; then its machine is deleted.
//!
//! **Invariant:** a machine is stored before it is created, and counts against the maximum until it is seen to be gone.
//! **Invariant:** a pool whose list has not succeeded neither grows nor shrinks.

mod growth;
mod lifecycle;
mod obstacles;
mod pool;
mod round;

use std::collections::BTreeMap;

use gantry_env::{Env, FreshIds};
use gantry_model::event::EventKind;
use gantry_model::object::{Machine, MachinePhase};
use gantry_model::{DurationMs, NodeId, Timestamp, TokenId, plural};
use gantry_state::{Key, NewEvent, Op, Precondition, State};

use self::growth::Offer;
pub use self::lifecycle::IssueToken;
use self::lifecycle::{Lifecycle, new_machine};
pub use self::pool::{Pool, PoolError};
use self::round::{Answer, Listing, Observations};
pub use self::round::{Call, Reply, Report, Round};
use crate::Clocks;
use crate::writes::record_once;

/// The most machines of one pool that are on their way. It bounds the work of a plan.
const COMING_MAX: usize = 64;
/// The pause after a machine has failed. It doubles with each further one.
const BACKOFF_FIRST: DurationMs = DurationMs::secs(10);
const BACKOFF_MAX: DurationMs = DurationMs::secs(600);
/// The shortest interval between two lists of a provider.
const LIST_INTERVAL_MIN: DurationMs = DurationMs::secs(1);

/// Decides about the machines of all pools during one term.
#[derive(Debug, Default)]
pub struct Scaler {
    observations: Observations,
    /// The ID of the next machine. It changes only once it is stored, so of two writes for the same demand, of which the first has
    /// timed out, only one takes effect.
    next_id: Option<NodeId>,
}

/// What a round decides on.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// A state with all writes of earlier terms.
    pub state: &'a State,
    /// The pools of this server's configuration.
    pub pools: &'a [Pool],
    /// The addresses of the servers.
    pub servers: &'a [String],
    /// The clocks, and the source of IDs.
    pub env: &'a dyn Env,
}

impl Scaler {
    /// Returns the next writes and calls. Call [`Self::committed`] before the next [`Self::finish`], unless the write has failed.
    pub fn decide(&mut self, inputs: Inputs<'_>, issue: &mut IssueToken<'_>) -> Round {
        let Inputs { state, pools, env, .. } = inputs;
        let clocks = Clocks {
            now: env.now(),
            monotonic: env.monotonic(),
        };
        let mut round = Round::default();
        round.transaction.at = clocks.now;
        self.observations
            .obstacles
            .retain(|_, (until, _)| *until > clocks.monotonic);
        let mut listings = Vec::new();
        let mut offers = Vec::new();
        for pool in pools {
            let listing = self.read_list(state, pool, clocks, &mut round);
            offers.push(offer(state, pool, listing.is_some(), clocks.now, &mut round.report));
            listings.push(listing);
        }
        let growth = growth::plan(state, offers.clone(), clocks.now);
        for (pool, listing) in pools.iter().zip(&listings) {
            let mut lifecycle = Lifecycle {
                state,
                clocks,
                servers: inputs.servers,
                pool,
                listing: listing.as_ref(),
                needed: &growth.needed,
                observations: &mut self.observations,
                round: &mut round,
            };
            lifecycle.adopt_unknown_machines();
            for machine in pool.machines(state) {
                let reason = lifecycle.advance(machine, issue);
                lifecycle
                    .round
                    .report
                    .machines
                    .extend(reason.map(|reason| (machine.id, reason)));
            }
        }
        // An inspection is evidence only for the moment.
        self.observations
            .answers
            .retain(|call, _| !matches!(call, Call::Inspect(_)));
        // The offers do not reflect the steps above.
        if round.transaction.ops.is_empty() {
            let missing: Vec<&Pool> = offers.iter().flat_map(|offer| below_minimum(state, offer)).collect();
            match missing.is_empty() {
                true => self.add(inputs, &growth.additions, "for pending replicas", &mut round),
                false => self.add(inputs, &missing, "for the minimum of the pool", &mut round),
            }
        }
        for (pool, mismatch) in &growth.mismatches {
            round.report.add_obstacle(pool, mismatch);
        }
        round.report.services = growth.services;
        round
    }

    /// Records that the round is committed at `revision`, and that its calls start.
    pub fn committed(&mut self, round: &Round, revision: u64) {
        let observations = &mut self.observations;
        observations.answers.retain(|call, _| matches!(call, Call::List(_)));
        observations
            .running
            .extend(round.calls.iter().map(|call| (call.clone(), revision)));
    }

    /// Records the reply to a call.
    pub fn finish(&mut self, call: Call, reply: Reply, monotonic: DurationMs) {
        if let Some(revision) = self.observations.running.remove(&call) {
            let answer = Answer {
                reply,
                revision,
                at: monotonic,
            };
            self.observations.answers.insert(call, answer);
        }
    }

    /// Returns the last list of a pool if it has succeeded, and asks for the next one when that is due.
    fn read_list(&self, state: &State, pool: &Pool, clocks: Clocks, round: &mut Round) -> Option<Listing> {
        let call = Call::List(pool.name.clone());
        let answer = self.observations.answers.get(&call);
        if answer.is_none_or(|answer| is_outdated(state, pool, answer, clocks)) {
            self.observations.request(round, call);
        }
        let answer = answer?;
        match &answer.reply {
            Reply::Done(names) => Some(Listing {
                ids: pool.own_ids(state, names),
                revision: answer.revision,
            }),
            Reply::Failed(error) => {
                let error = format!("failed to list its machines: {error}");
                // The text of the error may differ each time.
                let message = "the provider's list fails, so the pool does not change; see `gantry node machines`";
                let event = NewEvent::new(pool.reference(), EventKind::Warning, message);
                round.transaction.ops.extend(record_once(state, event));
                round.report.add_obstacle(&pool.name, &error);
                None
            }
        }
    }

    fn add(&mut self, inputs: Inputs<'_>, pools: &[&Pool], purpose: &str, round: &mut Round) {
        let Inputs { state, env, .. } = inputs;
        let clocks = Clocks {
            now: round.transaction.at,
            monotonic: env.monotonic(),
        };
        self.next_id.take_if(|id| state.machine(*id).is_some());
        for (index, pool) in pools.iter().enumerate() {
            let id = match index {
                0 => *self.next_id.get_or_insert_with(|| env.node_id()),
                _ => env.node_id(),
            };
            let machine = new_machine(state, pool, id, clocks);
            let message = format!("machine {} is added {purpose}", machine.name);
            let transaction = &mut round.transaction;
            transaction
                .require
                .extend([Key::Machine(id), Key::Node(id)].map(Precondition::Absent));
            transaction.ops.push(Op::put(machine));
            transaction
                .ops
                .push(Op::Record(NewEvent::new(pool.reference(), EventKind::Created, message)));
        }
    }
}

/// The steps of a machine wait for a list that is newer than its record.
fn is_outdated(state: &State, pool: &Pool, list: &Answer, clocks: Clocks) -> bool {
    let age = clocks.monotonic.saturating_sub(list.at);
    let has_changed = |machine: &Machine| state.modified(&Key::Machine(machine.id)) > list.revision;
    age >= pool.poll_interval() || (age >= LIST_INTERVAL_MIN && pool.machines(state).any(has_changed))
}

/// Returns how many machines the pool can add now, and reports a failure that limits it.
fn offer<'a>(state: &State, pool: &'a Pool, has_list: bool, now: Timestamp, report: &mut Report) -> Offer<'a> {
    let existing = pool
        .machines(state)
        .filter(|machine| machine.phase != MachinePhase::Deleted);
    let below_max = (pool.max as usize).saturating_sub(existing.count());
    let coming = pool
        .machines(state)
        .filter(|machine| machine.phase.is_on_its_way())
        .count();
    let failed = recent_failures(state, pool);
    let (allowed, limit) = if !has_list {
        (0, "is waiting for its provider's list".to_string())
    } else if let Some(last) = failed.iter().max_by_key(|machine| machine.since) {
        let delay = BACKOFF_FIRST.doubled(failed.len() as u32 - 1).min(BACKOFF_MAX);
        let failure = last.failure.as_deref().unwrap_or_default();
        let error = format!(
            "adds one machine at a time, {delay} after a failure; machine {} {failure}",
            last.name
        );
        report.add_obstacle(&pool.name, &error);
        let may_try = coming == 0 && now.since(last.since) >= delay;
        (
            usize::from(may_try),
            "is backing off, because a machine has failed".to_string(),
        )
    } else {
        (
            COMING_MAX.saturating_sub(coming),
            format!("adds at most {COMING_MAX} machines at a time"),
        )
    };
    Offer {
        pool,
        vacancies: allowed.min(below_max),
        deferred: if has_list { below_max.saturating_sub(allowed) } else { 0 },
        limit: match below_max <= allowed {
            true => format!("is limited by its maximum of {}", plural(pool.max, "machine")),
            false => limit,
        },
    }
}

/// Returns the machines that were given up since the pool last had one that worked.
fn recent_failures<'a>(state: &'a State, pool: &'a Pool) -> Vec<&'a Machine> {
    let settled = pool
        .machines(state)
        .filter(|machine| !machine.phase.is_on_its_way() && machine.phase != MachinePhase::Lost);
    let (mut failed, worked): (Vec<&Machine>, Vec<&Machine>) = settled.partition(|machine| machine.failure.is_some());
    let worked_at = worked.iter().map(|machine| machine.since).max();
    failed.retain(|machine| Some(machine.since) > worked_at);
    failed
}

/// Returns the pool once for each machine that it lacks and can add.
fn below_minimum<'a>(state: &State, offer: &Offer<'a>) -> Vec<&'a Pool> {
    let is_counted = |machine: &&Machine| !matches!(machine.phase, MachinePhase::Deleting | MachinePhase::Deleted);
    let missing = (offer.pool.min as usize).saturating_sub(offer.pool.machines(state).filter(is_counted).count());
    vec![offer.pool; missing.min(offer.vacancies)]
}

/// Returns the machine that a join token was issued for.
#[must_use]
pub fn machine_of_token(state: &State, token: TokenId) -> Option<&Machine> {
    state.machines().find(|machine| machine.tokens.contains(&token))
}

/// Returns the labels with which a node joins, so that no replica is placed before the taints of its pool apply.
pub(crate) fn pool_labels(state: &State, node: NodeId) -> BTreeMap<String, String> {
    state
        .machine(node)
        .map_or_else(BTreeMap::new, |machine| machine.template.labels.clone())
}

/// Returns the operations of a recovery. A machine that was on its way may have joined in the lost history, and have data.
#[must_use]
pub fn suspend(state: &State, now: Timestamp) -> Vec<Op> {
    let coming = state.machines().filter(|machine| machine.phase.is_on_its_way());
    let lost = coming.map(|machine| Machine {
        phase: MachinePhase::Lost,
        since: now,
        tokens: Vec::new(),
        failure: Some("the cluster was recovered while it was joining".to_string()),
        ..machine.clone()
    });
    lost.map(Op::put).collect()
}
