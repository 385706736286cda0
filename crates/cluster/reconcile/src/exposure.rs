//! Keeps outgoing revisions reachable during a rollout that changes ports, ingress rules, networks or aliases.
//!
//! **Invariant:** ports and rules are released when the rollout completes. Networks and aliases are released once the old replicas of
//! the services that were updated with it have gone too, because the rollouts of a client and its server advance independently.
//! Out of scope: which replicas receive the traffic of a port or rule (the leader's `dispatch`). A retained port or
//! rule is not a claim: another service may take it at any time.

use std::collections::BTreeSet;

use gantry_model::object::{Exposure, Replica, Rollout, Service, ServiceNetwork};
use gantry_model::{DurationMs, Timestamp};
use gantry_state::State;

use crate::builder::PlanBuilder;

/// How often a service checks whether its clients still need its former networks. Their changes do not wake it.
const CLIENT_POLL_INTERVAL: DurationMs = DurationMs::secs(1);

/// Adds to `after`, the next record of the service, what outgoing revisions need of `before`, the stored one.
pub fn retain_exposure(state: &State, before: &Service, after: &mut Service) {
    if !after.spec.mode.is_job() {
        retain_ports(state, before, after);
        retain_networks(before, after);
    }
}

fn retain_ports(state: &State, before: &Service, after: &mut Service) {
    let Some(rollout) = after.rollout.as_deref_mut().filter(|rollout| rollout.is_open()) else {
        return;
    };
    let running = state.replicas_of(before.id).filter(|replica| replica.holds_resources());
    let mut outgoing: BTreeSet<u32> = running.map(|replica| replica.revision).chain([rollout.from]).collect();
    outgoing.remove(&after.revision);

    rollout.retained = before.retained().to_vec();
    if !(before.ports.is_empty() && before.spec.ingress.is_empty()) {
        rollout.retained.push(Exposure {
            revision: before.revision,
            ports: before.ports.clone(),
            ingress: before.spec.ingress.clone(),
        });
    }
    rollout.retained.retain(|replica| outgoing.contains(&replica.revision));
}

fn retain_networks(before: &Service, after: &mut Service) {
    for (name, stored) in before.networks.iter() {
        // An address from the manifest may have moved to another network or service. Without one, names resolve to the replicas.
        let mut attachments = before.spec.networks.values();
        let is_static = attachments.any(|attachment| attachment.ipv4_address == stored.vip);
        let retained = ServiceNetwork {
            vip: stored.vip.filter(|_| !is_static),
            vip_ipv6: None,
            ..stored.clone()
        };
        let names = &mut after.networks.or_insert(name.clone(), retained).names;
        for alias in &stored.names {
            if !names.contains(alias) {
                names.push(alias.clone());
            }
        }
    }
}

/// Removes the networks and aliases that the spec no longer has, once no rollout needs them.
pub(crate) fn release_networks(builder: &mut PlanBuilder<'_>) {
    let service = builder.service;
    let is_in_spec = |network: &str, name: &String| {
        let mut attachments = service.spec.networks.values();
        let attachment = attachments.find(|attachment| attachment.network == network);
        attachment.is_some_and(|attachment| name == service.name.as_str() || attachment.aliases.contains(name))
    };
    let outdated: Vec<&String> = service
        .networks
        .iter()
        .filter(|(network, attached)| !attached.names.iter().all(|name| is_in_spec(network, name)))
        .map(|(network, _)| network)
        .collect();
    if outdated.is_empty() || service.spec.mode.is_job() {
        return;
    }
    // This plan may have completed the rollout, or started a rollback.
    let rollout = builder.edit_service().rollout.as_deref();
    if rollout.is_some_and(Rollout::is_open) {
        return;
    }
    let since = rollout.map(|rollout| rollout.started_at).unwrap_or_default();
    let state = builder.view.state;
    if outdated
        .iter()
        .any(|network| has_outgoing_clients(state, service, network, since))
    {
        builder.requeue_at(builder.view.now.after(CLIENT_POLL_INTERVAL));
        return;
    }
    let networks = &mut builder.edit_service().networks;
    for (network, attached) in networks.iter_mut() {
        attached.names.retain(|name| is_in_spec(network, name));
    }
    networks.retain(|_, attached| !attached.names.is_empty());
}

/// Whether a rollout that has started since `since` has yet to replace replicas of another service on the network. Only the service's own
/// namespace counts, so that no other tenant can keep it on a network.
fn has_outgoing_clients(state: &State, service: &Service, network: &str, since: Timestamp) -> bool {
    let is_updated = |rollout: &Rollout| rollout.is_open() && rollout.started_at >= since;
    state.services_in(&service.namespace).any(|client| {
        let is_outgoing = |replica: &Replica| replica.revision != client.revision && replica.holds_resources();
        client.id != service.id
            && client.networks.contains_key(network)
            && client.rollout.as_deref().is_some_and(is_updated)
            && state.replicas_of(client.id).any(is_outgoing)
    })
}
