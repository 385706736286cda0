//! The kinds of progress output, and lines that report the state of a wait.

use clap::ValueEnum;

/// `--progress`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Use tty on a terminal, otherwise plain
    #[default]
    Auto,
    /// Print all output line by line
    Plain,
    /// Show an interactive display of running steps
    Tty,
    /// Print events as JSON lines
    #[value(alias = "json")]
    Rawjson,
    /// Suppress progress output
    Quiet,
}
