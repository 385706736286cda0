//! Decides on a request as the server's Kubernetes API does, without HTTP, authorization and webhooks.

use gantry_auth::Principal;
use gantry_env::{Env, Seeded};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults, patch, strategy, validate};
use gantry_kube_translate::workloads::pods;
use gantry_kube_translate::{DeleteOptions, ObjectKey, Propagation, Verdict, Write, uid, verbs};
use gantry_leader::admission::policy;
use gantry_leader::tasks::garbage::{self, Cursor};
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, Timestamp};
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::{NAMESPACE, Request};
use crate::specs::initial_objects;

/// Returns the transaction of a request.
///
/// # Errors
/// Returns why the request is refused.
pub fn decide(request: &Request, state: &State, env: &dyn Env) -> Result<Transaction, ApiError> {
    let principal = Principal::admin("sim");
    let mut write = Write::new(state, env, &principal, &[]);
    let outcome = match request {
        Request::Apply(object) => apply(&mut write, state, env, object.clone()),
        Request::Patch(object, change) => match get(state, object) {
            Some(old) => apply_patch(&mut write, state, &old, change),
            None => Ok(()),
        },
        Request::Delete(object) => delete(&mut write, get(state, object), false),
        Request::DeletePod(choice) => delete(&mut write, choose_pod(state, *choice), false),
        Request::EvictPod(choice) => delete(&mut write, choose_pod(state, *choice), true),
    };
    outcome.map_err(|status| ApiError::invalid("request", status.message))?;
    let (mut transaction, _) = write.finish();
    policy::check_write(state, &mut transaction, true)?;
    verbs::check_limits(state, &mut transaction)?;
    Ok(transaction)
}

/// Returns the spec that a workload gets in a new cluster, without the checks of Pod Security.
///
/// # Panics
/// Panics if the object is not a valid workload.
#[must_use]
pub fn translate(workload: Value) -> ServiceSpec {
    let env = Seeded::new(1, Timestamp(1));
    let mut state = State::default();
    state.apply(1, 1, &Transaction::new(env.now(), initial_objects(env.now())));
    let principal = Principal::admin("sim");
    let mut write = Write::new(&state, &env, &principal, &[]);
    apply(&mut write, &state, &env, workload).expect("the object is valid");
    let (transaction, _) = write.finish();
    state.apply(2, 1, &transaction);
    let service = state.services().next().expect("a workload has a service");
    ServiceSpec::clone(&service.spec)
}

/// Returns the next step of the leader's garbage collectors, which may be empty.
#[must_use]
pub fn collect(state: &State, env: &dyn Env) -> Transaction {
    let (transaction, _) = garbage::collect_garbage(state, env, &Cursor::default(), &|_| true);
    if transaction.ops.is_empty() {
        return gantry_kube_translate::collect(state, env, &|_| Verdict::Passed);
    }
    transaction
}

/// Returns the object `Kind/name` as a client reads it.
#[must_use]
pub fn get(state: &State, object: &str) -> Option<Value> {
    let (kind, name) = object.split_once('/').expect("Kind/name");
    let resource = ResourceType::named(KubeKind::from_name(kind));
    verbs::get(state, resource, &ObjectKey::new(NAMESPACE, name)).map(|found| found.value)
}

/// Returns the pods as a client lists them.
#[must_use]
pub fn list_pods(state: &State) -> Vec<Value> {
    let resource = ResourceType::named(KubeKind::Pod);
    let mut found = Vec::new();
    for entry in verbs::list(state, resource, Some(NAMESPACE)) {
        found.extend(verbs::get(state, resource, &entry.key).map(|pod| pod.value));
    }
    found
}

fn choose_pod(state: &State, choice: usize) -> Option<Value> {
    let resource = ResourceType::named(KubeKind::Pod);
    let entries = Vec::from_iter(verbs::list(state, resource, Some(NAMESPACE)));
    let position = choice.checked_rem(entries.len())?;
    verbs::get(state, resource, &entries[position].key).map(|pod| pod.value)
}

fn type_of(object: &Value) -> &'static ResourceType {
    ResourceType::named(KubeKind::from_name(object.text("kind")))
}

fn apply(write: &mut Write<'_>, state: &State, env: &dyn Env, mut new: Value) -> Result<(), Status> {
    let old = get(state, &format!("{}/{}", new.text("kind"), new.text("metadata.name")));
    match &old {
        Some(old) => new["metadata"] = old["metadata"].clone(),
        None => new.set("metadata.uid", uid::generate(env)),
    }
    put(write, state, old.as_ref(), new)
}

fn apply_patch(write: &mut Write<'_>, state: &State, old: &Value, change: &Value) -> Result<(), Status> {
    let new = patch::strategic(Schemas::of(type_of(old)).root(), old, change)?;
    put(write, state, Some(old), new)
}

fn put(write: &mut Write<'_>, state: &State, old: Option<&Value>, mut new: Value) -> Result<(), Status> {
    let resource = type_of(&new);
    let unknown = normalize(Schemas::of(resource).root(), &mut new)?;
    assert!(unknown.is_empty(), "a generated object has unknown fields: {unknown:?}");
    defaults::apply(resource, &mut new);
    pods::admit(state, resource, old, &mut new)?;
    strategy::prepare(resource, "", old, &mut new);
    let errors = validate::validate(resource, "", old, &new);
    if !errors.is_empty() {
        return Err(Status::invalid(resource, new.text("metadata.name"), &errors));
    }
    verbs::put(write, resource, "", old, &new).map(drop)
}

fn delete(write: &mut Write<'_>, object: Option<Value>, is_eviction: bool) -> Result<(), Status> {
    let Some(object) = object else { return Ok(()) };
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        is_eviction,
        ..DeleteOptions::default()
    };
    verbs::delete(write, type_of(&object), &object, &options).map(drop)
}
