//! Builds an image on a node from a Dockerfile and a context directory.
//!
//! The context is not uploaded as a whole. The node receives a list of digests and requests the contents it lacks. It
//! also requests secrets and SSH agents when a step needs them.

mod cache;
pub mod context;
mod copied_secrets;
mod digests;
mod dir;
pub mod dockerfile;
mod progress;
mod repository;
mod session;
pub mod sink;
mod ssh;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use gantry_client::Engine;
use gantry_model::build::{BuildOutputKind, BuildRequest, BuildResult};
use gantry_model::spec::{BuildCache, BuildSpec};
use gantry_model::{ApiError, ImageReference};

use self::context::Contexts;
use self::dockerfile::DockerfileSource;
use self::progress::Progress;
use super::docker_config::{self, proxies};
use super::images::publish::{named, publish_reported};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
pub use progress::Detail;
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
    /// How much of the build is shown.
    pub progress: Detail,
    /// The output destination.
    pub target: Target,
    /// The files that the caller writes after the build.
    pub result_files: Vec<PathBuf>,
    /// The files of secrets that the image should not contain, besides those of the build's own secrets.
    pub secret_files: Vec<String>,
}

/// Builds one image and displays progress. Returns `None` if the output was only written to a file.
///
/// # Errors
/// Fails if a local input is missing or invalid, or if the build fails. The output of the failed step has already been
/// printed.
pub async fn build(global: &Global, mut job: BuildJob) -> Result<Option<BuildResult>, Failure> {
    job.spec = with_proxies(job.spec);
    let contexts = Arc::new(Contexts::open(&job.spec)?);
    let text = dockerfile::read(&job.spec, &contexts)?;
    let read = dockerfile::plan(&text, &job.spec, &contexts)?;
    if let Some(context) = contexts.main() {
        let own = job.spec.secrets.iter().filter_map(|secret| secret.file.as_ref());
        for warning in copied_secrets::warnings(&text, context, own.chain(&job.secret_files)) {
            output::warn(&warning);
        }
    }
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

/// Checks that the contexts and the Dockerfile exist, and that the Dockerfile is valid. A build that fetches a context is not checked,
/// since it would fetch twice.
///
/// # Errors
/// Fails as [`build`] would before it connects to a node.
pub fn check(spec: &BuildSpec) -> Outcome {
    if Contexts::are_fetched(spec) {
        return Ok(());
    }
    let spec = with_proxies(spec.clone());
    let contexts = Contexts::open(&spec)?;
    dockerfile::graph(&dockerfile::read(&spec, &contexts)?, &spec, &contexts).map(drop)
}

fn with_proxies(mut spec: BuildSpec) -> BuildSpec {
    for (name, value) in proxies() {
        spec.args.entry(name).or_insert(Some(value));
    }
    spec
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
        let reference: ImageReference = tag
            .parse()
            .map_err(|error: gantry_model::ImageRefError| ApiError::invalid("--tag", error.to_string()))?;
        hosts.insert(reference.registry().to_string());
    }
    for cache in spec.cache_from.iter().chain(&spec.cache_to) {
        let cache = cache.parse::<BuildCache>();
        cache.map_err(|error| ApiError::invalid("build cache", error.to_string()))?;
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
        registry_auth: docker_config::logins(hosts).await,
        is_local: false,
        limits: Default::default(),
    })
}

fn source_date_epoch() -> Result<Option<u64>, ApiError> {
    let name = "SOURCE_DATE_EPOCH";
    let Some(text) = std::env::var(name).ok().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    text.parse().map(Some).map_err(|_| {
        ApiError::invalid(name, format!("invalid timestamp '{text}'")).hint("specify seconds since 1970-01-01")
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
