//! Deletions of objects and collections, and evictions.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{FieldError, Json, KubeKind, Status, decode};
use gantry_kube_translate::{DeleteOptions, Object, ObjectKey, Propagation, verbs, version};
use gantry_state::State;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::aggregation::orphan_dependents;
use super::commit::{ATTEMPTS_MAX, Commit, Outcome, is_latest, modified};
use super::cursors::Cursors;
use super::format::Format;
use super::input::is_dry_run;
use super::read::{Page, respond};
use super::request::{Request, cost_of, read_body};
use super::response::{self, invalid_options};
use super::submission::Admission;
use crate::context::Cost;

const OPTIONS: &str = "DeleteOptions";

/// How long the deletion of a pod without a grace period waits for its node to stop it, and how often it checks.
const STOP_WAIT_MAX: Duration = Duration::from_secs(3);
const STOP_INTERVAL: Duration = Duration::from_millis(20);

/// The options of a request.
#[derive(Clone)]
struct Deletion {
    options: DeleteOptions,
    is_dry_run: bool,
    /// The required `uid` and `resourceVersion`, if any.
    preconditions: Value,
}

/// Deletes one object.
pub async fn one(request: &Request, body: Body) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let key = request.target.key();
    let deletion = Deletion::new(request, &decode_body(request, body, ("v1", OPTIONS)).await?)?;
    let (old, remaining) = deletion.run(request, &key).await?;
    if remaining.is_some() && deletion.is_immediate(request, &old.value) {
        let _ = tokio::time::timeout(STOP_WAIT_MAX, until_gone(request, &key, &old.value)).await;
    }
    let uid = old.value.text("metadata.uid").to_string();
    let now = request.context.env.now();
    if let Some(object) = verbs::deletion_response(request.resource(), &deletion.options, (old, remaining), now) {
        return Ok(respond(request, format, 200, request.present(object).await?));
    }
    let mut status = success();
    let resource = request.resource();
    status.set("details.name", key.name);
    status.set_or_omit("details.group", resource.group.as_str());
    status.set("details.kind", resource.plural.as_str());
    status.set("details.uid", uid);
    Ok(response::json(200, &status))
}

/// Waits until an object no longer exists, or another one has its name.
async fn until_gone(request: &Request, key: &ObjectKey, old: &Value) {
    let is_same = |current: Object| current.value.at("metadata.uid") == old.at("metadata.uid");
    while request.find(&request.context.raft.state(), key).is_ok_and(is_same) {
        tokio::time::sleep(STOP_INTERVAL).await;
    }
}

/// Deletes the selected objects one after the other, and returns them. It stops at the first error.
pub async fn collection(request: &Request, body: Body) -> Result<Response, Status> {
    let mut deletion = Deletion::new(request, &decode_body(request, body, ("v1", OPTIONS)).await?)?;
    let has_uid = deletion.preconditions.has("uid");
    // The response shows the objects as they were, and is rendered while the client reads it.
    let mut page = Page::open(request, Format::Object, &Cursors::default()).await?;
    for (key, uid) in page.identities(&request.context).await? {
        // An object that has replaced a selected one may not match.
        if !has_uid {
            deletion.preconditions.set("uid", uid.as_str());
        }
        let is_replaced = || {
            let current = request.find(&request.context.raft.state(), &key);
            !current.is_ok_and(|object| object.value.text("metadata.uid") == uid)
        };
        if let Err(status) = deletion.run(request, &key).await
            && status.code != 404
            && !(status.code == 409 && is_replaced())
        {
            return Err(status);
        }
    }
    page.into_response(request).await
}

/// Deletes a pod unless a disruption budget forbids it.
pub async fn evict(request: &Request, body: Body) -> Result<Response, Status> {
    let mut eviction = decode_body(request, body, ("policy/v1", "Eviction")).await?;
    let mut deletion = Deletion::of_eviction(request, &eviction)?;
    let state = request.context.raft.state();
    let name = &request.target.name;
    if let Some(admission) = Admission::of(request, &state, Operation::Create, name, deletion.is_dry_run) {
        eviction.set("apiVersion", "policy/v1");
        eviction.set("kind", "Eviction");
        admission.admit(&mut eviction).await?;
        let is_dry_run = deletion.is_dry_run;
        deletion = Deletion::of_eviction(request, &eviction)?;
        // A webhook cannot turn a dry run into an eviction.
        deletion.is_dry_run |= is_dry_run;
    }
    deletion.run(request, &request.target.key()).await?;
    let mut status = success();
    status.set("code", 201);
    Ok(response::json(201, &status))
}

impl Deletion {
    fn of_eviction(request: &Request, eviction: &Value) -> Result<Self, Status> {
        if eviction.text("metadata.name") != request.target.name {
            return Err(Status::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }
        let mut deletion = Self::new(request, eviction.at("deleteOptions"))?;
        deletion.options.is_eviction = true;
        Ok(deletion)
    }

    /// Reads each option from the body or else from the query.
    fn new(request: &Request, body: &Value) -> Result<Self, Status> {
        let query = &request.query;
        let field = "propagationPolicy";
        let orphans = body.at("orphanDependents").as_bool().or(query.flag("orphanDependents"));
        let propagation = match (body.at(field).as_str().or(query.get(field)), orphans) {
            (None, None) => None,
            (Some("Orphan"), None) | (None, Some(true)) => Some(Propagation::Orphan),
            (Some("Background"), None) | (None, Some(false)) => Some(Propagation::Background),
            (Some("Foreground"), None) => Some(Propagation::Foreground),
            (Some(other), None) => {
                let cause =
                    FieldError::unsupported(field, &other.into(), &["Foreground", "Background", "Orphan", "nil"]);
                return Err(invalid_options(OPTIONS, cause));
            }
            (Some(policy), Some(_)) => {
                let cause = FieldError::invalid(
                    field,
                    &policy.into(),
                    "orphanDependents and deletionPropagation cannot be both set",
                );
                return Err(invalid_options(OPTIONS, cause));
            }
        };
        let grace = body
            .integer("gracePeriodSeconds")
            .or(query.integer("gracePeriodSeconds")?);
        let dry_run = body
            .items("dryRun")
            .iter()
            .filter_map(Value::as_str)
            .chain(query.all("dryRun"));
        Ok(Self {
            options: DeleteOptions {
                propagation,
                // kube-apiserver takes a negative period for one second.
                grace_period_seconds: grace.map(|seconds| u64::try_from(seconds).unwrap_or(1)),
                is_eviction: false,
            },
            is_dry_run: is_dry_run(OPTIONS, dry_run)?,
            preconditions: body.at("preconditions").clone(),
        })
    }

    /// Returns the object as it was, and as it is if it remains until its deletion completes.
    async fn run(&self, request: &Request, key: &ObjectKey) -> Result<(Object, Option<Object>), Status> {
        for _ in 0..ATTEMPTS_MAX {
            let state = request.linearizable().await?;
            let old = request.find(&state, key)?;
            self.check_preconditions(request, &state, &old).await?;
            if !self.options.is_eviction
                && let Some(admission) = Admission::of(request, &state, Operation::Delete, &key.name, self.is_dry_run)
            {
                admission
                    .with_options(self.submitted_options())
                    .check(&request.present(old.clone()).await?, &Value::Null)
                    .await?;
            }
            if !self.is_dry_run && self.options.propagation_of(request.resource()) == Some(Propagation::Orphan) {
                Box::pin(orphan_dependents(&request.context, &old.value)).await?;
            }
            let commit = Commit {
                request,
                old: Some(&old),
                key,
                is_dry_run: self.is_dry_run,
                cost: Cost::of_caller(),
            };
            let outcome = commit
                .run(|write| verbs::delete(write, request.resource(), &old.value, &self.options))
                .await?;
            if let Outcome::Done(remaining) = outcome {
                return Ok((old, remaining));
            }
        }
        Err(modified(request, &key.name))
    }

    /// Returns whether this deletes a pod that Kubernetes removes at once, so that its client may reuse the name. Here it remains until
    /// it has stopped, which keeps it from running twice.
    fn is_immediate(&self, request: &Request, pod: &Value) -> bool {
        let default = pod.at("spec.terminationGracePeriodSeconds").as_u64();
        let has_no_grace = self.options.grace_period_seconds.or(default) == Some(0)
            || !pod.has("spec.nodeName")
            || matches!(pod.text("status.phase"), "Succeeded" | "Failed");
        let is_held = self.is_dry_run || !pod.items("metadata.finalizers").is_empty();
        request.resource().built_in_kind() == KubeKind::Pod && has_no_grace && !is_held
    }

    /// Returns the fields of `DeleteOptions` that webhooks and policies see.
    fn submitted_options(&self) -> Value {
        let mut options = json!({});
        if let Some(seconds) = self.options.grace_period_seconds {
            options.set("gracePeriodSeconds", seconds);
        }
        let policy = self.options.propagation.map(|propagation| match propagation {
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
            Propagation::Orphan => "Orphan",
        });
        options.set_or_omit("propagationPolicy", policy);
        options.set_or_omit("preconditions", self.preconditions.clone());
        options
    }

    async fn check_preconditions(&self, request: &Request, state: &State, old: &Object) -> Result<(), Status> {
        let stored_uid = old.value.text("metadata.uid");
        let stored_version = version::encode(old.version);
        let why = match (
            self.preconditions.at("uid").as_str(),
            self.preconditions.at("resourceVersion").as_str(),
        ) {
            (Some(uid), _) if uid != stored_uid => format!(
                "the UID in the precondition ({uid:.256}) does not match the UID in record ({stored_uid}). The object might have been \
                 deleted and then recreated"
            ),
            (_, Some(version)) if !is_latest(request, version, None, old, state).await? => format!(
                "the ResourceVersion in the precondition ({version:.256}) does not match the ResourceVersion in record \
                 ({stored_version}). The object might have been modified"
            ),
            _ => return Ok(()),
        };
        Err(Status::conflict(
            request.resource(),
            old.value.text("metadata.name"),
            why,
        ))
    }
}

/// Returns the body, or null if it is empty. Clients send it in many API versions, which do not differ.
pub(super) async fn decode_body(
    request: &Request,
    body: Body,
    (api_version, kind): (&str, &str),
) -> Result<Value, Status> {
    let bytes = read_body(body).await?;
    if bytes.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    let decode = || {
        let mut value = decode::body(request.header(CONTENT_TYPE), &bytes)?.value;
        if !["", kind].contains(&value.text("kind")) {
            return Err(Status::bad_request(format!("the body must be a {kind} object")));
        }
        let schemas = Schemas::of_kind(api_version, kind).expect("the kind is built in");
        let unknown = normalize(schemas.root(), &mut value)?;
        request.warn(unknown.iter().map(|path| format!("unknown field {path:?}")));
        request.hold(&value)?;
        Ok(value)
    };
    request.compute(cost_of(&bytes), decode).await
}

pub(super) fn success() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"})
}
