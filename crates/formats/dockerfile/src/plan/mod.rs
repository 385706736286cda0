//! The stage graph: each stage's base and dependencies, and the stages that a target needs.
//!
//! **Invariant:** a stage depends only on earlier stages, so the graph is acyclic and file order is a valid build
//! order.

mod arguments;
mod base;
mod copying;
mod mounts;
pub(crate) mod outline;
mod ports;
mod resolve;
mod settings;
mod sources;
mod title;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_diagnostics::suggest::{did_you_mean, nearest};
use gantry_image_spec::Platform;
use gantry_model::ImageReference;
use gantry_model::spec::{BuildCache, BuildSpec};

use crate::ast::{CheckOptions, Dockerfile};
use crate::budget::Budget;
use crate::config::Config;
use crate::diagnostic::{Diagnostic, Span};
use crate::lint::Lints;
pub use crate::operation::StageId;
use crate::operation::{Source, Step};
use crate::options::PlanOptions;
use arguments::Globals;

/// The stages of a Dockerfile, and which of them the target needs.
#[derive(Debug, Clone)]
pub struct Graph {
    /// All stages in file order, indexed by [`StageId`].
    pub stages: Vec<Stage>,
    /// The stage to build.
    pub target: StageId,
    /// The target and its transitive dependencies, in build order. `ONBUILD` triggers may add more; see
    /// [`ResolvedStage::needs`].
    pub needed: Vec<StageId>,
    /// The target platform.
    pub platform: Platform,
    /// `SOURCE_DATE_EPOCH` in seconds. File and image timestamps are clamped to it.
    pub source_date_epoch: Option<u64>,
    /// `--build-arg` names that no `ARG` declares.
    pub unused_args: BTreeSet<String>,
    /// Warnings from parsing and planning, in line order.
    pub warnings: Vec<Diagnostic>,
    shared: Arc<PlanContext>,
}

/// The Dockerfile and options, retained for resolving stages.
#[derive(Debug)]
struct PlanContext {
    dockerfile: Dockerfile,
    options: PlanOptions,
    globals: Globals,
}

/// One stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// Stage index.
    pub id: StageId,
    /// Lower-case name, or `stage-N` if unnamed.
    pub name: String,
    /// The stage's base.
    pub base: Base,
    /// Required platform of the base.
    pub platform: Platform,
    /// Location of `FROM`.
    pub span: Span,
    /// Stages that this one is based on or reads from.
    pub needs: BTreeSet<StageId>,
    /// Images and named contexts that the stage reads from, excluding its base.
    pub sources: BTreeSet<Source>,
}

/// The base of a stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Base {
    /// An empty tree.
    Scratch,
    /// An earlier stage.
    Stage(StageId),
    /// An image.
    Image(ImageReference),
    /// `--build-context NAME=`: an image or a directory.
    Context {
        /// The context name.
        name: String,
        /// Whether the context overrides a stage of the same name, whose instructions are then skipped.
        replaces: bool,
    },
}

/// State that a stage inherits from its base.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inherited {
    /// Configuration of the base image, or the final configuration of the base stage.
    pub config: Config,
    /// `ARG`s of the base stage.
    pub(crate) arguments: Vec<(String, Option<String>)>,
    /// Whether the base stage set `WORKDIR`.
    pub(crate) has_workdir: bool,
    /// The configuration was not looked up.
    pub(crate) is_unknown: bool,
}

impl Inherited {
    /// Inherits from an image configuration. Use `Config::default()` for `scratch` and directories.
    #[must_use]
    pub fn image(config: Config) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }

    /// Inherits from an image that was not looked up, for offline checks. Variables that the image might define are not
    /// reported as undefined.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            is_unknown: true,
            ..Self::default()
        }
    }
}

/// A stage with all variables expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedStage {
    /// Stage index.
    pub id: StageId,
    /// For example `[build 1/5] FROM docker.io/library/debian:12`. `None` if the base is a stage or `scratch`.
    pub base_title: Option<String>,
    /// Steps in order, starting with the base image's `ONBUILD` triggers.
    pub steps: Vec<Step>,
    /// Final configuration. For the target, it includes the command-line labels.
    pub config: Config,
    /// Stages that it reads from, including through triggers. Excludes its base.
    pub needs: BTreeSet<StageId>,
    /// State passed to stages based on this one.
    pub inherited: Inherited,
    /// Warnings from expansion, in line order.
    pub warnings: Vec<Diagnostic>,
}

/// Build argument that overrides the file's `# check=` directive.
const CHECKS: &str = "BUILDKIT_DOCKERFILE_CHECK";

/// Builds the stage graph for a target.
///
/// # Errors
/// Returns all errors in stage definitions, in line order.
pub fn plan(dockerfile: &Dockerfile, options: PlanOptions) -> Result<Graph, Vec<Diagnostic>> {
    let mut dockerfile = Cow::Borrowed(dockerfile);
    if let Some(text) = options.build_args.get(CHECKS) {
        let invalid = |reason| vec![Diagnostic::error(None, format!("{CHECKS}: {reason}"))];
        let checks = CheckOptions::parse(text).map_err(invalid)?;
        let runs = |warning: &Diagnostic| warning.rule.is_none_or(|rule| checks.is_enabled(rule));
        let own = dockerfile.to_mut();
        own.warnings.retain(runs);
        own.directives.check = checks;
    }
    let dockerfile = dockerfile.as_ref();
    let retained = (
        dockerfile,
        &options.build_args,
        &options.labels,
        &options.named_contexts,
    );
    options
        .budget
        .charge_copy(&retained)
        .map_err(|error| vec![Diagnostic::from(error)])?;
    let mut lints = Lints::new(dockerfile.directives.check.clone());
    let globals = Globals::read(dockerfile, &options, &options.build_args).map_err(|error| vec![error])?;
    base::check_defaults(dockerfile, &options, &mut lints);
    let shared = PlanContext {
        dockerfile: dockerfile.clone(),
        options,
        globals,
    };
    let mut stages = Vec::new();
    let mut errors = Vec::new();
    for index in 0..dockerfile.stages.len() {
        match shared.stage(index, &stages, &mut lints) {
            Ok(stage) => stages.push(stage),
            Err(found) => {
                errors.extend(found);
                if shared.options.budget.check().is_err() {
                    return Err(errors);
                }
                stages.push(shared.placeholder_stage(index));
            }
        }
    }
    let target = shared
        .target(&stages)
        .map_err(|error| errors.push(error))
        .unwrap_or_default();
    let source_date_epoch = shared
        .source_date_epoch()
        .map_err(|error| errors.push(error))
        .unwrap_or_default();
    if !errors.is_empty() {
        return Err(errors);
    }
    let mut warnings = lints.into_sorted();
    warnings.extend(dockerfile.warnings.iter().cloned());
    warnings.sort_by_key(|warning| warning.span);
    Ok(Graph {
        target,
        needed: needed(&stages, target),
        platform: shared.platform().clone(),
        source_date_epoch,
        unused_args: shared.unused_args(),
        warnings,
        stages,
        shared: Arc::new(shared),
    })
}

/// Runs all checks that need no image lookup. Planning errors stop the check early.
#[must_use]
pub fn check(dockerfile: &Dockerfile, options: PlanOptions) -> Vec<Diagnostic> {
    let all = options.target.is_none();
    let graph = match plan(dockerfile, options) {
        Ok(graph) => graph,
        Err(errors) => return errors,
    };
    let every: Vec<StageId> = graph.stages.iter().map(|stage| stage.id).collect();
    let mut found = graph.warnings.clone();
    for (_, resolved) in resolve_all(&graph, if all { &every } else { &graph.needed }) {
        match resolved {
            Ok(stage) => found.extend(stage.warnings),
            Err(errors) => found.extend(errors),
        }
    }
    found.sort_by_key(|diagnostic| diagnostic.span);
    found.dedup();
    found
}

/// Resolves stages in dependency order, without looking up images.
fn resolve_all(graph: &Graph, wanted: &[StageId]) -> Vec<(StageId, Result<ResolvedStage, Vec<Diagnostic>>)> {
    let mut known: BTreeMap<StageId, Inherited> = BTreeMap::new();
    let mut all = Vec::with_capacity(wanted.len());
    for id in wanted {
        let inherited = match &graph.stage(*id).base {
            Base::Scratch => Inherited::default(),
            Base::Stage(base) => known.get(base).cloned().unwrap_or_else(Inherited::unknown),
            Base::Image(_) | Base::Context { .. } => Inherited::unknown(),
        };
        let resolved = graph.resolve(*id, &inherited);
        if let Ok(stage) = &resolved {
            known.insert(*id, stage.inherited.clone());
        }
        all.push((*id, resolved));
        if graph.budget().check().is_err() {
            break;
        }
    }
    all
}

/// Returns the target and its dependencies in file order, which is a valid build order.
fn needed(stages: &[Stage], target: StageId) -> Vec<StageId> {
    let mut wanted = BTreeSet::from([target]);
    for stage in stages.iter().rev() {
        if wanted.contains(&stage.id) {
            wanted.extend(&stage.needs);
        }
    }
    wanted.into_iter().collect()
}

impl Graph {
    /// Returns the build's budget.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        &self.shared.options.budget
    }

    /// Returns the stage with the given ID.
    ///
    /// # Panics
    /// Panics if the ID belongs to another graph.
    #[must_use]
    pub fn stage(&self, id: StageId) -> &Stage {
        &self.stages[id.0 as usize]
    }

    /// Returns the registries of the base images, and of the image contexts and caches in `spec`.
    #[must_use]
    pub fn registries(&self, spec: &BuildSpec) -> BTreeSet<String> {
        let mut images: Vec<ImageReference> = Vec::new();
        for stage in self.needed.iter().map(|id| self.stage(*id)) {
            if let Base::Image(image) = &stage.base {
                images.push(image.clone());
            }
            for source in &stage.sources {
                if let Source::Image(image) = source {
                    images.push(image.clone());
                }
            }
        }
        let contexts = spec.additional_contexts.values();
        images.extend(contexts.filter_map(|context| context.strip_prefix("docker-image://")?.parse().ok()));
        let caches = spec.cache_from.iter().chain(&spec.cache_to);
        images.extend(caches.filter_map(|cache| cache.parse::<BuildCache>().ok()?.reference()?.parse().ok()));
        images.iter().map(|image| image.registry().to_string()).collect()
    }

    /// Suggests a stage whose name is similar to that of a nonexistent image.
    #[must_use]
    pub fn similar_stage(&self, image: &ImageReference) -> Option<&str> {
        let names = self.stages.iter().map(|stage| stage.name.as_str());
        nearest(&image.familiar_repository(), names)
    }

    /// Returns an error if the file treats warnings as errors and has any; see
    /// [`warnings_as_error`](crate::warnings_as_error).
    #[must_use]
    pub fn warnings_as_error(&self, warnings: &[Diagnostic]) -> Option<Diagnostic> {
        crate::lint::warnings_as_error(&self.shared.dockerfile.directives.check, warnings)
    }
}

impl PlanContext {
    fn platform(&self) -> &Platform {
        self.options
            .target_platform
            .as_ref()
            .unwrap_or(&self.options.build_platform)
    }

    fn target(&self, stages: &[Stage]) -> Result<StageId, Diagnostic> {
        let last = stages.len().saturating_sub(1);
        let Some(wanted) = self.options.target.as_deref().filter(|target| !target.is_empty()) else {
            return Ok(stage_id(last));
        };
        let name = wanted.to_lowercase();
        let named = stages.iter().rposition(|stage| stage.name == name);
        let numbered = || wanted.parse().ok().filter(|index: &usize| *index < stages.len());
        named.or_else(numbered).map(stage_id).ok_or_else(|| {
            let names: Vec<&str> = stages.iter().map(|stage| stage.name.as_str()).collect();
            let help = did_you_mean(wanted, names.iter().copied());
            let help = help.unwrap_or_else(|| format!("available stages: {}", names.join(", ")));
            Diagnostic::error(None, format!("target stage '{wanted}' not found")).help(help)
        })
    }

    fn source_date_epoch(&self) -> Result<Option<u64>, Diagnostic> {
        let name = "SOURCE_DATE_EPOCH";
        let given = self.options.build_args.get(name).map(String::as_str);
        let Some(text) = given
            .or_else(|| self.globals.values.get(name))
            .filter(|text| !text.is_empty())
        else {
            return Ok(None);
        };
        text.parse().map(Some).map_err(|_| {
            let help = "use seconds since 1970-01-01, as printed by `git log -1 --format=%ct`".to_string();
            Diagnostic::error(None, format!("invalid timestamp SOURCE_DATE_EPOCH={text}")).help(help)
        })
    }

    fn unused_args(&self) -> BTreeSet<String> {
        arguments::unused(&self.dockerfile, &self.options, &self.globals.values)
    }
}

/// Converts an index to a stage ID. The stage limit keeps it within 32 bits.
fn stage_id(index: usize) -> StageId {
    StageId(u32::try_from(index).unwrap_or(u32::MAX))
}
