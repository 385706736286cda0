//! The ConfigMap from which aggregated API servers learn how this server identifies the users of the requests that it passes on.
//!
//! It has no `client-ca-file`: a server that trusted the cluster CA would accept the certificates of revoked users.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_pki::FrontProxy;
use gantry_state::{Change, Key, State};
use serde_json::{Value, json};

use crate::provided::CONFIG_MAPS;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

/// The header with the name of the user.
pub const HEADER_USER: &str = "X-Remote-User";
/// The header with the user's uid.
pub const HEADER_UID: &str = "X-Remote-Uid";
/// The header with one of the user's groups.
pub const HEADER_GROUP: &str = "X-Remote-Group";
/// The start of the headers with further attributes of the user.
pub const HEADER_EXTRA: &str = "X-Remote-Extra-";

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";

/// The handler of ConfigMaps, which adds this one to the others.
pub(crate) struct ConfigMaps;

impl Handler for ConfigMaps {
    fn sources(&self) -> &'static [Source] {
        CONFIG_MAPS.sources()
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let own = is_own(key).then(|| entry(resource));
        own.or_else(|| CONFIG_MAPS.find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = CONFIG_MAPS.list(state, resource, namespace);
        if namespace.is_none_or(|namespace| namespace == NAMESPACE) {
            entries.retain(|entry| !is_own(&entry.key));
            entries.push(entry(resource));
        }
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        if !is_own(&entry.key) {
            return CONFIG_MAPS.render(state, resource, entry);
        }
        let metadata = json!({"name": NAME, "namespace": NAMESPACE, "uid": uid::of_view(0, NAME)});
        let mut object = Object::constant(state, resource, metadata);
        object.value.set("data", data(state));
        object.version = object.version.max(state.modified(&Key::Cluster));
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut entries = CONFIG_MAPS.affected(before, after, resource, change);
        entries.extend((change.key == Key::Cluster).then(|| entry(resource)));
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        check_writable(put.resource, put.new)?;
        CONFIG_MAPS.put(write, put)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        check_writable(resource, old)?;
        CONFIG_MAPS.delete(write, resource, old, options)
    }
}

fn is_own(key: &ObjectKey) -> bool {
    key.name == NAME && key.namespace == NAMESPACE
}

fn entry(resource: &ResourceType) -> Entry {
    document::entry(resource, ObjectKey::new(NAMESPACE, NAME))
}

fn check_writable(resource: &ResourceType, object: &Value) -> Result<(), Status> {
    if is_own(&ObjectKey::of(object)) {
        return Err(Status::forbidden(resource, NAME, "the cluster maintains its data"));
    }
    Ok(())
}

/// During a CA rotation, the certificate of the next root is published before it is used.
fn data(state: &State) -> Value {
    let roots = state.cluster().into_iter().flat_map(|cluster| cluster.roots());
    let derived = roots.filter_map(|root| FrontProxy::derive(root).ok());
    let list = |item: &str| json!([item]).to_string();
    json!({
        "requestheader-allowed-names": list(FrontProxy::NAME),
        "requestheader-client-ca-file": derived.map(|proxy| proxy.certificate_pem).collect::<String>(),
        "requestheader-extra-headers-prefix": list(HEADER_EXTRA),
        "requestheader-group-headers": list(HEADER_GROUP),
        "requestheader-uid-headers": list(HEADER_UID),
        "requestheader-username-headers": list(HEADER_USER),
    })
}
