//! Submits the requests of the Kubernetes API to admission.

use std::collections::BTreeSet;

use futures::FutureExt;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_kube_translate::admission_review::controller_of;
use gantry_rpc::http::split_proxy_path;
use gantry_state::State;
use serde_json::{Value, json};

use super::request::Request;
pub use crate::operations::dynamic_admission::Admission;
use crate::operations::dynamic_admission::{Submission, options_kind};

/// The options of `attach` and `exec` that are flags.
const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

impl<'a> Admission<'a> {
    /// Returns `None` if no rule matches. `name` is empty if it is not known yet.
    pub fn of(
        request: &'a Request,
        state: &State,
        operation: Operation,
        name: &'a str,
        is_dry_run: bool,
    ) -> Option<Self> {
        let submission = Submission {
            operation,
            resource: request.resource(),
            subresource: &request.target.subresource,
            namespace: &request.target.namespace,
            name,
            controller: None,
            is_dry_run,
        };
        let admission = Self::new(&request.context, &request.call, state, submission, &request.warnings)?;
        let mut options = json!({});
        for parameter in ["fieldManager", "fieldValidation"] {
            options.set_or_omit(parameter, request.query.text(parameter));
        }
        Some(admission.with_options(options))
    }
}

/// Submits an update that gives an object other owners as a dry run of its deletion, since a rule about the user does not stop the garbage collector.
pub async fn admit_owners(request: &Request, state: &State, old: &Value, new: &Value) -> Result<(), Status> {
    let [before, after] = [old, new].map(|object| {
        let owners = object.items("metadata.ownerReferences").iter();
        owners.map(|owner| owner.text("uid")).collect::<BTreeSet<_>>()
    });
    if after.is_empty() || after == before {
        return Ok(());
    }
    let submission = Submission {
        operation: Operation::Delete,
        resource: request.resource(),
        subresource: "",
        namespace: &request.target.namespace,
        name: &request.target.name,
        controller: None,
        is_dry_run: true,
    };
    let Some(admission) = Admission::new(&request.context, &request.call, state, submission, &request.warnings) else {
        return Ok(());
    };
    let validated = admission.validate(old, &Value::Null).boxed().await;
    validated.map_err(|mut status| {
        status.message = format!(
            "its owners cannot change, since that could delete it: {}",
            status.message
        );
        status
    })
}

/// Returns what the mutating webhooks make of the pod of a workload that a request writes.
pub async fn mutate_pod(request: &Request, pod: &Value, is_dry_run: bool) -> Result<Value, Status> {
    let controller = controller_of(pod);
    let submission = Submission {
        operation: Operation::Create,
        resource: ResourceType::named(KubeKind::Pod),
        subresource: "",
        namespace: pod.text("metadata.namespace"),
        name: "",
        controller: Some(&controller),
        is_dry_run,
    };
    let state = request.context.raft.state();
    let mut mutated = pod.clone();
    if let Some(admission) = Admission::new(&request.context, &request.call, &state, submission, &request.warnings) {
        admission.mutate(&Value::Null, &mut mutated).await?;
    }
    Ok(mutated)
}

/// Admits a request if it opens a connection, and gives its query the options that webhooks have changed. `path` is that of its URL.
pub async fn admit_connection(request: &mut Request, path: &str) -> Result<(), Status> {
    let Some(kind) = options_kind(request.resource(), &request.target.subresource) else {
        return Ok(());
    };
    let state = request.context.raft.state();
    let Some(admission) = Admission::of(request, &state, Operation::Connect, &request.target.name, false) else {
        return Ok(());
    };
    let query = &request.query;
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if request.target.subresource == "proxy" {
        options.set_or_omit("path", split_proxy_path(path).map(|(_, rest)| rest));
        return admission.check(&Value::Null, &options).await;
    }
    for flag in FLAGS {
        options.set_or_omit(flag, query.is_true(flag));
    }
    options.set_or_omit("container", query.text("container"));
    options.set_or_omit("command", query.all("command").collect::<Vec<_>>());
    let ports = query.all("ports").flat_map(|list| list.split(','));
    options.set_or_omit(
        "ports",
        Vec::from_iter(ports.filter_map(|port| port.parse::<u16>().ok())),
    );
    let mut admitted = options.clone();
    admission.admit(&mut admitted).await?;
    drop(admission);
    for key in FLAGS.into_iter().chain(["container", "command", "ports"]) {
        if admitted.at(key) != options.at(key) {
            request.query.replace(key, parameter_values(admitted.at(key)));
        }
    }
    Ok(())
}

fn parameter_values(option: &Value) -> Vec<String> {
    match option {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().flat_map(parameter_values).collect(),
        Value::String(text) => vec![text.clone()],
        other => vec![other.to_string()],
    }
}
