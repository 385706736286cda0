//! The autoscalers that Gantry's own cannot carry out, because of their metrics or their target. A task of the leader reads the metrics
//! APIs for them, and writes the scale of the target and their status, as the controller of Kubernetes does.
//!
//! **Invariant:** while a metric is missing, the count never falls, except to its maximum.

mod metrics;

use std::fmt::Display;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::selector::{LabelSelector, parse_labels};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::Replica;
use gantry_model::{DurationMs, Name};
use gantry_reconcile::ScaleHistory;
use gantry_state::{State, Transaction};
use serde_json::{Value, json};

use self::metrics::Target;
pub use self::metrics::{MetricQuery, QueryError};
use crate::events::Events;
use crate::policy::autoscaler::{KIND, behavior, bounds, is_polled, refers_to, service_of, source_field, target_of};
use crate::policy::{active, count};
use crate::{Handler, Put, Write, document, uid};

/// The condition of an autoscaler that has removed the last pod.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// The result of evaluating an autoscaler once.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    /// The count that the target has.
    pub current: u32,
    /// The count that it should have.
    pub desired: u32,
    /// Why these differ.
    cause: String,
    actual: u32,
    metrics: Vec<Value>,
    conditions: Vec<Value>,
}

/// Returns all of these autoscalers.
#[must_use]
pub fn all(state: &State) -> Vec<Value> {
    let mut autoscalers = document::read_all(state, KIND, None);
    autoscalers.retain(|autoscaler| is_polled(autoscaler) && !autoscaler.has("metadata.deletionTimestamp"));
    autoscalers
}

/// Why an autoscaler must leave its target alone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The autoscaler with this name takes precedence.
    #[error("the HorizontalPodAutoscaler {0:?} has the same target")]
    AlreadyScaled(String),
    /// The target has its own autoscaling settings.
    #[error("the target is a Gantry service, so set x-gantry.autoscale in its Compose file")]
    NativeService,
}

/// Returns the versions of the type of an autoscaler's target, among all served `types`.
///
/// # Errors
/// Fails if the autoscaler must leave that target alone.
pub fn target_types<'a>(
    state: &State,
    autoscaler: &Value,
    types: &'a [ResourceType],
) -> Result<Vec<&'a ResourceType>, TargetError> {
    let others = active(state, KIND, autoscaler.text("metadata.namespace"));
    let first = others.iter().find(|other| target_of(other) == target_of(autoscaler));
    let first = first.map_or("", |first| first.text("metadata.name"));
    if first != autoscaler.text("metadata.name") {
        return Err(TargetError::AlreadyScaled(first.to_string()));
    }
    if service_of(state, autoscaler).is_some_and(|service| service.managing_owner().is_none()) {
        return Err(TargetError::NativeService);
    }
    let reference = autoscaler.at("spec.scaleTargetRef");
    let is_target = |resource: &&ResourceType| {
        refers_to(reference, resource) && resource.is_namespaced && resource.has_subresource("scale")
    };
    Ok(types.iter().filter(is_target).collect())
}

/// Returns the request for each item of `spec.metrics`, given the `Scale` of the target.
#[must_use]
pub fn queries(autoscaler: &Value, scale: &Value, types: &[ResourceType]) -> Vec<Result<MetricQuery, QueryError>> {
    let query = |metric| metrics::query(metric, &selector(scale)?, types);
    autoscaler.items("spec.metrics").iter().map(query).collect()
}

fn selector(scale: &Value) -> Result<LabelSelector, QueryError> {
    match scale.text("status.selector") {
        "" => Err(QueryError::NoTargetSelector),
        text => parse_labels(text).map_err(QueryError::TargetSelector),
    }
}

fn selected<'a>(state: &'a State, scale: &Value) -> Vec<&'a Replica> {
    let namespace = Name::new(scale.text("metadata.namespace")).ok();
    let Some((namespace, selector)) = namespace.zip(selector(scale).ok()) else {
        return Vec::new();
    };
    let services = state.services_matching(&[&namespace], &selector).into_iter();
    let replicas = services.flat_map(|service| state.replicas_of(service.id));
    replicas
        .filter(|replica| replica.is_active() && selector.matches(&state.replica_labels(replica)))
        .collect()
}

/// Whether the autoscaler has itself scaled its target to zero. One that a user has scaled to zero stays there.
fn may_leave_zero(autoscaler: &Value) -> bool {
    let mut conditions = autoscaler.items("status.conditions").iter();
    conditions.any(|condition| condition["type"] == SCALED_TO_ZERO && condition["status"] == "True")
}

fn condition(kind: &str, holds: bool, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": if holds { "True" } else { "False" }, "reason": reason, "message": message})
}

impl Evaluation {
    /// Returns the evaluation of an autoscaler whose target cannot be read.
    #[must_use]
    pub fn without_target(why: &str) -> Self {
        Self {
            conditions: vec![condition("AbleToScale", false, "FailedGetScale", why)],
            ..Self::default()
        }
    }

    /// Evaluates an autoscaler at the monotonic time `now`, with the responses to its [`queries`].
    #[must_use]
    pub fn of(
        state: &State,
        (autoscaler, scale): (&Value, &Value),
        responses: &[Result<Value, impl Display>],
        history: &mut ScaleHistory,
        now: DurationMs,
    ) -> Self {
        let current = count(scale.at("spec.replicas")).unwrap_or(0);
        let mut evaluation = Self {
            current,
            desired: current,
            actual: count(scale.at("status.replicas")).unwrap_or(0),
            conditions: vec![condition("AbleToScale", true, "SucceededGetScale", "the target exists")],
            ..Self::default()
        };
        if current == 0 && !may_leave_zero(autoscaler) {
            let disabled = condition(
                "ScalingActive",
                false,
                "ScalingDisabled",
                "the target is scaled to zero",
            );
            evaluation.conditions.push(disabled);
            return evaluation;
        }
        let behavior = behavior(autoscaler);
        let target = Target {
            state,
            replicas: selected(state, scale),
            desired: current,
            actual: evaluation.actual,
            behavior: behavior.as_ref(),
        };
        let recommended = evaluation.recommend(&target, autoscaler.items("spec.metrics"), responses);
        let paced = recommended.map_or(current, |wanted| history.pace(target.behavior, current, wanted, now));
        let (min, max) = bounds(autoscaler);
        evaluation.desired = paced.clamp(min, max);
        let (reason, message) = match paced {
            _ if paced < min => ("TooFewReplicas", "the desired count is below minReplicas"),
            _ if paced > max => ("TooManyReplicas", "the desired count is above maxReplicas"),
            _ => ("DesiredWithinRange", "the desired count is within the bounds"),
        };
        if evaluation.cause.is_empty() || !(min..=max).contains(&current) {
            evaluation.cause = message.to_string();
        }
        let limited = condition("ScalingLimited", evaluation.desired != paced, reason, message);
        evaluation.conditions.push(limited);
        evaluation
    }

    /// Returns the highest count that a metric calls for, unless a missing one might call for more.
    fn recommend(
        &mut self,
        target: &Target<'_>,
        metrics: &[Value],
        responses: &[Result<Value, impl Display>],
    ) -> Option<u32> {
        let mut highest: Option<(u32, String)> = None;
        let mut failure = None;
        for (metric, response) in metrics.iter().zip(responses) {
            let source = metric.at(source_field(metric));
            let kind = metric.text("type");
            let name = source.at("metric.name").as_str().unwrap_or_else(|| source.text("name"));
            let title = format!("{kind} metric {name}");
            let why = match response.as_ref().map(|list| target.recommend(metric, list)) {
                Ok(Ok((wanted, status))) => {
                    self.metrics.push(status);
                    highest = highest.max(Some((wanted, title)));
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            self.metrics.push(json!({"type": ""}));
            let message = format!("failed to get the {title}: {why:.512}");
            failure.get_or_insert((format!("FailedGet{kind}Metric"), message));
        }
        let highest = highest.filter(|(wanted, _)| failure.is_none() || *wanted >= self.current);
        let Some((wanted, title)) = highest else {
            let inactive = failure.map(|(reason, message)| condition("ScalingActive", false, &reason, &message));
            self.conditions.extend(inactive);
            return None;
        };
        let message = format!("the count follows the {title}");
        self.conditions
            .push(condition("ScalingActive", true, "ValidMetricFound", &message));
        self.cause = match wanted > self.current {
            true => format!("{title} above target"),
            false => "All metrics below target".to_string(),
        };
        Some(wanted)
    }

    /// Notes that the target has not got the desired count.
    pub fn fail(&mut self, why: &str) {
        self.desired = self.current;
        self.conditions[0] = condition("AbleToScale", false, "FailedUpdateScale", why);
    }

    /// Returns the transaction that stores the status of the autoscaler, with an event for a new count or a new failure. It has no
    /// operations if nothing has changed.
    #[must_use]
    pub fn record(&self, state: &State, env: &dyn Env, evaluated: &Value) -> Transaction {
        let principal = Principal::task("autoscaler");
        let mut write = Write::new(state, env, &principal, &[]);
        let namespace = evaluated.text("metadata.namespace");
        let stored = document::read(state, KIND, namespace, evaluated.text("metadata.name"));
        let stored = stored.filter(|stored| stored["spec"] == evaluated["spec"]);
        match stored.map(|autoscaler| self.store(&mut write, autoscaler)) {
            Some(Ok(())) => write.finish().0,
            Some(Err(_)) | None => Transaction::new(env.now(), Vec::new()),
        }
    }

    fn store(&self, write: &mut Write<'_>, mut autoscaler: Value) -> Result<(), Status> {
        let now = Value::from(format_time(write.env.now().millis()));
        let old = autoscaler.at("status").clone();
        let mut conditions = self.conditions.clone();
        // It also outlasts a failure to read or to scale the target.
        if self.desired == 0 && (self.current > 0 || may_leave_zero(&autoscaler)) {
            let message = "the metrics call for no pod";
            conditions.push(condition(SCALED_TO_ZERO, true, SCALED_TO_ZERO, message));
        }
        for new in &mut conditions {
            let mut known = old.items("conditions").iter();
            let known = known.find(|known| known["type"] == new["type"] && known["status"] == new["status"]);
            let reason = new.text("reason");
            let is_failure = new["status"] == "False" && new["type"] != "ScalingLimited" && reason != "ScalingDisabled";
            if is_failure && known.is_none_or(|known| known["reason"] != reason) {
                report(write, &autoscaler, "Warning", reason, new.text("message"))?;
            }
            let since = known.map_or(&now, |known| &known["lastTransitionTime"]);
            new.set("lastTransitionTime", since.clone());
        }
        let mut status = json!({"desiredReplicas": self.desired, "currentMetrics": null, "conditions": conditions});
        status.set_or_omit("currentReplicas", self.actual);
        status.set_or_omit("lastScaleTime", old.at("lastScaleTime").clone());
        if !self.metrics.is_empty() {
            status.set("currentMetrics", self.metrics.clone());
        }
        if self.desired != self.current {
            status.set("lastScaleTime", now);
            let message = format!("New size: {}; reason: {}", self.desired, self.cause);
            report(write, &autoscaler, "Normal", "SuccessfulRescale", &message)?;
        }
        if status == old {
            return Ok(());
        }
        autoscaler.set("status", status);
        document::put(write, ResourceType::named(KIND), &autoscaler)
    }
}

/// Creates an event about an autoscaler.
fn report(write: &mut Write<'_>, autoscaler: &Value, kind: &str, reason: &str, message: &str) -> Result<(), Status> {
    let now = format_time(write.env.now().millis());
    let metadata = autoscaler.at("metadata");
    let own_uid = uid::generate(write.env);
    let event = json!({
        "kind": KubeKind::Event, "apiVersion": "v1",
        "metadata": {
            "name": format!("autoscaler.{own_uid}"), "namespace": metadata["namespace"], "uid": own_uid, "creationTimestamp": now,
        },
        "involvedObject": {
            "kind": KIND, "apiVersion": "autoscaling/v2",
            "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"],
        },
        "type": kind, "reason": reason, "message": message, "count": 1, "firstTimestamp": now, "lastTimestamp": now,
        "source": {"component": "horizontal-pod-autoscaler"}, "eventTime": null,
        "reportingComponent": "horizontal-pod-autoscaler", "reportingInstance": "",
    });
    Events.put(write, Put::create(ResourceType::named(KubeKind::Event), &event))
}
