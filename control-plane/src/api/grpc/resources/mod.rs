//! `gantry.api.v1.Resources`: reads and writes resources of every kind.
//!
//! **Invariant:** a write is checked for privilege escalation on the view that it is decided on.

mod list;
mod namespaces;
mod replicas;
mod selection;
mod services;
pub(super) mod views;
mod watch;

use std::sync::Arc;

use gantry_auth::Authorizer;
use gantry_env::Env;
use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_kube_translate::{ObjectKey, Write, document, native_quota};
use gantry_leader::admission::resources::{self, Admitted};
use gantry_leader::admission::{Decision, frontends};
use gantry_model::ApiError;
use gantry_model::resource::{Kind, Quota, Resource, ResourceKey, TRAEFIK_GROUP};
use gantry_proto::api;
use gantry_proto::api::resources_server::Resources;
use gantry_state::{Key, State};
use tonic::{Request, Response};

use self::services::Verb;
use self::views::View;
use super::{RpcResult, respond};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::watch_engine::ResponseStream;
use crate::operations::data;

/// The resources service of one server.
pub struct ResourcesService {
    context: Arc<Context>,
}

impl ResourcesService {
    /// Creates the service.
    #[must_use]
    pub const fn new(context: Arc<Context>) -> Self {
        Self { context }
    }

    /// Creates or updates a resource; `admit` also receives the expected version.
    async fn write<F>(&self, request: api::WriteRequest, admit: F) -> Result<api::Resource, ApiError>
    where
        F: Fn(&State, &dyn Env, &Resource, u64) -> Result<Admitted, ApiError> + Sync,
    {
        let call = Call::required()?;
        let missing = || ApiError::invalid("resource", "is required");
        let message = request.resource.ok_or_else(missing)?;
        let version = message.resource_version();
        let quota = message.quota();
        let requested = Resource::try_from(message)?;
        let decide = |state: &State| -> Result<Admitted, ApiError> {
            let admitted = admit(state, self.context.env.as_ref(), &requested, version)?;
            frontends::check_server_ports(state, &admitted.resource, &self.context.server_ports())?;
            let authorizer = Authorizer::new(state.rbac());
            authorizer.check_escalation(&call.principal, &admitted.resource)?;
            if let Some(stored) = state.resource(&requested.key()) {
                authorizer.check_owners(&call.principal, stored, &admitted.resource)?;
            }
            Ok(admitted)
        };
        Ok(at_version(self.commit(request.dry_run, quota, decide).await?))
    }

    async fn edit_data(&self, request: &api::UpdateDataRequest) -> Result<api::Resource, ApiError> {
        Call::required()?;
        let key = ResourceKey::new(Kind::try_from(request.kind())?, &request.namespace, &request.name);
        let decide = |state: &State| -> Result<Admitted, ApiError> {
            let edited = data::edit(resources::find(state, &key)?, request)?;
            resources::update(state, self.context.env.as_ref(), &edited, request.resource_version)
        };
        Ok(at_version(self.commit(false, None, decide).await?))
    }

    async fn delete_resource(&self, request: api::DeleteRequest) -> Result<api::Resource, ApiError> {
        Call::required()?;
        match request.kind() {
            api::Kind::Service => return services::delete(&self.context, &request).await,
            api::Kind::Replica | api::Kind::Revision | api::Kind::Node => {
                return Err(ApiError::invalid("kind", "resources of this kind are read-only"));
            }
            _ => {}
        }
        let key = ResourceKey::new(Kind::try_from(request.kind())?, &request.namespace, &request.name);
        let key = key.with_type(request.kind().generic_type(request.generic_type.as_ref())?);
        let decide = |state: &State| -> Result<Admitted, ApiError> {
            let env = self.context.env.as_ref();
            match request.orphan {
                true => resources::delete_and_orphan(state, env, &key, request.resource_version),
                false => resources::delete(state, env, &key, request.resource_version),
            }
        };
        Ok(self.commit(request.dry_run, None, decide).await?.0)
    }

    /// Returns the resource with its previous version, and the revision of the write if there was one. `quota` is a namespace's new one.
    async fn commit<F>(
        &self,
        dry_run: bool,
        quota: Option<Quota>,
        admit: F,
    ) -> Result<(api::Resource, Option<u64>), ApiError>
    where
        F: Fn(&State) -> Result<Admitted, ApiError> + Sync,
    {
        let call = Call::required()?;
        let mut response = api::Resource::default();
        let decide = |state: &State| -> Result<Decision, ApiError> {
            let mut admitted = admit(state)?;
            reject_document(state, &admitted.resource.key())?;
            let version = state.modified(&Key::Resource(admitted.resource.key()));
            let mut view = View::of(&self.context.raft, state.clone());
            if admitted.resource.kind() == Kind::Namespace {
                let mut write = Write::new(state, self.context.env.as_ref(), &call.principal, &[]);
                native_quota::write_settings(
                    &mut write,
                    &admitted.resource.metadata.name,
                    admitted.transaction,
                    quota,
                )?;
                view.state = write.state().clone();
                admitted.transaction = write.finish().0;
            }
            // The permission to write a secret does not include reading it.
            response = view.stored(&admitted.resource, version).redacted();
            Ok(Decision::from(admitted.transaction))
        };
        let committed = self.context.commit_unless(dry_run, decide).await?;
        let is_written = !dry_run && !committed.decision.transaction.ops.is_empty();
        Ok((response, is_written.then_some(committed.revision)))
    }
}

#[tonic::async_trait]
impl Resources for ResourcesService {
    type WatchStream = ResponseStream<api::WatchEvent>;

    async fn get(&self, request: Request<api::GetRequest>) -> RpcResult<api::Resource> {
        list::get(&self.context, request.get_ref()).await.map(Response::new)
    }

    async fn list(&self, request: Request<api::ListRequest>) -> RpcResult<api::ListResponse> {
        list::list(&self.context, request.get_ref()).await.map(Response::new)
    }

    async fn watch(&self, request: Request<api::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let events = watch::start(&self.context, request.into_inner()).await?;
        Ok(Response::new(events))
    }

    async fn create(&self, request: Request<api::WriteRequest>) -> RpcResult<api::Resource> {
        let request = request.into_inner();
        respond(match services::is_service(&request) {
            true => services::write(&self.context, Verb::Create, request).await,
            false => self.write(request, create).await,
        })
    }

    async fn update(&self, request: Request<api::WriteRequest>) -> RpcResult<api::Resource> {
        let request = request.into_inner();
        respond(match services::is_service(&request) {
            true => services::write(&self.context, Verb::Update, request).await,
            false if replicas::is_replica(&request) => replicas::update(&self.context, request).await,
            false => self.write(request, resources::update).await,
        })
    }

    async fn update_data(&self, request: Request<api::UpdateDataRequest>) -> RpcResult<api::Resource> {
        respond(self.edit_data(request.get_ref()).await)
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> RpcResult<api::Resource> {
        respond(self.delete_resource(request.into_inner()).await)
    }
}

/// Gives a resource the version of its write, if there was one.
fn at_version((mut response, written_at): (api::Resource, Option<u64>)) -> api::Resource {
    if let (Some(metadata), Some(revision)) = (&mut response.metadata, written_at) {
        metadata.resource_version = revision;
    }
    response
}

fn create(state: &State, env: &dyn Env, requested: &Resource, _version: u64) -> Result<Admitted, ApiError> {
    resources::create(state, env, requested)
}

/// Rejects a write to a generic resource that stores a Kubernetes object, which would bypass its validation and webhooks.
/// Leases have no effect.
fn reject_document(state: &State, key: &ResourceKey) -> Result<(), ApiError> {
    let Some(generic) = &key.generic_type else {
        return Ok(());
    };
    let is_document = match document::built_in_type(generic) {
        Some(built_in) => built_in.built_in_kind() != KubeKind::Lease,
        // Their definitions may be installed later, and Gantry then trusts what the server has recorded in their objects.
        None if is_group_of_kubernetes(generic.group.as_str()) || generic.group.as_str() == TRAEFIK_GROUP => true,
        None => {
            let definitions = ResourceType::named(KubeKind::CustomResourceDefinition);
            let name = ObjectKey::new("", format!("{}.{}", generic.kind, generic.group));
            document::stored(state, definitions, &name).is_some()
        }
    };
    if !is_document {
        return Ok(());
    }
    let error = ApiError::invalid(key.to_string(), "is a Kubernetes object");
    Err(error.hint("change it through the Kubernetes API"))
}

/// Returns whether the Kubernetes project owns an API group.
fn is_group_of_kubernetes(group: &str) -> bool {
    let is_within = |domain: &&str| group == *domain || group.ends_with(&format!(".{domain}"));
    ["k8s.io", "x-k8s.io", "kubernetes.io"].iter().any(is_within)
}
