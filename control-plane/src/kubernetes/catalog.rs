//! The types that the server serves: those built in, and those of the stored CustomResourceDefinitions.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};

use gantry_kube_objects::schema::{Schema, Schemas};
use gantry_kube_objects::{ResourceType, Status, convert, custom};
use gantry_kube_translate::{Entry, Object, ObjectKey, document};
use gantry_state::State;
use serde_json::Value;

use super::response::{cluster_error, no_such_path};
use super::route::Target;
use crate::context::Context;

static BUILT_IN: LazyLock<Vec<Arc<Served>>> =
    LazyLock::new(|| ResourceType::built_in().iter().cloned().map(Served::new).collect());

/// A type with its schema, which is compiled by the first write.
pub struct Served {
    pub resource: ResourceType,
    schemas: OnceLock<Schemas>,
}

/// The types of each definition that has been used, by its name.
#[derive(Default)]
pub struct Catalog(Mutex<BTreeMap<String, Defined>>);

struct Defined {
    /// The revision of the definition.
    modified: u64,
    types: Vec<Arc<Served>>,
}

impl Served {
    fn new(resource: ResourceType) -> Arc<Self> {
        let schemas = OnceLock::new();
        Arc::new(Self { resource, schemas })
    }

    /// Returns the schema of its objects.
    pub fn schema(&self) -> Schema<'_> {
        self.schemas.get_or_init(|| Schemas::of(&self.resource)).root()
    }

    /// Returns an object as clients see it: in this version of the type, and with its resource version.
    pub fn present(&self, object: Object) -> Value {
        convert::from_storage(&self.resource, object.versioned())
    }

    /// Returns the revision of the type's definition: 0 if it is built in or has been deleted.
    pub fn defined_at(&self, state: &State) -> u64 {
        let name = self
            .resource
            .definition
            .as_ref()
            .map(|_| self.resource.qualified_plural());
        let entry = name.and_then(|name| definition(state, &name));
        entry.map_or(0, |entry| state.modified(&entry.source))
    }
}

impl Catalog {
    /// Returns the type at a URL. It is only reported missing on a linearizable view.
    pub async fn resolve(&self, context: &Context, target: &Target) -> Result<Arc<Served>, Status> {
        let is_match = |served: &&Arc<Served>| {
            let resource = &served.resource;
            resource.plural == target.plural && resource.group == target.group && resource.version == target.version
        };
        if let Some(built_in) = BUILT_IN.iter().find(is_match) {
            return Ok(built_in.clone());
        }
        let name = format!("{}.{}", target.plural, target.group);
        let find = |state: &State| self.defined(state, &name).iter().find(is_match).cloned();
        if let Some(found) = find(&context.raft.state()) {
            return Ok(found);
        }
        let state = context.raft.linearizable().await.map_err(cluster_error)?;
        find(&state).ok_or_else(no_such_path)
    }

    /// Returns all types, the built-in ones first.
    pub fn all(&self, state: &State) -> Vec<ResourceType> {
        self.lock().retain(|name, _| definition(state, name).is_some());
        let entries = document::list(state, definitions(), None);
        let custom = entries.iter().flat_map(|entry| self.defined(state, &entry.key.name));
        let all = BUILT_IN.iter().cloned().chain(custom);
        all.map(|served| served.resource.clone()).collect()
    }

    fn defined(&self, state: &State, name: &str) -> Vec<Arc<Served>> {
        let Some(entry) = definition(state, name) else {
            return Vec::new();
        };
        let modified = state.modified(&entry.source);
        if let Some(cached) = self.lock().get(name).filter(|cached| cached.modified >= modified) {
            return cached.types.clone();
        }
        let rendered = document::render(state, definitions(), &entry).into_iter();
        let types = rendered.flat_map(|object| custom::types_of(&Arc::new(object.value)));
        let types: Vec<Arc<Served>> = types.map(Served::new).collect();
        let defined = Defined {
            modified,
            types: types.clone(),
        };
        self.lock().insert(name.to_string(), defined);
        types
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Defined>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn definitions() -> &'static ResourceType {
    ResourceType::named("CustomResourceDefinition")
}

fn definition(state: &State, name: &str) -> Option<Entry> {
    document::find(state, definitions(), &ObjectKey::new("", name))
}
