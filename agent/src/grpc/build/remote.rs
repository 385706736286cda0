//! [`Client`] implementation that gives the executor's threads access to the remote build client.
//!
//! **Invariant:** a waiting thread gets either its data or an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use gantry_build::{Cancel, Client, Contents, Incoming, Listing, Listings};
use gantry_env::System;
use gantry_model::build::{BuildEvent, BuildRequest, ContextEntry};
use gantry_model::{ApiError, Digest, ImageReference};
use gantry_proto::Convert;
use gantry_proto::api::{
    BuildInput, BuildOutput, CachePart, ContextEntries, FileChunk, NeedContext, NeedFiles, SecretReply, SshData,
    build_input, build_output,
};
use gantry_rpc::task;
use tokio::sync::{Semaphore, mpsc};
use tonic::{Status, Streaming};

use super::super::signatures::ImageAdmission;
use crate::host::blocking;

/// Number of input messages buffered before they are written to disk.
const INPUT_QUEUE_CAPACITY: usize = 64;
/// Maximum estimated memory of those messages. A larger message is queued alone.
const INPUT_QUEUE_BYTES: usize = 16 << 20;
/// Maximum bytes of an SSH agent connection per message.
const SSH_BYTES: usize = 16 << 10;
/// Interval at which waiting threads check for cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum digests per message.
const DIGESTS_MAX: usize = 10_000;
/// Estimated memory per context or entry, apart from its text.
const ENTRY_BYTES: usize = 384;
/// Maximum estimated memory for the names of contexts, which clients may send without a request.
const CONTEXT_NAMES_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes in all secrets of a build.
const SECRET_BYTES_MAX: usize = 16 << 20;
/// Maximum open SSH agent connections; each holds a thread and a descriptor.
const SSH_CONNECTIONS_MAX: usize = 128;
/// Maximum partly received files; each holds a descriptor.
const ARRIVING_MAX: usize = 256;

/// The response stream.
type Output = mpsc::Sender<Result<BuildOutput, Status>>;

/// The client of a build, reached over its gRPC stream.
pub(super) struct RemoteClient {
    output: Output,
    contents: Arc<Contents>,
    cancel: Cancel,
    ssh: BTreeSet<String>,
    connections: AtomicU32,
    ssh_permits: Arc<Semaphore>,
    has_refused_ssh: AtomicBool,
    /// The next ID for the agent's own steps. These count down, while the executor's count up from 0.
    steps: AtomicU32,
    inbox: Mutex<Inbox>,
    listings: Listings,
    changed: Condvar,
    /// Set before the build starts, if the cluster has signature rules.
    pub(super) admission: OnceLock<ImageAdmission>,
}

#[derive(Default)]
struct Inbox {
    /// Contexts whose listing has begun.
    listed: BTreeSet<String>,
    listed_bytes: usize,
    complete: BTreeSet<String>,
    /// Contexts that the client has been asked to list.
    requested: BTreeSet<String>,
    /// Files that were requested but not yet received.
    awaited: BTreeSet<Digest>,
    arriving: BTreeMap<Digest, Incoming>,
    secrets: BTreeMap<String, Option<Vec<u8>>>,
    requested_secrets: BTreeSet<String>,
    secret_bytes: usize,
    /// Each connection is shared with its reading thread.
    ssh: BTreeMap<u32, Arc<UnixStream>>,
    /// Set to the cause once no more input will arrive.
    closed: Option<ApiError>,
}

impl Inbox {
    fn add_context(&mut self, name: &str) -> Result<(), ApiError> {
        if self.listed.insert(name.to_string()) {
            self.listed_bytes += ENTRY_BYTES + name.len();
        }
        if self.listed_bytes > CONTEXT_NAMES_BYTES_MAX {
            return Err(ApiError::invalid("build", "the client sent too many contexts"));
        }
        Ok(())
    }

    fn add_secret(&mut self, reply: SecretReply) -> Result<(), ApiError> {
        if !self.requested_secrets.contains(&reply.id) {
            return Err(ApiError::invalid(
                "build",
                "the client sent a secret that was not requested",
            ));
        }
        self.secret_bytes += reply.data.len();
        if self.secret_bytes > SECRET_BYTES_MAX {
            let reason = format!("the secrets exceed {SECRET_BYTES_MAX} bytes");
            return Err(ApiError::invalid("build", reason).hint("pass fewer or smaller secrets"));
        }
        let value = (!reply.missing).then(|| reply.data.to_vec());
        self.secrets.insert(reply.id, value);
        Ok(())
    }
}

/// Estimates the memory of a part of a listing, including its converted copy.
fn listing_bytes(message: &ContextEntries) -> usize {
    2 * prost::Message::encoded_len(message) + (message.entries.len() + 1) * ENTRY_BYTES
}

/// Returns how much of [`INPUT_QUEUE_BYTES`] a message takes.
fn queued_bytes(message: &BuildInput) -> u32 {
    let bytes = match &message.input {
        Some(build_input::Input::Entries(entries)) => listing_bytes(entries),
        Some(_) | None => prost::Message::encoded_len(message),
    };
    bytes.min(INPUT_QUEUE_BYTES) as u32
}

impl RemoteClient {
    pub(super) fn new(
        request: &BuildRequest,
        output: Output,
        contents: Arc<Contents>,
        cancel: Cancel,
    ) -> Result<Arc<Self>, ApiError> {
        let listings = Listings::create(&contents, &System).map_err(|error| error.into_api_error("build"))?;
        Ok(Arc::new(Self {
            output,
            contents,
            cancel,
            ssh: super::ssh_ids(request),
            connections: AtomicU32::new(0),
            ssh_permits: Arc::new(Semaphore::new(SSH_CONNECTIONS_MAX)),
            has_refused_ssh: AtomicBool::new(false),
            steps: AtomicU32::new(u32::MAX),
            inbox: Mutex::default(),
            admission: OnceLock::new(),
            listings,
            changed: Condvar::new(),
        }))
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
            while let Some((message, _permit)) = receiver.blocking_recv() {
                if let Err(error) = handler.handle_input(message) {
                    handler.close(error);
                    return;
                }
            }
        }));
        let room = Arc::new(Semaphore::new(INPUT_QUEUE_BYTES));
        let cause = loop {
            match input.message().await {
                Ok(Some(message)) => {
                    let permit = tokio::select! {
                        permit = Arc::clone(&room).acquire_many_owned(queued_bytes(&message)) => permit,
                        () = sender.closed() => break None,
                    };
                    if sender.send((message, permit)).await.is_err() {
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
            Some(build_input::Input::Secret(reply)) => self.handle_secret(reply),
            Some(build_input::Input::Ssh(data)) => {
                self.handle_ssh(data);
                Ok(())
            }
            Some(build_input::Input::Start(_)) | None => Err(ApiError::invalid("build", "unexpected message")),
        }
    }

    fn handle_entries(&self, message: ContextEntries) -> Result<(), ApiError> {
        self.inbox().add_context(&message.context)?;
        let entries = Vec::<ContextEntry>::from_proto(message.entries)?;
        let appended = self.listings.append(&message.context, entries);
        appended.map_err(|error| error.into_api_error("build context"))?;
        if message.last {
            self.inbox().complete.insert(message.context);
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
            if inbox.arriving.len() >= ARRIVING_MAX && !inbox.arriving.contains_key(&digest) {
                return Err(invalid(format!(
                    "the client sent more than {ARRIVING_MAX} files at once"
                )));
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

    fn handle_secret(&self, reply: SecretReply) -> Result<(), ApiError> {
        self.inbox().add_secret(reply)?;
        self.changed.notify_all();
        Ok(())
    }

    fn handle_ssh(&self, data: SshData) {
        let Some(connection) = self.inbox().ssh.get(&data.connection).cloned() else {
            return;
        };
        // The container may have closed its end.
        let written = (&*connection).write_all(&data.data);
        if data.closed || written.is_err() {
            let _ = connection.shutdown(Shutdown::Both);
            self.inbox().ssh.remove(&data.connection);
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

    fn admit_image(&self, reference: &ImageReference, digest: Digest) -> Result<(), ApiError> {
        let Some(admission) = self.admission.get() else {
            return Ok(());
        };
        for message in admission.admit_base(reference, digest)? {
            self.event(BuildEvent::Warning {
                rule: String::new(),
                message,
                line: 0,
            });
        }
        Ok(())
    }

    fn entries(&self, context: &str, paths: &[String]) -> Result<Listing, ApiError> {
        let is_unlisted = {
            let mut inbox = self.inbox();
            !inbox.listed.contains(context) && inbox.requested.insert(context.to_string())
        };
        if is_unlisted {
            self.send_blocking(build_output::Output::NeedContext(NeedContext {
                context: context.to_string(),
                paths: paths.to_vec(),
            }))?;
        }
        self.wait(|inbox| inbox.complete.contains(context).then_some(()))?;
        Ok(self.listings.of(context))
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
        // Checking all digests whenever a file arrives would take quadratic time.
        for digest in digests {
            self.wait(|inbox| (!inbox.awaited.contains(digest)).then_some(()))?;
        }
        Ok(())
    }

    fn secret(&self, id: &str) -> Result<Option<Vec<u8>>, ApiError> {
        let is_new = self.inbox().requested_secrets.insert(id.to_string());
        if is_new {
            self.send_blocking(build_output::Output::NeedSecret(id.to_string()))?;
        }
        self.wait(|inbox| inbox.secrets.get(id).cloned())
    }

    fn has_ssh(&self, id: &str) -> bool {
        self.ssh.contains(id)
    }

    fn ssh(&self, id: &str, connection: UnixStream) {
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let Ok(permit) = Arc::clone(&self.ssh_permits).try_acquire_owned() else {
            if !self.has_refused_ssh.swap(true, Ordering::Relaxed) {
                self.event(BuildEvent::Warning {
                    rule: String::new(),
                    message: format!("refused an SSH agent connection: at most {SSH_CONNECTIONS_MAX} can be open"),
                    line: 0,
                });
            }
            return;
        };
        let connection = Arc::new(connection);
        let mut inbox = self.inbox();
        if inbox.ssh.len() >= SSH_CONNECTIONS_MAX {
            // A client may never confirm the end of a connection whose thread has exited.
            inbox.ssh.retain(|_, open| Arc::strong_count(open) > 1);
        }
        inbox.ssh.insert(number, Arc::clone(&connection));
        drop(inbox);
        let output = self.output.clone();
        let id = id.to_string();
        std::thread::spawn(move || {
            let _permit = permit;
            let mut buffer = vec![0; SSH_BYTES];
            loop {
                let length = (&*connection).read(&mut buffer).unwrap_or(0);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(bytes: usize) -> SecretReply {
        SecretReply {
            id: "key".to_string(),
            data: vec![0_u8; bytes].into(),
            missing: false,
        }
    }

    #[test]
    fn refuses_surplus_ssh_connections() {
        let dir = tempfile::tempdir().unwrap();
        let contents = Arc::new(Contents::open(dir.path()).unwrap());
        let (output, mut sent) = mpsc::channel(1);
        let client = RemoteClient::new(&BuildRequest::default(), output, contents, Cancel::new().unwrap()).unwrap();
        let mut peers = Vec::new();
        for _ in 0..=SSH_CONNECTIONS_MAX {
            let (connection, peer) = UnixStream::pair().unwrap();
            client.ssh("default", connection);
            peers.push(peer);
        }
        assert_eq!(client.inbox().ssh.len(), peers.len() - 1);
        assert!(format!("{:?}", sent.try_recv()).contains("refused an SSH agent connection"));
    }

    #[test]
    fn keeps_only_requested_secrets_within_the_limit() {
        let mut inbox = Inbox::default();
        assert!(inbox.add_secret(secret(1)).is_err());
        assert!(inbox.secrets.is_empty());
        inbox.requested_secrets.insert("key".to_string());
        assert!(inbox.add_secret(secret(1)).is_ok());
        assert!(inbox.add_secret(secret(SECRET_BYTES_MAX)).is_err());
    }

    #[test]
    fn names_of_empty_contexts_count_towards_the_limit() {
        let mut inbox = Inbox::default();
        let name = "a".repeat(CONTEXT_NAMES_BYTES_MAX / 2);
        assert!(inbox.add_context(&name).is_ok() && inbox.add_context(&name).is_ok());
        assert!(inbox.add_context(&format!("{name}b")).is_err());
    }

    #[test]
    fn refuses_surplus_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let contents = Arc::new(Contents::open(dir.path()).unwrap());
        let (output, _sent) = mpsc::channel(1);
        let client = RemoteClient::new(&BuildRequest::default(), output, contents, Cancel::new().unwrap()).unwrap();
        // A file that has begun can still continue.
        for number in (0..=ARRIVING_MAX).chain([0]) {
            let digest = format!("sha256:{number:064x}");
            client.inbox().awaited.insert(digest.parse().unwrap());
            let chunk = FileChunk {
                digest,
                ..FileChunk::default()
            };
            assert_eq!(client.handle_file(chunk).is_ok(), number < ARRIVING_MAX);
        }
    }
}
