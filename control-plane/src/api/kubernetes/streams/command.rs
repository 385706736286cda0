//! `pods/exec` and `pods/attach`: the standard streams, the terminal size and the exit status of a process.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::Request as HttpRequest;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use gantry_kube_objects::{Json, Status};
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::api::exec_output::Output;
use gantry_proto::api::{
    AttachInput, AttachStart, ExecInput, ExecStart, TerminalSize, attach_input, attach_output, exec_input,
};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::WithLimits;
use gantry_rpc::status::to_error;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::channels::{Connection, Event, Framing, Writer};
use super::protocol::{Encoding, Protocol, Protocols};
use super::upgrade::Sessions;
use super::{Denied, Pod, QUEUE_MAX, agent_failure};

const PROTOCOLS: Protocols = Protocols {
    websocket: &[
        Protocol::messages("v5.channel.k8s.io", Encoding::Binary, 5),
        Protocol::messages("v4.channel.k8s.io", Encoding::Binary, 4),
        Protocol::messages("v4.base64.channel.k8s.io", Encoding::Base64Channel, 4),
        Protocol::messages("channel.k8s.io", Encoding::Binary, 1),
        Protocol::messages("base64.channel.k8s.io", Encoding::Base64Channel, 1),
        Protocol::messages("", Encoding::Binary, 1),
    ],
    spdy: &[
        Protocol::spdy("v4.channel.k8s.io", 4),
        Protocol::spdy("v3.channel.k8s.io", 3),
        Protocol::spdy("v2.channel.k8s.io", 2),
        Protocol::spdy("channel.k8s.io", 1),
    ],
};

/// How long a SPDY client may take to open its streams, as in the kubelet.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The purpose of a stream. The value is its channel on a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Stdin = 0,
    Stdout = 1,
    Stderr = 2,
    Error = 3,
    Resize = 4,
}

/// The streams that the client has requested.
type Streams = BTreeMap<Purpose, u32>;

enum Start {
    Exec(Box<ExecStart>),
    Attach(Box<AttachStart>),
}

enum Input {
    Stdin(Bytes),
    StdinClosed,
    Resize(TerminalSize),
}

/// Upgrades the request. The process is started afterwards, so that it never runs without its client.
pub fn serve(pod: &Pod<'_>, sessions: &Sessions, denied: Denied, http: HttpRequest) -> Result<Response, Status> {
    let query = &pod.request.query;
    let container = pod.container()?;
    let entrance = pod.enter()?;
    let [stdin, stdout, stderr, tty] = ["stdin", "stdout", "stderr", "tty"].map(|name| query.is_true(name));
    if !(stdin || stdout || stderr) {
        return Err(Status::bad_request(
            "you must specify at least 1 of stdin, stdout, stderr",
        ));
    }
    let start = match pod.request.target.subresource.as_str() {
        "attach" => Start::Attach(Box::new(AttachStart {
            container: format!("{}/{}", entrance.replica, container.text("name")),
            stdin: stdin && container.is_true("stdin"),
            stdin_once: container.is_true("stdinOnce"),
            stdout,
            stderr,
            ..AttachStart::default()
        })),
        _ if query.get("command").is_none() => return Err(Status::bad_request("you must specify a command")),
        _ => Start::Exec(Box::new(ExecStart {
            replica: entrance.replica,
            container: container.text("name").to_string(),
            command: query.all("command").map(String::from).collect(),
            stdin,
            tty,
            survives_disconnect: true,
            ..ExecStart::default()
        })),
    };
    let upgrade = sessions.negotiate(http, &PROTOCOLS)?;
    let protocol = upgrade.protocol;
    let has_resize = protocol.framing == Framing::Channels || protocol.version >= 3;
    let wanted = [
        (Purpose::Stdin, stdin),
        (Purpose::Stdout, stdout),
        (Purpose::Stderr, stderr && !tty),
        (Purpose::Error, true),
        (Purpose::Resize, tty && has_resize),
    ];
    let wanted = wanted
        .into_iter()
        .filter_map(|(purpose, is_set)| is_set.then_some(purpose));
    let wanted = wanted.collect();
    let channel = entrance.channel;
    Ok(upgrade.start(move |connection| run(connection, protocol, wanted, (channel, start), denied)))
}

async fn run(
    mut connection: Connection,
    protocol: Protocol,
    wanted: Vec<Purpose>,
    (channel, start): (Channel, Start),
    denied: Denied,
) {
    let opened = tokio::time::timeout(OPEN_TIMEOUT, open_streams(&mut connection, &wanted)).await;
    let Ok(Some(streams)) = opened else { return };
    let writer = connection.writer.clone();
    let (inputs, input) = mpsc::channel(QUEUE_MAX);
    let is_piped = matches!(&start, Start::Exec(exec) if exec.stdin && !exec.tty);
    let reading = async {
        forward_input(&mut connection, &streams, &inputs).await;
        // Before `v5.channel.k8s.io`, a client can end its input only by disconnecting, as Ansible's `k8s_cp` does. Cancelling the
        // call now would discard what is still queued. `Upgrade::start` bounds the wait.
        if is_piped {
            let _ = inputs.send(Input::StdinClosed).await;
            std::future::pending::<()>().await;
        }
    };
    let relaying = async {
        let output = start.call(channel, ReceiverStream::new(input)).await?;
        forward_output(output, &streams, &writer).await
    };
    let outcome = tokio::select! {
        biased;
        error = denied => Err(agent_failure(error)),
        exit = relaying => exit.map_err(|status| agent_failure(to_error(&status, "agent"))),
        () = reading => return,
    };
    let status = final_status(outcome);
    let report = match protocol.version {
        4.. => status.to_string(),
        _ => status.text("message").to_string(),
    };
    if let Some(error) = streams.get(&Purpose::Error).filter(|_| !report.is_empty()) {
        writer.write(*error, report.as_bytes()).await;
    }
    for stream in streams.values() {
        writer.end(*stream).await;
    }
}

async fn open_streams(connection: &mut Connection, wanted: &[Purpose]) -> Option<Streams> {
    if connection.writer.framing == Framing::Channels {
        // Clients in browsers wait for a first message.
        let first = wanted.iter().find(|purpose| **purpose != Purpose::Stdin)?;
        connection.writer.write(*first as u32, &[]).await;
        return Some(wanted.iter().map(|purpose| (*purpose, *purpose as u32)).collect());
    }
    let mut streams = Streams::new();
    while !wanted.iter().all(|purpose| streams.contains_key(purpose)) {
        let Event::Open(stream, headers) = connection.next().await? else {
            continue;
        };
        let purpose = match headers.get("streamtype")?.as_str() {
            "stdin" => Purpose::Stdin,
            "stdout" => Purpose::Stdout,
            "stderr" => Purpose::Stderr,
            "error" => Purpose::Error,
            "resize" => Purpose::Resize,
            _ => return None,
        };
        streams.insert(purpose, stream);
    }
    Some(streams)
}

/// Runs until the client disconnects.
async fn forward_input(connection: &mut Connection, streams: &Streams, inputs: &mpsc::Sender<Input>) {
    let is = |purpose: Purpose, stream: u32| streams.get(&purpose) == Some(&stream);
    while let Some(event) = connection.next().await {
        let input = match event {
            Event::Data(stream, data) if is(Purpose::Stdin, stream) => Some(Input::Stdin(data)),
            Event::Data(stream, data) if is(Purpose::Resize, stream) => last_size(&data).map(Input::Resize),
            Event::End(stream) | Event::Reset(stream) if is(Purpose::Stdin, stream) => Some(Input::StdinClosed),
            Event::Open(..) | Event::Data(..) | Event::End(_) | Event::Reset(_) => None,
        };
        if let Some(input) = input {
            // The process may have exited, which its output reports.
            let _ = inputs.send(input).await;
        }
    }
}

fn last_size(data: &[u8]) -> Option<TerminalSize> {
    let sizes = serde_json::Deserializer::from_slice(data).into_iter::<Value>();
    let size = sizes.map_while(Result::ok).last()?;
    // Go matches field names in any case, and other clients rely on that.
    let field = |name: &str| {
        let (_, value) = size
            .as_object()?
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        u32::try_from(value.as_u64()?).ok()
    };
    Some(TerminalSize {
        rows: field("height")?,
        columns: field("width")?,
    })
}

type Outputs = BoxStream<'static, Result<Option<Output>, tonic::Status>>;

/// Returns the exit code.
async fn forward_output(mut outputs: Outputs, streams: &Streams, writer: &Writer) -> Result<i32, tonic::Status> {
    while let Some(output) = outputs.try_next().await? {
        let (stream, data) = match output {
            Some(Output::Stdout(data)) => (streams.get(&Purpose::Stdout), data),
            // With a terminal, only the reason why a command cannot be started arrives here.
            Some(Output::Stderr(data)) if streams.contains_key(&Purpose::Resize) => {
                (streams.get(&Purpose::Stdout), data)
            }
            Some(Output::Stderr(data)) => (streams.get(&Purpose::Stderr), data),
            Some(Output::ExitCode(code)) => return Ok(code),
            None => continue,
        };
        if let Some(stream) = stream {
            writer.write(*stream, &data).await;
        }
    }
    Err(tonic::Status::unavailable("the stream ended without an exit code"))
}

fn final_status(outcome: Result<i32, Status>) -> Value {
    match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("command terminated with non-zero exit code: {code}"),
            "reason": "NonZeroExitCode",
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(status) => status.to_json(),
    }
}

impl Start {
    async fn call(self, channel: Channel, input: ReceiverStream<Input>) -> Result<Outputs, tonic::Status> {
        match self {
            Self::Exec(start) => {
                let mut client = NodeAgentClient::new(channel).with_limits();
                let output = client.exec(exec_messages(*start, input)).await?.into_inner();
                Ok(output.map_ok(|message| message.output).boxed())
            }
            Self::Attach(start) => {
                let mut client = EngineClient::new(channel);
                let detached = detaches(&start).then_some(Some(Output::ExitCode(0)));
                let output = client.attach(attach_messages(*start, input)).await?.into_inner();
                let output = output.map_ok(|message| as_exec_output(message.output?));
                Ok(output.chain(stream::iter(detached).map(Ok)).boxed())
            }
        }
    }
}

fn exec_messages(start: ExecStart, input: ReceiverStream<Input>) -> impl Stream<Item = ExecInput> + Send + 'static {
    let rest = input.map(|input| match input {
        Input::Stdin(data) => exec_input::Input::Stdin(data),
        Input::StdinClosed => exec_input::Input::StdinClosed(true),
        Input::Resize(size) => exec_input::Input::Resize(size),
    });
    let all = stream::iter([exec_input::Input::Start(start)]).chain(rest);
    all.map(|input| ExecInput { input: Some(input) })
}

/// Returns whether the end of the client's input ends the session, as in containerd. The container would otherwise never notice it.
const fn detaches(start: &AttachStart) -> bool {
    start.stdin && !start.stdin_once
}

fn attach_messages(
    start: AttachStart,
    input: ReceiverStream<Input>,
) -> impl Stream<Item = AttachInput> + Send + 'static {
    let is_detaching = detaches(&start);
    let rest = input.map(move |input| match input {
        Input::Stdin(data) => attach_input::Input::Stdin(data),
        Input::StdinClosed if is_detaching => attach_input::Input::Detach(true),
        Input::StdinClosed => attach_input::Input::StdinClosed(true),
        Input::Resize(size) => attach_input::Input::Resize(size),
    });
    let all = stream::iter([attach_input::Input::Start(start)]).chain(rest);
    all.map(|input| AttachInput { input: Some(input) })
}

/// As in Kubernetes, an attached client reads the exit code from the pod.
fn as_exec_output(output: attach_output::Output) -> Option<Output> {
    match output {
        attach_output::Output::Stdout(data) => Some(Output::Stdout(data)),
        attach_output::Output::Stderr(data) => Some(Output::Stderr(data)),
        attach_output::Output::ExitCode(_) => Some(Output::ExitCode(0)),
        attach_output::Output::Container(_) | attach_output::Output::Progress(_) => None,
    }
}
