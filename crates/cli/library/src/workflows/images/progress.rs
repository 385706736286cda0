//! Layer transfer progress: one updating line per layer on a terminal, otherwise one line per phase.

use std::collections::BTreeMap;

use gantry_model::ByteSize;
use gantry_proto::api::TransferProgress;

use crate::output;
use crate::output::screen::Screen;
use crate::terminal;

/// Number of digest characters shown, as in Docker.
const SHORT: usize = 12;

/// Displays the progress of a pull or push on stderr.
pub struct Progress {
    quiet: bool,
    live: bool,
    order: Vec<String>,
    lines: BTreeMap<String, (String, String)>,
    screen: Screen,
}

impl Progress {
    /// Creates a display, which prints nothing if `quiet` is set.
    pub fn new(quiet: bool) -> Self {
        Self {
            quiet,
            live: terminal::stderr_is_tty(),
            order: Vec::new(),
            lines: BTreeMap::new(),
            screen: Screen::default(),
        }
    }

    /// Handles a progress update.
    pub fn show(&mut self, step: &TransferProgress) {
        if self.quiet || step.what.is_empty() {
            return;
        }
        let short = short(&step.what);
        let line = line(&short, step);
        let previous = self.lines.insert(step.what.clone(), (step.phase.clone(), line.clone()));
        if previous.is_none() {
            self.order.push(step.what.clone());
        }
        if self.live {
            let lines: Vec<String> = self.order.iter().map(|what| self.lines[what].1.clone()).collect();
            self.screen.draw(&[], &lines);
        } else if previous.is_none_or(|(phase, _)| phase != step.phase) {
            output::note(&line);
        }
    }
}

fn short(what: &str) -> String {
    match what.strip_prefix("sha256:") {
        Some(hex) => hex.chars().take(SHORT).collect(),
        None => what.to_string(),
    }
}

fn line(short: &str, step: &TransferProgress) -> String {
    let amount = match (step.current, step.total) {
        (_, 0) => String::new(),
        (current, total) if current >= total => format!(" {}", ByteSize(total)),
        (current, total) => format!(" {} of {}", ByteSize(current), ByteSize(total)),
    };
    let detail = if step.message.is_empty() {
        String::new()
    } else {
        format!(": {}", step.message)
    };
    format!("{short:<SHORT$}  {}{amount}{detail}", step.phase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_is_one_line() {
        let mut step = TransferProgress {
            what: format!("sha256:{}", "ab".repeat(32)),
            phase: "downloading".to_string(),
            current: 1 << 20,
            total: 4 << 20,
            ..TransferProgress::default()
        };
        let shown = short(&step.what);
        assert_eq!(shown, "abababababab");
        assert!(
            line(&shown, &step).starts_with("abababababab  downloading 1"),
            "{}",
            line(&shown, &step)
        );
        step.message = "429".to_string();
        assert!(line(&shown, &step).ends_with(": 429"));
    }
}
