//! The progress of a command: one line per service, redrawn on a terminal. Otherwise a line is printed if it is a result or lasts,
//! and with `--progress plain` whenever it changes.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, System};
use gantry_model::{DurationMs, Name};
use serde_json::json;

use crate::output::progress::{LastingLines, Mode};
use crate::output::screen::Screen;
use crate::output::{self, style};
use crate::terminal;
use crate::workflows::report::with_context;

/// Interval between redraws on a terminal while nothing changes.
pub const FRAME: DurationMs = DurationMs(100);

const SPINNER: [&str; 10] = ["⠋", "⠙", "⠹", "⠸", "⠼", "⠴", "⠦", "⠧", "⠇", "⠏"];

/// How far a command is with one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// A word such as `Starting`, and what the service waits for.
    Working(&'static str, String),
    /// A word such as `Started`.
    Done(&'static str),
    /// Like `Done`, with what is wrong.
    Warned(&'static str, String),
    /// The service will not reach the goal, for this reason.
    Failed(String),
}

impl Progress {
    /// Returns whether the service has reached the goal.
    pub const fn is_done(&self) -> bool {
        matches!(self, Self::Done(_) | Self::Warned(..))
    }

    /// Returns whether the service will not reach the goal.
    pub const fn is_failed(&self) -> bool {
        matches!(self, Self::Failed(_))
    }

    /// Returns the status, the text and the details, as in Compose's JSON output.
    fn words(&self) -> (&'static str, &'static str, &str) {
        match self {
            Self::Working(text, details) => ("Working", *text, details.as_str()),
            Self::Done(text) => ("Done", *text, ""),
            // The details follow as a warning.
            Self::Warned(text, _) => ("Warning", *text, ""),
            Self::Failed(_) => ("Error", "Error", ""),
        }
    }
}

/// How long a service may stay in one state before the user is referred to its explanation. That is twice the trial of a quiet service,
/// and far less than the progress deadline, after which a report would follow.
const STALLED_AFTER: DurationMs = DurationMs::secs(60);

/// Writes progress to stderr.
pub struct Display {
    mode: Mode,
    namespace: String,
    screen: Screen,
    /// The lines of the unfinished services, for [`Mode::Auto`].
    lasting: LastingLines,
    began: DurationMs,
    /// The progress of each service, and the time that had elapsed when it last changed.
    shown: BTreeMap<Name, (Progress, DurationMs)>,
    /// The services for which the user has been referred to `gantry explain`.
    referred: BTreeSet<Name>,
}

impl Display {
    /// Creates an empty display.
    pub fn new(mode: Mode, namespace: &str) -> Self {
        let mode = match mode {
            Mode::Auto if terminal::stderr_is_tty() => Mode::Tty,
            Mode::Auto | Mode::Tty | Mode::Plain | Mode::Rawjson | Mode::Quiet => mode,
        };
        Self {
            mode,
            namespace: namespace.to_string(),
            screen: Screen::default(),
            lasting: LastingLines::default(),
            began: System.monotonic(),
            shown: BTreeMap::new(),
            referred: BTreeSet::new(),
        }
    }

    /// Returns whether the progress must be shown again after every [`FRAME`], even if it has not changed.
    pub fn depends_on_time(&self) -> bool {
        self.mode == Mode::Tty || self.lasting.has_pending() || self.may_stall().next().is_some()
    }

    /// Returns the unfinished services that [`Self::refer_stalled`] has not named yet, with the time of their last change.
    fn may_stall(&self) -> impl Iterator<Item = (&Name, DurationMs)> {
        let shows_hints = matches!(self.mode, Mode::Auto | Mode::Tty);
        self.shown.iter().filter_map(move |(name, (progress, changed))| {
            let is_open = matches!(progress, Progress::Working(..)) && !self.referred.contains(name);
            (shows_hints && is_open).then_some((name, *changed))
        })
    }

    /// Returns a line for each service that has just stalled. A progress line has no room for the whole reason, or for a remedy.
    fn refer_stalled(&mut self, elapsed: DurationMs) -> Vec<String> {
        let stalled: Vec<Name> = self
            .may_stall()
            .filter(|(_, changed)| elapsed.saturating_sub(*changed) >= STALLED_AFTER)
            .map(|(name, _)| name.clone())
            .collect();
        let namespace = &self.namespace;
        let lines = stalled
            .iter()
            .map(|name| with_context(&format!("still waiting; see `gantry explain {namespace}/{name}`")))
            .collect();
        self.referred.extend(stalled);
        lines
    }

    /// Shows the current progress. The last call must have `is_final` set.
    pub fn show(&mut self, all: &BTreeMap<Name, Progress>, is_final: bool) {
        let elapsed = System.monotonic().saturating_sub(self.began);
        for (name, progress) in all {
            if self.shown.get(name).is_none_or(|(shown, _)| shown != progress) {
                self.print(name, progress);
                self.shown.insert(name.clone(), (progress.clone(), elapsed));
            }
        }
        let referrals = self.refer_stalled(elapsed);
        if self.mode == Mode::Auto {
            referrals.iter().for_each(|line| output::note(line));
            let working = all
                .iter()
                .filter(|(_, progress)| matches!(progress, Progress::Working(..)));
            let lines = working
                .map(|(name, progress)| self.plain_line(name, progress))
                .collect();
            self.lasting
                .update(lines, elapsed)
                .iter()
                .for_each(|line| output::note(line));
        }
        if self.mode == Mode::Tty {
            let lines = self.lines(elapsed, style::on_stderr());
            match is_final {
                true => self.screen.draw(&lines, &[]),
                false => self.screen.draw(&referrals, &lines),
            }
        }
    }

    fn print(&self, name: &Name, progress: &Progress) {
        match self.mode {
            Mode::Auto if matches!(progress, Progress::Working(..)) => {}
            Mode::Auto | Mode::Plain => output::note(&self.plain_line(name, progress)),
            Mode::Rawjson => {
                let id = format!("Service {}-{name}", self.namespace);
                let (status, text, details) = progress.words();
                output::note(&json!({ "id": id, "status": status, "text": text, "details": details }).to_string());
            }
            Mode::Tty | Mode::Quiet => {}
        }
    }

    fn plain_line(&self, name: &Name, progress: &Progress) -> String {
        let (_, text, details) = progress.words();
        let line = format!(" Service {}-{name} {text} {details}", self.namespace);
        line.trim_end().to_string()
    }

    fn lines(&self, elapsed: DurationMs, colored: bool) -> Vec<String> {
        let width = self.shown.keys().map(|name| name.as_str().len()).max().unwrap_or(0);
        let frame = usize::try_from(elapsed.0 / FRAME.0).unwrap_or(0) % SPINNER.len();
        let line = |(name, (progress, changed)): (&Name, &(Progress, DurationMs))| {
            let (mark, time) = match progress {
                Progress::Working(..) => (style::warning(SPINNER[frame], colored), elapsed.0),
                Progress::Done(_) => (style::success("✔", colored), changed.0),
                Progress::Warned(..) => (style::warning("!", colored), changed.0),
                Progress::Failed(_) => (style::error("✘", colored), changed.0),
            };
            let namespace = &self.namespace;
            let name = name.as_str();
            let (_, text, details) = progress.words();
            let seconds = time / 1000;
            let tenths = time % 1000 / 100;
            let line = format!(" {mark} Service {namespace}-{name:width$}  {text:8} {seconds:3}.{tenths}s  {details}");
            line.trim_end().to_string()
        };
        self.shown.iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_stays_in_one_state_is_referred_to_its_explanation_once() {
        let mut display = Display::new(Mode::Tty, "shop");
        let working = Progress::Working("Starting", "db.1 keeps running: can_stop failed".to_string());
        for (name, progress) in [("db", working), ("web", Progress::Done("Healthy"))] {
            let name = Name::new(name).expect("the name is valid");
            display.shown.insert(name, (progress, DurationMs::secs(10)));
        }
        assert!(display.refer_stalled(DurationMs::secs(69)).is_empty());
        assert_eq!(
            display.refer_stalled(DurationMs::secs(70)),
            ["still waiting; see `gantry explain shop/db`"]
        );
        assert!(display.refer_stalled(DurationMs::secs(200)).is_empty());
    }
}
