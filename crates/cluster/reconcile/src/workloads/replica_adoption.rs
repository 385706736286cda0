//! Moves replicas between a service with a selector and services of their own, or of a workload that is gone.
//!
//! Admission releases a replica in the write that relabels it, so that quotas apply to its successor. The reconciler adopts replicas,
//! and releases those that outlive a deleted service.
//!
//! **Invariant:** a replica keeps its template, so its containers and connections are not touched.
//! **Invariant:** a replica stays in its slot if that is what keeps it from running twice, or what locates its data.
//! **Invariant:** no replica is created from the template of one that was adopted, which may have a name or volumes of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::limits::truncate;
use gantry_model::object::{Node, Replica, RevisionRecord, Service, ServiceNetwork, SingleReplica, Slot};
use gantry_model::phase::Phase;
use gantry_model::resource::RecordMeta;
use gantry_model::spec::{
    Constraint, ConstraintKey, ConstraintOp, EndpointMode, LABEL_COMPLETION_INDEX, LocalKind, Mode, PodNaming,
    PortMode, ServiceSpec, VOLUME_SLOT,
};
use gantry_model::{Name, ServiceId, Timestamp};
use gantry_state::{Key, NewEvent, Object, Op, Precondition, State, Transaction};

use crate::builder::PlanBuilder;
use crate::requirements::revisions::LABEL_FOREIGN;

/// Length of the part of a service's name that the service of a released replica keeps, before a hyphen and an id of 13 characters.
const STEM_LENGTH_MAX: usize = 48;

/// Maximum number of replicas that one plan releases. Each gets two copies of its spec.
const RELEASES_MAX: usize = 8;

/// Whether a workload selects a replica that was made from `spec` and has these labels. One without a selector selects all.
#[must_use]
pub fn selects_replica(workload: &Service, spec: &ServiceSpec, labels: &BTreeMap<String, String>) -> bool {
    let Some(selector) = &workload.metadata.selector else {
        return true;
    };
    let revision_label = workload.metadata.revision_label.as_ref();
    selector.matches(labels) && revision_label.is_none_or(|key| labels.get(key) == spec.template.labels.get(key))
}

/// Returns why a replica of the workload with this spec must stay in its slot, if it must.
#[must_use]
pub fn replica_release_obstacle(workload: &Service, spec: &ServiceSpec) -> Option<&'static str> {
    if workload.spec.template.identity.has_stable_names() {
        Some("its successor would have the same name")
    } else if is_indexed(&workload.spec) {
        Some("its successor would have the same index")
    } else if workload.spec.is_single_writer() {
        Some("its successor would write to the same volume")
    } else {
        let namespace = &workload.namespace;
        transfer_obstacle(namespace, &workload.spec).or_else(|| transfer_obstacle(namespace, spec))
    }
}

fn is_indexed(spec: &ServiceSpec) -> bool {
    matches!(spec.template.identity.naming, Some(PodNaming::Indexed { .. }))
}

/// Returns why a replica can be neither released nor adopted.
fn transfer_obstacle(namespace: &Name, spec: &ServiceSpec) -> Option<&'static str> {
    let has_host_ports = spec.ports.iter().any(|port| port.mode == PortMode::Host);
    slot_obstacle(namespace, spec).or(has_host_ports.then_some("its successor would need its host ports"))
}

/// Returns why a replica cannot change its slot.
pub(crate) fn slot_obstacle(namespace: &Name, spec: &ServiceSpec) -> Option<&'static str> {
    if spec.stateful.is_some() {
        Some("its slot must not run twice")
    } else if spec.has_writable_copies()
        || spec
            .local_data(namespace)
            .any(|(kind, name)| belongs_to_slot(spec, kind, &name))
    {
        Some("its data belongs to its slot")
    } else {
        None
    }
}

/// Whether each slot has its own data of this kind and name.
fn belongs_to_slot(spec: &ServiceSpec, kind: LocalKind, name: &str) -> bool {
    match kind {
        LocalKind::Anonymous => !spec.behavior.temporary_anonymous_volumes(),
        LocalKind::Bind => spec.is_pinned(),
        LocalKind::Named | LocalKind::Memory => name.contains(VOLUME_SLOT),
    }
}

/// Returns the operations that move a replica of `source` to a new service with the given id. `spec` is that of its revision.
#[must_use]
pub fn release_replica(
    replica: &Replica,
    (source, spec): (&Service, &ServiceSpec),
    single: SingleReplica,
    id: ServiceId,
    now: Timestamp,
) -> Vec<Op> {
    let name = format!("{}-{id}", truncate(source.name.as_str(), STEM_LENGTH_MAX));
    let name = Name::new(name).expect("a prefix of a name and an id are a name");
    let spec = Arc::new(released_spec(spec, replica.slot));
    let networks = source.networks.iter();
    let networks = networks.map(|(name, network)| (name.clone(), without_frontend(network)));
    let metadata = RecordMeta {
        single_replica: Some(single),
        ..RecordMeta::default()
    };
    let message = format!("replica {} is released, and is now service {name}", replica.id);
    let service = Service {
        networks: networks.collect(),
        metadata: metadata.into(),
        ..Service::new(id, source.namespace.clone(), name, spec, now)
    };
    let revision = service.revision_record(format!("released by {}", source.name));
    let slot = match replica.slot {
        Slot::Index(_) => Slot::Index(1),
        Slot::Node(_) => replica.slot,
    };
    vec![
        Op::put(Object::Revision(revision)),
        Op::put(service),
        Op::Transfer {
            replica: replica.id,
            service: id,
            slot,
            revision: 1,
        },
        Op::Record(NewEvent::new(source.reference(), EventKind::Released, message)),
    ]
}

/// Returns the attachment without the addresses and names under which a service is reached.
fn without_frontend(network: &ServiceNetwork) -> ServiceNetwork {
    ServiceNetwork {
        vip: None,
        vip_ipv6: None,
        names: Vec::new(),
        ..network.clone()
    }
}

/// Whether the deletion of its service releases a replica: because that orphans all of them, or the replica has another owner.
#[must_use]
pub fn outlives_service(state: &State, service: &Service, replica: &Replica) -> bool {
    let mut owners = replica.metadata().owners.iter();
    let has_owner = service.metadata.selector.is_some() && owners.any(|owner| state.has_uid(owner.uid));
    (service.metadata.orphans_replicas || has_owner) && replica.is_active() && can_leave(state, service, replica)
}

/// Whether the replica's revision is stored, and nothing in it ties the replica to its slot.
fn can_leave(state: &State, service: &Service, replica: &Replica) -> bool {
    let revision = state.revision_without_changes(replica);
    revision.is_some_and(|revision| replica_release_obstacle(service, &revision.spec).is_none())
}

/// Releases the next replicas that outlive the deleted service. Returns whether there are any.
pub(crate) fn release_survivors(builder: &mut PlanBuilder<'_>) -> bool {
    let state = builder.view.state;
    let service = builder.service;
    release_next(builder, &|replica| outlives_service(state, service, replica))
}

/// Releases the next replicas that a new selector does not select. Returns whether there are any.
pub(crate) fn release_unselected(builder: &mut PlanBuilder<'_>) -> bool {
    let state = builder.view.state;
    let service = builder.service;
    if !service.metadata.has_new_selector {
        return false;
    }
    builder.require_unchanged_service();
    let releases = release_next(builder, &|replica| must_leave(state, service, replica));
    builder.edit_service().metadata.has_new_selector = releases;
    releases
}

/// Whether the replica is active, does not match the selector of its service, and can leave it.
fn must_leave(state: &State, service: &Service, replica: &Replica) -> bool {
    let revision = state.revision_without_changes(replica);
    revision.filter(|_| replica.is_active()).is_some_and(|revision| {
        !selects_replica(service, &revision.spec, &state.replica_labels(replica))
            && replica_release_obstacle(service, &revision.spec).is_none()
    })
}

/// Releases as many of the replicas that must leave as one plan may. Returns whether there are any.
fn release_next(builder: &mut PlanBuilder<'_>, must_leave: &dyn Fn(&Replica) -> bool) -> bool {
    let service = builder.service;
    let leaving = builder.replicas().filter(|replica| must_leave(replica));
    let leaving: Vec<&Replica> = leaving.take(RELEASES_MAX).collect();
    for replica in &leaving {
        let single = SingleReplica {
            labels: replica.metadata().labels.clone(),
            annotations: replica.metadata().annotations.clone(),
            is_adoptable: true,
            ..SingleReplica::default()
        };
        let id = builder.fresh_service_id();
        let spec: &ServiceSpec = builder.spec_without_changes(replica);
        builder.require_unchanged_metadata(replica);
        for op in release_replica(replica, (service, spec), single, id, builder.view.now) {
            builder.push(op);
        }
    }
    !leaving.is_empty()
}

/// Returns a spec with the same template, one slot, and none of the settings that concern a whole workload.
fn released_spec(spec: &ServiceSpec, slot: Slot) -> ServiceSpec {
    let mut spec = ServiceSpec {
        endpoint_mode: EndpointMode::None,
        ports: Vec::new(),
        ingress: Vec::new(),
        depends_on: Default::default(),
        autoscale: None,
        demand: Default::default(),
        ..spec.clone()
    };
    spec.labels.remove(LABEL_FOREIGN);
    spec.job.ttl = None;
    spec.placement.max_unavailable = None;
    spec.placement.shared_budgets.clear();
    match slot {
        Slot::Node(node) => spec.placement.constraints.push(Constraint {
            key: ConstraintKey::NodeId,
            op: ConstraintOp::Equal,
            value: node.to_string(),
        }),
        Slot::Index(_) if spec.mode.is_job() => {
            spec.mode = Mode::ReplicatedJob {
                completions: 1,
                parallelism: 1,
            };
        }
        Slot::Index(_) => spec.mode = Mode::Replicated { replicas: 1 },
    }
    spec
}

/// Iterates over the services that are about to adopt replicas of `source`. All of their plans ask this, so they agree.
pub fn adopters<'a>(state: &'a State, source: &'a Service) -> impl Iterator<Item = &'a Service> {
    adoptable_replicas(state, source).filter_map(move |replica| adopter(state, source, replica))
}

fn adopter<'a>(state: &'a State, source: &Service, replica: &Replica) -> Option<&'a Service> {
    let mut workloads = state.selecting_services(&source.namespace);
    workloads.find(|workload| accepts(state, workload, replica))
}

/// Iterates over the single replica of a service, or over the active replicas that its workload has orphaned.
fn adoptable_replicas<'a>(state: &'a State, source: &Service) -> impl Iterator<Item = &'a Replica> + use<'a> {
    let has_orphans = source.metadata.single_replica.is_none()
        && source.is_orphan()
        && !source.deleting
        && source.suspension.is_none();
    let orphans = has_orphans.then(|| state.replicas_of(source.id)).into_iter().flatten();
    orphans
        .filter(|replica| replica.is_active())
        .chain(single_replica(state, source))
        .filter(|replica| !is_about_to_be_lost(state, replica))
}

/// Whether the replica's node was removed or declared out of service. The plan of its own service then ends it, perhaps in the same pass.
fn is_about_to_be_lost(state: &State, replica: &Replica) -> bool {
    replica
        .node
        .is_some_and(|id| state.node(id).is_none_or(Node::is_out_of_service))
}

/// Returns the replica of a service that stands for one, unless it is being replaced.
fn single_replica<'a>(state: &'a State, source: &Service) -> Option<&'a Replica> {
    let single = source.metadata.single_replica.as_ref()?;
    if !single.is_adoptable || source.deleting || source.suspension.is_some() {
        return None;
    }
    let replicas = state.replicas_of(source.id);
    let mut live = replicas.filter(|replica| replica.is_active() || replica.holds_resources());
    let replica = live.next().filter(|_| live.next().is_none())?;
    let is_settled = replica.revision == source.revision && replica.metadata().labels == single.labels;
    (replica.is_active() && is_settled).then_some(replica)
}

fn accepts(state: &State, workload: &Service, replica: &Replica) -> bool {
    let Some(RevisionRecord { spec, .. }) = state.revision_without_changes(replica) else {
        return false;
    };
    let labels = state.replica_labels(replica);
    let is_running = workload.suspension.is_none() && workload.job.ended.is_none() && workload.quarantine.is_empty();
    // A Deployment adopts through its ReplicaSets.
    let has_revision = |key: &String| {
        let mut revisions = state.revisions_of(workload.id);
        labels.contains_key(key) && revisions.any(|revision| revision.spec.template.labels.get(key) == labels.get(key))
    };
    is_running
        && workload.metadata.selector.is_some()
        && selects_replica(workload, spec, &labels)
        && (workload.metadata.revision_label.as_ref().is_none_or(has_revision)
            || same_revision(state, workload, spec).is_some())
        && may_enter(state, workload, spec, replica)
}

/// Whether a replica with `spec` can get a slot of the workload without losing its name or data, or running beside another that has them.
fn may_enter(state: &State, workload: &Service, spec: &ServiceSpec, replica: &Replica) -> bool {
    let slot = own_slot(state, workload, replica);
    if workload.spec.template.identity.has_stable_names() || is_indexed(&workload.spec) {
        return slot.is_some_and(|slot| is_free(state, workload, slot))
            && transfer_obstacle(&workload.namespace, spec).is_none();
    }
    let has_slot = workload.spec.mode.slots().is_some() || slot.is_some();
    has_slot && !is_indexed(spec) && replica_release_obstacle(workload, spec).is_none()
}

/// Whether no replica of the workload fills the slot.
fn is_free(state: &State, workload: &Service, slot: Slot) -> bool {
    !state
        .replicas_of(workload.id)
        .any(|other| other.slot == slot && fills_slot(other))
}

/// Returns the slot of a workload that belongs to the name, index or node of a replica. It has none if any slot will do.
fn own_slot(state: &State, workload: &Service, replica: &Replica) -> Option<Slot> {
    if workload.spec.mode.slots().is_none() {
        let of_node = Some(replica.slot).filter(|slot| slot.index().is_none());
        return of_node.or(replica.node.map(Slot::Node));
    }
    let spec = &state.revision_without_changes(replica)?.spec;
    let naming = spec.template.identity.naming.as_ref()?;
    match (workload.spec.template.identity.naming.as_ref()?, naming) {
        (PodNaming::Ordinal { prefix }, PodNaming::Fixed(name)) => {
            slot_of_index(name.strip_prefix(prefix.as_str())?.strip_prefix('-')?)
        }
        (PodNaming::Indexed { .. }, PodNaming::Indexed { .. }) => Some(replica.slot),
        (PodNaming::Indexed { .. }, _) => slot_of_index(state.replica_labels(replica).get(LABEL_COMPLETION_INDEX)?),
        (PodNaming::Ordinal { .. } | PodNaming::Generated { .. } | PodNaming::Fixed(_), _) => None,
    }
}

/// Returns the slot of a pod's ordinal or completion index, which counts from 0 and has no leading zeros.
fn slot_of_index(digits: &str) -> Option<Slot> {
    let index = digits.parse::<u32>().ok().filter(|index| index.to_string() == digits)?;
    Some(Slot::Index(index.checked_add(1)?))
}

fn fills_slot(replica: &Replica) -> bool {
    replica.is_active() || replica.holds_resources() || replica.observed.phase == Phase::Completed
}

/// Returns the revision of the workload that has the template of `spec`, preferably the current one.
fn same_revision(state: &State, workload: &Service, spec: &ServiceSpec) -> Option<u32> {
    let revisions = state.revisions_of(workload.id);
    let same = revisions.filter(|revision| !revision.spec.replaces_replicas(spec));
    let numbers = same.map(|revision| revision.number);
    numbers.max_by_key(|number| *number == workload.revision)
}

/// Plans the adoptions that involve the service. Returns whether there are any; the next plan then fills its slots.
pub(crate) fn adopt_replicas(builder: &mut PlanBuilder<'_>) -> bool {
    let state = builder.view.state;
    let workload = builder.service;
    if workload.metadata.selector.is_none() || workload.is_orphan() {
        return adopters(state, workload).next().is_some();
    }
    let adopted = state.adoptable_services(&workload.namespace).flat_map(|source| {
        adoptable_replicas(state, source)
            .filter(move |replica| is_adopter(state, workload, source, replica))
            .map(move |replica| (source, replica))
    });
    let adopted: Vec<(&Service, &Replica)> = adopted.collect();
    if adopted.is_empty() {
        return false;
    }
    builder.require_unchanged_service();
    builder.edit_service().metadata.has_stale_budgets = true;
    let replicas: Vec<&Replica> = adopted.iter().map(|(_, replica)| *replica).collect();
    // The controller may commit only the start of a plan, which must not delete a service that still has its replica.
    for mut op in transfer(state, &replicas, workload, builder.view.now).ops {
        if let Op::Put(object) = &mut op
            && let Object::Revision(added) = &mut **object
        {
            let labels = &mut Arc::make_mut(&mut added.spec).labels;
            labels.insert(LABEL_FOREIGN.to_string(), true.to_string());
        }
        builder.push(op);
    }
    for (source, replica) in adopted {
        builder.require_unchanged(Key::Service(source.id));
        builder.require_unchanged(Key::Replica(replica.id));
        if source.metadata.single_replica.is_some() {
            dissolve(builder, source, replica);
        }
        let message = format!("replica {} of {} matches the selector", replica.id, source.name);
        builder.record(EventKind::Adopted, message);
    }
    true
}

/// Whether the workload accepts a replica of `source`, and takes precedence over the others that do.
fn is_adopter(state: &State, workload: &Service, source: &Service, replica: &Replica) -> bool {
    accepts(state, workload, replica) && adopter(state, source, replica).is_some_and(|first| first.id == workload.id)
}

/// Moves replicas of other services to free slots of `workload`, which gets the revisions that it lacks. Those beyond its desired count
/// cause a scale-in.
#[must_use]
pub fn transfer(state: &State, replicas: &[&Replica], workload: &Service, now: Timestamp) -> Transaction {
    let filled = state.replicas_of(workload.id).filter(|replica| fills_slot(replica));
    let filled: BTreeSet<Slot> = filled.map(|replica| replica.slot).collect();
    let mut free = (1..=u32::MAX).map(Slot::Index).filter(|slot| !filled.contains(slot));
    let numbers = state.revisions_of(workload.id).map(|revision| revision.number);
    let mut last_revision = numbers.max().unwrap_or(0);
    let mut revisions = BTreeMap::new();
    let mut transaction = Transaction::new(now, Vec::new());
    for replica in replicas {
        let Some(source) = state.revision_without_changes(replica) else {
            continue;
        };
        let revision = revisions.entry((source.service, source.number)).or_insert_with(|| {
            same_revision(state, workload, &source.spec).unwrap_or_else(|| {
                last_revision += 1;
                transaction.ops.push(Op::put(Object::Revision(RevisionRecord {
                    service: workload.id,
                    number: last_revision,
                    spec: source.spec.clone(),
                    created_at: now,
                    cause: format!("adoption of {}", replica.service_name),
                })));
                last_revision
            })
        });
        transaction.require.push(Precondition::MetadataUnchanged {
            replica: replica.id,
            version: replica.metadata().version,
        });
        transaction.ops.push(Op::Transfer {
            replica: replica.id,
            service: workload.id,
            slot: own_slot(state, workload, replica)
                .or_else(|| free.next())
                .unwrap_or(replica.slot),
            revision: *revision,
        });
    }
    transaction
}

/// Deletes the service of an adopted replica, and the object that it was made from. The replica takes over the name, uid, owners and
/// finalizers of that.
fn dissolve(builder: &mut PlanBuilder<'_>, source: &Service, replica: &Replica) {
    if let Some(key) = source.managing_owner_key() {
        let mut metadata = Box::new(replica.metadata().clone());
        if let Some((object, single)) = builder
            .view
            .state
            .resource(&key)
            .zip(source.metadata.single_replica.as_ref())
        {
            builder.require_unchanged(Key::Resource(key.clone()));
            metadata.owners.clone_from(&object.metadata.owners);
            metadata.finalizers.clone_from(&object.metadata.finalizers);
            metadata.document.clone_from(&single.document);
        }
        builder.push(Op::Delete(Key::Resource(key)));
        let naming = builder.service.spec.template.identity.naming.as_ref();
        if let Some((naming, slot)) = naming.zip(own_slot(builder.view.state, builder.service, replica)) {
            metadata.labels.set.extend(naming.ordinal_labels(replica.id, slot));
        }
        metadata.origin = source.managing_owner().cloned();
        let replica = replica.id;
        builder.push(Op::SetMetadata { replica, metadata });
    }
    let mut source = source.clone();
    source.deleting = true;
    source.metadata.owners.clear();
    builder.push(Op::put(source));
}

/// Gives the current replicas of a service that stands for one the labels and annotations that were written before they existed.
pub(crate) fn sync_metadata(builder: &mut PlanBuilder<'_>) {
    let service = builder.service;
    let Some(single) = &service.metadata.single_replica else {
        return;
    };
    for replica in builder.replicas().filter(|replica| replica.is_active()) {
        let own = replica.metadata();
        if replica.revision == service.revision
            && (own.labels != single.labels || own.annotations != single.annotations)
        {
            let mut metadata = Box::new(own.clone());
            metadata.labels.clone_from(&single.labels);
            metadata.annotations.clone_from(&single.annotations);
            builder.require_unchanged_metadata(replica);
            let replica = replica.id;
            builder.push(Op::SetMetadata { replica, metadata });
        }
    }
}
