//! Renders what a transaction changes as the requests that would change the same through the Kubernetes API.
//!
//! Out of scope: objects that only follow from others, such as EndpointSlices, events and the ReplicaSets of a Deployment.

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
use crate::{ObjectKey, Source, Write, accounts, document, operations};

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
    /// Whether it is only something that the cluster may do later because of the transaction. It is submitted as a dry run.
    pub is_possibility: bool,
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
    fn new(operation: Operation, resource: &'static ResourceType, key: ObjectKey, [old, new]: [Value; 2]) -> Self {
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
            is_possibility: false,
        }
    }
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
                for key in self.keys(resource) {
                    let request = self.request(resource, key);
                    requests.extend(request.as_ref().and_then(|request| self.collection(request)));
                    requests.extend(request.filter(|request| self.is_direct(request)));
                }
            }
        }
        if is_wanted(ResourceType::named(KubeKind::Ingress)) {
            self.add_ingresses(&mut requests);
        }
        // Every change of a service is an update, also one that its object does not show, such as a restart.
        for (old, new) in self.services() {
            if old == self.after.service(new.id) {
                continue;
            }
            let (kind, name, _) = identity(new);
            let resource = ResourceType::named(kind);
            if is_orphan(new) {
                let is_removed = new.deleting && old.is_some_and(|old| !old.deleting);
                if is_removed && is_wanted(ResourceType::named(KubeKind::Pod)) {
                    requests.extend(self.pod_deletions(new));
                }
            } else if is_wanted(resource)
                && let Some(mut request) = self.request(resource, ObjectKey::new(new.namespace.as_str(), name.as_str()))
            {
                complete_template(&mut request.old, old);
                complete_template(&mut request.new, Some(new));
                requests.extend(self.collection(&request));
                let bounds = autoscaled(&request, old, new);
                for request in [request].into_iter().chain(bounds) {
                    let scale = scale_request(&request);
                    requests.extend([request].into_iter().chain(scale));
                }
            }
        }
        requests
    }

    /// Adds a request for each native service and route whose Ingress changes.
    fn add_ingresses(&self, requests: &mut Vec<Request>) {
        let states = [self.before, &self.after];
        let routes = self.changes.iter().filter_map(|change| match &change.key {
            Key::Resource(key) if key.kind == Kind::Route => Some(key),
            _ => None,
        });
        for key in BTreeSet::from_iter(routes) {
            let versions = states.map(|state| state.resource(key).map_or(Value::Null, native_ingress::of_route));
            // The route of a stored Ingress may only be following it.
            let request = ingress_request(versions).filter(|request| !is_listed(requests, request));
            requests.extend(request);
        }
        for (_, service) in self.services() {
            let versions = states.map(|state| {
                state
                    .service(service.id)
                    .map_or(Value::Null, native_ingress::of_service)
            });
            requests.extend(ingress_request(versions));
        }
    }

    /// Returns the deletions of the pods of a service that has no object to delete.
    fn pod_deletions(&self, service: &Service) -> Vec<Request> {
        let resource = ResourceType::named(KubeKind::Pod);
        let mut requests = Vec::new();
        for replica in self.before.replicas_of(service.id) {
            let key = ObjectKey::new(replica.namespace.as_str(), pods::name_of(self.before, replica));
            if pods::is_visible(self.before, replica)
                && let Some(pod) = operations::get(self.before, resource, &key)
            {
                requests.push(Request::new(Operation::Delete, resource, key, [pod.value, Value::Null]));
            }
        }
        requests
    }

    /// Returns the deletion by the garbage collector that an update makes possible by giving an object other owners.
    fn collection(&self, update: &Request) -> Option<Request> {
        if update.operation != Operation::Update {
            return None;
        }
        let Request { resource, key, .. } = update;
        let [before, after] = [self.before, &self.after].map(|state| {
            let stored = document::stored(state, resource, key).map(|stored| &stored.metadata.owners);
            let service = service_of(state, resource, key).map(|service| &service.metadata.owners);
            let replica = (resource.built_in_kind() == KubeKind::Pod)
                .then(|| pods::replica_named(state, &key.namespace, &key.name));
            let replica = replica.flatten().map(|replica| &replica.metadata().owners);
            let owners = [stored, service, replica].into_iter().flatten().flatten();
            owners.map(|owner| owner.uid).collect::<BTreeSet<Uid>>()
        });
        let objects = [update.old.clone(), Value::Null];
        (!after.is_empty() && after != before).then(|| Request {
            is_mutated: true,
            is_possibility: true,
            ..Request::new(Operation::Delete, resource, key.clone(), objects)
        })
    }

    /// Returns the creation of one pod for each service that gets new pods. A native transaction has translated no template, so the
    /// mutating webhooks have yet to see one that it returns to.
    #[must_use]
    pub fn pods(&self, is_native: bool) -> Vec<Request> {
        let starting = self.services().filter(|(old, new)| starts_pods(*old, new));
        let request = |(old, service): (Option<&Service>, &Service)| {
            let restored = old.filter(|_| is_native).and_then(|old| self.restored(old, service));
            let pod = next_pod(&self.after, service);
            let key = ObjectKey::of(&pod);
            Request {
                controller: Some(controller_of(&pod)),
                // The translation of a pod template has included that.
                is_mutated: !service.spec.source.is_empty() && restored.is_none(),
                restored,
                ..Request::new(
                    Operation::Create,
                    ResourceType::named(KubeKind::Pod),
                    key,
                    [Value::Null, pod],
                )
            }
        };
        starting.map(request).collect()
    }

    /// Returns `None` unless a workload returns to an earlier revision that has no pods. Aborting a rollout thus needs no webhook.
    fn restored(&self, old: &Service, new: &Service) -> Option<Restored> {
        let is_earlier = old.revision != new.revision && self.before.revision_of(new.id, new.revision).is_some();
        let mut replicas = self.before.replicas_of(new.id);
        if new.spec.source.is_empty()
            || !is_earlier
            || replicas.any(|replica| replica.revision == new.revision && replica.is_active())
        {
            return None;
        }
        Some(if is_mutated(&new.spec) {
            Restored::Injected
        } else {
            Restored::Unchanged
        })
    }

    /// Iterates over the written services, each with its previous version.
    fn services(&self) -> impl Iterator<Item = (Option<&Service>, &Service)> {
        let ids = self.changes.iter().filter_map(|change| match change.key {
            Key::Service(id) => Some(id),
            _ => None,
        });
        BTreeSet::from_iter(ids).into_iter().filter_map(|id| {
            let old = self.before.service(id);
            Some((old, self.after.service(id).or(old)?))
        })
    }

    /// Returns the objects of a type that may have changed. Of a pod, only the metadata can be written directly.
    fn keys(&self, resource: &ResourceType) -> BTreeSet<ObjectKey> {
        let handler = operations::handler_of(resource);
        let is_source = |change: &&Change| match (change.before.as_deref(), change.after.as_deref(), &change.key) {
            (_, _, Key::Resource(key)) => handler.sources().contains(&Source::Resources(key.kind)),
            (Some(Record::Replica(old)), Some(Record::Replica(new)), _)
                if resource.built_in_kind() == KubeKind::Pod =>
            {
                old.metadata() != new.metadata()
            }
            (_, _, key) => {
                resource.built_in_kind() != KubeKind::Pod && handler.sources().contains(&Source::Table(key.table()))
            }
        };
        let changes = self.changes.iter().filter(is_source);
        let entries = changes.flat_map(|change| handler.affected(self.before, &self.after, resource, change));
        entries.map(|entry| entry.key).collect()
    }

    fn request(&self, resource: &'static ResourceType, key: ObjectKey) -> Option<Request> {
        let [old, new] = [self.before, &self.after].map(|state| {
            let mut object = operations::get(state, resource, &key)?;
            reveal(state, resource, &key, &mut object.value);
            Some(object)
        });
        let is_deleted = |state: &State, object: &Value| {
            object.has("metadata.deletionTimestamp")
                || service_of(state, resource, &key).is_some_and(|service| service.deleting)
        };
        let (operation, old, new) = match (old.map(|old| old.value), new.map(|new| new.value)) {
            (None, None) => return None,
            (None, Some(new)) => (Operation::Create, Value::Null, new),
            (Some(old), Some(new)) if is_deleted(self.before, &old) || !is_deleted(&self.after, &new) => {
                (Operation::Update, old, new)
            }
            (Some(old), _) => (Operation::Delete, old, Value::Null),
        };
        Some(Request::new(operation, resource, key, [old, new]))
    }

    /// Whether a request changes more than a status, and more than what exists implicitly. The first use of a namespace creates it.
    fn is_direct(&self, request: &Request) -> bool {
        let is_stored = |state: &State| document::stored(state, request.resource, &request.key).is_some();
        let is_implicit = match (request.resource.built_in_kind(), request.operation) {
            (KubeKind::Namespace, Operation::Create) => false,
            (KubeKind::Namespace | KubeKind::ConfigMap, _) => !is_stored(self.before) && !is_stored(&self.after),
            _ => false,
        };
        let [old, new] = [&request.old, &request.new].map(|object| {
            let mut writable = object.clone();
            writable.remove_at("status");
            writable
        });
        !is_implicit && old != new
    }
}

/// Returns the request that leads from one version of a native Ingress to another, if they differ.
fn ingress_request([old, new]: [Value; 2]) -> Option<Request> {
    if old == new {
        return None;
    }
    let is_deleted = new.has("metadata.deletionTimestamp") && !old.has("metadata.deletionTimestamp");
    let (operation, key, new) = if old.is_null() {
        (Operation::Create, ObjectKey::of(&new), new)
    } else if new.is_null() || is_deleted {
        (Operation::Delete, ObjectKey::of(&old), Value::Null)
    } else {
        (Operation::Update, ObjectKey::of(&new), new)
    };
    Some(Request::new(
        operation,
        ResourceType::named(KubeKind::Ingress),
        key,
        [old, new],
    ))
}

fn is_listed(requests: &[Request], request: &Request) -> bool {
    let is_same = |listed: &Request| listed.resource.kind == request.resource.kind && listed.key == request.key;
    requests.iter().any(is_same)
}

/// Restores the confidential labels and data of an object, which would otherwise escape policies.
fn reveal(state: &State, resource: &ResourceType, key: &ObjectKey, object: &mut Value) {
    let stored = document::stored(state, resource, key);
    let service = match (resource.built_in_kind(), stored) {
        (KubeKind::ConfigMap, Some(stored)) => return crate::data::reveal(stored, object),
        (KubeKind::Service, None) => {
            let names = Name::new(&key.namespace).ok().zip(Name::new(&key.name).ok());
            names.and_then(|(namespace, name)| state.service_named(&namespace, &name))
        }
        _ => service_of(state, resource, key),
    };
    if let Some(service) = service.filter(|service| !service.spec.confidential.is_empty()) {
        native_template::add_confidential_labels(object, &service.spec, &service.object_meta().labels);
    }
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
    let is_new = request.new.has("spec.replicas") && old.is_none_or(|old| old.spec.autoscale != new.spec.autoscale);
    let Some(autoscale) = new.spec.autoscale.as_ref().filter(|_| is_new) else {
        return Vec::new();
    };
    let fewest = autoscale
        .schedule
        .iter()
        .map(|bounds| bounds.min)
        .fold(autoscale.min, u32::min);
    let most = autoscale
        .schedule
        .iter()
        .map(|bounds| bounds.max)
        .fold(autoscale.max, u32::max);
    let scaled = |replicas: u32| {
        let mut scaled = Request {
            is_mutated: true,
            is_possibility: true,
            ..request.clone()
        };
        scaled.new.set("spec.replicas", replicas);
        scaled
    };
    vec![scaled(fewest), scaled(most)]
}

/// Whether a change of a service creates replicas, or changes what the existing ones are allowed. A submitted or released pod is an object of its own.
fn starts_pods(old: Option<&Service>, new: &Service) -> bool {
    let is_held = |service: &Service| {
        service.suspension == Some(Suspension::Stopped) || service.spec.cron.as_ref().is_some_and(|cron| cron.suspend)
    };
    let has_more = |old: &Service| {
        old.spec.replaces_replicas(&new.spec)
            || new.spec.mode.slots() > old.spec.mode.slots()
            || (is_held(old) && !is_held(new))
            || changes_native_pods(&old.spec, new)
    };
    !new.deleting && new.metadata.single_replica.is_none() && old.is_none_or(has_more)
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
    let [before, after] = [&update.old, &update.new].map(|object| object.integer("spec.replicas"));
    let scale = |replicas: i64| {
        json!({
            "kind": "Scale",
            "apiVersion": "autoscaling/v1",
            "metadata": {"name": update.key.name, "namespace": update.key.namespace, "uid": update.old.at("metadata.uid")},
            "spec": {"replicas": replicas},
            "status": {"replicas": update.old.integer("status.replicas").unwrap_or(0)},
        })
    };
    let (before, after) = before.zip(after).filter(|(before, after)| before != after)?;
    Some(Request {
        subresource: "scale",
        old: scale(before),
        new: scale(after),
        ..update.clone()
    })
}

/// Adds the patch of a mutating webhook to a write that has the transaction which implies `request`.
///
/// # Errors
/// Fails if the patched object is invalid, or if the native object cannot take the patch.
pub fn amend(write: &mut Write<'_>, request: &Request, mut patched: Value) -> Result<(), Status> {
    let Request { resource, key, new, .. } = request;
    let containers = |pod: &Value| {
        let all = pod
            .items("spec.containers")
            .iter()
            .chain(pod.items("spec.initContainers"));
        BTreeSet::from_iter(all.map(|container| container.text("name").to_string()))
    };
    match request.restored {
        // An injector may repeat what it has done.
        Some(Restored::Injected) if containers(&patched) == containers(new) => return Ok(()),
        Some(_) => {
            let why = "a mutating admission webhook changes the pods of that revision, which a native rollback cannot carry out";
            return Err(Status::forbidden(resource, &key.name, why));
        }
        None => {}
    }
    let mut unlabeled = patched.clone();
    unlabeled.set("metadata", new.at("metadata").clone());
    // A service has already been given its pod template, and the versions of its configs and secrets.
    // The Ingress of native rules is not stored.
    let is_applicable = resource.built_in_kind() != KubeKind::Ingress
        && request.controller.is_none()
        && request.subresource.is_empty()
        && (unlabeled == *new || !write.has_services());
    if !is_applicable {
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
    operations::put(write, resource, "", Some(new), &patched).map(drop)
}
