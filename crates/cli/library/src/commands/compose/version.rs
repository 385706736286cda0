//! `gantry compose version`.

use clap::Args;
use serde_json::json;

use crate::args::{Global, ShortFormat};
use crate::failure::Outcome;
use crate::output::{self, Format};

// Arguments of `gantry compose version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    #[command(flatten)]
    short_format: ShortFormat,
    /// Show only the version number
    #[arg(long)]
    short: bool,
}

/// Prints the version.
pub fn run(global: &Global, args: &VersionArgs) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let format = match args.short {
        true => Format::Name,
        false => args.short_format.or(global),
    };
    let human = || format!("Gantry version {version}\n");
    Ok(output::object(format, version, &json!({ "version": version }), human)?)
}
