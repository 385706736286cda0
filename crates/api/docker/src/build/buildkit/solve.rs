//! Runs one build for a BuildKit client: loads the Dockerfile, collects credentials, builds and sends the output.

use std::collections::{BTreeMap, BTreeSet};

use bollard_buildkit_proto::moby::buildkit::v1::{BytesMessage, StatusResponse};
use futures::stream::{self, StreamExt};
use gantry_dockerfile::{IgnoreRules, PlanOptions};
use gantry_env::{Env, System};
use gantry_model::build::{BuildEvent, BuildRequest, BuildResult, MAIN_CONTEXT};
use gantry_model::{ApiError, ImageReference};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::options::{Destination, Options, unsupported};
use super::progress::{DEFINITION_STEP, Progress};
use crate::backend::Backend;
use crate::build::call::{self, Build, Context, Update};
use crate::build::files::CONTEXT_BYTES_MAX;
use crate::build::session::{Session, client_error};
use crate::build::transfer::{self, EXPORTER_ID, FILE_SEND};

/// The prefix of the URL of an archive that the client uploads.
const UPLOAD_URL: &str = "http://buildkit-session";

/// A build with the connections to its client.
pub struct Solver<'a> {
    pub backend: &'a Backend,
    pub session: Session,
    pub progress: Progress,
    pub updates: mpsc::Sender<StatusResponse>,
    /// Whether the client has asked for the progress.
    pub is_watched: &'a (dyn Fn() -> bool + Sync),
}

impl Solver<'_> {
    pub async fn run(&mut self, mut options: Options) -> Result<BuildResult, ApiError> {
        let id = DEFINITION_STEP;
        let at = System.now();
        let title = format!(
            "[internal] load build definition from {}",
            options.request.dockerfile_name
        );
        self.report(BuildEvent::Step { id, title, line: None }).await;
        self.report(BuildEvent::Started { id, at }).await;
        let contexts = self.load(&mut options).await?;
        self.add_credentials(&mut options).await;
        for message in std::mem::take(&mut options.warnings) {
            self.report(BuildEvent::Warning {
                rule: String::new(),
                message,
                line: 0,
            })
            .await;
        }
        self.report(BuildEvent::Done { id, at, cached: false }).await;
        let session = self.session.clone();
        let build = Build::start(self.backend, &options.request, contexts, Some(session.clone())).await?;
        let (output, mut archive) = mpsc::channel::<BytesMessage>(4);
        let backend = self.backend;
        let export = async move {
            match options.destination {
                Destination::Node => Ok(()),
                Destination::File(exporter) => {
                    let metadata = vec![(EXPORTER_ID, vec![exporter.to_string()])];
                    let call = session.open::<_, ()>(FILE_SEND, metadata, ReceiverStream::new(archive).boxed());
                    let mut replies = call.await.map_err(client_error)?;
                    replies.message().await.map(drop).map_err(client_error)
                }
                Destination::Directory(exporter) => {
                    let mut files = call::spool(backend, CONTEXT_BYTES_MAX)?;
                    while let Some(message) = archive.recv().await {
                        files.append(&message.data).await?;
                    }
                    transfer::send(&session, exporter, &files.unpack(None, "").await?).await
                }
            }
        };
        Ok(tokio::try_join!(biased; self.follow(build, output), export)?.0)
    }

    async fn follow(&mut self, mut build: Build, output: mpsc::Sender<BytesMessage>) -> Result<BuildResult, ApiError> {
        loop {
            match build.next().await? {
                Update::Event(event) => self.report(event).await,
                // If the export has failed, it has the reason.
                Update::Data(data) => drop(output.send(BytesMessage { data: data.to_vec() }).await),
                Update::Finished(result) => return Ok(result),
            }
        }
    }

    async fn report(&mut self, event: BuildEvent) {
        let status = self.progress.apply(event);
        if status != StatusResponse::default() && (self.updates.capacity() > 0 || (self.is_watched)()) {
            // A build continues if its client stops watching.
            drop(self.updates.send(status).await);
        }
    }

    /// Sets the Dockerfile and the names of the contexts, and returns their sources.
    async fn load(&mut self, options: &mut Options) -> Result<BTreeMap<String, Context>, ApiError> {
        let mut contexts = BTreeMap::new();
        for (name, source) in std::mem::take(&mut options.contexts) {
            let context = self.open_context(&source, &options.request).await?;
            if name != MAIN_CONTEXT {
                options.request.contexts.push(name.clone());
            }
            contexts.insert(name, context);
        }
        let request = &mut options.request;
        let name = request.dockerfile_name.clone();
        let (_, text) = match (contexts.get_mut(MAIN_CONTEXT), &options.dockerfile_dir) {
            (Some(Context::Files(files)), _) if files.find(&format!("{name}.rego")).is_some() => {
                return Err(unsupported(
                    format!("the build policy {name}.rego"),
                    "remove it from the context",
                ));
            }
            (Some(Context::Files(files)), None) => files.dockerfile(&name).await?,
            (main, directory) => {
                let directory = directory.as_deref().unwrap_or("dockerfile");
                let [own_ignore, _] = IgnoreRules::file_names(&name);
                let paths = vec![name.clone(), own_ignore.clone()];
                let files = call::read_definition(self.backend, &self.session, directory, paths).await?;
                if let Some(Context::Directory { ignore, .. }) = main {
                    *ignore = files.read_text(&own_ignore).await?;
                }
                files.dockerfile(&name).await?
            }
        };
        self.progress.dockerfile = Some((name, text.clone()));
        request.dockerfile = text;
        Ok(contexts)
    }

    async fn open_context(&self, source: &str, request: &BuildRequest) -> Result<Context, ApiError> {
        if let Some(name) = source.strip_prefix("local:") {
            let name = name.to_string();
            return Ok(Context::Directory { name, ignore: None });
        }
        let dockerfile = &request.dockerfile_name;
        let Some(path) = source.strip_prefix(UPLOAD_URL) else {
            return call::fetch(self.backend, source, request, dockerfile)
                .await
                .map(Context::Files);
        };
        let metadata = vec![("urlpath", vec![path.to_string()])];
        let call = self
            .session
            .open("/moby.upload.v1.Upload/Pull", metadata, stream::empty::<()>().boxed());
        let mut messages = call.await.map_err(client_error)?;
        let mut files = call::spool(self.backend, CONTEXT_BYTES_MAX)?;
        while let Some(BytesMessage { data }) = messages.message().await.map_err(client_error)? {
            files.append(&data).await?;
        }
        files.unpack(None, dockerfile).await.map(Context::Files)
    }

    /// Asks the client for the registry credentials and SSH agents that the build may need.
    async fn add_credentials(&self, options: &mut Options) {
        let request = &mut options.request;
        let (registries, agents) = requirements(request);
        for registry in registries {
            match self.session.credentials(&registry).await {
                Ok(Some(credentials)) => drop(request.registry_auth.insert(registry, credentials)),
                Ok(None) => {}
                // The image may be public, or already on the node.
                Err(error) => options.warnings.push(format!("no credentials for {registry}: {error}")),
            }
        }
        for id in agents {
            if self.session.has_ssh_agent(&id).await {
                request.spec.ssh.push(id);
            }
        }
    }
}

/// Returns the registries and the IDs of the SSH agents that a build names. The builder reports an invalid Dockerfile.
fn requirements(request: &BuildRequest) -> (BTreeSet<String>, BTreeSet<String>) {
    let pushed = request.tags.iter().filter(|_| request.push);
    let pushed = pushed.filter_map(|tag| tag.parse::<ImageReference>().ok());
    let mut registries: BTreeSet<String> = pushed.map(|tag| tag.registry().to_string()).collect();
    let mut agents = BTreeSet::from(["default".to_string()]);
    let mut options = PlanOptions::for_spec(&request.spec);
    options.named_contexts.extend(request.contexts.iter().cloned());
    options.target_platform = request
        .spec
        .platforms
        .first()
        .and_then(|platform| platform.parse().ok());
    let graph =
        gantry_dockerfile::parse(&request.dockerfile).and_then(|parsed| gantry_dockerfile::plan(&parsed, options));
    if let Ok(graph) = graph {
        registries.extend(graph.registries(&request.spec));
        agents.extend(graph.outline().unwrap_or_default().ssh.into_keys());
    }
    (registries, agents)
}
