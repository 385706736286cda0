//! Submits the native calls that enter a replica as `CONNECT` requests for its pod.

use std::sync::Mutex;

use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_kube_translate::ObjectKey;
use gantry_kube_translate::workloads::pods::name_of;
use gantry_model::ApiError;
use gantry_model::object::Replica;
use gantry_state::State;
use serde_json::Value;

use super::{Admission, Submission, native_error};
use crate::context::Context;
use crate::context::current_call::Call;

/// Returns the kind of the options of a subresource that is a connection.
pub fn options_kind(resource: &ResourceType, subresource: &str) -> Option<String> {
    let suffix = match subresource {
        "attach" => "Attach",
        "exec" => "Exec",
        "portforward" => "PortForward",
        "proxy" => "Proxy",
        _ => return None,
    };
    let kind = Some(resource.built_in_kind()).filter(|kind| *kind != KubeKind::Other)?;
    Some(format!("{kind}{suffix}Options"))
}

/// Admits the current call as a connection to `attach`, `exec` or `portforward`. Returns the options if a webhook has changed them.
///
/// # Errors
/// `ErrorCode::Denied` if a webhook or policy denies it, or fails closed.
pub async fn admit_connection(
    context: &Context,
    state: &State,
    replica: &Replica,
    subresource: &str,
    mut options: Value,
) -> Result<Option<Value>, ApiError> {
    let call = Call::required()?;
    let resource = ResourceType::named(KubeKind::Pod);
    let key = ObjectKey::new(replica.namespace.as_str(), name_of(state, replica));
    let submission = Submission {
        operation: Operation::Connect,
        resource,
        subresource,
        namespace: &key.namespace,
        name: &key.name,
        controller: None,
        is_dry_run: false,
    };
    let warnings = Mutex::default();
    let Some(admission) = Admission::new(context, &call, state, submission, &warnings) else {
        return Ok(None);
    };
    options.set("apiVersion", "v1");
    options.set("kind", options_kind(resource, subresource));
    // kubectl always names the container, so policies expect that.
    if subresource != "portforward"
        && options.text("container").is_empty()
        && let Some(spec) = state.effective_spec(replica)
    {
        options.set("container", spec.template.first().name.as_str());
    }
    let mut admitted = options.clone();
    let result = admission.admit(&mut admitted).await;
    result.map_err(|status| native_error(resource, &key, &status))?;
    Ok((admitted != options).then_some(admitted))
}

/// Like [`admit_connection`], for a call that has no options to change.
///
/// # Errors
/// Also fails if a webhook changes them.
pub async fn check_connection(
    context: &Context,
    state: &State,
    replica: &Replica,
    subresource: &str,
    options: Value,
) -> Result<(), ApiError> {
    if admit_connection(context, state, replica, subresource, options)
        .await?
        .is_none()
    {
        return Ok(());
    }
    let reason = format!("an admission webhook changes the options of {subresource}, which this call does not have");
    Err(ApiError::denied(replica.object(), reason).hint("use kubectl"))
}
