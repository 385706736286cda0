//! `pods/binding` and `bindings`, with which another scheduler gives a pod its node.

use axum::body::Body;
use axum::response::Response;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, KubeKind, Status};
use gantry_kube_translate::workloads::pods;
use gantry_kube_translate::{ObjectKey, Write};

use super::commit::{Commit, Outcome, modified};
use super::delete::{decode_body, success};
use super::input::is_dry_run;
use super::request::Request;
use super::response;
use super::submission::Admission;
use crate::context::Cost;
use crate::context::current_call::Call;

/// Binds the pod that the body names.
pub async fn create(request: &Request, body: Body) -> Result<Response, Status> {
    let target = &request.target;
    let mut binding = decode_body(request, body, ("v1", KubeKind::Binding.as_str())).await?;
    let key = ObjectKey::new(target.namespace.as_str(), binding.text("metadata.name"));
    if key.name.is_empty() || !(target.name.is_empty() || target.name == key.name) {
        return Err(Status::bad_request("name in URL does not match name in Binding object"));
    }
    if !["", key.namespace.as_str()].contains(&binding.text("metadata.namespace")) {
        let message = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(message));
    }
    Call::set_target(&key.name);
    let is_dry_run = is_dry_run("CreateOptions", request.query.all("dryRun"))?;
    let state = request.context.raft.state();
    if let Some(admission) = Admission::of(request, &state, Operation::Create, &key.name, is_dry_run) {
        binding.set("apiVersion", "v1");
        binding.set("kind", KubeKind::Binding.as_str());
        binding.set("metadata.namespace", key.namespace.as_str());
        admission.admit(&mut binding).await?;
    }
    let commit = Commit {
        request,
        old: None,
        key: &key,
        is_dry_run,
        cost: Cost::of_caller(),
    };
    let bind = |write: &mut Write<'_>| pods::bind(write, &key, &binding).map(|()| None);
    if matches!(commit.run(bind).await?, Outcome::Stale) {
        return Err(modified(request, &key.name));
    }
    let mut status = success();
    status.set("code", 201);
    Ok(response::json(201, &status))
}
