//! The types that the server serves: those built in, and those of the stored CustomResourceDefinitions.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};

use gantry_env::{Env, System};
use gantry_kube_objects::custom::Versions;
use gantry_kube_objects::schema::{Schema, Schemas};
use gantry_kube_objects::types::{Access, split_api_version};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, convert, custom};
use gantry_kube_translate::{Entry, Object, ObjectKey, document, leases};
use gantry_state::State;
use serde_json::Value;

use super::response::{cluster_error, no_such_path};
use super::route::{Target, Verb};
use crate::context::Context;
use crate::operations::webhook_client::Converter;

static BUILT_IN: LazyLock<Vec<Arc<Served>>> = LazyLock::new(|| {
    let types = ResourceType::built_in().iter();
    types.map(|resource| Served::new(resource.clone(), None)).collect()
});

/// The types of dynamic resource allocation. They are refused and not discovered, but kube-scheduler starts only after it has listed them.
static ALWAYS_EMPTY: LazyLock<[Arc<Served>; 3]> = LazyLock::new(|| {
    let types = [
        ("DeviceClass", "deviceclasses", false),
        ("ResourceClaim", "resourceclaims", true),
        ("ResourceSlice", "resourceslices", false),
    ];
    types.map(|(kind, plural, is_namespaced)| {
        let resource = ResourceType {
            group: "resource.k8s.io".into(),
            version: "v1".into(),
            kind: kind.into(),
            plural: plural.into(),
            is_namespaced,
            access: Access::ReadWrite,
            short_names: Vec::new(),
            categories: Vec::new(),
            subresources: Vec::new(),
            definition: None,
        };
        Served::new(resource, None)
    })
});

/// A type with its schema, which is compiled when it is first needed.
pub struct Served {
    pub resource: ResourceType,
    schemas: OnceLock<Schemas>,
    custom: Option<Arc<Custom>>,
}

/// What the versions of a custom resource share.
struct Custom {
    /// The revision of the definition.
    modified: u64,
    versions: Versions,
    converter: Option<Converter>,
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
    fn new(resource: ResourceType, custom: Option<Arc<Custom>>) -> Arc<Self> {
        Arc::new(Self {
            resource,
            schemas: OnceLock::new(),
            custom,
        })
    }

    /// Returns the schema of its objects.
    pub fn schema(&self) -> Schema<'_> {
        let custom = self
            .custom
            .as_ref()
            .and_then(|custom| custom.versions.schema(&self.resource.version));
        custom.unwrap_or_else(|| self.schemas.get_or_init(|| Schemas::of(&self.resource)).root())
    }

    /// Returns an object as clients see it: in this version of the type, with its defaults and its resource version.
    pub async fn read(&self, context: &Context, object: Object) -> Result<Value, Status> {
        let mut object = self.present(object.versioned());
        if self.converter().is_some() {
            self.convert(context, vec![&mut object]).await?;
        }
        Ok(object)
    }

    /// Takes the steps of [`Self::read`] that need no webhook. [`Self::convert`] completes them.
    pub fn present(&self, mut object: Value) -> Value {
        let Some(custom) = &self.custom else {
            if self.resource.built_in_kind() == KubeKind::Lease {
                leases::renew(&mut object, System.now());
            }
            return convert::from_storage(&self.resource, object);
        };
        custom.versions.complete(&mut object);
        if custom.converter.is_none() && split_api_version(object.text("apiVersion")).1 != self.resource.version {
            object.set("apiVersion", self.resource.api_version());
            custom.versions.prune(&mut object);
        }
        object
    }

    /// Returns whether a stored object may need a webhook to get into this version.
    pub fn may_convert(&self) -> bool {
        let resource = &self.resource;
        let has_others = |definition: &Value| {
            let mut stored = definition.items("status.storedVersions").iter();
            stored.any(|version| *version != resource.version)
        };
        self.converter().is_some() && resource.definition.as_deref().is_some_and(has_others)
    }

    /// Passes the objects that are in another version to the conversion webhook, if the type has one.
    pub async fn convert(&self, context: &Context, objects: Vec<&mut Value>) -> Result<(), Status> {
        let Some((converter, versions)) = self.converter() else {
            return Ok(());
        };
        converter
            .convert(context, versions, objects, &self.resource.api_version())
            .await
    }

    /// Converts an object in this version to the one in which it is stored.
    pub async fn to_storage(&self, context: &Context, mut object: Value) -> Result<Value, Status> {
        let resource = &self.resource;
        let Some(custom) = &self.custom else {
            return Ok(convert::to_storage(resource, object));
        };
        let stored = convert::to_storage(resource, Value::Null);
        let api_version = stored.text("apiVersion");
        match &custom.converter {
            _ if object.text("apiVersion") == api_version => {}
            Some(converter) => {
                converter
                    .convert(context, &custom.versions, vec![&mut object], api_version)
                    .await?
            }
            None => {
                object.set("apiVersion", api_version);
                custom.versions.prune(&mut object);
            }
        }
        Ok(object)
    }

    /// Returns whether the type's definition has been deleted or has another spec. `checked` is the last revision of the definition
    /// that was compared, or 0.
    pub fn is_outdated(&self, state: &State, checked: &mut u64) -> bool {
        let Some((custom, own)) = self.custom.as_ref().zip(self.resource.definition.as_deref()) else {
            return false;
        };
        let Some(entry) = definition(state, own.text("metadata.name")) else {
            return true;
        };
        let modified = state.modified(&entry.source);
        if modified <= custom.modified.max(*checked) {
            return false;
        }
        *checked = modified;
        let current = document::render(state, definitions(), &entry).map(|object| object.value);
        current.is_none_or(|current| {
            ["metadata.uid", "spec"]
                .iter()
                .any(|path| current.at(path) != own.at(path))
        })
    }

    fn converter(&self) -> Option<(&Converter, &Versions)> {
        let custom = self.custom.as_ref()?;
        Some((custom.converter.as_ref()?, &custom.versions))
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
        let is_list = matches!(target.verb, Verb::List | Verb::Watch);
        let empty = || ALWAYS_EMPTY.iter().find(is_match).filter(|_| is_list).cloned();
        find(&state).or_else(empty).ok_or_else(no_such_path)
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
        let Some(rendered) = document::render(state, definitions(), &entry) else {
            return Vec::new();
        };
        let rendered = Arc::new(rendered.value);
        let types = custom::types_of(&rendered);
        let shared = Arc::new(Custom {
            modified,
            converter: types.first().and_then(Converter::of),
            versions: Versions::new(rendered),
        });
        let serve = |resource| Served::new(resource, Some(shared.clone()));
        let types: Vec<Arc<Served>> = types.into_iter().map(serve).collect();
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
    ResourceType::named(KubeKind::CustomResourceDefinition)
}

fn definition(state: &State, name: &str) -> Option<Entry> {
    document::find(state, definitions(), &ObjectKey::new("", name))
}
