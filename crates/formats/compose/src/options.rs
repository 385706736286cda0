//! The inputs that the caller provides besides the files.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The variable that holds the project name in a manifest, as in Compose.
pub(crate) const PROJECT_NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The variable that asks for the container names of Compose 1, as `--compatibility` does.
pub const COMPATIBILITY_VARIABLE: &str = "COMPOSE_COMPATIBILITY";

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
    /// Which of the top-level `jobs` the application has.
    pub jobs: JobSelection,
    /// Whether to leave `${…}` as written. There is then a [`Model`](crate::Model), but no application and no validation.
    pub no_interpolate: bool,
    /// Whether problems that only prevent deployment, such as an empty image tag, are warnings. See [`crate::LoadResult::is_deployable`].
    pub lenient: bool,
    /// Whether the manifest has no directory. Set by [`load_text`](crate::load_text).
    pub is_text: bool,
}

/// Selects among the top-level `jobs` of the active profiles. The jobs that a selected one depends on are selected too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum JobSelection {
    /// Those with a schedule, which are deployed with the services.
    #[default]
    Scheduled,
    /// Also the one with this name, if there is one, without its schedule.
    Run(String),
    /// All, for a command that does not apply the application.
    All,
}

impl JobSelection {
    pub(crate) fn runs(&self, job: &str) -> bool {
        matches!(self, Self::Run(name) if name == job)
    }
}
