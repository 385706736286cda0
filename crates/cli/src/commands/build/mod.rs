//! `gantry build`: builds an image on a node from a Dockerfile and a context directory.
//!
//! The context is not uploaded as a whole. The node receives a list of digests and requests the contents it lacks. It
//! also requests secrets and SSH agents when a step needs them.

mod args;
mod cache;
mod context;
mod digests;
mod dir;
mod dockerfile;
mod outline;
mod progress;
mod repository;
mod session;
mod sink;
mod ssh;
pub(super) mod temporary;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use gantry_client::Engine;
use gantry_dockerfile::Severity;
use gantry_model::build::{BuildOutputKind, BuildRequest, BuildResult, RegistryAuth};
use gantry_model::spec::{BuildCache, BuildSpec};
use gantry_model::{ApiError, ErrorCode, ImageReference, plural};
use gantry_registry_client::DockerConfig;
use serde_json::json;

use crate::args::Global;
use crate::commands::container::proxies;
use crate::commands::image::familiar;
use crate::commands::image::publish::{named, publish_reported};
use crate::failure::{Failure, Outcome, file_error};
use crate::output;

pub use args::BuildArgs;
use args::Call;
use context::Contexts;
use dockerfile::DockerfileSource;
pub use progress::Mode;
use progress::Progress;
pub use sink::Target;

/// A build request, from `gantry build` or `gantry apply`.
#[derive(Debug)]
pub struct BuildJob {
    /// What to build. Paths are local to this machine.
    pub spec: BuildSpec,
    /// Tags for the resulting image.
    pub tags: Vec<String>,
    /// Annotations for the image manifest.
    pub annotations: BTreeMap<String, String>,
    /// Whether to push the result to its registry.
    pub push: bool,
    /// The node to build on. Defaults to the local node.
    pub node: Option<String>,
    /// The progress output mode.
    pub progress: Mode,
    /// The output destination.
    pub target: Target,
}

/// Runs the build, or the `--call` method given on the command line.
pub async fn run(global: &Global, args: BuildArgs) -> Outcome {
    let call = args.call();
    let quiet = args.is_quiet();
    let iidfile = args.iidfile.clone();
    let metadata_file = args.metadata_file.clone();
    let job = args.job()?;
    match call {
        Call::Build => {}
        Call::Check => return check(&job),
        Call::Targets => return outline::targets(global, &job),
        Call::Outline => return outline::outline(global, &job),
    }
    let written = job.target.path().map(Path::to_path_buf);
    let result = build(global, job).await?;
    if let (Some(path), Some(result)) = (&iidfile, &result) {
        std::fs::write(path, &result.config_digest).map_err(|error| file_error("be written", path, &error))?;
    }
    if let (Some(path), Some(result)) = (&metadata_file, &result) {
        let metadata = format!("{:#}\n", metadata(result));
        std::fs::write(path, metadata).map_err(|error| file_error("be written", path, &error))?;
    }
    // The build output itself may have been written to stdout.
    let Some(result) = result.filter(|_| written.as_deref() != Some(Path::new("-"))) else {
        return Ok(());
    };
    let human = || {
        if result.digest.is_empty() {
            return match &written {
                Some(path) if !quiet => format!("wrote {}\n", path.display()),
                Some(_) | None => String::new(),
            };
        }
        if quiet {
            return format!("{}\n", result.config_digest);
        }
        let names = if result.references.is_empty() {
            String::new()
        } else {
            let names: Vec<String> = result.references.iter().map(|name| familiar(name)).collect();
            format!(" as {}", names.join(", "))
        };
        format!("built {}{names}\n", result.digest)
    };
    output::object(global.output, &result.config_digest, &json!(result), human)?;
    Ok(())
}

/// Returns the metadata in the format of `docker buildx build --metadata-file`.
fn metadata(result: &BuildResult) -> serde_json::Value {
    json!({
        "containerimage.config.digest": result.config_digest,
        "containerimage.digest": result.pushed_digest.as_ref().unwrap_or(&result.digest),
        "image.name": result.references.join(","),
    })
}

/// Builds one image and displays progress. Returns `None` if the output was only written to a file.
///
/// # Errors
/// Fails if a local input is missing or invalid, or if the build fails. The output of the failed step has already been
/// printed.
pub async fn build(global: &Global, mut job: BuildJob) -> Result<Option<BuildResult>, Failure> {
    for (name, value) in proxies() {
        job.spec.args.entry(name).or_insert(Some(value));
    }
    let contexts = Arc::new(Contexts::open(&job.spec)?);
    let text = dockerfile::read(&job.spec, &contexts)?;
    let read = dockerfile::plan(&text, &job.spec, &contexts)?;
    let request = request(&job, &text, &read.registries, &contexts).await?;
    let engine = Engine::open(global, job.node.as_deref()).await?;
    let progress = Progress::new(job.progress);
    // Fetched contexts must stay on disk until the node has read all that it needs.
    let sent = Arc::clone(&contexts);
    let ignore = text.ignore.clone();
    let outcome = session::run(&engine, request, move || sent.walk(&ignore), &job, progress).await?;
    contexts.remove_fetched();
    let result = dockerfile::finish(&text, outcome)?;
    if let Some(result) = &result
        && matches!(job.target, Target::Image)
        && let Some(digest) = result.images.first()
    {
        publish_reported(global, &engine, &job.tags, named(&result.references, digest)).await?;
    }
    Ok(result)
}

/// Lints the Dockerfile locally, without a node.
fn check(job: &BuildJob) -> Outcome {
    let contexts = Contexts::open(&job.spec)?;
    let text = dockerfile::read(&job.spec, &contexts)?;
    let found = dockerfile::check(&text, &job.spec, &contexts)?;
    if found.is_empty() {
        output::emit("no warnings\n")?;
        return Ok(());
    }
    output::emit(&dockerfile::render(&text, &found, output::style::on_stdout()))?;
    let errors = found.iter().filter(|item| item.severity == Severity::Error).count();
    let warnings = plural(found.len() - errors, "warning");
    output::emit(&format!("{}, {warnings}\n", plural(errors, "error")))?;
    Err(Failure::REPORTED)
}

async fn request(
    job: &BuildJob,
    text: &DockerfileSource,
    registries: &BTreeSet<String>,
    contexts: &Contexts,
) -> Result<BuildRequest, ApiError> {
    let mut spec = job.spec.clone();
    for (name, value) in &mut spec.args {
        // An argument without a value takes it from the environment, and is ignored if unset there.
        if value.is_none() {
            *value = std::env::var(name).ok();
        }
    }
    spec.args.retain(|_, value| value.is_some());
    // Local paths are meaningless on the node.
    for secret in &mut spec.secrets {
        secret.file = None;
    }
    spec.ssh = spec.ssh.iter().map(|given| ssh::id_of(given).to_string()).collect();
    let mut hosts = registries.clone();
    for tag in &job.tags {
        let reference: ImageReference = tag.parse().map_err(|error: gantry_model::ImageRefError| {
            ApiError::new(ErrorCode::Invalid, "--tag", error.to_string())
        })?;
        hosts.insert(reference.registry().to_string());
    }
    for cache in spec.cache_from.iter().chain(&spec.cache_to) {
        let cache: BuildCache = cache.parse().map_err(|error: gantry_model::spec::BuildCacheError| {
            ApiError::new(ErrorCode::Invalid, "build cache", error.to_string())
        })?;
        let reference = cache
            .reference()
            .and_then(|reference| reference.parse::<ImageReference>().ok());
        hosts.extend(reference.map(|reference| reference.registry().to_string()));
    }
    Ok(BuildRequest {
        spec,
        dockerfile: text.content.clone(),
        dockerfile_name: text.name.clone(),
        tags: job.tags.clone(),
        annotations: job.annotations.clone(),
        source_date_epoch: source_date_epoch()?,
        contexts: contexts.additional_names(),
        push: job.push,
        output: job.target.kind(),
        registry_auth: registry_auth(&hosts).await,
        is_local: false,
    })
}

/// Returns the credentials saved by `docker login`. Missing credentials are left for the registry to report.
async fn registry_auth(hosts: &BTreeSet<String>) -> BTreeMap<String, RegistryAuth> {
    let mut known = BTreeMap::new();
    let Some(config) = DockerConfig::for_user() else {
        return known;
    };
    for host in hosts {
        if let Ok(Some(auth)) = config.credential(host).await {
            known.insert(host.clone(), auth);
        }
    }
    known
}

fn source_date_epoch() -> Result<Option<u64>, ApiError> {
    let name = "SOURCE_DATE_EPOCH";
    let Some(text) = std::env::var(name).ok().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    text.parse().map(Some).map_err(|_| {
        ApiError::new(ErrorCode::Invalid, name, format!("invalid timestamp '{text}'"))
            .hint("specify seconds since 1970-01-01")
    })
}

impl Target {
    const fn kind(&self) -> BuildOutputKind {
        match self {
            Self::Image => BuildOutputKind::Image,
            Self::Dir(_) | Self::Tar(_) => BuildOutputKind::Tar,
            Self::Oci(_) => BuildOutputKind::Oci,
            Self::Docker(_) => BuildOutputKind::Docker,
            Self::Discard => BuildOutputKind::Discard,
        }
    }
}
