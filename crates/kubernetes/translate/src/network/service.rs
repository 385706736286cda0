//! Services. The cluster IP and the node ports are allocated in the write that stores the object, and become part of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_env::FreshIds;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::addresses::pending_reason;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::net::Ipv4Net;
use gantry_model::pools;
use gantry_model::resource::{FrontendNetwork, FrontendSpec, Kind, Spec};
use gantry_model::spec::{Balance, EndpointMode, PORT_AUTO_MAX, PORT_AUTO_MIN, PortMapping, PortSpec, Protocol};
use gantry_state::{Change, Claimant, State, Table};
use serde_json::{Value, json};

use super::part::{Part, frontend_of};
use super::service_view::{self, Origin};
use super::{
    changes_addresses, entry, families, ingress, keep_written_addresses, listed, number, protocol_of, traffic,
};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document};

/// The annotations with which users of MetalLB request an address, since `spec.loadBalancerIP` is deprecated.
const ANNOTATIONS_ADDRESS: [&str; 2] = ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];

const HEALTH_CHECK_PORT: &str = "healthCheckNodePort";

pub(crate) struct Services;

impl Handler for Services {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Frontend),
            Source::Table(Table::Service),
            Source::Table(Table::Node),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        Origin::of(state, key).map(|_| entry(resource, key.clone()))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let keys = service_view::keys(state, namespace).into_iter();
        keys.map(|key| entry(resource, key)).collect()
    }

    fn render(&self, state: &State, _: &ResourceType, entry: &Entry) -> Option<Object> {
        service_view::render(state, &entry.key)
    }

    fn labels<'a>(&self, _: &'a State, _: &Entry) -> Option<&'a BTreeMap<String, String>> {
        None
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        if changes_addresses(change) {
            return document::list(after, resource, None);
        }
        service_view::key_of(change)
            .map(|key| entry(resource, key))
            .into_iter()
            .collect()
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
            ..
        } = put;
        let key = &ObjectKey::of(new);
        check_writable(write.state(), resource, key)?;
        let mut service = new.clone();
        keep_written_addresses(write.state(), resource, old, &mut service);
        let is_rebalanced = old.is_some_and(|old| old.at("status.loadBalancer") != new.at("status.loadBalancer"));
        if !subresource.is_empty() && !is_rebalanced {
            return document::put(write, resource, &service);
        }
        let part = frontend_of(key);
        let invalid = |error| Status::invalid(resource, &key.name, &[error]);
        check(&service).map_err(invalid)?;
        families::choose(write.state(), old.map(|old| &old["spec"]), &mut service["spec"]).map_err(invalid)?;
        allocate_node_ports(write, part, &key.namespace, &mut service["spec"]).map_err(invalid)?;
        let mut frontend = translate(&service["spec"]);
        frontend.traffic = traffic::policy(&service).map_err(invalid)?.into();
        if families::has_ipv6(&service["spec"]) {
            frontend.traffic.resolves_to_ipv6 = true;
        }
        listed::fill(write, key, &mut frontend);
        allocate_address(write, part, &mut frontend, &mut service["spec"])?;
        families::show_addresses(&mut service["spec"]);
        if service.text("spec.type") == "LoadBalancer" && !service.has("spec.loadBalancerClass") {
            request_floating_address(write, part, &service, &mut frontend);
            publish_load_balancer(write, part, &mut frontend);
        }
        publish_external_addresses(&mut frontend);
        if subresource.is_empty() && service.text("spec.type") != "LoadBalancer" {
            service.set("status.loadBalancer", json!({}));
        }
        document::put(write, resource, &service)?;
        publish_written_addresses(write, part, &service, &mut frontend);
        part.sync(write, Some(Spec::Frontend(Box::new(frontend))))?;
        // An update that removes the last finalizer deletes the object.
        delete_endpoints(write, key)?;
        ingress::follow_service(write, key)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = &ObjectKey::of(old);
        check_writable(write.state(), resource, key)?;
        document::delete(write, resource, old, options)?;
        frontend_of(key).delete_if_orphaned(write)?;
        delete_endpoints(write, key)
    }
}

/// Deletes the Endpoints of a Service that is gone, as kube-apiserver does.
fn delete_endpoints(write: &mut Write<'_>, key: &ObjectKey) -> Result<(), Status> {
    let is_gone = document::stored(write.state(), ResourceType::named(KubeKind::Service), key).is_none();
    let endpoints = document::read(write.state(), KubeKind::Endpoints, &key.namespace, &key.name);
    match endpoints.filter(|endpoints| is_gone && !endpoints.has("metadata.deletionTimestamp")) {
        Some(endpoints) => {
            let resource = ResourceType::named(KubeKind::Endpoints);
            document::delete(write, resource, &endpoints, &DeleteOptions::default())
        }
        None => Ok(()),
    }
}

fn check_writable(state: &State, resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    let reason = match Origin::of(state, key) {
        None | Some(Origin::Document) => return Ok(()),
        Some(Origin::BuiltIn(_)) => "it is built in".to_string(),
        Some(Origin::Native(owner)) => format!(
            "the name belongs to the Gantry {}, which is read-only here: choose another name, or change that with the gantry CLI",
            owner.object()
        ),
    };
    Err(Status::forbidden(resource, &key.name, reason))
}

/// Rejects the values that are not carried out.
fn check(service: &Value) -> Result<(), FieldError> {
    let spec = &service["spec"];
    if let Some(index) = spec.items("ports").iter().position(|port| protocol_of(port).is_none()) {
        let path = format!("spec.ports[{index}].protocol");
        let value = &spec["ports"][index]["protocol"];
        return Err(FieldError::unsupported(path, value, &["TCP", "UDP"]));
    }
    Ok(())
}

/// Why a Service cannot have a node port.
#[derive(Debug, thiserror::Error)]
enum NodePortError {
    #[error("provided port is already allocated")]
    Allocated,
    #[error("provided port is not in the valid range. The range of valid ports is {PORT_AUTO_MIN}-{PORT_AUTO_MAX}")]
    OutOfRange,
    #[error("all node ports are allocated")]
    Exhausted,
    #[error(
        "the isolated namespace has no free port: a cluster admin adds ports with `gantry namespace update --add-port`"
    )]
    NamespaceExhausted,
}

/// An isolated namespace gets the ports that it has been given instead of those of Kubernetes' range.
fn allocate_node_ports(write: &Write<'_>, part: Part<'_>, namespace: &str, spec: &mut Value) -> Result<(), FieldError> {
    let namespace = gantry_model::Name::new(namespace).ok();
    let given = namespace.as_ref().and_then(|name| write.state().isolation(name));
    let others = namespace
        .iter()
        .flat_map(|name| gantry_leader::admission::policy::other_isolated(write.state(), name));
    let others: Vec<_> = others.collect();
    let is_automatic = spec["type"] == "NodePort"
        || (spec["type"] == "LoadBalancer" && spec["allocateLoadBalancerNodePorts"] != false);
    let own = part.stored(write.state()).map(|stored| stored.metadata.uid.0);
    let is_free = |protocol: Protocol, port: u16| {
        write
            .state()
            .publishers(protocol, port)
            .all(|(holder, _)| Some(holder.id.0) == own)
            && !write.server_ports.contains(&port)
    };
    let numbers = spec
        .items("ports")
        .iter()
        .flat_map(|port| [&port["nodePort"], &port["port"]]);
    let mut used: BTreeSet<u16> = numbers.chain([&spec[HEALTH_CHECK_PORT]]).filter_map(number).collect();
    // Checks a requested port, or chooses one if it is needed.
    let mut allocate = |requested: &Value, protocol: Protocol, is_needed: bool| match requested.as_i64() {
        Some(0) | None if !is_needed => Ok(None),
        Some(0) | None if let Some(given) = given => {
            let ranges = given.ports.iter().filter(|range| range.protocol == protocol);
            let mut candidates = ranges.flat_map(|range| range.first..=range.last);
            let free = candidates.find(|candidate| is_free(protocol, *candidate) && used.insert(*candidate));
            free.map(Some).ok_or(NodePortError::NamespaceExhausted)
        }
        Some(0) | None => {
            // From a random start, so that concurrent writes rarely conflict and a later request for a low port succeeds.
            let start = PORT_AUTO_MIN + (write.env.uid().0 % u64::from(PORT_AUTO_MAX - PORT_AUTO_MIN)) as u16;
            let is_common = |port: &u16| !others.iter().any(|other| other.has_port(protocol, *port));
            let mut candidates = (start..=PORT_AUTO_MAX).chain(PORT_AUTO_MIN..start).filter(is_common);
            let free = candidates.find(|candidate| is_free(protocol, *candidate) && used.insert(*candidate));
            free.map(Some).ok_or(NodePortError::Exhausted)
        }
        Some(_) => {
            match number(requested).filter(|port| given.is_some() || (PORT_AUTO_MIN..=PORT_AUTO_MAX).contains(port)) {
                Some(port) if is_free(protocol, port) => Ok(None),
                Some(_) => Err(NodePortError::Allocated),
                None => Err(NodePortError::OutOfRange),
            }
        }
    };
    for (index, port) in spec.items_mut("ports").iter_mut().enumerate() {
        let protocol = protocol_of(port).unwrap_or(Protocol::Tcp);
        let invalid = |why| FieldError::invalid(format!("spec.ports[{index}].nodePort"), &port["nodePort"], why);
        if let Some(chosen) = allocate(&port["nodePort"], protocol, is_automatic).map_err(invalid)? {
            port.set("nodePort", chosen);
        }
    }
    let is_checked = spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local";
    let requested = &spec[HEALTH_CHECK_PORT];
    let invalid = |why| FieldError::invalid(format!("spec.{HEALTH_CHECK_PORT}"), requested, why);
    if let Some(chosen) = allocate(requested, Protocol::Tcp, is_checked).map_err(invalid)? {
        spec.set(HEALTH_CHECK_PORT, chosen);
    }
    Ok(())
}

/// Returns the frontend of a Service with its node ports.
fn translate(spec: &Value) -> FrontendSpec {
    let is_alias = spec["type"] == "ExternalName";
    let mut frontend = FrontendSpec {
        selector: if is_alias {
            BTreeMap::new()
        } else {
            spec.string_map("selector")
        },
        networks: vec![FrontendNetwork {
            name: POD_NETWORK.to_string(),
            aliases: Vec::new(),
            address: spec.text("clusterIP").parse().ok(),
        }],
        endpoint_mode: if is_alias || spec["clusterIP"] == "None" {
            EndpointMode::Dnsrr
        } else {
            EndpointMode::Vip
        },
        balance: Balance {
            sticky: spec["sessionAffinity"] == "ClientIP",
            near: spec["trafficDistribution"] == "PreferSameNode",
            near_zone: spec.text("trafficDistribution").starts_with("Prefer"),
        },
        includes_unready: spec.is_true("publishNotReadyAddresses"),
        external_name: is_alias.then(|| spec.text("externalName").trim_end_matches('.').to_string()),
        ..FrontendSpec::default()
    };
    for port in spec.items("ports") {
        let Some(mapping) = mapping(port) else { continue };
        frontend
            .published
            .extend(number(&port["nodePort"]).map(|number| mapping.published(number)));
        frontend.ports.push(mapping);
    }
    frontend
}

fn mapping(port: &Value) -> Option<PortMapping> {
    let text = |key| Some(port.text(key).to_string()).filter(|text| !text.is_empty());
    let own = number(&port["port"])?;
    Some(PortMapping {
        name: text("name"),
        protocol: protocol_of(port)?,
        port: own,
        target: number(&port["targetPort"]).unwrap_or(own),
        target_name: text("targetPort"),
    })
}

/// Checks the requested cluster IP, or chooses one and sets it in both specs.
fn allocate_address(
    write: &Write<'_>,
    part: Part<'_>,
    frontend: &mut FrontendSpec,
    spec: &mut Value,
) -> Result<(), Status> {
    if frontend.endpoint_mode != EndpointMode::Vip {
        return Ok(());
    }
    if !spec.text("clusterIP").is_empty() {
        let Err(reason) = check_address(write.state(), part, spec.text("clusterIP")) else {
            return Ok(());
        };
        let reason = format!("failed to allocate IP {}: {reason}", spec.text("clusterIP"));
        let error = FieldError::invalid("spec.clusterIPs", &spec["clusterIPs"], reason);
        return Err(Status::invalid(part.resource, &part.key.name, &[error]));
    }
    let admitted = part.admit(write, Spec::Frontend(Box::new(frontend.clone())), None);
    let address = match admitted.map_err(|error| part.status(&error))?.resource.spec {
        Spec::Frontend(admitted) => admitted
            .status
            .networks
            .get(POD_NETWORK)
            .and_then(|network| network.vip),
        _ => None,
    };
    let address = address.ok_or_else(|| Status::internal("no cluster IP was allocated"))?;
    for network in &mut frontend.networks {
        network.address = Some(address);
    }
    spec.set("clusterIP", address.to_string());
    Ok(())
}

/// Why a Service cannot have the cluster IP that it requests.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("the cluster is not initialized")]
    Uninitialized,
    #[error("the provided IP is not in the valid range. The range of valid IPs is {}", pools::list(.0))]
    OutOfRange(Vec<Ipv4Net>),
    #[error("provided IP is already allocated")]
    Allocated,
    #[error("its ServiceCIDR {0:?} is being deleted")]
    RangeDeleted(String),
}

fn check_address(state: &State, part: Part<'_>, text: &str) -> Result<(), AddressError> {
    let service_pools = &state.cluster().ok_or(AddressError::Uninitialized)?.config.service_pools;
    let address = text
        .parse::<Ipv4Addr>()
        .ok()
        .filter(|address| pools::containing(service_pools, *address).is_some_and(|pool| *address != pool.base()));
    let address = address.ok_or_else(|| AddressError::OutOfRange(service_pools.clone()))?;
    let own = part.stored(state).map(|stored| stored.metadata.uid.0);
    if state
        .claimants_of_vip(address.into())
        .any(|holder| Some(holder.id.0) != own)
        || (own.is_none() && document::read(state, KubeKind::IPAddress, "", text).is_some())
    {
        return Err(AddressError::Allocated);
    }
    if state.claimants_of_vip(address.into()).next().is_none()
        && let Some(name) = super::service_cidrs::deleted_for(state, address)
    {
        return Err(AddressError::RangeDeleted(name));
    }
    Ok(())
}

/// Has the frontend of a load balancer get a floating address, now or once one is free.
fn request_floating_address(write: &mut Write<'_>, part: Part<'_>, service: &Value, frontend: &mut FrontendSpec) {
    if frontend.ports.is_empty() || frontend.traffic.has_other_proxy {
        return;
    }
    let annotations = service.at("metadata.annotations");
    let annotated = ANNOTATIONS_ADDRESS.iter().map(|key| annotations[*key].text(""));
    let requested = annotated
        .chain([service.text("spec.loadBalancerIP")])
        .find(|text| !text.is_empty());
    let address = requested.and_then(|text| text.trim().parse::<Ipv4Addr>().ok());
    if let Some(text) = requested.filter(|_| address.is_none()) {
        write.warn(format!(
            "the load balancer does not get the address {text:?}, which is not one IPv4 address"
        ));
    }
    frontend.traffic.wants_floating_address = true;
    frontend.traffic.requested_floating_address = address;
    if let Ok(admitted) = part.admit(write, Spec::Frontend(Box::new(frontend.clone())), None)
        && let Some(claimant) = Claimant::of_resource(&admitted.resource)
        && let Some(reason) = pending_reason(write.state(), claimant)
    {
        write.warn(format!("the load balancer {reason}"));
    }
}

/// Publishes the Service's own ports on all nodes, unless one of them is in use. With a floating pool, only a Service that already has
/// them there keeps them.
fn publish_load_balancer(write: &mut Write<'_>, part: Part<'_>, frontend: &mut FrontendSpec) {
    let state = write.state();
    let has_pool = state
        .cluster()
        .is_some_and(|cluster| !cluster.config.floating_pool.is_empty());
    if has_pool && !service_view::frontend(state, part.key).is_some_and(service_view::is_balanced) {
        return;
    }
    let mut balanced = frontend.clone();
    let ports = frontend.ports.iter().map(|mapping| mapping.published(mapping.port));
    balanced
        .published
        .extend(ports.filter(|port| !frontend.published.contains(port)));
    match part.admit(write, Spec::Frontend(Box::new(balanced.clone())), None) {
        Ok(_) => *frontend = balanced,
        Err(error) => write.warn(format!(
            "the load balancer stays pending, because its ports are opened on the nodes: {error}; the next change of this Service \
             tries again"
        )),
    }
}

/// Treats the addresses that another controller has given a load balancer as external IPs, as kube-proxy does. The controller's write
/// stands even if they cannot be published.
fn publish_written_addresses(write: &mut Write<'_>, part: Part<'_>, service: &Value, frontend: &mut FrontendSpec) {
    let written = service.items("status.loadBalancer.ingress").iter();
    let routed = written.filter(|ingress| ingress["ipMode"] != "Proxy" && service.text("spec.type") == "LoadBalancer");
    let addresses: BTreeSet<Ipv4Addr> = routed.filter_map(|ingress| ingress.text("ip").parse().ok()).collect();
    if addresses.is_subset(&frontend.traffic.external_addresses) {
        return;
    }
    let mut extended = frontend.clone();
    extended.traffic.external_addresses.extend(addresses);
    publish_external_addresses(&mut extended);
    let step = |trial: &mut Write<'_>| part.sync(trial, Some(Spec::Frontend(Box::new(extended.clone()))));
    match write.dry_run(step, |error| part.status(error)) {
        Ok(()) => *frontend = extended,
        Err(status) => write.warn(format!(
            "the nodes do not answer at the addresses in status.loadBalancer: {}",
            status.message
        )),
    }
}

/// Publishes the Service's own ports at its external IPs, unless they are published at every address.
fn publish_external_addresses(frontend: &mut FrontendSpec) {
    for mapping in &frontend.ports {
        let everywhere = mapping.published(mapping.port);
        if frontend.published.contains(&everywhere) {
            continue;
        }
        for address in &frontend.traffic.external_addresses {
            let port = PortSpec {
                host_ip: Some(IpAddr::V4(*address)),
                ..everywhere.clone()
            };
            if !frontend.published.contains(&port) {
                frontend.published.push(port);
            }
        }
    }
}
