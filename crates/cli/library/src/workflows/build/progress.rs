//! Build progress output, human-readable or JSON.
//!
//! **Invariant:** all output goes to stderr and has no effect on the build.

use std::collections::{BTreeMap, VecDeque};

use gantry_model::build::BuildEvent;
use gantry_model::{ByteSize, DurationMs, Timestamp};

use crate::output;
use crate::output::progress::{LastingLines, Mode};
use crate::output::screen::{Screen, sanitize};
use crate::terminal;

/// Number of output lines shown on a terminal for a running command.
const LIVE_LINES: usize = 6;

/// Number of output lines retained per command, to be shown if it fails.
const RETAINED_LINES: usize = 60;

/// A longer line of output is split, so that a command that prints no newline does not fill the memory.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Interval between transfer progress lines in plain mode.
const TRANSFER_INTERVAL: DurationMs = DurationMs(2000);

/// Maximum word length in a transfer's name: `sha256:` and twelve digits are enough to identify a layer.
const TRANSFER_NAME_MAX: usize = 19;

/// How much of a build is shown. The output of a failed step always is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Every step, in this mode.
    Steps(Mode),
    /// On a terminal, the running steps, which leave nothing behind. Otherwise only the titles of slow steps.
    Brief,
}

/// The step at which a build failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedStep {
    /// `[build 2/5] RUN make`
    pub title: String,
    /// The 1-based Dockerfile line.
    pub line: Option<u32>,
    /// The cause of the failure.
    pub reason: String,
    /// A hint for the user.
    pub hint: String,
}

#[derive(Debug, Default)]
struct Step {
    /// The 1-based display number, in order of announcement. Ids are only used as keys.
    number: usize,
    title: String,
    line: Option<u32>,
    /// Start time on the node's clock.
    started_at: Option<Timestamp>,
    /// Start time on the local clock.
    began: DurationMs,
    running: bool,
    shown: bool,
    /// The last output line, not yet terminated.
    partial: Vec<u8>,
    lines: VecDeque<String>,
    /// Transfers by name: bytes done, total bytes, and the time of the last report.
    transfers: BTreeMap<String, (u64, u64, DurationMs)>,
}

enum Style {
    Plain { last: Option<u32> },
    Live(Screen),
    BriefLive(Screen),
    BriefPlain(LastingLines),
    Json,
    Quiet,
}

/// Tracks and displays the progress of a build.
pub struct Progress {
    style: Style,
    steps: BTreeMap<u32, Step>,
    done: usize,
    failed: Option<FailedStep>,
    warnings: Vec<(String, String, u32)>,
    /// Finished lines to print above the live area on the next redraw.
    pending: Vec<String>,
    began: Option<DurationMs>,
}

impl Progress {
    /// Creates an empty display.
    pub fn new(detail: Detail) -> Self {
        let style = match detail {
            Detail::Brief if terminal::stderr_is_tty() => Style::BriefLive(Screen::default()),
            Detail::Brief => Style::BriefPlain(LastingLines::default()),
            Detail::Steps(Mode::Auto) if terminal::stderr_is_tty() => Style::Live(Screen::default()),
            Detail::Steps(Mode::Tty) => Style::Live(Screen::default()),
            Detail::Steps(Mode::Auto | Mode::Plain) => Style::Plain { last: None },
            Detail::Steps(Mode::Rawjson) => Style::Json,
            Detail::Steps(Mode::Quiet) => Style::Quiet,
        };
        Self {
            style,
            steps: BTreeMap::new(),
            done: 0,
            failed: None,
            warnings: Vec::new(),
            pending: Vec::new(),
            began: None,
        }
    }

    /// Returns whether the display needs periodic redraws.
    pub const fn is_live(&self) -> bool {
        matches!(self.style, Style::Live(_) | Style::BriefLive(_) | Style::BriefPlain(_))
    }

    /// Returns the failed step, if any.
    pub fn failed(&self) -> Option<FailedStep> {
        self.failed.clone()
    }

    /// Handles a build event.
    pub fn apply(&mut self, event: BuildEvent, now: DurationMs) {
        self.began.get_or_insert(now);
        if matches!(self.style, Style::Json) {
            let json = serde_json::to_string(&event).expect("event serializes to JSON");
            output::note(&json);
        }
        match event {
            BuildEvent::Step { id, title, line } => {
                let step = self.step(id);
                step.title = title;
                step.line = line;
            }
            BuildEvent::Started { id, at } => {
                let step = self.step(id);
                step.started_at = Some(at);
                step.began = now;
                step.running = true;
                self.show_title(id);
            }
            BuildEvent::Progress {
                id,
                what,
                current,
                total,
            } => self.transfer(id, what, (current, total), now),
            BuildEvent::Log { id, data, .. } => self.log(id, &data.0, now),
            BuildEvent::Done { id, at, cached } => self.end(id, at, cached, now),
            BuildEvent::Failed { id, at, reason, .. } => self.fail(id, at, reason, now),
            BuildEvent::Warning { rule, message, line } => {
                let warning = (rule, message, line);
                if !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }
        }
        if !self.pending.is_empty() {
            self.redraw(now);
        }
    }

    fn step(&mut self, id: u32) -> &mut Step {
        let number = self.steps.len() + 1;
        self.steps.entry(id).or_insert_with(|| Step {
            number,
            ..Step::default()
        })
    }

    fn number(&self, id: u32) -> usize {
        self.steps.get(&id).map_or(0, |step| step.number)
    }

    fn show_title(&mut self, id: u32) {
        let Some(step) = self.steps.get_mut(&id) else { return };
        if std::mem::replace(&mut step.shown, true) {
            return;
        }
        let line = format!("#{} {}", step.number, step.title);
        self.plain_line(id, &line);
    }

    fn transfer(&mut self, id: u32, what: String, (current, total): (u64, u64), now: DurationMs) {
        let Some(step) = self.steps.get_mut(&id) else { return };
        let before = step.transfers.get(&what).copied();
        let is_new = before.is_none_or(|(before, of, _)| (before, of) != (current, total));
        let reported_at = before.map(|(_, _, reported_at)| reported_at);
        let is_late = reported_at.is_none_or(|reported_at| now.saturating_sub(reported_at) >= TRANSFER_INTERVAL);
        let is_due = is_new && (is_late || current == total);
        let reported_at = if is_due { now } else { reported_at.unwrap_or(now) };
        let line = format!("#{} {}", step.number, transfer_line(&what, current, total));
        step.transfers.insert(what, (current, total, reported_at));
        if is_due {
            self.plain_line(id, &line);
        }
    }

    fn log(&mut self, id: u32, data: &[u8], now: DurationMs) {
        let Some(step) = self.steps.get_mut(&id) else { return };
        let mut lines = Vec::new();
        for &byte in data {
            if byte != b'\n' {
                step.partial.push(byte);
            }
            if byte == b'\n' || step.partial.len() == LINE_BYTES_MAX {
                lines.push(sanitize(&std::mem::take(&mut step.partial)));
            }
        }
        let since = now.saturating_sub(step.began);
        for line in lines {
            self.keep_line(id, line, since);
        }
    }

    fn keep_line(&mut self, id: u32, line: String, since: DurationMs) {
        let shown = format!("#{} {} {line}", self.number(id), seconds(since, 3));
        if let Some(step) = self.steps.get_mut(&id) {
            step.lines.push_back(line);
            if step.lines.len() > RETAINED_LINES {
                step.lines.pop_front();
            }
        }
        self.plain_line(id, &shown);
    }

    /// Emits the last output line of a command, which may lack a newline.
    fn flush(&mut self, id: u32, now: DurationMs) {
        let Some(step) = self.steps.get_mut(&id) else { return };
        let rest = std::mem::take(&mut step.partial);
        let since = now.saturating_sub(step.began);
        if !rest.is_empty() {
            self.keep_line(id, sanitize(&rest), since);
        }
    }

    fn end(&mut self, id: u32, at: Timestamp, cached: bool, now: DurationMs) {
        self.flush(id, now);
        self.show_title(id);
        self.done += 1;
        let Some(step) = self.steps.get_mut(&id) else { return };
        step.running = false;
        let elapsed = step.started_at.map_or(DurationMs::ZERO, |started| at.since(started));
        let title = step.title.clone();
        let (word, mark) = if cached {
            ("CACHED".to_string(), "CACHED ")
        } else {
            (format!("DONE {}", seconds(elapsed, 1)), "")
        };
        self.plain_line(id, &format!("#{} {word}", self.number(id)));
        self.live_line(format!(" => {mark}{title}"), elapsed);
    }

    fn fail(&mut self, id: u32, at: Timestamp, reason: String, now: DurationMs) {
        self.flush(id, now);
        self.show_title(id);
        let Some(step) = self.steps.get_mut(&id) else { return };
        step.running = false;
        let elapsed = step.started_at.map_or(DurationMs::ZERO, |started| at.since(started));
        let failed = FailedStep {
            title: step.title.clone(),
            line: step.line,
            reason: reason.clone(),
            hint: String::new(),
        };
        self.plain_line(id, &format!("#{} ERROR: {reason}", self.number(id)));
        self.live_line(format!(" => ERROR {}", failed.title), elapsed);
        // Later failures follow from the first. They replace it only to add a missing line number.
        let knows_line = |first: &FailedStep| first.line.is_none() && first.reason == failed.reason;
        if self.failed.as_ref().is_none_or(knows_line) {
            self.failed = Some(failed);
        }
    }

    fn plain_line(&mut self, id: u32, line: &str) {
        if let Style::Plain { last } = &mut self.style {
            if last.is_some_and(|last| last != id) {
                output::note("");
            }
            *last = Some(id);
            output::note(line);
        }
    }

    fn live_line(&mut self, line: String, elapsed: DurationMs) {
        if matches!(self.style, Style::Live(_)) {
            self.pending.push(format!("{line}  {}", seconds(elapsed, 1)));
        }
    }

    /// Redraws the live area.
    pub fn redraw(&mut self, now: DurationMs) {
        let live = self.live_lines(now);
        let done = std::mem::take(&mut self.pending);
        match &mut self.style {
            Style::Live(screen) | Style::BriefLive(screen) => screen.draw(&done, &live),
            Style::BriefPlain(lasting) => {
                let running = self.steps.values().filter(|step| step.running);
                let titles = running.map(|step| format!(" => {}", step.title)).collect();
                lasting.update(titles, now).iter().for_each(|title| output::note(title));
            }
            Style::Plain { .. } | Style::Json | Style::Quiet => {}
        }
    }

    fn live_lines(&self, now: DurationMs) -> Vec<String> {
        let running: Vec<&Step> = self.steps.values().filter(|step| step.running).collect();
        let since = self.began.map_or(DurationMs::ZERO, |began| now.saturating_sub(began));
        let mut lines = vec![format!(
            "building {}/{}  {}",
            self.done,
            self.steps.len(),
            seconds(since, 1)
        )];
        for step in running {
            lines.push(format!(
                " => {}  {}",
                step.title,
                seconds(now.saturating_sub(step.began), 1)
            ));
            let open = step
                .transfers
                .iter()
                .filter(|(_, (current, total, _))| current < total || *total == 0);
            lines.extend(
                open.map(|(what, (current, total, _))| format!(" => => {}", transfer_line(what, *current, *total))),
            );
            let skipped = step.lines.len().saturating_sub(LIVE_LINES);
            lines.extend(step.lines.iter().skip(skipped).map(|line| format!(" => => # {line}")));
        }
        lines
    }

    /// Clears the live area, then prints the last output lines of the failed step and all warnings.
    pub fn finish(mut self) {
        let done = std::mem::take(&mut self.pending);
        if let Style::Live(screen) | Style::BriefLive(screen) = &mut self.style {
            screen.draw(&done, &[]);
        }
        if let Some(failed) = &self.failed
            && !matches!(self.style, Style::Json | Style::Plain { .. })
            && let Some(step) = self.steps.values().find(|step| step.title == failed.title)
            && !step.lines.is_empty()
        {
            output::note(&format!("------\n > {}:", failed.title));
            step.lines.iter().for_each(|line| output::note(line));
            output::note("------");
        }
        if matches!(self.style, Style::Json | Style::Quiet) {
            return;
        }
        self.warnings.sort_by_key(|(_, _, line)| *line);
        for (rule, message, line) in &self.warnings {
            let location = if *line == 0 {
                String::new()
            } else {
                format!(" (line {line})")
            };
            let rule = if rule.is_empty() {
                String::new()
            } else {
                format!("{rule}: ")
            };
            output::warn(&format!("{rule}{message}{location}"));
        }
    }
}

fn seconds(duration: DurationMs, places: usize) -> String {
    let unit = if places == 1 { "s" } else { "" };
    format!("{:.places$}{unit}", duration.0 as f64 / 1000.0)
}

fn transfer_line(what: &str, current: u64, total: u64) -> String {
    let short = |word: &str| word.chars().take(TRANSFER_NAME_MAX).collect::<String>();
    let what = what.split(' ').map(short).collect::<Vec<_>>().join(" ");
    match total {
        0 => format!("{what} {}", ByteSize(current)),
        total => format!("{what} {} / {}", ByteSize(current), ByteSize(total)),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Bytes64;

    use super::*;

    fn step(id: u32, title: &str) -> BuildEvent {
        BuildEvent::Step {
            id,
            title: title.to_string(),
            line: Some(7),
        }
    }

    fn log(id: u32, text: &str) -> BuildEvent {
        BuildEvent::Log {
            id,
            stream: 1,
            data: Bytes64(text.as_bytes().to_vec()),
        }
    }

    fn progress(mode: Mode, events: Vec<BuildEvent>) -> Progress {
        let mut progress = Progress::new(Detail::Steps(mode));
        for (index, event) in events.into_iter().enumerate() {
            progress.apply(event, DurationMs(index as u64 * 1000));
        }
        progress
    }

    #[test]
    fn output_without_a_newline_is_not_kept_whole() {
        let text = "x".repeat(LINE_BYTES_MAX + 3);
        let shown = progress(Mode::Quiet, vec![step(0, "RUN make"), log(0, &text)]);
        assert_eq!(shown.steps[&0].partial, b"xxx");
        assert_eq!(shown.steps[&0].lines.len(), 1);
    }

    #[test]
    fn running_step_shows_its_last_lines() {
        let text: String = (0..10).map(|number| format!("line {number}\n")).collect();
        let mut shown = progress(
            Mode::Quiet,
            vec![
                step(0, "[1/2] FROM a"),
                step(1, "[2/2] RUN make"),
                BuildEvent::Started {
                    id: 1,
                    at: Timestamp(5),
                },
                log(1, &text),
                log(1, "half"),
                BuildEvent::Progress {
                    id: 1,
                    what: "layer".to_string(),
                    current: 1 << 20,
                    total: 2 << 20,
                },
            ],
        );
        let lines = shown.live_lines(DurationMs(7000));
        assert_eq!(lines[..2], ["building 0/2  7.0s", " => [2/2] RUN make  5.0s"]);
        assert!(lines[2].contains("layer") && lines[2].contains('/'));
        assert_eq!(lines.len(), 3 + LIVE_LINES);
        assert_eq!(lines.last().map(String::as_str), Some(" => => # line 9"));
        shown.apply(
            BuildEvent::Done {
                id: 1,
                at: Timestamp(2005),
                cached: false,
            },
            DurationMs(8000),
        );
        assert_eq!(shown.live_lines(DurationMs(9000)), ["building 1/2  9.0s"]);
        assert_eq!(shown.steps[&1].lines.back().map(String::as_str), Some("half"));
    }

    #[test]
    fn first_failure_is_reported() {
        let fail = |id, reason: &str| BuildEvent::Failed {
            id,
            at: Timestamp(9),
            reason: reason.to_string(),
            exit_code: Some(2),
        };
        let shown = progress(
            Mode::Quiet,
            vec![
                step(0, "RUN a"),
                step(1, "RUN b"),
                fail(1, "exit code 2"),
                fail(0, "stopped"),
            ],
        );
        let failed = shown.failed().expect("a failure");
        assert_eq!(
            (failed.title.as_str(), failed.line, failed.reason.as_str()),
            ("RUN b", Some(7), "exit code 2")
        );
    }

    #[test]
    fn steps_are_numbered_in_arrival_order() {
        // Steps that the agent adds after the build have descending ids.
        let pushing = BuildEvent::Started {
            id: u32::MAX,
            at: Timestamp(1),
        };
        let shown = progress(
            Mode::Plain,
            vec![
                step(0, "FROM a"),
                step(u32::MAX, "pushing a"),
                pushing,
                log(u32::MAX, "x\n"),
            ],
        );
        assert_eq!((shown.number(0), shown.number(u32::MAX)), (1, 2));
    }

    #[test]
    fn retained_output_is_limited() {
        let text: String = (0..1000).map(|number| format!("{number}\n")).collect();
        let shown = progress(Mode::Quiet, vec![step(0, "RUN x"), log(0, &text)]);
        assert_eq!(shown.steps[&0].lines.len(), RETAINED_LINES);
    }
}
