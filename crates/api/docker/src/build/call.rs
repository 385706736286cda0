//! The client side of `Engine.Build`: starts a build, and serves its requests for contexts, files, secrets and SSH agents.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bollard_buildkit_proto::moby::sshforward::v1::BytesMessage;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use gantry_dockerfile::{GitSource, IgnoreRules, redact_credentials};
use gantry_model::ApiError;
use gantry_model::build::{BuildEvent, BuildOutputKind, BuildRequest, BuildResult};
use gantry_proto::api::build_input::Input;
use gantry_proto::api::build_output::Output;
use gantry_proto::api::{BuildInput, BuildOutput, FileChunk, NeedContext, SecretReply, SshData};
use gantry_proto::{Convert, context_messages};
use gantry_rpc::status::to_error;
use gantry_rpc::task::JoinSetExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::files::{CONTEXT_BYTES_MAX, Files, invalid, split};
use super::session::Session;
use super::transfer::{self, Selection};
use crate::backend::Backend;

/// Capacity of the queues to the builder and to an SSH agent, in messages.
const QUEUE_CAPACITY: usize = 4;

/// Maximum size of a transfer that contains only a Dockerfile and ignore files.
const DEFINITION_BYTES_MAX: u64 = 8 << 20;

/// The instruction that downloads a file, and the name that it gives the file.
const ADD_DOWNLOAD: &str = "ADD $URL /download";
const DOWNLOAD: &str = "download";

/// The source of a build context.
pub enum Context {
    Files(Files),
    /// A directory of the client, which is transferred when the build needs it.
    Directory {
        name: String,
        /// Replaces its `.dockerignore`.
        ignore: Option<String>,
    },
}

/// A message of a build.
pub enum Update {
    Event(BuildEvent),
    /// A part of the archive that the build returns.
    Data(Bytes),
    /// The last message.
    Finished(BuildResult),
}

/// A running build. Dropping it cancels the build.
pub struct Build {
    backend: Backend,
    session: Option<Session>,
    inputs: Inputs,
    outputs: Streaming<BuildOutput>,
    /// The contexts that the builder has not requested yet.
    contexts: BTreeMap<String, Context>,
    listed: Vec<Arc<Files>>,
    /// Everything that sends runs here, because the builder may stop reading until its own messages are read. A transfer returns its context.
    tasks: JoinSet<Result<Option<(String, Files)>, ApiError>>,
    ssh: HashMap<u32, mpsc::Sender<BytesMessage>>,
}

#[derive(Clone)]
struct Inputs(mpsc::Sender<BuildInput>);

impl Inputs {
    async fn send(&self, input: Input) {
        // If the call has ended, its status has the reason.
        drop(self.0.send(BuildInput { input: Some(input) }).await);
    }
}

impl Build {
    pub async fn start(
        backend: &Backend,
        request: &BuildRequest,
        contexts: BTreeMap<String, Context>,
        session: Option<Session>,
    ) -> Result<Self, ApiError> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let inputs = Inputs(sender);
        inputs.send(Input::Start(request.to_proto())).await;
        let response = backend.engine().build(ReceiverStream::new(receiver)).await;
        Ok(Self {
            backend: backend.clone(),
            session,
            inputs,
            outputs: response.map_err(|status| to_error(&status, "build"))?.into_inner(),
            contexts,
            listed: Vec::new(),
            tasks: JoinSet::new(),
            ssh: HashMap::new(),
        })
    }

    /// Serves the builder until it has a message for the user.
    pub async fn next(&mut self) -> Result<Update, ApiError> {
        loop {
            let message = tokio::select! {
                message = self.outputs.message() => message.map_err(|status| to_error(&status, "build"))?,
                Some(joined) = self.tasks.join_next() => {
                    let transferred = joined.map_err(|error| ApiError::internal("build", error.to_string()))??;
                    if let Some((name, files)) = transferred {
                        self.list(name, files);
                    }
                    continue;
                }
            };
            let message = message.ok_or_else(|| ApiError::internal("build", "ended without a result"))?;
            match message.output {
                Some(Output::Event(event)) => return Ok(Update::Event(BuildEvent::from_proto(event)?)),
                Some(Output::Data(data)) => return Ok(Update::Data(data)),
                Some(Output::Result(result)) => return Ok(Update::Finished(BuildResult::from_proto(result)?)),
                Some(Output::NeedContext(need)) => self.load_context(need)?,
                Some(Output::NeedFiles(need)) => {
                    let sending = send_files(self.inputs.clone(), self.listed.clone(), need.digests);
                    self.tasks.spawn_boxed(async move { sending.await.map(|()| None) });
                }
                Some(Output::NeedSecret(id)) => self.send_secret(id),
                Some(Output::Ssh(data)) => self.forward_ssh(data).await,
                // No request names a cache directory.
                Some(Output::Cache(_)) | None => {}
            }
        }
    }

    fn load_context(&mut self, NeedContext { context, paths }: NeedContext) -> Result<(), ApiError> {
        match (self.contexts.remove(&context), self.session.clone()) {
            (Some(Context::Files(files)), _) => self.list(context, files),
            (Some(Context::Directory { name, ignore }), Some(session)) => {
                let backend = self.backend.clone();
                self.tasks.spawn_boxed(async move {
                    let selection = Selection {
                        excluded: excluded(&backend, &session, &name, ignore).await?,
                        directory: name,
                        paths,
                    };
                    let files = spool(&backend, CONTEXT_BYTES_MAX)?;
                    Ok(Some((context, transfer::receive(&session, selection, files).await?)))
                });
            }
            _ => return Err(invalid(format!("'{context}' was not provided"))),
        }
        Ok(())
    }

    fn list(&mut self, name: String, files: Files) {
        let entries = files.entries();
        let inputs = self.inputs.clone();
        self.listed.push(Arc::new(files));
        self.tasks.spawn_boxed(async move {
            let messages: Vec<_> = context_messages(&name, &entries).collect();
            drop(entries);
            for message in messages {
                inputs.send(Input::Entries(message)).await;
            }
            Ok(None)
        });
    }

    fn send_secret(&mut self, id: String) {
        let session = self.session.clone();
        let inputs = self.inputs.clone();
        self.tasks.spawn_boxed(async move {
            let secret = match session {
                Some(session) => session.secret(&id).await?,
                None => None,
            };
            let reply = SecretReply {
                id,
                missing: secret.is_none(),
                data: secret.unwrap_or_default().into(),
            };
            inputs.send(Input::Secret(reply)).await;
            Ok(None)
        });
    }

    async fn forward_ssh(&mut self, message: SshData) {
        let Some(session) = self.session.clone().filter(|_| !message.closed) else {
            self.ssh.remove(&message.connection);
            return;
        };
        let agent = self.ssh.entry(message.connection).or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
            let relay = relay_ssh(session, message.id, message.connection, receiver, self.inputs.clone());
            self.tasks.spawn_boxed(async move {
                relay.await;
                Ok(None)
            });
            sender
        });
        // If the agent has disconnected, the relay closes the connection.
        drop(
            agent
                .send(BytesMessage {
                    data: message.data.to_vec(),
                })
                .await,
        );
    }
}

async fn relay_ssh(
    session: Session,
    id: String,
    connection: u32,
    requests: mpsc::Receiver<BytesMessage>,
    inputs: Inputs,
) {
    let message = |data: Option<Vec<u8>>| {
        Input::Ssh(SshData {
            connection,
            id: String::new(),
            closed: data.is_none(),
            data: data.unwrap_or_default().into(),
        })
    };
    let metadata = vec![("buildkit.ssh.id", vec![id])];
    let requests = ReceiverStream::new(requests).boxed();
    if let Ok(mut replies) = session
        .open("/moby.sshforward.v1.SSH/ForwardAgent", metadata, requests)
        .await
    {
        while let Ok(Some(BytesMessage { data })) = replies.message().await {
            inputs.send(message(Some(data))).await;
        }
    }
    inputs.send(message(None)).await;
}

async fn send_files(inputs: Inputs, contexts: Vec<Arc<Files>>, digests: Vec<String>) -> Result<(), ApiError> {
    for digest in digests {
        let found = contexts.iter().find_map(|files| Some((files, files.chunks(&digest)?)));
        let (files, mut chunks) = found.ok_or_else(|| invalid(format!("has no file with the digest {digest}")))?;
        if chunks.is_empty() {
            chunks.push(0..0);
        }
        let count = chunks.len();
        for (index, chunk) in chunks.into_iter().enumerate() {
            let chunk = FileChunk {
                digest: digest.clone(),
                data: files.read(chunk).await?.into(),
                last: index + 1 == count,
                error: String::new(),
            };
            inputs.send(Input::File(chunk)).await;
        }
    }
    Ok(())
}

/// Transfers a few small files from a directory of the client.
pub async fn read_definition(
    backend: &Backend,
    session: &Session,
    directory: &str,
    paths: Vec<String>,
) -> Result<Files, ApiError> {
    let selection = Selection {
        directory: directory.to_string(),
        paths,
        excluded: Vec::new(),
    };
    transfer::receive(session, selection, spool(backend, DEFINITION_BYTES_MAX)?).await
}

/// Returns the patterns of `ignore`, or else of the directory's `.dockerignore`.
async fn excluded(
    backend: &Backend,
    session: &Session,
    directory: &str,
    mut ignore: Option<String>,
) -> Result<Vec<String>, ApiError> {
    if ignore.is_none() {
        let files = read_definition(backend, session, directory, vec![".dockerignore".to_string()]).await?;
        ignore = files.read_text(".dockerignore").await?;
    }
    Ok(ignore_rules(ignore)?.patterns().map(str::to_string).collect())
}

pub fn ignore_rules(text: Option<String>) -> Result<IgnoreRules, ApiError> {
    IgnoreRules::parse(&text.unwrap_or_default()).map_err(|error| ApiError::invalid(".dockerignore", error.to_string()))
}

/// Fetches a context that is a Git repository, or the URL of an archive or of a Dockerfile, which is then named `dockerfile`.
///
/// The builder fetches it with `ADD`, so it reaches only the addresses that `build` may reach.
pub async fn fetch(backend: &Backend, url: &str, build: &BuildRequest, dockerfile: &str) -> Result<Files, ApiError> {
    let object = format!("build context {}", redact_credentials(url));
    let is_git = GitSource::parse(url).is_some();
    let keeps = build.spec.args.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR");
    let instruction = match (is_git, keeps.and_then(Option::as_deref)) {
        (true, Some("1" | "true")) => "ADD --keep-git-dir=true $URL /",
        (true, _) => "ADD $URL /",
        (false, _) if url.starts_with("http://") || url.starts_with("https://") => ADD_DOWNLOAD,
        (false, _) => {
            let error = ApiError::invalid(object, "is not supported");
            return Err(error.hint("use a directory, an HTTP URL, a Git URL or docker-image://NAME"));
        }
    };
    let mut request = BuildRequest {
        tags: build.tags.clone(),
        ..BuildRequest::default()
    };
    request.spec.host_network = build.spec.allows_host_network();
    let added = add(backend, request, instruction, url).await;
    let files = added.map_err(|error| ApiError::new(error.code, object, error.reason).hint(error.hint))?;
    if is_git {
        Ok(files)
    } else {
        files.unpack(Some(DOWNLOAD), dockerfile).await
    }
}

/// Downloads a file from any address that the node reaches, and returns its content.
pub async fn download(backend: &Backend, url: &str) -> Result<BoxStream<'static, Result<Bytes, ApiError>>, ApiError> {
    let mut request = BuildRequest::default();
    request.spec.host_network = true;
    let added = add(backend, request, ADD_DOWNLOAD, url).await;
    let failed = |error: ApiError| ApiError::new(error.code, redact_credentials(url), error.reason).hint(error.hint);
    let files = Arc::new(added.map_err(failed)?);
    let extents = files
        .find(DOWNLOAD)
        .ok_or_else(|| ApiError::invalid(redact_credentials(url), "is not a file"))?;
    let chunks = split(extents);
    let chunks = stream::iter(chunks).then(move |chunk| {
        let files = Arc::clone(&files);
        async move { files.read(chunk).await.map(Bytes::from) }
    });
    Ok(chunks.boxed())
}

/// Returns the files that an `ADD` instruction of `$URL` creates.
async fn add(backend: &Backend, mut request: BuildRequest, instruction: &str, url: &str) -> Result<Files, ApiError> {
    request.dockerfile = format!("FROM scratch\nARG URL\n{instruction}\n");
    request.output = BuildOutputKind::Tar;
    request.spec.args.insert("URL".to_string(), Some(url.to_string()));
    let mut files = spool(backend, CONTEXT_BYTES_MAX)?;
    let mut build = Build::start(backend, &request, BTreeMap::new(), None).await?;
    loop {
        match build.next().await? {
            Update::Event(_) => {}
            Update::Data(data) => {
                files.append(&data).await?;
            }
            Update::Finished(_) => return files.unpack(None, "").await,
        }
    }
}

/// Creates an empty tree in the backend's directory for contexts.
pub fn spool(backend: &Backend, bytes_max: u64) -> Result<Files, ApiError> {
    let directory = backend.spool_dir.as_deref();
    let directory = directory.ok_or_else(|| ApiError::denied("build", "is not available through this socket"))?;
    Files::create(directory, bytes_max)
}

/// Returns the error for pruning the cache to a size.
pub fn no_size_limits() -> ApiError {
    ApiError::invalid("build cache", "cannot be pruned to a size").hint("use --filter until=DURATION, or --all")
}
