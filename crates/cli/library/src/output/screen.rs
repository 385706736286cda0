//! The live area of a terminal: finished lines scroll up, and unfinished ones are redrawn at the bottom.

use std::io;

use super::{emit_bytes, escape, note_bytes};

/// Row count used when the terminal size is unknown.
const ROWS_DEFAULT: usize = 24;
/// Column count used when the terminal size is unknown.
const COLUMNS_DEFAULT: usize = 80;

/// A terminal with a redrawable area at the bottom.
#[derive(Debug, Default)]
pub struct Screen {
    drawn: usize,
}

impl Screen {
    /// Prints `done` permanently, then redraws `live` below it.
    pub fn draw(&mut self, done: &[String], live: &[String]) {
        let (rows, columns) = size();
        let mut text = String::new();
        if self.drawn > 0 {
            text.push_str(&format!("\x1b[{}A\r\x1b[J", self.drawn));
        }
        for line in done {
            text.push_str(&truncate(&escape::for_terminal(line), columns));
            text.push('\n');
        }
        let shown = &live[..live.len().min(rows.saturating_sub(1))];
        for line in shown {
            text.push_str(&truncate(&escape::for_terminal(line), columns));
            text.push('\n');
        }
        self.drawn = shown.len();
        // Ignore errors in case stderr is closed.
        let _ = note_bytes(text.as_bytes());
    }
}

/// Replaces the unfinished last line of stderr. An empty text clears it.
pub fn replace_line(text: &str) {
    // Ignore errors in case stderr is closed.
    let _ = note_bytes(format!("\r\x1b[K{}", escape::for_terminal(text)).as_bytes());
}

/// Clears the terminal on stdout.
///
/// # Errors
/// Fails on a write error.
pub fn clear() -> io::Result<()> {
    emit_bytes(b"\x1b[H\x1b[2J")
}

fn size() -> (usize, usize) {
    let size = rustix::termios::tcgetwinsize(rustix::stdio::stderr());
    let (rows, columns) = size.map_or((0, 0), |size| (size.ws_row.into(), size.ws_col.into()));
    let or = |value: usize, default: usize| if value == 0 { default } else { value };
    (or(rows, ROWS_DEFAULT), or(columns, COLUMNS_DEFAULT))
}

/// Fits a text into one row. A redraw moves up by the number of lines, so a further row would stay behind in each frame.
fn truncate(text: &str, columns: usize) -> String {
    // The output of a container's command, which a status may quote, often has several lines.
    let line = text.replace(['\n', '\t'], " ");
    if line.chars().count() < columns {
        return line;
    }
    let mut cut: String = line.chars().take(columns.saturating_sub(2)).collect();
    cut.push('…');
    cut
}

/// Strips control characters and escape sequences from command output.
pub fn sanitize(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    // A carriage return restarts the line, as in progress bars.
    let text = text.trim_end_matches('\r').rsplit('\r').next().unwrap_or_default();
    let mut shown = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\x1b' if characters.peek() == Some(&'[') => {
                // A control sequence ends with a final byte in 0x40..=0x7e (ECMA-48).
                characters.next();
                for next in characters.by_ref() {
                    if ('\x40'..='\x7e').contains(&next) {
                        break;
                    }
                }
            }
            '\t' => shown.push_str("    "),
            other if other.is_control() => {}
            other => shown.push(other),
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_sequences_are_stripped() {
        for (bytes, expected) in [
            (&b"plain"[..], "plain"),
            (b"\x1b[31mred\x1b[0m \x1b[2Kx", "red x"),
            (b"10%\r20%\r30%", "30%"),
            (b"end\r", "end"),
            (b"a\tb\x07", "a    b"),
            (b"\xff", "\u{fffd}"),
            (b"\x1b[", ""),
        ] {
            assert_eq!(sanitize(bytes), expected);
        }
    }

    #[test]
    fn long_lines_are_truncated() {
        assert_eq!(truncate("abcdef", 5), "abc…");
        assert_eq!(truncate("abc", 5), "abc");
        assert_eq!(truncate("failed\n\tretry", 80), "failed  retry");
    }
}
