//! Error logging to standard error and to the caller's log file, in the requested format.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use gantry_env::{Env, System};
use serde_json::json;

use crate::OciError;

/// Returns the current time in RFC 3339 format.
#[must_use]
pub fn now() -> String {
    let milliseconds = i64::try_from(System.now().0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(milliseconds)
        .unwrap_or_default()
        .to_string()
}

/// The log format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// JSON lines, as read by containerd.
    Json,
}

/// The logging options given by the caller.
#[derive(Debug, Clone, Default)]
pub struct Log {
    /// The log file; `None` logs only to standard error.
    pub path: Option<PathBuf>,
    /// The log file's format.
    pub format: LogFormat,
}

impl Log {
    /// Logs the error of a failed command.
    pub fn error(&self, error: &OciError) {
        eprintln!("gantry-oci: {error}");
        let Some(path) = &self.path else { return };
        let time = now();
        let line = match self.format {
            LogFormat::Json => {
                json!({"level": "error", "msg": error.to_string(), "time": time.to_string()}).to_string()
            }
            LogFormat::Text => format!("time=\"{time}\" level=error msg={:?}", error.to_string()),
        };
        let opened = File::options().create(true).append(true).open(path);
        if let Err(error) = opened.and_then(|mut file| writeln!(file, "{line}")) {
            eprintln!("gantry-oci: failed to write log {}: {error}", path.display());
        }
    }
}
