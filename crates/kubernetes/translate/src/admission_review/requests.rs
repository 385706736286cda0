//! Renders what a transaction changes as the requests that would change the same through the Kubernetes API.
//!
//! Out of scope: objects that only follow from others, such as EndpointSlices, events and the ReplicaSets of a Deployment.
//!
//! # Example
//!
//! A transaction gives the Compose service `shop/web` a new image, and autoscaling between 1 and 10 replicas. It has 2 before and after.
//! [`Effects::objects`] and [`Effects::pods`] return:
//!
//! 1. an update of the Deployment `web`, as which the service appears;
//! 2. the same update with 1 replica and with 10, each followed by the update of its `scale`. These are
//!    [hypothetical](Request::is_hypothetical): the autoscaler's own writes are never submitted, so a policy that allows at most 5
//!    replicas must get its turn now;
//! 3. the creation of one pod with the new image, in the name of Kubernetes' ReplicaSet controller. It stands for all of them.
//!
//! A transaction that only restarts the service yields 1 and 3. One that deletes it yields a deletion of the Deployment, and no pod.

use std::collections::BTreeSet;

use gantry_auth::Principal;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, strategy, validate};
use gantry_model::object::{Service, Suspension};
use gantry_model::resource::Kind;
use gantry_model::spec::{PodNaming, ServiceSpec};
use gantry_model::{ApiError, Name, Uid};
use gantry_state::{Change, Key, Object as Record, Outcome, State, Transaction};
use serde_json::{Value, json};

use super::{native_ingress, native_template};
use crate::appearance::{identity, service_of};
use crate::workloads::{injection, is_mutated, is_orphan, pods};
use crate::{ObjectKey, Source, Write, accounts, document, verbs};

/// The kinds that the native API writes, apart from the objects that a service appears as.
const KINDS: [KubeKind; 13] = [
    KubeKind::Namespace,
    KubeKind::ClusterRole,
    KubeKind::ClusterRoleBinding,
    KubeKind::Role,
    KubeKind::RoleBinding,
    KubeKind::ConfigMap,
    KubeKind::Secret,
    KubeKind::Lease,
    KubeKind::Node,
    KubeKind::PersistentVolumeClaim,
    KubeKind::Service,
    KubeKind::Ingress,
    KubeKind::Pod,
];

/// A request that a transaction implies. A missing object is null.
#[derive(Debug, Clone)]
pub struct Request {
    /// What it does.
    pub operation: Operation,
    /// The type.
    pub resource: &'static ResourceType,
    /// Empty or `scale`.
    pub subresource: &'static str,
    /// The name of the object.
    pub key: ObjectKey,
    /// The object before.
    pub old: Value,
    /// The object afterwards.
    pub new: Value,
    /// Who makes the request in Kubernetes, if that is not the caller.
    pub controller: Option<Principal>,
    /// Whether mutating webhooks have had their turn.
    pub is_mutated: bool,
    /// Set for the pod of a revision that a native rollback returns to.
    pub restored: Option<Restored>,
    /// Whether the transaction does not make this change, but allows the cluster to make it later without admission: the autoscaler
    /// may scale to a bound, or the garbage collector may delete an object with new owners. It is submitted as a dry run, so that a
    /// webhook can deny it but takes no action.
    pub is_hypothetical: bool,
}

/// What mutating webhooks did to the template of an earlier revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restored {
    /// They left it as it was submitted, or did not exist.
    Unchanged,
    /// They changed it.
    Injected,
}

impl Request {
    fn create(resource: &'static ResourceType, key: ObjectKey, new: Value) -> Self {
        Self::new(Operation::Create, resource, key, Value::Null, new)
    }

    fn update(resource: &'static ResourceType, key: ObjectKey, old: Value, new: Value) -> Self {
        Self::new(Operation::Update, resource, key, old, new)
    }

    fn delete(resource: &'static ResourceType, key: ObjectKey, old: Value) -> Self {
        Self::new(Operation::Delete, resource, key, old, Value::Null)
    }

    /// Marks the request as hypothetical. Mutating webhooks skip it, because there is no object to take their patch.
    fn hypothetical(mut self) -> Self {
        self.is_mutated = true;
        self.is_hypothetical = true;
        self
    }

    fn new(operation: Operation, resource: &'static ResourceType, key: ObjectKey, old: Value, new: Value) -> Self {
        Self {
            operation,
            resource,
            subresource: "",
            key,
            old,
            new,
            controller: None,
            is_mutated: false,
            restored: None,
            is_hypothetical: false,
        }
    }
}

/// A service that a transaction writes.
#[derive(Clone, Copy)]
struct WrittenService<'a> {
    /// `None` if the transaction creates it.
    old: Option<&'a Service>,
    /// The last version, which is `old` if the transaction removes it from the state.
    new: &'a Service,
}

/// The changes of a transaction that has not been committed.
pub struct Effects<'a> {
    before: &'a State,
    after: State,
    changes: Vec<Change>,
}

impl<'a> Effects<'a> {
    /// Applies a transaction to a copy of the state that it was decided on.
    ///
    /// # Errors
    /// Fails if the state rejects its operations.
    pub fn of(before: &'a State, transaction: &Transaction) -> Result<Self, ApiError> {
        let mut after = before.clone();
        let unconditional = Transaction::new(transaction.at, transaction.ops.clone());
        match after.apply_or_reject(before.revision() + 1, 0, &unconditional) {
            (Outcome::Committed { .. }, changes) => Ok(Self { before, after, changes }),
            (Outcome::Rejected(failure), _) => Err(ApiError::conflict("", failure.to_string()).hint("try again")),
        }
    }

    /// Returns the state with the transaction.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.after
    }

    /// Returns a request for each changed object of the wanted types.
    #[must_use]
    pub fn objects(&self, is_wanted: &dyn Fn(&ResourceType) -> bool) -> Vec<Request> {
        let mut requests = Vec::new();
        for resource in KINDS.map(ResourceType::named) {
            if is_wanted(resource) {
                self.add_objects_of(resource, &mut requests);
            }
        }
        if is_wanted(ResourceType::named(KubeKind::Ingress)) {
            self.add_ingresses(&mut requests);
        }
        for service in self.services() {
            // Every change of a service is an update, also one that its object does not show, such as a restart.
            if service.old != self.after.service(service.new.id) {
                self.add_workload(service, is_wanted, &mut requests);
            }
        }
        requests
    }

    /// Adds the requests for the changed objects of one of [`KINDS`].
    fn add_objects_of(&self, resource: &'static ResourceType, requests: &mut Vec<Request>) {
        for key in self.keys(resource) {
            let Some(request) = self.request(resource, key) else {
                continue;
            };
            requests.extend(self.garbage_collection(&request));
            if self.is_direct(&request) {
                requests.push(request);
            }
        }
    }

    /// Adds the requests for the object that a changed service appears as, such as a Deployment.
    fn add_workload(
        &self,
        service: WrittenService<'_>,
        is_wanted: &dyn Fn(&ResourceType) -> bool,
        requests: &mut Vec<Request>,
    ) {
        let WrittenService { old, new } = service;
        // Its object has been deleted with `--cascade=orphan`, so only its pods are visible.
        if is_orphan(new) {
            let is_removed = new.deleting && old.is_some_and(|old| !old.deleting);
            if is_removed && is_wanted(ResourceType::named(KubeKind::Pod)) {
                requests.extend(self.pod_deletions(new));
            }
            return;
        }
        let (kind, name, _) = identity(new);
        let resource = ResourceType::named(kind);
        if !is_wanted(resource) {
            return;
        }
        let Some(mut request) = self.request(resource, ObjectKey::new(new.namespace.as_str(), name.as_str())) else {
            return;
        };
        complete_template(&mut request.old, old);
        complete_template(&mut request.new, Some(new));
        requests.extend(self.garbage_collection(&request));
        let bounds = autoscaled(&request, old, new);
        push_with_scale(requests, request);
        for bound in bounds {
            push_with_scale(requests, bound);
        }
    }

    /// Adds a request for each native service and route whose Ingress changes.
    fn add_ingresses(&self, requests: &mut Vec<Request>) {
        let mut routes = BTreeSet::new();
        for change in &self.changes {
            if let Key::Resource(key) = &change.key
                && key.kind == Kind::Route
            {
                routes.insert(key);
            }
        }
        for key in routes {
            let old = self.before.resource(key).map_or(Value::Null, native_ingress::of_route);
            let new = self.after.resource(key).map_or(Value::Null, native_ingress::of_route);
            // The route of a stored Ingress may only be following it.
            if let Some(request) = ingress_request(old, new)
                && !is_listed(requests, &request)
            {
                requests.push(request);
            }
        }
        for service in self.services() {
            let old = service.old.map_or(Value::Null, native_ingress::of_service);
            let new = self
                .after
                .service(service.new.id)
                .map_or(Value::Null, native_ingress::of_service);
            requests.extend(ingress_request(old, new));
        }
    }

    /// Returns the deletions of the pods of a service that has no object to delete.
    fn pod_deletions(&self, service: &Service) -> Vec<Request> {
        let resource = ResourceType::named(KubeKind::Pod);
        let mut requests = Vec::new();
        for replica in self.before.replicas_of(service.id) {
            let key = ObjectKey::new(replica.namespace.as_str(), pods::name_of(self.before, replica));
            if pods::is_visible(self.before, replica)
                && let Some(pod) = verbs::get(self.before, resource, &key)
            {
                requests.push(Request::delete(resource, key, pod.value));
            }
        }
        requests
    }

    /// Returns the deletion by the garbage collector that an update makes possible by giving an object other owners.
    fn garbage_collection(&self, update: &Request) -> Option<Request> {
        if update.operation != Operation::Update {
            return None;
        }
        let Request { resource, key, .. } = update;
        let before = owners(self.before, resource, key);
        let after = owners(&self.after, resource, key);
        // An object without owners is never collected.
        if after.is_empty() || after == before {
            return None;
        }
        Some(Request::delete(resource, key.clone(), update.old.clone()).hypothetical())
    }

    /// Returns the creation of one pod for each service that gets new pods. A native transaction has translated no template, so the
    /// mutating webhooks have yet to see one that it returns to.
    #[must_use]
    pub fn pods(&self, is_native: bool) -> Vec<Request> {
        let mut requests = Vec::new();
        for WrittenService { old, new } in self.services() {
            if !starts_pods(old, new) {
                continue;
            }
            let restored = match old {
                Some(old) if is_native => self.restored(old, new),
                Some(_) | None => None,
            };
            let pod = next_pod(&self.after, new);
            let controller = controller_of(&pod);
            let has_pod_template = !new.spec.source.is_empty();
            requests.push(Request {
                controller: Some(controller),
                // Mutating webhooks see a pod template when it is translated.
                is_mutated: has_pod_template && restored.is_none(),
                restored,
                ..Request::create(ResourceType::named(KubeKind::Pod), ObjectKey::of(&pod), pod)
            });
        }
        requests
    }

    /// Returns `None` unless a workload returns to an earlier revision that has no pods. Aborting a rollout thus needs no webhook.
    fn restored(&self, old: &Service, new: &Service) -> Option<Restored> {
        let is_earlier = old.revision != new.revision && self.before.revision_of(new.id, new.revision).is_some();
        if new.spec.source.is_empty() || !is_earlier {
            return None;
        }
        let has_pods = self
            .before
            .replicas_of(new.id)
            .any(|replica| replica.revision == new.revision && replica.is_active());
        if has_pods {
            return None;
        }
        Some(if is_mutated(&new.spec) {
            Restored::Injected
        } else {
            Restored::Unchanged
        })
    }

    /// Iterates over the written services in the order of their ids, each once.
    fn services(&self) -> impl Iterator<Item = WrittenService<'_>> {
        let mut ids = BTreeSet::new();
        for change in &self.changes {
            if let Key::Service(id) = change.key {
                ids.insert(id);
            }
        }
        ids.into_iter().filter_map(|id| {
            let old = self.before.service(id);
            let new = self.after.service(id).or(old)?;
            Some(WrittenService { old, new })
        })
    }

    /// Returns the objects of a type that may have changed.
    fn keys(&self, resource: &ResourceType) -> BTreeSet<ObjectKey> {
        let handler = verbs::handler_of(resource);
        let mut keys = BTreeSet::new();
        for change in &self.changes {
            if may_write(change, resource, handler.sources()) {
                for entry in handler.affected(self.before, &self.after, resource, change) {
                    keys.insert(entry.key);
                }
            }
        }
        keys
    }

    /// Compares an object before and after the transaction; `None` if it exists in neither state.
    fn request(&self, resource: &'static ResourceType, key: ObjectKey) -> Option<Request> {
        let before = revealed(self.before, resource, &key);
        let after = revealed(&self.after, resource, &key);
        match (before, after) {
            (None, None) => None,
            (None, Some(new)) => Some(Request::create(resource, key, new)),
            (Some(old), None) => Some(Request::delete(resource, key, old)),
            (Some(old), Some(new)) => {
                // An object with finalizers or replicas outlives its deletion. Only the write that marks it is the deletion.
                if !is_deleting(self.before, resource, &key, &old) && is_deleting(&self.after, resource, &key, &new) {
                    Some(Request::delete(resource, key, old))
                } else {
                    Some(Request::update(resource, key, old, new))
                }
            }
        }
    }

    /// Whether a request changes more than a status, and more than what exists implicitly.
    fn is_direct(&self, request: &Request) -> bool {
        !self.is_implicit(request) && without_status(&request.old) != without_status(&request.new)
    }

    /// Whether the object is only derived from others, as the ConfigMap `kube-root-ca.crt` is from its namespace.
    fn is_implicit(&self, request: &Request) -> bool {
        let Request { resource, key, .. } = request;
        match (resource.built_in_kind(), request.operation) {
            // The first use of a namespace creates it, which must not bypass the policies for namespaces.
            (KubeKind::Namespace, Operation::Create) => false,
            (KubeKind::Namespace | KubeKind::ConfigMap, _) => {
                document::stored(self.before, resource, key).is_none()
                    && document::stored(&self.after, resource, key).is_none()
            }
            _ => false,
        }
    }
}

/// Returns whether a change can be a write to objects of a type, which are rendered from `sources`. Of a pod, only the metadata can be
/// written directly: the rest follows its workload and its node.
fn may_write(change: &Change, resource: &ResourceType, sources: &[Source]) -> bool {
    if let Key::Resource(key) = &change.key {
        return sources.contains(&Source::Resources(key.kind));
    }
    if resource.built_in_kind() != KubeKind::Pod {
        return sources.contains(&Source::Table(change.key.table()));
    }
    match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Record::Replica(old)), Some(Record::Replica(new))) => old.metadata() != new.metadata(),
        _ => false,
    }
}

/// Returns the owners of an object, whether it is stored as a resource, a service or a replica.
fn owners(state: &State, resource: &ResourceType, key: &ObjectKey) -> BTreeSet<Uid> {
    let mut uids = BTreeSet::new();
    if let Some(stored) = document::stored(state, resource, key) {
        uids.extend(stored.metadata.owners.iter().map(|owner| owner.uid));
    }
    if let Some(service) = service_of(state, resource, key) {
        uids.extend(service.metadata.owners.iter().map(|owner| owner.uid));
    }
    if resource.built_in_kind() == KubeKind::Pod
        && let Some(replica) = pods::replica_named(state, &key.namespace, &key.name)
    {
        uids.extend(replica.metadata().owners.iter().map(|owner| owner.uid));
    }
    uids
}

/// Returns whether an object has been marked for deletion, or the service behind it has.
fn is_deleting(state: &State, resource: &ResourceType, key: &ObjectKey, object: &Value) -> bool {
    object.has("metadata.deletionTimestamp") || service_of(state, resource, key).is_some_and(|service| service.deleting)
}

fn without_status(object: &Value) -> Value {
    let mut writable = object.clone();
    writable.remove_at("status");
    writable
}

/// Adds a request, followed by that for its subresource `scale` if it changes the number of replicas. A policy may match either.
fn push_with_scale(requests: &mut Vec<Request>, request: Request) {
    let scale = scale_request(&request);
    requests.push(request);
    requests.extend(scale);
}

/// Returns the request that leads from one version of a native Ingress to another, if they differ.
fn ingress_request(old: Value, new: Value) -> Option<Request> {
    if old == new {
        return None;
    }
    let resource = ResourceType::named(KubeKind::Ingress);
    let is_deleted = new.has("metadata.deletionTimestamp") && !old.has("metadata.deletionTimestamp");
    Some(if old.is_null() {
        Request::create(resource, ObjectKey::of(&new), new)
    } else if new.is_null() || is_deleted {
        Request::delete(resource, ObjectKey::of(&old), old)
    } else {
        Request::update(resource, ObjectKey::of(&new), old, new)
    })
}

/// Returns whether there already is a request for the same object.
fn is_listed(requests: &[Request], request: &Request) -> bool {
    requests
        .iter()
        .any(|listed| listed.resource.kind == request.resource.kind && listed.key == request.key)
}

/// Returns an object as policies see it.
fn revealed(state: &State, resource: &'static ResourceType, key: &ObjectKey) -> Option<Value> {
    let mut object = verbs::get(state, resource, key)?.value;
    reveal(state, resource, key, &mut object);
    Some(object)
}

/// Restores the confidential labels and data of an object, which would otherwise escape policies.
fn reveal(state: &State, resource: &ResourceType, key: &ObjectKey, object: &mut Value) {
    let stored = document::stored(state, resource, key);
    let service = match (resource.built_in_kind(), stored) {
        (KubeKind::ConfigMap, Some(stored)) => return crate::data::reveal(stored, object),
        // A Service that is not stored is derived from the native service of its name.
        (KubeKind::Service, None) => native_service(state, key),
        _ => service_of(state, resource, key),
    };
    if let Some(service) = service.filter(|service| !service.spec.confidential.is_empty()) {
        native_template::add_confidential_labels(object, &service.spec, &service.object_meta().labels);
    }
}

fn native_service<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a Service> {
    let namespace = Name::new(&key.namespace).ok()?;
    let name = Name::new(&key.name).ok()?;
    state.service_named(&namespace, &name)
}

/// Completes the pod template of the object that a native service appears as.
fn complete_template(object: &mut Value, service: Option<&Service>) {
    let Some(service) = service.filter(|service| service.spec.source.is_empty()) else {
        return;
    };
    for path in ["spec.template", "spec.jobTemplate.spec.template"] {
        if let Some(template) = object.existing_mut(path) {
            native_template::complete(template, &service.spec);
        }
    }
}

/// Returns a request with the fewest and the most replicas that new autoscaling settings of a native service allow.
fn autoscaled(request: &Request, old: Option<&Service>, new: &Service) -> Vec<Request> {
    let Some(autoscale) = &new.spec.autoscale else {
        return Vec::new();
    };
    let is_unchanged = old.is_some_and(|old| old.spec.autoscale == new.spec.autoscale);
    if is_unchanged || !request.new.has("spec.replicas") {
        return Vec::new();
    }
    let mut fewest = autoscale.min;
    let mut most = autoscale.max;
    for bounds in &autoscale.schedule {
        fewest = fewest.min(bounds.min);
        most = most.max(bounds.max);
    }
    vec![with_replicas(request, fewest), with_replicas(request, most)]
}

/// Returns the hypothetical variant of a request in which the workload has this many replicas.
fn with_replicas(request: &Request, replicas: u32) -> Request {
    let mut scaled = request.clone().hypothetical();
    scaled.new.set("spec.replicas", replicas);
    scaled
}

/// Whether a change of a service creates replicas, or changes what the existing ones are allowed.
fn starts_pods(old: Option<&Service>, new: &Service) -> bool {
    // A submitted or released pod is an object of its own.
    if new.deleting || new.metadata.single_replica.is_some() {
        return false;
    }
    let Some(old) = old else {
        return true;
    };
    old.spec.replaces_replicas(&new.spec)
        || new.spec.mode.slots() > old.spec.mode.slots()
        || (is_suspended(old) && !is_suspended(new))
        || changes_native_pods(&old.spec, new)
}

/// Whether a service is stopped, or is a suspended cron job.
fn is_suspended(service: &Service) -> bool {
    service.suspension == Some(Suspension::Stopped) || service.spec.cron.as_ref().is_some_and(|cron| cron.suspend)
}

/// Whether the pods of a native service would look different. Its constraints or ports, for example, change without new replicas.
fn changes_native_pods(old: &ServiceSpec, new: &Service) -> bool {
    if !new.spec.source.is_empty() || *old == *new.spec {
        return false;
    }
    let [before, after] = [old, &*new.spec].map(|spec| {
        let mut pod = pods::prototype_of(new, spec);
        native_template::complete(&mut pod, spec);
        (pod.remove_at("spec"), pod.remove_at("metadata.annotations"))
    });
    before != after
}

/// Returns a pod like those that a service is about to create, for validating webhooks and policies.
fn next_pod(state: &State, service: &Service) -> Value {
    let mut pod = pods::prototype_of(service, &service.spec);
    let name = match &service.spec.template.identity.naming {
        Some(PodNaming::Ordinal { prefix }) => format!("{prefix}-{}", service.spec.placement.slot_offset),
        Some(PodNaming::Generated { prefix }) => format!("{prefix}-xxxxx"),
        Some(PodNaming::Indexed { prefix }) => format!("{prefix}-0-xxxxx"),
        Some(PodNaming::Fixed(name)) => name.clone(),
        None => format!("{}-xxxxx", service.name),
    };
    pod.set("metadata.name", name);
    // In Kubernetes, the pods of a CronJob belong to its Jobs.
    for owner in pod.items_mut("metadata.ownerReferences") {
        if owner.kind() == KubeKind::CronJob {
            owner.set("kind", KubeKind::Job.as_str());
        }
    }
    if service.spec.source.is_empty() {
        native_template::complete(&mut pod, &service.spec);
    } else {
        injection::complete(state, &mut pod);
    }
    pod
}

/// Returns the service account under which Kubernetes creates a pod of a workload.
#[must_use]
pub fn controller_of(pod: &Value) -> Principal {
    let owner = pod.items("metadata.ownerReferences").first();
    let name = match owner.map_or(KubeKind::Other, Json::kind) {
        KubeKind::DaemonSet => "daemon-set-controller",
        KubeKind::Job => "job-controller",
        KubeKind::ReplicationController => "replication-controller",
        KubeKind::StatefulSet => "statefulset-controller",
        _ => "replicaset-controller",
    };
    accounts::principal("kube-system", name)
}

/// Returns the request for the subresource `scale`, if an update changes the number of replicas.
fn scale_request(update: &Request) -> Option<Request> {
    let before = update.old.integer("spec.replicas")?;
    let after = update.new.integer("spec.replicas")?;
    if before == after {
        return None;
    }
    Some(Request {
        subresource: "scale",
        old: scale_object(update, before),
        new: scale_object(update, after),
        ..update.clone()
    })
}

/// Returns the Scale of the workload that a request updates.
fn scale_object(update: &Request, replicas: i64) -> Value {
    json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {"name": update.key.name, "namespace": update.key.namespace, "uid": update.old.at("metadata.uid")},
        "spec": {"replicas": replicas},
        "status": {"replicas": update.old.integer("status.replicas").unwrap_or(0)},
    })
}

/// Adds the patch of a mutating webhook to a write that has the transaction which implies `request`.
///
/// # Errors
/// Fails if the patched object is invalid, or if the native object cannot take the patch.
pub fn amend(write: &mut Write<'_>, request: &Request, mut patched: Value) -> Result<(), Status> {
    let Request { resource, key, new, .. } = request;
    match request.restored {
        // An injector may repeat what it has done.
        Some(Restored::Injected) if container_names(&patched) == container_names(new) => return Ok(()),
        Some(_) => {
            let why = "a mutating admission webhook changes the pods of that revision, which a native rollback cannot carry out";
            return Err(Status::forbidden(resource, &key.name, why));
        }
        None => {}
    }
    if !can_take_patch(write, request, &patched) {
        let why = "a mutating admission webhook changes it, which is possible only for objects of Kubernetes manifests";
        return Err(Status::forbidden(resource, &key.name, why));
    }
    strategy::prepare(resource, "", Some(new), &mut patched);
    let errors = validate::validate(resource, "", Some(new), &patched);
    if !errors.is_empty() {
        return Err(Status::invalid(resource, &key.name, &errors));
    }
    if ObjectKey::of(&patched) != *key {
        let why = "a mutating admission webhook changes its name";
        return Err(Status::forbidden(resource, &key.name, why));
    }
    verbs::put(write, resource, "", Some(new), &patched).map(drop)
}

/// Returns whether the patched object of a request can be stored in the same transaction.
fn can_take_patch(write: &Write<'_>, request: &Request, patched: &Value) -> bool {
    // Neither the Ingress of native rules, nor a controller's pod, nor a Scale is stored.
    let is_ingress = request.resource.built_in_kind() == KubeKind::Ingress;
    if is_ingress || request.controller.is_some() || !request.subresource.is_empty() {
        return false;
    }
    // A service has already been given its pod template, and the versions of its configs and secrets.
    !write.has_services() || differs_only_in_metadata(patched, &request.new)
}

fn differs_only_in_metadata(patched: &Value, original: &Value) -> bool {
    let mut reverted = patched.clone();
    reverted.set("metadata", original.at("metadata").clone());
    reverted == *original
}

/// Returns the names of a pod's containers and init containers.
fn container_names(pod: &Value) -> BTreeSet<&str> {
    pod.items("spec.containers")
        .iter()
        .chain(pod.items("spec.initContainers"))
        .map(|container| container.text("name"))
        .collect()
}
