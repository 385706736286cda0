//! `gantry build`: builds an image on a node from a Dockerfile and a context directory.

mod args;
mod outline;

use std::path::Path;

use gantry_dockerfile::Severity;
use gantry_model::build::BuildResult;
use gantry_model::plural;
use serde_json::json;

use self::args::Call;
use crate::args::Global;
use crate::failure::{Failure, Outcome, file_error};
use crate::output;
use crate::workflows::build::context::Contexts;
use crate::workflows::build::{BuildJob, build, dockerfile};
use crate::workflows::images::familiar;

pub use args::BuildArgs;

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
    global.print(&result.config_digest, &json!(result), human)
}

/// Returns the metadata in the format of `docker buildx build --metadata-file`.
fn metadata(result: &BuildResult) -> serde_json::Value {
    json!({
        "containerimage.config.digest": result.config_digest,
        "containerimage.digest": result.pushed_digest.as_ref().unwrap_or(&result.digest),
        "image.name": result.references.join(","),
    })
}

/// Lints the Dockerfile locally, without a node.
fn check(job: &BuildJob) -> Outcome {
    let contexts = Contexts::open(&job.spec)?;
    let text = dockerfile::read(&job.spec, &contexts)?;
    let found = dockerfile::check(&text, &job.spec, &contexts)?;
    if found.is_empty() {
        return Ok(output::emit("no warnings\n")?);
    }
    output::emit(&dockerfile::render(&text, &found, output::style::on_stdout()))?;
    let errors = found.iter().filter(|item| item.severity == Severity::Error).count();
    let warnings = plural(found.len() - errors, "warning");
    output::emit(&format!("{}, {warnings}\n", plural(errors, "error")))?;
    Err(Failure::REPORTED)
}
