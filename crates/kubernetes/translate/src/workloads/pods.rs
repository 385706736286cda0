//! Pods: views of replicas, and submitted pods, each of which owns a service with one replica.
//!
//! A generated name follows from the replica's id. The name of a submitted pod or of an ordinal is shared by successive replicas, and
//! stands for the one that may still run. A submitted pod that a workload adopts becomes a view, and keeps its name and uid.

mod binding;
mod encoding;
pub(super) mod eviction;
mod in_place;
mod metadata;
mod scheduling;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults, strategy};
use gantry_model::object::{Replica, Service};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::Kind;
use gantry_model::spec::{LABEL_COMPLETION_INDEX, Mode, PodNaming, ServiceSpec, pod_uid};
use gantry_model::{Name, ServiceId, Timestamp};
use gantry_reconcile::outlives_service;
use gantry_scheduler::Stop;
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::template::set_entry;
use super::{entry, identity, is_orphan, name_and_uid, pod_status, put_document, service, service_of, services, views};
use crate::handler::{Encoder, Renderer};
use crate::pod_template::wants_lease;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

pub use binding::bind;
pub(crate) use binding::bind_first_consumer;

/// The handler of pods.
pub(crate) struct Pods;

/// What the pods of one revision have in common, by service and revision.
type Prototypes = BTreeMap<(ServiceId, u32), Value>;

/// Returns the replica of a pod.
#[must_use]
pub fn replica_named<'a>(state: &'a State, namespace: &str, pod_name: &str) -> Option<&'a Replica> {
    let resource = ResourceType::named(KubeKind::Pod);
    let key = ObjectKey::new(namespace, pod_name);
    if document::stored(state, resource, &key).is_some() {
        return current(state, state.replicas_of(service_of(state, resource, &key)?.id));
    }
    let (prefix, suffix) = pod_name.rsplit_once('-').unwrap_or((pod_name, ""));
    let is_named = |replica: &&Replica| is_visible(state, replica) && name_of(state, replica) == pod_name;
    let by_id = suffix.parse().ok().and_then(|id| state.replica(id));
    if let Some(replica) = by_id
        .filter(|replica| replica.namespace.as_str() == namespace)
        .filter(is_named)
    {
        return Some(replica);
    }
    let generated = Name::new(namespace)
        .ok()
        .and_then(|namespace| state.replica_generated_as(&namespace, pod_name));
    if let Some(replica) = generated.filter(is_named) {
        return Some(replica);
    }
    let names = Name::new(namespace).ok().zip(Name::long(pod_name).ok());
    let adopted = names
        .into_iter()
        .flat_map(|(namespace, name)| state.replicas_adopted_as(namespace, name));
    let ordinal = suffix.parse::<u32>().ok();
    let candidates =
        service::named_after(state, namespace, pod_name).chain(service::named_after(state, namespace, prefix));
    let replicas = candidates.flat_map(|service| {
        let naming = service.spec.template.identity.naming.as_ref();
        let may_match = move |replica: &&Replica| match naming {
            Some(PodNaming::Fixed(_)) => true,
            Some(PodNaming::Ordinal { .. }) => replica.slot.index() == ordinal,
            Some(PodNaming::Generated { .. } | PodNaming::Indexed { .. }) | None => false,
        };
        state.replicas_of(service.id).filter(may_match)
    });
    state.replica(current(state, replicas.chain(adopted).filter(is_named))?.id)
}

/// Adds the default tolerations and the priority to a Pod that a client writes. `old` is the pod that it replaces.
///
/// # Errors
/// Fails with 403 if the class of a new pod is missing, or has another priority or preemption policy.
pub fn admit(state: &State, resource: &ResourceType, old: Option<&Value>, new: &mut Value) -> Result<(), Status> {
    if resource.built_in_kind() != KubeKind::Pod || !new.at("spec").is_object() {
        return Ok(());
    }
    crate::tolerations::add_defaults(new.at_mut("spec"));
    let Some(old) = old else {
        // An account that cannot exist is reported as missing, before the pod is validated.
        let account = crate::pod::service_account(new.at("spec"));
        if !gantry_kube_objects::is_subdomain(account) {
            let why = format!("no service account can have the name {account:.256}");
            return Err(Status::forbidden(resource, new.text("metadata.name"), why));
        }
        super::injection::add_token(state, new);
        let admitted = crate::priority::admit(state, new);
        return admitted.map_err(|why| Status::forbidden(resource, new.text("metadata.name"), why));
    };
    for path in crate::priority::DERIVED_FIELDS.into_iter().filter(|path| old.has(path)) {
        new.set_default(path, old.at(path).clone());
    }
    Ok(())
}

/// Returns the name of a replica's pod.
#[must_use]
pub fn name_of(state: &State, replica: &Replica) -> String {
    match (&replica.metadata().origin, naming_of(state, replica)) {
        (Some(origin), _) => origin.name.to_string(),
        (None, Some(naming)) => naming.pod_name(replica.id, replica.slot),
        (None, None) => format!("{}-{}", replica.service_name, replica.id),
    }
}

/// Returns the uid of a replica's pod, unless that was submitted; see [`uid_in`].
#[must_use]
pub fn uid_of(replica: &Replica) -> String {
    pod_uid(replica.id)
}

/// Returns the uid of a replica's pod. A submitted pod has its own.
#[must_use]
pub fn uid_in(state: &State, replica: &Replica) -> String {
    match (&replica.metadata().origin, state.service(replica.service).map(identity)) {
        (Some(origin), _) => uid::format(origin.uid),
        (None, Some((KubeKind::Pod, _, own))) => uid::format(own),
        _ => uid_of(replica),
    }
}

/// Returns whether a replica appears as a pod: until it has stopped on request and has no finalizers, and after it has ended by itself.
#[must_use]
pub fn is_visible(state: &State, replica: &Replica) -> bool {
    let Some(service) = state.service(replica.service) else {
        return false;
    };
    match replica.observed.phase {
        _ if !replica.metadata().finalizers.is_empty() => true,
        _ if service.deleting && outlives_service(state, service, replica) => true,
        _ if replica.desired > Desired::Run || service.deleting => replica.holds_resources(),
        Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => true,
        Phase::Completed | Phase::Failed | Phase::Rejected => {
            // A Job still counts the pods that have gone with their node.
            let has_node = replica.node.is_none_or(|id| state.node(id).is_some());
            service.is_current(replica.revision) && (has_node || service.metadata.single_replica.is_some())
        }
        Phase::Stopped | Phase::Lost => false,
    }
}

/// Returns the spec of [`State::revision_without_changes`]. A pod is rendered from it, and then gets its changes as the client wrote them.
pub(crate) fn spec_without_changes<'a>(state: &'a State, replica: &Replica) -> Option<&'a ServiceSpec> {
    Some(&state.revision_without_changes(replica)?.spec)
}

/// A shared name must lead back to the service, which it does not in a copy of the spec such as a one-off command.
fn naming_of<'a>(state: &'a State, replica: &Replica) -> Option<&'a PodNaming> {
    let naming = spec_without_changes(state, replica)?
        .template
        .identity
        .naming
        .as_ref()?;
    match naming {
        PodNaming::Generated { .. } | PodNaming::Indexed { .. } => Some(naming),
        PodNaming::Ordinal { prefix: name } | PodNaming::Fixed(name) => {
            service::is_named_after(&replica.service_name, name).then_some(naming)
        }
    }
}

/// Selects among replicas of one name: one with finalizers, the oldest that is alive, preferably on a reachable node, or the latest.
fn current<'a>(state: &State, replicas: impl Iterator<Item = &'a Replica>) -> Option<&'a Replica> {
    replicas.max_by_key(|replica| {
        let is_alive = !replica.observed.phase.is_terminal();
        let is_reachable = is_alive && replica.node.is_none_or(|node| state.is_ready(node));
        (
            !replica.metadata().finalizers.is_empty(),
            is_reachable,
            is_alive,
            Reverse(is_alive.then_some(replica.created_at)),
            replica.created_at,
        )
    })
}

fn entry_of(state: &State, resource: &ResourceType, replica: &Replica) -> Entry {
    let namespace = replica.namespace.as_str();
    let name = name_of(state, replica);
    match naming_of(state, replica) {
        _ if replica.metadata().origin.is_some() => entry(resource, namespace, name),
        Some(PodNaming::Ordinal { .. } | PodNaming::Fixed(_)) => entry(resource, namespace, name),
        Some(PodNaming::Generated { .. } | PodNaming::Indexed { .. }) | None => Entry {
            key: ObjectKey::new(namespace, name),
            source: Key::Replica(replica.id),
        },
    }
}

impl Handler for Pods {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Service),
            Source::Table(Table::Revision),
            Source::Table(Table::Replica),
            Source::Table(Table::Node),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = || replica_named(state, &key.namespace, &key.name).map(|replica| entry_of(state, resource, replica));
        document::find(state, resource, key).or_else(view)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let replicas = services(state, namespace).flat_map(|service| state.replicas_of(service.id));
        let mut entries = document::list(state, resource, namespace);
        entries.extend(
            replicas
                .filter(|replica| is_visible(state, replica))
                .map(|replica| entry_of(state, resource, replica)),
        );
        entries.sort_unstable();
        entries.dedup();
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        render(state, resource, entry, &mut Prototypes::new())
    }

    fn renderer<'a>(&'a self, state: &'a State, resource: &'a ResourceType) -> Renderer<'a> {
        let mut prototypes = Prototypes::new();
        Box::new(move |entry| render(state, resource, entry, &mut prototypes))
    }

    fn encoder<'a>(&'a self, state: &'a State) -> Encoder<'a> {
        encoding::encoder(state)
    }

    fn labels<'a>(&self, state: &'a State, entry: &Entry) -> Option<&'a BTreeMap<String, String>> {
        match &entry.source {
            Key::Resource(key) => state.resource(key).map(|stored| &stored.metadata.labels),
            Key::Replica(id) => {
                let replica = state.replica(*id).filter(|replica| !replica.is_relabeled())?;
                let spec = spec_without_changes(state, replica)?;
                (!spec.source.is_empty()).then_some(&spec.template.labels)
            }
            _ => None,
        }
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let shown = |service: &Service| {
            (
                service.revision,
                service.deleting,
                service.pull.clone(),
                service.metadata.owners.clone(),
            )
        };
        let replicas: Vec<&Replica> = match (change.before.as_deref(), change.after.as_deref()) {
            (Some(Record::Replica(replica)), _) => return vec![entry_of(before, resource, replica)],
            (_, Some(Record::Replica(replica))) => return vec![entry_of(after, resource, replica)],
            (Some(Record::Service(old)), Some(Record::Service(new))) if shown(old) != shown(new) => {
                after.replicas_of(new.id).collect()
            }
            (Some(Record::Node(old)), Some(Record::Node(new))) if old.status != new.status => {
                after.replicas_on(new.id).collect()
            }
            (Some(Record::Node(old)), None) => after.replicas_on(old.id).collect(),
            _ => return document::entry_of(resource, &change.key).into_iter().collect(),
        };
        replicas
            .into_iter()
            .map(|replica| entry_of(after, resource, replica))
            .collect()
    }

    /// A deleted pod disappears with the report that it has stopped, and watchers want its exit codes. That may also remove its
    /// replica. A pod that is removed with its node has failed, as after the pod garbage collector of Kubernetes.
    fn last_rendering(&self, before: &State, after: &State, old: &Value) -> Option<Value> {
        let key = ObjectKey::of(old);
        let running = replica_named(before, &key.namespace, &key.name).filter(|replica| replica.holds_resources())?;
        let last = after.last_version(running.id).map(|(_, replica)| replica);
        let mut ended = last.unwrap_or(running).clone();
        if after.replica(running.id).is_none() && !ended.observed.phase.is_terminal() {
            ended.observed.phase = Phase::Lost;
        }
        if !ended.observed.phase.is_terminal() {
            return None;
        }
        Some(with_status(before, &ended, Object::new(old.clone(), 0))?.value)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let key = ObjectKey::of(new);
        let is_stored = old.is_none() || document::stored(write.state(), resource, &key).is_some();
        if old.is_some_and(|old| wants_lease(old) != wants_lease(new)) {
            write.warn("spec.tolerations: what happens on an unreachable node is fixed when the pod is created");
        }
        if let Some(old) = old.filter(|_| !is_stored || in_place::is_in_place(subresource)) {
            in_place::put(write, resource, old, new)?;
        }
        if is_stored {
            let submitted = in_place::without_changes(write.state(), new);
            put_document(write, resource, "", &submitted)?;
            service::put(write, resource, &submitted)?;
        }
        let Some(old) = old else { return Ok(()) };
        // The controller of a workload replaces a pod that is reported to have ended.
        if subresource == "status" && !is_stored && matches!(new.text("status.phase"), "Failed" | "Succeeded") {
            let state = write.state().clone();
            let runs_always = |replica: &&Replica| {
                replica.is_active() && state.effective_spec(replica).is_some_and(|spec| !spec.mode.is_job())
            };
            if let Some(replica) = replica_named(&state, &key.namespace, &key.name).filter(runs_always) {
                return eviction::stop(
                    write,
                    resource,
                    replica,
                    Stop::forced(replica.id),
                    &DeleteOptions::default(),
                );
            }
        }
        let update = metadata::Update {
            resource,
            old,
            new,
            is_stored,
            is_status: subresource == "status",
        };
        update.apply(write)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let state = write.state().clone();
        let key = ObjectKey::of(old);
        let Some(replica) = replica_named(&state, &key.namespace, &key.name) else {
            return service::delete_with_object(write, resource, old, options);
        };
        let stop = eviction::decide_stop(write, resource, &key.name, replica, options)?;
        if let Some(why) = eviction::explain_unreachable(&state, replica) {
            write.warn(why);
        }
        if document::stored(&state, resource, &key).is_none() {
            return eviction::stop(write, resource, replica, stop, options);
        }
        if options.is_eviction && replica.holds_resources() {
            write.add_ops(vec![eviction::stop_operation(replica, stop, options)])?;
        }
        service::delete_with_object(write, resource, old, options)
    }
}

fn render(state: &State, resource: &ResourceType, entry: &Entry, prototypes: &mut Prototypes) -> Option<Object> {
    let replica = match entry.source {
        Key::Replica(id) => state.replica(id).filter(|replica| is_visible(state, replica)),
        _ => replica_named(state, &entry.key.namespace, &entry.key.name),
    };
    let Some(mut object) = document::render(state, resource, entry) else {
        let replica = replica?;
        let service = state.service(replica.service)?;
        let spec = spec_without_changes(state, replica)?;
        let prototype = prototypes.entry((service.id, replica.revision));
        let prototype = prototype.or_insert_with(|| prototype_of(service, spec));
        return view(state, replica, &entry.key.name, prototype.clone());
    };
    let Some(replica) = replica else {
        let phase = if object.value.has("metadata.deletionTimestamp") {
            "Failed"
        } else {
            "Pending"
        };
        object.value.set("status.phase", phase);
        if let Some(service) = service_of(state, resource, &entry.key) {
            crate::policy::show_defaults(&mut object.value, &service.spec);
        }
        let class = strategy::qos_class(object.value.at("spec"));
        object.value.set("status.qosClass", class);
        scheduling::show_gates(&mut object.value);
        return Some(object);
    };
    let deleted_at = document::stored(state, resource, &entry.key).and_then(|stored| stored.metadata.deleted_at);
    if let Some(deleted_at) = deleted_at.filter(|_| replica.holds_resources()) {
        let service = state.service(replica.service)?;
        show_deletion(
            &mut object.value,
            service,
            spec_without_changes(state, replica)?,
            replica,
            deleted_at,
        );
    }
    crate::policy::show_defaults(&mut object.value, spec_without_changes(state, replica)?);
    with_status(state, replica, object)
}

/// The time of a pod's deletion is the end of its grace period.
fn show_deletion(pod: &mut Value, service: &Service, spec: &ServiceSpec, replica: &Replica, requested_at: Timestamp) {
    let of_service = service.metadata.stop_timeout.filter(|_| service.deleting);
    let requested = replica.metadata().stop_timeout.into_iter().chain(of_service).min();
    let grace = requested.unwrap_or_else(|| spec.template.first().spec.stop_grace());
    pod.set("metadata.deletionTimestamp", format_time(requested_at.after(grace).0));
    pod.set("metadata.deletionGracePeriodSeconds", grace.0 / 1000);
}

/// Adds the node and the status of a pod's replica.
fn with_status(state: &State, replica: &Replica, mut object: Object) -> Option<Object> {
    let service = state.service(replica.service)?;
    let node = replica.node.and_then(|id| state.node(id));
    if let Some(node) = node {
        object.value.set("spec.nodeName", node.name.as_str());
    }
    let spec = state.effective_spec(replica)?;
    let mut status = pod_status::of(service, &spec, replica, node);
    if state.is_dual_stack() {
        pod_status::add_ipv6(&mut status, &spec, replica);
    }
    in_place::show(&mut object.value, replica);
    binding::show(&mut object.value, state, &spec, replica);
    if let Some(node) = node {
        in_place::show_sizes(&mut status, spec_without_changes(state, replica)?, replica, node);
        pod_status::set_generation(&mut status, object.value.integer("metadata.generation").unwrap_or(1));
    }
    pod_status::show_mounts(&mut status, object.value.at("spec"));
    object.value.set("status", status);
    metadata::show_status(&mut object.value, replica, replica.awaits_scheduler(&spec));
    scheduling::show_disruption(&mut object.value, replica);
    object.written = object.written.max(replica.metadata().version);
    if let Some(why) = eviction::explain_unreachable(state, replica) {
        object.value.set("status.message", why);
    }
    let shows_service = service.deleting || replica.node.is_none();
    let down = replica.node.filter(|node| !state.is_ready(*node)).map(Key::Node);
    let keys = [
        Some(Key::Replica(replica.id)),
        shows_service.then_some(Key::Service(service.id)),
        down,
    ];
    object.version = keys
        .iter()
        .flatten()
        .map(|key| state.modified(key))
        .fold(object.version, u64::max);
    Some(object)
}

/// Renders a pod that is not stored, by adding its own fields to `pod`, which has those of its revision.
fn view(state: &State, replica: &Replica, name: &str, mut pod: Value) -> Option<Object> {
    let service = state.service(replica.service)?;
    let spec = spec_without_changes(state, replica)?;
    pod.set("metadata.name", name);
    pod.set("metadata.uid", uid_in(state, replica));
    pod.set("metadata.creationTimestamp", format_time(replica.created_at.0));
    if replica.desired > Desired::Run || (service.deleting && !outlives_service(state, service, replica)) {
        let requested_at = replica.desired_since.get().or(service.metadata.deleted_at);
        show_deletion(
            &mut pod,
            service,
            spec,
            replica,
            requested_at.unwrap_or(service.updated_at),
        );
    }
    add_ordinal(&mut pod, state, replica, name);
    metadata::show(&mut pod, replica);
    scheduling::hide_removed_gates(&mut pod, replica);
    let object = Object::new(pod, 0);
    with_status(state, replica, object)
}

pub(crate) fn prototype_of(service: &Service, spec: &ServiceSpec) -> Value {
    let mut template = views::pod_template(service.name.as_str(), spec);
    let metadata = json!({"name": "", "namespace": service.namespace.as_str()});
    let mut pod = json!({"kind": KubeKind::Pod, "apiVersion": "v1", "metadata": metadata, "spec": template.at_mut("spec").take()});
    for path in ["metadata.labels", "metadata.annotations"] {
        pod.set_or_omit(path, template.at_mut(path).take());
    }
    pod.set("metadata.generation", 1);
    if let Some((kind, name, uid)) = controller(service, spec) {
        pod.set("metadata.generateName", format!("{name}-"));
        pod.set(
            "metadata.ownerReferences",
            vec![document::owner_reference(kind, &name, &uid)],
        );
    }
    let identity = &spec.template.identity;
    pod.set_or_omit("spec.serviceAccountName", identity.service_account.clone());
    pod.set_or_omit("spec.subdomain", identity.subdomain.clone());
    super::injection::show_token(&mut pod, spec);
    defaults::apply(ResourceType::named(KubeKind::Pod), &mut pod);
    crate::policy::show_defaults(&mut pod, spec);
    crate::priority::show(&mut pod, &spec.placement);
    if spec.mode == Mode::Global {
        crate::tolerations::add_for_daemon(pod.at_mut("spec"));
    }
    crate::tolerations::add_defaults(pod.at_mut("spec"));
    pod
}

/// Returns the kind, name and uid of the object that controls the pods of a revision.
pub(super) fn controller(service: &Service, spec: &ServiceSpec) -> Option<(KubeKind, String, String)> {
    let (kind, name, owner) = identity(service);
    if kind == KubeKind::Pod || is_orphan(service) {
        return None;
    }
    match name_and_uid(service, spec).filter(|_| kind == KubeKind::Deployment) {
        Some((name, uid)) => Some((KubeKind::ReplicaSet, name, uid)),
        None => Some((kind, name.to_string(), uid::format(owner))),
    }
}

/// Adds what distinguishes a pod of a StatefulSet or of an indexed Job, besides the labels that its replica has.
fn add_ordinal(pod: &mut Value, state: &State, replica: &Replica, name: &str) {
    match (naming_of(state, replica), replica.slot.index()) {
        (Some(PodNaming::Ordinal { .. }), _) => pod.set_default("spec.hostname", name),
        (Some(PodNaming::Indexed { prefix }), Some(index)) => {
            pod.set("metadata.generateName", format!("{prefix}-{index}-"));
            pod.set_default("spec.hostname", format!("{prefix}-{index}"));
            return set_entry(pod, "metadata.annotations", LABEL_COMPLETION_INDEX, index.to_string());
        }
        _ => return,
    }
    // A mount without a volume is that of a claim template.
    let mut volumes = pod.items("spec.volumes").to_vec();
    let containers = pod
        .items("spec.containers")
        .iter()
        .chain(pod.items("spec.initContainers"));
    for mount in containers.flat_map(|container| container.items("volumeMounts")) {
        let volume = mount.text("name");
        if volumes.iter().all(|existing| existing.text("name") != volume) {
            volumes.push(json!({"name": volume, "persistentVolumeClaim": {"claimName": format!("{volume}-{name}")}}));
        }
    }
    pod.set_or_omit("spec.volumes", volumes);
}
