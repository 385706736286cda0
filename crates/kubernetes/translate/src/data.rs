//! ConfigMaps and Secrets, which are Gantry's configs and secrets.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_auth::verb::{CREATE, GET};
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::resource::{DataObject, FIELD_SETTINGS, Kind, Resource, Spec};
use gantry_model::spec::{DataKind, HIDDEN, LABEL_CONFIDENTIAL};
use gantry_model::{ApiError, Bytes64};
use gantry_state::{Object as Record, Op, State, Transaction};
use serde_json::{Map, Value, json};

use crate::{Entry, Handler, Object, ObjectKey, Put, Source, Write, document};

/// The type of a secret whose native type is empty.
const OPAQUE: &str = "Opaque";

/// The type of a secret that the cluster fills with the token of a service account.
pub(crate) const TYPE_ACCOUNT_TOKEN: &str = "kubernetes.io/service-account-token";

/// The ConfigMaps in `kube-system` from which distributions of Kubernetes configure their DNS.
const DNS_CONFIG_MAPS: [&str; 3] = ["coredns", "coredns-custom", "kube-dns"];

pub struct ConfigMaps;

pub struct Secrets;

impl Handler for ConfigMaps {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Config)]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        // All readers share the object.
        let stored = document::source(state, entry)?;
        let concealed = stored.concealed();
        if concealed.is_some() {
            object.value.set("metadata.labels", json!({LABEL_CONFIDENTIAL: "true"}));
        }
        show_data(concealed.as_ref().unwrap_or(stored), &mut object.value);
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        warn_of_dns_settings(write, new);
        let mut rest = new.clone();
        let mut data = decode(new, "binaryData")?;
        // The document only records which keys are binary.
        let binary: Value = data.keys().map(|key| (key.as_str(), "")).collect();
        rest.set_or_omit("binaryData", binary);
        let binary_keys = data.keys().cloned().collect();
        let text = rest.remove_at("data").unwrap_or_default().string_map("");
        data.extend(text.into_iter().map(|(key, text)| (key, Bytes64(text.into_bytes()))));
        let stored = document::stored(write.state(), resource, &ObjectKey::of(new));
        if let Some(stored) = stored.filter(|stored| stored.concealed().is_some()) {
            // The client has read neither the values nor the other labels.
            for (key, value) in data.iter_mut().filter(|(_, value)| value.0 == HIDDEN.as_bytes()) {
                if let Some(old) = stored.data().and_then(|(_, old)| old.data.get(key)) {
                    value.clone_from(old);
                }
            }
            let mut labels = stored.metadata.labels.clone();
            labels.remove(LABEL_CONFIDENTIAL);
            labels.extend(new.string_map("metadata.labels"));
            rest.set_or_omit("metadata.labels", from_string_map(&labels));
        }
        let object = DataObject {
            data: Arc::new(data),
            binary_keys,
            ..DataObject::default()
        };
        document::put_as(write, resource, rest, Spec::Config(object))
    }
}

fn warn_of_dns_settings(write: &mut Write<'_>, config_map: &Value) {
    let is_for_dns = config_map.text("metadata.namespace") == "kube-system"
        && DNS_CONFIG_MAPS.contains(&config_map.text("metadata.name"));
    if is_for_dns
        && config_map
            .string_map("data")
            .values()
            .any(|text| !text.trim().is_empty())
    {
        write.warn(
            "data: the cluster's DNS does not read this ConfigMap: use `gantry cluster update` with \
             --dns-rewrite NAME=TARGET or --dns-stub-zone ZONE=SERVERS",
        );
    }
}

/// Gives a ConfigMap the values and labels of a confidential config.
pub(crate) fn reveal(stored: &Resource, object: &mut Value) {
    if stored.concealed().is_some() {
        object.set("metadata.labels", from_string_map(&stored.metadata.labels));
        show_data(stored, object);
    }
}

fn show_data(config: &Resource, object: &mut Value) {
    let mut text = Map::new();
    let mut binary = Map::new();
    for (key, content) in config.data().into_iter().flat_map(|(_, content)| content.data.iter()) {
        let is_text = object.at("binaryData").get(key).is_none();
        match std::str::from_utf8(&content.0).ok().filter(|_| is_text) {
            Some(content) => text.insert(key.clone(), content.into()),
            None => binary.insert(key.clone(), STANDARD.encode(&content.0).into()),
        };
    }
    object.set_or_omit("data", text);
    object.set_or_omit("binaryData", binary);
}

impl Handler for Secrets {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Secret)]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        let secret = content(state, entry)?;
        let encoded = secret
            .data
            .iter()
            .map(|(key, value)| (key.as_str(), STANDARD.encode(&value.0)));
        object.value.set_or_omit("data", encoded.collect::<Value>());
        let data_type = Some(secret.data_type.as_str()).filter(|name| !name.is_empty());
        object.value.set("type", data_type.unwrap_or(OPAQUE));
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        let mut secret = new.clone();
        if new.text("type") == TYPE_ACCOUNT_TOKEN {
            secret.set_or_omit(FIELD_SETTINGS, token_settings(write, resource, new)?);
        }
        store_secret(write, resource, secret)
    }
}

/// Stores a Secret as it is.
pub(crate) fn store_secret(write: &mut Write<'_>, resource: &ResourceType, mut secret: Value) -> Result<(), Status> {
    let data_type = Some(secret.text("type")).filter(|name| *name != OPAQUE);
    let object = DataObject {
        data_type: data_type.unwrap_or_default().to_string(),
        data: Arc::new(decode(&secret, "data")?),
        version: None,
        binary_keys: Vec::new(),
    };
    secret.remove_at("data");
    secret.remove_at("type");
    document::put_as(write, resource, secret, Spec::Secret(object))
}

/// Returns the account whose token the cluster is to keep in a Secret; null if its author has supplied a token.
fn token_settings(write: &Write<'_>, resource: &ResourceType, new: &Value) -> Result<Value, Status> {
    let key = ObjectKey::of(new);
    let account = new.at("metadata.annotations")["kubernetes.io/service-account.name"].text("");
    let stored = document::stored(write.state(), resource, &key);
    let known = stored.and_then(|stored| document::value_of(resource, stored).remove_at(FIELD_SETTINGS));
    match known {
        Some(known) if known.text("account") == account => return Ok(known),
        None if !new.text("data.token").is_empty() => return Ok(Value::Null),
        Some(_) | None => {}
    }
    if !write.allows(CREATE, ("", "serviceaccounts/token"), &key.namespace, account) {
        let user = &write.principal.name;
        let why =
            format!("it would get a token of {account:?}, for which User {user:?} cannot create serviceaccounts/token");
        return Err(Status::forbidden(resource, &key.name, why));
    }
    Ok(json!({"account": account}))
}

fn content<'a>(state: &'a State, entry: &Entry) -> Option<&'a DataObject> {
    Some(document::source(state, entry)?.data()?.1)
}

fn decode(object: &Value, field: &str) -> Result<BTreeMap<String, Bytes64>, Status> {
    let entries = object.at(field).as_object().into_iter().flatten();
    let decoded = entries.map(|(key, encoded)| match STANDARD.decode(encoded.text("")) {
        Ok(content) => Ok((key.clone(), Bytes64(content))),
        Err(error) => Err(Status::bad_request(format!("{field}[{key}]: invalid base64: {error}"))),
    });
    decoded.collect()
}

/// Checks that a transaction of either API keeps the data of the ConfigMaps and Secrets that are `immutable`, and that setting.
///
/// # Errors
/// Fails with the name of one that it changes.
pub fn check_immutable(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    let is_immutable = |document: &Bytes64| {
        !document.0.is_empty()
            && serde_json::from_slice::<Value>(&document.0).is_ok_and(|document| document.is_true("immutable"))
    };
    for object in transaction.ops.iter().filter_map(Op::object) {
        if let Record::Resource(new) = object
            && let Some((_, content)) = new.data()
            && let Some(old) = state.resource(&new.key())
            && is_immutable(&old.metadata.document)
            && (old.data().is_none_or(|(_, stored)| stored.data != content.data)
                || !is_immutable(&new.metadata.document))
        {
            let error = ApiError::invalid(new.key().to_string(), "is immutable");
            return Err(error.hint("delete it and create it again, or use another name"));
        }
    }
    Ok(())
}

/// Returns whether the caller may read a ConfigMap or Secret; with an empty name, all of them.
pub(crate) fn may_get(write: &Write<'_>, namespace: &str, kind: DataKind, name: &str) -> bool {
    let native = Attributes::new(GET, Kind::from(kind).plural(), Scope::of(namespace)).named(name);
    write.allows(GET, ("", plural(kind)), namespace, name)
        || Authorizer::new(write.state().rbac()).allows(write.principal, &native)
}

pub(crate) const fn plural(kind: DataKind) -> &'static str {
    match kind {
        DataKind::Config => "configmaps",
        DataKind::Secret => "secrets",
    }
}
