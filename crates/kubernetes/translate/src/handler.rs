//! How the objects of each kind are found, rendered and written.

use std::collections::BTreeMap;

use gantry_kube_objects::{ResourceType, Status};
use gantry_model::resource::Kind;
use gantry_state::{Change, State};
use serde_json::Value;

use crate::{DeleteOptions, Entry, Object, ObjectKey, Source, Write, document};

/// Renders the entries of one state.
pub type Renderer<'a> = Box<dyn FnMut(&Entry) -> Option<Object> + Send + 'a>;

/// Encodes the entries of one state as items of a list: JSON with a resource version, and without `kind` and `apiVersion`. `None` means
/// that the entry must be rendered instead.
pub type Encoder<'a> = Box<dyn FnMut(&Entry) -> Option<Vec<u8>> + Send + 'a>;

/// The creation or update of a valid object.
#[derive(Debug, Clone, Copy)]
pub struct Put<'a> {
    /// The type of the object.
    pub resource: &'a ResourceType,
    /// Empty, `status` or `scale`.
    pub subresource: &'a str,
    /// The current rendering; `None` for a creation.
    pub old: Option<&'a Value>,
    /// The whole object, also for a subresource.
    pub new: &'a Value,
}

impl<'a> Put<'a> {
    /// Returns the creation of an object.
    #[must_use]
    pub const fn create(resource: &'a ResourceType, new: &'a Value) -> Self {
        Self {
            resource,
            subresource: "",
            old: None,
            new,
        }
    }
}

/// The behavior of a kind. The default methods store objects as documents without any effect.
pub trait Handler: Sync {
    /// Returns everything that the other read methods depend on.
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic)]
    }

    /// Returns the entry of an object if it exists.
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        document::find(state, resource, key)
    }

    /// Returns the entries of one namespace or of all, in any order.
    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        document::list(state, resource, namespace)
    }

    /// Returns an object; `None` if it does not exist in this state, which need not be the one that the entry is from.
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        document::render(state, resource, entry)
    }

    /// Returns a function that is like [`Self::render`], but may share work between the objects of a list.
    fn renderer<'a>(&'a self, state: &'a State, resource: &'a ResourceType) -> Renderer<'a> {
        Box::new(move |entry| self.render(state, resource, entry))
    }

    /// Returns a function that encodes the objects for which that is much cheaper than rendering them.
    fn encoder<'a>(&'a self, _state: &'a State) -> Encoder<'a> {
        Box::new(|_| None)
    }

    /// Returns the labels of an object if that is much cheaper than rendering it, so that a selector can skip it.
    fn labels<'a>(&self, state: &'a State, entry: &Entry) -> Option<&'a BTreeMap<String, String>> {
        document::source(state, entry).map(|found| &found.metadata.labels)
    }

    /// Returns the objects that a change of one of the sources may have created, changed or deleted. Too many are harmless.
    fn affected(&self, _before: &State, _after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        document::entry_of(resource, &change.key).into_iter().collect()
    }

    /// Returns how an object that is gone in `after` was at its very end, if no state shows that. `old` is its rendering in `before`.
    fn last_rendering(&self, _before: &State, _after: &State, _old: &Value) -> Option<Value> {
        None
    }

    /// Creates or updates an object.
    ///
    /// # Errors
    /// Fails if the cluster cannot carry the object out.
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        document::put(write, resource, new)
    }

    /// Deletes an object, or starts its deletion.
    ///
    /// # Errors
    /// Fails if the object cannot be deleted now.
    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, options)
    }
}

/// The handler of custom resources and of other kinds that are only stored.
pub(crate) struct Stored;

impl Handler for Stored {}
