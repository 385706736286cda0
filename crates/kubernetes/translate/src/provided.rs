//! The objects that every namespace has: the ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`.
//!
//! A namespace that a client creates stores both. In any other, each is a constant until it is written or needed, so that they keep no
//! implicit namespace in existence. Storing a constant changes neither its uid nor its age. Deleting one replaces it by a new one, as
//! the controllers of Kubernetes do.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::resource::Resource;
use gantry_model::spec::{DataKind, ServiceSpec};
use gantry_state::{Change, Key, State};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, namespaces, uid};

/// The handler of a kind with one such object.
pub(crate) struct Provided {
    stored: &'static dyn Handler,
    name: &'static str,
}

pub(crate) static SERVICE_ACCOUNTS: Provided = Provided {
    stored: &crate::handler::Stored,
    name: "default",
};

pub(crate) static CONFIG_MAPS: Provided = Provided {
    stored: &crate::data::ConfigMaps,
    name: ROOT_CA,
};

pub(crate) const ROOT_CA: &str = "kube-root-ca.crt";

impl Provided {
    fn entry(&self, resource: &ResourceType, namespace: &str) -> Entry {
        document::entry(resource, ObjectKey::new(namespace, self.name))
    }

    fn is_provided(&self, state: &State, key: &ObjectKey) -> bool {
        let is_deleted = || namespace(state, key).is_some_and(|metadata| metadata.deleted_at.is_some());
        key.name == self.name && namespaces::exists(state, &key.namespace) && !is_deleted()
    }

    /// Stores the object with this uid, or with a new one if that is empty, unless it is stored already.
    fn store(&self, write: &mut Write<'_>, resource: &ResourceType, namespace: &str, uid: &str) -> Result<(), Status> {
        let key = ObjectKey::new(namespace, self.name);
        match self.constant(write.state(), resource, &key) {
            Some(mut object) if document::stored(write.state(), resource, &key).is_none() => {
                object.value.set("metadata.uid", uid);
                self.stored.put(write, Put::create(resource, &object.value))
            }
            _ => Ok(()),
        }
    }

    /// Stores the object if it is still a constant.
    pub(crate) fn keep(&self, write: &mut Write<'_>, resource: &ResourceType, namespace: &str) -> Result<(), Status> {
        self.store(write, resource, namespace, &uid::of_provided(namespace, self.name))
    }

    fn constant(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
        self.is_provided(state, key).then(|| {
            let uid = uid::of_provided(&key.namespace, &key.name);
            let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": uid});
            let mut object = Object::constant(state, resource, metadata);
            if self.name == ROOT_CA {
                object.value.set("data", root_ca(state));
                object.version = object.version.max(state.modified(&Key::Cluster));
            }
            object
        })
    }
}

impl Handler for Provided {
    fn sources(&self) -> &'static [Source] {
        namespaces::SOURCES
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let constant = || {
            self.is_provided(state, key)
                .then(|| self.entry(resource, &key.namespace))
        };
        self.stored.find(state, resource, key).or_else(constant)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let names = namespace.map_or_else(|| namespaces::names(state), |name| [name.to_string()].into());
        let provided = names.into_iter().map(|name| ObjectKey::new(name, self.name));
        let mut entries = self.stored.list(state, resource, namespace);
        entries.retain(|entry| entry.key.name != self.name);
        entries.extend(provided.filter_map(|key| self.find(state, resource, &key)));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let Some(mut object) = self.stored.render(state, resource, entry) else {
            return self.constant(state, resource, &entry.key);
        };
        if entry.key.name == self.name
            && object.value.text("metadata.uid") == uid::of_provided(&entry.key.namespace, self.name)
        {
            let since = Object::constant(state, resource, json!({})).value;
            object
                .value
                .set("metadata.creationTimestamp", since.text("metadata.creationTimestamp"));
            // Watchers get no event for storing alone, so the version that they have must not conflict.
            let same = self
                .constant(state, resource, &entry.key)
                .filter(|constant| constant.value == object.value);
            object.written = same.map_or(object.written, |constant| constant.written);
        }
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut entries = self.stored.affected(before, after, resource, change);
        if change.key == Key::Cluster && self.name == ROOT_CA && root_ca(before) != root_ca(after) {
            entries.extend(namespaces::names(after).iter().map(|name| self.entry(resource, name)));
        }
        let key = namespaces::changed_by(after, change).map(|name| ObjectKey::new(name, self.name));
        let key = key.filter(|key| self.is_provided(before, key) != self.is_provided(after, key));
        entries.extend(key.map(|key| document::entry(resource, key)));
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        self.stored.put(write, put)?;
        // Removing the last finalizer completes a deletion, which must not bring back the constant.
        let key = ObjectKey::of(put.new);
        match key.name == self.name {
            true => self.store(write, put.resource, &key.namespace, ""),
            false => Ok(()),
        }
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        if document::stored(write.state(), resource, &key).is_some() {
            self.stored.delete(write, resource, old, options)?;
        }
        // Its successor has another uid, which revokes its tokens and ends the wait of `kubectl delete`.
        match key.name == self.name {
            true => self.store(write, resource, &key.namespace, ""),
            false => Ok(()),
        }
    }
}

/// Stores the objects of a namespace that has just been created.
pub(crate) fn create_all(write: &mut Write<'_>, namespace: &str) -> Result<(), Status> {
    SERVICE_ACCOUNTS.store(write, ResourceType::named(KubeKind::ServiceAccount), namespace, "")?;
    CONFIG_MAPS.store(write, ResourceType::named(KubeKind::ConfigMap), namespace, "")
}

/// Stores `kube-root-ca.crt` if a spec refers to it, because nodes receive only stored configs.
pub(crate) fn keep_referenced(write: &mut Write<'_>, namespace: &str, spec: &ServiceSpec) -> Result<(), Status> {
    let mut references = spec.template.references();
    if references.any(|reference| reference.kind == DataKind::Config && reference.name == ROOT_CA) {
        CONFIG_MAPS.keep(write, ResourceType::named(KubeKind::ConfigMap), namespace)?;
    }
    Ok(())
}

/// Returns whether a stored `kube-root-ca.crt` has anything but the `trusted` certificates.
pub(crate) fn is_outdated_root_ca(stored: &Resource, trusted: &str) -> bool {
    let is_current = stored.data().is_some_and(|(_, object)| {
        let content = object.data.get("ca.crt");
        object.data.len() == 1 && content.is_some_and(|content| content.0 == trusted.as_bytes())
    });
    !stored.metadata.document.is_empty() && !is_current
}

/// Gives a stored `kube-root-ca.crt` the trusted certificates.
pub(crate) fn correct_root_ca(write: &mut Write<'_>, stored: &Resource) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::ConfigMap);
    let mut corrected = document::value_of(resource, stored);
    corrected.remove_at("binaryData");
    corrected.set("data", root_ca(write.state()));
    write.depend_on(Key::Resource(stored.key()));
    CONFIG_MAPS.stored.put(write, Put::create(resource, &corrected))
}

fn namespace<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a gantry_model::resource::ObjectMeta> {
    let key = ObjectKey::new("", key.namespace.as_str());
    Some(&document::stored(state, ResourceType::named(KubeKind::Namespace), &key)?.metadata)
}

fn root_ca(state: &State) -> Value {
    json!({"ca.crt": state.cluster().map(|cluster| cluster.trusted_pem()).unwrap_or_default()})
}
