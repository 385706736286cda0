//! The admission of applications, which `Apply`, `Plan` and the writes of single services share.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use gantry_leader::admission::empty_volumes::{self, Visibility};
use gantry_leader::admission::{self, Decision};
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::{Convert, api};
use gantry_state::State;
use prost::Message;

use super::messages;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::{Context, Cost};
use crate::registry::resolve_cluster_reference;

/// Number of retries, and their interval, when an external volume is unknown. Nodes report new volumes immediately.
const VOLUME_RETRIES_MAX: u32 = 10;
const VOLUME_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An apply is expensive for any caller above this size in bytes, or this number of services.
const LARGE_BYTES: usize = 64 << 10;
const LARGE_SERVICES: usize = 64;

/// An apply can be cheap for any caller up to this size in bytes and number of services, in a namespace with this many services.
const SMALL_BYTES: usize = 4 << 10;
const SMALL_SERVICES: usize = 4;
const SMALL_NAMESPACE_SERVICES: usize = 256;

/// Serves `Cluster.Apply`.
pub async fn apply(context: &Context, request: api::ApplyRequest) -> Result<api::ApplyReply, ApiError> {
    let bytes = request.encoded_len();
    let mut application = if bytes > LARGE_BYTES {
        let message = request.application;
        context
            .isolation
            .run(Cost::High, move || decode(context, message))
            .await?
    } else {
        decode(context, request.application)?
    };
    let orphans = request
        .deferred_orphans
        .iter()
        .map(|name| lookup::name(name, "service"));
    let orphans = orphans.collect::<Result<BTreeSet<Name>, ApiError>>()?;
    application.unselected.extend(orphans.iter().cloned());
    let cost = estimate_cost(context, &application, bytes, request.prune);
    let author = Call::current()
        .map(|call| call.principal.name.clone())
        .unwrap_or_default();
    let mut release = None;
    let mut retries = 0;
    let committed = loop {
        let mut missing_volume = None;
        let decide = |state: &State| {
            if request.create_only {
                require_absent(state, &application)?;
            }
            admission::require_project_files(state, &application)?;
            let mut decision = admit(context, state, &application, request.prune).inspect_err(|error| {
                missing_volume = admission::lacks_volume(state, &application, error).then(|| error.clone());
            })?;
            match request.no_start {
                true => admission::suspend::stop_created(state, &mut decision),
                false => admission::suspend::start_applied(state, &application, &mut decision),
            }
            let timeout = request.stop_timeout_seconds;
            admission::suspend::set_stop_timeout(state, &mut decision, &application.namespace, &[], timeout);
            // `gantry service create` adds a service that no manifest has.
            if !request.create_only {
                release = admission::releases::record_apply(state, &application, &orphans, &author, &mut decision);
            }
            Ok::<Decision, ApiError>(decision)
        };
        let outcome = context.commit_at_cost(cost, request.dry_run, decide).await;
        match outcome {
            Err(error) if missing_volume.as_ref() == Some(&error) && retries < VOLUME_RETRIES_MAX => retries += 1,
            committed => break committed?,
        }
        tokio::time::sleep(VOLUME_RETRY_INTERVAL).await;
    };
    Ok(api::ApplyReply {
        changes: messages::changes(&committed.decision.changes),
        revision: committed.revision,
        release: release.unwrap_or_default(),
    })
}

/// The transaction requires the names of new services to be free, so a concurrent creation repeats this check.
fn require_absent(state: &State, application: &Application) -> Result<(), ApiError> {
    let mut names = application.services.keys();
    match names.find_map(|name| state.service_named(&application.namespace, name)) {
        // Admission explains a deletion that has not finished.
        Some(service) if !service.deleting => {
            let error = ApiError::new(ErrorCode::AlreadyExists, service.object(), "already exists");
            Err(error.hint("change it with `gantry service update`, or choose another name"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Estimates the cost of admitting an application from a request of `bytes`.
fn estimate_cost(context: &Context, application: &Application, bytes: usize, prune: bool) -> Cost {
    let services = &application.services;
    if bytes > LARGE_BYTES || services.len() > LARGE_SERVICES {
        return Cost::High;
    }
    // These are compared with other services, so their cost does not depend on the request alone.
    let is_independent = |spec: &ServiceSpec| {
        let mut containers = spec.containers();
        spec.ports.is_empty()
            && spec.ingress.is_empty()
            && containers.all(|container| container.mounts.is_empty() && container.project_mounts.is_empty())
    };
    let is_small = || {
        let state = context.raft.state();
        let stored = state
            .services_in(&application.namespace)
            .take(SMALL_NAMESPACE_SERVICES + 1)
            .count();
        bytes <= SMALL_BYTES && services.len() <= SMALL_SERVICES && stored <= SMALL_NAMESPACE_SERVICES
    };
    let has_data = !application.configs.is_empty() || !application.secrets.is_empty();
    if Cost::of_caller() == Cost::Low || (!prune && !has_data && services.values().all(is_independent) && is_small()) {
        Cost::Low
    } else {
        Cost::High
    }
}

/// Decodes an application and resolves its images.
pub fn decode(context: &Context, message: Option<api::Application>) -> Result<Application, ApiError> {
    let missing = || ApiError::invalid("application", "is missing from the request");
    let mut application = Application::from_proto(message.ok_or_else(missing)?)?;
    for spec in application.services.values_mut() {
        resolve_images(context, spec);
    }
    Ok(application)
}

/// Replaces references to the cluster's own registry with the names of cluster images. A public registry may have such a name too, so
/// they are never pulled.
pub fn resolve_images(context: &Context, spec: &mut ServiceSpec) {
    let mut renamed = Vec::new();
    for (image, _) in spec.images_mut() {
        if let Some(resolved) = resolve_cluster_reference(context, image) {
            renamed.push((std::mem::replace(image, resolved.clone()), resolved));
        }
    }
    for (written, resolved) in renamed {
        spec.image_pull.images.remove(&written);
        spec.image_pull.forbid_pull(&resolved);
    }
}

/// Runs admission for an application.
pub fn admit(context: &Context, state: &State, application: &Application, prune: bool) -> Result<Decision, ApiError> {
    let server_ports = context.server_ports();
    let application = &*without_claimed_sources(state, application);
    let admitted = admission::apply_request(state, context.env.as_ref(), application, prune, &server_ports);
    let has_host_access = Call::current().is_some_and(|call| call.has_host_access);
    let mut decision = admitted.map_err(|error| {
        admission::policy::foreign_volume_denial(state, application, has_host_access).unwrap_or(error)
    })?;
    let visibility = match has_host_access {
        true => Visibility::Cluster,
        false => Visibility::Namespace,
    };
    empty_volumes::warn(state, application, visibility, &mut decision);
    Ok(decision)
}

/// Removes the `source` of each spec that changes what replicas run. Webhooks and policies would take it for a description of those.
fn without_claimed_sources<'a>(state: &State, application: &'a Application) -> Cow<'a, Application> {
    if application.services.values().all(|spec| spec.source.is_empty()) {
        return Cow::Borrowed(application);
    }
    let mut stripped = application.clone();
    for (name, spec) in &mut stripped.services {
        let existing = state.service_named(&application.namespace, name);
        if existing.is_none_or(|service| service.spec.replaces_replicas(spec)) {
            spec.source = Default::default();
        }
    }
    Cow::Owned(stripped)
}
