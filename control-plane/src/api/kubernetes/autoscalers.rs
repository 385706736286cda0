//! The leader's task for the autoscalers that read the metrics APIs. `gantry_kube_translate::polled_autoscalers` decides.
//!
//! **Invariant:** it has no timer while there is no such autoscaler.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use gantry_auth::Principal;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, custom, strategy};
use gantry_kube_translate::polled_autoscalers::{self, Evaluation, MetricQuery, QueryError, TargetError};
use gantry_kube_translate::{ObjectKey, Write, api_services, verbs};
use gantry_leader::admission::Decision;
use gantry_model::ApiError;
use gantry_reconcile::ScaleHistory;
use gantry_state::State;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::catalog::Catalog;
use super::{aggregation, metrics, scale};
use crate::context::Context;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Interval between two evaluations (`horizontal-pod-autoscaler-sync-period`).
const INTERVAL: Duration = Duration::from_secs(15);

/// Minimum time between two searches for the first autoscaler.
const PAUSE: Duration = Duration::from_secs(3);

/// Autoscalers that are evaluated at the same time.
const CONCURRENT_MAX: usize = 32;

/// The versions of the metrics APIs, the preferred one first.
const VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];

/// The characters that are escaped in a URL.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'*');

/// The identity of the controller in Kubernetes.
const USER: &str = "system:serviceaccount:kube-system:horizontal-pod-autoscaler";

/// Evaluates the autoscalers.
#[derive(Default)]
pub struct PollAutoscalers {
    catalog: Catalog,
    /// By the uid of the autoscaler.
    histories: BTreeMap<String, ScaleHistory>,
}

#[tonic::async_trait]
impl Task for PollAutoscalers {
    fn schedule(&self) -> Schedule {
        Schedule::new("polled-autoscalers", Trigger::GENERIC_RESOURCES).with_pause(Pause::fixed(PAUSE))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let autoscalers = polled_autoscalers::all(&context.raft.state());
        if autoscalers.is_empty() {
            self.histories.clear();
            return Ok(Next::Idle);
        }
        let types = self.catalog.all(&context.raft.state());
        let mut steps = Vec::new();
        for autoscaler in &autoscalers {
            let history = self
                .histories
                .remove(autoscaler.text("metadata.uid"))
                .unwrap_or_default();
            steps.push(step(context, &types, autoscaler, history).boxed());
        }
        self.histories = stream::iter(steps).buffer_unordered(CONCURRENT_MAX).collect().await;
        Ok(Next::After(INTERVAL))
    }
}

/// Evaluates an autoscaler and stores the result. Returns its uid and its history.
async fn step(
    context: &Context,
    types: &[ResourceType],
    autoscaler: &Value,
    mut history: ScaleHistory,
) -> (String, ScaleHistory) {
    let evaluated = evaluate(context, types, autoscaler, &mut history).await;
    let evaluation = evaluated.unwrap_or_else(|error| Evaluation::without_target(&error.to_string()));
    let record = |state: &State| evaluation.record(state, context.env.as_ref(), autoscaler);
    if let Err(error) = context.commit_step(record).await {
        tracing::debug!(%error, "failed to store the status of an autoscaler");
    }
    (autoscaler.text("metadata.uid").to_string(), history)
}

/// Why the scale of an autoscaler's target cannot be read.
#[derive(Debug, thiserror::Error)]
enum ScaleError {
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("the target does not exist or cannot be scaled")]
    NotFound,
}

/// Scales the target of an autoscaler. Fails if that cannot be read.
async fn evaluate(
    context: &Context,
    types: &[ResourceType],
    autoscaler: &Value,
    history: &mut ScaleHistory,
) -> Result<Evaluation, ScaleError> {
    let state = context.raft.state();
    let namespace = autoscaler.text("metadata.namespace");
    let key = ObjectKey::new(namespace, autoscaler.text("spec.scaleTargetRef.name"));
    // In the version in which it is stored, the object needs no conversion.
    let find = |resource: &&ResourceType| {
        let object = verbs::get(&state, resource, &key)?.value;
        (object.text("apiVersion") == resource.api_version())
            .then(|| ((*resource).clone(), scale::of(resource, &object)))
    };
    let found = polled_autoscalers::target_types(&state, autoscaler, types)?
        .iter()
        .find_map(find);
    let (resource, scale) = found.ok_or(ScaleError::NotFound)?;
    let mut responses = Vec::new();
    for query in polled_autoscalers::queries(autoscaler, &scale, types) {
        responses.push(match query {
            Ok(query) => fetch(context, &state, namespace, query).boxed().await,
            Err(error) => Err(MetricError::Query(error)),
        });
    }
    let now = context.env.monotonic();
    let mut evaluation = Evaluation::of(&state, (autoscaler, &scale), &responses, history, now);
    if evaluation.desired != evaluation.current {
        match rescale(context, &resource, &scale, evaluation.desired).boxed().await {
            Ok(()) => history.record(
                autoscaler.has("spec.behavior"),
                evaluation.current,
                evaluation.desired,
                now,
            ),
            Err(error) => evaluation.fail(&error.reason),
        }
    }
    Ok(evaluation)
}

/// Why a metric has no value.
#[derive(Debug, thiserror::Error)]
enum MetricError {
    #[error(transparent)]
    Query(QueryError),
    #[error("no APIService serves {group}")]
    NoApiService { group: String },
    #[error(transparent)]
    Request(Status),
}

async fn fetch(context: &Context, state: &State, namespace: &str, query: MetricQuery) -> Result<Value, MetricError> {
    let (group, segments, parameters) = match query {
        MetricQuery::Usage(selector) => return Ok(metrics::of_pods(context, state, namespace, &selector).await),
        MetricQuery::Remote {
            group,
            segments,
            parameters,
        } => (group, segments, parameters),
    };
    let service = VERSIONS
        .into_iter()
        .find_map(|version| api_services::remote(state, group, version));
    let service = service.ok_or_else(|| MetricError::NoApiService {
        group: group.to_string(),
    })?;
    let escape = |text: &str| utf8_percent_encode(text, ESCAPED).to_string();
    let path: Vec<String> = segments.iter().map(|segment| escape(segment)).collect();
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<String> = given.map(|(name, value)| format!("{name}={}", escape(value))).collect();
    let rest = format!("/namespaces/{namespace}/{}?{}", path.join("/"), query.join("&"));
    let fetched = aggregation::get(context, &service, USER, rest.trim_end_matches('?')).await;
    fetched.map_err(MetricError::Request)
}

/// Sets the count of a target, subject to quotas, unless it no longer has that of `evaluated`.
async fn rescale(context: &Context, resource: &ResourceType, evaluated: &Value, count: u32) -> Result<(), ApiError> {
    let principal = Principal::task("autoscaler");
    let ports = context.server_ports();
    let decide = |state: &State| {
        let mut write = Write::new(state, context.env.as_ref(), &principal, &ports);
        put_scale(&mut write, resource, evaluated, count).map_err(|status| ApiError::invalid("", status.message))?;
        let mut decision = Decision::from(write.finish().0);
        context.check_policy(state, &mut decision)?;
        Ok(decision)
    };
    context.commit_unchecked(decide).await.map(drop)
}

fn put_scale(write: &mut Write<'_>, resource: &ResourceType, evaluated: &Value, count: u32) -> Result<(), Status> {
    let key = ObjectKey::of(evaluated);
    let old = verbs::get(write.state(), resource, &key).map(|object| object.value);
    let old = old.ok_or_else(|| Status::not_found(resource, &key.name))?;
    let current = scale::of(resource, &old);
    if current["spec"] != evaluated["spec"] || current.at("metadata.uid") != evaluated.at("metadata.uid") {
        return Err(Status::conflict(resource, &key.name, "it has been scaled meanwhile"));
    }
    let mut new = old.clone();
    new.set(scale::replicas_path(resource), count);
    strategy::prepare(resource, "scale", Some(&old), &mut new);
    let errors = match resource.built_in_kind() {
        KubeKind::Other => custom::validate(resource, Some(&old), &new),
        _ => Vec::new(),
    };
    if !errors.is_empty() {
        return Err(Status::invalid(resource, &key.name, &errors));
    }
    verbs::put(write, resource, "scale", Some(&old), &new).map(drop)
}
