//! The kinds of progress output, and lines that report the state of a wait.

use clap::ValueEnum;

use super::note;
use super::screen::Screen;
use crate::terminal;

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

/// Status lines that are printed when they change.
#[derive(Debug, Default)]
pub struct StatusLines {
    screen: Option<Screen>,
    shown: Vec<String>,
    /// Whether nothing is printed.
    pub is_quiet: bool,
}

impl StatusLines {
    /// Returns lines that are redrawn in place on a terminal.
    pub fn live() -> Self {
        Self {
            screen: terminal::stderr_is_tty().then(Screen::default),
            ..Self::default()
        }
    }

    /// Replaces the lines.
    pub fn show(&mut self, lines: &[String]) {
        if self.is_quiet || lines == self.shown {
            return;
        }
        if let Some(screen) = &mut self.screen {
            screen.draw(&[], lines);
        } else {
            for line in lines.iter().filter(|line| !self.shown.contains(line)) {
                note(line);
            }
        }
        self.shown = lines.to_vec();
    }
}
