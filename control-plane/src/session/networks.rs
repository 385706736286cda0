//! Lists the cluster networks that the standalone containers of a node may join.

use std::collections::BTreeSet;

use gantry_model::resource::{Kind, Spec};
use gantry_proto::api::{EngineNetwork, ListNetworksReply, engine_network};
use gantry_state::State;

/// Returns the user-defined networks, and those that a service marks as attachable.
pub(super) fn attachable(state: &State) -> ListNetworksReply {
    let named = |name: &str| EngineNetwork {
        name: name.to_string(),
        kind: engine_network::Kind::Cluster.into(),
        ..EngineNetwork::default()
    };
    let mut items = Vec::new();
    for resource in state.resources(Kind::Network) {
        let Spec::Network(network) = &resource.spec else {
            continue;
        };
        items.push(EngineNetwork {
            internal: network.internal,
            labels: resource.metadata.labels.clone(),
            created_at_ms: resource.metadata.created_at.0,
            static_subnets: network.subnet.iter().map(ToString::to_string).collect(),
            ..named(resource.metadata.name.as_str())
        });
    }
    let declared: BTreeSet<&str> = state.declared_networks().collect();
    for name in declared.into_iter().filter(|name| state.network(name).is_none()) {
        let attachments = || {
            state
                .network_users(name)
                .filter_map(|service| service.networks.get(name))
        };
        if attachments().any(|attachment| attachment.attachable) {
            items.push(EngineNetwork {
                internal: attachments().any(|attachment| attachment.internal),
                ..named(name)
            });
        }
    }
    ListNetworksReply { items }
}
