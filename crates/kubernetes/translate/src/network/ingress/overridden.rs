//! Reports the Ingresses whose requests go to an older one. The status of an Ingress has no conditions, so they get events.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_leader::dispatch::Overlaps;
use gantry_state::{Claimant, State};
use serde_json::{Value, json};

use crate::events::Events;
use crate::network::part::Part;
use crate::{Handler, Put, Write, document, uid};

/// Records an event for the Ingress of a route and for each of its namespace that loses to it. Returns the warnings for the former.
pub(super) fn report(write: &mut Write<'_>, part: Part<'_>) -> Vec<String> {
    let state = write.state().clone();
    let Some(route) = part.stored(&state).and_then(Claimant::of_resource) else {
        return Vec::new();
    };
    let rivals = route.rules().flat_map(|rule| state.claimants_of_route(rule));
    let neighbors = rivals.filter(|rival| rival.namespace == route.namespace);
    let neighbors: BTreeMap<_, _> = neighbors.map(|rival| (rival.id, rival)).collect();
    let mut warnings = Vec::new();
    for rival in neighbors.into_values() {
        let messages = describe(&state, rival);
        if let Some(message) = messages.first()
            && let Some(ingress) =
                document::read(&state, KubeKind::Ingress, rival.namespace.as_str(), rival.name.as_str())
        {
            record(write, &ingress, message);
        }
        if rival.id == route.id {
            warnings.extend(messages.iter().map(|message| format!("spec.rules: {message}")));
        }
    }
    warnings
}

fn describe<'a>(state: &'a State, route: Claimant<'a>) -> Vec<String> {
    let mut overlaps = Overlaps::of(state);
    let describe = |rule| {
        let winner = overlaps.winner_over(route, rule)?;
        Some(format!(
            "the older Ingress {}/{} gets the requests for {rule} as long as it exists",
            winner.namespace, winner.name
        ))
    };
    route.rules().filter_map(describe).collect()
}

/// Creates a warning event unless it exists.
fn record(write: &mut Write<'_>, ingress: &Value, message: &str) {
    let mut hasher = fnv::FnvHasher::default();
    (ingress.text("metadata.uid"), message).hash(&mut hasher);
    let name = format!("ingress.{:016x}", hasher.finish());
    let namespace = ingress.text("metadata.namespace");
    if document::read(write.state(), KubeKind::Event, namespace, &name).is_some() {
        return;
    }
    let now = format_time(write.env.now().0);
    let event = json!({
        "apiVersion": "v1", "kind": KubeKind::Event,
        "metadata": {"name": name, "namespace": namespace, "uid": uid::generate(write.env)},
        "involvedObject": {
            "apiVersion": "networking.k8s.io/v1", "kind": KubeKind::Ingress,
            "namespace": namespace, "name": ingress.at("metadata.name"), "uid": ingress.at("metadata.uid"),
        },
        "type": "Warning", "reason": "Overridden", "message": message, "source": {"component": "ingress"},
        "count": 1, "firstTimestamp": now, "lastTimestamp": now,
    });
    if let Err(error) = Events.put(write, Put::create(ResourceType::named(KubeKind::Event), &event)) {
        write.warn(format!("failed to record an event: {}", error.message));
    }
}
