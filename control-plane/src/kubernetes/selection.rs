//! The objects that a list, watch or collection deletion selects.

use std::sync::Arc;

use gantry_kube_objects::Status;
use gantry_kube_objects::selector::{FieldSelector, LabelSelector};
use gantry_kube_translate::{Entry, ObjectKey, handler, operations};
use gantry_state::State;
use serde_json::Value;

use super::catalog::Served;
use super::request::Request;

/// Number of objects that are rendered before the task yields. A pod takes about 30 µs.
pub const BATCH_MAX: usize = 64;

/// The selectors of a request.
pub struct Selection {
    pub served: Arc<Served>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// The namespace and name that were authorized. An empty one matches all.
    scope: ObjectKey,
}

/// The remaining candidates of a selection in one state, in order.
pub struct Cursor {
    pub state: State,
    entries: std::vec::IntoIter<Entry>,
}

impl Selection {
    /// Parses the selectors.
    pub fn of(request: &Request) -> Result<Self, Status> {
        Ok(Self {
            served: request.served.clone(),
            labels: LabelSelector::parse(request.query.text("labelSelector"))?,
            fields: FieldSelector::parse(request.resource(), request.query.text("fieldSelector"))?,
            scope: request.target.key(),
        })
    }

    /// Returns whether an object with this key can be selected.
    pub fn includes(&self, key: &ObjectKey) -> bool {
        let ObjectKey { namespace, name } = &self.scope;
        (namespace.is_empty() || *namespace == key.namespace) && (name.is_empty() || *name == key.name)
    }

    /// Returns the candidates whose keys follow `after`.
    pub fn cursor(&self, state: State, after: &ObjectKey) -> Cursor {
        let (resource, scope) = (&self.served.resource, &self.scope);
        let namespace = Some(scope.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        let mut entries = match !scope.name.is_empty() && namespace.is_some() == resource.is_namespaced {
            true => Vec::from_iter(handler::of(resource).find(&state, resource, scope)),
            false => operations::list(&state, resource, namespace),
        };
        entries.retain(|entry| entry.key > *after && self.includes(&entry.key));
        let entries = entries.into_iter();
        Cursor { state, entries }
    }

    /// Advances by up to `count` candidates, and returns the selected objects among them.
    pub fn take(&self, cursor: &mut Cursor, count: usize) -> Vec<Value> {
        let (resource, state) = (&self.served.resource, &cursor.state);
        let handler = handler::of(resource);
        let mut render = handler.renderer(state, resource);
        let select = |entry: Entry| {
            if !self.labels.is_everything()
                && handler
                    .labels(state, &entry)
                    .is_some_and(|labels| !self.labels.matches(labels))
            {
                return None;
            }
            let object = self.served.present(render(&entry)?);
            (self.labels.matches_json(&object["metadata"]["labels"]) && self.fields.matches(&object)).then_some(object)
        };
        cursor.entries.by_ref().take(count).filter_map(select).collect()
    }
}

impl Cursor {
    /// Returns the number of candidates that are left.
    pub fn remaining(&self) -> usize {
        self.entries.len()
    }
}
