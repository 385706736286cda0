//! Command failures. This is the only place where errors are converted to exit codes.

use std::io;

use gantry_client::Config;
use gantry_model::ApiError;

use crate::output::{self, style};
pub use gantry_client::file_error;
/// Exit code of a failed command. Usage errors exit with 2, as in clap.
const EXIT_FAILED: u8 = 1;

/// Exit code that shells report for a process killed by SIGPIPE (128 + the signal number).
const EXIT_BROKEN_PIPE: u8 = 141;

/// The reason why a command failed.
#[derive(Debug)]
pub enum Failure {
    /// An error to print.
    Problem(ApiError),
    /// Exit with this code: the error was already printed, or the code comes from another process.
    Exit(u8),
}

/// The result of a command.
pub type Outcome = Result<(), Failure>;

impl Failure {
    /// A failure that has already been printed.
    pub const REPORTED: Self = Self::Exit(EXIT_FAILED);

    /// Replaces the error of a broken stream with its cause, if the cluster knows one.
    pub async fn diagnose(self, config: impl Into<Config>) -> Self {
        match self {
            Self::Problem(error) => Self::Problem(gantry_client::diagnose(config, error).await),
            Self::Exit(code) => Self::Exit(code),
        }
    }

    /// Prints the error to stderr and returns the exit code.
    pub fn report(&self) -> u8 {
        match self {
            Self::Problem(error) => {
                print(error);
                EXIT_FAILED
            }
            Self::Exit(code) => *code,
        }
    }
}

/// Prints an error to stderr.
pub fn print(error: &ApiError) {
    output::note_lines(&render(error, style::on_stderr()));
}

/// Formats an error as `error: OBJECT: reason` and `help: hint`.
pub fn render(error: &ApiError, colored: bool) -> String {
    let ApiError {
        object, reason, hint, ..
    } = error;
    let mut text = style::error("error:", colored);
    if !object.is_empty() {
        text.push_str(&format!(" {object}:"));
    }
    text.push_str(&format!(" {reason}\n"));
    if !hint.is_empty() {
        text.push_str(&format!("{} {hint}\n", style::help("help:", colored)));
    }
    text
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Problem(error)
    }
}

impl From<gantry_proto::DecodeError> for Failure {
    fn from(error: gantry_proto::DecodeError) -> Self {
        Self::Problem(error.into())
    }
}

impl From<io::Error> for Failure {
    /// A broken pipe exits silently, as SIGPIPE would.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::Exit(EXIT_BROKEN_PIPE);
        }
        Self::Problem(ApiError::internal("", error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_rendered_with_its_hint() {
        let error = ApiError::not_found("service web", "does not exist").hint("list services with `gantry ps`");
        assert_eq!(
            render(&error, false),
            "error: service web: does not exist\nhelp: list services with `gantry ps`\n"
        );
        assert_eq!(render(&ApiError::internal("", "broke"), false), "error: broke\n");
        assert!(output::escape::for_terminal(&render(&error, true)).contains("\x1b["));
    }
}
