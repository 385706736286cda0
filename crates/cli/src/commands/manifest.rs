//! Loads manifests from local files, selecting files and variables like Compose.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::Args;
use gantry_compose::{Diagnostic, Files, ImageSource, Options, Severity, Source, env_file, load, render};
use gantry_model::spec::Application;
use gantry_model::{ApiError, ErrorCode, Name, plural};
use serde_json::json;

use super::apply::binds::Project;
use crate::args::Global;
use crate::failure::{Failure, file_error};
use crate::output::{self, Format, style};

/// Default file names in search order, as in Compose.
const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
];

/// Override files merged over the default file, as in Compose.
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yaml",
    "compose.override.yml",
    "docker-compose.override.yaml",
    "docker-compose.override.yml",
];

/// Maximum manifest size. Guards against reading a device or the wrong file; real manifests are smaller.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;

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
}

impl ManifestArgs {
    /// Returns whether any file was given with `--file`.
    pub const fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Returns the project name given with `--project-name` or `COMPOSE_PROJECT_NAME`.
    pub fn project_name(&self) -> Option<&str> {
        self.project_name.as_deref()
    }
}

struct DiskFiles;

impl Files for DiskFiles {
    fn read(&self, path: &Path) -> Result<Vec<u8>, io::Error> {
        std::fs::read(path)
    }
}

/// A loaded manifest.
#[derive(Debug)]
pub struct Manifest {
    /// The application to send to the cluster.
    pub application: Application,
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
    let base_dir = args.base()?;
    let environment = environment(args, &base_dir)?;
    let paths = match environment.get("COMPOSE_FILE").filter(|named| !named.is_empty()) {
        _ if !args.files.is_empty() => args.files.clone(),
        Some(named) => {
            let separator = environment.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
            named.split(separator).map(|path| base_dir.join(path)).collect()
        }
        None => default_files(&base_dir)?,
    };
    let sources = paths.iter().map(|path| source(path)).collect::<Result<Vec<_>, _>>()?;
    let options = options(global, args, base_dir, environment);
    let loaded = load(&sources, &options, &DiskFiles);
    eprint!("{}", render(&loaded.diagnostics, &loaded.sources, style::on_stderr()));
    if let Some(application) = loaded.application {
        let versions = gantry_rpc::supported_versions()?;
        for (name, spec) in &application.services {
            for feature in spec.features() {
                versions.check_feature(format!("service {name}"), feature)?;
            }
        }
        let images = loaded.images;
        let project = Project {
            directory: options.base_dir,
            paths: loaded.project_paths,
            sources: loaded.sources,
        };
        return Ok(Manifest {
            application,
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
    output::note(&format!("\n{} in {}", plural(errors, "error"), names(&sources)));
    Err(Failure::REPORTED)
}

pub(super) fn emit_diagnostics(global: &Global, diagnostics: &[Diagnostic]) -> io::Result<()> {
    match global.output {
        Format::Json | Format::Yaml | Format::Template(_) => {
            let json = json!({ "diagnostics": diagnostics });
            output::object(global.output, "", &json, String::new)
        }
        Format::Table | Format::Wide | Format::Name => Ok(()),
    }
}

fn names(sources: &[Source]) -> String {
    let names: Vec<&str> = sources.iter().map(|source| source.name.as_str()).collect();
    names.join(", ")
}

impl ManifestArgs {
    fn base(&self) -> Result<PathBuf, ApiError> {
        let working = std::env::current_dir().map_err(|error| file_error("be used", Path::new("."), &error))?;
        let named = self.project_directory.as_deref();
        let first = self.files.first().filter(|path| path.as_os_str() != "-");
        let dir = named.or_else(|| first.and_then(|path| path.parent()));
        // Normalize lexically, so that a project in a symlinked directory is named after the link that the user sees.
        Ok(dir.map_or_else(|| working.clone(), |dir| normalize(&working.join(dir))))
    }
}

pub(super) fn normalize(path: &Path) -> PathBuf {
    use std::path::Component;
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => {
                plain.pop();
            }
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => plain.push(component),
        }
    }
    plain
}

fn default_files(dir: &Path) -> Result<Vec<PathBuf>, ApiError> {
    let first = |names: [&str; 4]| names.iter().map(|name| dir.join(name)).find(|path| path.exists());
    let Some(main) = first(DEFAULT_FILES) else {
        let object = dir.display().to_string();
        return Err(ApiError::new(ErrorCode::NotFound, object, "no compose.yaml found")
            .hint("specify the manifest with -f FILE, or change to its directory"));
    };
    Ok(std::iter::once(main).chain(first(OVERRIDE_FILES)).collect())
}

fn source(path: &Path) -> Result<Source, ApiError> {
    let (name, bytes) = if path.as_os_str() == "-" {
        ("standard input".to_string(), read_limited(io::stdin().lock()))
    } else {
        (
            path.display().to_string(),
            std::fs::File::open(path).and_then(read_limited),
        )
    };
    let bytes = bytes.map_err(|error| file_error("be read", path, &error))?;
    if bytes.len() as u64 > MANIFEST_BYTES_MAX {
        let reason = format!("exceeds the maximum manifest size of {} MiB", MANIFEST_BYTES_MAX >> 20);
        return Err(ApiError::new(ErrorCode::Invalid, name, reason));
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let reason = format!("invalid UTF-8 at byte {}", error.utf8_error().valid_up_to());
        ApiError::new(ErrorCode::Invalid, name.as_str(), reason)
    })?;
    Ok(Source { name, text })
}

fn read_limited(file: impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the project's variables, overridden by the process environment.
fn environment(args: &ManifestArgs, base_dir: &Path) -> Result<BTreeMap<String, String>, ApiError> {
    let process: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let mut environment = BTreeMap::new();
    let default_file = base_dir.join(".env");
    let files = match args.env_file.as_slice() {
        [] if default_file.is_file() => vec![default_file],
        named => named.to_vec(),
    };
    for path in files {
        let text = std::fs::read_to_string(&path).map_err(|error| file_error("be read", &path, &error))?;
        let variables = env_file(&text, &process)
            .map_err(|error| ApiError::new(ErrorCode::Invalid, path.display().to_string(), error.to_string()))?;
        environment.extend(variables.into_iter().filter_map(|(key, value)| Some((key, value?))));
    }
    environment.extend(process);
    Ok(environment)
}

/// As in Compose, options not given on the command line may be set in the project's variables.
fn options(global: &Global, args: &ManifestArgs, base_dir: PathBuf, environment: BTreeMap<String, String>) -> Options {
    let named = || environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty());
    let project_name = args.project_name.clone().or_else(|| global.namespace.clone());
    let profiles = match args.profile.as_slice() {
        [] => {
            let listed = environment.get("COMPOSE_PROFILES").into_iter();
            let listed = listed.flat_map(|profiles| profiles.split(','));
            listed.filter(|item| !item.is_empty()).map(str::to_string).collect()
        }
        given => given.to_vec(),
    };
    Options {
        project_name: project_name.or_else(|| named().cloned()),
        base_dir,
        profiles,
        environment,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_sets_project_name_and_profiles() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let text = "COMPOSE_PROJECT_NAME=shop\nCOMPOSE_PROFILES=debug,extra\nCOMPOSE_FILE=one.yaml:two.yaml\n";
        std::fs::write(dir.path().join(".env"), text).expect("written");
        let services = ["  web: { image: a }", "  tool: { image: a, profiles: [debug] }"];
        for (name, service) in ["one.yaml", "two.yaml"].into_iter().zip(services) {
            std::fs::write(dir.path().join(name), format!("services:\n{service}\n")).expect("written");
        }
        let args = |profile: &[&str]| ManifestArgs {
            project_directory: Some(dir.path().to_path_buf()),
            profile: profile.iter().map(ToString::to_string).collect(),
            ..ManifestArgs::default()
        };
        let read = |args: &ManifestArgs| read(&Global::default(), args).expect("valid").application;
        let application = read(&args(&[]));
        assert_eq!(
            (application.namespace.as_str(), application.services.len()),
            ("shop", 2)
        );
        assert_eq!(
            read(&args(&["none"])).services.len(),
            1,
            "the command line takes precedence"
        );
    }

    #[test]
    fn default_file_is_found_with_its_override() {
        let dir = tempfile::tempdir().expect("temporary directory");
        assert!(
            default_files(dir.path())
                .expect_err("no manifest exists")
                .hint
                .contains("-f FILE")
        );
        for name in ["docker-compose.yml", "compose.override.yml"] {
            std::fs::write(dir.path().join(name), "").expect("written");
        }
        let names = |paths: Vec<PathBuf>| -> Vec<String> {
            let name = |path: PathBuf| path.file_name().map(|name| name.to_string_lossy().into_owned());
            paths.into_iter().filter_map(name).collect()
        };
        let found = default_files(dir.path()).expect("found");
        assert_eq!(names(found), ["docker-compose.yml", "compose.override.yml"]);
        std::fs::write(dir.path().join("compose.yaml"), "").expect("written");
        let found = default_files(dir.path()).expect("found");
        assert_eq!(names(found), ["compose.yaml", "compose.override.yml"]);
    }

    #[test]
    fn paths_are_normalized_without_following_links() {
        assert_eq!(normalize(Path::new("/a/./b/../c")), Path::new("/a/c"));
        assert_eq!(normalize(Path::new("/../a")), Path::new("/a"));
    }
}
