//! A YAML tree with source positions: parsing, variable interpolation and file merging.
//!
//! **Invariant:** a scalar is text, and the field that reads it decides its type. So `on` stays a string in an
//! environment, and `22:22` is never a base-60 number. Only [`typed`] changes the spelling, where Compose does.
//!
//! Out of scope: knowledge of Compose keys, except for the tables of merge rules and types.

pub(crate) mod confidential;
pub(crate) mod cursor;
mod identity;
pub(crate) mod interpolate;
pub(crate) mod merge;
pub(crate) mod parse;
mod repair;
pub(crate) mod support;
pub(crate) mod tree;
pub(crate) mod typed;
