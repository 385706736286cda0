//! Finds and connects to what the name in a proxy's URL stands for: `[SCHEME:]NAME[:PORT]` of a pod, a Service or a node.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use gantry_dialer::{InsecureVerifier, Scheme, Target};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_kube_translate::{ObjectKey, verbs};
use gantry_model::object::Node;
use gantry_model::system_ports::{KUBELET_PORT, host_of};
use gantry_model::{ErrorCode, NodeId};
use gantry_rpc::Remote;
use gantry_rpc::http::KUBELET_PREFIX;
use gantry_state::State;
use rustls::ClientConfig;
use serde_json::Value;
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

use crate::agents::client::node_of;
use crate::agents::replica_connection::{self, Connection};
use crate::api::kubernetes::request::Request;
use crate::api::kubernetes::response::{cluster_error, retryable};
use crate::context::Context;

/// Endpoints of a Service that are tried for one request.
const ATTEMPTS_MAX: usize = 3;

/// The parts of the name in the URL.
pub struct Name<'a> {
    is_https: bool,
    pub object: &'a str,
    /// A number, the name of a Service's port, or empty.
    port: &'a str,
}

/// Where a request is sent.
pub enum Backend {
    /// An open connection, and the address that it leads to.
    Connected(Box<dyn Connection>, SocketAddr),
    /// The kubelet's paths on the agent of this node.
    Kubelet(NodeId, String),
}

impl<'a> Name<'a> {
    /// Parses `NAME`, `NAME:PORT` or `SCHEME:NAME:PORT`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (scheme, object, port) = match *text.split(':').collect::<Vec<_>>() {
            [object] => ("", object, ""),
            [object, port] => ("", object, port),
            [scheme @ ("" | "http" | "https"), object, port] => (scheme, object, port),
            _ => return None,
        };
        (!object.is_empty()).then_some(Self {
            is_https: scheme == "https",
            object,
            port,
        })
    }

    /// Returns the port number, or `default` if there is none.
    fn port_or(&self, default: u16) -> Result<u16, Status> {
        if self.port.is_empty() {
            return Ok(default);
        }
        let invalid = |_| Status::bad_request(format!("invalid port {:?}: expected a number", self.port));
        self.port.parse().map_err(invalid)
    }
}

impl Backend {
    /// Connects to the object that a request names.
    pub async fn connect(request: &Request, state: &State, name: &Name<'_>) -> Result<Self, Status> {
        let key = ObjectKey::new(request.target.namespace.as_str(), name.object);
        let object = request.find(state, &key)?.value;
        let context = &request.context;
        let backend = match request.resource().built_in_kind() {
            KubeKind::Pod => connect_to_pod(context, state, &object, pod_port(&object, name)?).await?,
            KubeKind::Service => connect_to_service(context, state, &object, name).await?,
            _ => {
                let missing = || Status::not_found(request.resource(), name.object);
                connect_to_node(context, state.node_named(name.object).ok_or_else(missing)?, name).await?
            }
        };
        match backend {
            Self::Connected(connection, address) if name.is_https => {
                Ok(Self::Connected(start_tls(connection, address).await?, address))
            }
            other => Ok(other),
        }
    }
}

/// Requests a path of the kubelet from the agent at `address`. It also reaches a node behind NAT.
pub async fn call_kubelet(
    context: &Context,
    (node, address): (NodeId, &str),
    method: &str,
    path: &str,
) -> Result<Response, Status> {
    let request = hyper::Request::builder().method(method);
    let request = request.uri(format!("{KUBELET_PREFIX}{path}"));
    let request = request.body(tonic::body::Body::empty()).map_err(not_reached)?;
    let channel = context.channels.user_channel(address, Remote::Agent(node));
    let response = channel.oneshot(request).await;
    let response = response.map_err(|error| not_reached(gantry_dialer::with_sources(&error)))?;
    Ok(response.map(Body::new))
}

/// Returns the error for a backend that does not respond, in the words of kube-apiserver.
pub fn not_reached(cause: impl std::fmt::Display) -> Status {
    unavailable(format!("error trying to reach service: {cause}"))
}

fn unavailable(message: String) -> Status {
    Status::new(503, "ServiceUnavailable", message)
}

/// The default is the first port that the pod declares, or else that of the scheme.
fn pod_port(pod: &Value, name: &Name<'_>) -> Result<u16, Status> {
    let containers = pod.items("spec.containers").iter();
    let mut declared = containers.flat_map(|container| container.items("ports"));
    let first = declared.find_map(|port| number(port, "containerPort"));
    name.port_or(first.unwrap_or(if name.is_https { 443 } else { 80 }))
}

fn number(value: &Value, path: &str) -> Option<u16> {
    u16::try_from(value.integer(path)?).ok()
}

async fn connect_to_pod(context: &Context, state: &State, pod: &Value, port: u16) -> Result<Backend, Status> {
    let key = ObjectKey::of(pod);
    let found = replica_named(state, &key.namespace, &key.name).zip(pod.text("status.podIP").parse().ok());
    let (replica, address) = found.ok_or_else(|| Status::bad_request(format!("pod {} has no address", key.name)))?;
    let node = node_of(state, replica).map_err(not_reached)?;
    match replica_connection::connect(context, node, replica, port).await {
        Ok(connection) => Ok(Backend::Connected(connection, SocketAddr::new(address, port))),
        Err(error) if error.code == ErrorCode::Exhausted => Err(retryable(cluster_error(error))),
        Err(error) => Err(not_reached(error)),
    }
}

/// Tries ready pods of the Service's namespace, starting at a random one. Other addresses in its Endpoints are never used, since a
/// client may have written them.
async fn connect_to_service(
    context: &Context,
    state: &State,
    service: &Value,
    name: &Name<'_>,
) -> Result<Backend, Status> {
    let key = ObjectKey::of(service);
    let port_name = match name.port.parse::<u16>() {
        Ok(wanted) => {
            let mut ports = service.items("spec.ports").iter();
            let found = ports.find(|port| number(port, "port") == Some(wanted));
            let missing = || unavailable(format!("no service port {wanted} found for service {:?}", key.name));
            found.ok_or_else(missing)?.text("name")
        }
        Err(_) => name.port,
    };
    let endpoints = verbs::get(state, ResourceType::named(KubeKind::Endpoints), &key).map(|found| found.value);
    let endpoints = endpoints.unwrap_or_default();
    let mut candidates = Vec::new();
    for subset in endpoints.items("subsets") {
        let port = subset.items("ports").iter().find(|port| port.text("name") == port_name);
        if let Some(port) = port.and_then(|port| number(port, "port")) {
            candidates.extend(subset.items("addresses").iter().map(|address| (address, port)));
        }
    }
    let first = context.env.random_below(candidates.len().max(1) as u64);
    candidates.rotate_left(first as usize);
    let mut failure = unavailable(format!("no endpoints available for service {:?}", key.name));
    for (address, port) in candidates.into_iter().take(ATTEMPTS_MAX) {
        let pod = ObjectKey::new(key.namespace.as_str(), address.text("targetRef.name"));
        let pod = verbs::get(state, ResourceType::named(KubeKind::Pod), &pod).map(|found| found.value);
        let Some(pod) = pod.filter(|pod| pod.text("status.podIP") == address.text("ip")) else {
            continue;
        };
        match connect_to_pod(context, state, &pod, port).await {
            Ok(backend) => return Ok(backend),
            Err(status) => failure = status,
        }
    }
    Err(failure)
}

/// Any port but the kubelet's needs an admin's exception from the guard for outbound connections.
async fn connect_to_node(context: &Context, node: &Node, name: &Name<'_>) -> Result<Backend, Status> {
    let port = name.port_or(KUBELET_PORT)?;
    if port == KUBELET_PORT || Some(port) == node.facts.kubelet_port {
        return Ok(Backend::Kubelet(node.id, node.address.clone()));
    }
    let target = Target::new(Scheme::Other, host_of(&node.address), port);
    let connection = context.dialer().connect(&target).await.map_err(not_reached)?;
    let address = connection.peer_addr().map_err(not_reached)?;
    Ok(Backend::Connected(Box::new(connection), address))
}

/// As in kube-apiserver, the certificate of a backend is not verified.
async fn start_tls(connection: Box<dyn Connection>, address: SocketAddr) -> Result<Box<dyn Connection>, Status> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(not_reached)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
        .with_no_client_auth();
    let connecting = TlsConnector::from(Arc::new(config)).connect(address.ip().into(), connection);
    Ok(Box::new(connecting.await.map_err(not_reached)?))
}
