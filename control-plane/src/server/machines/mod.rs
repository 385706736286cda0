//! Drives the machine pools: commits what `gantry_leader::tasks::machines` decides, and calls the providers and the agents.
//!
//! **Invariant:** a call starts only after its round is committed in this term. The secret of a join token is only in memory, and on the
//! standard input of the provider.

mod inspection;
mod provider;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_env::Backoff;
use gantry_leader::tasks::machines::{Call, Inputs, Pool, Reply, Round, Scaler};
use gantry_model::cloud_init::{HEADER, user_data};
use gantry_model::object::{Machine, Role};
use gantry_model::panic::contain;
use gantry_model::{ApiError, Name, NodeId};
use gantry_pki::{CaDigest, Token};
use gantry_state::{Outcome, Precondition, State, Transaction};

use crate::context::{Context, Cost};
use crate::operations::nodes;
use crate::runner::{Activation, Jobs, Next, Schedule, Task, Trigger};

/// The interval between rounds while nothing happens.
const INTERVAL: Duration = Duration::from_secs(1);
/// That interval is at least this many times the duration of a decision, which grows with the cluster while replicas are pending.
const PAUSE_FACTOR: u32 = 20;

/// Runs the rounds of the scaler. The end of the term kills the providers that are running.
#[derive(Default)]
pub struct ScaleMachinePools {
    scaler: Scaler,
    calls: Jobs<Call, Reply>,
    /// The pools whose last list has failed. They neither grow nor shrink.
    unlisted: BTreeSet<Name>,
}

#[tonic::async_trait]
impl Task for ScaleMachinePools {
    fn schedule(&self) -> Schedule {
        Schedule::new("machine-pools", Trigger::None).with_retry(Backoff::new(INTERVAL, INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        if context.machine_pools.is_empty() {
            return Ok(Next::Idle);
        }
        for call in self.calls.take_finished() {
            let reply = call
                .output
                .unwrap_or_else(|| Reply::Failed("the call was interrupted".to_string()));
            if let Call::List(pool) = &call.key {
                match reply {
                    Reply::Done(_) => self.unlisted.remove(pool),
                    Reply::Failed(_) => self.unlisted.insert(pool.clone()),
                };
            }
            self.scaler.finish(call.key, reply, context.env.monotonic());
        }
        let view = context.raft.as_leader().await;
        let Some((state, _)) = view.filter(|(_, current)| *current == term.term) else {
            return Ok(Next::Within(INTERVAL));
        };
        let members = context.raft.members();
        let servers: Vec<String> = members.servers.iter().map(|server| server.address.clone()).collect();
        let started = context.env.monotonic();
        let deciding = context
            .isolation
            .run(Cost::High, || decide(context, &mut self.scaler, &state, &servers));
        let (mut round, tokens) = deciding.await?;
        let pause = INTERVAL.max((context.env.monotonic() - started).to_std() * PAUSE_FACTOR);
        let transaction = std::mem::take(&mut round.transaction);
        let has_writes = !transaction.ops.is_empty();
        let revision = match has_writes {
            true => commit(context, transaction.requiring(Precondition::Term(term.term))).await?,
            false => Some(state.revision()),
        };
        let Some(revision) = revision else {
            return Ok(Next::Within(pause));
        };
        self.scaler.committed(&round, revision);
        for call in round.calls {
            let performing = perform(context, &state, &call, (&servers, &tokens));
            self.calls.spawn(activation, call, performing);
        }
        if has_writes {
            return Ok(Next::Again);
        }
        term.machines.store(Arc::new(round.report));
        Ok(Next::Within(pause))
    }

    fn failure(&self) -> Option<String> {
        let pool = self.unlisted.first()?;
        Some(format!("pool {pool}: its provider fails; see `gantry node machines`"))
    }
}

/// Returns the next round with the removals of its retired nodes, and the tokens that it has issued.
fn decide(
    context: &Context,
    scaler: &mut Scaler,
    state: &State,
    servers: &[String],
) -> Result<(Round, BTreeMap<NodeId, Token>), ApiError> {
    let env = context.env.as_ref();
    let ca_digest = CaDigest::from_pem(&context.cluster(state)?.root.certificate_pem)?;
    let mut tokens = BTreeMap::new();
    let mut issue = |machine, ttl| {
        let (token, mut record) = Token::create(Role::Agent, ca_digest, ttl, env);
        record.single_use = true;
        tokens.insert(machine, token);
        record
    };
    let pools = &context.machine_pools;
    let inputs = Inputs {
        state,
        pools,
        servers,
        env,
    };
    let decided = contain(|| scaler.decide(inputs, &mut issue));
    let mut round = decided.map_err(|panic| ApiError::internal("machine pools", panic.to_string()))?;
    for id in &round.retired {
        nodes::add_retirement(context, state, *id, &mut round.transaction)?;
    }
    Ok((round, tokens))
}

/// Returns the revision of the write, or `None` if another one has come first.
async fn commit(context: &Context, transaction: Transaction) -> Result<Option<u64>, ApiError> {
    Ok(match context.raft.propose(transaction).await? {
        Outcome::Committed { revision } => Some(revision),
        Outcome::Rejected(_) => None,
    })
}

fn perform(
    context: &Arc<Context>,
    state: &State,
    call: &Call,
    (servers, tokens): (&[String], &BTreeMap<NodeId, Token>),
) -> BoxFuture<'static, Reply> {
    let pool_named = |name| {
        let found = context.machine_pools.iter().find(|pool| pool.name == name);
        found.cloned().expect("the scaler calls only for configured pools")
    };
    let machine_of = |id| state.machine(id).expect("the scaler calls only for stored machines");
    match call {
        Call::List(name) => run_provider(pool_named(name.clone()), "list", None, String::new()),
        Call::Create(id) => {
            let machine = machine_of(*id);
            let pool = pool_named(machine.pool.clone());
            let data = user_data(
                pool.package.as_ref(),
                Some(&machine.name),
                servers,
                &tokens[id].to_string(),
            );
            // JSON is valid YAML.
            run_provider(pool, "create", Some(machine), format!("{HEADER}{data}\n"))
        }
        Call::Delete(id) => {
            let machine = machine_of(*id);
            run_provider(pool_named(machine.pool.clone()), "delete", Some(machine), String::new())
        }
        Call::Inspect(id) => {
            let node = state.node(*id).expect("the scaler inspects only stored nodes");
            inspection::inspect(context.clone(), node.clone()).boxed()
        }
    }
}

fn run_provider(pool: Pool, verb: &'static str, machine: Option<&Machine>, input: String) -> BoxFuture<'static, Reply> {
    let mut arguments = vec![verb.to_string(), pool.name.to_string()];
    arguments.extend(machine.map(|machine| machine.name.clone()));
    Box::pin(async move {
        match provider::run(&pool.provider, &arguments, input.as_bytes(), pool.provider_timeout).await {
            Ok(output) => Reply::Done(output.split_whitespace().map(str::to_string).collect()),
            Err(error) => {
                tracing::warn!(%error, ?arguments, "the provider of a machine pool has failed");
                Reply::Failed(error.to_string())
            }
        }
    })
}
