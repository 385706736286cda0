//! Creates, updates and patches, in the order of kube-apiserver: decode, default, mutate, prepare, validate, store.

use axum::body::Body;
use axum::response::Response;
use gantry_auth::verb;
use gantry_env::Env;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status, custom, managed, strategy, validate};
use gantry_kube_translate::workloads::pods;
use gantry_kube_translate::{Object, ObjectKey, document, kubernetes_store, uid, verbs};
use gantry_state::State;
use serde_json::Value;

use super::commit::{ATTEMPTS_MAX, Commit, Outcome, is_latest, modified};
use super::format::Format;
use super::input::{Content, Input};
use super::read::respond;
use super::request::{Request, cost_of, read_body};
use super::route::Verb;
use super::scale;
use super::submission::{Admission, admit_owners};
use crate::context::Cost;
use crate::context::current_call::Call;

/// A generated name is a prefix of at most this length and five random characters, which makes it a valid DNS label.
const NAME_PREFIX_MAX: usize = 58;

/// The kinds that an update creates if they do not exist.
const CREATED_BY_UPDATE: [KubeKind; 9] = [
    KubeKind::ClusterRole,
    KubeKind::ClusterRoleBinding,
    KubeKind::Endpoints,
    KubeKind::Event,
    KubeKind::Lease,
    KubeKind::LimitRange,
    KubeKind::Role,
    KubeKind::RoleBinding,
    KubeKind::Service,
];

/// Serves a create, update or patch.
pub async fn serve(request: &Request, body: Body) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let body = read_body(body).await?;
    let is_definition = request.resource().built_in_kind() == KubeKind::CustomResourceDefinition;
    let cost = if is_definition { Cost::High } else { cost_of(&body) };
    let input = request.compute(cost, || Input::decode(request, &body)).await?;
    for _ in 0..ATTEMPTS_MAX {
        request.take_warnings();
        if let Some((code, object)) = attempt(request, &input, cost).await? {
            return Ok(respond(request, format, code, object));
        }
    }
    Err(modified(request, &request.target.name))
}

/// Returns the status code and the resulting object; `None` if a concurrent write came first.
async fn attempt(request: &Request, input: &Input, cost: Cost) -> Result<Option<(u16, Value)>, Status> {
    let resource = request.resource();
    let subresource = request.target.subresource.as_str();
    let (state, old) = current(request, input).await?;
    if let Some(old) = &old {
        request.hold(&old.value)?;
    }
    let live = match &old {
        Some(old) => Some(request.present(old.clone()).await?),
        None => None,
    };
    let mut new = request.compute(cost, || input.object(request, live.as_ref())).await?;
    request.hold(&new)?;
    place(request, &mut new)?;
    kubernetes_store::check_write(&request.call.principal, resource, live.as_ref(), &new)?;
    if let Some(old) = &old {
        check_preconditions(request, &state, old, &new).await?;
    }

    let is_generated = new.text("metadata.name").is_empty();
    admit(request, input, cost, &state, (live.as_ref(), &mut new)).await?;
    if let Some(live) = &live {
        admit_owners(request, &state, live, &new).await?;
    }
    let key = ObjectKey::of(&new);
    let new = request.served.to_storage(&request.context, new).await?;
    let commit = Commit {
        request,
        old: old.as_ref(),
        key: &key,
        is_dry_run: input.is_dry_run,
        cost,
    };
    let stored = old.as_ref().map(|old| &old.value);
    match commit
        .run(|write| verbs::put(write, resource, subresource, stored, &new).map(Some))
        .await
    {
        Ok(Outcome::Done(Some(object))) => {
            let is_stored = object.version > 0 || old.is_some();
            let mut object = request.present(object).await?;
            if !is_stored {
                object.remove_at("metadata.resourceVersion");
            }
            Ok(Some((if old.is_some() { 200 } else { 201 }, object)))
        }
        Ok(Outcome::Done(None) | Outcome::Stale) => Ok(None),
        Err(status) if status.reason == "AlreadyExists" && (is_generated || request.target.verb != Verb::Create) => {
            Ok(None)
        }
        Err(status) => Err(status),
    }
}

/// Calls the mutating webhooks, prepares and validates the object, and calls the validating webhooks.
async fn admit(
    request: &Request,
    input: &Input,
    cost: Cost,
    state: &State,
    (live, new): (Option<&Value>, &mut Value),
) -> Result<(), Status> {
    let resource = request.resource();
    let target = &request.target;
    let operation = if live.is_some() {
        Operation::Update
    } else {
        Operation::Create
    };
    pods::admit(state, resource, live, new)?;
    let Some(admission) = Admission::of(request, state, operation, &target.name, input.is_dry_run) else {
        return request.compute(cost, || prepare(request, state, live, new)).await;
    };
    let is_scale = target.subresource == "scale";
    let body = |object: &Value| {
        if is_scale {
            scale::of(resource, object)
        } else {
            object.clone()
        }
    };
    let old = live.map(body).unwrap_or_default();
    let mut mutated = body(new);
    admission.mutate(&old, &mut mutated).await?;
    *new = if is_scale {
        scale::apply(resource, new, &mutated)?
    } else {
        mutated
    };
    pods::admit(state, resource, live, new)?;
    request
        .compute(Cost::High, || prepare(request, state, live, new))
        .await?;
    admission.validate(&old, &body(new)).await
}

/// Returns the object that the request changes, or `None` if it creates one, and the state that it is from.
async fn current(request: &Request, input: &Input) -> Result<(State, Option<Object>), Status> {
    let target = &request.target;
    if target.verb == Verb::Create {
        return Ok((request.context.raft.state(), None));
    }
    let state = request.linearizable().await?;
    let is_created_by_update =
        target.verb == Verb::Update && CREATED_BY_UPDATE.contains(&request.resource().built_in_kind());
    let may_create = target.subresource.is_empty() && (is_created_by_update || input.content == Content::Apply);
    let old = match request.find(&state, &target.key()) {
        Ok(old) => Some(old),
        Err(_) if may_create => request.require(&state, verb::CREATE).map(|()| None)?,
        Err(status) => return Err(status),
    };
    Ok((state, old))
}

/// Gives an object the namespace of the URL, and checks that it is the object that was authorized.
fn place(request: &Request, new: &mut Value) -> Result<(), Status> {
    let target = &request.target;
    let key = ObjectKey::of(new);
    if request.resource().is_namespaced && !key.namespace.is_empty() && key.namespace != target.namespace {
        let message = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(message));
    }
    if !target.name.is_empty() && key.name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({:.256}) does not match the name on the URL ({})",
            key.name, target.name
        )));
    }
    new.set_or_omit("metadata.namespace", target.namespace.as_str());
    Ok(())
}

async fn check_preconditions(request: &Request, state: &State, old: &Object, new: &Value) -> Result<(), Status> {
    let resource = request.resource();
    let target = &request.target;
    let uid = new.text("metadata.uid");
    let stored_uid = old.value.text("metadata.uid");
    if !uid.is_empty() && uid != stored_uid && (target.verb == Verb::Update || target.subresource == "scale") {
        let why =
            format_args!("Precondition failed: UID in precondition: {uid:.256}, UID in object meta: {stored_uid}");
        return Err(Status::conflict(resource, &target.name, why));
    }
    let is_required = target.verb == Verb::Update
        && target.subresource != "scale"
        && !strategy::allows_unconditional_update(resource);
    // The result of a patch has the current status, whatever its client has seen.
    let submitted = (target.verb == Verb::Update && target.subresource != "scale").then_some(new);
    match new.text("metadata.resourceVersion") {
        "" | "0" if is_required => {
            let cause = FieldError::invalid(
                "metadata.resourceVersion",
                &Value::from(0),
                "must be specified for an update",
            );
            Err(Status::invalid(resource, &target.name, &[cause]))
        }
        "" | "0" => Ok(()),
        version if version.parse::<u64>().is_err() => Err(Status::new(
            500,
            "",
            format!("metadata.resourceVersion is not a number: {version:.256}"),
        )),
        version if is_latest(request, version, submitted, old, state).await? => Ok(()),
        _ => Err(modified(request, &target.name)),
    }
}

/// Sets what the server controls, and validates the result.
fn prepare(request: &Request, state: &State, live: Option<&Value>, new: &mut Value) -> Result<(), Status> {
    let resource = request.resource();
    let env = request.context.env.as_ref();
    let subresource = request.target.subresource.as_str();
    place(request, new)?;
    match live {
        Some(live) => inherit_metadata(live, new),
        None => initialize_metadata(request, env, new)?,
    }
    if live.is_none() && resource.built_in_kind() == KubeKind::Pod {
        new.set_default("spec.serviceAccountName", "default");
        new.set_default("spec.serviceAccount", "default");
    }
    request.warn(strategy::prepare(resource, subresource, live, new));
    let mut errors = validate::validate(resource, subresource, live, new);
    match resource.built_in_kind() {
        KubeKind::CustomResourceDefinition => {
            errors.extend(custom::prepare_definition(live, new, env.now().millis()));
            errors.extend(name_conflicts(state, resource, new));
        }
        KubeKind::Other => errors.extend(custom::validate(resource, live, new)),
        _ => {}
    }
    if !errors.is_empty() {
        return Err(Status::invalid(resource, new.text("metadata.name"), &errors));
    }
    let Some(live) = live else { return Ok(()) };
    managed::keep_timestamps(live, new);
    // The garbage collector deletes an object whose owners are gone.
    if live.items("metadata.ownerReferences") != new.items("metadata.ownerReferences") {
        request.require(state, verb::DELETE)?;
    }
    Ok(())
}

/// Compares the names of a definition with those of the others in its group.
fn name_conflicts(state: &State, definitions: &ResourceType, new: &Value) -> Vec<FieldError> {
    let name = new.text("metadata.name");
    let group = new.text("spec.group");
    let mut entries = document::list(state, definitions, None);
    entries
        .retain(|entry| entry.key.name != name && entry.key.name.split_once('.').is_some_and(|(_, own)| own == group));
    let others = entries
        .iter()
        .filter_map(|entry| document::render(state, definitions, entry));
    let others: Vec<Value> = others.map(|other| other.value).collect();
    custom::name_conflicts(new, others.iter())
}

fn initialize_metadata(request: &Request, env: &dyn Env, new: &mut Value) -> Result<(), Status> {
    if request.target.verb == Verb::Create && !matches!(new.text("metadata.resourceVersion"), "" | "0") {
        return Err(Status::new(
            500,
            "",
            "resourceVersion should not be set on objects to be created",
        ));
    }
    if request.target.verb != Verb::Create && new.has("metadata.uid") {
        let why = "uid mismatch: the request specifies a uid, and the object does not exist";
        return Err(Status::conflict(request.resource(), &request.target.name, why));
    }
    let prefix = new.text("metadata.generateName");
    if new.text("metadata.name").is_empty() && !prefix.is_empty() {
        let name = format!(
            "{prefix:.NAME_PREFIX_MAX$}{}",
            uid::name_suffix(env.random_below(u64::MAX))
        );
        new.set("metadata.name", name);
    }
    if new.text("metadata.name").is_empty() && request.resource().built_in_kind() == KubeKind::LimitRange {
        new.set("metadata.name", uid::generate(env));
    }
    Call::set_target(new.text("metadata.name"));
    let metadata = new.at_mut("metadata");
    for field in [
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
    ] {
        metadata.remove_at(field);
    }
    metadata.set("uid", uid::generate(env));
    metadata.set("creationTimestamp", format_time(env.now().millis()));
    Ok(())
}

/// Validation rejects the changes of immutable metadata that this does not undo.
fn inherit_metadata(live: &Value, new: &mut Value) {
    let old = live.at("metadata");
    let metadata = new.at_mut("metadata");
    for field in ["resourceVersion", "creationTimestamp", "generation", "selfLink"] {
        metadata.set_or_omit(field, old.at(field).clone());
    }
    if old.has("deletionTimestamp") {
        metadata.set("deletionTimestamp", old.at("deletionTimestamp").clone());
        // It becomes 0 when the pod has stopped, which is no conflict.
        if live.kind() == KubeKind::Pod && old.integer("deletionGracePeriodSeconds") == Some(0) {
            metadata.set("deletionGracePeriodSeconds", 0);
        }
    }
    for field in ["uid", "deletionGracePeriodSeconds"]
        .into_iter()
        .filter(|field| old.has(field))
    {
        metadata.set_default(field, old.at(field).clone());
    }
}
