//! Opens links in the user's browser.

use std::ffi::{OsStr, OsString};
use std::process::Stdio;

use tokio::process::Command;

use crate::output;

/// Returns the program that opens links; `None` without a desktop.
pub fn program() -> Option<OsString> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY"));
    let default = match cfg!(target_os = "macos") {
        true => Some("open"),
        false => desktop.map(|_| "xdg-open"),
    };
    variable("BROWSER").or_else(|| default.map(OsString::from))
}

/// Opens a link that has also been printed. Other local users can read it in the command line.
pub fn open(program: &OsStr, link: &str) {
    let mut command = Command::new(program);
    command.arg(link);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // In its own process group, the browser survives Ctrl-C.
    if let Err(error) = command.process_group(0).spawn() {
        let program = program.to_string_lossy();
        let reason = error.kind();
        output::warn(&format!("failed to run {program}: {reason}; open the link manually"));
    }
}
