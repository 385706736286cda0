//! BuildKit-compatible Dockerfile frontend: parses instructions, builds the stage graph and resolves stages to
//! operations.
//!
//! There are three pure phases. [`parse`] parses the text; [`plan()`] determines the stages that a target needs and
//! their bases; [`Graph::resolve`] returns a stage's operations with all variables expanded, given the configuration of
//! its base. Each operation lists its inputs ([`Operation::inputs`]) and computes a cache key from their digests
//! ([`Operation::key`]).
//!
//! **Invariant:** no I/O, clock or randomness; the same text and options always yield the same operations and keys.
//! **Invariant:** no input causes a panic or exceeds the documented [`limits`].
//! **Invariant:** a cache key depends only on what can affect the result. Undeclared build arguments, formatting and
//! comments do not change it.
//! Out of scope: file access and execution (`build`), colored diagnostics (`cli`).

pub mod ast;
mod budget;
mod chmod;
mod config;
mod diagnostic;
mod display;
mod expand;
mod git;
mod history;
mod ignore;
mod key;
pub mod limits;
mod lint;
mod operation;
mod options;
mod parse;
mod paths;
pub mod plan;
mod redact;

pub use budget::{Budget, BudgetError, MemoryShare};
pub use config::Config;
pub use diagnostic::{Diagnostic, Rule, Severity, Span};
pub use expand::ExpandError;
pub use gantry_image_spec::{Platform, PlatformError};
pub use git::GitUrlError;
pub use ignore::{IgnoreError, IgnoreRules, PatternError};
pub use key::Key;
pub use lint::warnings_as_error;
pub use operation::{
    Add, AddSource, Chmod, Copy, CreateDir, GitSource, History, InlineFile, Input, Mount, Network, Operation, Run,
    Script, Security, Sharing, Source, Step,
};
pub use options::PlanOptions;
pub use parse::parse;
pub use plan::outline::{Outline, OutlineEntry};
pub use plan::{Base, Graph, Inherited, ResolvedStage, Stage, StageId, check, plan};
pub use redact::redact_credentials;
