//! [`Client`] implementation that gives the executor's threads access to the remote build client.
//!
//! **Invariant:** a waiting thread gets either its data or an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_build::{Cancel, Client, Contents, Incoming};
use gantry_env::System;
use gantry_model::build::{BuildEvent, BuildRequest, ContextEntry};
use gantry_model::{ApiError, Digest};
use gantry_proto::Convert;
use gantry_proto::api::{
    BuildInput, BuildOutput, CachePart, ContextEntries, FileChunk, NeedContext, NeedFiles, SecretReply, SshData,
    build_input, build_output,
};
use gantry_rpc::task;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::host::blocking;

/// Number of input messages buffered before they are written to disk.
const INPUT_QUEUE_CAPACITY: usize = 64;
/// Maximum bytes of an SSH agent connection per message.
const SSH_BYTES: usize = 16 << 10;
/// Interval at which waiting threads check for cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum digests per message.
const DIGESTS_MAX: usize = 10_000;

/// The response stream.
type Output = mpsc::Sender<Result<BuildOutput, Status>>;

/// The client of a build, reached over its gRPC stream.
pub(super) struct RemoteClient {
    output: Output,
    contents: Arc<Contents>,
    cancel: Cancel,
    ssh: BTreeSet<String>,
    connections: AtomicU32,
    /// The next ID for the agent's own steps. These count down, while the executor's count up from 0.
    steps: AtomicU32,
    inbox: Mutex<Inbox>,
    changed: Condvar,
}

#[derive(Default)]
struct Inbox {
    entries: BTreeMap<String, Vec<ContextEntry>>,
    complete: BTreeSet<String>,
    /// Contexts that the client has been asked to list.
    requested: BTreeSet<String>,
    /// Files that were requested but not yet received.
    awaited: BTreeSet<Digest>,
    arriving: BTreeMap<Digest, Incoming>,
    secrets: BTreeMap<String, Option<Vec<u8>>>,
    ssh: BTreeMap<u32, UnixStream>,
    /// Set to the cause once no more input will arrive.
    closed: Option<ApiError>,
}

impl RemoteClient {
    pub(super) fn new(request: &BuildRequest, output: Output, contents: Arc<Contents>, cancel: Cancel) -> Arc<Self> {
        Arc::new(Self {
            output,
            contents,
            cancel,
            ssh: super::ssh_ids(request),
            connections: AtomicU32::new(0),
            steps: AtomicU32::new(u32::MAX),
            inbox: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Allocates an ID for one of the agent's own steps.
    pub(super) fn next_step_id(&self) -> u32 {
        self.steps.fetch_sub(1, Ordering::Relaxed)
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        // Poisoning is harmless: every change is a single operation.
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles the client's messages until its stream closes.
    pub(super) async fn receive(self: Arc<Self>, mut input: Streaming<BuildInput>) {
        let (sender, mut receiver) = mpsc::channel(INPUT_QUEUE_CAPACITY);
        let handler = Arc::clone(&self);
        let handling = task::spawn(blocking(move || {
            while let Some(message) = receiver.blocking_recv() {
                if let Err(error) = handler.handle_input(message) {
                    handler.close(error);
                    return;
                }
            }
        }));
        let cause = loop {
            match input.message().await {
                Ok(Some(message)) => {
                    if sender.send(message).await.is_err() {
                        break None;
                    }
                }
                Ok(None) => {
                    break Some(ApiError::unavailable("build", "the client closed its stream"));
                }
                Err(status) => break Some(gantry_rpc::status::to_error(&status, "build")),
            }
        };
        drop(sender);
        // Finish handling the messages received before the close.
        let _ = handling.await;
        if let Some(cause) = cause {
            self.close(cause);
        }
    }

    fn close(&self, cause: ApiError) {
        self.inbox().closed.get_or_insert(cause);
        self.changed.notify_all();
    }

    /// Resolves when the client stops receiving.
    pub(super) async fn disconnected(&self) {
        self.output.closed().await;
    }

    fn handle_input(&self, message: BuildInput) -> Result<(), ApiError> {
        match message.input {
            Some(build_input::Input::Entries(entries)) => self.handle_entries(entries),
            Some(build_input::Input::File(chunk)) => self.handle_file(chunk),
            Some(build_input::Input::Secret(reply)) => {
                self.handle_secret(reply);
                Ok(())
            }
            Some(build_input::Input::Ssh(data)) => {
                self.handle_ssh(data);
                Ok(())
            }
            Some(build_input::Input::Start(_)) | None => Err(ApiError::invalid("build", "unexpected message")),
        }
    }

    fn handle_entries(&self, message: ContextEntries) -> Result<(), ApiError> {
        let entries = Vec::<ContextEntry>::from_proto(message.entries)?;
        let mut inbox = self.inbox();
        inbox
            .entries
            .entry(message.context.clone())
            .or_default()
            .extend(entries);
        if message.last {
            inbox.complete.insert(message.context);
            drop(inbox);
            self.changed.notify_all();
        }
        Ok(())
    }

    fn handle_file(&self, chunk: FileChunk) -> Result<(), ApiError> {
        let invalid = |reason: String| ApiError::invalid("build context", reason);
        let digest: Digest = chunk.digest.parse().map_err(|error| invalid(format!("{error}")))?;
        if !chunk.error.is_empty() {
            return Err(invalid(chunk.error));
        }
        let partial = {
            let mut inbox = self.inbox();
            if !inbox.awaited.contains(&digest) {
                return Ok(());
            }
            inbox.arriving.remove(&digest)
        };
        let to_api_error = |error: gantry_build::BuildError| error.into_api_error("build context");
        let mut incoming = match partial {
            Some(incoming) => incoming,
            None => self.contents.receive(digest, &System).map_err(to_api_error)?,
        };
        incoming.write(&chunk.data).map_err(to_api_error)?;
        if !chunk.last {
            self.inbox().arriving.insert(digest, incoming);
            return Ok(());
        }
        incoming.finish().map_err(to_api_error)?;
        self.inbox().awaited.remove(&digest);
        self.changed.notify_all();
        Ok(())
    }

    fn handle_secret(&self, reply: SecretReply) {
        let value = (!reply.missing).then(|| reply.data.to_vec());
        self.inbox().secrets.insert(reply.id, value);
        self.changed.notify_all();
    }

    fn handle_ssh(&self, data: SshData) {
        let mut inbox = self.inbox();
        let Some(connection) = inbox.ssh.get_mut(&data.connection) else {
            return;
        };
        // The container may have closed its end.
        let written = connection.write_all(&data.data);
        if data.closed || written.is_err() {
            let _ = connection.shutdown(Shutdown::Both);
            inbox.ssh.remove(&data.connection);
        }
    }

    fn send_blocking(&self, output: build_output::Output) -> Result<(), ApiError> {
        let message = BuildOutput { output: Some(output) };
        self.output.blocking_send(Ok(message)).map_err(|_| {
            self.cancel.set();
            ApiError::unavailable("build", "the client disconnected")
        })
    }

    /// Sends an event from async code.
    pub(super) async fn emit(&self, event: BuildEvent) {
        let output = build_output::Output::Event(event.to_proto());
        // A disconnect is detected elsewhere.
        drop(self.output.send(Ok(BuildOutput { output: Some(output) })).await);
    }

    /// Blocks until `poll` finds its data in the inbox.
    fn wait<T>(&self, mut poll: impl FnMut(&mut Inbox) -> Option<T>) -> Result<T, ApiError> {
        let mut inbox = self.inbox();
        loop {
            if let Some(found) = poll(&mut inbox) {
                return Ok(found);
            }
            if let Some(cause) = &inbox.closed {
                return Err(cause.clone());
            }
            if self.cancel.is_set() {
                return Err(ApiError::unavailable("build", "the build was cancelled"));
            }
            inbox = self
                .changed
                .wait_timeout(inbox, CANCEL_POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }
}

impl Client for RemoteClient {
    fn event(&self, event: BuildEvent) {
        // A failed send cancels the build.
        let _ = self.send_blocking(build_output::Output::Event(event.to_proto()));
    }

    fn entries(&self, context: &str, paths: &[String]) -> Result<Vec<ContextEntry>, ApiError> {
        let is_unlisted = {
            let mut inbox = self.inbox();
            !inbox.entries.contains_key(context) && inbox.requested.insert(context.to_string())
        };
        if is_unlisted {
            self.send_blocking(build_output::Output::NeedContext(NeedContext {
                context: context.to_string(),
                paths: paths.to_vec(),
            }))?;
        }
        self.wait(|inbox| {
            let is_complete = inbox.complete.contains(context);
            is_complete.then(|| inbox.entries.get(context).cloned().unwrap_or_default())
        })
    }

    fn fetch(&self, digests: &[Digest]) -> Result<(), ApiError> {
        let unrequested: Vec<String> = {
            let mut inbox = self.inbox();
            let fresh = digests.iter().filter(|digest| inbox.awaited.insert(**digest));
            fresh.map(ToString::to_string).collect()
        };
        for digests in unrequested.chunks(DIGESTS_MAX) {
            let digests = digests.to_vec();
            self.send_blocking(build_output::Output::NeedFiles(NeedFiles { digests }))?;
        }
        self.wait(|inbox| {
            digests
                .iter()
                .all(|digest| !inbox.awaited.contains(digest))
                .then_some(())
        })
    }

    fn secret(&self, id: &str) -> Result<Option<Vec<u8>>, ApiError> {
        self.send_blocking(build_output::Output::NeedSecret(id.to_string()))?;
        self.wait(|inbox| inbox.secrets.get(id).cloned())
    }

    fn has_ssh(&self, id: &str) -> bool {
        self.ssh.contains(id)
    }

    fn ssh(&self, id: &str, connection: UnixStream) {
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let Ok(mut reading) = connection.try_clone() else {
            return;
        };
        self.inbox().ssh.insert(number, connection);
        let output = self.output.clone();
        let id = id.to_string();
        std::thread::spawn(move || {
            let mut buffer = vec![0; SSH_BYTES];
            loop {
                let length = reading.read(&mut buffer).unwrap_or(0);
                let data = SshData {
                    connection: number,
                    id: id.clone(),
                    data: buffer[..length].to_vec().into(),
                    closed: length == 0,
                };
                let message = BuildOutput {
                    output: Some(build_output::Output::Ssh(data)),
                };
                if output.blocking_send(Ok(message)).is_err() || length == 0 {
                    return;
                }
            }
        });
    }

    fn output(&self, bytes: Vec<u8>) -> Result<(), ApiError> {
        self.send_blocking(build_output::Output::Data(bytes.into()))
    }

    fn cache(&self, dir: &str, bytes: Vec<u8>) -> Result<(), ApiError> {
        self.send_blocking(build_output::Output::Cache(CachePart {
            dir: dir.to_string(),
            data: bytes.into(),
        }))
    }
}
