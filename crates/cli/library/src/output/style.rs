//! ANSI colors, used on terminals and controlled by `NO_COLOR`, `CLICOLOR` and `CLICOLOR_FORCE`.

use std::io;

use anstream::{AutoStream, ColorChoice};
use anstyle::AnsiColor::{self, Blue, Cyan, Green, Magenta, Red, Yellow};
use anstyle::Style;
use gantry_diagnostics::{Diagnostic, Source};

use super::escape::{controls, trust_colors};

/// Colors for replica names, distinguishable on both dark and light backgrounds.
const NAME_COLORS: [AnsiColor; 6] = [Cyan, Yellow, Green, Magenta, Blue, Red];

/// Returns whether to use color on stderr.
pub fn on_stderr() -> bool {
    AutoStream::choice(&io::stderr()) != ColorChoice::Never
}

/// Returns whether to use color on stdout.
pub fn on_stdout() -> bool {
    AutoStream::choice(&io::stdout()) != ColorChoice::Never
}

/// Styles an error label.
pub fn error(text: &str, colored: bool) -> String {
    paint(text, Red.on_default().bold(), colored)
}

/// Styles a warning label.
pub fn warning(text: &str, colored: bool) -> String {
    paint(text, Yellow.on_default().bold(), colored)
}

/// Styles a mark of success.
pub fn success(text: &str, colored: bool) -> String {
    paint(text, Green.on_default(), colored)
}

/// Styles a hint label.
pub fn help(text: &str, colored: bool) -> String {
    paint(text, Cyan.on_default().bold(), colored)
}

/// Styles a name, always with the same color for the same name.
pub fn name(text: &str, colored: bool) -> String {
    let sum: usize = text.bytes().map(usize::from).sum();
    paint(text, NAME_COLORS[sum % NAME_COLORS.len()].on_default(), colored)
}

/// Styles the name that is at `index` in a list, so that its neighbors have other colors.
pub fn nth_name(text: &str, index: usize, colored: bool) -> String {
    // Red is left out, because it would look like an error.
    let colors = &NAME_COLORS[..NAME_COLORS.len() - 1];
    let style = colors[index % colors.len()].on_default();
    let is_bold = index / colors.len() % 2 == 1;
    paint(text, if is_bold { style.bold() } else { style }, colored)
}

/// Renders diagnostics with their source lines.
pub fn diagnostics(diagnostics: &[Diagnostic], sources: &[Source], colored: bool) -> String {
    let text = gantry_diagnostics::render(diagnostics, sources, colored);
    // The renderer has replaced the ESC characters of messages and source lines.
    if colored { trust_colors(&text) } else { text }
}

fn paint(text: &str, style: Style, colored: bool) -> String {
    if colored {
        trust_colors(&format!("{style}{}{style:#}", controls(text)))
    } else {
        text.to_string()
    }
}
