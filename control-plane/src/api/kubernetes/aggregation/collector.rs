//! Deletes the objects of aggregated API servers with their namespace or owners, and the stored objects that those own.
//!
//! **Invariant:** an owner is looked up after its dependent was listed, and counts as gone only if that lookup succeeds.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_objects::{Json, Status};
use gantry_kube_translate::aggregated::{collect_dependent, is_owner_gone, stored_dependents};
use gantry_kube_translate::{GARBAGE_COLLECTOR, NAMESPACE_CONTROLLER, api_services, document, uid};
use gantry_model::resource::ResourceKey;
use gantry_model::{ApiError, Uid};
use gantry_state::{Key, State};
use serde_json::Value;

use super::objects::Collection;
use crate::api::kubernetes::response::cluster_error;
use crate::context::Context;
use crate::operations::dynamic_admission::admit_collection;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// A pass lists all objects.
const PAUSE: Pause = Pause {
    factor: 20,
    min: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

/// A pass that fails for one server has still served the others, so the next follows as usual.
const RETRY: Backoff = Backoff::new(PAUSE.min, PAUSE.min);

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The server that has an object.
enum Place<'a> {
    Aggregated(&'a Collection<'a>),
    Stored(ResourceKey),
}

/// What an owner means for its dependents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Present,
    Orphaning,
    Gone,
}

/// One look at all objects.
struct Pass<'a> {
    context: &'a Context,
    collections: &'a [Collection<'a>],
    /// A state that is newer than the lists.
    state: State,
    /// The uids of the listed objects that are not being deleted.
    present: BTreeSet<String>,
}

/// Collects garbage. It has no timer while no server with objects is registered.
#[derive(Default)]
pub struct CollectAggregated;

#[tonic::async_trait]
impl Task for CollectAggregated {
    fn schedule(&self) -> Schedule {
        Schedule::new("aggregated-garbage", Trigger::GENERIC_RESOURCES)
            .with_pause(PAUSE)
            .with_retry(RETRY)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let services = api_services::with_objects(&context.raft.state());
        if services.is_empty() {
            return Ok(Next::Idle);
        }
        let collected = collect(context, &services).await;
        collected.map_err(|status| ApiError::unavailable("aggregated API servers", status.message))?;
        Ok(Next::After(PAUSE.min))
    }
}

/// Deletes the objects of a namespace. Fails if any remains.
pub async fn delete_contents(context: &Context, namespace: &str) -> Result<(), Status> {
    let services = api_services::with_objects(&context.raft.state());
    let mut result = Ok(());
    for collection in &Collection::all(context, &services, NAMESPACE_CONTROLLER).await? {
        for metadata in collection.list(namespace).await? {
            if !metadata.has("deletionTimestamp") {
                result = result.and(collection.delete(&metadata).await);
            }
        }
        let count = collection.list(namespace).await?.len();
        if count > 0 {
            result = result.and(Err(remaining(collection, count)));
        }
    }
    result
}

/// Fails while an object in a namespace, or in any if that is empty, blocks the deletion of an owner.
pub async fn await_dependents(context: &Context, namespace: &str, owner: Uid) -> Result<(), Status> {
    let services = api_services::with_objects(&context.raft.state());
    let owner = uid::format(owner);
    for collection in &Collection::all(context, &services, GARBAGE_COLLECTOR).await? {
        let listed = collection.list(namespace).await?;
        let count = listed
            .iter()
            .filter(|metadata| blocks(metadata, &owner, FOREGROUND))
            .count();
        if count > 0 {
            return Err(remaining(collection, count));
        }
    }
    Ok(())
}

/// Removes the references to an object that is about to be deleted without its dependents.
pub async fn orphan_dependents(context: &Context, owner: &Value) -> Result<(), Status> {
    let services = api_services::with_objects(&context.raft.state());
    for collection in &Collection::all(context, &services, GARBAGE_COLLECTOR).await? {
        for metadata in collection.list(owner.text("metadata.namespace")).await? {
            if blocks(&metadata, owner.text("metadata.uid"), ORPHAN) {
                let mut kept = metadata.items("ownerReferences").to_vec();
                kept.retain(|reference| reference.text("uid") != owner.text("metadata.uid"));
                collection.replace(&metadata, "ownerReferences", &kept).await?;
            }
        }
    }
    Ok(())
}

/// A server that is down, or an object that cannot be deleted, does not hold up the others.
async fn collect(context: &Context, services: &[Value]) -> Result<(), Status> {
    let mut result = Ok(());
    let mut collections = Vec::new();
    for service in services {
        if api_services::is_unavailable(service) {
            continue;
        }
        match Collection::all(context, std::slice::from_ref(service), GARBAGE_COLLECTOR).await {
            Ok(found) => collections.extend(found),
            Err(status) => result = Err(status),
        }
    }
    if collections.is_empty() {
        return result;
    }
    let mut objects = Vec::new();
    for collection in &collections {
        match collection.list("").await {
            Ok(listed) => {
                for metadata in listed {
                    objects.push((Place::Aggregated(collection), metadata));
                }
            }
            Err(status) => result = Err(status),
        }
    }
    let is_complete = result.is_ok() && !services.iter().any(api_services::is_unavailable);
    let mut pass = Pass {
        context,
        collections: &collections,
        state: context.raft.linearizable().await.map_err(cluster_error)?,
        present: BTreeSet::new(),
    };
    for (_, metadata) in &objects {
        if !metadata.has("deletionTimestamp") {
            pass.present.insert(metadata.text("uid").to_string());
        }
    }
    for (key, metadata) in stored_dependents(&pass.state) {
        objects.push((Place::Stored(key), metadata));
    }
    for (place, metadata) in &objects {
        result = result.and(pass.follow_owners(place, metadata).await);
        if let Place::Aggregated(collection) = place
            && is_complete
            && let Some(kept) = remaining_finalizers(metadata, &objects)
        {
            result = result.and(collection.replace(metadata, "finalizers", &kept).await);
        }
    }
    result
}

impl Pass<'_> {
    /// Deletes an object whose owners are all gone, and removes such owners from any other.
    async fn follow_owners(&self, place: &Place<'_>, metadata: &Value) -> Result<(), Status> {
        let references = metadata.items("ownerReferences");
        let mut kept = Vec::new();
        let mut is_orphaned = false;
        for reference in references {
            match self.owner(metadata.text("namespace"), reference).await? {
                Owner::Present => kept.push(reference.clone()),
                Owner::Orphaning => is_orphaned = true,
                Owner::Gone => {}
            }
        }
        let is_garbage = kept.is_empty() && !is_orphaned;
        if kept.len() == references.len() || (is_garbage && metadata.has("deletionTimestamp")) {
            return Ok(());
        }
        match place {
            Place::Aggregated(collection) if is_garbage => collection.delete(metadata).await,
            Place::Aggregated(collection) => collection.replace(metadata, "ownerReferences", &kept).await,
            Place::Stored(key) => {
                if is_garbage {
                    admit_collection(self.context, &Key::Resource(key.clone()), GARBAGE_COLLECTOR).await?;
                }
                let owners = (!is_garbage).then_some(kept.as_slice());
                let step = |state: &State| collect_dependent(state, self.context.env.as_ref(), key, metadata, owners);
                if step(&self.context.raft.state())?.ops.is_empty() {
                    return Ok(());
                }
                let decide = |state: &State| {
                    step(state)
                        .map(Into::into)
                        .map_err(|status| ApiError::invalid("", status.message))
                };
                self.context
                    .commit_unchecked(decide)
                    .await
                    .map(drop)
                    .map_err(cluster_error)
            }
        }
    }

    async fn owner(&self, namespace: &str, reference: &Value) -> Result<Owner, Status> {
        if self.present.contains(reference.text("uid")) {
            return Ok(Owner::Present);
        }
        let found = self
            .collections
            .iter()
            .find(|collection| collection.has_type_of(namespace, reference));
        let Some(collection) = found else {
            let is_gone =
                !document::is_aggregated(&self.state, reference) && is_owner_gone(&self.state, namespace, reference);
            return Ok(if is_gone { Owner::Gone } else { Owner::Present });
        };
        let owner = collection.get(namespace, reference.text("name")).await?;
        let waits_for =
            |finalizer: &str| owner.has("deletionTimestamp") && owner.items("finalizers").contains(&finalizer.into());
        Ok(if owner["uid"] != reference["uid"] || waits_for(FOREGROUND) {
            Owner::Gone
        } else if waits_for(ORPHAN) {
            Owner::Orphaning
        } else {
            Owner::Present
        })
    }
}

/// Returns the finalizers of a deleted object without those that no dependent holds up any more; `None` if that leaves all.
fn remaining_finalizers(owner: &Value, objects: &[(Place<'_>, Value)]) -> Option<Vec<Value>> {
    let mut kept = owner.items("finalizers").to_vec();
    kept.retain(|finalizer| match finalizer.text("") {
        name @ (ORPHAN | FOREGROUND) if owner.has("deletionTimestamp") => objects
            .iter()
            .any(|(_, metadata)| blocks(metadata, owner.text("uid"), name)),
        _ => true,
    });
    (kept.len() < owner.items("finalizers").len()).then_some(kept)
}

/// Returns whether an object holds up a finalizer of the owner with this uid.
fn blocks(metadata: &Value, owner: &str, finalizer: &str) -> bool {
    let mut references = metadata.items("ownerReferences").iter();
    references.any(|reference| {
        reference.text("uid") == owner && (finalizer == ORPHAN || reference.is_true("blockOwnerDeletion"))
    })
}

fn remaining(collection: &Collection<'_>, count: usize) -> Status {
    Status::new(
        409,
        "Conflict",
        format!("{} has {count} resource instances", collection.name()),
    )
}
