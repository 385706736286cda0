//! Selects a project's files and variables from the command line and the environment, as Compose does.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use gantry_diagnostics::{Diagnostic, Severity, Source};

use crate::env_file::{Format, Variables, add_env_file};
use crate::files::{Files, STDIN, manifest_text, resolve, resolve_with_home};
use crate::options::{JobSelection, Options, PROJECT_NAME_VARIABLE};

/// Default file names, in Compose's order of preference.
const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

/// Names of the file that is merged over a default file, in Compose's order of preference.
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// Compose's project options, and the process that they were given to.
#[derive(Debug, Clone, Default)]
pub struct Invocation {
    /// The absolute working directory, against which the paths below are resolved.
    pub working_dir: PathBuf,
    /// The process environment.
    pub environment: BTreeMap<String, String>,
    /// `--file`. Standard input is [`STDIN`].
    pub files: Vec<PathBuf>,
    /// `--project-name`.
    pub project_name: Option<String>,
    /// `--project-directory`.
    pub project_directory: Option<PathBuf>,
    /// `--env-file`.
    pub env_files: Vec<PathBuf>,
    /// `--profile`.
    pub profiles: Vec<String>,
    /// The services named by the command, whose profiles become active.
    pub services: Vec<String>,
}

/// The arguments of [`load`](crate::load()) for an invocation.
#[derive(Debug, Clone)]
pub struct Discovered {
    /// The manifests, in merge order.
    pub sources: Vec<Source>,
    /// The project's name, directory, variables and profiles.
    pub options: Options,
    /// Warnings about the selection, which have no position.
    pub warnings: Vec<Diagnostic>,
}

/// The reason why a project's files cannot be selected.
#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    /// No file was named, and there is no default file.
    #[error("no compose.yaml found in '{}' or its parent directories", directory.display())]
    NotFound {
        /// The directory where the search started.
        directory: PathBuf,
    },
    /// A manifest or env file cannot be read.
    #[error("failed to read '{}': {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file or variable has invalid content.
    #[error("{object}: {reason}")]
    Invalid {
        /// The name of the file or variable.
        object: String,
        /// The cause.
        reason: String,
    },
}

/// Finds and reads the manifests and env files of a project.
///
/// # Errors
/// Fails if there is no manifest, or if a manifest or env file cannot be read.
pub fn discover(invocation: &Invocation, files: &dyn Files) -> Result<Discovered, DiscoverError> {
    let mut search = Search {
        invocation,
        files,
        environment: invocation.environment.clone(),
        warnings: Vec::new(),
    };
    let working_dir = invocation.working_dir.to_string_lossy().into_owned();
    search.environment.entry("PWD".to_string()).or_insert(working_dir);
    // The first `.env` may select manifests in another directory, whose own `.env` then has the lowest precedence.
    let first_dir = search.project_directory(&invocation.files);
    let env_files = search.named_env_files();
    search.add_variables(&env_files, &first_dir)?;
    let paths = search.manifests(&first_dir)?;
    let base_dir = search.project_directory(&paths);
    if env_files.is_empty() && base_dir != first_dir {
        search.add_variables(&[], &base_dir)?;
    }
    let sources = paths.iter().map(|path| search.source(path));
    let sources = sources.collect::<Result<_, _>>()?;
    let given_name = invocation.project_name.as_deref().filter(|name| !name.is_empty());
    let project_name = given_name.or_else(|| search.variable(PROJECT_NAME_VARIABLE));
    Ok(Discovered {
        sources,
        options: Options {
            project_name: project_name.map(str::to_string),
            base_dir,
            profiles: search.profiles(),
            services: invocation.services.clone(),
            jobs: JobSelection::default(),
            environment: search.environment,
            no_interpolate: false,
            lenient: false,
            is_text: false,
        },
        warnings: search.warnings,
    })
}

struct Search<'s> {
    invocation: &'s Invocation,
    files: &'s dyn Files,
    environment: Variables,
    warnings: Vec<Diagnostic>,
}

impl Search<'_> {
    /// Returns a variable unless it is empty.
    fn variable(&self, name: &str) -> Option<&str> {
        let value = self.environment.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    /// Symbolic links are not followed, so that a project is named after the directory that the user sees.
    fn absolute(&self, path: &Path) -> PathBuf {
        resolve(path, &self.invocation.working_dir)
    }

    fn project_directory(&self, manifests: &[PathBuf]) -> PathBuf {
        let first = manifests.iter().find(|path| path.as_os_str() != STDIN);
        let named = self.invocation.project_directory.as_deref();
        let named = named.filter(|dir| !dir.as_os_str().is_empty());
        self.absolute(named.or_else(|| first?.parent()).unwrap_or(Path::new("")))
    }

    fn named_env_files(&self) -> Vec<PathBuf> {
        let mut paths = self.invocation.env_files.clone();
        if paths.is_empty() {
            let listed = self.variable("COMPOSE_ENV_FILES").unwrap_or_default().split(',');
            paths.extend(listed.filter(|path| !path.is_empty()).map(PathBuf::from));
        }
        let absolute = |path: &PathBuf| resolve_with_home(path, &self.invocation.working_dir, &self.environment);
        paths.iter().map(absolute).collect()
    }

    /// Adds the variables that are not set yet, from the named files or else from the directory's `.env`.
    fn add_variables(&mut self, named: &[PathBuf], dir: &Path) -> Result<(), DiscoverError> {
        let default_file = [dir.join(".env")];
        let paths = match named {
            [] if self.is_env_file_disabled()? || !self.files.is_file(&default_file[0]) => return Ok(()),
            [] => &default_file,
            named => named,
        };
        let mut variables = Variables::new();
        for path in paths {
            let bytes = self.read(path)?;
            let added = add_env_file(&bytes, Format::Compose, &[&self.environment], &mut variables);
            let warnings = added.map_err(|error| DiscoverError::Invalid {
                object: path.display().to_string(),
                reason: error.to_string(),
            })?;
            for warning in warnings {
                self.warn(format!("'{}', {warning}", path.display()), None);
            }
        }
        variables.append(&mut self.environment);
        self.environment = variables;
        Ok(())
    }

    fn is_env_file_disabled(&self) -> Result<bool, DiscoverError> {
        const NAME: &str = "COMPOSE_DISABLE_ENV_FILE";
        match self.variable(NAME) {
            Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true),
            Some("0" | "f" | "F" | "false" | "False" | "FALSE") | None => Ok(false),
            Some(other) => Err(DiscoverError::Invalid {
                object: NAME.to_string(),
                reason: format!("invalid boolean '{other}': expected true or false"),
            }),
        }
    }

    fn manifests(&mut self, start: &Path) -> Result<Vec<PathBuf>, DiscoverError> {
        if !self.invocation.files.is_empty() {
            return Ok(self.invocation.files.clone());
        }
        if let Some(listed) = self.variable("COMPOSE_FILE") {
            let separator = self.variable("COMPOSE_PATH_SEPARATOR").unwrap_or(":");
            return Ok(listed.split(separator).map(PathBuf::from).collect());
        }
        for dir in start.ancestors() {
            if let Some(main) = self.preferred(dir, DEFAULT_FILES) {
                return Ok(std::iter::once(main)
                    .chain(self.preferred(dir, OVERRIDE_FILES))
                    .collect());
            }
        }
        Err(DiscoverError::NotFound {
            directory: start.to_path_buf(),
        })
    }

    /// Returns the first of the files that exists, and warns about the others.
    fn preferred(&mut self, dir: &Path, names: [&str; 4]) -> Option<PathBuf> {
        let files = self.files;
        let mut found = names.into_iter().filter(|name| files.is_file(&dir.join(name)));
        let first = found.next()?;
        for other in found {
            let message = format!("'{other}' is not read, because '{}' exists", dir.join(first).display());
            self.warn(message, Some("remove one of them, or select the files with -f"));
        }
        Some(dir.join(first))
    }

    fn source(&self, path: &Path) -> Result<Source, DiscoverError> {
        let (name, bytes) = if path.as_os_str() == STDIN {
            ("standard input".to_string(), self.read(path)?)
        } else {
            (path.display().to_string(), self.read(&self.absolute(path))?)
        };
        match manifest_text(bytes) {
            Ok(text) => Ok(Source { name, text }),
            Err(error) => Err(DiscoverError::Invalid {
                object: name,
                reason: error.to_string(),
            }),
        }
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, DiscoverError> {
        self.files.read(path).map_err(|source| DiscoverError::Read {
            path: path.to_path_buf(),
            source,
        })
    }

    /// Without any, the profile with the empty name is active, which `profiles: ["${PROFILE:-}"]` relies on.
    fn profiles(&self) -> Vec<String> {
        if !self.invocation.profiles.is_empty() {
            return self.invocation.profiles.clone();
        }
        let listed = self.variable("COMPOSE_PROFILES").unwrap_or_default().split(',');
        listed.map(|profile| profile.trim().to_string()).collect()
    }

    fn warn(&mut self, message: String, help: Option<&str>) {
        self.warnings.push(Diagnostic {
            severity: Severity::Warning,
            source: String::new(),
            span: None,
            path: String::new(),
            message,
            help: help.map(str::to_string),
        });
    }
}
