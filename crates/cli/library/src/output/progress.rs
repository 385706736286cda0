//! The kinds of progress output, and lines that report the state of a wait.

use std::collections::BTreeMap;

use clap::ValueEnum;
use gantry_model::DurationMs;

use super::note;
use super::screen::Screen;
use crate::terminal;

/// How long a state must last to be worth a line in a log. A shorter one is not what the user is waiting for.
const LASTING: DurationMs = DurationMs(2000);

/// `--progress`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Use tty on a terminal, otherwise plain; a deployment shows only its results and what takes time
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

/// Selects the status lines for output that cannot be redrawn: those that last for a while, once each.
#[derive(Debug, Default)]
pub struct LastingLines {
    /// The current lines, with the time since when each that has not been selected yet is current.
    current: BTreeMap<String, Option<DurationMs>>,
}

impl LastingLines {
    /// Replaces the lines, and returns those that are due.
    pub fn update(&mut self, lines: Vec<String>, now: DurationMs) -> Vec<String> {
        let mut earlier = std::mem::take(&mut self.current);
        let mut due = Vec::new();
        for line in lines {
            let mut since = earlier.remove(&line).unwrap_or(Some(now));
            if since.take_if(|since| now.saturating_sub(*since) >= LASTING).is_some() {
                due.push(line.clone());
            }
            self.current.insert(line, since);
        }
        due
    }

    /// Returns those of the final lines that have not been selected yet.
    pub fn finish(&mut self, mut lines: Vec<String>) -> Vec<String> {
        lines.retain(|line| self.current.insert(line.clone(), None) != Some(None));
        lines
    }

    /// Returns whether a line will become due without a change.
    pub fn has_pending(&self) -> bool {
        self.current.values().any(Option::is_some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_and_final_lines_are_selected_and_each_once() {
        let lines = |text: &str| text.split_whitespace().map(String::from).collect::<Vec<_>>();
        let mut lasting = LastingLines::default();
        for (now, current, due) in [
            (0, "pulling brief", ""),
            (1500, "pulling starting", ""),
            (2000, "pulling starting", "pulling"),
            (3500, "pulling starting", "starting"),
            (9000, "pulling starting", ""),
        ] {
            assert_eq!(lasting.update(lines(current), DurationMs(now)), lines(due), "{now}");
        }
        assert!(!lasting.has_pending());
        assert_eq!(lasting.finish(lines("pulling ready")), ["ready"]);
    }
}
