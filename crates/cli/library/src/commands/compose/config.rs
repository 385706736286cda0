//! `gantry compose config`: prints the canonical model of a project, or names from it. It needs no cluster.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use clap::Args;
use gantry_compose::{JobSelection, Model, ModelOptions, Variable, load_model};
use gantry_model::ApiError;
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::{Failure, Outcome, file_error};
use crate::output::{self, Format, lines, yaml};
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::workflows::manifest::{self, DiskFiles, ManifestArgs};

// Arguments of `gantry compose config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// Show only these services and their dependencies
    #[arg(value_name = "SERVICE")]
    selected: Vec<String>,
    #[command(flatten)]
    listing: Listing,
    /// Do not substitute variables, and do not validate the project
    #[arg(long)]
    no_interpolate: bool,
    /// Do not merge the env files of services into their environment
    #[arg(long)]
    no_env_resolution: bool,
    /// Only validate the project
    #[arg(short, long)]
    quiet: bool,
    /// Write to a file instead of standard output (also `-o FILE`)
    #[arg(long, value_name = "FILE")]
    output_file: Option<PathBuf>,
    #[command(flatten)]
    unsupported: UnsupportedFlags<ConfigFlags>,
}

// What to print instead of the model.
#[derive(Debug, Args)]
#[group(multiple = false)]
struct Listing {
    /// Print the service names, one per line
    #[arg(long)]
    services: bool,
    /// Print the volume names, one per line
    #[arg(long)]
    volumes: bool,
    /// Print the network names, one per line
    #[arg(long)]
    networks: bool,
    /// Print the image names, one per line
    #[arg(long)]
    images: bool,
    /// Print the profile names, one per line
    #[arg(long)]
    profiles: bool,
    /// Print the variables that the project refers to, and their defaults
    #[arg(long)]
    variables: bool,
    /// Print the environment used for interpolation
    #[arg(long)]
    environment: bool,
}

#[derive(Debug, Clone)]
struct ConfigFlags;

const DIGEST_REASON: &str = "the cluster pins images to digests when a project is deployed";
const DIGEST_HINT: &str = "see the digests with `gantry service inspect SERVICE`";
const RAW_HINT: &str = "remove the option, or use --no-interpolate to skip validation";

impl UnsupportedSet for ConfigFlags {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[
        (
            "hash",
            "changes are detected by comparing specs, not hashes",
            "see what would change with `gantry plan`",
        ),
        ("lock-image-digests", DIGEST_REASON, DIGEST_HINT),
        ("resolve-image-digests", DIGEST_REASON, DIGEST_HINT),
        (
            "models",
            "models are not supported",
            "run the model server as a service",
        ),
        (
            "no-consistency",
            "references are checked while the project is read",
            RAW_HINT,
        ),
        (
            "no-normalize",
            "the model always has explicit defaults",
            "remove the option",
        ),
        (
            "no-path-resolution",
            "the model always has absolute paths",
            "remove the option",
        ),
    ];
    const FLAGS: &'static [&'static str] = &[
        "lock-image-digests",
        "resolve-image-digests",
        "models",
        "no-consistency",
        "no-normalize",
        "no-path-resolution",
    ];
}

/// Prints the model or a listing.
pub fn run(global: &Global, files: &ManifestArgs, args: &ConfigArgs) -> Outcome {
    args.unsupported.check()?;
    if matches!(global.output, Format::Wide | Format::Name | Format::Template(_)) {
        let error = ApiError::invalid("--format", "the model can only be printed as yaml or json");
        return Err(error
            .hint("use --format json, and select values with a tool such as jq")
            .into());
    }
    let mut files = files.clone();
    files.services.clone_from(&args.selected);
    let mut found = manifest::discover(global, &files)?;
    found.options.lenient = true;
    found.options.jobs = JobSelection::All;
    found.options.no_interpolate = args.no_interpolate || args.listing.variables;
    let form = ModelOptions {
        keep_env_files: args.no_env_resolution,
        json: global.output == Format::Json,
    };
    let (loaded, model) = load_model(&found.sources, &found.options, &DiskFiles, &form);
    output::diagnostics(&found.warnings, &[]);
    output::diagnostics(&loaded.diagnostics, &loaded.sources);
    let model = model.ok_or(Failure::REPORTED)?;
    let services = [model.services(), model.names("jobs")].concat();
    if let Some(name) = args.selected.iter().find(|name| !services.contains(&name.as_str())) {
        let error = ApiError::not_found(name.as_str(), "no such service in the project");
        return Err(error
            .hint("list the services with `gantry compose config --services`")
            .into());
    }
    if args.quiet {
        return Ok(());
    }
    let text = text(&model, &args.listing, global.output);
    let Some(path) = &args.output_file else {
        return Ok(output::emit(&text)?);
    };
    // The model contains the values of variables, which may be passwords.
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    Ok(written.map_err(|error| file_error("be written", path, &error))?)
}

fn text(model: &Model, listing: &Listing, format: Format) -> String {
    if listing.services {
        lines(model.services())
    } else if listing.volumes {
        lines(model.names("volumes"))
    } else if listing.networks {
        lines(model.names("networks"))
    } else if listing.images {
        lines(model.images())
    } else if listing.profiles {
        lines(&model.profiles)
    } else if listing.environment {
        lines(model.environment.iter().map(|(name, value)| format!("{name}={value}")))
    } else if listing.variables {
        variables(&model.variables, format)
    } else {
        document(&model.document, format)
    }
}

fn document(value: &Value, format: Format) -> String {
    match format == Format::Json {
        true => format!("{value:#}\n"),
        false => yaml::to_yaml(value),
    }
}

fn variables(variables: &BTreeMap<String, Variable>, format: Format) -> String {
    if format == Format::Table {
        let titles = ["NAME", "REQUIRED", "DEFAULT VALUE", "ALTERNATE VALUE"].map(str::to_string);
        let rows = variables.iter().map(|(name, variable)| {
            vec![
                name.clone(),
                variable.required.to_string(),
                variable.default.clone(),
                variable.alternate.clone(),
            ]
        });
        return output::columns(std::iter::once(titles.to_vec()).chain(rows));
    }
    // Compose's keys are in lower case in YAML.
    let key = |key: &str| {
        if format == Format::Json {
            key.to_string()
        } else {
            key.to_lowercase()
        }
    };
    let entry = |(name, variable): (&String, &Variable)| {
        let fields = [
            (key("Name"), json!(name)),
            (key("DefaultValue"), json!(variable.default)),
            (key("PresenceValue"), json!(variable.alternate)),
            (key("Required"), json!(variable.required)),
        ];
        (name.clone(), Value::from_iter(fields))
    };
    document(&variables.iter().map(entry).collect(), format)
}
