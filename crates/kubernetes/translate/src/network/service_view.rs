//! Renders Services: the submitted ones, the frontends of the native API, and the built-in ones.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::Name;
use gantry_model::resource::{Kind, LABEL_SERVICE};
use gantry_model::spec::{EndpointMode, PortMapping, PortMode, Protocol};
use gantry_state::{Backend, Change, Claimant, Frontend, Key, State};
use serde_json::{Value, json};

use super::built_in::{self, BuiltIn};
use super::part::{frontend_of, is_part_of};
use super::{entry, has_written_addresses, load_balancer_status, protocol_name};
use crate::{Object, ObjectKey, document, uid};

/// Where a Service comes from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin<'a> {
    /// It was submitted.
    Document,
    /// Every cluster has it.
    BuiltIn(&'static BuiltIn),
    /// It shows a frontend of the native API, or the service that owns one.
    Native(Claimant<'a>),
}

impl<'a> Origin<'a> {
    pub(super) fn of(state: &'a State, key: &ObjectKey) -> Option<Self> {
        let resource = ResourceType::named(KubeKind::Service);
        if let Some(service) = BuiltIn::named(key) {
            return Some(Self::BuiltIn(service));
        }
        if document::stored(state, resource, key).is_some() {
            return Some(Self::Document);
        }
        let claimant = state.claimant(frontend(state, key)?.id)?;
        let is_abandoned = matches!(claimant.key(), Key::Resource(key) if state.resource(&key).is_some_and(|stored| is_part_of(resource, stored)));
        (!is_abandoned).then_some(Self::Native(claimant))
    }
}

/// Returns the frontend with the name of a Service.
pub(super) fn frontend<'a>(state: &'a State, key: &ObjectKey) -> Option<Frontend<'a>> {
    state.frontend_named(&Name::new(&key.namespace).ok()?, &Name::new(&key.name).ok()?)
}

/// Returns the names of the Services of one namespace or of all.
pub(super) fn keys(state: &State, namespace: Option<&str>) -> BTreeSet<ObjectKey> {
    let key = |claimant: Claimant<'_>| ObjectKey::new(claimant.namespace.as_str(), claimant.name.as_str());
    let mut keys: BTreeSet<ObjectKey> = match namespace.map(Name::new) {
        None => state.all_claimants().map(key).collect(),
        Some(Ok(namespace)) => {
            let services = state.services_in(&namespace).map(Claimant::from);
            services
                .chain(state.stored_claimants(Kind::Frontend, &namespace))
                .map(key)
                .collect()
        }
        Some(Err(_)) => BTreeSet::new(),
    };
    keys.extend(
        document::list(state, ResourceType::named(KubeKind::Service), namespace)
            .into_iter()
            .map(|entry| entry.key),
    );
    let constant = built_in::SERVICES.iter().map(BuiltIn::key);
    keys.extend(constant.filter(|key| namespace.is_none_or(|namespace| namespace == key.namespace)));
    keys.retain(|key| Origin::of(state, key).is_some());
    keys
}

/// Returns the name of the Service whose document, frontend or native service has changed.
pub(super) fn key_of(change: &Change) -> Option<ObjectKey> {
    let record = change.after.as_deref().or(change.before.as_deref())?;
    match Claimant::of(record) {
        Some(claimant) => Some(ObjectKey::new(claimant.namespace.as_str(), claimant.name.as_str())),
        None => document::entry_of(ResourceType::named(KubeKind::Service), &change.key).map(|entry| entry.key),
    }
}

pub(super) fn render(state: &State, key: &ObjectKey) -> Option<Object> {
    let resource = ResourceType::named(KubeKind::Service);
    let mut object = match Origin::of(state, key)? {
        Origin::Document => document::render(state, resource, &entry(resource, key.clone()))?,
        Origin::BuiltIn(service) => {
            let (mut object, ports) = service.service(state, resource);
            object.value.set("spec", spec(&service.address.to_string(), ports));
            object
        }
        Origin::Native(claimant) => native(state, resource, claimant)?,
    };
    object.value.set_default("status.loadBalancer", json!({}));
    let needs_addresses = object.value.text("spec.type") == "LoadBalancer" && !has_written_addresses(&object.value);
    let status = |frontend: Frontend<'_>| match frontend.floating_address {
        Some(address) => Some((json!({"ingress": [{"ip": address.to_string(), "ipMode": "VIP"}]}), 0)),
        None => is_balanced(frontend).then(|| load_balancer_status(state, |_| true)),
    };
    if needs_addresses && let Some((status, version)) = frontend(state, key).and_then(status) {
        object.value.set("status.loadBalancer", status);
        let published_at = state.modified(&Key::Resource(frontend_of(key).resource_key()));
        object.version = object.version.max(version).max(published_at);
    }
    Some(object)
}

/// Returns whether the nodes publish the frontend's own ports.
pub(super) fn is_balanced(frontend: Frontend<'_>) -> bool {
    frontend.vip_ports.iter().all(|mapping| {
        let mut published = frontend.published.iter().filter(|port| port.host_ip.is_none());
        published.any(|port| (port.protocol, port.published) == (mapping.protocol, Some(mapping.port)))
    })
}

fn spec(address: &str, ports: Vec<Value>) -> Value {
    let has_node_ports = ports.iter().any(|port| port.has("nodePort"));
    let mut spec = json!({
        "clusterIP": address, "clusterIPs": [address], "type": if has_node_ports { "NodePort" } else { "ClusterIP" },
        "sessionAffinity": "None", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "internalTrafficPolicy": "Cluster",
    });
    spec.set_or_omit("ports", ports);
    spec
}

fn native(state: &State, resource: &ResourceType, claimant: Claimant<'_>) -> Option<Object> {
    let frontend = claimant.frontend()?;
    let source = claimant.key();
    let (native, selector) = match (frontend.backend, &source) {
        (Backend::Service(service), _) => {
            let selector = BTreeMap::from([(LABEL_SERVICE.to_string(), service.name.to_string())]);
            let mut metadata = service.object_meta();
            metadata.labels = service.spec.public_labels(&metadata.labels);
            (metadata, selector)
        }
        (Backend::Selector(selector), Key::Resource(key)) => (state.resource(key)?.metadata.clone(), selector.clone()),
        (Backend::Listed, Key::Resource(key)) => (state.resource(key)?.metadata.clone(), BTreeMap::new()),
        (Backend::Selector(_) | Backend::Listed, _) => return None,
    };
    let vip = frontend.networks.values().find_map(|network| network.vip);
    let vip = vip.filter(|_| frontend.endpoint_mode == EndpointMode::Vip);
    let ports = mappings(frontend)
        .iter()
        .map(|mapping| port(frontend, mapping))
        .collect();
    let mut spec = spec(&vip.map_or_else(|| "None".to_string(), |vip| vip.to_string()), ports);
    spec.set_or_omit("selector", from_string_map(&selector));
    if frontend.balance.sticky {
        spec.set("sessionAffinity", "ClientIP");
    }
    let mut metadata = json!({
        "name": frontend.name.as_str(), "namespace": frontend.namespace.as_str(), "uid": uid::of_view(frontend.id.0, KubeKind::Service.as_str()),
        "creationTimestamp": format_time(native.created_at.0),
    });
    metadata.set_or_omit("labels", from_string_map(&native.labels));
    let version = state.modified(&source);
    Some(Object::new(
        json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata, "spec": spec}),
        version,
    ))
}

/// Returns the ports of a frontend. One that forwards all ports lists those that are published or have an ingress rule.
pub(super) fn mappings(frontend: Frontend<'_>) -> Vec<PortMapping> {
    if !frontend.vip_ports.is_empty() {
        return frontend.vip_ports.to_vec();
    }
    let rules = frontend.owner().into_iter().flat_map(|service| &service.spec.ingress);
    let routed = rules.filter_map(|rule| Some((rule.own_port()?, Protocol::Tcp)));
    let known: BTreeSet<(u16, Protocol)> = frontend
        .published
        .iter()
        .map(|published_port| (published_port.target, published_port.protocol))
        .chain(routed)
        .collect();
    let mapping = |(port, protocol)| PortMapping {
        name: Some(format!("{protocol}-{port}")),
        protocol,
        port,
        target: port,
        target_name: None,
    };
    known.into_iter().map(mapping).collect()
}

fn port(frontend: Frontend<'_>, mapping: &PortMapping) -> Value {
    let target = mapping
        .target_name
        .as_deref()
        .map_or_else(|| json!(mapping.target), |name| json!(name));
    let mut port = json!({"protocol": protocol_name(mapping.protocol), "port": mapping.port, "targetPort": target});
    port.set_or_omit("name", mapping.name.clone());
    let mut published = frontend
        .published
        .iter()
        .filter(|published_port| published_port.mode == PortMode::Ingress);
    let published = published
        .find(|published_port| (published_port.target, published_port.protocol) == (mapping.target, mapping.protocol));
    port.set_or_omit(
        "nodePort",
        published.and_then(|published_port| published_port.published),
    );
    port
}
