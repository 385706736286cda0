//! Keeps outgoing revisions reachable during a rollout that changes ports, ingress rules, networks or aliases.
//!
//! **Invariant:** ports and rules are released when the rollout completes. Networks and aliases are released once the old replicas of
//! the services that were updated with it have gone too, because the rollouts of a client and its server advance independently.
//! Out of scope: which replicas receive the traffic of a port or rule (the leader's `dispatch`). A retained port or
//! rule is not a claim: another service may take it at any time.

use std::collections::BTreeSet;

use gantry_model::object::{Exposure, Rollout, Service, ServiceNetwork};
use gantry_model::spec::NetworkAttachment;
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
    rollout
        .retained
        .retain(|exposure| outgoing.contains(&exposure.revision));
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
pub(crate) fn remove_unused_networks(builder: &mut PlanBuilder<'_>) {
    let service = builder.service;
    let state = builder.view.state;
    if outdated_networks(service).next().is_none() {
        return;
    }
    follow_declarations(builder);
    // This plan may have completed the rollout, or started a rollback.
    let rollout = builder.edit_service().rollout.as_deref();
    if rollout.is_some_and(Rollout::is_open) {
        return;
    }
    let since = rollout.map(|rollout| rollout.started_at).unwrap_or_default();
    if outdated_networks(service).any(|network| outgoing_client(state, service, network, since).is_some()) {
        builder.requeue_at(builder.view.now.after(CLIENT_POLL_INTERVAL));
        return;
    }
    let networks = &mut builder.edit_service().networks;
    for (network, attached) in networks.iter_mut() {
        attached.names.retain(|name| is_in_spec(service, network, name));
    }
    networks.retain(|_, attached| !attached.names.is_empty());
}

/// Describes the former networks and aliases that a service keeps for the rollouts of other services.
pub(crate) fn describe_retained(state: &State, service: &Service) -> Vec<String> {
    let since = service.rollout.as_deref().map(|rollout| rollout.started_at);
    let mut descriptions = Vec::new();
    for network in outdated_networks(service) {
        if let Some(client) = outgoing_client(state, service, network, since.unwrap_or_default()) {
            let client = client.object();
            descriptions.push(format!(
"keeps its former names on network {network} until the rollout of {client} has replaced the old replicas"
));
        }
    }
    descriptions
}

/// Gives each network that the service has left the settings that the namespace now declares for it. Nodes combine the settings of all
/// members, so the earlier ones would restrict the new replicas of the others, whose rollouts this service may be waiting for.
fn follow_declarations(builder: &mut PlanBuilder<'_>) {
    let service = builder.service;
    let state = builder.view.state;
    for network in outdated_networks(service).filter(|network| attachment(service, network).is_none()) {
        let mut members = state.services_in(&service.namespace);
        let Some(declared) = members.find_map(|member| attachment(member, network)) else {
            continue;
        };
        if let Some(retained) = builder.edit_service().networks.get_mut(network) {
            retained.internal = declared.internal;
            retained.attachable = declared.attachable;
            retained.policy.clone_from(&declared.policy);
        }
    }
}

/// Iterates over the networks on which a service has a name that its spec does not have.
fn outdated_networks(service: &Service) -> impl Iterator<Item = &String> {
    let networks = service.networks.iter().filter(move |(network, attached)| {
        !service.spec.mode.is_job() && !attached.names.iter().all(|name| is_in_spec(service, network, name))
    });
    networks.map(|(network, _)| network)
}

fn is_in_spec(service: &Service, network: &str, name: &String) -> bool {
    attachment(service, network)
        .is_some_and(|attachment| name == service.name.as_str() || attachment.aliases.contains(name))
}

fn attachment<'a>(service: &'a Service, network: &str) -> Option<&'a NetworkAttachment> {
    let mut attachments = service.spec.networks.values();
    attachments.find(|attachment| attachment.network == network)
}

/// Returns another service on the network whose rollout has started since `since`, and has yet to replace replicas. Only the service's own
/// namespace counts, so that no other tenant can keep it on a network.
fn outgoing_client<'a>(state: &'a State, service: &'a Service, network: &str, since: Timestamp) -> Option<&'a Service> {
    state.services_in(&service.namespace).find(|client| {
        client.id != service.id && client.networks.contains_key(network) && is_replacing_replicas(state, client, since)
    })
}

/// Whether the service has an open rollout that has started since `since`, and replicas of other revisions that hold resources.
fn is_replacing_replicas(state: &State, service: &Service, since: Timestamp) -> bool {
    let rollout = service.rollout.as_deref();
    rollout.is_some_and(|rollout| rollout.is_open() && rollout.started_at >= since)
        && state
            .replicas_of(service.id)
            .any(|replica| replica.revision != service.revision && replica.holds_resources())
}
