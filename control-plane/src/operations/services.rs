//! Operations on one service: scale, update, roll back, restart, and control its rollout or schedule.

use gantry_env::Env;
use gantry_leader::admission::{self, Decision, ServiceEdit};
use gantry_model::ApiError;
use gantry_model::object::Service;
use gantry_model::spec::{Resources, UpdateConfig};
use gantry_proto::Convert;
use gantry_proto::api::control_replica_request::Action as ReplicaAction;
use gantry_proto::api::{self, ControlCronJobRequest, ControlRolloutRequest, ServiceReply};
use gantry_state::State;

use super::actions;
use crate::context::Context;
use crate::context::confidential::visible_service;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::registry::resolve_cluster_reference;

/// Serves `Cluster.ScaleService`.
pub async fn scale(context: &Context, request: &api::ScaleServiceRequest) -> Result<ServiceReply, ApiError> {
    let decide = |state: &State, env: &dyn Env, service: &Service| match request.until_apply {
        true => admission::scale_until_apply(state, env, service, request.replicas),
        false => admission::scale(state, env, service, request.replicas),
    };
    change(context, &request.namespace, &request.service, decide).await
}

/// Serves `Cluster.UpdateService`.
pub async fn update(context: &Context, request: &api::UpdateServiceRequest) -> Result<ServiceReply, ApiError> {
    let mut edit = decode_edit(request)?;
    if let Some(image) = &mut edit.image
        && let Some(resolved) = resolve_cluster_reference(context, image)
    {
        *image = resolved;
        edit.is_cluster_image = true;
    }
    let decide = |state: &State, env: &dyn Env, service: &Service| admission::edit_service(state, env, service, &edit);
    change(context, &request.namespace, &request.service, decide).await
}

/// Serves `Cluster.RollbackService`.
pub async fn roll_back(context: &Context, request: &api::RollbackServiceRequest) -> Result<ServiceReply, ApiError> {
    let revision = request.to_revision;
    let decide = |state: &State, env: &dyn Env, service: &Service| admission::rollback(state, env, service, revision);
    change(context, &request.namespace, &request.service, decide).await
}

/// Serves `Cluster.RestartService`.
pub async fn restart(context: &Context, request: &api::ServiceRequest) -> Result<ServiceReply, ApiError> {
    let edit = ServiceEdit {
        restart: true,
        ..ServiceEdit::default()
    };
    let decide = |state: &State, env: &dyn Env, service: &Service| {
        let mut decision = admission::edit_service(state, env, service, &edit)?;
        let timeout = request.stop_timeout_seconds;
        admission::suspend::set_stop_timeout(state, &mut decision, &service.namespace, &[], timeout);
        Ok(decision)
    };
    change(context, &request.namespace, &request.service, decide).await
}

/// Serves `Cluster.ControlReplica`.
pub async fn control_replica(
    context: &Context,
    request: &api::ControlReplicaRequest,
) -> Result<api::ApplyReply, ApiError> {
    let resources = Option::<Resources>::from_proto(request.resources.clone())?.unwrap_or_default();
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let env = context.env.as_ref();
        let service = lookup::service(state, &request.namespace, &request.service)?;
        let replica = request.replica.parse().ok().and_then(|id| state.replica(id));
        let Some(replica) = replica.filter(|replica| replica.service == service.id) else {
            let reason = format!("has no replica {}", request.replica);
            return Err(ApiError::not_found(service.object(), reason));
        };
        match request.action() {
            ReplicaAction::Stop => admission::suspend::stop_replica(state, env, replica, request.stop_timeout_seconds),
            ReplicaAction::Start => admission::suspend::start_replica(state, env, replica),
            ReplicaAction::Remove => admission::suspend::remove_replica(state, env, replica),
            ReplicaAction::Resize => admission::in_place::resize(state, env.now(), replica, resources.clone()),
            ReplicaAction::Unspecified => Err(ApiError::invalid("action", "is required")),
        }
    };
    let committed = context.commit(decide).await?;
    Ok(api::ApplyReply {
        changes: super::messages::changes(&committed.decision.changes),
        revision: committed.revision,
        ..api::ApplyReply::default()
    })
}

/// Serves `Cluster.ControlRollout`.
pub async fn control_rollout(context: &Context, request: &ControlRolloutRequest) -> Result<ServiceReply, ApiError> {
    let action = actions::rollout_action(request.action())?;
    let decide =
        |state: &State, env: &dyn Env, service: &Service| admission::rollout_action(state, env, service, action);
    change(context, &request.namespace, &request.service, decide).await
}

/// Serves `Cluster.ControlCronJob`. If that starts a run, the reply has the run.
pub async fn control_cron_job(context: &Context, request: &ControlCronJobRequest) -> Result<ServiceReply, ApiError> {
    let action = actions::cron_action(request.action())?;
    let mut run = None;
    let decide = |state: &State, env: &dyn Env, service: &Service| {
        let (decision, name) = admission::control_cron(state, env, service, action)?;
        run = name;
        Ok(decision)
    };
    let reply = change(context, &request.namespace, &request.service, decide).await?;
    let (namespace, _) = lookup::qualify(&request.namespace, &request.service);
    match run {
        Some(name) => current(context, namespace, name.as_str(), Vec::new()).await,
        None => Ok(reply),
    }
}

/// Commits a decision about one service and returns the updated service.
async fn change<F>(context: &Context, namespace: &str, name: &str, mut decide: F) -> Result<ServiceReply, ApiError>
where
    F: FnMut(&State, &dyn Env, &Service) -> Result<Decision, ApiError> + Send,
{
    let committing = context.commit(|state| {
        let service = lookup::service(state, namespace, name)?;
        Call::required()?.check_audited(&service.namespace, service.object())?;
        if service.deleting {
            return Err(ApiError::conflict(service.object(), "is being deleted"));
        }
        decide(state, context.env.as_ref(), service)
    });
    let warnings = committing.await?.decision.warnings();
    current(context, namespace, name, warnings).await
}

async fn current(
    context: &Context,
    namespace: &str,
    name: &str,
    warnings: Vec<String>,
) -> Result<ServiceReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let service = lookup::service(&state, namespace, name)?;
    let service = Some(
        visible_service(Call::current().as_deref(), &state, service)
            .as_ref()
            .to_proto(),
    );
    Ok(ServiceReply { service, warnings })
}

fn decode_edit(request: &api::UpdateServiceRequest) -> Result<ServiceEdit, ApiError> {
    let constraints = |texts: &[String]| {
        let parse = |text: &String| {
            text.parse()
                .map_err(|error| ApiError::invalid(format!("constraint {text}"), format!("{error}")))
        };
        texts.iter().map(parse).collect::<Result<Vec<_>, ApiError>>()
    };
    let update = request.update_config.clone().map(UpdateConfig::from_proto).transpose();
    let update = update.map_err(|error| error.within("update_config"))?;
    Ok(ServiceEdit {
        image: request.image.clone(),
        is_cluster_image: false,
        environment: request.environment.clone(),
        update,
        constraints_add: constraints(&request.constraints_add)?,
        constraints_remove: constraints(&request.constraints_remove)?,
        restart: false,
    })
}
