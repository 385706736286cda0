//! Runs a build: plans it, loads base images, executes stages concurrently and exports the image.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_dockerfile::{
    Base, Budget, Config, Diagnostic, Graph, History, Inherited, Input, Mount, Operation, PlanOptions, Platform,
    ResolvedStage, Source, Stage, StageId, parse, plan,
};
use gantry_image_store::{HistoryEntry, Store, UpperLayer, rfc3339};
use gantry_model::build::{BuildEvent, BuildOutputKind, BuildRequest, BuildResult, MAIN_CONTEXT};
use gantry_model::resource::image_namespace;
use gantry_model::{ApiError, Cause, DurationMs, ImageReference, Timestamp};

use crate::allowance::Allowance;
use crate::base::config_of;
use crate::builder::Builder;
use crate::built::{BuiltTarget, CompletedStage};
use crate::cache_export::CacheExports;
use crate::cache_import::ImportedCache;
use crate::cancel::Cancel;
use crate::client::Client;
use crate::error::{BuildError, Result};
use crate::layout::LayoutAccess;
use crate::result;
use crate::work::{BuildJob, SharedState, StepIds, TopLayer};

/// Duration of the lease that protects a build's content from garbage collection; longer than any build.
const LEASE: DurationMs = DurationMs::secs(24 * 3600);

/// Maximum target platforms; each keeps its own plan and results.
const PLATFORMS_MAX: usize = 16;

/// Maximum stages that are in progress at a time; each has a thread.
const STAGE_THREADS_MAX: usize = 32;

/// A build error and its Dockerfile line.
struct BuildFailure {
    error: BuildError,
    line: Option<u32>,
}

impl From<BuildError> for BuildFailure {
    fn from(error: BuildError) -> Self {
        Self { error, line: None }
    }
}

/// A resolved stage with the progress IDs of its steps.
struct AnnouncedStage {
    resolved: ResolvedStage,
    steps: Vec<Option<u32>>,
}

impl Builder {
    /// Runs a build, reporting progress to the client. Blocks until the build succeeds, fails or is cancelled.
    ///
    /// # Errors
    /// Returns the failure with its Dockerfile line. A failed build leaves only cache entries behind.
    pub fn build(
        &self,
        request: &BuildRequest,
        client: Arc<dyn Client>,
        cancel: &Cancel,
    ) -> std::result::Result<BuildResult, ApiError> {
        let name = match request.dockerfile_name.as_str() {
            "" => "Dockerfile",
            name => name,
        };
        let built = self.try_build(request, client, cancel);
        // Layers from a failed build also stay cached.
        let published = self.cache.publish_roots(&self.config.store);
        built
            .and_then(|result| Ok(published.map(|()| result)?))
            .map_err(|failure| match (failure.error, failure.line) {
                // These name their own line or object.
                (error @ (BuildError::Dockerfile(_) | BuildError::Provider(_)), _) | (error, None) => {
                    error.into_api_error(name)
                }
                (error, Some(line)) => error
                    .into_api_error(&format!("{name}:{line}"))
                    .caused_by(Cause::DockerfileLine(line)),
            })
    }

    fn try_build(
        &self,
        request: &BuildRequest,
        client: Arc<dyn Client>,
        cancel: &Cancel,
    ) -> std::result::Result<BuildResult, BuildFailure> {
        check(request)?;
        let exports = CacheExports::of(request)?;
        let store = self.store_for(request, cancel.clone());
        let allowance = Allowance::new(self.memory.of(request.namespace()), cancel.clone());
        let budget = allowance.budget();
        let graphs = platforms(request)?
            .into_iter()
            .map(|platform| plan_graph(request, platform, &budget))
            .collect::<std::result::Result<Vec<_>, _>>()?;
        // The warnings are the same for all platforms.
        warn(&*client, graphs.first().map_or(&[], |graph| &graph.warnings));
        let lease = store.lease_in_memory(LEASE);
        let access = LayoutAccess {
            store: &store,
            lease: &lease,
            client: &*client,
            contents: self.contents(request),
        };
        let imported = if request.spec.no_cache {
            ImportedCache::default()
        } else {
            ImportedCache::of(self, request, &access, &allowance)?
        };
        let shared = SharedState {
            store,
            lease,
            imported,
            allowance,
            steps: StepIds::default(),
        };
        let mut built = Vec::new();
        for graph in graphs {
            let work = BuildJob::new(self, request, Arc::clone(&client), cancel, graph, &shared);
            built.push(build_one(work)?);
        }
        Ok(result::finish(&built, &exports)?)
    }

    /// Returns the store with the helpers for one build.
    fn store_for(&self, request: &BuildRequest, cancel: Cancel) -> Store {
        let store = &self.config.store;
        let helpers = store.helpers().for_namespace(request.namespace());
        store.with_helpers(helpers.for_operation(move || cancel.is_set()))
    }
}

fn build_one(work: BuildJob<'_>) -> std::result::Result<BuiltTarget<'_>, BuildFailure> {
    let stages = resolve(&work)?;
    let target = work.graph.target;
    let config = stages
        .get(&target)
        .map(|stage| stage.resolved.config.clone())
        .unwrap_or_default();
    let stages = execute(&work, stages)?;
    let Some(finished) = stages.get(&target).cloned() else {
        return Err(BuildError::rejected("the target was not built", "").into());
    };
    Ok(BuiltTarget {
        work,
        config,
        stages,
        finished,
    })
}

/// Refuses a build that would take what the editors of one namespace control into an image of another, or into a shared one.
fn check_names(request: &BuildRequest) -> Result<()> {
    let Some(namespace) = request.namespace() else {
        return Ok(());
    };
    let tags = request.tags.iter().chain(&request.spec.tags);
    let mut references = tags.filter_map(|tag| tag.parse::<ImageReference>().ok());
    match references.find(|reference| image_namespace(&reference.to_string()) != Some(namespace.as_str())) {
        None => Ok(()),
        Some(foreign) => Err(BuildError::rejected(
            format!(
                "a build for namespace {namespace} cannot also be named {}, because it uses the cache and the images of that \
                 namespace's editors",
                foreign.familiar()
            ),
            "build under a name outside gantry.local/, and add the other names with `gantry image tag`",
        )),
    }
}

fn check(request: &BuildRequest) -> Result<()> {
    check_names(request)?;
    let spec = &request.spec;
    let has_other_network = !matches!(spec.network.as_deref(), None | Some("" | "default" | "none"));
    if request.limits.isolation.is_some() && (spec.privileged || spec.allows_host_network() || has_other_network) {
        return Err(BuildError::rejected(
            "a build of an isolated namespace cannot have entitlements or join a network",
            "remove --allow and --network, or give the image a name outside that namespace",
        ));
    }
    if spec.platforms.len() > PLATFORMS_MAX {
        return Err(BuildError::rejected(
            format!("a build can have at most {PLATFORMS_MAX} platforms"),
            "pass fewer with --platform",
        ));
    }
    let is_single = matches!(request.output, BuildOutputKind::Tar | BuildOutputKind::Docker);
    if request.spec.platforms.len() > 1 && is_single {
        return Err(BuildError::rejected(
            "this output type supports only one platform",
            "build for one platform, or use --output type=oci",
        ));
    }
    Ok(())
}

/// Returns the target platforms; `None` means the node's platform.
fn platforms(request: &BuildRequest) -> Result<Vec<Option<Platform>>> {
    let parsed = request.spec.platforms.iter().map(|text| {
        let parsed = text.parse::<Platform>();
        parsed.map_err(|error| BuildError::rejected(error.to_string(), "use --platform linux/amd64"))
    });
    let mut platforms: Vec<Option<Platform>> = Vec::new();
    for platform in parsed {
        let platform = Some(platform?);
        if !platforms.contains(&platform) {
            platforms.push(platform);
        }
    }
    Ok(if platforms.is_empty() { vec![None] } else { platforms })
}

fn plan_graph(
    request: &BuildRequest,
    platform: Option<Platform>,
    budget: &Budget,
) -> std::result::Result<Graph, BuildFailure> {
    let mut options = PlanOptions::for_spec(&request.spec);
    options.named_contexts.extend(request.contexts.iter().cloned());
    options.named_contexts.remove(MAIN_CONTEXT);
    options.target_platform = platform;
    options.budget = budget.clone();
    let dockerfile = parse(&request.dockerfile).map_err(first_error)?;
    plan(&dockerfile, options).map_err(first_error)
}

fn first_error(errors: Vec<Diagnostic>) -> BuildFailure {
    let more = errors.len().saturating_sub(1);
    let Some(mut error) = errors.into_iter().next() else {
        return BuildError::rejected("the Dockerfile cannot be built", "").into();
    };
    if more > 0 {
        error.message = format!("{} (and {more} more)", error.message);
    }
    let line = error.span.map(|span| span.line);
    BuildFailure {
        error: BuildError::Dockerfile(error),
        line,
    }
}

fn warn(client: &dyn Client, warnings: &[Diagnostic]) {
    for warning in warnings {
        client.event(BuildEvent::Warning {
            rule: warning.rule.map(|rule| rule.name().to_string()).unwrap_or_default(),
            message: warning.message.clone(),
            line: warning.span.map_or(0, |span| span.line),
        });
    }
}

/// Resolves and announces all stages that the target needs, loading their base images.
fn resolve(work: &BuildJob<'_>) -> std::result::Result<BTreeMap<StageId, AnnouncedStage>, BuildFailure> {
    let mut stages: BTreeMap<StageId, AnnouncedStage> = BTreeMap::new();
    // Not recursive, because a trigger can add a chain of stages that would overflow the stack.
    let mut pending: Vec<StageId> = work.graph.needed.iter().rev().copied().collect();
    while let Some(id) = pending.pop() {
        work.cancel.check()?;
        if let Base::Stage(base) = &work.graph.stage(id).base
            && !stages.contains_key(base)
        {
            pending.extend([id, *base]);
            continue;
        }
        if stages.contains_key(&id) {
            continue;
        }
        let resolved = resolve_stage(work, id, &stages)?;
        pending.extend(resolved.needs.iter().rev().copied());
        stages.insert(
            id,
            AnnouncedStage {
                resolved,
                steps: Vec::new(),
            },
        );
    }
    let mut warnings: Vec<Diagnostic> = work.graph.warnings.clone();
    for stage in stages.values() {
        warnings.extend(stage.resolved.warnings.iter().cloned());
        warn(&*work.client, &stage.resolved.warnings);
    }
    if let Some(lint_error) = work.graph.warnings_as_error(&warnings) {
        return Err(first_error(vec![lint_error]));
    }
    let uses_context = stages
        .values()
        .flat_map(|stage| &stage.resolved.steps)
        .any(|step| match &step.operation {
            Operation::Copy(copy) => copy.from == Source::Context && !copy.sources.is_empty(),
            Operation::Add(add) => !add.sources.is_empty(),
            Operation::Run(run) => run.mounts.iter().any(|mount| mount.from() == Some(&Source::Context)),
            Operation::CreateDir(_) | Operation::Config => false,
        });
    if uses_context {
        let step = work.announce("[internal] load build context", None);
        *work.context_step.lock().unwrap_or_else(PoisonError::into_inner) = Some(step);
    }
    for stage in stages.values_mut() {
        announce(work, stage);
    }
    work.reads.get_or_init(|| reads(work, &stages));
    Ok(stages)
}

/// Returns the paths and patterns that the stages read, each with its source.
fn reads(work: &BuildJob<'_>, stages: &BTreeMap<StageId, AnnouncedStage>) -> BTreeSet<(Source, String)> {
    let mut reads = BTreeSet::new();
    for (id, stage) in stages {
        if let Base::Context { name, .. } = &work.graph.stage(*id).base {
            reads.insert((Source::Named(name.clone()), "/".to_string()));
        }
        for step in &stage.resolved.steps {
            for input in step.operation.inputs() {
                if let Input::Files {
                    from, pattern: path, ..
                }
                | Input::Tree { from, path } = input
                {
                    reads.insert((from.clone(), path.to_string()));
                }
            }
            // The initial content of a cache mount is no input, because it does not affect the cache key.
            let Operation::Run(run) = &step.operation else { continue };
            for mount in &run.mounts {
                if let Mount::Cache {
                    from: Some(from),
                    source,
                    ..
                } = mount
                {
                    reads.insert((from.clone(), source.clone()));
                }
            }
        }
    }
    reads
}

fn announce(work: &BuildJob<'_>, stage: &mut AnnouncedStage) {
    let steps = stage.resolved.steps.iter().map(|step| match step.operation {
        Operation::Config => None,
        Operation::Run(_) | Operation::Copy(_) | Operation::Add(_) | Operation::CreateDir(_) => {
            Some(work.announce(&step.title, Some(step.span.line)))
        }
    });
    stage.steps = steps.collect();
}

/// Resolves a stage. If its base is a stage, that must be in `stages`.
fn resolve_stage(
    work: &BuildJob<'_>,
    id: StageId,
    stages: &BTreeMap<StageId, AnnouncedStage>,
) -> std::result::Result<ResolvedStage, BuildFailure> {
    let stage = work.graph.stage(id).clone();
    let located = |error: BuildError| BuildFailure {
        error,
        line: Some(stage.span.line),
    };
    let inherited = match &stage.base {
        // Matches BuildKit.
        Base::Scratch => Inherited::image(Config {
            working_dir: "/".to_string(),
            ..Config::default()
        }),
        Base::Stage(base) => stages
            .get(base)
            .map(|base| base.resolved.inherited.clone())
            .unwrap_or_default(),
        Base::Image(reference) => Inherited::image(base_config(work, &stage, reference).map_err(located)?),
        Base::Context { name, .. } => match work.named_image(name).map_err(located)? {
            Some(reference) => Inherited::image(base_config(work, &stage, &reference).map_err(located)?),
            None => Inherited::default(),
        },
    };
    work.graph.resolve(id, &inherited).map_err(first_error)
}

/// Loads a base image as a separate step.
fn base_config(work: &BuildJob<'_>, stage: &Stage, reference: &gantry_model::ImageReference) -> Result<Config> {
    let step = work.announce(&base_title(work, stage, reference), Some(stage.span.line));
    work.started(step);
    let is_present = work.store.resolve(reference).is_some() && !work.request.spec.pull;
    let image = work
        .image_for(reference, &stage.platform, Some(step))
        .inspect_err(|error| work.failed(step, error))?;
    work.done(step, is_present);
    Ok(config_of(&image.document))
}

/// The title includes the stage name in multi-stage builds.
fn base_title(work: &BuildJob<'_>, stage: &Stage, reference: &gantry_model::ImageReference) -> String {
    match work.graph.stages.len() {
        1 => format!("FROM {}", reference.familiar()),
        _ => format!("[{}] FROM {}", stage.name, reference.familiar()),
    }
}

/// Executes the stages concurrently. They start in file order, so a stage waits only for stages that already have a thread.
fn execute(
    work: &BuildJob<'_>,
    stages: BTreeMap<StageId, AnnouncedStage>,
) -> std::result::Result<BTreeMap<StageId, CompletedStage>, BuildFailure> {
    let results: Mutex<BTreeMap<StageId, CompletedStage>> = Mutex::default();
    let failures: Mutex<Vec<BuildFailure>> = Mutex::default();
    let queue = Mutex::new(stages.iter());
    std::thread::scope(|scope| {
        for _ in 0..stages.len().min(STAGE_THREADS_MAX) {
            scope.spawn(|| {
                if let Err(failure) = execute_queued(work, &queue, &results) {
                    failures.lock().unwrap_or_else(PoisonError::into_inner).push(failure);
                    // Cancel the remaining stages.
                    work.cancel.set();
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap_or_else(PoisonError::into_inner);
    // Report the root cause rather than a resulting cancellation.
    let reason = failures
        .into_iter()
        .min_by_key(|failure| matches!(failure.error, BuildError::Cancelled));
    if let Some(failure) = reason {
        return Err(failure);
    }
    Ok(results.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Executes stages until none is left or one fails.
fn execute_queued(
    work: &BuildJob<'_>,
    queue: &Mutex<btree_map::Iter<'_, StageId, AnnouncedStage>>,
    results: &Mutex<BTreeMap<StageId, CompletedStage>>,
) -> std::result::Result<(), BuildFailure> {
    loop {
        let next = queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let Some((id, stage)) = next else { return Ok(()) };
        work.cancel.check()?;
        work.finish(*id, execute_stage(work, *id, stage, results)?);
    }
}

fn execute_stage(
    work: &BuildJob<'_>,
    id: StageId,
    stage: &AnnouncedStage,
    results: &Mutex<BTreeMap<StageId, CompletedStage>>,
) -> std::result::Result<TopLayer, BuildFailure> {
    let found = work.graph.stage(id);
    let mut finished = start(work, found, results).map_err(|error| BuildFailure {
        error,
        line: Some(found.span.line),
    })?;
    for (step, announced) in stage.resolved.steps.iter().zip(&stage.steps) {
        let created_at = match announced {
            None => None,
            Some(number) => {
                let outcome = work.step(*number, (found, step), finished.top).map_err(|error| {
                    let error = work.cancel.root_cause(error);
                    work.failed(*number, &error);
                    BuildFailure {
                        error,
                        line: Some(step.span.line),
                    }
                })?;
                work.done(*number, outcome.cached);
                finished.top = outcome.top();
                let created_at = outcome.step.record.created_at;
                finished.steps.push(outcome.step);
                Some(created_at)
            }
        };
        if !step.history.created_by.is_empty() {
            finished.history.push(entry(&step.history, created_at));
        }
    }
    let top = finished.top;
    results
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(id, finished);
    Ok(top)
}

fn entry(history: &History, created_at: Option<Timestamp>) -> HistoryEntry {
    HistoryEntry {
        created: created_at.and_then(rfc3339),
        created_by: history.created_by.clone(),
        comment: History::COMMENT.to_string(),
        empty_layer: history.empty_layer,
        ..HistoryEntry::default()
    }
}

/// Returns the initial state of a stage.
fn start(
    work: &BuildJob<'_>,
    stage: &Stage,
    results: &Mutex<BTreeMap<StageId, CompletedStage>>,
) -> Result<CompletedStage> {
    let empty = || CompletedStage {
        top: TopLayer(None),
        history: Vec::new(),
        steps: Vec::new(),
        base: result::platform_document(&work.graph.platform),
    };
    let of_image = |reference: &gantry_model::ImageReference| {
        let image = work.image_for(reference, &stage.platform, None)?;
        work.graph
            .budget()
            .charge_copy(&(&image.document, &image.document.history))?;
        Ok(CompletedStage {
            top: image.top,
            history: image.document.history.clone(),
            steps: Vec::new(),
            base: image.document.clone(),
        })
    };
    match &stage.base {
        Base::Scratch => Ok(empty()),
        Base::Image(reference) => of_image(reference),
        Base::Stage(base) => {
            work.wait_for(*base)?;
            let results = results.lock().unwrap_or_else(PoisonError::into_inner);
            let completed = results.get(base).ok_or(BuildError::Cancelled)?;
            work.graph.budget().charge_copy(completed)?;
            Ok(completed.clone())
        }
        Base::Context { name, .. } => match work.named_image(name)? {
            Some(reference) => of_image(&reference),
            None => dir_base(work, name, empty()),
        },
    }
}

/// Commits a directory context as the stage's base layer.
fn dir_base(work: &BuildJob<'_>, name: &str, mut finished: CompletedStage) -> Result<CompletedStage> {
    let store = work.store;
    let workspace = store.workspace();
    let dirs = work.source_dirs(&Source::Named(name.to_string()), "/", &workspace)?;
    let Some(upper) = dirs.first() else {
        return Ok(finished);
    };
    let layer = UpperLayer {
        upper,
        parent: None,
        epoch: work.epoch(),
    };
    let committed = store.commit_layer(work.lease, &layer)?;
    finished.top = TopLayer(Some(committed.chain));
    let history = History {
        created_by: format!("FROM {name}"),
        empty_layer: false,
    };
    let created_at = work.epoch().unwrap_or_else(|| work.builder.config.env.now());
    finished.history.push(entry(&history, Some(created_at)));
    Ok(finished)
}
