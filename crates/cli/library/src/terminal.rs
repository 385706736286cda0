//! Terminal detection, terminal size, and a raw mode guard.

use gantry_model::ApiError;
use gantry_proto::api::TerminalSize;
use rustix::stdio;
use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};

/// Returns whether stdin is a terminal.
pub fn stdin_is_tty() -> bool {
    isatty(stdio::stdin())
}

/// Returns whether stdout is a terminal.
pub fn stdout_is_tty() -> bool {
    isatty(stdio::stdout())
}

/// Returns whether stderr is a terminal.
pub fn stderr_is_tty() -> bool {
    isatty(stdio::stderr())
}

/// Returns the terminal size, if there is a terminal.
pub fn size() -> Option<TerminalSize> {
    let size = tcgetwinsize(stdio::stdout())
        .or_else(|_| tcgetwinsize(stdio::stdin()))
        .ok()?;
    Some(TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// A guard that keeps the terminal in raw mode and restores the previous mode on drop.
pub struct RawMode {
    original: Termios,
}

impl RawMode {
    /// Switches stdin to raw mode.
    ///
    /// # Errors
    /// Fails if stdin is not a terminal.
    pub fn enter() -> std::io::Result<Self> {
        let original = tcgetattr(stdio::stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(stdio::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { original })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // The terminal may already be closed, in which case there is nothing to restore.
        let _ = tcsetattr(stdio::stdin(), OptionalActions::Now, &self.original);
    }
}

/// Fails if a process is to get input from a TTY, but stdin is no terminal.
pub fn require_stdin(is_required: bool) -> Result<(), ApiError> {
    if is_required && !stdin_is_tty() {
        return Err(ApiError::invalid("standard input", "is not a terminal").hint("remove -t"));
    }
    Ok(())
}
