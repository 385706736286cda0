//! Exec instances. Their ids begin with the first half of the container's, by which a request finds the node.

use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future};
use gantry_model::ReplicaId;
use gantry_proto::api::{
    CreateExecRequest, ExecInput, ExecInstance, ExecOutput, ExecStart, InspectExecRequest, ResizeTerminalRequest,
    TerminalSize, exec_input, exec_output,
};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tonic::Streaming;

use super::session::{self, Format, Input, Session, Stdin};
use super::target::{Target, cluster};
use crate::backend::Scope;
use crate::detach_keys::DetachKeys;
use crate::error::{Error, Result};
use crate::hijack::Output;
use crate::render::{self, EXEC_CONTAINER_DIGITS};
use crate::request::Request;
use crate::{containers, response, scoped};

const KIND: &str = "exec instance";

/// The body of a request that creates or starts an instance.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Options {
    cmd: Vec<String>,
    env: Vec<String>,
    user: String,
    working_dir: String,
    privileged: bool,
    tty: bool,
    console_size: Option<[u32; 2]>,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    detach_keys: String,
    detach: bool,
}

impl Options {
    fn size(&self) -> Option<TerminalSize> {
        self.console_size.map(|[rows, columns]| TerminalSize { rows, columns })
    }
}

pub(super) async fn create(mut request: Request) -> Result<Response> {
    let options: Options = request.json().await?;
    if options.cmd.is_empty() {
        return Err(Error::invalid("No exec command specified"));
    }
    DetachKeys::parse(&options.detach_keys)?;
    let target = Target::find(&request).await?;
    let (replica, container) = target.replica_and_container();
    let start = ExecStart {
        replica,
        container,
        size: options.size(),
        command: options.cmd,
        environment: options.env,
        user: options.user,
        working_dir: options.working_dir,
        privileged: options.privileged,
        tty: options.tty,
        stdin: options.attach_stdin,
        survives_disconnect: true,
        ..ExecStart::default()
    };
    let create = CreateExecRequest {
        container: target.reference,
        start: Some(start),
        stdout: options.attach_stdout,
        stderr: options.attach_stderr,
        detach_keys: options.detach_keys,
    };
    let instance = request.engine().create_exec(create).await?.into_inner();
    let id = render::exec_id(&target.container.id.to_hex(), &instance.id);
    Ok(response::created(&json!({"Id": id})))
}

/// Returns the container's id, and the instance's name in calls of `Engine`.
async fn locate(request: &Request) -> Result<(ReplicaId, InspectExecRequest)> {
    let parts = request.name.split_at_checked(EXEC_CONTAINER_DIGITS);
    let parts = parts.and_then(|(container, instance)| Some((ReplicaId::from_hex(container)?, instance)));
    let missing = || Error::new(StatusCode::NOT_FOUND, format!("No such {KIND}: {}", request.name));
    let (id, instance) = parts.filter(|(_, instance)| !instance.is_empty()).ok_or_else(missing)?;
    let container = match request.backend.scope {
        // The exit code remains available after the container has removed itself.
        Scope::Node => String::new(),
        Scope::Namespace(_) => scoped::find(&request.backend, &id.to_hex()).await?.1,
    };
    let instance = instance.to_string();
    Ok((id, InspectExecRequest { container, instance }))
}

async fn find(request: &Request) -> Result<(ReplicaId, ExecInstance)> {
    let (container, name) = locate(request).await?;
    let found = request.engine().inspect_exec(name).await;
    Ok((
        container,
        found.map_err(Error::or_no_such(KIND, &request.name))?.into_inner(),
    ))
}

pub(super) async fn start(mut request: Request) -> Result<Response> {
    let options: Options = request.json().await?;
    let (_, instance) = find(&request).await?;
    let created = instance.request.unwrap_or_default();
    let mut start = created.start.unwrap_or_default();
    start.instance = instance.id;
    start.detached = options.detach;
    start.stdin &= !options.detach;
    start.size = options.size().or(start.size);
    let stdin = match (start.stdin, start.tty) {
        (false, _) => None,
        (true, true) => Some(Stdin::terminal(&created.detach_keys)?),
        (true, false) => Some(Stdin::pipe(Input::Close)),
    };
    let input = Some(exec_input::Input::Start(start));
    let (inputs, messages) = session::open(ExecInput { input });
    let replies = match cluster(&request) {
        Some(mut cluster) => cluster.exec(messages).await?.into_inner(),
        None => request.engine().exec(messages).await?.into_inner(),
    };
    if options.detach {
        return detached(replies).await;
    }
    let replies = replies.map_err(Error::from);
    let session = Session {
        inputs,
        message,
        stdin,
        outputs: replies.try_filter_map(|reply| future::ok(piece(reply))).boxed(),
        format: Format {
            is_raw: options.tty,
            stdout: created.stdout,
            stderr: created.stderr,
        },
    };
    session.respond(request).await
}

/// The only output of a detached command is the reason why it has not started.
async fn detached(mut replies: Streaming<ExecOutput>) -> Result<Response> {
    match replies.message().await?.and_then(piece) {
        Some((_, reason)) => Err(Error::invalid(String::from_utf8_lossy(&reason).trim_end())),
        None => Ok(response::empty(StatusCode::OK)),
    }
}

fn message(input: Input) -> ExecInput {
    let input = Some(match input {
        Input::Data(data) => exec_input::Input::Stdin(data),
        Input::Close => exec_input::Input::StdinClosed(true),
        Input::Detach => exec_input::Input::Detach(true),
    });
    ExecInput { input }
}

fn piece(reply: ExecOutput) -> Option<(Output, Bytes)> {
    match reply.output? {
        exec_output::Output::Stdout(data) => Some((Output::Stdout, data)),
        exec_output::Output::Stderr(data) => Some((Output::Stderr, data)),
        exec_output::Output::ExitCode(_) => None,
    }
}

pub(super) async fn resize(request: Request) -> Result<Response> {
    let size = Some(session::terminal_size(&request)?);
    let (_, InspectExecRequest { container, instance }) = locate(&request).await?;
    let resize = ResizeTerminalRequest {
        container,
        instance,
        size,
    };
    let resized = request.engine().resize_terminal(resize).await;
    resized.map_err(Error::or_no_such(KIND, &request.name))?;
    Ok(response::empty(StatusCode::OK))
}

pub(super) async fn inspect(mut request: Request) -> Result<Response> {
    let (container, instance) = find(&request).await?;
    let id = std::mem::replace(&mut request.name, container.to_hex());
    let created = instance.request.unwrap_or_default();
    let start = created.start.unwrap_or_default();
    let mut process = json!({
        "tty": start.tty,
        "entrypoint": start.command.first(),
        "arguments": start.command.get(1..),
        "privileged": start.privileged,
    });
    let user = match start.user.as_str() {
        // The container may have been removed.
        "" => containers::find(&request)
            .await
            .map(|found| render::user(&found))
            .unwrap_or_default(),
        _ => start.user,
    };
    if !user.is_empty() {
        process["user"] = user.into();
    }
    Ok(response::json(&json!({
        "ID": id,
        "ContainerID": container.to_hex(),
        "Running": instance.running,
        "ExitCode": instance.exit_code,
        "Pid": instance.pid,
        "ProcessConfig": process,
        "OpenStdin": start.stdin,
        "OpenStdout": created.stdout,
        "OpenStderr": created.stderr,
        "CanRemove": false,
        "DetachKeys": BASE64_STANDARD.encode(DetachKeys::parse(&created.detach_keys)?.sequence()),
    })))
}
