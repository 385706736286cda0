//! ResourceQuotas as the native quota of their namespace. That has no limits on requests, which are stored with the document.

use gantry_auth::verb::UPDATE;
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::{policy, resources};
use gantry_model::resource::{Kind, Resource, ResourceKey, Spec};
use gantry_model::{ByteSize, MilliCpu, Name};
use gantry_state::State;
use serde_json::{Value, json};

use super::active;
use crate::input::amount;
use crate::{ObjectKey, Write, status_of};

/// The keys of `spec.hard` that the native quota has.
const NATIVE_KEYS: [&str; 3] = ["pods", "limits.cpu", "limits.memory"];

/// Returns the full form of a key of `spec.hard`; `None` if it is not enforced.
fn quantity<'a>(quota: &Value, key: &'a str) -> Option<&'a str> {
    match key {
        _ if !quota.items("spec.scopes").is_empty() || quota.has("spec.scopeSelector") => None,
        "count/pods" => Some("pods"),
        "cpu" => Some("requests.cpu"),
        "memory" => Some("requests.memory"),
        _ => (NATIVE_KEYS.contains(&key) || policy::RESERVATION_FIELDS.contains(&key)).then_some(key),
    }
}

fn limit(quota: &Value, wanted: &str) -> Option<u64> {
    let entries = quota.at("spec.hard").as_object()?.iter();
    let own = entries.filter(|(key, _)| quantity(quota, key) == Some(wanted));
    let name = wanted.split_once('.').map_or(wanted, |(_, name)| name);
    own.filter_map(|(_, value)| amount(name, value)).min()
}

/// Returns the status to store, from which the native admission reads the limits on requests.
pub(super) fn stored_status(quota: &Value) -> Value {
    let fields = policy::RESERVATION_FIELDS.into_iter();
    fields.filter_map(|field| Some((field, limit(quota, field)?))).collect()
}

pub(super) fn warn(write: &mut Write<'_>, quota: &Value) {
    let hard = quota.string_map("spec.hard");
    for key in hard.keys().filter(|key| quantity(quota, key).is_none()) {
        write.warn(format!("spec.hard[{key}] is stored, but Gantry does not enforce it"));
    }
}

/// Checks that the caller may write or delete an object that limits its namespace. Other kinds need nothing.
pub(crate) fn authorize(write: &Write<'_>, resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if !matches!(resource.built_in_kind(), "LimitRange" | "ResourceQuota") {
        return Ok(());
    }
    let update = Attributes::new(UPDATE, Kind::Namespace.plural(), Scope::Cluster).named(&key.namespace);
    let allowed = Authorizer::new(write.state().rbac()).authorize(write.principal, &update);
    allowed.map_err(|error| status_of(resource, &key.name, &error))
}

/// Sets each native limit that a quota has, or that `former` had, to the lowest.
pub(super) fn apply(write: &mut Write<'_>, resource: &ResourceType, former: &Value) -> Result<(), Status> {
    let namespace = Name::new(former.text("metadata.namespace")).map_err(Status::internal)?;
    let state = write.state().clone();
    let quotas = active(&state, "ResourceQuota", namespace.as_str());
    let lowest = |name: &str, current: Option<u64>| {
        let limits = quotas.iter().filter_map(|quota| limit(quota, name));
        limits
            .min()
            .or_else(|| current.filter(|_| limit(former, name).is_none()))
    };
    let mut settings = state.namespace(&namespace).cloned().unwrap_or_default();
    let before = settings.quota;
    settings.quota.replicas = lowest("pods", before.replicas);
    settings.quota.cpu = lowest("limits.cpu", before.cpu.map(|cpu| cpu.0)).map(MilliCpu);
    settings.quota.memory = lowest("limits.memory", before.memory.map(|memory| memory.0)).map(ByteSize);
    if settings.quota == before {
        return Ok(());
    }
    let failed = |error| status_of(resource, former.text("metadata.name"), &error);
    let spec = Spec::Namespace(settings);
    let admitted = match state.resource(&ResourceKey::new(Kind::Namespace, "", namespace.as_str())) {
        Some(stored) => {
            let metadata = stored.metadata.clone();
            resources::update(&state, write.env, &Resource { metadata, spec }, 0)
        }
        None => resources::create(&state, write.env, &Resource::new(None, namespace.clone(), spec)),
    };
    write.add(admitted.map_err(failed)?.transaction)
}

/// The status has only the limits that are enforced.
pub(super) fn status(state: &State, quota: &Value) -> Value {
    let mut status = json!({});
    let Ok(namespace) = Name::new(quota.text("metadata.namespace")) else {
        return status;
    };
    let usage = policy::quota_usage(state, &namespace);
    let [reserved_cpu, reserved_memory] = policy::reservation_usage(state, &namespace);
    for (key, hard) in quota.string_map("spec.hard") {
        let used = match quantity(quota, &key) {
            Some("pods") => usage.replicas.unwrap_or(0).to_string(),
            Some("requests.cpu") => Quantity::from_milli(reserved_cpu).to_string(),
            Some("requests.memory") => Quantity::from_bytes(reserved_memory).to_string(),
            Some("limits.cpu") => Quantity::from_milli(usage.cpu.map_or(0, |cpu| cpu.0)).to_string(),
            Some(_) => Quantity::from_bytes(usage.memory.map_or(0, |memory| memory.0)).to_string(),
            None => continue,
        };
        status["hard"][key.as_str()] = hard.into();
        status["used"][key.as_str()] = used.into();
    }
    status
}
