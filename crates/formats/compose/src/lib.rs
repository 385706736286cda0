//! Converts Compose files to the model, with diagnostics that point to a line and column.
//!
//! **Invariant:** the crate is pure. Files are read only through [`Files`], so the same input yields the same
//! application everywhere.
//!
//! **Invariant:** no input causes a panic or exceeds the documented [`limits`].
//!
//! **Invariant:** the resulting application does not depend on the client machine: paths are absolute, contents are
//! inlined and variables are substituted. The only exception is the bind sources in [`LoadResult::project_paths`], which
//! the caller resolves.
//!
//! Out of scope: reading the process environment or the disk (`cli`), pinning digests and content versions
//! (`control-plane`), and Kubernetes manifests.

mod bind_source;
mod compose;
mod diagnostic;
mod discover;
mod env_file;
mod files;
pub mod limits;
mod load;
mod options;
mod text;
mod words;
mod yaml;

pub use compose::canonical::{Model, ModelOptions, Variable, escape_dollars};
pub use compose::{ImageSource, WatchAction, WatchRule, directory_name};
pub use diagnostic::Location;
pub use discover::{DiscoverError, Discovered, Invocation, discover};
pub use env_file::{EnvFileError, env_file};
pub use files::{Files, MemoryFiles, STDIN, resolve};
pub use gantry_diagnostics::{Diagnostic, Severity, Source, Span, render};
pub use load::{LoadResult, Outline, load, load_model, outline};
pub use options::{COMPATIBILITY_VARIABLE, JobSelection, Options};
pub use text::{Declarations, load_text};
