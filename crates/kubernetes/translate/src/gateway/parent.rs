//! Gateways and their ListenerSets, which together become one native gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_kube_objects::Json;
use gantry_leader::admission::addresses::pending_reason;
use gantry_leader::admission::hosts::{ANNOTATION, Assignments};
use gantry_leader::admission::policy::has_listener_host;
use gantry_model::resource::{ClientValidation, GatewaySpec, ListenerProtocol, Spec};
use gantry_model::spec::Protocol;
use gantry_model::{ApiError, Timestamp};
use gantry_state::{Claimant, State};
use serde_json::{Value, json};

use super::batch::Batch;
use super::condition::{ACCEPTED, Condition, Failure, INSECURE_VALIDATION, PROGRAMMED, RESOLVED_REFS};
use super::hosts::Hosts;
use super::index::Index;
use super::listener::{Candidate, Merged, port_of};
use super::reader::{Input, Namespaces, Reader};
use super::subject::{Document, Subject, Type, number, text_or};
use super::{approval, class};

const LISTENERS_NOT_VALID: &str = "ListenersNotValid";
const INSECURE_MODE: &str = "AllowInsecureFallback";

/// Why a listener cannot have its port on the nodes.
const RESERVED: &str = "needs an administrator, or belongs to the servers or to an isolated namespace";

/// The routes that are attached to each listener, which is named by its Gateway or ListenerSet and its own name.
pub(super) type Attached = Index<(Subject, String), Subject>;

/// A ListenerSet before its Gateway has judged it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListenerSet {
    pub(super) gateway: Subject,
    created_at: Timestamp,
    listeners: Vec<Candidate>,
}

impl ListenerSet {
    /// Returns `None` if its parent is no Gateway.
    pub(super) fn resolve(reader: &mut Reader<'_>, set: &Document<'_>) -> Option<Self> {
        let parent = reader.subject.parent(set.spec().at("parentRef"));
        Some(Self {
            gateway: parent.filter(|parent| parent.kind == Type::Gateway)?,
            created_at: set.created_at(),
            listeners: Candidate::all(reader, set),
        })
    }
}

/// A Gateway of this controller, or a ListenerSet that names one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Parent {
    pub(super) gateway: Subject,
    pub(super) listeners: Vec<Candidate>,
    /// Those of its Gateway.
    pub(super) assigned: Assignments,
    /// All but `Programmed`.
    conditions: Vec<Condition>,
    unprogrammed: Option<Failure>,
    /// Why none of the listeners is served.
    unserved: Option<Failure>,
    /// The message of a programmed Gateway.
    note: String,
    attached_sets: usize,
}

impl Parent {
    /// Returns whether routes attach to both alike.
    pub(super) fn has_same_sections(&self, other: &Self) -> bool {
        let sections = self.listeners.iter().map(|listener| &listener.section);
        (&self.gateway, &self.assigned) == (&other.gateway, &other.assigned)
            && sections.eq(other.listeners.iter().map(|listener| &listener.section))
    }

    /// Returns one that is accepted if any listener is usable.
    fn new(gateway: &Subject, listeners: Vec<Candidate>) -> Self {
        let describe = |listener: &Candidate| {
            let failure = listener.failure()?;
            Some(format!("listener {}: {}", listener.section.name, failure.message))
        };
        let failures: Vec<String> = listeners.iter().filter_map(describe).collect();
        let failure = Failure::new(LISTENERS_NOT_VALID, failures.join("; "));
        let unprogrammed = (failures.len() == listeners.len()).then(|| failure.clone());
        let accepted = match unprogrammed.is_none() && !failures.is_empty() {
            true => Condition::raised(ACCEPTED, failure),
            false => Condition::unless(ACCEPTED, unprogrammed.as_ref()),
        };
        Self {
            gateway: gateway.clone(),
            listeners,
            assigned: Assignments::default(),
            conditions: vec![accepted],
            unprogrammed,
            unserved: None,
            note: String::new(),
            attached_sets: 0,
        }
    }

    fn rejected(gateway: &Subject, listeners: Vec<Candidate>, failure: Failure) -> Self {
        Self {
            conditions: vec![Condition::unless(ACCEPTED, Some(&failure))],
            unserved: Some(Failure::new("Invalid", &failure.message)),
            unprogrammed: Some(failure),
            ..Self::new(gateway, listeners)
        }
    }
}

/// Derives the native gateway of the Gateway that is being read. Returns it and its ListenerSets, or nothing if it has another controller.
pub(super) fn resolve(
    reader: &mut Reader<'_>,
    batch: &mut Batch<'_>,
    gateway: &Document<'_>,
    sets: &BTreeMap<Subject, ListenerSet>,
) -> BTreeMap<Subject, Parent> {
    let subject = reader.subject;
    let Some(class) = class::of_gateway(reader, gateway.spec()) else {
        return BTreeMap::new();
    };
    reader.inputs.insert(Input::Sets(subject.clone()));
    let existing = reader.resource(subject.derived_key());
    if existing.is_some_and(|existing| !existing.is_derived()) {
        let message = "a native gateway has this name: delete it with gantry, or choose another name";
        let parent = Parent::rejected(subject, Vec::new(), Failure::new("Invalid", message));
        return BTreeMap::from([(subject.clone(), parent)]);
    }
    let annotation = gateway.body.at("metadata.annotations")[ANNOTATION].as_str();
    // A write with an invalid one is refused.
    let assigned = annotation
        .and_then(|text| Assignments::parse(text).ok())
        .unwrap_or_default();
    // Admission checks the Gateway against what an isolated namespace has been given.
    reader.isolation(&subject.namespace);
    let hosts = Hosts::of(reader.state, subject, &assigned);
    let mut translation = Translation {
        reader,
        gateway,
        server_ports: batch.write.server_ports,
        merged: Merged::default(),
        validations: BTreeMap::new(),
        allows_node_ports: requested_addresses(gateway.spec()).next().is_none(),
    };
    let rejection = check(gateway.spec(), &class);
    let mut own = translation.own_listeners(rejection.clone());
    let mut parents = translation.sets(sets, &hosts, rejection.is_none());
    own.attached_sets = parents.values().filter(|set| set.unprogrammed.is_none()).count();
    // Its sets may have the only usable listeners.
    if let Some(failure) = own.unprogrammed.take_if(|_| own.attached_sets > 0) {
        own.conditions = vec![Condition::raised(
            ACCEPTED,
            Failure::new(LISTENERS_NOT_VALID, failure.message),
        )];
    }
    let mut spec = translation.finish(&mut own);
    if rejection.is_some() {
        spec.listeners.clear();
    }
    if let Err((failure, is_served)) = store(reader, batch, gateway, spec) {
        let unserved = (!is_served).then(|| Failure::new("Invalid", "the Gateway is not programmed"));
        for set in parents.values_mut().filter(|_| !is_served) {
            set.unserved = unserved.clone();
            set.unprogrammed = set.unprogrammed.take().or_else(|| unserved.clone());
        }
        own.unserved = own.unserved.take().or(unserved);
        own.unprogrammed.get_or_insert(failure);
    }
    parents.insert(subject.clone(), own);
    for parent in parents.values_mut() {
        parent.assigned.clone_from(&assigned);
        for listener in &mut parent.listeners {
            listener.section.is_refused = listener.native.is_none() || parent.unserved.is_some();
        }
    }
    parents
}

/// Returns why a Gateway is not accepted, whatever its listeners are.
fn check(spec: &Value, class: &Value) -> Option<Failure> {
    let types = spec.items("addresses").iter();
    let mut types = types.map(|address| text_or(address, "type", "IPAddress"));
    let unsupported = types.find(|name| *name != "IPAddress").map(|name| {
        let message = format!("unsupported address type {name:?}: expected IPAddress");
        Failure::new("UnsupportedAddress", message)
    });
    class::check_parameters(class, "GatewayClass")
        .or_else(|| class::check_parameters(spec.at("infrastructure"), "Gateway"))
        .or(unsupported)
}

/// Returns the values of `spec.addresses`. An entry without one leaves the choice to the cluster.
fn requested_addresses(spec: &Value) -> impl Iterator<Item = &str> {
    let values = spec.items("addresses").iter().map(|address| address.text("value"));
    values.filter(|value| !value.is_empty())
}

struct Translation<'a, 'r> {
    reader: &'a mut Reader<'r>,
    gateway: &'a Document<'a>,
    server_ports: &'a [u16],
    merged: Merged,
    /// By the index in `perPort`, or none for the default, so that each is read once.
    validations: BTreeMap<Option<usize>, (ClientValidation, Option<Failure>)>,
    allows_node_ports: bool,
}

impl Translation<'_, '_> {
    fn own_listeners(&mut self, rejection: Option<Failure>) -> Parent {
        let subject = self.reader.subject;
        let mut listeners = Candidate::all(self.reader, self.gateway);
        // Another user's listener must not take an administrator's Gateway off the nodes.
        let is_approved = approval::has_approval(self.gateway.stored);
        if is_approved {
            for listener in &mut listeners {
                self.check_port(&subject.namespace, listener);
            }
        }
        self.add(&mut listeners);
        let mut served = listeners.iter().filter(|listener| listener.native.is_some());
        let reserved = served.find(|listener| !is_approved && self.is_reserved(&subject.namespace, listener));
        let note = reserved.map(|listener| {
            let port = listener.section.port;
            format!("it has no ports on the nodes' addresses, because port {port} {RESERVED}")
        });
        let note = note.filter(|_| self.allows_node_ports);
        self.allows_node_ports &= note.is_none();
        let mut parent = match rejection {
            Some(rejection) => Parent::rejected(subject, listeners, rejection),
            None => Parent::new(subject, listeners),
        };
        if let Some(failure) = &mut parent.unprogrammed {
            failure.reason = "Invalid";
        }
        parent.note = note.unwrap_or_default();
        parent
    }

    /// Returns whether a listener of `namespace` may not take its port on the nodes.
    fn is_reserved(&mut self, namespace: &str, listener: &Candidate) -> bool {
        !listener.is_approved
            || self.server_ports.contains(&listener.section.port)
            || self.is_given_to_another(namespace, listener)
    }

    /// Returns whether the port of a listener is reserved for an isolated namespace. The gateway keeps a port that it already has.
    fn is_given_to_another(&mut self, namespace: &str, listener: &Candidate) -> bool {
        let Some(native) = &listener.native else { return false };
        let state = self.reader.state;
        let protocol = native.protocol.transport();
        let Some(owner) = state.port_reserved_for(namespace, protocol, native.port) else {
            return false;
        };
        // The Gateway is evaluated again if the port is taken from the owner.
        self.reader.isolation(owner.as_str());
        let stored = state
            .resource(&self.reader.subject.derived_key())
            .and_then(Claimant::of_resource);
        let held = stored
            .and_then(Claimant::frontend)
            .map_or(&[][..], |frontend| frontend.requested);
        !held
            .iter()
            .any(|port| port.protocol == protocol && port.published == Some(native.port))
    }

    /// Adds the ListenerSets in order of precedence.
    fn sets(
        &mut self,
        all: &BTreeMap<Subject, ListenerSet>,
        hosts: &Hosts<'_>,
        is_accepted: bool,
    ) -> BTreeMap<Subject, Parent> {
        let gateway = self.reader.subject;
        let allowed = Namespaces::of(gateway, self.gateway.spec().at("allowedListeners.namespaces"), "None");
        let allowed = allowed.unwrap_or(Namespaces::None);
        let mut sets = Vec::from_iter(all.iter().filter(|(_, set)| set.gateway == *gateway));
        sets.sort_by_key(|(_, set)| set.created_at);
        let mut parents = BTreeMap::new();
        for (name, set) in sets {
            let mut listeners = set.listeners.clone();
            let parent = if !self.reader.is_among(&name.namespace, &allowed) {
                let message = format!("spec.allowedListeners of {gateway} does not include this namespace");
                Parent::rejected(gateway, Vec::new(), Failure::new("NotAllowed", message))
            } else if is_accepted {
                for listener in listeners.iter_mut().filter(|listener| listener.native.is_some()) {
                    match hosts.check_listener(self.reader, name, listener) {
                        Ok(()) => self.check_port(&name.namespace, listener),
                        Err(failure) => listener.lose(failure),
                    }
                    self.check_given(&name.namespace, listener);
                }
                self.add(&mut listeners);
                Parent::new(gateway, listeners)
            } else {
                let failure = Failure::new("ParentNotAccepted", format!("{gateway} is not accepted"));
                Parent::rejected(gateway, listeners, failure)
            };
            parents.insert(name.clone(), parent);
        }
        parents
    }

    /// Keeps the ListenerSet of an isolated namespace to the hosts that this has been given, and to its ports and those of the Gateway.
    fn check_given(&mut self, namespace: &str, listener: &mut Candidate) {
        let (Some(isolation), Some(native)) = (self.reader.isolation(namespace), &listener.native) else {
            return;
        };
        let (reason, lacking) = if !has_listener_host(isolation, native) {
            ("HostnameNotAllowed", format!("host {}", native.host))
        } else if !self.merged.has_port(native) && !isolation.has_port(native.protocol.transport(), native.port) {
            ("PortUnavailable", format!("port {}", native.port))
        } else {
            return;
        };
        let message = format!("isolated namespace {namespace} has not been given {lacking}");
        listener.reject(Failure::new(reason, message));
    }

    /// Keeps a listener from taking a reserved port on the nodes. An administrator's Gateway shares the ports of HTTP and HTTPS.
    fn check_port(&mut self, namespace: &str, listener: &mut Candidate) {
        let Some(native) = &listener.native else { return };
        let port = native.port;
        let is_web = matches!(port, 80 | 443) && native.protocol.transport() == Protocol::Tcp;
        let is_shared = self.merged.has_port(native) || (is_web && approval::has_approval(self.gateway.stored));
        if self.allows_node_ports && !is_shared && self.is_reserved(namespace, listener) {
            let message = format!("port {port} of the nodes {RESERVED}");
            listener.reject(Failure::new("PortUnavailable", message));
        }
    }

    fn add(&mut self, listeners: &mut [Candidate]) {
        let frontend = self.gateway.spec().at("tls.frontend");
        let ports = frontend.items("perPort");
        for listener in listeners.iter_mut() {
            let protocol = listener.native.as_ref().map(|native| native.protocol);
            let port = Some(listener.section.port);
            let index = ports.iter().position(|entry| number::<u16>(entry, "port") == port);
            let written = index.map_or(frontend.at("default.validation"), |index| {
                ports[index].at("tls.validation")
            });
            if protocol != Some(ListenerProtocol::Https) || written.is_null() {
                continue;
            }
            let (validation, failure) = self.validations.entry(index).or_insert_with(|| {
                let references = written.items("caCertificateRefs");
                let (ca, failure) = self.reader.authorities(references, "InvalidCACertificateKind");
                let validation = ClientValidation {
                    ca,
                    allows_insecure_fallback: written.text("mode") == INSECURE_MODE,
                };
                (validation, failure)
            });
            listener.verify_clients(validation, failure.as_ref());
        }
        self.merged.add(listeners);
    }

    /// Adds the Gateway's remaining conditions, and returns the native spec without addresses.
    fn finish(self, own: &mut Parent) -> GatewaySpec {
        let tls = self.gateway.spec().at("tls");
        let reference = tls.at("backend.clientCertificateRef");
        let certificate =
            (!reference.is_null()).then(|| self.reader.certificate(reference, "InvalidClientCertificateRef"));
        let of_listeners = own.listeners.iter().find_map(|listener| {
            let message = format!(
                "listener {}: {}",
                listener.section.name,
                listener.unresolved.as_ref()?.message
            );
            Some(Failure::new("ListenersNotResolved", message))
        });
        let unresolved = certificate.clone().and_then(Result::err).or(of_listeners);
        own.conditions
            .push(Condition::unless(RESOLVED_REFS, unresolved.as_ref()));
        let ports = tls.items("frontend.perPort").iter();
        let mut modes = ports.map(|entry| entry.text("tls.validation.mode"));
        if tls.text("frontend.default.validation.mode") == INSECURE_MODE || modes.any(|mode| mode == INSECURE_MODE) {
            let cause = Failure::new(
                "ConfigurationChanged",
                "clients without a valid certificate are accepted",
            );
            own.conditions.push(Condition::raised(INSECURE_VALIDATION, cause));
        }
        GatewaySpec {
            listeners: self.merged.listeners,
            backend_client_certificate: certificate.and_then(Result::ok),
            allows_node_ports: self.allows_node_ports,
            ..GatewaySpec::default()
        }
    }
}

/// Stores the native gateway. If that fails, it stays at the addresses that it has; the error includes whether it still serves there.
fn store(
    reader: &mut Reader<'_>,
    batch: &mut Batch<'_>,
    gateway: &Document<'_>,
    mut spec: GatewaySpec,
) -> Result<(), (Failure, bool)> {
    let subject = reader.subject;
    let mut put = |spec: &GatewaySpec| {
        let mut derived = gateway.derive(subject, Spec::Gateway(Box::new(spec.clone())));
        derived.metadata.labels = gateway.spec().string_map("infrastructure.labels");
        derived.metadata.annotations = gateway.spec().string_map("infrastructure.annotations");
        // The admission of Ingresses and services reads it there.
        if let Some(assignments) = gateway.body.at("metadata.annotations")[ANNOTATION].as_str() {
            derived
                .metadata
                .annotations
                .insert(ANNOTATION.into(), assignments.into());
        }
        batch.put(derived)
    };
    let parse = |text: &str| {
        let invalid = |_| ApiError::invalid("", format!("address {text:?} is no IPv4 address"));
        text.parse::<Ipv4Addr>().map_err(invalid)
    };
    let requested: Result<Vec<Ipv4Addr>, ApiError> = requested_addresses(gateway.spec()).map(parse).collect();
    let stored = requested.and_then(|addresses| {
        spec.addresses = addresses;
        put(&spec)
    });
    let Err(error) = stored else { return Ok(()) };
    reader.inputs.insert(Input::Addresses);
    let previous = match reader.state.resource(&subject.derived_key()).map(|stored| &stored.spec) {
        Some(Spec::Gateway(previous)) => GatewaySpec::clone(previous),
        _ => GatewaySpec::default(),
    };
    // Only what it has already is opened there, because the requested address may be meant to keep it private.
    let opened = BTreeSet::from_iter(previous.listeners.iter().map(port_of));
    spec.listeners.retain(|listener| opened.contains(&port_of(listener)));
    spec.addresses.clone_from(&previous.addresses);
    spec.allows_node_ports = previous.allows_node_ports;
    if put(&spec).is_ok() {
        let failure = Failure::new("AddressNotUsable", error.to_string());
        return Err((failure, !spec.listeners.is_empty()));
    }
    spec.listeners.clear();
    spec.backend_client_certificate = None;
    let reason = match batch.put(gateway.derive(subject, Spec::Gateway(Box::new(spec)))) {
        Ok(()) => "Invalid",
        Err(_) => {
            batch.delete(subject);
            "AddressNotAssigned"
        }
    };
    Err((Failure::new(reason, error.to_string()), false))
}

/// Writes the status of a Gateway or ListenerSet.
pub(super) fn report(
    batch: &mut Batch<'_>,
    subject: &Subject,
    document: Document<'_>,
    parent: &Parent,
    attached: &Attached,
) {
    let stamp = batch.stamp(&document);
    let state = batch.write.state();
    let old = document.body.at("status");
    let mut unprogrammed = parent.unprogrammed.clone();
    let mut note = String::new();
    let mut status = json!({});
    let mut pending = Failure::new("Pending", "its certificate is being ordered");
    if subject.kind == Type::Gateway {
        let derived = state.resource(&subject.derived_key());
        if let Some(gateway) = derived
            .filter(|stored| stored.is_derived())
            .and_then(Claimant::of_resource)
        {
            status.set_or_omit("addresses", addresses(state, gateway, document.spec()));
            let is_floating = gateway
                .frontend()
                .is_some_and(|frontend| frontend.floating_address.is_some());
            let own = (!is_floating).then(|| parent.note.clone());
            note = pending_reason(state, gateway).or(own).unwrap_or_default();
            if let Some(order) = gateway.certificates().filter(|order| order.failures > 0) {
                pending = Failure::new("Pending", order.reason.as_str());
            }
        }
        status.set_or_omit("attachedListenerSets", parent.attached_sets);
        if state.gateway_nodes().next().is_none() {
            let message = "no ready node runs the ingress: see `gantry node ls`";
            unprogrammed.get_or_insert(Failure::new("NoResources", message));
        }
    }
    let mut conditions = parent.conditions.clone();
    let programmed = match &unprogrammed {
        Some(failure) => Condition::unless(PROGRAMMED, Some(failure)),
        None => Condition::raised(PROGRAMMED, Failure::new(PROGRAMMED, note)),
    };
    conditions.insert(1, programmed);
    status.set("conditions", stamp.conditions(old, &conditions));
    let listeners = parent.listeners.iter().map(|listener| {
        let name = &listener.section.name;
        let same = old.items("listeners").iter().find(|old| old.text("name") == name);
        let count = attached.count(&(subject.clone(), name.clone()));
        let unserved = parent
            .unserved
            .as_ref()
            .or(listener.awaits_certificate.then_some(&pending));
        listener.status(&stamp, same.unwrap_or(&Value::Null), count, unserved)
    });
    status.set_or_omit("listeners", Vec::from_iter(listeners));
    batch.set_status(document, status);
}

/// Resets the status of a Gateway or ListenerSet that this controller no longer serves.
pub(super) fn reset_status(batch: &mut Batch<'_>, document: Document<'_>) {
    let pending = [ACCEPTED, PROGRAMMED].map(|kind| Condition::pending(kind, "no controller serves it"));
    let conditions = batch.stamp(&document).conditions(document.body.at("status"), &pending);
    batch.set_status(document, json!({"conditions": conditions}));
}

/// Returns the addresses of a Gateway: only the requested ones, if it has any of them.
fn addresses(state: &State, gateway: Claimant<'_>, spec: &Value) -> Vec<Value> {
    let mut all = state.gateway_addresses(gateway.id);
    let is_requested = |address: &IpAddr| requested_addresses(spec).any(|text| text == address.to_string());
    if all.iter().any(is_requested) {
        all.retain(is_requested);
    }
    let render = |address: IpAddr| json!({"type": "IPAddress", "value": address.to_string()});
    all.into_iter().map(render).collect()
}
