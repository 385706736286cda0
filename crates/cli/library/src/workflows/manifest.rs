//! Loads manifests from local files, selecting files and variables like Compose.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use clap::Args;
use gantry_compose::limits::DOCUMENT_BYTES_MAX;
use gantry_compose::{
    COMPATIBILITY_VARIABLE, Diagnostic, DiscoverError, Discovered, Files, ImageSource, Invocation, JobSelection,
    Location, Options, STDIN, Severity, Source, load,
};
use gantry_model::spec::Application;
use gantry_model::{ApiError, Name, plural};
use serde_json::json;

use crate::args::Global;
use crate::failure::{Failure, Outcome, file_error};
use crate::output::{self, Format};

// Manifest selection options.
#[derive(Debug, Clone, Default, Args)]
pub struct ManifestArgs {
    /// Compose file, or `-` for stdin; later files override earlier ones [default: compose.yaml or another standard
    /// name]
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Project name, which is used as the namespace
    #[arg(short, long, value_name = "NAME", env = "COMPOSE_PROJECT_NAME")]
    project_name: Option<String>,
    /// Base directory for relative paths [default: the directory of the first file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<PathBuf>,
    /// Specify an alternate environment file (instead of the project's .env)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Specify a profile to enable (`*` for all)
    #[arg(long, value_name = "NAME", env = "COMPOSE_PROFILES", value_delimiter = ',')]
    profile: Vec<String>,
    /// Also resolve the container names of Compose 1, such as `shop_db_1`
    #[arg(long, hide = true)]
    compatibility: bool,
    /// The services named by the command, whose profiles become active.
    #[arg(skip)]
    pub services: Vec<String>,
    /// Which jobs are loaded. By default, [`read`] loads those with a schedule, and [`inspect`] and [`identify`] load all.
    #[arg(skip)]
    pub jobs: Option<JobSelection>,
    /// Indented lines of YAML, made from options, which override the settings of the named service or job.
    #[arg(skip)]
    pub overrides: Option<String>,
}

impl ManifestArgs {
    /// Selects these files, or else the default ones, under a project name.
    pub fn of_project(name: &str, files: Vec<PathBuf>) -> Self {
        Self {
            files,
            project_name: Some(name.to_string()),
            ..Self::default()
        }
    }

    /// Returns the same selection under another project name.
    pub fn with_project_name(&self, name: &str) -> Self {
        Self {
            project_name: Some(name.to_string()),
            ..self.clone()
        }
    }

    /// Returns whether any file was given with `--file`.
    pub const fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Returns the files given with `--file`.
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Returns the names of the given options that describe a Compose project.
    pub fn project_options(&self) -> impl Iterator<Item = &'static str> {
        let options = [
            ("--project-name", self.project_name.is_some()),
            ("--project-directory", self.project_directory.is_some()),
            ("--env-file", !self.env_file.is_empty()),
            ("--profile", !self.profile.is_empty()),
        ];
        options
            .into_iter()
            .filter_map(|(name, is_given)| is_given.then_some(name))
    }

    /// Returns the project name given with `--project-name` or `COMPOSE_PROJECT_NAME`.
    pub fn project_name(&self) -> Option<&str> {
        self.project_name.as_deref()
    }
}

/// The content of the pipes that were read. A manifest is read to detect its format, and again to load it.
static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// The files of this machine, and standard input.
pub struct DiskFiles;

impl Files for DiskFiles {
    fn read(&self, path: &Path) -> Result<Vec<u8>, io::Error> {
        let pipes = || PIPES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = pipes().get(path).cloned() {
            return Ok(bytes);
        }
        let file: Box<dyn io::Read> = if path.as_os_str() == STDIN {
            Box::new(io::stdin())
        } else {
            Box::new(std::fs::File::open(path)?)
        };
        // The limit guards against reading a device or the wrong file.
        let mut bytes = Vec::new();
        file.take(DOCUMENT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        if path.as_os_str() == STDIN || !path.is_file() {
            pipes().insert(path.to_path_buf(), bytes.clone());
        }
        Ok(bytes)
    }

    fn is_file(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|metadata| !metadata.is_dir())
    }
}

/// A loaded manifest.
#[derive(Debug)]
pub struct Manifest {
    /// The application to send to the cluster.
    pub application: Application,
    /// Whether the application is complete. Only [`inspect`] returns one that is not.
    pub is_deployable: bool,
    /// The image source of each service, which is handled by the client.
    pub images: BTreeMap<Name, ImageSource>,
    /// The project-relative bind sources.
    pub project: Project,
}

/// Loads the manifest and prints its diagnostics.
///
/// # Errors
/// Fails if a file cannot be read or the manifest is invalid. All diagnostics have already been printed.
pub fn read(global: &Global, args: &ManifestArgs) -> Result<Manifest, Failure> {
    read_with(global, args, Purpose::Deploy)
}

/// Like [`read`], for commands that do not deploy the manifest: problems that only prevent deployment are warnings.
///
/// # Errors
/// See [`read`].
pub fn inspect(global: &Global, args: &ManifestArgs) -> Result<Manifest, Failure> {
    read_with(global, args, Purpose::Inspect)
}

/// Like [`inspect`], for commands that only need the names in the manifest: diagnostics are printed only if it cannot be loaded.
///
/// # Errors
/// See [`read`].
pub fn identify(global: &Global, args: &ManifestArgs) -> Result<Manifest, Failure> {
    read_with(global, args, Purpose::Identify)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Deploy,
    Inspect,
    Identify,
}

fn read_with(global: &Global, args: &ManifestArgs, purpose: Purpose) -> Result<Manifest, Failure> {
    let Discovered {
        mut sources,
        mut options,
        warnings,
    } = discover(global, args)?;
    options.lenient = purpose != Purpose::Deploy;
    options.jobs = args.jobs.clone().unwrap_or(match purpose {
        Purpose::Deploy => JobSelection::Scheduled,
        Purpose::Inspect | Purpose::Identify => JobSelection::All,
    });
    sources.extend(override_source(args, &sources, &options));
    output::diagnostics(&warnings, &[]);
    load_for(global, &sources, options, purpose)
}

/// Returns the manifest that applies [`ManifestArgs::overrides`].
fn override_source(args: &ManifestArgs, sources: &[Source], options: &Options) -> Option<Source> {
    let keys = args.overrides.as_ref()?;
    let name = args.services.first()?.as_str();
    let outline = gantry_compose::outline(sources, options, &DiskFiles)?;
    // Overriding a mistyped service would define it, and hide the mistake behind other errors.
    let sections = [("services", outline.services), ("jobs", outline.jobs)];
    let (section, _) = sections.iter().find(|(_, names)| names.contains(name))?;
    Some(Source {
        name: "command line".to_string(),
        text: format!("{section}:\n  {}:\n{keys}", json!(name)),
    })
}

/// Like [`read`], for documents that are already in memory.
///
/// # Errors
/// See [`read`].
pub fn load_sources(global: &Global, sources: &[Source], options: Options) -> Result<Manifest, Failure> {
    load_for(global, sources, options, Purpose::Deploy)
}

fn load_for(global: &Global, sources: &[Source], options: Options, purpose: Purpose) -> Result<Manifest, Failure> {
    let loaded = load(sources, &options, &DiskFiles);
    if purpose != Purpose::Identify || loaded.application.is_none() {
        output::diagnostics(&loaded.diagnostics, &loaded.sources);
    }
    if let Some(application) = loaded.application {
        let images = loaded.images;
        let project = Project {
            directory: options.base_dir,
            paths: loaded.project_paths,
            sources: loaded.sources,
        };
        return Ok(Manifest {
            application,
            is_deployable: loaded.is_deployable,
            images,
            project,
        });
    }
    emit_diagnostics(global, &loaded.diagnostics)?;
    let errors = loaded
        .diagnostics
        .iter()
        .filter(|found| found.severity == Severity::Error)
        .count();
    output::note(&format!("\n{} in {}", plural(errors, "error"), names(sources)));
    Err(Failure::REPORTED)
}

/// Prints the diagnostics to stdout, if the output format is meant for programs.
pub fn emit_diagnostics(global: &Global, diagnostics: &[Diagnostic]) -> Outcome {
    match global.output {
        Format::Json | Format::Yaml | Format::Template(_) => {
            let json = json!({ "diagnostics": diagnostics });
            global.print("", &json, String::new)
        }
        Format::Table | Format::Wide | Format::Name => Ok(()),
    }
}

fn names(sources: &[Source]) -> String {
    let names: Vec<&str> = sources.iter().map(|source| source.name.as_str()).collect();
    names.join(", ")
}

/// Returns the working directory as the shell shows it, so that a project is named after a link, as in Compose.
fn working_dir() -> io::Result<PathBuf> {
    let physical = std::env::current_dir()?;
    let logical = std::env::var_os("PWD").map(PathBuf::from);
    let is_current = |path: &PathBuf| path.is_absolute() && path.canonicalize().is_ok_and(|real| real == physical);
    Ok(logical.filter(is_current).unwrap_or(physical))
}

/// Selects and reads the project's files and variables.
///
/// # Errors
/// Fails with `ErrorCode::NotFound` if there is no manifest, and if a file cannot be read.
pub fn discover(global: &Global, args: &ManifestArgs) -> Result<Discovered, ApiError> {
    let variables = std::env::vars_os();
    let variables = variables.filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
    let compatibility = args
        .compatibility
        .then(|| (COMPATIBILITY_VARIABLE.to_string(), "true".to_string()));
    let project_name = args.project_name.clone().filter(|name| !name.is_empty());
    let profiles = args.profile.iter().map(|profile| profile.trim().to_string());
    let invocation = Invocation {
        working_dir: working_dir().map_err(|error| file_error("be used", Path::new("."), &error))?,
        environment: variables.chain(compatibility).collect(),
        files: args.files.clone(),
        project_name: project_name.or_else(|| global.namespace.clone()),
        project_directory: args.project_directory.clone(),
        env_files: args.env_file.clone(),
        profiles: profiles.collect(),
        services: args.services.clone(),
    };
    gantry_compose::discover(&invocation, &DiskFiles).map_err(|error| match error {
        DiscoverError::NotFound { directory } => {
            let object = directory.display().to_string();
            ApiError::not_found(object, "no compose.yaml found here or in a parent directory")
                .hint("specify the manifest with -f FILE, or change to its directory")
        }
        DiscoverError::Read { path, source } => {
            let shown = path.strip_prefix(&invocation.working_dir).ok();
            let shown = shown.filter(|relative| !relative.as_os_str().is_empty());
            file_error("be read", shown.unwrap_or(&path), &source)
        }
        DiscoverError::Invalid { object, reason } => ApiError::invalid(object, reason),
    })
}

/// The project-relative bind sources of a manifest.
#[derive(Debug)]
pub struct Project {
    /// The project directory.
    pub directory: PathBuf,
    /// The absolute path of each source, with its first position in the manifest.
    pub paths: BTreeMap<String, Location>,
    /// The manifests that those positions refer to.
    pub sources: Vec<Source>,
}
