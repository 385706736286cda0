//! `Resources.Update` of a replica, which changes only its metadata and conditions.

use gantry_auth::resource::SERVICES;
use gantry_auth::verb::DELETE;
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_kube_translate::{Write, reconfigure};
use gantry_leader::admission::{Decision, owners, replicas};
use gantry_model::object::{MapDiff, Replica, ReplicaExtra, ReplicaMetadata};
use gantry_model::resource::{LABEL_SERVICE, ObjectMeta};
use gantry_model::{ApiError, Uid};
use gantry_proto::{Convert, api};
use gantry_state::{Key, State, Transaction};

use super::views::{View, versioned};
use crate::context::Context;
use crate::context::current_call::Call;

/// Returns whether a request writes a replica.
pub fn is_replica(request: &api::WriteRequest) -> bool {
    let spec = request.resource.as_ref().and_then(|resource| resource.spec.as_ref());
    matches!(spec, Some(api::resource::Spec::Replica(_)))
}

/// Updates the replica of a request for which [`is_replica`] holds.
pub async fn update(context: &Context, request: api::WriteRequest) -> Result<api::Resource, ApiError> {
    let call = Call::required()?;
    let resource = request.resource.unwrap_or_default();
    let version = resource.resource_version();
    let missing = || ApiError::invalid("metadata", "is required");
    let requested = ObjectMeta::try_from(resource.metadata.ok_or_else(missing)?)?;
    let extra = match resource.spec {
        Some(api::resource::Spec::Replica(replica)) => replica.extra,
        _ => None,
    };
    let extra = ReplicaExtra::from_proto(extra).map_err(|error| error.within("replica.extra"))?;
    let ports = context.server_ports();
    let mut decided_on = State::default();
    let decide = |state: &State| -> Result<Decision, ApiError> {
        decided_on = state.clone();
        let replica = named(state, &requested)?;
        let mut metadata = own_metadata(state, replica, &requested)?;
        metadata.conditions.clone_from(&extra.metadata.conditions);
        // Status reports since the caller's read are no conflict.
        if version != 0 && !(metadata.version..=state.revision()).contains(&version) {
            let error = ApiError::conflict(replica.object(), "was modified since it was read");
            return Err(error.hint("read it again and retry"));
        }
        if metadata.owners != replica.metadata().owners {
            let scope = Scope::of(replica.namespace.as_str());
            let delete = Attributes::new(DELETE, SERVICES, scope).named(replica.service_name.as_str());
            Authorizer::new(state.rbac()).authorize(&call.principal, &delete)?;
        }
        let has_controller = !metadata.owners.is_empty();
        let is_relabeled = metadata.labels != replica.metadata().labels;
        let mut decision = replicas::set_metadata(state, context.env.as_ref(), replica, metadata, has_controller)?;
        if is_relabeled {
            // The labels decide which PodDisruptionBudgets protect its service.
            let mut write = Write::new(state, context.env.as_ref(), &call.principal, &ports);
            let added = write.add(decision.transaction);
            let reconfigured = added.and_then(|()| reconfigure(&mut write, replica.service));
            reconfigured.map_err(|status| ApiError::invalid(replica.object(), status.message))?;
            decision.transaction = write.finish().0;
        }
        Ok(decision)
    };
    let committed = context.commit_unless(request.dry_run, decide).await?;
    let transaction = &committed.decision.transaction;
    let id = named(&decided_on, &requested)?.id;
    let version = match request.dry_run || transaction.ops.is_empty() {
        true => decided_on.modified(&Key::Replica(id)),
        false => committed.revision,
    };
    let mut result = decided_on;
    let effects = Transaction::new(transaction.at, transaction.ops.clone());
    result.apply_or_reject(result.revision() + 1, 0, &effects);
    let view = View::of(&context.raft, result);
    let replica = view.state.replica(id).ok_or_else(|| not_found(&requested))?;
    Ok(versioned(view.replica(replica), version))
}

/// Returns the replica `SERVICE.SLOT.ID`. The call was authorized for that name and namespace, so both must be its own.
fn named<'a>(state: &'a State, requested: &ObjectMeta) -> Result<&'a Replica, ApiError> {
    let id = requested
        .name
        .as_str()
        .rsplit('.')
        .next()
        .and_then(|id| id.parse().ok());
    let is_requested = |replica: &&Replica| {
        let own = replica.object_meta(&Default::default());
        own.namespace == requested.namespace && own.name == requested.name
    };
    let replica = id.and_then(|id| state.replica(id)).filter(is_requested);
    replica.ok_or_else(|| not_found(requested))
}

fn not_found(requested: &ObjectMeta) -> ApiError {
    ApiError::not_found(format!("replica {}", requested.name), "not found")
}

/// Returns how the requested metadata differs from what the replica has through its template and its service.
fn own_metadata(state: &State, replica: &Replica, requested: &ObjectMeta) -> Result<ReplicaMetadata, ApiError> {
    let service = state.service(replica.service);
    let revision = state.revision_without_changes(replica);
    let (service, revision) = service.zip(revision).ok_or_else(|| not_found(requested))?;
    if service.metadata.single_replica.is_some() && !owners::has_released_replica(service) {
        let error = ApiError::invalid(replica.object(), "has the metadata of a stored Pod");
        return Err(error.hint("change it through the Kubernetes API"));
    }
    let mut template = revision.spec.template.labels.clone();
    template.remove(LABEL_SERVICE);
    let mut labels = requested.labels.clone();
    labels.retain(|key, value| key != LABEL_SERVICE || value != service.name.as_str());
    let mut metadata = replica.metadata().clone();
    metadata.labels = MapDiff::between(&template, &labels);
    metadata.annotations.set.clone_from(&requested.annotations);
    metadata.owners.clone_from(&requested.owners);
    metadata.owners.retain(|owner| owner.uid != Uid(service.id.0));
    metadata.finalizers.clone_from(&requested.finalizers);
    Ok(metadata)
}
