//! The files of the web console, as `deploy/build-console` has built them.
//!
//! **Invariant:** only the binary depends on this crate, so that a change of the console recompiles nothing else.

/// The relative path and the gzip-compressed content of each file. Empty if the console is not built or is out of date.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
