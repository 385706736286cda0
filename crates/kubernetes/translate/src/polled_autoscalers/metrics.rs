//! The metrics of an autoscaler that reads the metrics APIs: the request for each, and the count that the response calls for.

use std::collections::BTreeMap;

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::spec::ScalingBehavior;
use gantry_reconcile::{count_for_average, is_within_tolerance};
use gantry_state::State;
use serde_json::{Value, json};

use crate::policy::autoscaler::{refers_to, requested, source_field};
use crate::workloads::pods;

/// A request for the values of one metric in the namespace of its autoscaler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricQuery {
    /// The `PodMetrics` of the pods that this selector matches.
    Usage(LabelSelector),
    /// A request to an aggregated API server.
    Remote {
        /// The API group.
        group: &'static str,
        /// The segments of the path after the namespace.
        segments: Vec<String>,
        /// The parameters of the query.
        parameters: Vec<(&'static str, String)>,
    },
}

/// Why the values of a metric call for no count.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    #[error("the metrics API returned no values")]
    NoValues,
    #[error("it has no target value")]
    NoTargetValue,
    #[error("the selector of the target matches no pods")]
    NoPods,
    #[error("there are no values for any ready pod")]
    NoReadyPodValues,
    #[error("missing request for {0}")]
    MissingRequest(String),
}

/// What an autoscaler scales.
pub(super) struct Target<'a> {
    pub state: &'a State,
    /// The active replicas that its selector matches.
    pub replicas: Vec<&'a Replica>,
    /// The desired count, and the one in its status.
    pub desired: u32,
    pub actual: u32,
    pub behavior: Option<&'a ScalingBehavior>,
}

/// Why a metric cannot be requested.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The target's `Scale` has no selector.
    #[error("the scale of the target has no selector")]
    NoTargetSelector,
    /// The selector of the target's `Scale` is invalid.
    #[error(transparent)]
    TargetSelector(Status),
    /// The selector of the metric is invalid.
    #[error("its selector is invalid")]
    MetricSelector,
    /// This name is not a single segment of a path.
    #[error("invalid name {0:?}")]
    UnsafeName(String),
    /// The described object has this kind, which is not served.
    #[error("the kind {0:?} is not served")]
    UnknownKind(String),
}

/// Returns the request for an item of `spec.metrics`. `selector` is that of the target's pods, and `types` has all served types.
pub(super) fn query(
    metric: &Value,
    selector: &LabelSelector,
    types: &[ResourceType],
) -> Result<MetricQuery, QueryError> {
    let source = metric.at(source_field(metric));
    let name = source.text("metric.name").to_string();
    let own_selector = match source.at("metric.selector") {
        Value::Null => String::new(),
        own => LabelSelector::from_json(own)
            .map_err(|_| QueryError::MetricSelector)?
            .to_string(),
    };
    let (group, segments, parameters) = match metric.text("type") {
        "External" => (
            "external.metrics.k8s.io",
            vec![name],
            vec![("labelSelector", own_selector)],
        ),
        "Pods" => (
            "custom.metrics.k8s.io",
            vec!["pods".to_string(), "*".to_string(), name],
            vec![
                ("labelSelector", selector.to_string()),
                ("metricLabelSelector", own_selector),
            ],
        ),
        "Object" => (
            "custom.metrics.k8s.io",
            object_path(source.at("describedObject"), name, types)?,
            vec![("metricLabelSelector", own_selector)],
        ),
        _ => return Ok(MetricQuery::Usage(selector.clone())),
    };
    // The request is privileged, so it must not leave the namespace.
    let is_unsafe = |segment: &&String| matches!(segment.as_str(), "" | "." | "..") || segment.contains(['/', '%']);
    if let Some(segment) = segments.iter().find(is_unsafe) {
        return Err(QueryError::UnsafeName(segment.clone()));
    }
    Ok(MetricQuery::Remote {
        group,
        segments,
        parameters,
    })
}

fn object_path(object: &Value, metric: String, types: &[ResourceType]) -> Result<Vec<String>, QueryError> {
    if object.kind() == KubeKind::Namespace {
        return Ok(vec!["metrics".to_string(), metric]);
    }
    let resource = types.iter().find(|resource| refers_to(object, resource));
    let resource = resource.ok_or_else(|| QueryError::UnknownKind(object.text("kind").to_string()))?;
    Ok(vec![
        resource.qualified_plural(),
        object.text("name").to_string(),
        metric,
    ])
}

impl Target<'_> {
    /// Returns the count that a metric calls for, and its item of `status.currentMetrics`. `list` is the response to its query.
    pub(super) fn recommend(&self, metric: &Value, list: &Value) -> Result<(u32, Value), MetricError> {
        let field = source_field(metric);
        let source = metric.at(field);
        let items = list.items("items");
        let (count, current) = match metric.text("type") {
            "Object" | "External" if items.is_empty() => return Err(MetricError::NoValues),
            "Object" | "External" => {
                let values = items.iter().filter_map(|item| milli(item.at("value")));
                self.by_total(source, values.fold(0, u64::saturating_add))?
            }
            "Pods" => {
                let values = items
                    .iter()
                    .filter_map(|item| Some((item.text("describedObject.name"), milli(item.at("value"))?)));
                self.by_pods(source, &values.collect())?
            }
            _ => {
                let values = items
                    .iter()
                    .filter_map(|item| Some((item.text("metadata.name"), usage(source, item)?)));
                self.by_pods(source, &values.collect())?
            }
        };
        let mut shown = source.clone();
        shown.remove_at("target");
        shown.set("current", current);
        let mut status = json!({"type": metric.at("type")});
        status.set(field, shown);
        Ok((count, status))
    }

    /// Compares a value of the whole workload with its target.
    fn by_total(&self, source: &Value, total: u64) -> Result<(u32, Value), MetricError> {
        let scaled = |goal: u64, count: u64| match self.desired > 0 && is_within_tolerance(self.behavior, total, goal) {
            true => self.desired,
            false => u32::try_from(count).unwrap_or(u32::MAX),
        };
        if let Some(each) = milli(source.at("target.averageValue")).filter(|each| *each > 0) {
            let actual = u64::from(self.actual.max(1));
            let count = scaled(each.saturating_mul(actual), total.div_ceil(each));
            return Ok((count, json!({"averageValue": quantity(total.div_ceil(actual))})));
        }
        let goal = milli(source.at("target.value")).filter(|goal| *goal > 0);
        let goal = goal.ok_or(MetricError::NoTargetValue)?;
        let ready = match self.desired {
            // As in Kubernetes, a target at zero is scaled as if it had one pod.
            0 => 1,
            _ if self.replicas.is_empty() => return Err(MetricError::NoPods),
            _ => self.replicas.iter().filter(|replica| replica.is_ready()).count() as u64,
        };
        let count = scaled(goal, total.saturating_mul(ready).div_ceil(goal));
        Ok((count, json!({"value": quantity(total)})))
    }

    /// Compares the average of the values of the pods, which are given by name, with its target.
    fn by_pods(&self, source: &Value, values: &BTreeMap<&str, u64>) -> Result<(u32, Value), MetricError> {
        // What a pod uses while it starts does not reflect the load.
        let is_cpu = source.text("name") == "cpu";
        let has_started = |replica: &&Replica| match is_cpu {
            true => replica.is_ready(),
            false => replica.observed.phase == Phase::Running,
        };
        let started: Vec<&Replica> = self.replicas.iter().copied().filter(has_started).collect();
        let value = |replica: &&Replica| values.get(pods::name_of(self.state, replica).as_str()).copied();
        let samples: Vec<u64> = started.iter().filter_map(value).collect();
        let total = samples.iter().copied().fold(0, u64::saturating_add);
        let average = total.checked_div(samples.len() as u64);
        let average = average.ok_or(MetricError::NoReadyPodValues)?;
        let mut current = json!({"averageValue": quantity(average)});
        let goal = match source.at("target.averageUtilization").as_u64() {
            Some(percent) => {
                let request = self.average_request(source, &started)?;
                let utilization = i32::try_from(average.saturating_mul(100) / request);
                current.set("averageUtilization", utilization.unwrap_or(i32::MAX));
                request.saturating_mul(percent).div_ceil(100)
            }
            None => milli(source.at("target.averageValue")).unwrap_or(0),
        };
        let others = (started.len() - samples.len(), self.replicas.len() - started.len());
        let found = count_for_average(self.behavior, self.desired, goal, &samples, others);
        Ok((found.ok_or(MetricError::NoTargetValue)?.0, current))
    }

    /// Returns the average request of some replicas, in thousandths. It is never 0.
    fn average_request(&self, source: &Value, replicas: &[&Replica]) -> Result<u64, MetricError> {
        let name = source.text("name");
        let factor = if name == "cpu" { 1 } else { 1000 };
        let request = |replica: &&Replica| {
            let spec = self.state.effective_spec(replica)?;
            Some(requested(&spec, source).saturating_mul(factor)).filter(|request| *request > 0)
        };
        let requests: Option<Vec<u64>> = replicas.iter().map(request).collect();
        let total = requests.map(|requests| requests.into_iter().fold(0, u64::saturating_add));
        let average = total.and_then(|total| total.checked_div(replicas.len() as u64));
        average.ok_or_else(|| MetricError::MissingRequest(name.to_string()))
    }
}

/// Returns what the containers of a source use according to their `PodMetrics`, in thousandths.
fn usage(source: &Value, pod: &Value) -> Option<u64> {
    let wanted = source.text("container");
    let all = pod.items("containers").iter();
    let own = all.filter(|container| wanted.is_empty() || container.text("name") == wanted);
    let amounts = own.filter_map(|container| milli(&container["usage"][source.text("name")]));
    amounts.reduce(u64::saturating_add)
}

fn milli(value: &Value) -> Option<u64> {
    Some(u64::try_from(Quantity::from_json(value)?.milli().max(0)).unwrap_or(u64::MAX))
}

fn quantity(milli: u64) -> String {
    Quantity::from_milli(milli).to_string()
}
