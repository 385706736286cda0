//! Swarm's read-only endpoints. A project is a stack, and a replica is a task.
//!
//! **Invariant:** a task is `running` and meant to be only while it is an endpoint, and has addresses only while its replica runs.

use std::collections::BTreeMap;

use axum::response::Response;
use gantry_model::container::network_id;
use gantry_model::object::{Node, Replica, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{EndpointMode, Mode, PortMode, ServiceSpec};
use gantry_model::system_ports::host_of;
use gantry_model::{NodeId, ReplicaId, ServiceId};
use gantry_proto::api::resources_client::ResourcesClient;
use gantry_proto::{Convert, api};
use gantry_rpc::REPLY_BYTES_MAX;
use hyper::StatusCode;
use serde_json::{Value, json};

use super::source::{Need, fetch};
use crate::backend::Backend;
use crate::error::{Error, Result};
use crate::filter::has_label;
use crate::query::Filters;
use crate::request::Request;
use crate::time::rfc3339;
use crate::workloads::Workloads;
use crate::{render, response};

type Labels = BTreeMap<String, String>;

pub(super) async fn list_services(request: Request) -> Result<Response> {
    let filters = request.query.filters(&["id", "label", "mode", "name"])?;
    let workloads = fetch(&request.backend, Need::Current).await?;
    let mut items = Vec::new();
    for service in workloads.services.values() {
        if filters.allows("id", |prefix| service.id.to_string().starts_with(prefix))
            && filters.allows("name", |prefix| name_of(service).starts_with(prefix))
            && filters.allows("mode", |wanted| wanted == mode(service.spec.mode).0)
            && filters.allows_labels(&in_stack(service, &service.spec.labels))
        {
            let mut item = render_service(service);
            if request.query.flag("status") {
                item["ServiceStatus"] = service_status(&workloads, service);
            }
            items.push(item);
        }
    }
    Ok(response::json(&items))
}

pub(super) async fn inspect_service(request: Request) -> Result<Response> {
    let workloads = fetch(&request.backend, Need::Current).await?;
    Ok(response::json(&render_service(find_service(
        &workloads,
        &request.name,
    )?)))
}

pub(super) async fn list_tasks(request: Request) -> Result<Response> {
    let known = [
        "desired-state",
        "id",
        "label",
        "name",
        "node",
        "runtime",
        "service",
        "_up-to-date",
    ];
    let filters = request.query.filters(&known)?;
    // This is how Traefik polls for the backends of each service.
    let is_proxy = !filters.get("service").is_empty() && filters.get("desired-state") == ["running"];
    let workloads = fetch(&request.backend, if is_proxy { Need::Held } else { Need::Current }).await?;
    let mut selected: Vec<&Replica> = workloads.replicas.iter().collect();
    selected.retain(|replica| is_selected(&workloads, replica, &filters));
    // The size of the workloads omits the tasks that have no node.
    let size = workloads.size_of(selected.iter().copied());
    let _reservation = request.backend.budget.reserve(size)?;
    request.backend.budget.pace(size).await;
    let items: Vec<Value> = selected
        .into_iter()
        .filter_map(|replica| render_task(&workloads, replica))
        .collect();
    Ok(response::json(&items))
}

pub(super) async fn inspect_task(request: Request) -> Result<Response> {
    let workloads = fetch(&request.backend, Need::Current).await?;
    Ok(response::json(&render_task(
        &workloads,
        find_task(&workloads, &request.name)?,
    )))
}

/// The logs of a service or a task.
pub(crate) struct LogSource {
    pub(crate) namespace: String,
    /// The name of the service, or the ID of the replica.
    pub(crate) name: String,
    pub(crate) has_terminal: bool,
    service: ServiceId,
    /// By the name of each node of the service, its ID and one of its tasks.
    nodes: BTreeMap<String, (NodeId, ReplicaId)>,
}

impl LogSource {
    fn new(workloads: &Workloads, service: &Service, name: String) -> Self {
        let own = workloads
            .replicas
            .iter()
            .filter(|replica| replica.service == service.id);
        let nodes = own.filter_map(|replica| {
            let name = workloads.members.get(&replica.id)?.container.node.clone();
            Some((name, (replica.node?, replica.id)))
        });
        Self {
            namespace: service.namespace.to_string(),
            name,
            has_terminal: service.spec.template.first().spec.tty,
            service: service.id,
            nodes: nodes.collect(),
        }
    }

    /// Returns the attributes from which the docker CLI labels a line. It fails without a task, which a warning about a node lacks.
    pub(crate) fn details(&self, record: &api::LogRecord) -> String {
        let known = self.nodes.get(&record.node);
        // The name of a node also works in requests.
        let node = known.map_or_else(|| record.node.clone(), |(node, _)| node.to_string());
        let task = match known.or_else(|| self.nodes.values().next()) {
            Some((_, task)) if record.replica_id.is_empty() => task.to_string(),
            Some(_) | None => record.replica_id.clone(),
        };
        let service = self.service;
        format!("com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task}")
    }
}

pub(crate) async fn service_logs(backend: &Backend, name: &str) -> Result<LogSource> {
    let workloads = fetch(backend, Need::Current).await?;
    let service = find_service(&workloads, name)?;
    Ok(LogSource::new(&workloads, service, service.name.to_string()))
}

pub(crate) async fn task_logs(backend: &Backend, name: &str) -> Result<LogSource> {
    let workloads = fetch(backend, Need::Current).await?;
    let replica = find_task(&workloads, name)?;
    let service = find_service(&workloads, &replica.service.to_string())?;
    Ok(LogSource::new(&workloads, service, replica.id.to_string()))
}

pub(super) async fn list_nodes(request: Request) -> Result<Response> {
    let filters = request
        .query
        .filters(&["id", "label", "membership", "name", "node.label", "role"])?;
    let mut nodes = nodes(&request).await?;
    nodes.retain(|node| {
        filters.allows("id", |prefix| node.id.to_string().starts_with(prefix))
            && filters.allows("name", |prefix| node.name.starts_with(prefix))
            && filters.allows("membership", |wanted| wanted == "accepted")
            && filters.allows("role", |wanted| wanted == role(node))
            && filters.allows_labels(&node.facts.labels)
            && filters
                .get("node.label")
                .iter()
                .all(|wanted| has_label(&node.labels, wanted))
    });
    Ok(response::json(&nodes.iter().map(render_node).collect::<Value>()))
}

pub(super) async fn inspect_node(request: Request) -> Result<Response> {
    let get = api::GetRequest {
        kind: api::Kind::Node.into(),
        name: request.name.clone(),
        ..api::GetRequest::default()
    };
    let found = ResourcesClient::new(request.backend.channel.clone()).get(get).await;
    Ok(response::json(&render_node(&decode_node(found?.into_inner())?)))
}

async fn nodes(request: &Request) -> Result<Vec<Node>> {
    let mut client = ResourcesClient::new(request.backend.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
    let mut list = api::ListRequest {
        kind: api::Kind::Node.into(),
        ..api::ListRequest::default()
    };
    let mut nodes = Vec::new();
    loop {
        let page = client.list(list.clone()).await?.into_inner();
        for resource in page.resources {
            nodes.push(decode_node(resource)?);
        }
        if page.next_page_token.is_empty() {
            return Ok(nodes);
        }
        list.page_token = page.next_page_token;
    }
}

fn decode_node(resource: api::Resource) -> Result<Node> {
    let Some(api::resource::Spec::Node(node)) = resource.spec else {
        return Err(Error::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the server has sent no node",
        ));
    };
    Ok(Node::from_proto(node)?)
}

fn find_service<'a>(workloads: &'a Workloads, wanted: &str) -> Result<&'a Service> {
    let services = workloads.services.values();
    select(
        "service",
        wanted,
        services.map(|service| (service.id.to_string(), name_of(service), service)),
    )
}

fn find_task<'a>(workloads: &'a Workloads, wanted: &str) -> Result<&'a Replica> {
    let replicas = workloads.replicas.iter();
    select(
        "task",
        wanted,
        replicas.map(|replica| (replica.id.to_string(), task_name(replica), replica)),
    )
}

/// Returns the only item with this name or prefix of its id.
fn select<T>(kind: &str, wanted: &str, items: impl Iterator<Item = (String, String, T)>) -> Result<T> {
    let mut matches = items.filter(|(id, name, _)| name == wanted || id.starts_with(wanted));
    match (matches.next(), matches.next()) {
        (Some((_, _, item)), None) => Ok(item),
        (Some(_), Some(_)) => Err(Error::invalid(format!("{kind} {wanted} is ambiguous"))),
        (None, _) => Err(Error::new(StatusCode::NOT_FOUND, format!("{kind} {wanted} not found"))),
    }
}

fn is_selected(workloads: &Workloads, replica: &Replica, filters: &Filters) -> bool {
    let Some((service, _)) = workloads.parents(replica) else {
        return false;
    };
    let node_id = replica.node.map(|node| node.to_string());
    let node_name = workloads
        .members
        .get(&replica.id)
        .map(|member| member.container.node.as_str());
    filters.allows("service", |wanted| {
        wanted == service.id.to_string() || wanted == name_of(service)
    }) && filters.allows("desired-state", |wanted| wanted == desired_state(replica))
        && filters.allows("id", |prefix| replica.id.to_string().starts_with(prefix))
        && filters.allows("name", |prefix| task_name(replica).starts_with(prefix))
        && filters.allows("node", |wanted| [node_id.as_deref(), node_name].contains(&Some(wanted)))
        && filters.allows("runtime", |wanted| wanted == "container")
        && filters.allows("_up-to-date", |_| replica.revision == service.revision)
        && filters.allows_labels(&in_stack(service, &service.spec.labels))
}

fn name_of(service: &Service) -> String {
    format!("{}_{}", service.namespace, service.name)
}

fn task_name(replica: &Replica) -> String {
    format!("{}_{}.{}", replica.namespace, replica.name(), replica.id)
}

fn in_stack(service: &Service, labels: &Labels) -> Labels {
    let mut labels = labels.clone();
    labels.insert("com.docker.stack.namespace".to_string(), service.namespace.to_string());
    labels
}

/// Returns the name of a mode in filters, and its form in a spec.
fn mode(mode: Mode) -> (&'static str, Value) {
    match mode {
        Mode::Replicated { replicas } => ("replicated", json!({"Replicated": {"Replicas": replicas}})),
        Mode::Global => ("global", json!({"Global": {}})),
        Mode::ReplicatedJob {
            completions,
            parallelism,
        } => {
            let job = json!({"ReplicatedJob": {"MaxConcurrent": parallelism, "TotalCompletions": completions}});
            ("replicated-job", job)
        }
        Mode::GlobalJob => ("global-job", json!({"GlobalJob": {}})),
    }
}

fn ports(service: &Service, only: Option<PortMode>) -> Value {
    let selected = service
        .ports
        .iter()
        .filter(|port| only.is_none_or(|mode| port.mode == mode));
    let rendered = selected.map(|port| {
        let mode = if port.mode == PortMode::Host { "host" } else { "ingress" };
        json!({"Protocol": port.protocol.to_string(), "TargetPort": port.target, "PublishedPort": port.published, "PublishMode": mode})
    });
    rendered.collect()
}

fn task_spec(service: &Service, spec: &ServiceSpec) -> Value {
    let container = &spec.template.first().spec;
    let networks = spec.networks.values();
    let networks =
        networks.map(|attachment| json!({"Target": network_id(&attachment.network), "Aliases": attachment.aliases}));
    json!({
        "ContainerSpec": {
            "Image": container.image,
            "Labels": in_stack(service, &spec.template.labels),
            "Command": container.entrypoint,
            "Args": container.command,
            "Hostname": container.hostname,
            "TTY": container.tty,
        },
        "Networks": networks.collect::<Value>(),
        "ForceUpdate": spec.restart_generation,
        "Runtime": "container",
    })
}

fn render_service(service: &Service) -> Value {
    let has_vip = service.spec.endpoint_mode == EndpointMode::Vip;
    let endpoint = json!({"Mode": if has_vip { "vip" } else { "dnsrr" }, "Ports": ports(service, None)});
    let networks = service.networks.iter().filter(|_| has_vip);
    let vips = networks.filter_map(|(name, network)| {
        Some(json!({"NetworkID": network_id(name), "Addr": format!("{}/32", network.vip?)}))
    });
    json!({
        "ID": service.id.to_string(),
        "Version": {"Index": service.updated_at.millis()},
        "CreatedAt": rfc3339(service.created_at),
        "UpdatedAt": rfc3339(service.updated_at),
        "Spec": {
            "Name": name_of(service),
            "Labels": in_stack(service, &service.spec.labels),
            "TaskTemplate": task_spec(service, &service.spec),
            "Mode": mode(service.spec.mode).1,
            "EndpointSpec": endpoint,
        },
        "Endpoint": {"Spec": endpoint, "Ports": ports(service, Some(PortMode::Ingress)), "VirtualIPs": vips.collect::<Value>()},
    })
}

fn service_status(workloads: &Workloads, service: &Service) -> Value {
    let count = |is_counted: fn(&Replica) -> bool| {
        let own = workloads
            .replicas
            .iter()
            .filter(|replica| replica.service == service.id);
        own.filter(|replica| is_counted(replica)).count()
    };
    let desired = match service.spec.mode {
        Mode::Replicated { replicas } => replicas as usize,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => count(Replica::is_active),
    };
    let completed = count(|replica| replica.observed.phase == Phase::Completed);
    json!({"RunningTasks": count(Replica::is_endpoint), "DesiredTasks": desired, "CompletedTasks": completed})
}

fn desired_state(replica: &Replica) -> &'static str {
    if replica.is_active() { "running" } else { "shutdown" }
}

fn task_state(replica: &Replica) -> &'static str {
    match replica.observed.phase {
        Phase::Pending => "pending",
        Phase::Assigned => "assigned",
        Phase::Preparing => "preparing",
        Phase::Running if replica.is_endpoint() || replica.desired > Desired::Run => "running",
        Phase::Starting | Phase::Running => "starting",
        Phase::Completed => "complete",
        Phase::Stopped => "shutdown",
        Phase::Failed => "failed",
        Phase::Rejected => "rejected",
        Phase::Lost => "orphaned",
    }
}

fn render_task(workloads: &Workloads, replica: &Replica) -> Option<Value> {
    let (service, spec) = workloads.parents(replica)?;
    let container = workloads.members.get(&replica.id).map(|member| &member.container);
    let addresses = container.into_iter().flat_map(|container| &container.addresses);
    let attachments = addresses.map(|(name, address)| {
        json!({"Network": {"ID": network_id(name), "Spec": {"Name": name, "Scope": "swarm"}}, "Addresses": [format!("{address}/32")]})
    });
    let status = container.map(|container| {
        json!({"ContainerID": container.id.to_hex(), "PID": container.state.pid, "ExitCode": container.state.exit_code})
    });
    let changed_at = rfc3339(replica.observed.at.max(replica.created_at));
    Some(json!({
        "ID": replica.id.to_string(),
        "Version": {"Index": replica.observed.sequence},
        "CreatedAt": rfc3339(replica.created_at),
        "UpdatedAt": changed_at,
        "Labels": {},
        "Spec": task_spec(service, &spec),
        "ServiceID": service.id.to_string(),
        "Slot": if let Slot::Index(number) = replica.slot { number } else { 0 },
        "NodeID": replica.node.map(|node| node.to_string()),
        "DesiredState": desired_state(replica),
        "Status": {
            "Timestamp": changed_at,
            "State": task_state(replica),
            "Message": replica.observed.message.to_string(),
            "ContainerStatus": status,
            "PortStatus": {"Ports": ports(service, Some(PortMode::Host))},
        },
        "NetworksAttachments": attachments.collect::<Value>(),
    }))
}

fn role(node: &Node) -> &'static str {
    if node.facts.runs_server { "manager" } else { "worker" }
}

fn render_node(node: &Node) -> Value {
    let facts = &node.facts;
    json!({
        "ID": node.id.to_string(),
        "Version": {"Index": node.status_since.millis()},
        "CreatedAt": rfc3339(node.joined_at),
        "UpdatedAt": rfc3339(node.status_since),
        "Spec": {"Labels": node.labels, "Role": role(node), "Availability": node.availability.to_string()},
        "Description": {
            "Hostname": node.name,
            "Platform": {"Architecture": render::machine(&facts.arch), "OS": facts.os},
            "Resources": {"NanoCPUs": facts.cpu.0.saturating_mul(1_000_000), "MemoryBytes": facts.memory.0},
            "Engine": {"EngineVersion": facts.version, "Labels": facts.labels},
        },
        "Status": {"State": node.status.to_string(), "Addr": host_of(&node.address)},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Scope;
    use crate::testing::{FakeApi, send};
    use crate::workloads::sample::{message, name, replica};

    async fn get(path: &str, filters: &Value) -> (u16, Value) {
        let api = FakeApi::default().on("WatchWorkloads", |_: api::WatchWorkloadsRequest| {
            let mut replicas = [1, 2, 3, 4].map(replica);
            replicas[1].desired = Desired::Drain;
            replicas[2].observed.ready = false;
            replicas[3].observed.phase = Phase::Failed;
            Ok(vec![message(&replicas)])
        });
        let filters: String = url::form_urlencoded::byte_serialize(filters.to_string().as_bytes()).collect();
        let backend = api.backend(Scope::Namespace(name("shop")));
        send(backend, &format!("GET {path}?status=true&filters={filters}"), "").await
    }

    #[tokio::test]
    async fn only_endpoints_are_running_tasks() {
        let (_, tasks) = get(
            "/tasks",
            &json!({"service": ["shop_web"], "desired-state": ["running"]}),
        )
        .await;
        let states = tasks
            .as_array()
            .unwrap()
            .iter()
            .map(|task| task["Status"]["State"].clone());
        assert_eq!(Vec::from_iter(states), ["running", "starting"]);
        assert_eq!(tasks[0]["NetworksAttachments"][0]["Addresses"], json!(["10.0.0.1/32"]));
        let (_, all) = get("/tasks", &json!({})).await;
        assert_eq!(all[3]["NetworksAttachments"], json!([]));
    }

    #[tokio::test]
    async fn services_are_filtered_as_those_of_a_stack() {
        let (_, services) = get("/services", &json!({"label": ["com.docker.stack.namespace=shop"]})).await;
        assert_eq!(services[0]["Spec"]["Name"], "shop_web");
        assert_eq!(services[0]["ServiceStatus"]["RunningTasks"], 1);
        assert_eq!(get("/services", &json!({"mode": ["global"]})).await, (200, json!([])));
        assert_eq!(get("/services", &json!({"stack": ["shop"]})).await.0, 400);
        assert_eq!(get("/services/shop_db", &json!({})).await.0, 404);
    }

    #[tokio::test]
    async fn the_lines_of_a_service_name_their_task() {
        let workloads = |_: api::WatchWorkloadsRequest| Ok(vec![message(&[replica(1)])]);
        let api = FakeApi::default()
            .on("WatchWorkloads", workloads)
            .on("Logs", |logs: api::LogsRequest| {
                assert_eq!((logs.namespace.as_str(), logs.replica.as_str()), ("shop", "web"));
                Ok(vec![api::LogRecord {
                    node: "alpha".to_string(),
                    replica_id: "task".to_string(),
                    line: "ready".into(),
                    ..api::LogRecord::default()
                }])
            });
        let backend = api.backend(Scope::Namespace(name("shop")));
        let (_, log) = send(backend, "GET /services/shop_web/logs?stdout=1&details=1", "").await;
        let node = NodeId(3);
        let service = ServiceId(7);
        let expected =
            format!("node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id=task ready\n");
        assert!(log.as_str().unwrap().ends_with(&expected), "{log}");
    }
}
