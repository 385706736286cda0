//! `metrics.k8s.io`: the CPU and memory usage of pods and nodes, which agents measure for each request, as for `gantry stats`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use futures::{StreamExt, stream};
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::selector::{FieldSelector, LabelSelector, parse_labels};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_kube_translate::verbs;
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::phase::{Phase, RunState};
use gantry_model::{Name, NodeId, ReplicaId};
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::api::{ContainerStats, StatsContainersRequest};
use gantry_rpc::{CheckedChannel, Remote};
use gantry_state::State;
use serde::Deserialize;
use serde_json::{Value, json};

use super::format::Format;
use super::proxy::call_kubelet;
use super::request::Request;
use crate::context::{Context, Cost};

/// Nodes that are measured at the same time. Each takes a second, the interval between an agent's samples.
const NODES_CONCURRENT_MAX: usize = 512;

/// A node that takes longer is left out.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest summary of a node, which leaves 6 KiB for each of 5,000 pods.
const SUMMARY_BYTES_MAX: usize = 32 << 20;

/// A pod or a node.
struct Subject {
    metadata: Value,
    node: NodeId,
    /// Those of a pod.
    containers: Vec<Container>,
}

/// A running container.
struct Container {
    id: ReplicaId,
    name: Name,
    /// `NAMESPACE/ID/CONTAINER`.
    reference: String,
}

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    nanocores: u64,
    memory_bytes: u64,
}

/// The usage on one node, by container id. That of the whole node has an empty key.
type Measured = BTreeMap<String, Usage>;

/// Returns the metrics of one pod or node, or a list.
pub async fn serve(request: &Request) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let resource = request.resource();
    let state = request.linearizable().await?;
    let subjects = request.compute(Cost::of_caller(), || select(request, &state)).await?;
    let (measured, warnings) = measure(&request.context, &state, &subjects).await;
    request.warn(warnings);
    let now_ms = request.context.env.now().millis();
    let objects = subjects.into_iter().filter_map(|subject| {
        let usage = measured.get(&subject.node)?;
        Some(render(resource, subject, usage, now_ms))
    });
    format.respond(request, objects.collect())
}

/// Returns the list of the `PodMetrics` of the selected pods of a namespace.
pub async fn of_pods(context: &Context, state: &State, namespace: &str, labels: &LabelSelector) -> Value {
    let is_selected = |pod: &Value| labels.matches_json(pod.at("metadata.labels"));
    let subjects = subjects(state, ResourceType::named(KubeKind::Pod), (namespace, ""), &is_selected);
    let (measured, _) = measure(context, state, &subjects).await;
    let now_ms = context.env.now().millis();
    let items = subjects.into_iter().filter_map(|subject| {
        let usage = measured.get(&subject.node)?;
        Some(render(
            ResourceType::named(KubeKind::PodMetrics),
            subject,
            usage,
            now_ms,
        ))
    });
    json!({"items": items.collect::<Value>()})
}

/// Returns the selected nodes, or the selected pods that run.
fn select(request: &Request, state: &State) -> Result<Vec<Subject>, Status> {
    let target = &request.target;
    let is_pod = request.resource().is_namespaced;
    let resource = ResourceType::named(if is_pod { KubeKind::Pod } else { KubeKind::Node });
    let labels = parse_labels(request.query.text("labelSelector"))?;
    let fields = FieldSelector::parse(resource, request.query.text("fieldSelector"))?;
    let is_selected = |object: &Value| labels.matches_json(object.at("metadata.labels")) && fields.matches(object);
    let names = (target.namespace.as_str(), target.name.as_str());
    Ok(subjects(state, resource, names, &is_selected))
}

/// An empty namespace or name stands for all.
fn subjects(
    state: &State,
    resource: &ResourceType,
    (namespace, name): (&str, &str),
    is_selected: &dyn Fn(&Value) -> bool,
) -> Vec<Subject> {
    let is_pod = resource.is_namespaced;
    let namespace = Some(namespace).filter(|namespace| !namespace.is_empty());
    let mut entries = verbs::list(state, resource, namespace);
    entries.retain(|entry| name.is_empty() || entry.key.name == name);
    let nodes: BTreeMap<&str, NodeId> = state.nodes().map(|node| (node.name.as_str(), node.id)).collect();
    let subjects = entries.into_iter().filter_map(|entry| {
        let object = verbs::get(state, resource, &entry.key)?.value;
        is_selected(&object).then_some(())?;
        let mut metadata = json!({"name": entry.key.name});
        metadata.set_or_omit("namespace", entry.key.namespace.as_str());
        metadata.set_or_omit("labels", object.at("metadata.labels").clone());
        let (node, containers): (NodeId, Vec<Container>) = if is_pod {
            let replica = replica_named(state, &entry.key.namespace, &entry.key.name)?;
            (replica.node?, running(state, replica))
        } else {
            (*nodes.get(entry.key.name.as_str())?, Vec::new())
        };
        (!is_pod || !containers.is_empty()).then_some(Subject {
            metadata,
            node,
            containers,
        })
    });
    subjects.collect()
}

fn running(state: &State, replica: &Replica) -> Vec<Container> {
    let spec = state.effective_spec(replica);
    let Some(spec) = spec.filter(|_| replica.observed.phase <= Phase::Running) else {
        return Vec::new();
    };
    let template = &spec.template;
    let statuses = replica.observed.container_statuses(template).into_iter();
    let containers = statuses.filter(|status| status.state == RunState::Running);
    let containers = containers.map(|status| Container {
        id: template.container_id(replica.id, &status.name),
        reference: format!("{}/{}/{}", replica.namespace, replica.id, status.name),
        name: status.name,
    });
    containers.collect()
}

/// Measures the nodes of the subjects, and returns a warning for each that does not answer.
async fn measure(context: &Context, state: &State, subjects: &[Subject]) -> (BTreeMap<NodeId, Measured>, Vec<String>) {
    let mut wanted: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for subject in subjects {
        let references = subject.containers.iter().map(|container| container.reference.clone());
        wanted.entry(subject.node).or_default().extend(references);
    }
    let mut sampling = Vec::new();
    for (id, containers) in wanted {
        sampling.extend(state.node(id).map(|node| measure_node(context, node, containers)));
    }
    let mut results = stream::iter(sampling).buffer_unordered(NODES_CONCURRENT_MAX);
    let mut measured = BTreeMap::new();
    let mut warnings = Vec::new();
    while let Some(result) = results.next().await {
        match result {
            Ok((node, usage)) => drop(measured.insert(node, usage)),
            Err(warning) => warnings.push(warning.to_string()),
        }
    }
    (measured, warnings)
}

/// A node that was not measured.
#[derive(Debug, thiserror::Error)]
#[error("metrics from node {node} are missing: {reason}")]
struct MissingMetrics {
    node: String,
    reason: SampleError,
}

/// Why a node was not measured.
#[derive(Debug, thiserror::Error)]
enum SampleError {
    #[error("the node is down")]
    NodeDown,
    #[error("the node does not respond")]
    Timeout,
    #[error(transparent)]
    Node(Status),
    #[error("{}", .0.message())]
    Containers(Box<tonic::Status>),
}

async fn measure_node(
    context: &Context,
    node: &Node,
    containers: Vec<String>,
) -> Result<(NodeId, Measured), MissingMetrics> {
    let sampling = async {
        match containers.is_empty() {
            true => sample_node(context, node).await.map_err(SampleError::Node),
            false => {
                let sampled = sample(context, node, containers).await;
                sampled.map_err(|status| SampleError::Containers(Box::new(status)))
            }
        }
    };
    let reason = match node.status {
        NodeStatus::Down => SampleError::NodeDown,
        NodeStatus::Ready => match tokio::time::timeout(NODE_TIMEOUT, sampling).await {
            Ok(Ok(measured)) => return Ok((node.id, measured)),
            Ok(Err(reason)) => reason,
            Err(_) => SampleError::Timeout,
        },
    };
    Err(MissingMetrics {
        node: node.name.clone(),
        reason,
    })
}

/// Measures the whole machine.
async fn sample_node(context: &Context, node: &Node) -> Result<Measured, Status> {
    let response = call_kubelet(context, (node.id, &node.address), "GET", "/stats/summary").await?;
    let body = axum::body::to_bytes(response.into_body(), SUMMARY_BYTES_MAX).await;
    let usage =
        machine_usage(&body.unwrap_or_default()).ok_or_else(|| Status::internal("its summary is incomplete"))?;
    Ok(Measured::from([(String::new(), usage)]))
}

/// The part of a summary that is read. As a [`Value`], the rest could take many times its size.
#[derive(Deserialize)]
struct Summary {
    node: NodeSummary,
}

#[derive(Deserialize)]
struct NodeSummary {
    cpu: CpuSummary,
    memory: MemorySummary,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CpuSummary {
    usage_nano_cores: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemorySummary {
    working_set_bytes: u64,
}

fn machine_usage(summary: &[u8]) -> Option<Usage> {
    let node = serde_json::from_slice::<Summary>(summary).ok()?.node;
    Some(Usage {
        nanocores: node.cpu.usage_nano_cores,
        memory_bytes: node.memory.working_set_bytes,
    })
}

async fn sample(context: &Context, node: &Node, containers: Vec<String>) -> Result<Measured, tonic::Status> {
    let channel = context.channels.channel(&node.address, Remote::Agent(node.id));
    let mut client = EngineClient::new(CheckedChannel(channel));
    let request = StatsContainersRequest {
        containers,
        stream: true,
        ..StatsContainersRequest::default()
    };
    let mut samples = client.stats_containers(request).await?.into_inner();
    let first = samples.message().await?.unwrap_or_default().items;
    let second = samples.message().await?.unwrap_or_default().items;
    let first: BTreeMap<&str, &ContainerStats> = first.iter().map(|stats| (stats.id.as_str(), stats)).collect();
    let usage = |now: &ContainerStats| {
        let before = first.get(now.id.as_str())?;
        let used_us = now.cpu_usage_us.saturating_sub(before.cpu_usage_us);
        let elapsed_ms = now.at_ms.saturating_sub(before.at_ms);
        let usage = Usage {
            nanocores: used_us.saturating_mul(1_000_000).checked_div(elapsed_ms)?,
            memory_bytes: now.memory_usage,
        };
        Some((now.id.clone(), usage))
    };
    Ok(second.iter().filter_map(usage).collect())
}

fn render(resource: &ResourceType, subject: Subject, measured: &Measured, now_ms: u64) -> Value {
    let mut object = json!({
        "kind": resource.kind,
        "apiVersion": resource.api_version(),
        "metadata": subject.metadata,
        "timestamp": format_time(now_ms),
        "window": "1s",
    });
    object.set("metadata.creationTimestamp", format_time(now_ms));
    let containers = subject.containers.iter();
    let used =
        containers.filter_map(|container| Some((container.name.as_str(), *measured.get(&container.id.to_string())?)));
    if resource.is_namespaced {
        let containers = used.map(|(name, usage)| json!({"name": name, "usage": usage.to_json()}));
        object.set("containers", containers.collect::<Value>());
    } else {
        object.set("usage", measured.get("").copied().unwrap_or_default().to_json());
    }
    object
}

impl Usage {
    fn to_json(self) -> Value {
        json!({"cpu": format!("{}n", self.nanocores), "memory": format!("{}Ki", self.memory_bytes >> 10)})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usage_of_the_machine_is_decoded() {
        // The number does not fit into a `Value`.
        let summary = br#"{"pods": [1e999], "node": {"cpu": {"usageNanoCores": 1}, "memory": {"workingSetBytes": 2}}}"#;
        let usage = machine_usage(summary).unwrap();
        assert_eq!((usage.nanocores, usage.memory_bytes), (1, 2));
        assert!(machine_usage(br#"{"node": {}}"#).is_none());
    }
}
