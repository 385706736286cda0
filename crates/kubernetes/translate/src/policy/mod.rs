//! Autoscalers, disruption budgets, quotas and limit ranges. See `docs/reference/kubernetes/policies.md`.
//!
//! **Invariant:** a write of an autoscaler or budget changes only those settings of a service, so it replaces no pod.

pub(crate) mod autoscaler;
mod budget;
mod limits;
pub mod native_quota;
mod quota;
mod usage;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission;
use gantry_model::ServiceId;
use gantry_model::object::Service;
use gantry_model::resource::Kind;
use gantry_model::spec::{Mode, ServiceSpec};
use gantry_state::{Change, Key, State, Table};
use serde_json::Value;

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, appearance, document, status_of};

pub use autoscaler::usage::record_usage;
pub(crate) use budget::{EvictionError, request_eviction};
pub(crate) use limits::{LimitRanges, keep_defaults, limit_claim, show_defaults, with_defaults};
pub(crate) use quota::{Quotas, authorize};

/// The kinds that have a replica count.
const SCALED_KINDS: [KubeKind; 4] = [
    KubeKind::Deployment,
    KubeKind::StatefulSet,
    KubeKind::ReplicaSet,
    KubeKind::ReplicationController,
];

/// The handler of HorizontalPodAutoscalers and PodDisruptionBudgets.
pub(crate) struct Policies;

impl Handler for Policies {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Service),
            Source::Table(Table::Status),
            Source::Table(Table::Revision),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
        ]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let status = match resource.built_in_kind() {
            KubeKind::HorizontalPodAutoscaler => autoscaler::status(state, &object.value),
            _ => budget::status(state, &object.value),
        };
        object.value.set("status", status);
        let keys = services(state, &entry.key.namespace)
            .flat_map(|service| [Key::Service(service.id), Key::Status(service.id)]);
        object.version = keys.map(|key| state.modified(&key)).fold(object.version, u64::max);
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let (Key::Service(id) | Key::Status(id)) = change.key else {
            return document::entry_of(resource, &change.key).into_iter().collect();
        };
        let service = after.service(id).or_else(|| before.service(id));
        service.map_or_else(Vec::new, |service| {
            document::list(after, resource, Some(service.namespace.as_str()))
        })
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let mut stored = new.clone();
        if resource.built_in_kind() == KubeKind::HorizontalPodAutoscaler {
            if subresource.is_empty() {
                autoscaler::warn(write, new);
            }
            // Like its controller, the next rendering replaces a written status.
            stored.set_or_omit("status", autoscaler::usage::stored(write.state(), &ObjectKey::of(new)));
        } else {
            stored.set_or_omit("status", budget::stored_status(new));
        }
        document::put(write, resource, &stored)?;
        carry_out(write, old.unwrap_or(new))
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, options)?;
        carry_out(write, old)
    }
}

/// Updates the native settings after a change of an object. `former` is that object before, if it existed.
fn carry_out(write: &mut Write<'_>, former: &Value) -> Result<(), Status> {
    let ids: Vec<ServiceId> = services(write.state(), &ObjectKey::of(former).namespace)
        .map(|service| service.id)
        .collect();
    ids.into_iter().try_for_each(|id| reconfigure(write, id))
}

/// Sets the autoscaling and the disruption budget in the spec of a workload.
pub(crate) fn configure(
    write: &mut Write<'_>,
    namespace: &str,
    (kind, name): (KubeKind, &str),
    spec: &mut ServiceSpec,
) {
    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) {
        return;
    }
    let service = appearance::service_of(
        write.state(),
        ResourceType::named(kind),
        &ObjectKey::new(namespace, name),
    );
    budget::configure(write.state(), namespace, service.map(|service| service.id), spec);
    if SCALED_KINDS.contains(&kind) {
        autoscaler::configure(write, namespace, (kind, name), spec);
        budget::limit_updates(spec);
    }
}

/// Writes the service of a workload if its autoscaler or the disruption budgets that select it have changed.
///
/// # Errors
/// Fails if admission rejects the new spec.
pub fn reconfigure(write: &mut Write<'_>, id: ServiceId) -> Result<(), Status> {
    let state = write.state().clone();
    let service = state.service(id).filter(|service| !service.deleting);
    if let Some(job) = service.filter(|service| service.spec.mode.is_job()) {
        return budget::reconfigure_job(write, job);
    }
    let Some((service, owner)) = service.and_then(|service| Some((service, service.managing_owner()?))) else {
        return Ok(());
    };
    let (kind, name, _) = appearance::object_of(&state, service);
    let mut spec = ServiceSpec::clone(&service.spec);
    configure(write, service.namespace.as_str(), (kind, &name), &mut spec);
    if spec == *service.spec {
        return Ok(());
    }
    let application = admission::application_of(&state, &service.namespace, &service.name, &spec);
    let decision = admission::apply_workload(&state, write.env, &application, owner, write.server_ports);
    write.add_decision(decision.map_err(|error| status_of(ResourceType::named(kind), &name, &error))?)
}

/// Returns the objects of a kind that are not being deleted.
pub(crate) fn active(state: &State, kind: KubeKind, namespace: &str) -> Vec<Value> {
    let mut all = document::read_all(state, kind, Some(namespace));
    all.retain(|object| !object.has("metadata.deletionTimestamp"));
    all
}

fn services<'a>(state: &'a State, namespace: &'a str) -> impl Iterator<Item = &'a Service> {
    let from = state.services_from(namespace, "");
    from.take_while(move |service| service.namespace.as_str() == namespace)
}

/// Reads a number that is not negative, saturating.
pub(crate) fn count(value: &Value) -> Option<u32> {
    Some(u32::try_from(value.as_u64()?).unwrap_or(u32::MAX))
}
