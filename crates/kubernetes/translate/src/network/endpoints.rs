//! Endpoints and EndpointSlices, as views of the replicas behind each Service with a selector. For submitted ones, see `listed`,
//! and for writes of a view `view_metadata`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::dispatch::{Target, targets};
use gantry_model::net::mapped_ipv6;
use gantry_model::object::{LABEL_ZONE, Replica};
use gantry_model::phase::Desired;
use gantry_model::resource::Kind;
use gantry_model::spec::{PortMapping, Protocol};
use gantry_state::{Backend, Change, Frontend, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::built_in::BuiltIn;
use super::listed::{self, LABEL_MANAGED_BY, LABEL_SERVICE_NAME, SLICE_CONTROLLER};
use super::service_view::{self, Origin};
use super::traffic::LABEL_HEADLESS;
use super::view_metadata::{self, CONTENT};
use super::{entry, number, protocol_name};
use crate::workloads::pods;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

/// The label with the controller of an Endpoints object.
const LABEL_ENDPOINTS_MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";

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
    let endpoint = |target: Target<'a>| match mapping {
        Some(mapping) => target.replica.zip(target.port(mapping)),
        None => target.replica.zip(frontend.vip_ports.is_empty().then_some(port)),
    };
    let served = targets(state, frontend).into_iter().filter(|target| target.is_served);
    served.filter_map(endpoint).collect()
}

/// The placed replicas behind a Service.
struct Backends<'a> {
    state: &'a State,
    frontend: Frontend<'a>,
    mappings: Vec<PortMapping>,
    /// By their port for each mapping. There is always a group, if only an empty one.
    groups: BTreeMap<Vec<Option<u16>>, Vec<(&'a Replica, Target<'a>)>>,
}

impl<'a> Backends<'a> {
    fn of(state: &'a State, key: &ObjectKey) -> Option<Self> {
        let frontend = selecting_frontend(state, key)?;
        let mappings = service_view::mappings(frontend);
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let all = targets(state, frontend).into_iter();
        for target in all.filter(|target| !target.is_listed()) {
            let ports: Vec<Option<u16>> = mappings.iter().map(|mapping| target.port(mapping)).collect();
            groups
                .entry(ports)
                .or_default()
                .extend(target.replica.map(|replica| (replica, target)));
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

    fn ports(&self, service: &Value, numbers: &[Option<u16>]) -> Vec<Value> {
        let declared = service.items("spec.ports").iter();
        let app_protocols: BTreeMap<_, _> = declared
            .filter(|port| port.has("appProtocol"))
            .map(|port| ((port.text("name"), number(&port["port"])), port.text("appProtocol")))
            .collect();
        let port = |(mapping, target): (&PortMapping, &Option<u16>)| {
            let mut port = json!({"port": (*target)?, "protocol": protocol_name(mapping.protocol)});
            port.set_or_omit("name", mapping.name.clone());
            let key = (mapping.name.as_deref().unwrap_or_default(), Some(mapping.port));
            port.set_or_omit("appProtocol", app_protocols.get(&key).copied());
            Some(port)
        };
        self.mappings.iter().zip(numbers).filter_map(port).collect()
    }

    /// Returns the fields that both kinds have for a replica.
    fn describe(&self, replica: &Replica, target: &Target<'_>) -> Value {
        let state = self.state;
        let mut value = json!({});
        value.set_or_omit(
            "nodeName",
            replica.node.and_then(|id| state.node(id)).map(|node| node.name.clone()),
        );
        let revision = state.revision_without_changes(replica);
        if let Some(identity) = revision.map(|revision| &revision.spec.template.identity)
            && let Some(name) = identity.name(replica.id, replica.slot)
        {
            value.set_or_omit("hostname", target.hostname(self.frontend));
            let namespace = replica.namespace.as_str();
            value.set(
                "targetRef",
                json!({"kind": KubeKind::Pod, "namespace": namespace, "name": name, "uid": pods::uid_in(state, replica)}),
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
        if service.value.text("spec.clusterIP") == "None" {
            metadata["labels"][LABEL_HEADLESS] = "".into();
        }
        let replicas = self
            .groups
            .values()
            .flatten()
            .map(|(replica, _)| state.modified(&Key::Replica(replica.id)));
        let version = replicas.fold(service.version, u64::max);
        let object = Object::new(
            json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata}),
            version,
        );
        Some((object, service.value))
    }

    fn endpoints(&self, resource: &ResourceType) -> Option<Object> {
        let (mut object, service) = self.object(resource, self.frontend.name.as_str())?;
        object.value.at_mut("metadata.labels")[LABEL_ENDPOINTS_MANAGED_BY] = "endpoint-controller".into();
        let mut subsets = Vec::new();
        for (numbers, replicas) in &self.groups {
            // Only a slice lists the pods that have none of the named ports.
            if !numbers.is_empty() && numbers.iter().all(Option::is_none) {
                continue;
            }
            let mut subset = json!({});
            for (field, wanted) in [("addresses", true), ("notReadyAddresses", false)] {
                let listed = replicas
                    .iter()
                    .filter(|(replica, target)| target.is_served == wanted && (wanted || replica.is_active()));
                let addresses = listed.map(|(replica, target)| {
                    let mut value = self.describe(replica, target);
                    value.set("ip", target.address.to_string());
                    value
                });
                subset.set_or_omit(field, addresses.collect::<Value>());
            }
            if subset != json!({}) {
                subset.set_or_omit("ports", self.ports(&service, numbers));
                subsets.push(subset);
            }
        }
        object.value.set_or_omit("subsets", subsets);
        Some(object)
    }

    fn slice(&self, resource: &ResourceType, index: usize) -> Option<Object> {
        let families = family_count(self.frontend);
        let is_ipv6 = index % families == 1;
        let (numbers, replicas) = self.groups.iter().nth(index / families)?;
        let name = self.frontend.name.as_str();
        let (mut object, service) = self.object(resource, &slice_name(name, index))?;
        let labels = object.value.at_mut("metadata.labels");
        labels[LABEL_SERVICE_NAME] = name.into();
        labels[LABEL_MANAGED_BY] = SLICE_CONTROLLER.into();
        let owner = document::owner_reference(KubeKind::Service, name, service.text("metadata.uid"));
        object.value.set("metadata.ownerReferences", vec![owner]);
        // A pod on the host network has only its node's address.
        let in_family = replicas
            .iter()
            .filter(|(replica, target)| !is_ipv6 || replica.address == Some(target.address));
        let endpoints = in_family.map(|(replica, target)| {
            let mut value = self.describe(replica, target);
            let address = match is_ipv6 {
                true => mapped_ipv6(target.address).to_string(),
                false => target.address.to_string(),
            };
            value.set("addresses", vec![address]);
            let node = replica.node.and_then(|id| self.state.node(id));
            value.set_or_omit("zone", node.and_then(|node| node.labels.get(LABEL_ZONE)).cloned());
            value.set("conditions.ready", target.is_served);
            value.set("conditions.serving", replica.observed.ready);
            value.set("conditions.terminating", replica.desired != Desired::Run);
            value
        });
        let mut ports = self.ports(&service, numbers);
        ports.iter_mut().for_each(|port| port.set_default("name", ""));
        object.value.set("addressType", if is_ipv6 { "IPv6" } else { "IPv4" });
        object.value.set("endpoints", endpoints.collect::<Value>());
        object.value.set("ports", ports);
        Some(object)
    }
}

/// Returns the number of slices for each combination of target ports: one for IPv4, which that for IPv6 may follow.
fn family_count(frontend: Frontend<'_>) -> usize {
    1 + usize::from(frontend.traffic.resolves_to_ipv6)
}

/// The letter keeps the name apart from those of the Services for single pods, such as `db-0`, and of their slices.
fn slice_name(service: &str, index: usize) -> String {
    format!("{service}-s{index}")
}

fn selecting_frontend<'a>(state: &'a State, key: &ObjectKey) -> Option<Frontend<'a>> {
    let frontend = service_view::frontend(state, key)?;
    let selects = !matches!(frontend.backend, Backend::Listed);
    (selects && Origin::of(state, key).is_some()).then_some(frontend)
}

/// Returns the Services whose endpoints a change may have altered, as far as `state` knows them.
fn affected_services(state: &State, change: &Change) -> BTreeSet<ObjectKey> {
    let records = [change.before.as_deref(), change.after.as_deref()];
    let [old_status, new_status] = records.map(|record| match record {
        Some(Record::Node(node)) => Some(node.status),
        _ => None,
    });
    let mut replicas: Vec<&Replica> = Vec::new();
    for record in records.into_iter().flatten() {
        match record {
            Record::Replica(replica) => replicas.push(replica),
            Record::Node(node) if old_status != new_status => replicas.extend(state.replicas_on(node.id)),
            _ => {}
        }
    }
    let frontends = replicas.into_iter().flat_map(|replica| {
        state
            .frontends_of(replica)
            .into_iter()
            .chain(state.frontend(replica.service))
    });
    let mirrored = document::entry_of(ResourceType::named(KubeKind::Endpoints), &change.key).map(|entry| entry.key);
    frontends
        .map(|frontend| ObjectKey::new(frontend.namespace.as_str(), frontend.name.as_str()))
        .chain(service_view::key_of(change))
        .chain(mirrored)
        .collect()
}

/// The handler of both kinds.
pub(crate) enum EndpointViews {
    /// One object per Service, with its name.
    Endpoints,
    /// One object per Service and combination of target ports, named `SERVICE-sINDEX`.
    Slices,
}

impl EndpointViews {
    fn keys(&self, state: &State, service: &ObjectKey) -> Vec<ObjectKey> {
        if BuiltIn::named(service).is_some() {
            return vec![service.clone()];
        }
        let Some(frontend) = selecting_frontend(state, service) else {
            return match self {
                Self::Endpoints => Vec::new(),
                Self::Slices => {
                    let mirrors = listed::mirrors(state, service).into_iter();
                    mirrors.map(|slice| ObjectKey::of(&slice.value)).collect()
                }
            };
        };
        let count = match self {
            Self::Endpoints => return vec![service.clone()],
            Self::Slices if frontend.vip_ports.iter().all(|mapping| mapping.target_name.is_none()) => 1,
            Self::Slices => Backends::of(state, service).map_or(0, |backends| backends.groups.len()),
        };
        (0..count * family_count(frontend))
            .map(|index| ObjectKey::new(&service.namespace, slice_name(&service.name, index)))
            .collect()
    }

    /// Returns the Service that an object is a view of, and the object's index.
    fn locate(&self, state: &State, key: &ObjectKey) -> Option<(ObjectKey, usize)> {
        let service = match self {
            Self::Slices if BuiltIn::named(key).is_none() => {
                ObjectKey::new(&key.namespace, key.name.rsplit_once('-')?.0)
            }
            Self::Endpoints | Self::Slices => key.clone(),
        };
        let index = self
            .keys(state, &service)
            .iter()
            .position(|candidate| candidate == key)?;
        Some((service, index))
    }

    /// Returns a view without the metadata that clients have written, and its Service.
    fn view(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<(Object, ObjectKey)> {
        let (service, index) = self.locate(state, key)?;
        if let Some(built_in) = BuiltIn::named(&service) {
            return Some((built_in.endpoints(state, resource), service));
        }
        let object = match (Backends::of(state, &service), self) {
            (None, _) => listed::mirrors(state, &service).into_iter().nth(index),
            (Some(backends), Self::Endpoints) => backends.endpoints(resource),
            (Some(backends), Self::Slices) => backends.slice(resource, index),
        };
        Some((object?, service))
    }
}

/// Fails for the views of a Service that is itself read-only.
fn check_writable(state: &State, resource: &ResourceType, view: &Value, service: &ObjectKey) -> Result<(), Status> {
    if matches!(Origin::of(state, service), Some(Origin::Document)) {
        return Ok(());
    }
    let reason = format!("it belongs to Service {:?}, which is read-only", service.name);
    Err(Status::forbidden(resource, view.text("metadata.name"), reason))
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
        match self.view(state, resource, &entry.key) {
            Some((view, _)) => Some(view_metadata::add_to(state, resource, view)),
            None => view_metadata::render_stored(state, resource, &entry.key),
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

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let differs = |path: &str| old.is_none_or(|old| old.at(path) != new.at(path));
        if let Some((view, service)) = self.view(write.state(), resource, &ObjectKey::of(new)) {
            check_writable(write.state(), resource, &view.value, &service)?;
            if CONTENT.into_iter().any(differs) {
                write.warn(format!(
                    "the addresses and ports follow from Service {:?}, so only the metadata has changed: add an EndpointSlice instead",
                    service.name
                ));
            }
            view_metadata::put(write, resource, &view.value, new)?;
            return listed::follow(write, &service);
        }
        view_metadata::store(write, resource, new.clone())?;
        let service = listed::service_of(resource, new);
        let earlier = old.map(|old| listed::service_of(resource, old));
        if let Some(earlier) = earlier.filter(|earlier| *earlier != service) {
            listed::follow(write, &earlier)?;
        }
        if CONTENT.into_iter().any(differs) || differs("metadata.labels") {
            listed::check_unused(write, &service)?;
        }
        listed::follow(write, &service)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        if let Some((view, service)) = self.view(write.state(), resource, &ObjectKey::of(old)) {
            check_writable(write.state(), resource, &view.value, &service)?;
            return view_metadata::delete(write, resource, &service, &view.value, options);
        }
        document::delete(write, resource, old, options)?;
        listed::follow(write, &listed::service_of(resource, old))
    }
}
