//! ResourceQuotas: their statuses, and their check of the writes through either API. See `docs/reference/kubernetes/policies.md`.
//!
//! For example, a quota has `pods: 3`, and a Compose service has had five replicas since before it. Scaling the service to four passes,
//! because no total rises. Scaling it to six fails for every caller. Creating a Deployment passes, and it gets no pods.
//!
//! **Invariant:** a status and a check use the same totals, which are computed from the state. A status that a client writes binds nothing.
//! Out of scope: the pods of workloads, which the reconciler creates only if they fit.

use std::collections::BTreeSet;

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::Service;
use gantry_model::resource::{FIELD_SETTINGS, Kind};
use gantry_model::{ApiError, Cause, ErrorCode, Name};
use gantry_reconcile::{
    Refusal, check_countable, check_demand, check_gang_room, check_stopping, limit_ranges, lock_quota, replicas_max,
    resource_quotas, starts_replicas,
};
use gantry_state::{Change, Key, Object as Record, Op, Outcome, State, Table, Transaction};
use serde_json::{Value, json};

use super::native_quota;
use super::usage::{self, Lister};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of};

/// The handler of ResourceQuotas.
pub(crate) struct Quotas(pub Lister);

impl Handler for Quotas {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Config),
            Source::Resources(Kind::Secret),
            Source::Resources(Kind::Frontend),
            Source::Resources(Kind::Gateway),
            Source::Resources(Kind::Role),
            Source::Resources(Kind::RoleBinding),
            Source::Table(Table::Service),
            Source::Table(Table::Revision),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
        ]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        if !object.value.has("status") {
            let status = self.status(state, &object.value);
            object.value.set("status", status);
        }
        Some(object)
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let counts = |record: Option<&Record>| match record {
            Some(Record::Replica(replica)) => Some((
                replica.is_active(),
                replica.holds_resources(),
                replica.metadata().version,
            )),
            _ => None,
        };
        let before = change.before.as_deref();
        let namespace = match change.after.as_deref().or(before) {
            Some(Record::Service(service)) => Some(&service.namespace),
            Some(Record::Replica(replica)) if counts(before) != counts(change.after.as_deref()) => {
                Some(&replica.namespace)
            }
            Some(Record::Resource(stored)) => stored.metadata.namespace.as_ref(),
            _ => None,
        };
        let mut entries = namespace.map_or_else(Vec::new, |name| document::list(after, resource, Some(name.as_str())));
        if change.after.is_none() {
            entries.extend(document::entry_of(resource, &change.key));
        }
        entries
    }

    /// A status that a client writes is shown until the collector removes it, as the controller of Kubernetes corrects it.
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let mut stored = put.new.clone();
        if put.subresource != "status" || stored["status"] == self.status(write.state(), put.new) {
            stored.remove_at("status");
        }
        usage::record_replica_quota(&mut stored)?;
        native_quota::follow_put(write, put.resource, put.new)?;
        document::put(write, put.resource, &stored)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        native_quota::follow_deletion(write, &ObjectKey::of(old))?;
        document::delete(write, resource, old, options)
    }
}

impl Quotas {
    fn status(&self, state: &State, quota: &Value) -> Value {
        let mut status = json!({});
        for (key, hard) in quota.string_map("spec.hard") {
            if let Some(used) = usage::of(state, quota, &key, self.0) {
                status["used"][key.as_str()] = used.to_string().into();
            }
            status["hard"][key.as_str()] = hard.into();
        }
        status
    }

    /// Checks what a transaction stores against the ResourceQuotas and LimitRanges, and makes it conflict with concurrent writes that
    /// raise the same totals.
    pub(crate) fn check(&self, state: &State, transaction: &mut Transaction) -> Result<(), ApiError> {
        for service in transaction.ops.iter().filter_map(Op::service) {
            check_ranges(state, service)
                .map_err(|refusal| ApiError::exhausted(service.object(), refusal.to_string()).hint(refusal.hint()))?;
        }
        let namespaces: BTreeSet<&Name> = transaction
            .ops
            .iter()
            .filter_map(|op| charged_namespace(state, op))
            .collect();
        let quotas: Vec<_> = namespaces
            .into_iter()
            .flat_map(|name| resource_quotas(state, name))
            .collect();
        if quotas.is_empty() {
            return Ok(());
        }
        let mut after = state.clone();
        let unconditional = Transaction::new(transaction.at, transaction.ops.clone());
        if let (Outcome::Rejected(failure), _) = after.apply_or_reject(state.revision() + 1, 0, &unconditional) {
            return Err(ApiError::internal("", failure.to_string()));
        }
        check_services(state, &after, &transaction.ops)?;
        for stored in quotas {
            let quota = document::value_of(ResourceType::named(KubeKind::ResourceQuota), stored);
            let namespace = quota.text("metadata.namespace");
            if self
                .is_raised((state, &after), &quota)
                .map_err(|refusal| exceeded(namespace, &refusal))?
            {
                let (unchanged, rewrite) = lock_quota(state, stored);
                transaction.require.push(unchanged);
                // The transaction may also change or delete the quota.
                transaction.ops.insert(0, rewrite);
            }
        }
        Ok(())
    }

    /// Returns whether a total of the quota rises. Fails if it then exceeds its limit.
    fn is_raised(&self, (before, after): (&State, &State), quota: &Value) -> Result<bool, Refusal> {
        let mut is_raised = false;
        for (key, hard) in quota.string_map("spec.hard") {
            let [used, total] = [before, after].map(|state| usage::of(state, quota, &key, self.0).unwrap_or_default());
            if total > used && Some(total) > Quantity::parse(&hard) {
                let amounts = [(total + -used).to_string(), used.to_string(), hard];
                return Err(Refusal::exceeded(quota.text("metadata.name"), &key, &amounts));
            }
            is_raised |= total > used;
        }
        Ok(is_raised)
    }
}

/// Checks that the written services get no replicas that the totals would miss.
fn check_services(before: &State, after: &State, ops: &[Op]) -> Result<(), ApiError> {
    let mut starting = BTreeSet::new();
    // A transaction can store a service twice, and the last write wins.
    for service in ops.iter().filter_map(|op| after.service(op.service()?.id)) {
        check_countable(before, after, service).map_err(|refusal| uncountable(service, &refusal))?;
        check_demand(before, after, service).map_err(|refusal| {
            ApiError::exhausted(service.object(), refusal.to_string()).hint("scale down or delete other workloads")
        })?;
        check_gang_room(before, after, service).map_err(|refusal| exceeded(service.namespace.as_str(), &refusal))?;
        if starts_replicas(before, after, service) {
            starting.insert(&service.namespace);
        }
    }
    for namespace in starting {
        check_stopping(before, namespace).map_err(|refusal| {
            ApiError::exhausted(format!("namespace {namespace}"), refusal.to_string())
                .hint("wait until they have stopped, or ask an administrator to raise the quota")
        })?;
    }
    Ok(())
}

/// Returns the error for a total that would exceed its limit.
fn exceeded(namespace: &str, refusal: &Refusal) -> ApiError {
    ApiError::exhausted(format!("namespace {namespace}"), refusal.to_string())
        .caused_by(Cause::Quota)
        .hint("delete or scale down something in the namespace, let rollouts complete, or ask an administrator to raise the quota")
}

/// Returns the error for a service that lacks a request or a limit, in its spec or in an earlier revision.
fn uncountable(service: &Service, refusal: &Refusal) -> ApiError {
    let error = ApiError::about(ErrorCode::Exhausted, service.reference(), refusal.to_string());
    match refusal {
        Refusal::Spec(_) => error
            .caused_by(Cause::LimitRequired)
            .hint("set it in deploy.resources of every container, and set a size for every shared volume in memory"),
        Refusal::NoRoom(_) | Refusal::Missing(_) => {
            error.hint("set it first, and scale up after the rollout has completed")
        }
    }
}

/// Returns the namespace of an operation that can raise a total.
fn charged_namespace<'a>(state: &'a State, op: &'a Op) -> Option<&'a Name> {
    if let Op::SetMetadata { replica, metadata } = op {
        let replica = state.replica(*replica)?;
        let stored = &replica.metadata().changes;
        let is_charged = metadata.changes.requested != stored.requested || metadata.changes.deadline != stored.deadline;
        return is_charged.then_some(&replica.namespace);
    }
    if let Some(service) = op.service() {
        return Some(&service.namespace);
    }
    let written = op.object()?.as_resource()?;
    let key = written.key();
    let built_in = key.generic_type.as_ref().and_then(document::built_in_type);
    let has_amounts = matches!(
        built_in.map(ResourceType::built_in_kind),
        Some(KubeKind::Service | KubeKind::PersistentVolumeClaim)
    );
    let is_charged = has_amounts || key.kind == Kind::Frontend || state.get(&Key::Resource(key)).is_none();
    written.metadata.namespace.as_ref().filter(|_| is_charged)
}

/// Checks the containers of a service that is admitted as a whole against the LimitRanges, if the write gives it new ones.
fn check_ranges(state: &State, service: &Service) -> Result<(), Refusal> {
    let spec = &service.spec;
    let is_known = |stored: &Service| {
        stored.spec.template == spec.template && replicas_max(state, service) <= replicas_max(state, stored)
    };
    if spec.behavior.limits_bind_replicas || service.deleting || state.service(service.id).is_some_and(is_known) {
        return Ok(());
    }
    for range in limit_ranges(state, &service.namespace) {
        range
            .check(&spec.template)
            .map_err(|error| Refusal::Spec(error.to_string()))?;
    }
    Ok(())
}

/// Checks that the caller may write or delete an object that limits its namespace. Other kinds need nothing.
pub(crate) fn authorize(write: &Write<'_>, resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if !matches!(resource.built_in_kind(), KubeKind::LimitRange | KubeKind::ResourceQuota) {
        return Ok(());
    }
    let allowed = write.authorize_namespace_update(&key.namespace);
    allowed.map_err(|error| status_of(resource, &key.name, &error))
}
