//! `Resources.Create`, `Update` and `Delete` of a service.
//!
//! **Invariant:** a write goes through the admission, the policy checks and the audit of `Cluster.Apply` or `Cluster.Delete`.

use gantry_auth::resource::SERVICES;
use gantry_auth::verb::DELETE;
use gantry_auth::{Attributes, Authorizer, Scope};
use gantry_leader::admission::{self, Decision, DeleteScope, owners};
use gantry_model::object::Service;
use gantry_model::resource::ObjectMeta;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ErrorCode, Name, Uid};
use gantry_proto::{Convert, api};
use gantry_raft::Topic;
use gantry_state::{Key, State, Table, Transaction};

use super::views::{View, versioned};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::operations::applications;

/// Whether a write needs the service to exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
}

/// Returns whether a request writes a service.
pub fn is_service(request: &api::WriteRequest) -> bool {
    let spec = request.resource.as_ref().and_then(|resource| resource.spec.as_ref());
    matches!(spec, Some(api::resource::Spec::Service(_)))
}

/// Creates or updates the service of a request for which [`is_service`] holds.
pub async fn write(context: &Context, verb: Verb, request: api::WriteRequest) -> Result<api::Resource, ApiError> {
    let required = |field: &str| ApiError::invalid(field, "is required");
    let resource = request.resource.unwrap_or_default();
    let version = resource.resource_version();
    let metadata = ObjectMeta::try_from(resource.metadata.ok_or_else(|| required("metadata"))?)?;
    let namespace = metadata
        .namespace
        .as_ref()
        .ok_or_else(|| required("metadata.namespace"))?;
    let name = &lookup::name(metadata.name.as_str(), "service")?;
    let Some(api::resource::Spec::Service(api::Service { spec: Some(spec), .. })) = resource.spec else {
        return Err(required("service.spec"));
    };
    let requested = ServiceSpec::from_proto(spec).map_err(|error| error.within("service.spec"))?;
    let mut spec = requested.clone();
    applications::resolve_images(context, &mut spec);
    let call = Call::required()?;
    let decide = |view: &View| -> Result<Decision, ApiError> {
        let existing = view.state.service_named(namespace, name);
        match (verb, existing) {
            (Verb::Create, None) => {}
            (Verb::Create, Some(existing)) => {
                return Err(ApiError::new(
                    ErrorCode::AlreadyExists,
                    existing.object(),
                    "already exists",
                ));
            }
            (Verb::Update, _) => check_version(view, namespace, name, version)?,
        }
        // The garbage collector deletes a service with its owners.
        if existing.is_some_and(|service| service.metadata.owners != metadata.owners) {
            let delete = Attributes::new(DELETE, SERVICES, Scope::of(namespace.as_str())).named(name.as_str());
            Authorizer::new(view.state.rbac()).authorize(&call.principal, &delete)?;
        }
        // The spec of a deleted service cannot change, but its finalizers can be removed.
        let mut decision = if existing.is_some_and(|service| service.deleting && *service.spec == requested) {
            Decision::from(Transaction::new(context.env.now(), Vec::new()))
        } else {
            let application = admission::application_of(&view.state, namespace, name, &spec);
            admission::require_project_files(&view.state, &application)?;
            applications::admit(context, &view.state, &application, false)?
        };
        owners::set_service_metadata(&view.state, &metadata, &mut decision.transaction)?;
        Ok(decision)
    };
    commit(context, request.dry_run, (namespace, name), decide).await
}

/// Starts the deletion of a service. It disappears once its replicas have stopped and it has no finalizers.
pub async fn delete(context: &Context, request: &api::DeleteRequest) -> Result<api::Resource, ApiError> {
    let namespace = &lookup::name(&request.namespace, "namespace")?;
    let name = &lookup::name(&request.name, "service")?;
    let scope = DeleteScope::Named(vec![name.clone()]);
    let decide = |view: &View| -> Result<Decision, ApiError> {
        check_version(view, namespace, name, request.resource_version)?;
        let mut decision = admission::delete(&view.state, context.env.as_ref(), namespace, &scope)?;
        if request.orphan {
            let uid = Uid(named(&view.state, namespace, name)?.id.0);
            owners::orphan_dependents(&view.state, uid, &mut decision.transaction);
        }
        Ok(decision)
    };
    commit(context, request.dry_run, (namespace, name), decide).await
}

/// Commits a decision and returns the service that results from it.
async fn commit(
    context: &Context,
    is_dry_run: bool,
    (namespace, name): (&Name, &Name),
    decide: impl Fn(&View) -> Result<Decision, ApiError> + Sync,
) -> Result<api::Resource, ApiError> {
    let mut view = View::of(&context.raft, State::default());
    let committed = context.commit_unless(is_dry_run, |state| {
        view = View::of(&context.raft, state.clone());
        decide(&view)
    });
    let committed = committed.await?;
    let written = committed.decision.transaction.ops.iter().rev().find_map(|op| {
        let service = op.service()?;
        (service.namespace == *namespace && service.name == *name).then_some(service)
    });
    let service = written.map_or_else(|| named(&view.state, namespace, name), Ok)?;
    let stored = view.state.get(&Key::Service(service.id));
    let version = match written.is_some() && !is_dry_run {
        true => committed.revision,
        false => stored.map_or(0, |stored| view.version_of(api::Kind::Service, stored)),
    };
    Ok(versioned(view.service(service), version))
}

fn named<'a>(state: &'a State, namespace: &Name, name: &Name) -> Result<&'a Service, ApiError> {
    let not_found = || ApiError::not_found(format!("service {namespace}/{name}"), "not found");
    state.service_named(namespace, name).ok_or_else(not_found)
}

/// Checks that the service exists and, unless `expected` is 0, that its spec and metadata are the same as at that version. What only
/// the cluster writes, such as the status and the progress of a rollout, may have changed.
fn check_version(view: &View, namespace: &Name, name: &Name, expected: u64) -> Result<(), ApiError> {
    let service = named(&view.state, namespace, name)?;
    let key = Key::Service(service.id);
    let was_same = || {
        view.history.after(&[Topic::Table(Table::Service)], expected, 1)?;
        let before = view.history.next_change(&key, expected)?.before?;
        let earlier = before.as_service()?;
        (earlier.spec == service.spec && earlier.object_meta() == service.object_meta()).then_some(())
    };
    let is_current = expected >= view.state.modified(&key) || was_same().is_some();
    if expected == 0 || (is_current && expected <= view.version) {
        return Ok(());
    }
    let error = ApiError::conflict(service.object(), "was modified since it was read");
    Err(error.hint("read it again and retry"))
}
