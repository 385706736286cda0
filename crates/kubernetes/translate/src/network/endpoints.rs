//! Endpoints and EndpointSlices, as views of the replicas behind each Service with a selector. Submitted ones are only stored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::dispatch::{endpoint_address, named_port, selected_replicas};
use gantry_model::ServiceId;
use gantry_model::object::Replica;
use gantry_model::phase::Desired;
use gantry_model::resource::Kind;
use gantry_model::spec::{PortMapping, Protocol};
use gantry_state::{Backend, Change, Frontend, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::{entry, protocol_name, service_view};
use crate::workloads::pods;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Source, Write, document, uid};

/// Returns the replicas that receive the connections to a TCP port of a Service, each with its container port.
#[must_use]
pub fn endpoints_of<'a>(state: &'a State, namespace: &str, service: &str, port: u16) -> Vec<(&'a Replica, u16)> {
    let Some(frontend) = service_view::frontend(state, &ObjectKey::new(namespace, service)) else {
        return Vec::new();
    };
    let mapping = frontend
        .vip_ports
        .iter()
        .find(|mapping| (mapping.protocol, mapping.port) == (Protocol::Tcp, port));
    let target = |replica: &Replica| match mapping {
        Some(mapping) => target_of(state, replica, mapping),
        None => frontend.vip_ports.is_empty().then_some(port),
    };
    let replicas = selected_replicas(state, frontend, |replica| is_ready(state, frontend, replica)).into_iter();
    replicas
        .filter_map(|replica| Some((replica, target(replica)?)))
        .collect()
}

fn is_ready(state: &State, frontend: Frontend<'_>, replica: &Replica) -> bool {
    (replica.is_endpoint() || (frontend.includes_unready && replica.is_active()))
        && replica.node.is_some_and(|node| state.is_ready(node))
}

fn target_of(state: &State, replica: &Replica, mapping: &PortMapping) -> Option<u16> {
    let Some(name) = &mapping.target_name else {
        return Some(mapping.target);
    };
    named_port(
        &state.revision_of(replica.service, replica.revision)?.spec,
        name,
        mapping.protocol,
    )
}

/// The placed replicas behind a Service.
struct Backends<'a> {
    state: &'a State,
    frontend: Frontend<'a>,
    mappings: Vec<PortMapping>,
    /// By their target for each mapping. There is always a group, if only an empty one.
    groups: BTreeMap<Vec<Option<u16>>, Vec<(&'a Replica, Ipv4Addr)>>,
}

impl<'a> Backends<'a> {
    fn of(state: &'a State, key: &ObjectKey) -> Option<Self> {
        let frontend = selecting_frontend(state, key)?;
        let mappings = service_view::mappings(frontend);
        let mut groups: BTreeMap<Vec<Option<u16>>, Vec<(&Replica, Ipv4Addr)>> = BTreeMap::new();
        for replica in selected_replicas(state, frontend, Replica::holds_resources) {
            let targets: Vec<Option<u16>> = mappings
                .iter()
                .map(|mapping| target_of(state, replica, mapping))
                .collect();
            if !targets.is_empty() && targets.iter().all(Option::is_none) {
                continue;
            }
            groups
                .entry(targets)
                .or_default()
                .extend(endpoint_address(state, replica).map(|address| (replica, address)));
        }
        if groups.is_empty() {
            groups.insert(Vec::new(), Vec::new());
        }
        Some(Self {
            state,
            frontend,
            mappings,
            groups,
        })
    }

    fn ports(&self, targets: &[Option<u16>]) -> Vec<Value> {
        let port = |(mapping, target): (&PortMapping, &Option<u16>)| {
            let mut port = json!({"port": (*target)?, "protocol": protocol_name(mapping.protocol)});
            port.set_or_omit("name", mapping.name.clone());
            Some(port)
        };
        self.mappings.iter().zip(targets).filter_map(port).collect()
    }

    /// Returns the fields that both kinds have for a replica.
    fn describe(&self, replica: &Replica) -> Value {
        let state = self.state;
        let mut value = json!({});
        value.set_or_omit(
            "nodeName",
            replica.node.and_then(|id| state.node(id)).map(|node| node.name.clone()),
        );
        let revision = state.revision_of(replica.service, replica.revision);
        if let Some(identity) = revision.map(|revision| &revision.spec.template.identity)
            && let Some(name) = identity.name(replica.id, replica.slot)
        {
            if identity.subdomain.as_deref() == Some(self.frontend.name.as_str()) {
                value.set_or_omit("hostname", identity.host_name(replica.id, replica.slot));
            }
            let namespace = replica.namespace.as_str();
            value.set(
                "targetRef",
                json!({"kind": "Pod", "namespace": namespace, "name": name, "uid": pods::uid_in(state, replica)}),
            );
        }
        value
    }

    /// Returns an object with the Service's labels and without content.
    fn object(&self, resource: &ResourceType, name: &str) -> Option<(Object, Value)> {
        let state = self.state;
        let frontend = self.frontend;
        let service = service_view::render(
            state,
            &ObjectKey::new(frontend.namespace.as_str(), frontend.name.as_str()),
        )?;
        let mut metadata = json!({
            "name": name, "namespace": frontend.namespace.as_str(),
            "uid": uid::of_view(frontend.id.0, &format!("{} {name}", resource.kind)),
            "creationTimestamp": service.value.at("metadata.creationTimestamp"),
        });
        metadata.set_or_omit("labels", service.value.at("metadata.labels").clone());
        let replicas = self
            .groups
            .values()
            .flatten()
            .map(|(replica, _)| state.modified(&Key::Replica(replica.id)));
        let version = replicas.fold(service.version, u64::max);
        let object = Object {
            value: json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata}),
            version,
            written: version,
        };
        Some((object, service.value))
    }

    fn endpoints(&self, resource: &ResourceType) -> Option<Object> {
        let (mut object, _) = self.object(resource, self.frontend.name.as_str())?;
        let mut subsets = Vec::new();
        for (targets, replicas) in &self.groups {
            let mut subset = json!({});
            for (field, wanted) in [("addresses", true), ("notReadyAddresses", false)] {
                let listed = replicas.iter().filter(|(replica, _)| {
                    replica.is_active() && is_ready(self.state, self.frontend, replica) == wanted
                });
                let addresses = listed.map(|(replica, address)| {
                    let mut value = self.describe(replica);
                    value.set("ip", address.to_string());
                    value
                });
                subset.set_or_omit(field, addresses.collect::<Value>());
            }
            if subset != json!({}) {
                subset.set_or_omit("ports", self.ports(targets));
                subsets.push(subset);
            }
        }
        object.value.set_or_omit("subsets", subsets);
        Some(object)
    }

    fn slice(&self, resource: &ResourceType, index: usize) -> Option<Object> {
        let (targets, replicas) = self.groups.iter().nth(index)?;
        let name = self.frontend.name.as_str();
        let (mut object, service) = self.object(resource, &format!("{name}-{index}"))?;
        let labels = object.value.at_mut("metadata.labels");
        labels["kubernetes.io/service-name"] = name.into();
        labels["endpointslice.kubernetes.io/managed-by"] = "endpointslice-controller.k8s.io".into();
        let owner = document::owner_reference("Service", name, service.text("metadata.uid"));
        object.value.set("metadata.ownerReferences", vec![owner]);
        let endpoints = replicas.iter().map(|(replica, address)| {
            let mut value = self.describe(replica);
            value.set("addresses", vec![address.to_string()]);
            value.set("conditions.ready", is_ready(self.state, self.frontend, replica));
            value.set("conditions.serving", replica.observed.ready);
            value.set("conditions.terminating", replica.desired != Desired::Run);
            value
        });
        let mut ports = self.ports(targets);
        ports.iter_mut().for_each(|port| port.set_default("name", ""));
        object.value.set("addressType", "IPv4");
        object.value.set("endpoints", endpoints.collect::<Value>());
        object.value.set("ports", ports);
        Some(object)
    }
}

fn selecting_frontend<'a>(state: &'a State, key: &ObjectKey) -> Option<Frontend<'a>> {
    let frontend = service_view::frontend(state, key)?;
    let selects = !matches!(frontend.backend, Backend::Selector(selector) if selector.is_empty());
    (selects && service_view::Origin::of(state, key).is_some()).then_some(frontend)
}

/// Returns the Services whose endpoints a change may have altered.
fn affected_services(state: &State, change: &Change) -> BTreeSet<ObjectKey> {
    let status = |record: Option<&Record>| match record {
        Some(Record::Node(node)) => Some(node.status),
        _ => None,
    };
    let services: BTreeSet<ServiceId> = match change.after.as_deref().or(change.before.as_deref()) {
        Some(Record::Replica(replica)) => [replica.service].into(),
        Some(Record::Node(node)) if status(change.before.as_deref()) != status(change.after.as_deref()) => {
            state.replicas_on(node.id).map(|replica| replica.service).collect()
        }
        _ => return service_view::key_of(change).into_iter().collect(),
    };
    let frontends = services
        .into_iter()
        .flat_map(|id| state.frontends_selecting(id).into_iter().chain(state.frontend(id)));
    frontends
        .map(|frontend| ObjectKey::new(frontend.namespace.as_str(), frontend.name.as_str()))
        .collect()
}

/// The handler of both kinds.
pub(crate) enum EndpointViews {
    /// One object per Service, with its name.
    Endpoints,
    /// One object per Service and combination of target ports, named `SERVICE-INDEX`.
    Slices,
}

impl EndpointViews {
    fn keys(&self, state: &State, service: &ObjectKey) -> Vec<ObjectKey> {
        let Some(frontend) = selecting_frontend(state, service) else {
            return Vec::new();
        };
        let count = match self {
            Self::Endpoints => return vec![service.clone()],
            Self::Slices if frontend.vip_ports.iter().all(|mapping| mapping.target_name.is_none()) => 1,
            Self::Slices => Backends::of(state, service).map_or(0, |backends| backends.groups.len()),
        };
        (0..count)
            .map(|index| ObjectKey::new(&service.namespace, format!("{}-{index}", service.name)))
            .collect()
    }

    /// Returns the Service that an object is a view of, and the object's index.
    fn locate(&self, state: &State, key: &ObjectKey) -> Option<(ObjectKey, usize)> {
        let service = match self {
            Self::Endpoints => key.clone(),
            Self::Slices => ObjectKey::new(&key.namespace, key.name.rsplit_once('-')?.0),
        };
        let index = self
            .keys(state, &service)
            .iter()
            .position(|candidate| candidate == key)?;
        Some((service, index))
    }

    fn check_writable(&self, state: &State, resource: &ResourceType, object: &Value) -> Result<(), Status> {
        let key = ObjectKey::of(object);
        self.locate(state, &key).map_or(Ok(()), |(service, _)| {
            let reason = format!("it is computed from the selector of Service {:?}", service.name);
            Err(Status::forbidden(resource, &key.name, reason))
        })
    }
}

impl Handler for EndpointViews {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Frontend),
            Source::Table(Table::Service),
            Source::Table(Table::Revision),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = self.locate(state, key).map(|_| entry(resource, key.clone()));
        view.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let services = service_view::keys(state, namespace);
        let views = services
            .iter()
            .flat_map(|service| self.keys(state, service))
            .map(|key| entry(resource, key));
        let entries: BTreeSet<Entry> = views.chain(document::list(state, resource, namespace)).collect();
        entries.into_iter().collect()
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let Some((service, index)) = self.locate(state, &entry.key) else {
            return document::render(state, resource, entry);
        };
        let backends = Backends::of(state, &service)?;
        match self {
            Self::Endpoints => backends.endpoints(resource),
            Self::Slices => backends.slice(resource, index),
        }
    }

    fn labels<'a>(&self, _: &'a State, _: &Entry) -> Option<&'a BTreeMap<String, String>> {
        None
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut entries: BTreeSet<Entry> = document::entry_of(resource, &change.key).into_iter().collect();
        for state in [before, after] {
            for service in affected_services(state, change) {
                entries.extend(self.keys(state, &service).into_iter().map(|key| entry(resource, key)));
            }
        }
        entries.into_iter().collect()
    }

    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        _: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        self.check_writable(write.state(), resource, new)?;
        document::put(write, resource, new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        self.check_writable(write.state(), resource, old)?;
        document::delete(write, resource, old, options)
    }
}
