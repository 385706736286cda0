//! The subresources of a pod that stream: `log`, `exec`, `attach` and `portforward`. See `docs/reference/kubernetes/kubectl.md`.
//!
//! **Invariant:** each makes the same call to the agent as its native counterpart, after the same Pod Security check, and ends when
//! the caller loses access. Every queue is bounded, so a slow reader slows the writer at the other end.

mod channels;
mod command;
mod log;
mod port_forward;
mod protocol;
mod spdy;
mod upgrade;

use axum::extract::Request as HttpRequest;
use axum::response::Response;
use futures::future::BoxFuture;
use gantry_kube_objects::{Json, Status};
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_leader::admission::policy::ExecOptions;
use gantry_model::ApiError;
use gantry_model::object::{Node, Replica};
use gantry_rpc::Remote;
use gantry_state::State;
use serde_json::Value;
use tonic::transport::Channel;

pub use self::upgrade::{Sessions, listed};
use super::request::Request;
use super::response::cluster_error;
use crate::agents::client::node_of;
use crate::operations::exec::enter;

/// Completes when the caller loses access or the server stops.
pub type Denied = BoxFuture<'static, ApiError>;

/// Messages that wait in one direction of a stream.
const QUEUE_MAX: usize = 8;

/// Serves a request for one of the subresources.
pub async fn serve(
    request: &Request,
    sessions: &Sessions,
    denied: Denied,
    http: HttpRequest,
) -> Result<Response, Status> {
    let pod = Pod::of(request).await?;
    match request.target.subresource.as_str() {
        "log" => log::serve(&pod, sessions, denied, http).await,
        "portforward" => port_forward::serve(&pod, sessions, denied, http),
        _ => command::serve(&pod, sessions, denied, http),
    }
}

/// The pod that a request names.
struct Pod<'a> {
    request: &'a Request,
    state: State,
    object: Value,
}

/// The way to a replica that the caller may enter.
struct Entrance {
    /// A connection of its own to the agent. A few stalled streams would exhaust the flow control window of the shared one.
    channel: Channel,
    /// `NAMESPACE/ID`, which an agent resolves to nothing but that replica.
    replica: String,
}

impl<'a> Pod<'a> {
    async fn of(request: &'a Request) -> Result<Self, Status> {
        let state = request.linearizable().await?;
        let object = request.find(&state, &request.target.key())?.value;
        Ok(Self { request, state, object })
    }

    fn name(&self) -> &str {
        &self.request.target.name
    }

    /// Returns the pod's replica if it has a node.
    fn replica(&self) -> Option<&Replica> {
        let replica = replica_named(&self.state, &self.request.target.namespace, self.name());
        replica.filter(|replica| replica.node.is_some())
    }

    fn node(&self, replica: &Replica) -> Result<&Node, Status> {
        node_of(&self.state, replica).map_err(agent_failure)
    }

    /// Returns the spec of the container that the request selects.
    fn container(&self) -> Result<&Value, Status> {
        let containers = self.object.items("spec.containers");
        let pod = self.name();
        let all = self.object.items("spec.initContainers").iter().chain(containers);
        match (self.request.query.text("container"), containers) {
            ("", [only]) => Ok(only),
            ("", _) => {
                let names = all
                    .map(|container| container.text("name"))
                    .collect::<Vec<_>>()
                    .join(" ");
                let message = format!("a container name must be specified for pod {pod}, choose one of: [{names}]");
                Err(Status::bad_request(message))
            }
            (name, _) => all
                .chain(self.object.items("spec.ephemeralContainers"))
                .find(|container| container.text("name") == name)
                .ok_or_else(|| Status::bad_request(format!("container {name} is not valid for pod {pod}"))),
        }
    }

    /// Checks that the pod has a node, and that Pod Security lets the caller enter it.
    fn enter(&self) -> Result<Entrance, Status> {
        let unassigned = || Status::bad_request(format!("pod {} does not have a host assigned", self.name()));
        let replica = self.replica().ok_or_else(unassigned)?;
        let node = enter(&self.state, replica, ExecOptions::default(), &self.request.call).map_err(agent_failure)?;
        let channels = &self.request.context.channels;
        Ok(Entrance {
            channel: channels.user_channel(&node.address, Remote::Agent(node.id)),
            replica: format!("{}/{}", replica.namespace, replica.id),
        })
    }
}

/// Converts the failure to reach a container. A node stays unreachable for longer than clients retry, so they are not asked to.
fn agent_failure(error: ApiError) -> Status {
    let mut status = cluster_error(error);
    *status.details = Value::Null;
    status
}
