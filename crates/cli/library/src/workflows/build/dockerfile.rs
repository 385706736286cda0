//! Locates, validates and plans the Dockerfile, and reports errors with source lines.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use gantry_dockerfile::{Diagnostic, Graph, IgnoreRules, PlanOptions, Platform, Span};
use gantry_model::build::BuildResult;
use gantry_model::spec::BuildSpec;
use gantry_model::{ApiError, Cause};

use super::context::{Contexts, ignore_of, read_ignore};
use super::session::BuildOutcome;
use crate::failure::{Failure, file_error};
use crate::output::{self, style};

/// Default file names, in search order.
const NAMES: [&str; 2] = ["Dockerfile", "dockerfile"];

/// A Dockerfile and the ignore rules of its context.
pub struct DockerfileSource {
    /// The name shown in messages.
    pub name: String,
    /// The file content.
    pub content: String,
    /// The ignore rules of the main context.
    pub ignore: IgnoreRules,
}

/// The result of planning on the client.
pub struct LocalPlan {
    /// Registries of base images and caches.
    pub registries: BTreeSet<String>,
}

/// Locates and reads the Dockerfile.
///
/// # Errors
/// Fails if it does not exist or cannot be read.
pub fn read(spec: &BuildSpec, contexts: &Contexts) -> Result<DockerfileSource, ApiError> {
    let inline = spec.dockerfile_inline.clone().map(|text| ("Dockerfile (inline)", text));
    let piped = contexts.piped.clone().map(|text| ("Dockerfile (standard input)", text));
    if let Some((name, content)) = inline.or(piped) {
        return Ok(DockerfileSource {
            name: name.to_string(),
            content,
            ignore: main_ignore_rules(contexts)?,
        });
    }
    let path = locate(spec, contexts)?;
    contexts.check_confined(&path)?;
    let content = std::fs::read(&path).map_err(|error| file_error("be read", &path, &error))?;
    let content = String::from_utf8(content).map_err(|_| {
        ApiError::invalid(path.display().to_string(), "is not valid UTF-8").hint("specify the Dockerfile with --file")
    })?;
    Ok(DockerfileSource {
        name: path.display().to_string(),
        content,
        ignore: ignore_rules(&path, contexts)?,
    })
}

fn locate(spec: &BuildSpec, contexts: &Contexts) -> Result<PathBuf, ApiError> {
    let Some(main) = contexts.main() else {
        return Err(ApiError::invalid("standard input", "contains no Dockerfile"));
    };
    if let Some(file) = &spec.dockerfile {
        // As in Docker, the path is relative to the current directory. If it is not found there, try the context.
        let here = PathBuf::from(file);
        return Ok(if here.is_file() { here } else { main.join(file) });
    }
    let found = NAMES
        .map(|name| main.join(name))
        .into_iter()
        .find(|path| path.is_file());
    found.ok_or_else(|| {
        ApiError::not_found(main.join(NAMES[0]).display().to_string(), "does not exist")
            .hint("specify the Dockerfile with --file")
    })
}

/// Prefers the Dockerfile's own ignore file over the context's.
fn ignore_rules(path: &Path, contexts: &Contexts) -> Result<IgnoreRules, ApiError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let [own, _] = IgnoreRules::file_names(&name);
    if let Some(rules) = read_ignore(&path.with_file_name(own), contexts)? {
        return Ok(rules);
    }
    main_ignore_rules(contexts)
}

fn main_ignore_rules(contexts: &Contexts) -> Result<IgnoreRules, ApiError> {
    let rules = contexts.main().map(|main| ignore_of(main, contexts));
    Ok(rules.transpose()?.unwrap_or_default())
}

/// Plans the build locally first, so that errors are reported without connecting to a node.
///
/// # Errors
/// Fails if the Dockerfile is invalid. The diagnostics have already been printed.
pub fn plan(text: &DockerfileSource, spec: &BuildSpec, contexts: &Contexts) -> Result<LocalPlan, Failure> {
    let graph = graph(text, spec, contexts)?;
    for name in &graph.unused_args {
        output::warn(&format!("--build-arg {name} is not used by any ARG in the Dockerfile"));
    }
    Ok(LocalPlan {
        registries: graph.registries(spec),
    })
}

/// Returns the stage graph of the Dockerfile.
///
/// # Errors
/// Fails if the Dockerfile is invalid. The diagnostics have already been printed.
pub fn graph(text: &DockerfileSource, spec: &BuildSpec, contexts: &Contexts) -> Result<Graph, Failure> {
    let options = options(text, spec, contexts)?;
    gantry_dockerfile::parse(&text.content)
        .and_then(|dockerfile| gantry_dockerfile::plan(&dockerfile, options))
        .map_err(|errors| report_errors(text, &errors))
}

/// Prints the errors and returns a failure that is already reported.
pub fn report_errors(text: &DockerfileSource, errors: &[Diagnostic]) -> Failure {
    output::note_lines(&render(text, errors, style::on_stderr()));
    Failure::REPORTED
}

/// Runs the build checks and returns all diagnostics.
///
/// # Errors
/// Fails if an option is invalid.
pub fn check(text: &DockerfileSource, spec: &BuildSpec, contexts: &Contexts) -> Result<Vec<Diagnostic>, ApiError> {
    let options = options(text, spec, contexts)?;
    Ok(match gantry_dockerfile::parse(&text.content) {
        Ok(dockerfile) => gantry_dockerfile::check(&dockerfile, options),
        Err(errors) => errors,
    })
}

fn options(text: &DockerfileSource, spec: &BuildSpec, contexts: &Contexts) -> Result<PlanOptions, ApiError> {
    // Use this machine's architecture as a stand-in. The node plans again with its own.
    let mut options = PlanOptions::for_spec(spec);
    for (name, _) in spec.args.iter().filter(|(_, value)| value.is_none()) {
        let value = std::env::var(name).ok();
        options.build_args.extend(value.map(|value| (name.clone(), value)));
    }
    options.named_contexts.extend(contexts.additional_names());
    options.ignore = Some(text.ignore.clone());
    if let Some(platform) = spec.platforms.first() {
        let platform: Result<Platform, _> = platform.parse();
        let invalid = |error: gantry_dockerfile::PlatformError| ApiError::invalid("--platform", error.to_string());
        options.target_platform = Some(platform.map_err(invalid)?);
    }
    Ok(options)
}

/// Returns the build result, or prints the failed step with its Dockerfile line.
///
/// # Errors
/// Fails if the build failed.
pub fn finish(text: &DockerfileSource, outcome: BuildOutcome) -> Result<Option<BuildResult>, Failure> {
    let (message, line, hint) = match outcome {
        BuildOutcome::Built(result) => return Ok(result),
        BuildOutcome::Failed(failed) => (format!("{}: {}", failed.title, failed.reason), failed.line, failed.hint),
        BuildOutcome::Aborted(error) => match error.details.cause {
            // Detected after resolving the base image, before any step ran.
            Some(Cause::DockerfileLine(line)) => (error.reason, Some(line), error.hint),
            _ => return Err(error.into()),
        },
    };
    let span = line.map(|line| whole_line(&text.content, line));
    let help = Some(hint).filter(|hint| !hint.is_empty());
    let error = Diagnostic::error(span, message).help(help);
    output::note_lines(&render(text, &[error], style::on_stderr()));
    Err(Failure::REPORTED)
}

fn whole_line(text: &str, number: u32) -> Span {
    let line = text.lines().nth(number.saturating_sub(1) as usize).unwrap_or_default();
    let width = |text: &str| u32::try_from(text.chars().count()).unwrap_or(u32::MAX);
    Span {
        line: number,
        column: 1 + width(line) - width(line.trim_start()),
        end_line: number,
        end_column: 1 + width(line.trim_end()),
    }
}

/// Renders diagnostics with their source lines.
pub fn render(text: &DockerfileSource, found: &[Diagnostic], colored: bool) -> String {
    let source = gantry_diagnostics::Source {
        name: text.name.clone(),
        text: text.content.clone(),
    };
    let converted: Vec<_> = found.iter().map(|item| item.in_source(&source.name)).collect();
    style::diagnostics(&converted, &[source], colored)
}
