//! The options of `gantry compose` itself, which `gantry up` and `gantry down` also have.

use anstream::ColorChoice;
use clap::{Args, ValueEnum};
use gantry_model::ApiError;

use crate::output::progress::Mode;
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::workflows::manifest::ManifestArgs;

// Options that select the project and the kind of output.
#[derive(Debug, Args)]
pub struct ProjectOptions {
    #[command(flatten)]
    pub files: ManifestArgs,
    /// Control when to print ANSI control characters
    #[arg(long, global = true, value_enum, default_value_t = Ansi::Auto, value_name = "WHEN", env = "COMPOSE_ANSI")]
    ansi: Ansi,
    /// Set the type of progress output
    #[arg(long, global = true, value_enum, default_value_t = Mode::Auto, value_name = "TYPE", env = "COMPOSE_PROGRESS")]
    progress: Mode,
    /// Show what the command would do, without doing it
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Ignored; images are built and transferred one at a time
    #[arg(long, hide = true, value_name = "COUNT", allow_negative_numbers = true)]
    parallel: Option<i32>,
    #[command(flatten)]
    unsupported: UnsupportedFlags<Group>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Ansi {
    Never,
    Always,
    Auto,
}

impl ProjectOptions {
    /// Sets the use of color for the process.
    ///
    /// # Errors
    /// Fails if an unsupported option was given.
    pub fn activate(&self) -> Result<(), ApiError> {
        match self.ansi {
            Ansi::Never => ColorChoice::Never.write_global(),
            Ansi::Always => ColorChoice::Always.write_global(),
            Ansi::Auto => {}
        }
        self.unsupported.check()
    }

    /// Returns the kind of progress output.
    pub fn progress(&self) -> Mode {
        match (self.progress, self.ansi) {
            (Mode::Auto, Ansi::Never) => Mode::Plain,
            (Mode::Auto, Ansi::Always) => Mode::Tty,
            (mode, _) => mode,
        }
    }

    /// Returns the selection of files for a command on `services`, whose profiles become active.
    pub fn files_for(&self, services: &[String]) -> ManifestArgs {
        let mut files = self.files.clone();
        files.services = services.to_vec();
        files
    }
}

#[derive(Debug, Clone)]
struct Group;

impl UnsupportedSet for Group {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[(
        "all-resources",
        "is not supported: networks and volumes are created when a service uses them",
        "remove the option; `gantry network create` and `gantry volume create` create them in advance",
    )];
    const FLAGS: &'static [&'static str] = &["all-resources"];
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[("all-resources", "false")];
}
