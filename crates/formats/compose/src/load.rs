//! The pipeline from files to an application, and the inputs that the caller provides.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;

use gantry_diagnostics::{Diagnostic, Severity, Source};
use gantry_model::Name;
use gantry_model::spec::Application;

use crate::compose::canonical::{self, Model, ModelOptions};
use crate::compose::{self, Context, ImageSource, Sources};
use crate::diagnostic::{Location, Sink, Site};
use crate::files::Files;
use crate::yaml::cursor::Cursor;
use crate::yaml::interpolate::interpolate;
use crate::yaml::merge::{drop_resets, merge};
use crate::yaml::parse::parse;
use crate::yaml::tree::{Budget, Node};

/// The variable that holds the project name in a manifest, as in Compose.
pub(crate) const PROJECT_NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The inputs of an application other than its files.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The namespace. Overrides the manifest's `name`.
    pub project_name: Option<String>,
    /// The absolute project directory. Relative paths are resolved against it, and its name is the default project
    /// name.
    pub base_dir: PathBuf,
    /// Variables for `${…}` and for names without a value in `environment`: `.env`, overridden by the process environment.
    pub environment: BTreeMap<String, String>,
    /// The active profiles. `*` activates all.
    pub profiles: Vec<String>,
    /// The services named by the command, whose profiles are active too.
    pub services: Vec<String>,
}

/// The result of [`load`].
#[derive(Debug, Clone)]
pub struct LoadResult {
    /// The application, or `None` if any diagnostic is an error.
    pub application: Option<Application>,
    /// The image source of each service. Empty if there is no application.
    pub images: BTreeMap<Name, ImageSource>,
    /// The bind sources that the caller must check, as absolute paths: those relative to the project, and the Docker socket. Each
    /// comes with its first position.
    pub project_paths: BTreeMap<String, Location>,
    /// All diagnostics, in file order.
    pub diagnostics: Vec<Diagnostic>,
    /// All manifests that diagnostics may point to, including those loaded by `include` and `extends`.
    pub sources: Vec<Source>,
}

impl LoadResult {
    /// Returns whether any diagnostic is an error.
    #[must_use]
    pub fn has_errors(&self) -> bool {
        self.diagnostics.iter().any(|found| found.severity == Severity::Error)
    }
}

/// Loads manifests as one application, with later files overriding earlier ones.
#[must_use]
pub fn load(sources: &[Source], options: &Options, files: &dyn Files) -> LoadResult {
    load_inspecting(sources, options, files, &mut |_, _| ())
}

/// Like [`load`], and also returns the canonical model unless there are errors.
#[must_use]
pub fn load_model(
    sources: &[Source],
    options: &Options,
    files: &dyn Files,
    form: &ModelOptions,
) -> (LoadResult, Option<Model>) {
    let mut model = None;
    let loaded = load_inspecting(sources, options, files, &mut |root, context| {
        model = Some(canonical::model(root, context, form));
    });
    let model = model.filter(|_| !loaded.has_errors());
    (loaded, model)
}

/// Receives the merged tree before the application is read from it.
type Inspect<'i> = &'i mut dyn FnMut(&Node, &Context<'_>);

fn load_inspecting(sources: &[Source], options: &Options, files: &dyn Files, inspect: Inspect<'_>) -> LoadResult {
    let sink = Sink::new(sources.iter().map(|source| source.name.clone()).collect());
    let mut referenced = Sources::new(files, &sink);
    let project_paths = RefCell::default();
    let read = read(sources, options, &mut referenced, &project_paths, inspect);
    let project_paths = project_paths.into_inner().into_iter();
    let sources = [sources, &referenced.read].concat();
    let (application, images) = read.filter(|_| !sink.has_errors()).unzip();
    LoadResult {
        application,
        images: images.unwrap_or_default(),
        project_paths: project_paths.map(|(path, site)| (path, sink.locate(site))).collect(),
        diagnostics: sink.into_sorted(),
        sources,
    }
}

fn read(
    sources: &[Source],
    options: &Options,
    referenced: &mut Sources<'_>,
    project_paths: &RefCell<BTreeMap<String, Site>>,
    inspect: Inspect<'_>,
) -> Option<compose::ParsedApplication> {
    let (files, sink) = (referenced.files, referenced.sink);
    let roots = parse_all(sources, &mut referenced.budget, sink)?;
    let namespace = compose::project_name(&roots, options, sink)?;
    let mut environment = options.environment.clone();
    environment.insert(PROJECT_NAME_VARIABLE.to_string(), namespace.to_string());
    let mut root = merge_all(roots, options, &environment, referenced)?;
    compose::resolve_extends(&mut root, &options.base_dir, &environment, referenced)?;
    drop_resets(&mut root);
    let context = Context {
        options,
        environment: &environment,
        files,
        project_paths,
        namespace,
        networks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        configs: Default::default(),
        secrets: Default::default(),
        secret_sources: Default::default(),
        traefik_labels: false,
        subnets: Default::default(),
        service_names: Default::default(),
        used: Default::default(),
    };
    inspect(&root, &context);
    Some(compose::application(&Cursor::root(&root, sink), context, sink))
}

/// Parses all files before failing, so that the errors of every file are reported.
fn parse_all(sources: &[Source], budget: &mut Budget, sink: &Sink) -> Option<Vec<Node>> {
    if sources.is_empty() {
        sink.error(&Default::default(), "no manifest specified", None);
        return None;
    }
    let numbered = (0u32..).zip(sources);
    let roots: Vec<Option<Node>> = numbered
        .map(|(number, source)| {
            let root = parse(&source.text, number, budget, sink)?;
            let at = Cursor::root(&root, sink);
            if !at.is_map() {
                at.error(format!("a manifest must be a mapping, found {}", root.kind()));
                return None;
            }
            Some(root)
        })
        .collect();
    roots.into_iter().collect()
}

fn merge_all(
    roots: Vec<Node>,
    options: &Options,
    environment: &BTreeMap<String, String>,
    referenced: &mut Sources<'_>,
) -> Option<Node> {
    roots
        .into_iter()
        .map(|mut root| {
            interpolate(&mut root, environment, referenced.sink);
            compose::include(&mut root, &options.base_dir, environment, referenced);
            root
        })
        .reduce(merge)
}
