//! The Endpoints and EndpointSlices that clients write. The ready addresses of the slices are endpoints of their Service, and so
//! are those of the Endpoints if it has no selector.
//!
//! **Invariant:** the write that changes such an object also changes the frontend, and only if its addresses have changed. Renewing a
//! lock in an annotation thus sends nothing to the nodes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::Name;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::net::METADATA_ADDRESSES;
use gantry_model::resource::{FrontendNetwork, FrontendSpec, ListedEndpoint, Spec};
use gantry_model::spec::EndpointMode;
use gantry_model::system_ports::KUBELET_PORT;
use gantry_state::{Key, State};
use serde_json::{Value, json};

use super::part::frontend_of;
use super::{entry, number};
use crate::{Entry, Object, ObjectKey, Write, document, uid};

/// The label with the name of a slice's Service.
pub(super) const LABEL_SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label with the controller of a slice.
pub(super) const LABEL_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The controller of the slices that follow from a selector.
pub(super) const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// The controller of the slices that follow from Endpoints.
const MIRROR_CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";
/// Marks Endpoints that have no effect on their Service.
const LABEL_SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The ports that the Prometheus Operator lists for each node: the kubelet's, its read-only one, and cAdvisor's.
const SCRAPE_PORTS: [u16; 3] = [KUBELET_PORT, 10255, 4194];

/// Returns the Service that a submitted Endpoints or EndpointSlice is for.
pub(super) fn service_of(resource: &ResourceType, object: &Value) -> ObjectKey {
    let mut key = ObjectKey::of(object);
    if resource.built_in_kind() == KubeKind::EndpointSlice {
        key.name = object.at("metadata.labels")[LABEL_SERVICE_NAME].text("").to_string();
    }
    key
}

/// Returns the frontend of a submitted Service that can have endpoints.
fn listing_frontend<'a>(state: &'a State, service: &ObjectKey) -> Option<&'a FrontendSpec> {
    match &frontend_of(service).stored(state)?.spec {
        Spec::Frontend(frontend) if frontend.external_name.is_none() => Some(frontend),
        _ => None,
    }
}

/// Sets the endpoints in the frontend of a Service that is being written.
pub(super) fn fill(write: &mut Write<'_>, service: &ObjectKey, frontend: &mut FrontendSpec) {
    if frontend.external_name.is_some() {
        return;
    }
    if frontend.selector.is_empty() {
        let key = document::key_of(ResourceType::named(KubeKind::Endpoints), service);
        write.depend_on(Key::Resource(key));
    }
    // Once the frontend lists endpoints, a write of a slice changes it, and so conflicts with this one.
    if listing_frontend(write.state(), service).is_none() {
        write.depend_on_all(ResourceType::named(KubeKind::EndpointSlice), &service.namespace);
        for slice in written_slices(write.state(), service) {
            write.depend_on(slice.source);
        }
    }
    frontend.endpoints = usable_endpoints(write, service, frontend);
}

/// Updates the frontend of a Service after one of its Endpoints or EndpointSlices was written or deleted.
pub(super) fn follow(write: &mut Write<'_>, service: &ObjectKey) -> Result<(), Status> {
    if Name::new(&service.name).is_err() {
        return Ok(());
    }
    let part = frontend_of(service);
    write.depend_on(Key::Resource(part.resource_key()));
    let Some(mut frontend) = listing_frontend(write.state(), service).cloned() else {
        return Ok(());
    };
    frontend.endpoints = usable_endpoints(write, service, &frontend);
    part.sync(write, Some(Spec::Frontend(Box::new(frontend))))
}

/// Checks that the caller may list the addresses of an object that no Service uses yet. Otherwise they would be admitted with the
/// rights of the user who creates the Service.
pub(super) fn check_unused(write: &mut Write<'_>, service: &ObjectKey) -> Result<(), Status> {
    if Name::new(&service.name).is_err() || listing_frontend(write.state(), service).is_some() {
        return Ok(());
    }
    let mut frontend = FrontendSpec {
        networks: vec![FrontendNetwork {
            name: POD_NETWORK.to_string(),
            aliases: Vec::new(),
            address: None,
        }],
        endpoint_mode: EndpointMode::Dnsrr,
        ..FrontendSpec::default()
    };
    frontend.endpoints = usable_endpoints(write, service, &frontend);
    if frontend.endpoints.is_empty() {
        return Ok(());
    }
    let part = frontend_of(service);
    if part.stored(write.state()).is_some() {
        write.warn(format!(
            "Service {:?} has an external name, so these endpoints get no traffic",
            service.name
        ));
    }
    let step = |trial: &mut Write<'_>| {
        let admitted = part.admit(trial, Spec::Frontend(Box::new(frontend)), None);
        trial.add(admitted.map_err(|error| part.status(&error))?.transaction)
    };
    write.dry_run(step, |error| part.status(error))
}

/// Returns the stored slices of a Service. Those with the label of one of Kubernetes' controllers are restored copies of views.
fn written_slices(state: &State, service: &ObjectKey) -> Vec<Entry> {
    let resource = ResourceType::named(KubeKind::EndpointSlice);
    let mut entries = document::list(state, resource, Some(service.namespace.as_str()));
    entries.retain(|entry| {
        document::source(state, entry).is_some_and(|stored| {
            let label = |key: &str| stored.metadata.labels.get(key).map(String::as_str);
            label(LABEL_SERVICE_NAME) == Some(service.name.as_str())
                && !matches!(label(LABEL_MANAGED_BY), Some(SLICE_CONTROLLER | MIRROR_CONTROLLER))
        })
    });
    entries
}

/// Returns the [`endpoints`] that connections can reach, and warns of the others. Admission rejects those that Kubernetes rejects too.
fn usable_endpoints(write: &mut Write<'_>, service: &ObjectKey, frontend: &FrontendSpec) -> Vec<ListedEndpoint> {
    let mut listed = endpoints(write.state(), service, frontend);
    let has_vip = frontend.endpoint_mode == EndpointMode::Vip;
    listed.retain(|endpoint| {
        let address = endpoint.address;
        let kind = if address.is_link_local() || address.octets()[..3] == [224, 0, 0] {
            return true;
        } else if !has_vip && is_scrape_target(service, endpoint) {
            return false;
        } else if address.is_multicast() || address.is_broadcast() {
            "a multicast or broadcast address"
        } else if METADATA_ADDRESSES.contains(&address.into()) {
            "the address of a cloud metadata service"
        } else if has_vip && write.state().claimants_of_vip(address.into()).next().is_some() {
            "a virtual IP, which a cluster IP cannot lead to"
        } else {
            return true;
        };
        write.warn(format!("the endpoint {address} gets no traffic: it is {kind}"));
        false
    });
    listed
}

/// Returns whether an endpoint is a node as the Prometheus Operator lists it. Prometheus reads it from the API and connects by itself,
/// so it stays out of the frontend. No route then leads to it, and its author needs no host access.
///
/// The address is not compared with those of the nodes, because one of a removed node would block the writes of other slices.
fn is_scrape_target(service: &ObjectKey, endpoint: &ListedEndpoint) -> bool {
    // The operator's charts put the name of the release in front.
    service.namespace == "kube-system"
        && service.name.ends_with("kubelet")
        && !endpoint.address.is_loopback()
        && !endpoint.ports.is_empty()
        && endpoint.ports.values().all(|port| SCRAPE_PORTS.contains(port))
}

/// Returns the ready IPv4 addresses that clients have written for a Service with this frontend.
fn endpoints(state: &State, service: &ObjectKey, frontend: &FrontendSpec) -> Vec<ListedEndpoint> {
    let resource = ResourceType::named(KubeKind::EndpointSlice);
    let entries = written_slices(state, service);
    let written = entries
        .iter()
        .filter_map(|entry| document::render(state, resource, entry));
    let mirrored = match frontend.selector.is_empty() {
        true => slices_of_endpoints(state, service),
        false => Vec::new(),
    };
    let mut by_address: BTreeMap<Ipv4Addr, ListedEndpoint> = BTreeMap::new();
    for Object { value: slice, .. } in written.chain(mirrored) {
        let ports = slice.items("ports").iter();
        let ports: Vec<(String, u16)> = ports
            .filter_map(|port| Some((port.text("name").to_string(), number(&port["port"])?)))
            .collect();
        for endpoint in slice
            .items("endpoints")
            .iter()
            .filter(|endpoint| *endpoint.at("conditions.ready") != false)
        {
            // As for kube-proxy, only the first address counts.
            let Ok(address) = endpoint["addresses"][0].text("").parse::<Ipv4Addr>() else {
                continue;
            };
            let listed = by_address.entry(address).or_insert_with(|| ListedEndpoint {
                address,
                ports: BTreeMap::new(),
                hostname: endpoint["hostname"]
                    .as_str()
                    .filter(|name| !name.is_empty())
                    .map(String::from),
                replica: None,
            });
            listed.ports.extend(ports.iter().cloned());
        }
    }
    by_address.into_values().collect()
}

/// Returns the slices that mirror the Endpoints of a Service without a selector, for the proxies that watch only slices.
pub(super) fn mirrors(state: &State, service: &ObjectKey) -> Vec<Object> {
    match listing_frontend(state, service) {
        Some(frontend) if frontend.selector.is_empty() => slices_of_endpoints(state, service),
        Some(_) | None => Vec::new(),
    }
}

/// Returns a slice named `SERVICE-mINDEX` for each subset of the submitted Endpoints.
fn slices_of_endpoints(state: &State, service: &ObjectKey) -> Vec<Object> {
    let resource = ResourceType::named(KubeKind::Endpoints);
    let source = document::render(state, resource, &entry(resource, service.clone()));
    let Some(source) = source.filter(|source| source.value.at("metadata.labels")[LABEL_SKIP_MIRROR] != "true") else {
        return Vec::new();
    };
    let metadata = source.value.at("metadata");
    let frontend = Key::Resource(frontend_of(service).resource_key());
    let version = source.version.max(state.modified(&frontend));
    let stored_uid = document::stored(state, resource, service).map_or(0, |stored| stored.metadata.uid.0);
    let slice = |(index, subset): (usize, &Value)| {
        let name = format!("{}-m{index}", service.name);
        let mut labels = metadata["labels"].clone();
        labels[LABEL_SERVICE_NAME] = service.name.as_str().into();
        labels[LABEL_MANAGED_BY] = MIRROR_CONTROLLER.into();
        let mut ports = subset.items("ports").to_vec();
        ports.iter_mut().for_each(|port| port.set_default("name", ""));
        let value = json!({
            "kind": KubeKind::EndpointSlice, "apiVersion": "discovery.k8s.io/v1",
            "metadata": {
                "uid": uid::of_view(stored_uid, &name), "name": name, "namespace": service.namespace, "labels": labels,
                "creationTimestamp": metadata["creationTimestamp"],
                "ownerReferences": [document::owner_reference(KubeKind::Endpoints, &service.name, metadata.text("uid"))],
            },
            "addressType": "IPv4", "endpoints": slice_endpoints(subset), "ports": ports,
        });
        Object::new(value, version)
    };
    source.value.items("subsets").iter().enumerate().map(slice).collect()
}

/// Returns the IPv4 addresses of a subset as the endpoints of a slice.
fn slice_endpoints(subset: &Value) -> Vec<Value> {
    let mut endpoints = Vec::new();
    for (list, is_ready) in [("addresses", true), ("notReadyAddresses", false)] {
        for address in subset
            .items(list)
            .iter()
            .filter(|address| !address.text("ip").contains(':'))
        {
            let mut endpoint = json!({"addresses": [address["ip"]], "conditions": {"ready": is_ready}});
            for field in ["hostname", "nodeName", "targetRef"] {
                endpoint.set_or_omit(field, address[field].clone());
            }
            endpoints.push(endpoint);
        }
    }
    endpoints
}
