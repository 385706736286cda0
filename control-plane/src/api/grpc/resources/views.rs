//! Presents stored objects as the resources of the API: stored resources as they are, and the objects of other tables as views.
//!
//! **Invariant:** every resource of an object is in the namespace of the object's [`Place`]. Authorization depends on this.

use std::sync::Arc;

use gantry_auth::resource::CONFIGS;
use gantry_leader::admission::networks;
use gantry_model::ApiError;
use gantry_model::object::{Node, Replica, RevisionRecord, Service};
use gantry_model::resource::{Kind, Resource};
use gantry_model::spec::{HIDDEN, LABEL_CONFIDENTIAL};
use gantry_proto::api::resource::Spec;
use gantry_proto::{Convert, api};
use gantry_raft::{Replicated, ResourceHistory, Topic};
use gantry_rpc::status::{from_error, version_too_old};
use gantry_state::{Key, Object, State, Stored, Table};
use tonic::Status;

use super::namespaces;
use crate::context::confidential::{may_reveal, public_claim, public_replica, visible_service, visible_spec};
use crate::context::current_call::Call;
use crate::context::watch_engine::rewind;

/// The store as one caller sees it.
#[derive(Clone)]
pub struct View {
    /// Lists show this version. It is not newer than `state`.
    pub version: u64,
    pub state: State,
    pub history: Arc<ResourceHistory>,
    /// Omits what nodes reveal about other namespaces.
    pub is_shared_only: bool,
    /// The caller. Without one, everything confidential is hidden.
    pub call: Option<Arc<Call>>,
}

/// The position of an object in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The name of the object, or of the service that it belongs to.
    pub group: String,
    /// The id of a replica, or the number of a revision.
    pub ordinal: u64,
}

/// Returns where the resources of a kind come from. It is empty for an unknown kind.
pub fn sources(kind: api::Kind) -> Vec<Topic> {
    let table = match kind {
        api::Kind::Service | api::Kind::Frontend | api::Kind::Route => Some(Table::Service),
        api::Kind::Replica => Some(Table::Replica),
        api::Kind::Revision => Some(Table::Revision),
        api::Kind::Node => Some(Table::Node),
        api::Kind::Volume => Some(Table::Volume),
        _ => None,
    };
    let stored = Kind::try_from(kind).ok().map(Topic::Resources);
    stored.into_iter().chain(table.map(Topic::Table)).collect()
}

/// Returns the sources of a kind, and the tables in which its views look up other objects.
pub fn topics(kind: api::Kind) -> Vec<Topic> {
    let other = match kind {
        api::Kind::Service => Some(Table::Status),
        api::Kind::Replica => Some(Table::Revision),
        api::Kind::Revision => Some(Table::Service),
        _ => None,
    };
    sources(kind).into_iter().chain(other.map(Topic::Table)).collect()
}

impl View {
    /// Returns the view at `version`, or a linearizable one if that is 0.
    pub async fn at(raft: &Replicated, version: u64) -> Result<Self, Status> {
        let state = raft.linearizable().await;
        let state = state.map_err(|error| from_error(&ApiError::from(error)))?;
        if version > state.revision() {
            let reason = format!("{version} is newer than the cluster's version");
            let error = ApiError::invalid("resource_version", reason);
            return Err(from_error(&error.hint("list again, and use the version of that list")));
        }
        let mut view = Self::of(raft, state);
        if version != 0 {
            view.version = version;
        }
        Ok(view)
    }

    /// Returns the current caller's view of a state, at the version of that state.
    pub fn of(raft: &Replicated, state: State) -> Self {
        Self {
            version: state.revision(),
            state,
            history: raft.resource_history(),
            is_shared_only: Call::current().is_none_or(|call| call.is_shared_only),
            call: Call::current(),
        }
    }

    /// Returns a view whose state has the objects of a kind as they were at the view's version.
    pub fn rewound(&self, kind: api::Kind) -> Result<Self, Status> {
        let mut view = self.clone();
        if self.version < self.state.revision() {
            let mut topics = topics(kind);
            // Replicas are listed by service.
            topics.extend((kind == api::Kind::Replica).then_some(Topic::Table(Table::Service)));
            let past = rewind(&self.history, &topics, view.state, self.version);
            view.state = past.ok_or_else(|| version_too_old(self.version))?.0;
        }
        Ok(view)
    }

    /// Returns the position of an object; `None` if it is not served.
    pub fn place(&self, object: &Object) -> Option<Place> {
        let place = |namespace: &str, group: &str, ordinal| Place {
            namespace: namespace.to_string(),
            group: group.to_string(),
            ordinal,
        };
        Some(match object {
            Object::Resource(resource) => {
                let key = resource.key();
                place(&key.namespace, &key.name, 0)
            }
            Object::Volume(record) => {
                let key = record.to_resource()?.key();
                place(&key.namespace, &key.name, 0)
            }
            Object::Node(node) => place("", &node.name, 0),
            Object::Service(service) => place(service.namespace.as_str(), service.name.as_str(), 0),
            Object::Replica(replica) => place(replica.namespace.as_str(), replica.service_name.as_str(), replica.id.0),
            Object::Revision(revision) => Place {
                ordinal: u64::from(revision.number),
                ..self.place(self.parent(&Key::Service(revision.service))?.as_ref())?
            },
            _ => return None,
        })
    }

    /// Returns the resources of one kind that an object is served as, without their version.
    pub fn resources(&self, kind: api::Kind, object: &Object) -> Vec<api::Resource> {
        match (kind, object) {
            (api::Kind::Network, Object::Resource(network)) => {
                vec![api::Resource::new(&networks::with_status(&self.state, network), 0)]
            }
            (api::Kind::Volume, Object::Volume(record)) => {
                let volume = record.to_resource();
                volume.iter().map(|volume| api::Resource::new(volume, 0)).collect()
            }
            (_, Object::Resource(resource)) => vec![self.stored(resource, 0)],
            (api::Kind::Service, Object::Service(service)) => vec![self.service(service)],
            (api::Kind::Frontend, Object::Service(service)) => {
                let frontend = visible_service(self.call.as_deref(), &self.state, service).frontend_resource();
                frontend
                    .iter()
                    .map(|frontend| api::Resource::new(frontend, 0))
                    .collect()
            }
            (api::Kind::Route, Object::Service(service)) => {
                let route = visible_service(self.call.as_deref(), &self.state, service).route_resource();
                route.iter().map(|route| api::Resource::new(route, 0)).collect()
            }
            (api::Kind::Replica, Object::Replica(replica)) => vec![self.replica(replica)],
            (api::Kind::Revision, Object::Revision(revision)) => self.revision(revision).into_iter().collect(),
            (api::Kind::Node, Object::Node(node)) => vec![self.node(node)],
            _ => Vec::new(),
        }
    }

    /// Returns the version of an object's resources of one kind.
    pub fn version_of(&self, kind: api::Kind, stored: &Stored) -> u64 {
        let status = match stored.object.as_ref() {
            Object::Service(service) if kind == api::Kind::Service => self.get(&Key::Status(service.id)),
            _ => None,
        };
        status.map_or(stored.modified, |status| status.modified.max(stored.modified))
    }

    /// Returns an object as it was at the view's version, provided that the history of its topic reaches that version.
    pub fn get(&self, key: &Key) -> Option<Stored> {
        let current = self.state.get(key);
        if self.version == self.state.revision() || current.is_some_and(|stored| stored.modified <= self.version) {
            return current.cloned();
        }
        let change = self.history.next_change(key, self.version)?;
        let modified = change.modified_before;
        change.before.map(|object| Stored { modified, object })
    }

    /// Returns an object that another one refers to, even if it was deleted after the view's version.
    fn parent(&self, key: &Key) -> Option<Arc<Object>> {
        let current = self.state.get(key).map(|stored| stored.object.clone());
        current.or_else(|| {
            let change = self.history.next_change(key, self.version)?;
            change.before.or(change.after)
        })
    }

    /// Returns a stored resource with this version.
    pub fn stored(&self, resource: &Resource, version: u64) -> api::Resource {
        if resource.kind() == Kind::Namespace {
            return namespaces::with_quotas(&self.state, resource, version);
        }
        if let Some(claim) = public_claim(resource) {
            return api::Resource::new(&claim, version);
        }
        let Some(mut concealed) = resource.concealed() else {
            return api::Resource::new(resource, version);
        };
        let labels = concealed.metadata.labels.iter_mut();
        for (_, value) in labels.filter(|(key, _)| *key != LABEL_CONFIDENTIAL) {
            HIDDEN.clone_into(value);
        }
        let key = resource.key();
        match may_reveal(self.call.as_deref(), &self.state, CONFIGS, (&key.namespace, &key.name)) {
            true => api::Resource::new(resource, version),
            false => api::Resource::new(&concealed, version),
        }
    }

    /// Returns a replica, without a version.
    pub fn replica(&self, replica: &Replica) -> api::Resource {
        let revision = self.parent(&Key::Revision(replica.service, replica.revision));
        let service = self.parent(&Key::Service(replica.service));
        let labels = match (revision.as_deref(), service.as_deref()) {
            (Some(Object::Revision(revision)), Some(Object::Service(service))) => {
                let spec = visible_spec(self.call.as_deref(), &self.state, service, &revision.spec);
                spec.template.labels.clone()
            }
            (Some(Object::Revision(revision)), _) => revision.spec.concealed().template.labels.clone(),
            _ => Default::default(),
        };
        let metadata = api::ObjectMeta::new(&replica.object_meta(&labels), 0);
        view(metadata, Spec::Replica(public_replica(replica)))
    }

    fn revision(&self, revision: &RevisionRecord) -> Option<api::Resource> {
        let parent = self.parent(&Key::Service(revision.service))?;
        let service = parent.as_service()?;
        let spec = visible_spec(self.call.as_deref(), &self.state, service, &revision.spec);
        let revision = RevisionRecord {
            spec: spec.into_owned().into(),
            ..revision.clone()
        };
        let service = visible_service(self.call.as_deref(), &self.state, service);
        let metadata = api::ObjectMeta::new(&revision.object_meta(&service), 0);
        Some(view(metadata, Spec::Revision(revision.to_proto())))
    }

    fn node(&self, node: &Node) -> api::Resource {
        let metadata = api::ObjectMeta {
            name: node.name.clone(),
            ..api::ObjectMeta::new(&node.object_meta(), 0)
        };
        let mut message: api::Node = node.to_proto();
        if self.is_shared_only {
            redact(&mut message);
        }
        view(metadata, Spec::Node(message))
    }

    /// Returns a service with its status, without a version.
    pub fn service(&self, service: &Service) -> api::Resource {
        let service = &*visible_service(self.call.as_deref(), &self.state, service);
        let metadata = api::ObjectMeta::new(&service.object_meta(), 0);
        let mut resource = view(metadata, Spec::Service(service.to_proto()));
        if let Some(stored) = self.get(&Key::Status(service.id))
            && let Object::Status(status) = stored.object.as_ref()
        {
            resource.service_status = Some(status.to_proto());
        }
        resource
    }
}

/// Removes what a node reveals about the namespaces that use it.
pub fn redact(node: &mut api::Node) {
    if let Some(facts) = &mut node.facts {
        facts.volume_backups_ms.clear();
        facts.volumes_ms.clear();
        facts.volume_sizes_bytes.clear();
        facts.volume_moves.clear();
        facts.copies.clear();
        facts.csi = None;
        facts.prepared_images.clear();
        facts.reclaimed_copies.clear();
        facts.missing_volumes.clear();
        facts.unverified_copies.clear();
        facts.attached.clear();
        facts.refused_networks.clear();
        facts.refused_addresses.clear();
        facts.instance.clear();
    }
}

/// Returns the resource with this version.
pub fn versioned(mut resource: api::Resource, version: u64) -> api::Resource {
    resource.metadata.get_or_insert_default().resource_version = version;
    resource
}

fn view(metadata: api::ObjectMeta, spec: Spec) -> api::Resource {
    api::Resource {
        metadata: Some(metadata),
        spec: Some(spec),
        ..api::Resource::default()
    }
}
