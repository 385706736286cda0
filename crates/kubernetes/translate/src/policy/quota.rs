//! ResourceQuotas as the native quota of their namespace.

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
use crate::pod::amount;
use crate::{Write, status_of};

/// Returns the native quantity that a key of `spec.hard` limits: `pods`, `cpu` or `memory`. One on limits replaces one on requests.
fn quantity<'a>(quota: &Value, key: &'a str) -> Option<&'a str> {
    let name = key.strip_prefix("requests.").unwrap_or(key);
    match name {
        _ if !quota.items("spec.scopes").is_empty() || quota.has("spec.scopeSelector") => None,
        "pods" | "count/pods" => Some("pods"),
        "limits.cpu" | "limits.memory" => name.strip_prefix("limits."),
        "cpu" | "memory" => quota
            .at("spec.hard")
            .get(format!("limits.{name}"))
            .is_none()
            .then_some(name),
        _ => None,
    }
}

fn limit(quota: &Value, wanted: &str) -> Option<u64> {
    let entries = quota.at("spec.hard").as_object()?.iter();
    let own = entries.filter(|(key, _)| quantity(quota, key) == Some(wanted));
    own.filter_map(|(_, value)| amount(wanted, value)).min()
}

pub(super) fn warn(write: &mut Write<'_>, quota: &Value) {
    for key in quota.string_map("spec.hard").keys() {
        match quantity(quota, key) {
            None => write.warn(format!("spec.hard[{key}] is stored, but Gantry does not enforce it")),
            Some(name) if name != "pods" && !key.starts_with("limits.") => {
                write.warn(format!(
                    "spec.hard[{key}] is enforced like limits.{name}, so every container needs that limit"
                ));
            }
            Some(_) => {}
        }
    }
}

/// Sets each native limit that a quota has, or that `former` had, to the lowest. That needs the native permission.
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
    settings.quota.cpu = lowest("cpu", before.cpu.map(|cpu| cpu.0)).map(MilliCpu);
    settings.quota.memory = lowest("memory", before.memory.map(|memory| memory.0)).map(ByteSize);
    // The garbage collector would lift the limits on behalf of whoever has set the owner.
    let is_written = |quota: &&Value| quota.at("metadata.name") == former.at("metadata.name");
    let mut owned = quotas
        .iter()
        .filter(is_written)
        .filter(|quota| quota.has("metadata.ownerReferences"));
    if settings.quota == before
        && !owned.any(|quota| {
            ["pods", "cpu", "memory"]
                .iter()
                .any(|name| limit(quota, name).is_some())
        })
    {
        return Ok(());
    }
    let failed = |error| status_of(resource, former.text("metadata.name"), &error);
    let update = Attributes::new(UPDATE, Kind::Namespace.plural(), Scope::Cluster).named(namespace.as_str());
    Authorizer::new(state.rbac())
        .authorize(write.principal, &update)
        .map_err(failed)?;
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
    let namespace = Name::new(quota.text("metadata.namespace"));
    let usage = namespace
        .map(|name| policy::quota_usage(state, &name))
        .unwrap_or_default();
    let mut status = json!({});
    for (key, hard) in quota.string_map("spec.hard") {
        let used = match quantity(quota, &key) {
            Some("pods") => usage.replicas.unwrap_or(0).to_string(),
            Some("cpu") => Quantity::from_milli(usage.cpu.map_or(0, |cpu| cpu.0)).to_string(),
            Some(_) => Quantity::from_bytes(usage.memory.map_or(0, |memory| memory.0)).to_string(),
            None => continue,
        };
        status["hard"][key.as_str()] = hard.into();
        status["used"][key.as_str()] = used.into();
    }
    status
}
