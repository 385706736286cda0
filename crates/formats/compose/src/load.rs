//! The pipeline from files to an application.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use gantry_diagnostics::{Diagnostic, Severity, Source, Span};
use gantry_model::Name;
use gantry_model::spec::Application;

use crate::compose::canonical::{self, Model, ModelOptions};
use crate::compose::{self, Context, ImageSource, Scope, Sources};
use crate::diagnostic::{Location, Position, Sink, Site};
use crate::env_file::Variables;
use crate::files::Files;
use crate::options::{Options, PROJECT_NAME_VARIABLE};
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Node;

/// The result of [`load`].
#[derive(Debug, Clone)]
pub struct LoadResult {
    /// The application, or `None` if any diagnostic is an error.
    pub application: Option<Application>,
    /// False after an error, or one that [`Options::lenient`] made a warning. The application then lacks the invalid settings.
    pub is_deployable: bool,
    /// The image source of each service. Empty if there is no application.
    pub images: BTreeMap<Name, ImageSource>,
    /// The bind sources that are relative to the project, as absolute paths. Each comes with its first position.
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
    (loaded, model)
}

/// The names in a project, of all profiles.
#[derive(Debug, Clone)]
pub struct Outline {
    /// The project's name.
    pub project: Name,
    /// The keys of `services`.
    pub services: BTreeSet<Name>,
    /// The keys of `jobs`.
    pub jobs: BTreeSet<Name>,
}

/// Returns the names in a project. Unlike [`load`], it reads no service's files, and ignores
/// errors such as a missing variable.
#[must_use]
pub fn outline(sources: &[Source], options: &Options, files: &dyn Files) -> Option<Outline> {
    let sink = Sink::new(sources.iter().map(|source| source.name.clone()).collect());
    let (namespace, _, root) = merge_all(sources, options, &mut Sources::new(files, &sink, options))?;
    let root = Cursor::root(&root, &sink);
    Some(Outline {
        project: namespace,
        services: root.read_or_default("services", compose::service_names),
        jobs: root.read_or_default("jobs", compose::service_names),
    })
}

/// Receives the merged tree of a project without errors.
pub(crate) type Inspect<'i> = &'i mut dyn FnMut(&Node, &Context<'_>);

pub(crate) fn load_inspecting(
    sources: &[Source],
    options: &Options,
    files: &dyn Files,
    inspect: Inspect<'_>,
) -> LoadResult {
    let sink = Sink::new(sources.iter().map(|source| source.name.clone()).collect());
    let mut sink = sink.lenient(options.lenient);
    sink.is_text = options.is_text;
    let mut referenced = Sources::new(files, &sink, options);
    let project_paths = RefCell::default();
    let read = read(sources, options, &mut referenced, &project_paths, inspect);
    let project_paths = project_paths.into_inner().into_iter();
    let sources = [sources, &referenced.read].concat();
    let (application, images) = match read.filter(|_| !sink.has_errors()) {
        Some((application, images)) => (Some(application), images),
        None => Default::default(),
    };
    LoadResult {
        is_deployable: application.is_some() && !sink.has_deferred(),
        application,
        images,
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
    let files = referenced.files;
    let sink = referenced.sink;
    let (namespace, environment, root) = merge_all(sources, options, referenced)?;
    let context = Context {
        options,
        environment: &environment,
        included_variables: &referenced.included_variables,
        confidential: &referenced.confidential,
        copied_bytes: Default::default(),
        files,
        project_paths,
        namespace,
        networks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        configs: Default::default(),
        secrets: Default::default(),
        secret_sources: Default::default(),
        subnets: Default::default(),
        service_names: Default::default(),
        used: Default::default(),
    };
    let read = || compose::application(&Cursor::root(&root, sink), context.clone(), sink);
    let application = (!options.no_interpolate).then(read);
    if !sink.has_errors() {
        inspect(&root, &context);
    }
    application
}

/// Returns the project name, the variables including that name, and the merged tree.
fn merge_all(sources: &[Source], options: &Options, referenced: &mut Sources<'_>) -> Option<(Name, Variables, Node)> {
    let mut documents = parse_all(sources, referenced)?;
    let namespace = compose::project_name(&documents, options, referenced.sink)?;
    let mut environment = options.environment.clone();
    environment.insert(PROJECT_NAME_VARIABLE.to_string(), namespace.to_string());
    documents
        .iter_mut()
        .for_each(|root| referenced.prepare(root, &environment));
    let scope = Scope {
        dir: &options.base_dir,
        environment: &environment,
        depth: 0,
    };
    let mut root = compose::merge_documents(documents, scope, referenced)?;
    // Without files these paths are errors anyway, and the client of a server chooses the size of each copy.
    if let Some(home) = environment.get("HOME").filter(|_| !options.is_text) {
        compose::expand_home(&mut root, home);
    }
    Some((namespace, environment, root))
}

/// Parses all files before failing, so that the errors of every file are reported.
fn parse_all(sources: &[Source], referenced: &mut Sources<'_>) -> Option<Vec<Node>> {
    if sources.is_empty() {
        referenced.sink.error(&Site::default(), "no manifest specified", None);
        return None;
    }
    let numbered = (0u32..).zip(sources);
    let files: Vec<_> = numbered
        .map(|(number, source)| referenced.parse(&source.text, number))
        .collect();
    let files: Vec<Vec<Node>> = files.into_iter().collect::<Option<_>>()?;
    if files.iter().all(Vec::is_empty) {
        let span = Span {
            line: 1,
            column: 1,
            end_line: 1,
            end_column: 1,
        };
        let site = Site {
            place: Some(Position { source: 0, span }),
            path: String::new(),
        };
        referenced.sink.error(&site, "the file is empty", None);
        return None;
    }
    Some(files.into_iter().flatten().collect())
}
