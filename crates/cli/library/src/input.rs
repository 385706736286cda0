//! Forwards stdin to a container process and detects the detach key sequence (`ctrl-p,ctrl-q`, or `--detach-keys`).

use std::io::Read;

pub use gantry_docker::detach_keys::{DEFAULT_DETACH_KEYS, DetachKeys};
use gantry_proto::api::TerminalSize;

/// Size of the read buffer: four pipe buffer pages.
const INPUT_BYTES: usize = 16 * 1024;

/// An event for a container process.
#[derive(Debug)]
pub enum InputEvent {
    /// Data for the process.
    Bytes(Vec<u8>),
    /// End of input.
    End,
    /// The user typed the detach sequence.
    Detach,
    /// The terminal has a new size.
    Resize(TerminalSize),
    /// This process has received a signal.
    Signal(i32),
}

/// Forwards stdin until it ends, the user detaches, or `on_event` returns false. Must run on its own thread, because a
/// terminal read cannot be cancelled.
pub fn forward_stdin(mut keys: DetachKeys, mut on_event: impl FnMut(InputEvent) -> bool) {
    let mut stdin = std::io::stdin().lock();
    let mut buffer = vec![0; INPUT_BYTES];
    while let Ok(count @ 1..) = stdin.read(&mut buffer) {
        let typed = keys.filter(&buffer[..count]);
        if !typed.bytes.is_empty() && !on_event(InputEvent::Bytes(typed.bytes)) {
            return;
        }
        if typed.detach {
            on_event(InputEvent::Detach);
            return;
        }
    }
    on_event(InputEvent::End);
}
