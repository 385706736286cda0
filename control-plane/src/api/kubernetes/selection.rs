//! The objects that a list, watch or collection deletion selects.

use std::sync::Arc;

use gantry_kube_objects::Status;
use gantry_kube_objects::json::append;
use gantry_kube_objects::selector::{FieldSelector, LabelSelector, parse_labels};
use gantry_kube_translate::{Entry, Object, ObjectKey, verbs};
use gantry_rpc::limiter::Reservation;
use gantry_state::State;
use serde_json::Value;

use super::catalog::Served;
use super::format::Format;
use super::request::{Request, memory_bytes};
use super::response::cluster_error;
use crate::context::Context;
use crate::context::watch_engine::reserve_selectors;

/// Number of objects that are rendered before the task yields. A pod takes about 30 µs.
pub const BATCH_MAX: usize = 64;

/// Size at which objects or events are passed to the connection.
pub const CHUNK_BYTES: usize = 64 << 10;

/// Memory at which a batch of decoded objects is complete.
const DECODED_BYTES: usize = 1 << 20;

/// The selectors of a request.
pub struct Selection {
    pub served: Arc<Served>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// The namespace and name that were authorized. An empty one matches all.
    scope: ObjectKey,
    _memory: Reservation,
}

/// The remaining candidates of a selection in one state, in order.
#[derive(Clone)]
pub struct Cursor {
    pub state: State,
    entries: std::vec::IntoIter<Entry>,
}

impl Selection {
    /// Parses the selectors.
    pub fn of(request: &Request) -> Result<Self, Status> {
        let labels = request.query.text("labelSelector");
        let fields = request.query.text("fieldSelector");
        let memory = reserve_selectors(&request.call.share, labels.len() + fields.len()).map_err(cluster_error)?;
        Ok(Self {
            served: request.served.clone(),
            labels: parse_labels(labels)?,
            fields: FieldSelector::parse(request.resource(), fields)?,
            scope: request.target.key(),
            _memory: memory,
        })
    }

    /// Returns whether an object with this key can be selected.
    pub fn includes(&self, key: &ObjectKey) -> bool {
        let ObjectKey { namespace, name } = &self.scope;
        (namespace.is_empty() || *namespace == key.namespace) && (name.is_empty() || *name == key.name)
    }

    /// Returns the position after a key.
    pub fn position(&self, revision: u64, after: ObjectKey) -> Position {
        let resource = &self.served.resource;
        Position {
            resource: (resource.api_version(), resource.plural.clone()),
            scope: self.scope.clone(),
            revision,
            after,
        }
    }

    /// Returns the candidates whose keys follow `after`.
    pub fn cursor(&self, state: State, after: &ObjectKey) -> Cursor {
        let resource = &self.served.resource;
        let scope = &self.scope;
        let namespace = Some(scope.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        let mut entries = match !scope.name.is_empty() && namespace.is_some() == resource.is_namespaced {
            true => Vec::from_iter(verbs::handler_of(resource).find(&state, resource, scope)),
            false => verbs::list(&state, resource, namespace),
        };
        entries.retain(|entry| entry.key > *after && self.includes(&entry.key));
        let entries = entries.into_iter();
        Cursor { state, entries }
    }

    /// Advances by up to `count` candidates, and passes the selected objects among them to `visit` while that returns `true`.
    pub fn visit(&self, cursor: &mut Cursor, count: usize, mut visit: impl FnMut(Value) -> bool) {
        let resource = &self.served.resource;
        let state = &cursor.state;
        let mut render = verbs::handler_of(resource).renderer(state, resource);
        let candidates = cursor.entries.by_ref().take(count);
        let candidates = candidates.filter(|entry| self.selects(state, entry) != Some(false));
        for object in candidates.filter_map(|entry| self.select(render(&entry)?)) {
            if !visit(object) {
                break;
            }
        }
    }

    /// Advances by up to `count` candidates, and returns the selected objects among them. Unlike the other methods, it calls the
    /// conversion webhook, whose result the selectors then see.
    pub async fn take_objects(
        &self,
        context: &Context,
        cursor: &mut Cursor,
        count: usize,
    ) -> Result<Vec<Value>, Status> {
        let mut objects = self.take_candidates(cursor, count);
        let pending = objects.iter_mut().collect();
        self.served.convert(context, pending).await?;
        objects.retain(|object| self.matches(object));
        Ok(objects)
    }

    fn take_candidates(&self, cursor: &mut Cursor, count: usize) -> Vec<Value> {
        let resource = &self.served.resource;
        let state = &cursor.state;
        let mut render = verbs::handler_of(resource).renderer(state, resource);
        let candidates = cursor.entries.by_ref().take(count);
        let candidates = candidates.filter(|entry| self.selects(state, entry) != Some(false));
        let mut objects = Vec::new();
        let mut bytes = 0;
        for object in candidates.filter_map(|entry| render(&entry)) {
            let object = self.served.present(object.versioned());
            bytes += memory_bytes(&object);
            objects.push(object);
            if bytes >= DECODED_BYTES {
                break;
            }
        }
        objects
    }

    /// Advances by up to `count` candidates or about [`CHUNK_BYTES`], and returns the keys of the selected objects and their JSON as
    /// items of a list.
    pub fn take_items(
        &self,
        cursor: &mut Cursor,
        count: usize,
        format: Format,
        now_ms: u64,
    ) -> Vec<(ObjectKey, Vec<u8>)> {
        let resource = &self.served.resource;
        let state = &cursor.state;
        let handler = verbs::handler_of(resource);
        let mut render = handler.renderer(state, resource);
        let mut encode = handler.encoder(state);
        let item = |entry: Entry| {
            let encoded = match self.selects(state, &entry) {
                Some(false) => return None,
                Some(true) if format == Format::Object => encode(&entry),
                Some(true) | None => None,
            };
            let json = encoded.or_else(|| {
                let object = self.select(render(&entry)?)?;
                let mut json = Vec::new();
                append(&mut json, &format.item(resource, object, now_ms));
                Some(json)
            })?;
            Some((entry.key, json))
        };
        let mut items = Vec::new();
        let mut bytes = 0;
        for (key, json) in cursor.entries.by_ref().take(count).filter_map(item) {
            bytes += json.len();
            items.push((key, json));
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        items
    }

    /// Returns whether the selectors match a candidate, if that is known without rendering it.
    fn selects(&self, state: &State, entry: &Entry) -> Option<bool> {
        let handler = verbs::handler_of(&self.served.resource);
        if !self.labels.is_everything() && !self.labels.matches(handler.labels(state, entry)?) {
            return Some(false);
        }
        self.fields.is_everything().then_some(true)
    }

    /// Returns an object as clients see it, if the selectors match it.
    pub fn select(&self, object: Object) -> Option<Value> {
        let object = self.served.present(object.versioned());
        self.matches(&object).then_some(object)
    }

    fn matches(&self, object: &Value) -> bool {
        self.labels.matches_json(&object["metadata"]["labels"]) && self.fields.matches(object)
    }
}

impl Cursor {
    /// Counts the candidates against the caller's share, or fails with 429.
    pub fn reserve(&self, request: &Request) -> Result<Reservation, Status> {
        let bytes = |entry: &Entry| size_of::<Entry>() + entry.key.namespace.len() + entry.key.name.len();
        let total = self.entries.as_slice().iter().map(bytes).sum();
        request.call.share.reserve(total).map_err(cluster_error)
    }

    /// Orders the candidates by their last change, so that a watch from the version of one continues with the others.
    pub fn sort_by_version(&mut self) {
        let state = &self.state;
        self.entries
            .as_mut_slice()
            .sort_by_cached_key(|entry| state.modified(&entry.source));
    }

    /// Returns the number of candidates that are left.
    pub fn remaining(&self) -> usize {
        self.entries.len()
    }
}

/// Everything that determines a cursor. Selectors do not, because they apply to its candidates.
#[derive(Clone, PartialEq, Eq)]
pub struct Position {
    /// The type, as its API version and plural.
    pub resource: (String, String),
    /// The authorized namespace and name.
    pub scope: ObjectKey,
    pub revision: u64,
    pub after: ObjectKey,
}
