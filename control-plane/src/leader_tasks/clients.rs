//! Has the agents count the connections of the replicas of services that scale in. `gantry_reconcile` decides which and why.
//!
//! **Invariant:** it has no timer while no service scales in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gantry_leader::ClientCounts;
use gantry_model::demand::Clients;
use gantry_model::{ApiError, NodeId, ReplicaId, ServiceId};
use gantry_proto::internal::CountClientsRequest;
use gantry_reconcile::replicas_to_count;
use gantry_state::{Change, Key, Object, State};

use crate::agents::client;
use crate::context::Context;
use crate::runner::{Activation, Changes, Next, Schedule, Task, Trigger};

/// Interval between two counts while replicas wait for their connections.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a node may delay a scale-in.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the term's [`ClientCounts`] up to date.
#[derive(Default)]
pub struct CountClients {
    /// The services that may be scaling in.
    services: BTreeSet<ServiceId>,
    /// The last count of each replica, which stands in for one that fails.
    known: BTreeMap<ReplicaId, Clients>,
}

#[tonic::async_trait]
impl Task for CountClients {
    fn schedule(&self) -> Schedule {
        Schedule::new("client-counts", Trigger::Changes(is_changed_spec))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let (state, changes) = activation.take_changes().await;
        match changes {
            Changes::Unknown => self.services = state.services().map(|service| service.id).collect(),
            Changes::Known(changes) => self.services.extend(changes.iter().filter_map(service_of)),
        }
        let mut scaling = Vec::new();
        for service in std::mem::take(&mut self.services)
            .into_iter()
            .filter_map(|id| state.service(id))
        {
            let replicas = replicas_to_count(&state, service);
            if !replicas.is_empty() {
                self.services.insert(service.id);
                scaling.push((service, replicas));
            }
        }
        let mut by_node: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for replica in scaling.iter().flat_map(|(_, replicas)| replicas) {
            if let Some(node) = replica.node.filter(|node| state.is_ready(*node)) {
                by_node.entry(node).or_default().push(replica.id.0);
            }
        }
        let mut calls = Vec::new();
        for (node, replicas) in by_node {
            calls.push(count(&activation.context, &state, node, replicas));
        }
        let mut earlier = std::mem::take(&mut self.known);
        earlier.extend(join_all(calls).await.into_iter().flatten());
        let mut counts = ClientCounts::default();
        for (service, replicas) in scaling {
            let own = BTreeMap::from_iter(replicas.iter().filter_map(|replica| earlier.remove_entry(&replica.id)));
            self.known.extend(&own);
            counts.insert(service, own);
        }
        activation.term.client_counts.store(Arc::new(counts));
        Ok(match self.services.is_empty() {
            true => Next::Idle,
            false => Next::Within(INTERVAL),
        })
    }
}

/// Whether a service has a new spec. Any can begin a scale-in, also one that only starts a stopped service again.
fn is_changed_spec(change: &Change) -> bool {
    match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Object::Service(before)), Some(Object::Service(after))) => {
            before.updated_at != after.updated_at || before.spec.mode != after.spec.mode
        }
        (_, _) => false,
    }
}

const fn service_of(change: &Change) -> Option<ServiceId> {
    if let Key::Service(id) = change.key {
        Some(id)
    } else {
        None
    }
}

/// Returns nothing if the node does not respond, or runs a release that lacks the call.
async fn count(context: &Context, state: &State, node: NodeId, replicas: Vec<u64>) -> BTreeMap<ReplicaId, Clients> {
    let Some(node) = state.node(node) else {
        return BTreeMap::new();
    };
    let asked = BTreeSet::from_iter(replicas.iter().copied());
    let mut agent = client::agent(context, node);
    let reply = client::call(
        node,
        CALL_TIMEOUT,
        agent.count_clients(CountClientsRequest { replicas }),
    )
    .await;
    let mut counts = BTreeMap::new();
    // A node has no say about the replicas of others.
    for count in reply
        .unwrap_or_default()
        .counts
        .iter()
        .filter(|count| asked.contains(&count.replica))
    {
        let clients = Clients {
            long: count.long,
            open: count.open,
        };
        counts.insert(ReplicaId(count.replica), clients);
    }
    counts
}
