//! The objects that every namespace has: the ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`.
//!
//! A namespace that a client creates stores both. In any other, each is a constant until a client writes it, so that they keep no
//! implicit namespace in existence. Deleting one replaces it by a new one, as the controllers of Kubernetes do.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::resource::{Kind, Resource};
use gantry_state::{Change, Key, Op, State};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, namespaces, uid};

/// The handler of a kind with one such object.
pub(crate) struct Provided {
    stored: &'static dyn Handler,
    name: &'static str,
    sources: &'static [Source],
}

pub(crate) static SERVICE_ACCOUNTS: Provided = Provided {
    stored: &crate::handler::Stored,
    name: "default",
    sources: &[Source::Resources(Kind::Generic), Source::Resources(Kind::Namespace)],
};

pub(crate) static CONFIG_MAPS: Provided = Provided {
    stored: &crate::data::ConfigMaps,
    name: ROOT_CA,
    sources: &[Source::Resources(Kind::Config), Source::Resources(Kind::Namespace)],
};

const ROOT_CA: &str = "kube-root-ca.crt";

impl Provided {
    fn entry(&self, resource: &ResourceType, namespace: &str) -> Entry {
        document::entry(resource, ObjectKey::new(namespace, self.name))
    }

    fn is_provided(&self, state: &State, key: &ObjectKey) -> bool {
        let is_deleted = || namespace(state, key).is_some_and(|metadata| metadata.deleted_at.is_some());
        key.name == self.name && namespaces::exists(state, &key.namespace) && !is_deleted()
    }

    /// Stores the object, unless it is stored already.
    fn create(&self, write: &mut Write<'_>, resource: &ResourceType, namespace: &str) -> Result<(), Status> {
        let key = ObjectKey::new(namespace, self.name);
        match self.constant(write.state(), resource, &key) {
            Some(object) if document::stored(write.state(), resource, &key).is_none() => {
                self.stored.put(write, Put::create(resource, &object.value))
            }
            _ => Ok(()),
        }
    }

    fn constant(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
        let mut object = self.without_data(state, resource, key)?;
        if self.name == ROOT_CA {
            object.value.set("data", root_ca(state));
        }
        Some(object)
    }

    fn without_data(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
        self.is_provided(state, key).then(|| {
            let id = namespace(state, key).map_or(0, |metadata| metadata.uid.0);
            let uid = uid::of_view(id, &format!("{}/{}", key.namespace, key.name));
            Object::constant(
                state,
                resource,
                json!({"name": key.name, "namespace": key.namespace, "uid": uid}),
            )
        })
    }
}

impl Handler for Provided {
    fn sources(&self) -> &'static [Source] {
        self.sources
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
        let stored = self.stored.render(state, resource, entry);
        stored.or_else(|| self.constant(state, resource, &entry.key))
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        match &change.key {
            Key::Resource(key) if key.kind == Kind::Namespace => vec![self.entry(resource, &key.name)],
            _ => self.stored.affected(before, after, resource, change),
        }
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { old, new, .. } = put;
        self.stored.put(write, put)?;
        if self.name != ROOT_CA && old.is_some_and(is_constant) {
            keep_creation_time(write, &ObjectKey::of(new))?;
        }
        Ok(())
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
            true => self.create(write, resource, &key.namespace),
            false => Ok(()),
        }
    }
}

/// Stores the objects of a namespace that has just been created.
pub(crate) fn create_all(write: &mut Write<'_>, namespace: &str) -> Result<(), Status> {
    SERVICE_ACCOUNTS.create(write, ResourceType::named("ServiceAccount"), namespace)?;
    CONFIG_MAPS.create(write, ResourceType::named("ConfigMap"), namespace)
}

/// Iterates over the stored `kube-root-ca.crt` that a client or a rotation of the CA has made wrong.
pub(crate) fn outdated_root_cas(state: &State) -> impl Iterator<Item = &Resource> {
    let trusted = state.cluster().map(|cluster| cluster.trusted_pem()).unwrap_or_default();
    state.resources(Kind::Config).filter(move |stored| {
        let is_current = || {
            let entries = stored.data().map(|(_, object)| &object.data);
            entries.is_some_and(|entries| {
                entries.len() == 1
                    && entries
                        .get("ca.crt")
                        .is_some_and(|content| content.0 == trusted.as_bytes())
            })
        };
        stored.metadata.name.as_str() == ROOT_CA && !stored.metadata.document.is_empty() && !is_current()
    })
}

/// Gives a stored `kube-root-ca.crt` the trusted certificates.
pub(crate) fn correct_root_ca(write: &mut Write<'_>, stored: &Resource) -> Result<(), Status> {
    let resource = ResourceType::named("ConfigMap");
    let mut corrected = document::value_of(resource, stored);
    corrected.remove_at("binaryData");
    corrected.set("data", root_ca(write.state()));
    write.depend_on(Key::Resource(stored.key()));
    CONFIG_MAPS.stored.put(write, Put::create(resource, &corrected))
}

fn namespace<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a gantry_model::resource::ObjectMeta> {
    let key = ObjectKey::new("", key.namespace.as_str());
    Some(&document::stored(state, ResourceType::named("Namespace"), &key)?.metadata)
}

fn root_ca(state: &State) -> Value {
    json!({"ca.crt": state.cluster().map(|cluster| cluster.trusted_pem()).unwrap_or_default()})
}

/// Returns whether a rendered ServiceAccount is the constant `default`. Its uid returns after a deletion, so no requested token may be bound to it.
#[must_use]
pub fn is_constant(account: &Value) -> bool {
    uid::parse(account.text("metadata.uid")).is_none()
}

/// Gives an account that has just ceased to be constant the creation time that it had, by which its tokens recognize it.
pub(crate) fn keep_creation_time(write: &mut Write<'_>, key: &ObjectKey) -> Result<(), Status> {
    let stored = document::stored(write.state(), ResourceType::named("ServiceAccount"), key).cloned();
    let created_at = write.state().cluster().map(|cluster| cluster.created_at);
    let Some((mut account, created_at)) = stored.zip(created_at) else {
        return Ok(());
    };
    account.metadata.created_at = created_at;
    write.add_ops(vec![Op::put(account)])
}
