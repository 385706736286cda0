//! The build stream to the node: sends the request and the context listings, then serves the node's requests until it
//! returns a result.
//!
//! **Invariant:** an output directory may contain the build's inputs, which the node can then replace with links. So once the output
//! has begun, the node gets no secret, no connection to an SSH agent, no listing, and only files that match their digest.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_client::{Engine, next_message, stream_error};
use gantry_env::{Env, System};
use gantry_model::build::{BuildEvent, BuildRequest, BuildResult};
use gantry_model::spec::BuildSecret;
use gantry_model::{ApiError, Digest, DurationMs};
use gantry_proto::api::build_input::Input;
use gantry_proto::api::build_output::Output;
use gantry_proto::api::{BuildInput, BuildOutput, FileChunk, SecretReply};
use gantry_proto::{Convert, context_messages};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::BuildJob;
use super::cache::{self, CacheWriters};
use super::context::ContextListing;
use super::dir::FileIndex;
use super::progress::{FailedStep, Progress};
use super::sink::Sink;
use super::ssh::SshForwarder;
use crate::failure::{Failure, file_error};

/// Capacity of the outgoing message queue. File reading blocks when it is full.
const INPUTS_MAX: usize = 16;

/// Maximum file bytes per message.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of queued content requests.
const REQUESTS_MAX: usize = 1024;

/// Interval between terminal redraws.
const REDRAW_INTERVAL: DurationMs = DurationMs(100);

/// The outcome of a build.
pub enum BuildOutcome {
    /// The build succeeded. `None` if the node returned no result.
    Built(Option<BuildResult>),
    /// A step failed.
    Failed(FailedStep),
    /// The node rejected the build or disconnected.
    Aborted(ApiError),
}

/// Runs a build. The contexts are listed while the node parses the Dockerfile and pulls base images.
///
/// # Errors
/// Fails on a local error.
pub async fn run(
    engine: &Engine,
    request: BuildRequest,
    walk: impl FnOnce() -> Result<ContextListing, ApiError> + Send + 'static,
    job: &BuildJob,
    progress: Progress,
) -> Result<BuildOutcome, Failure> {
    cache::check(&job.spec)?;
    let mut reserved = job.result_files.clone();
    reserved.extend(cache::destinations(&job.spec).into_iter().map(PathBuf::from));
    let sink = job.target.open(&reserved)?;
    let has_output = Arc::new(AtomicBool::new(false));
    let sees_output = Arc::clone(&has_output);
    let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
    let (file_requests, requests) = mpsc::channel(REQUESTS_MAX);
    let sender = inputs.clone();
    let (failed, failures) = mpsc::channel(1);
    let sending = tokio::task::spawn_blocking(move || {
        if let Err(error) = send_all(&sender, &request, walk, requests, &sees_output) {
            // A closed channel means that the call has ended with its own error.
            let _ = failed.blocking_send(error);
        }
    });
    let mut session = Session {
        agents: SshForwarder::new(&job.spec.ssh, inputs.clone()),
        secrets: job.spec.secrets.clone(),
        inputs,
        file_requests,
        sink,
        has_output,
        caches: CacheWriters::new(&job.spec),
        progress,
        result: None,
        failures,
    };
    let response = engine
        .client()
        .build(engine.request(ReceiverStream::new(receiver)))
        .await;
    let outcome = match response {
        Ok(outputs) => session.drive(outputs.into_inner()).await,
        Err(status) => Ok(BuildOutcome::Aborted(stream_error(&status))),
    };
    let Session {
        inputs,
        file_requests,
        agents,
        progress,
        sink,
        caches,
        ..
    } = session;
    progress.finish();
    // Closing the channels stops the sender, after it finishes any file that it is reading.
    drop((inputs, file_requests, agents));
    // After a successful build, do not wait for the contexts, which may be large and still unread.
    let is_built = matches!(outcome, Ok(BuildOutcome::Built(_)));
    if !is_built {
        let _ = sending.await;
    }
    let outcome = outcome?;
    if is_built {
        sink.map_or(Ok(()), Sink::finish)?;
        caches.finish()?;
    }
    Ok(outcome)
}

struct Session {
    inputs: mpsc::Sender<BuildInput>,
    file_requests: mpsc::Sender<Vec<String>>,
    secrets: Vec<BuildSecret>,
    agents: SshForwarder,
    sink: Option<Sink>,
    /// Set before the first byte of the output is written.
    has_output: Arc<AtomicBool>,
    caches: CacheWriters,
    progress: Progress,
    result: Option<BuildResult>,
    /// Errors from sending the contexts.
    failures: mpsc::Receiver<ApiError>,
}

impl Session {
    async fn drive(&mut self, mut outputs: Streaming<BuildOutput>) -> Result<BuildOutcome, Failure> {
        let mut redraw = tokio::time::interval(std::time::Duration::from_millis(REDRAW_INTERVAL.0));
        loop {
            let message = tokio::select! {
                message = next_message(&mut outputs) => message,
                Some(error) = self.failures.recv() => Err(error),
                _ = redraw.tick(), if self.progress.is_live() => {
                    self.progress.redraw(System.monotonic());
                    continue;
                }
            };
            match message {
                Ok(Some(BuildOutput { output: Some(output) })) => self.apply(output).await?,
                Ok(Some(_)) => {}
                Ok(None) => {
                    let error = ApiError::internal("build", "the node closed the stream without a result");
                    return Ok(self.end(Some(error.hint("check the agent's log and retry the build"))));
                }
                Err(error) => return Ok(self.end(Some(error))),
            }
            // The result is the last message, but the node may keep the stream open until the client closes it.
            if self.result.is_some() {
                return Ok(self.end(None));
            }
        }
    }

    /// Prefers a failed step over the resulting status, but takes the hint from the status.
    fn end(&mut self, error: Option<ApiError>) -> BuildOutcome {
        match (self.progress.failed(), error) {
            (Some(failed), error) => BuildOutcome::Failed(FailedStep {
                hint: error.map(|error| error.hint).unwrap_or_default(),
                ..failed
            }),
            (None, Some(error)) => BuildOutcome::Aborted(error),
            (None, None) => BuildOutcome::Built(self.result.take()),
        }
    }

    async fn apply(&mut self, output: Output) -> Result<(), Failure> {
        match output {
            Output::Event(event) => self.progress.apply(BuildEvent::from_proto(event)?, System.monotonic()),
            // The contexts are listed without waiting for a request.
            Output::NeedContext(_) => {}
            Output::NeedFiles(files) => {
                // A closed channel means that the call has ended with its own error.
                let _ = self.file_requests.send(files.digests).await;
            }
            Output::NeedSecret(id) => {
                self.check_no_output("a secret")?;
                let reply = secret(&self.secrets, &id)?;
                self.send(Input::Secret(reply)).await;
            }
            Output::Ssh(data) => {
                if self.agents.would_connect(&data) {
                    self.check_no_output("an SSH agent")?;
                }
                self.agents.apply(data).await;
            }
            Output::Data(bytes) => {
                if let Some(sink) = &mut self.sink {
                    self.has_output.store(true, Ordering::SeqCst);
                    sink.write(&bytes)?;
                }
            }
            Output::Cache(part) => self.caches.write(&part.dir, &part.data)?,
            Output::Result(result) => self.result = Some(checked(BuildResult::from_proto(result)?)?),
        }
        Ok(())
    }

    fn check_no_output(&self, what: &str) -> Result<(), ApiError> {
        match self.has_output.load(Ordering::SeqCst) {
            true => Err(unexpected(format!(
                "the node has asked for {what} after the output began"
            ))),
            false => Ok(()),
        }
    }

    async fn send(&self, input: Input) {
        let _ = self.inputs.send(BuildInput { input: Some(input) }).await;
    }
}

fn unexpected(reason: String) -> ApiError {
    ApiError::denied("build", reason).hint("the node may be compromised")
}

/// Checks the digests of a result, which scripts read from `--iidfile` and pass to other commands. They are empty if there is no image.
fn checked(result: BuildResult) -> Result<BuildResult, ApiError> {
    for digest in [&result.digest, &result.config_digest]
        .into_iter()
        .chain(&result.pushed_digest)
    {
        if !digest.is_empty() && digest.parse::<Digest>().is_err() {
            return Err(unexpected(format!(
                "the node has reported the invalid digest {digest:?}"
            )));
        }
    }
    Ok(result)
}

/// Reads a secret from its file or environment variable.
fn secret(secrets: &[BuildSecret], id: &str) -> Result<SecretReply, ApiError> {
    let mut reply = SecretReply {
        id: id.to_string(),
        ..SecretReply::default()
    };
    let Some(secret) = secrets.iter().find(|secret| secret.id == id) else {
        reply.missing = true;
        return Ok(reply);
    };
    if let Some(name) = &secret.environment {
        match std::env::var_os(name) {
            Some(value) => reply.data = std::os::unix::ffi::OsStringExt::into_vec(value).into(),
            None => reply.missing = true,
        }
    } else if let Some(path) = &secret.file {
        let path = Path::new(path);
        let bytes = std::fs::read(path).map_err(|error| {
            let error = file_error("be read", path, &error);
            error.hint(format!("check the --secret option for '{id}'"))
        })?;
        reply.data = bytes.into();
    } else {
        reply.missing = true;
    }
    Ok(reply)
}

/// Sends the request, the context listings, and then file contents on demand. Runs on its own thread because it reads
/// files.
///
/// # Errors
/// Fails if an entry cannot be read or is not allowed in a context.
fn send_all(
    inputs: &mpsc::Sender<BuildInput>,
    request: &BuildRequest,
    walk: impl FnOnce() -> Result<ContextListing, ApiError>,
    mut requests: mpsc::Receiver<Vec<String>>,
    has_output: &AtomicBool,
) -> Result<(), ApiError> {
    // A closed channel means that the call has ended, and its response has the better error.
    let send = |input: Input| inputs.blocking_send(BuildInput { input: Some(input) }).is_ok();
    if !send(Input::Start(request.to_proto())) {
        return Ok(());
    }
    let ContextListing { entries, files } = walk()?;
    if has_output.load(Ordering::SeqCst) {
        return Ok(());
    }
    for (context, entries) in &entries {
        if !context_messages(context, entries).all(|message| send(Input::Entries(message))) {
            return Ok(());
        }
    }
    while let Some(digests) = requests.blocking_recv() {
        for digest in digests {
            let sent = match files.get(&digest) {
                Some(path) => send_file(&digest, path, &files, has_output, &send),
                None => send(Input::File(error_chunk(
                    &digest,
                    "is not part of any context".to_string(),
                ))),
            };
            if !sent {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn error_chunk(digest: &str, error: String) -> FileChunk {
    FileChunk {
        digest: digest.to_string(),
        last: true,
        error,
        ..FileChunk::default()
    }
}

/// Opens a file of a context. The export of a cache may need one after the output, which may have replaced it.
fn open_listed(path: &Path, digest: &str, has_output: &AtomicBool) -> io::Result<File> {
    let mut file = File::open(path)?;
    if has_output.load(Ordering::SeqCst) {
        let mut hasher = digest_io::IoWrapper(Sha256::new());
        io::copy(&mut file, &mut hasher)?;
        if Digest::from_bytes(hasher.0.finalize().into()).to_string() != digest {
            return Err(io::Error::other("it has changed since the build began"));
        }
        file.rewind()?;
    }
    Ok(file)
}

/// Sends a file in chunks. The last chunk carries an error if the content does not match its digest.
fn send_file(
    digest: &str,
    path: &Path,
    files: &FileIndex,
    has_output: &AtomicBool,
    send: &dyn Fn(Input) -> bool,
) -> bool {
    let failed = |error: io::Error| error_chunk(digest, format!("{} cannot be read: {error}", path.display()));
    let mut file = match open_listed(path, digest, has_output) {
        Ok(file) => file,
        Err(error) => return send(Input::File(failed(error))),
    };
    let mut hasher = Sha256::new();
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        let read = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut data);
        if let Err(error) = read {
            return send(Input::File(failed(error)));
        }
        hasher.update(&data);
        let last = data.len() < CHUNK_BYTES;
        if last && Digest::from_bytes(hasher.finalize_reset().into()).to_string() != digest {
            files.invalidate_caches();
            let error = format!(
                "{} changed while being read, or is corrupt: retry the build",
                path.display()
            );
            return send(Input::File(error_chunk(digest, error)));
        }
        let is_sent = send(Input::File(FileChunk {
            digest: digest.to_string(),
            data: data.into(),
            last,
            error: String::new(),
        }));
        if last || !is_sent {
            return is_sent;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::workflows::build::digests;

    fn chunks(digest: &str, path: &Path) -> Vec<FileChunk> {
        let sent = RefCell::new(Vec::new());
        send_file(digest, path, &FileIndex::default(), &AtomicBool::new(false), &|input| {
            if let Input::File(chunk) = input {
                sent.borrow_mut().push(chunk);
            }
            true
        });
        sent.into_inner()
    }

    #[test]
    fn files_are_sent_in_chunks_and_changes_are_detected() {
        let slot = tempfile::tempdir().expect("temporary directory");
        let path = slot.path().join("big");
        let content = vec![7; CHUNK_BYTES + 10];
        std::fs::write(&path, &content).expect("written");
        let digest = digests::digest(&path).expect("read");
        let sent = chunks(&digest, &path);
        let joined: Vec<u8> = sent.iter().flat_map(|chunk| chunk.data.to_vec()).collect();
        assert_eq!(joined, content);
        assert!(sent.last().is_some_and(|chunk| chunk.last && chunk.error.is_empty()));
        std::fs::write(&path, "other").expect("written");
        assert!(chunks(&digest, &path).pop().expect("a chunk").error.contains("changed"));
        std::fs::remove_file(&path).expect("removed");
        assert!(
            chunks(&digest, &path)
                .pop()
                .expect("a chunk")
                .error
                .contains("cannot be read")
        );
    }

    #[test]
    fn after_the_output_a_file_is_verified_before_it_is_sent() {
        let slot = tempfile::tempdir().expect("temporary directory");
        let path = slot.path().join("listed");
        std::fs::write(&path, "listed").expect("written");
        let digest = digests::digest(&path).expect("read");
        let open = || open_listed(&path, &digest, &AtomicBool::new(true));
        assert_eq!(io::read_to_string(open().expect("unchanged")).expect("read"), "listed");
        std::fs::write(&path, "private").expect("written");
        assert!(open().is_err());
    }

    #[test]
    fn empty_file_is_one_chunk() {
        let slot = tempfile::tempdir().expect("temporary directory");
        let path = slot.path().join("empty");
        std::fs::write(&path, "").expect("written");
        let digest = digests::digest(&path).expect("read");
        let sent = chunks(&digest, &path);
        assert!(sent.len() == 1 && sent[0].last && sent[0].data.is_empty() && sent[0].error.is_empty());
    }

    #[test]
    fn secrets_are_read_from_files_or_reported_missing() {
        let slot = tempfile::tempdir().expect("temporary directory");
        let path = slot.path().join("s");
        std::fs::write(&path, "hush").expect("written");
        let secrets = [BuildSecret {
            id: "a".to_string(),
            file: Some(path.display().to_string()),
            environment: None,
        }];
        assert_eq!(&secret(&secrets, "a").expect("read").data[..], b"hush");
        assert!(secret(&secrets, "b").expect("a reply").missing);
        std::fs::remove_file(&path).expect("removed");
        assert!(
            secret(&secrets, "a")
                .expect_err("file was removed")
                .to_string()
                .contains("--secret")
        );
    }
}
