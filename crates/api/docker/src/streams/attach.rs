//! Attaches to a container's streams, also before it starts, and resizes its terminal.

use axum::response::Response;
use futures::{StreamExt, TryStreamExt, future, stream};
use gantry_model::ApiError;
use gantry_model::container::ContainerStatus;
use gantry_proto::api::{
    AttachInput, AttachOutput, AttachStart, LogsRequest, ResizeTerminalRequest, attach_input, attach_output,
};
use hyper::StatusCode;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::logs;
use super::session::{self, Format, Input, Outputs, Session, Stdin};
use super::target::Target;
use crate::error::{Error, Result};
use crate::hijack::{Output, RAW_STREAM, hijack, over_websocket};
use crate::request::Request;
use crate::response;

/// Maximum size of a message that a client sends over a WebSocket.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn attach(request: Request) -> Result<Response> {
    let session = open(&request).await?;
    session.respond(request).await
}

/// Attaches over a WebSocket, whose messages do not distinguish the output streams.
pub(super) async fn attach_websocket(request: Request) -> Result<Response> {
    if request
        .header("upgrade")
        .and(request.header("sec-websocket-key"))
        .is_none()
    {
        return Err(Error::invalid("expected a WebSocket handshake"));
    }
    let mut session = open(&request).await?;
    session.format.is_raw = true;
    hijack(request, RAW_STREAM, |connection| async move {
        let limit = Some(MESSAGE_BYTES_MAX);
        let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        session.run(over_websocket(socket)).await;
    })
    .await
}

/// Returns only once the engine has the client, because the client then starts the container.
async fn open(request: &Request) -> Result<Session<AttachInput>> {
    let terminal = Stdin::terminal(request.query.get("detachKeys").unwrap_or_default())?;
    let target = Target::find(request).await?;
    check_attachable(&target)?;
    let format = Format {
        is_raw: target.has_terminal(),
        stdout: request.query.flag("stdout"),
        stderr: request.query.flag("stderr"),
    };
    let spec = &target.container.spec;
    let is_live = request.query.flag("stream");
    let stdin = match (target.has_terminal(), spec.stdin_once) {
        _ if !(is_live && request.query.flag("stdin") && spec.container.stdin_open) => None,
        (true, _) => Some(terminal),
        (false, true) => Some(Stdin::pipe(Input::Close)),
        (false, false) => Some(Stdin::pipe(Input::Detach)),
    };
    let start = AttachStart {
        container: target.reference.clone(),
        stdin: stdin.is_some(),
        stdout: format.stdout,
        stderr: format.stderr,
        awaits_start: true,
        ..AttachStart::default()
    };
    let input = Some(attach_input::Input::Start(start));
    let (inputs, messages) = session::open(AttachInput { input });
    let mut live: Outputs = stream::empty().boxed();
    if is_live {
        let mut replies = request.engine().attach(messages).await?.into_inner();
        replies.message().await?;
        let replies = replies.map_err(Error::from);
        live = replies.try_filter_map(|reply| future::ok(piece(reply))).boxed();
    }
    Ok(Session {
        inputs,
        message,
        stdin,
        outputs: past_output(request, &target).await?.chain(live).boxed(),
        format,
    })
}

fn check_attachable(target: &Target) -> Result<()> {
    let (reason, hint) = match target.container.state.status {
        ContainerStatus::Paused => ("is paused", "unpause it first"),
        ContainerStatus::Restarting => ("is restarting", "wait until it is running"),
        ContainerStatus::Created | ContainerStatus::Running | ContainerStatus::Exited | ContainerStatus::Removing => {
            return Ok(());
        }
    };
    let object = format!("container {}", target.container.name);
    Err(ApiError::conflict(object, reason).hint(hint).into())
}

/// Returns the log if the client has asked for it, without the output of a run that starts after the request.
async fn past_output(request: &Request, target: &Target) -> Result<Outputs> {
    let state = &target.container.state;
    if !request.query.flag("logs") || state.status == ContainerStatus::Created {
        return Ok(stream::empty().boxed());
    }
    let exited_at = state.finished_at.filter(|_| state.status == ContainerStatus::Exited);
    let range = LogsRequest {
        tail: -1,
        until_ms: exited_at.map_or(0, |at| at.0 + 1),
        ..LogsRequest::default()
    };
    let records = logs::open(request, target, range).await?;
    Ok(records.map_ok(|record| logs::piece(&record, String::new())).boxed())
}

fn message(input: Input) -> AttachInput {
    let input = Some(match input {
        Input::Data(data) => attach_input::Input::Stdin(data),
        Input::Close => attach_input::Input::StdinClosed(true),
        Input::Detach => attach_input::Input::Detach(true),
    });
    AttachInput { input }
}

fn piece(reply: AttachOutput) -> Option<(Output, bytes::Bytes)> {
    match reply.output? {
        attach_output::Output::Stdout(data) => Some((Output::Stdout, data)),
        attach_output::Output::Stderr(data) => Some((Output::Stderr, data)),
        attach_output::Output::Container(_)
        | attach_output::Output::Progress(_)
        | attach_output::Output::ExitCode(_) => None,
    }
}

pub(super) async fn resize(request: Request) -> Result<Response> {
    let size = Some(session::terminal_size(&request)?);
    let target = Target::find(&request).await?;
    // As in Docker, a running container without a terminal accepts any size.
    let is_running = matches!(
        target.container.state.status,
        ContainerStatus::Running | ContainerStatus::Paused
    );
    if target.has_terminal() || !is_running {
        let resize = ResizeTerminalRequest {
            container: target.reference,
            instance: String::new(),
            size,
        };
        request.engine().resize_terminal(resize).await?;
    }
    Ok(response::empty(StatusCode::OK))
}
