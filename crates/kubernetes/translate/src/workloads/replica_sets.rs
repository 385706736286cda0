//! A Deployment adopts the ReplicaSets that it selects, and orphans them when it is deleted with that policy.
//!
//! The pods of an adopted ReplicaSet become old or current replicas of the Deployment's service, so its rollout replaces them.
//!
//! **Invariant:** neither step stops or restarts a pod.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use gantry_auth::verb;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::ServiceId;
use gantry_model::object::{Replica, Service};
use gantry_state::{Key, Op, State};
use serde_json::Value;

use super::history::{self, IS_REVISION, View};
use super::template::{self, ANNOTATION_REVISION, LABEL_DELETED, LABEL_NAME, LABEL_REVISION, LABEL_UID};
use super::{service, service_of, written_status};
use crate::{Entry, ObjectKey, Write, document};

const DEPLOYMENT: KubeKind = KubeKind::Deployment;
const REPLICA_SET: KubeKind = KubeKind::ReplicaSet;
const OWNERS: &str = "metadata.ownerReferences";

/// Adopts the ReplicaSets that a stored Deployment selects. One without a service takes over that of the first.
pub(super) fn adopt_matching(write: &mut Write<'_>, key: &ObjectKey) -> Result<(), Status> {
    let state = write.state().clone();
    let resource = ResourceType::named(REPLICA_SET);
    let entries = document::list(&state, resource, Some(&key.namespace));
    let deployment = entries
        .first()
        .and_then(|_| document::read(&state, DEPLOYMENT, &key.namespace, &key.name));
    let Some(deployment) = deployment else { return Ok(()) };
    let selector = selector_of(&deployment);
    let is_selected =
        |entry: &&Entry| document::source(&state, entry).is_some_and(|set| selector.matches(&set.metadata.labels));
    let selected = entries.iter().filter(is_selected);
    let selected = selected.filter_map(|entry| Some(document::render(&state, resource, entry)?.value));
    let mut sets: Vec<Value> = selected.filter(|set| may_adopt(&state, &deployment, set)).collect();
    let template = |object: &Value| template::without_hash(DEPLOYMENT, object.at("spec.template").clone());
    let current = template(&deployment);
    sets.sort_by_cached_key(|set| (template(set) != current, Reverse(set.integer("spec.replicas"))));
    sets.into_iter()
        .try_for_each(|set| adopt_replica_set(write, &deployment, set))
}

/// Lets a running Deployment adopt a ReplicaSet that has just been written.
pub(super) fn offer(write: &mut Write<'_>, written: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let key = ObjectKey::of(written);
    let is_foreign = controller_of(written).is_some_and(|owner| owner.kind() != DEPLOYMENT);
    let Some(set) = document::read(&state, REPLICA_SET, &key.namespace, &key.name).filter(|_| !is_foreign) else {
        return Ok(());
    };
    let labels = set.string_map("metadata.labels");
    let adopts = |deployment: &Value| {
        selector_of(deployment).matches(&labels)
            && may_adopt(&state, deployment, &set)
            && service_by_object(&state, deployment).is_some()
    };
    let deployments = document::read_all(&state, DEPLOYMENT, Some(&key.namespace));
    match deployments.into_iter().find(adopts) {
        Some(deployment) => adopt_replica_set(write, &deployment, set),
        None => Ok(()),
    }
}

/// Turns the history of a Deployment that is about to be deleted into ReplicaSets with services of their own.
pub(super) fn orphan(write: &mut Write<'_>, deployment: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(host) = service_by_object(&state, deployment).filter(|service| !service.deleting) else {
        return Ok(());
    };
    let resource = ResourceType::named(REPLICA_SET);
    let mut views = View::all(&state, host);
    views.sort_by_key(View::is_current);
    for view in views {
        let key = ObjectKey::new(host.namespace.as_str(), view.name.as_str());
        let rendered = View::find(&state, resource, &key).and_then(|view| view.render(&state, resource));
        let Some(mut set) = rendered.map(|object| written_status::to_document(&object.value)) else {
            continue;
        };
        let mut owners = set.items(OWNERS).to_vec();
        owners.retain(|owner| owner.at("uid") != deployment.at("metadata.uid"));
        set.set_or_omit(OWNERS, owners);
        document::put(write, resource, &set)?;
        let replicas = view.active(&state);
        if view.is_current() {
            hand_over(write, host.id, &set)?;
            service::put(write, resource, &set)?;
        } else if !replicas.is_empty() {
            service::put(write, resource, &set)?;
            transfer(write, &replicas, &set)?;
        }
    }
    Ok(())
}

fn selector_of(deployment: &Value) -> LabelSelector {
    LabelSelector::from_json(deployment.at("spec.selector")).unwrap_or(LabelSelector::NOTHING)
}

fn controller_of(object: &Value) -> Option<&Value> {
    object.items(OWNERS).iter().find(|owner| owner.is_true("controller"))
}

fn service_by_object<'a>(state: &'a State, object: &Value) -> Option<&'a Service> {
    service_of(state, ResourceType::named(object.kind()), &ObjectKey::of(object))
}

/// Whether a ReplicaSet has no controller, or names this Deployment as such and still runs its pods itself.
fn may_adopt(state: &State, deployment: &Value, set: &Value) -> bool {
    let is_deleted = |object: &Value| {
        object.has("metadata.deletionTimestamp")
            || service_by_object(state, object).is_some_and(|service| service.deleting)
    };
    let is_pending =
        |owner: &Value| owner.at("uid") == deployment.at("metadata.uid") && service_by_object(state, set).is_some();
    !is_deleted(deployment) && !is_deleted(set) && controller_of(set).is_none_or(is_pending)
}

fn adopt_replica_set(write: &mut Write<'_>, deployment: &Value, mut set: Value) -> Result<(), Status> {
    let state = write.state().clone();
    let resource = ResourceType::named(REPLICA_SET);
    let key = ObjectKey::of(&set);
    let source = service_by_object(&state, &set);
    let has_service = service_by_object(&state, deployment).is_some();
    let replicas = source.into_iter().flat_map(|source| state.replicas_of(source.id));
    let replicas: Vec<&Replica> = replicas.filter(|replica| replica.is_active()).collect();
    let stays = source.filter(|_| has_service && !replicas.is_empty());
    let mut obstacle = stays.and_then(|source| gantry_reconcile::replica_release_obstacle(source, &source.spec));
    if !write.allows(verb::DELETE, ("apps", "replicasets"), &key.namespace, &key.name) {
        obstacle = Some("you may not delete it");
    }
    if let Some(why) = obstacle {
        let name = deployment.text("metadata.name");
        write.warn(format!(
            "Deployment {name:?} does not adopt ReplicaSet {:?}: {why}",
            key.name
        ));
        return Ok(());
    }
    if controller_of(&set).is_none() {
        let uid = deployment.text("metadata.uid");
        let mut owners = set.items(OWNERS).to_vec();
        owners.retain(|owner| owner.text("uid") != uid);
        owners.push(document::owner_reference(
            DEPLOYMENT,
            deployment.text("metadata.name"),
            uid,
        ));
        set.set(OWNERS, owners);
    }
    set.set("spec.replicas", 0);
    set.set_or_omit(IS_REVISION, source.is_some() && (!has_service || !replicas.is_empty()));
    document::put(write, resource, &set)?;
    let Some(source) = source else { return Ok(()) };
    name_revisions(write, source, &replicas, &set)?;
    if !has_service {
        return hand_over(write, source.id, deployment);
    }
    transfer(write, &replicas, deployment)?;
    // Without an owner, the service does not take the document with it.
    edit_service(write, source.id, |service| service.metadata.owners.clear())?;
    service::delete(write, resource, source, None)
}

/// Makes the revisions that a ReplicaSet uses appear as it in a history, and hides the others.
fn name_revisions(write: &mut Write<'_>, source: &Service, replicas: &[&Replica], set: &Value) -> Result<(), Status> {
    let used: BTreeSet<u32> = replicas.iter().map(|replica| replica.revision).collect();
    let annotation = set.at("metadata.annotations")[ANNOTATION_REVISION].text("");
    let identity = [
        (LABEL_NAME, set.text("metadata.name").to_string()),
        (LABEL_UID, set.text("metadata.uid").to_string()),
        (LABEL_REVISION, annotation.parse::<u64>().unwrap_or(0).to_string()),
    ];
    history::relabel(write, source.id, |number, labels| {
        labels.clear();
        if number == source.revision || used.contains(&number) {
            labels.extend(identity.iter().map(|(key, value)| (key.to_string(), value.clone())));
        } else {
            labels.insert(LABEL_REVISION.to_string(), "0".to_string());
            labels.insert(LABEL_DELETED.to_string(), "true".to_string());
        }
    })
}

/// Makes a service that of another stored object.
fn hand_over(write: &mut Write<'_>, id: ServiceId, object: &Value) -> Result<(), Status> {
    let resource = ResourceType::named(object.kind());
    let owner = document::stored(write.state(), resource, &ObjectKey::of(object)).map(document::as_owner);
    edit_service(write, id, |service| {
        service.metadata.owners.clear();
        if let Some(owner) = owner {
            service.set_managing_owner(owner);
        }
    })
}

/// Moves replicas to the service of a stored object.
fn transfer(write: &mut Write<'_>, replicas: &[&Replica], object: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(target) = service_by_object(&state, object) else {
        return Ok(());
    };
    write.add(gantry_reconcile::transfer(&state, replicas, target, write.env.now()))?;
    edit_service(write, target.id, |service| service.metadata.has_stale_budgets = true)
}

fn edit_service(write: &mut Write<'_>, id: ServiceId, edit: impl FnOnce(&mut Service)) -> Result<(), Status> {
    let Some(mut service) = write.state().service(id).cloned() else {
        return Ok(());
    };
    edit(&mut service);
    write.depend_on(Key::Service(id));
    write.add_ops(vec![Op::put(service)])
}
