//! The resources that a list or watch selects, at the current or a recent version.
//!
//! **Invariant:** a page encodes only the objects that it may contain, so its cost does not grow with the number of replicas.

use std::sync::Arc;

use gantry_auth::built_in_role;
use gantry_leader::admission::networks;
use gantry_model::object::Service;
use gantry_model::resource::{BUILT_IN_ROLES, GenericType, LabelSelector, NamespaceSpec, Resource, ResourceKey, Spec};
use gantry_model::{ApiError, Name, NodeId};
use gantry_proto::api;
use gantry_raft::Topic;
use gantry_rpc::limiter::Reservation;
use gantry_state::{Key, Object, State, Stored, Table};
use prost::Message;

use super::views::{self, Place, View};
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::watch_engine::reserve_selectors;
use crate::operations::lists;

/// A page ends once it has this size, so that it fits into the 4 MiB that gRPC clients accept by default.
pub const PAGE_BYTES: usize = 2 << 20;

/// A kind, narrowed by namespace, labels and fields. Empty strings select everything.
#[derive(Debug)]
pub struct Selection {
    kind: api::Kind,
    sources: Vec<Topic>,
    namespace: String,
    labels: LabelSelector,
    name: String,
    service: String,
    node: Option<NodeId>,
    generic_type: Option<GenericType>,
    has_secret_values: bool,
    has_implicit: bool,
    _memory: Reservation,
}

/// The position of a resource in a list: that of its object, and its name.
pub type Position = (Place, String);

/// The first selected resources after some position.
pub struct Page {
    pub resources: Vec<(Position, api::Resource)>,
    pub has_more: bool,
}

type Objects<'a> = Box<dyn Iterator<Item = &'a Stored> + 'a>;

impl Selection {
    /// Parses the fields of a request. The caller must be authorized for its generic type, and for the values of secrets if it asks for them.
    pub fn new(state: &State, request: &api::ListRequest) -> Result<Self, ApiError> {
        let kind = request.kind();
        let namespace = request.namespace.as_str();
        let invalid = |field: &str, reason: &str| ApiError::invalid(field, reason);
        let fields = request.field_selector.clone().unwrap_or_default();
        let sources = views::sources(kind);
        if sources.is_empty() {
            return Err(invalid("kind", "is missing or unknown"));
        }
        if let Some(error) = Name::new(namespace).err().filter(|_| !namespace.is_empty()) {
            return Err(invalid("namespace", &error.to_string()));
        }
        if !fields.service.is_empty() && !sources.iter().any(is_by_service) {
            return Err(invalid("field_selector.service", "this kind has no service"));
        }
        let node = match fields.node.as_str() {
            "" => None,
            node if kind == api::Kind::Replica => Some(lookup::node(state, node)?.id),
            _ => return Err(invalid("field_selector.node", "only replicas have a node")),
        };
        let text_bytes = request.label_selector.len() + fields.encoded_len();
        let memory = reserve_selectors(&Call::current_share(), text_bytes)?;
        let labels = LabelSelector::parse(&request.label_selector);
        Ok(Self {
            kind,
            sources,
            namespace: namespace.to_string(),
            labels: labels.map_err(|error| invalid("label_selector", &error.reason))?,
            service: match fields.service.is_empty() {
                true => service_in_name(kind, &fields.name).to_string(),
                false => fields.service,
            },
            name: fields.name,
            node,
            generic_type: kind.generic_type(request.generic_type.as_ref())?,
            has_secret_values: request.include_secret_values,
            has_implicit: true,
            _memory: memory,
        })
    }

    /// Omits the networks and namespaces that are not stored. The history has no record of their deletion, so a watch could not report it.
    pub fn without_implicit(mut self) -> Self {
        self.has_implicit = false;
        self
    }

    /// Returns the topics whose changes affect the selection.
    pub fn topics(&self) -> Vec<Topic> {
        views::topics(self.kind)
    }

    /// Returns the selected resources of one object, without their version.
    pub fn select(&self, view: &View, object: &Object) -> Vec<(Position, api::Resource)> {
        let source = Topic::of(&object.key()).filter(|topic| self.sources.contains(topic));
        let (Some(source), Some(place)) = (source, view.place(object)) else {
            return Vec::new();
        };
        let allows = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
        let is_on_node = |node| matches!(object, Object::Replica(replica) if replica.node == Some(node));
        let has_type = match object {
            Object::Resource(resource) => resource.key().generic_type == self.generic_type,
            _ => true,
        };
        let is_candidate = has_type
            && allows(&self.namespace, &place.namespace)
            && allows(self.group(source), &place.group)
            && (self.service.is_empty() || is_by_service(&source))
            && self.node.is_none_or(is_on_node);
        if !is_candidate {
            return Vec::new();
        }
        let positioned = |resource: api::Resource| {
            let metadata = resource.metadata.as_ref()?;
            let is_selected = allows(&self.name, &metadata.name) && self.labels.matches(&metadata.labels);
            let position = is_selected.then(|| (place.clone(), metadata.name.clone()))?;
            match self.has_secret_values {
                true => Some((position, resource)),
                false => Some((position, resource.redacted())),
            }
        };
        let resources = view.resources(self.kind, object);
        resources.into_iter().filter_map(positioned).collect()
    }

    /// Returns up to `limit` resources after a position, or fewer if they are large. The view must be [rewound](View::rewound).
    pub fn page(&self, view: &View, after: &Position, mut limit: usize) -> Page {
        let selected = |stored: &Stored| {
            let resources = self.select(view, &stored.object).into_iter();
            let version = view.version_of(self.kind, stored);
            resources
                .filter(move |(position, _)| position > after)
                .map(move |(position, resource)| (position, views::versioned(resource, version)))
        };
        let mut resources = Vec::new();
        for source in &self.sources {
            let start = resources.len();
            let mut bytes = 0;
            for stored in self.objects(view, *source, &after.0) {
                let before = resources.len() - start;
                resources.extend(selected(stored).inspect(|(_, resource)| bytes += resource.encoded_len()));
                if bytes > PAGE_BYTES && before > 0 {
                    limit = limit.min(before);
                }
                if resources.len() - start > limit {
                    break;
                }
            }
        }
        let last = sort_and_find_end(&mut resources, limit);
        for stored in &unstored(&view.state, self) {
            let is_needed = |place: Place| place >= after.0 && last.as_ref().is_none_or(|last| place <= *last);
            if view.place(&stored.object).is_some_and(is_needed) {
                resources.extend(selected(stored));
            }
        }
        let has_more = sort_and_find_end(&mut resources, limit).is_some();
        resources.truncate(limit);
        Page { resources, has_more }
    }

    /// Returns the group that all selected objects of a source have; empty if there is none.
    fn group(&self, source: Topic) -> &str {
        match source {
            Topic::Resources(_) | Topic::Table(Table::Node) => &self.name,
            Topic::Table(Table::Service) if self.service.is_empty() => &self.name,
            Topic::Table(_) => &self.service,
        }
    }

    /// Returns the current objects of a source that may be selected, in order, starting at a place.
    fn objects<'a>(&'a self, view: &'a View, source: Topic, from: &'a Place) -> Objects<'a> {
        let state = &view.state;
        let group = if self.namespace.is_empty() {
            ""
        } else {
            self.group(source)
        };
        let start = (self.namespace.as_str(), group).max((from.namespace.as_str(), from.group.as_str()));
        let is_within = move |namespace: &str, name: &str| {
            self.namespace.is_empty() || (namespace == self.namespace && (group.is_empty() || name == group))
        };
        let sorted = |objects: Objects<'a>| -> Objects<'a> {
            let placed = objects.filter_map(|stored| Some((view.place(&stored.object)?, stored)));
            let mut placed: Vec<_> = placed.filter(|(place, _)| place >= from).collect();
            placed.sort_by(|left, right| left.0.cmp(&right.0));
            Box::new(placed.into_iter().map(|(_, stored)| stored))
        };
        match (source, self.node) {
            (Topic::Resources(kind), _) => {
                let stored =
                    state.resources_from(ResourceKey::new(kind, start.0, start.1).with_type(self.generic_type.clone()));
                let within = stored.take_while(move |(key, _)| is_within(key.namespace.as_str(), key.name.as_str()));
                Box::new(within.map(|(_, stored)| stored))
            }
            (Topic::Table(Table::Replica), Some(node)) => {
                let replicas = state.replicas_on(node);
                sorted(Box::new(
                    replicas.filter_map(move |replica| state.get(&Key::Replica(replica.id))),
                ))
            }
            (Topic::Table(table), _) if is_by_service(&source) => {
                let services = state
                    .services_from(start.0, start.1)
                    .take_while(move |service| is_within(service.namespace.as_str(), service.name.as_str()))
                    .filter(move |service| self.service.is_empty() || self.service == service.name.as_str());
                let keys = services.flat_map(move |service| keys_of(state, service, table, from));
                Box::new(keys.filter_map(move |key| state.get(&key)))
            }
            (Topic::Table(table), _) => sorted(Box::new(state.table(table))),
        }
    }
}

/// Sorts the resources, and returns the place of the first one that does not fit.
fn sort_and_find_end(resources: &mut [(Position, api::Resource)], limit: usize) -> Option<Place> {
    resources.sort_by(|left, right| left.0.cmp(&right.0));
    resources.get(limit).map(|((place, _), _)| place.clone())
}

/// Returns the keys of a service's objects in a table, in order, without those before `from`.
fn keys_of<'a>(state: &'a State, service: &Service, table: Table, from: &Place) -> Box<dyn Iterator<Item = Key> + 'a> {
    let is_started = from.namespace == service.namespace.as_str() && from.group == service.name.as_str();
    let first = if is_started { from.ordinal } else { 0 };
    match table {
        Table::Replica => {
            let replicas = state
                .replicas_of(service.id)
                .skip_while(move |replica| replica.id.0 < first);
            Box::new(replicas.map(|replica| Key::Replica(replica.id)))
        }
        Table::Revision => {
            let revisions = state.revisions_of(service.id);
            Box::new(revisions.map(|revision| Key::Revision(revision.service, revision.number)))
        }
        _ => Box::new(std::iter::once(Key::Service(service.id))),
    }
}

/// Returns whether the objects of a source are grouped by service.
fn is_by_service(source: &Topic) -> bool {
    matches!(source, Topic::Table(Table::Service | Table::Replica | Table::Revision))
}

/// Returns the service in a name of the form `SERVICE`, `SERVICE.REVISION` or `SERVICE.SLOT.ID`.
fn service_in_name(kind: api::Kind, name: &str) -> &str {
    let parts = match kind {
        api::Kind::Service => 1,
        api::Kind::Revision => 2,
        api::Kind::Replica => 3,
        _ => return "",
    };
    name.rsplitn(parts, '.').last().unwrap_or(name)
}

/// Returns the built-in roles, the networks that only services declare, or the namespaces without settings. Their version is 0.
fn unstored(state: &State, selection: &Selection) -> Vec<Stored> {
    let role = |name: &str| {
        let spec = Spec::Role(built_in_role(name)?.clone());
        Some(Resource::new(None, Name::new(name).ok()?, spec))
    };
    let resources: Vec<Resource> = match selection.kind {
        api::Kind::Role => BUILT_IN_ROLES.into_iter().filter_map(role).collect(),
        api::Kind::Network if selection.has_implicit => networks::declared(state),
        api::Kind::Namespace if selection.has_implicit => {
            let names = lists::namespace_names(state, &selection.name).into_iter();
            let implicit = names.filter(|name| state.namespace(name).is_none());
            let resource = |name: &Name| Resource::new(None, name.clone(), Spec::Namespace(NamespaceSpec::default()));
            implicit.map(resource).collect()
        }
        _ => Vec::new(),
    };
    let objects = resources.into_iter().map(|resource| Arc::new(Object::from(resource)));
    objects.map(|object| Stored { modified: 0, object }).collect()
}
