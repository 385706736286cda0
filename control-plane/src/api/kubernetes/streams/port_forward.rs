//! `pods/portforward`: TCP connections into a pod. Each has a stream for its data and one for the reason why it failed.

use std::collections::BTreeMap;

use axum::extract::Request as HttpRequest;
use axum::response::Response;
use futures::{StreamExt, stream};
use gantry_kube_objects::Status;
use gantry_proto::api::port_forward_input::Input;
use gantry_proto::api::port_forward_output::Output;
use gantry_proto::api::{PortForwardInput, PortForwardOutput, PortForwardStart};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::WithLimits;
use gantry_rpc::status::to_error;
use gantry_rpc::task::JoinSetExt;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::channels::{Connection, Event, Framing, Writer};
use super::protocol::{Encoding, Protocol, Protocols};
use super::upgrade::Sessions;
use super::{Denied, Entrance, Pod, QUEUE_MAX};

const PROTOCOLS: Protocols = Protocols {
    websocket: &[
        Protocol::spdy("SPDY/3.1+portforward.k8s.io", 1),
        Protocol::messages("v4.channel.k8s.io", Encoding::Binary, 4),
        Protocol::messages("v4.base64.channel.k8s.io", Encoding::Base64Channel, 4),
        Protocol::messages("", Encoding::Binary, 4),
    ],
    spdy: &[Protocol::spdy("portforward.k8s.io", 1)],
};

/// Connections of one session. Channels can number twice as many streams, and an agent accepts this many per namespace.
const CONNECTIONS_MAX: usize = 128;

/// The streams of one connection.
#[derive(Debug, Clone, Copy)]
struct Pair {
    data: u32,
    error: u32,
}

/// A connection to the pod.
struct Forwarded {
    error: u32,
    inputs: mpsc::Sender<Input>,
    task: AbortHandle,
}

struct Session {
    entrance: Entrance,
    writer: Writer,
    /// The error streams whose data stream has not been opened yet, by request id.
    incomplete: BTreeMap<String, u32>,
    /// By data stream.
    connections: BTreeMap<u32, Forwarded>,
    tasks: JoinSet<()>,
}

/// Upgrades the request.
pub fn serve(pod: &Pod<'_>, sessions: &Sessions, denied: Denied, http: HttpRequest) -> Result<Response, Status> {
    let entrance = pod.enter()?;
    let upgrade = sessions.negotiate(http, &PROTOCOLS)?;
    let listed = pod.request.query.all("ports").flat_map(|list| list.split(','));
    let ports: Option<Vec<u16>> = listed.map(|port| port.parse().ok().filter(|port| *port > 0)).collect();
    let ports = match upgrade.protocol.framing {
        Framing::Spdy => Some(Vec::new()),
        Framing::Channels => ports.filter(|ports| (1..CONNECTIONS_MAX).contains(&ports.len())),
    };
    let invalid = || Status::bad_request(format!("ports must list fewer than {CONNECTIONS_MAX} port numbers"));
    let ports = ports.ok_or_else(invalid)?;
    Ok(upgrade.start(move |connection| async move {
        let session = Session {
            entrance,
            writer: connection.writer.clone(),
            incomplete: BTreeMap::new(),
            connections: BTreeMap::new(),
            tasks: JoinSet::new(),
        };
        tokio::select! {
            _ = denied => {}
            () = session.run(connection, ports) => {}
        }
    }))
}

impl Session {
    /// `ports` are those in the URL, which get one connection each.
    async fn run(mut self, mut connection: Connection, ports: Vec<u16>) {
        for (data, port) in (0..).step_by(2).zip(ports) {
            let pair = Pair { data, error: data + 1 };
            self.writer.write(pair.data, &port.to_le_bytes()).await;
            self.writer.write(pair.error, &port.to_le_bytes()).await;
            self.connect(pair, port);
        }
        // A client of channels can open no further connections, and learns that they have ended when the session does.
        let mut listed = std::mem::take(&mut self.tasks);
        let has_listed = !listed.is_empty();
        tokio::select! {
            () = async { while listed.join_next().await.is_some() {} }, if has_listed => return,
            () = self.receive(&mut connection) => {}
        }
        // What the client has sent is still delivered, until the socket is closed.
        self.connections.clear();
        while listed.join_next().await.is_some() || self.tasks.join_next().await.is_some() {}
    }

    async fn receive(&mut self, connection: &mut Connection) {
        while let Some(event) = connection.next().await {
            match event {
                Event::Open(stream, headers) => self.open(stream, &headers).await,
                Event::Data(stream, data) => self.send(stream, Input::Data(data)).await,
                Event::End(stream) => self.send(stream, Input::Closed(true)).await,
                Event::Reset(stream) => self.reset(stream).await,
            }
        }
    }

    /// Clients open the error stream of a connection first.
    async fn open(&mut self, stream: u32, headers: &BTreeMap<String, String>) {
        while self.tasks.try_join_next().is_some() {}
        self.connections.retain(|_, connection| !connection.task.is_finished());
        let header = |name: &str| headers.get(name).map_or("", String::as_str);
        let id = header("requestid");
        match (header("streamtype"), self.incomplete.remove(id)) {
            ("error", _) if self.incomplete.len() < CONNECTIONS_MAX => {
                self.incomplete.insert(id.to_string(), stream);
            }
            ("data", Some(error)) => {
                let pair = Pair { data: stream, error };
                match header("port").parse() {
                    _ if self.tasks.len() >= CONNECTIONS_MAX => {
                        let reason = format!("the session already has {CONNECTIONS_MAX} connections");
                        fail(&self.writer, pair, &reason).await;
                    }
                    Ok(port) => self.connect(pair, port),
                    Err(_) => fail(&self.writer, pair, "the port is invalid").await,
                }
            }
            _ => self.writer.reset(stream).await,
        }
    }

    fn connect(&mut self, pair: Pair, port: u16) {
        let (inputs, input) = mpsc::channel(QUEUE_MAX);
        let start = Input::Start(PortForwardStart {
            replica: self.entrance.replica.clone(),
            namespace: String::new(),
            port: port.into(),
            skips_loopback: false,
        });
        let messages = stream::iter([start]).chain(ReceiverStream::new(input));
        let messages = messages.map(|input| PortForwardInput { input: Some(input) });
        let mut client = NodeAgentClient::new(self.entrance.channel.clone()).with_limits();
        let writer = self.writer.clone();
        let task = self.tasks.spawn_boxed(async move {
            match client.port_forward(messages).await {
                Ok(output) => forward_output(output.into_inner(), &writer, pair).await,
                Err(status) => fail(&writer, pair, &to_error(&status, "agent").to_string()).await,
            }
        });
        let error = pair.error;
        self.connections.insert(pair.data, Forwarded { error, inputs, task });
    }

    /// The protocol has no flow control per stream, so a pod that does not read one connection delays all of the session.
    async fn send(&self, stream: u32, input: Input) {
        if let Some(forwarded) = self.connections.get(&stream) {
            // The connection may have failed, which its task reports.
            let _ = forwarded.inputs.send(input).await;
        }
    }

    async fn reset(&mut self, stream: u32) {
        if let Some(forwarded) = self.connections.remove(&stream) {
            forwarded.task.abort();
            self.writer.end(forwarded.error).await;
        }
    }
}

/// Runs until both directions are closed. A lost connection is not reported as an error, since that makes kubectl end the session.
async fn forward_output(mut output: Streaming<PortForwardOutput>, writer: &Writer, pair: Pair) {
    loop {
        match output.message().await.map(|message| message?.output) {
            Ok(Some(Output::Data(data))) => writer.write(pair.data, &data).await,
            Ok(Some(Output::Closed(_))) => break,
            Ok(None) | Err(_) => {
                writer.reset(pair.data).await;
                return writer.end(pair.error).await;
            }
        }
    }
    writer.end(pair.data).await;
    writer.end(pair.error).await;
    if writer.framing == Framing::Spdy {
        drop(output.message().await);
    }
}

async fn fail(writer: &Writer, pair: Pair, reason: &str) {
    writer.write(pair.error, reason.as_bytes()).await;
    writer.end(pair.error).await;
    writer.reset(pair.data).await;
}
