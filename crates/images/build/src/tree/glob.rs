//! Glob matching of `COPY` sources.
//!
//! As in BuildKit, each component is matched with Go's `filepath.Match`; `**` matches any number of directories.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{Tree, Visit, Walk, resolve};
use crate::error::{BuildError, Result};

/// A path matched by a source pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceMatch {
    /// The path with symlinks resolved.
    pub(crate) path: PathBuf,
    /// The path as matched, relative to the root. Its last component is the name at the destination.
    pub(crate) name: PathBuf,
    /// Index of the first component of `name` that `--parents` preserves.
    pub(crate) kept_from: usize,
}

impl SourceMatch {
    /// Returns the part of the name that `--parents` preserves.
    pub(crate) fn kept(&self) -> PathBuf {
        self.name.components().skip(self.kept_from).collect()
    }
}

/// Returns the paths matched by a source, sorted by name. A literal path must exist; a pattern may match nothing.
pub(crate) fn pick(tree: &dyn Tree, source: &str) -> Result<Vec<SourceMatch>> {
    let kept_from = source.find("/./").map_or(0, |at| parts(&source[..at]).len());
    let parts = parts(source);
    let mut found = vec![PathBuf::new()];
    for part in &parts {
        let mut next = Vec::new();
        for place in &found {
            expand(tree, place, part, &mut next)?;
        }
        next.sort();
        next.dedup();
        found = next;
    }
    let has_wildcards = parts.iter().any(|part| is_pattern(part));
    let mut picked = Vec::new();
    for name in found {
        match resolve(tree, &name, true)? {
            Some(path) => {
                picked.push(SourceMatch { path, name, kept_from });
            }
            None if has_wildcards => {}
            None => return Err(not_found(tree, source)),
        }
    }
    Ok(picked)
}

fn not_found(tree: &dyn Tree, source: &str) -> BuildError {
    BuildError::NotFound {
        path: format!("/{source}"),
        location: tree.description(),
    }
}

fn parts(source: &str) -> Vec<&str> {
    source
        .split('/')
        .filter(|part| !part.is_empty() && *part != ".")
        .collect()
}

fn is_pattern(part: &str) -> bool {
    part.contains(['*', '?', '[', '\\'])
}

fn expand(tree: &dyn Tree, path: &Path, part: &str, next: &mut Vec<PathBuf>) -> Result<()> {
    if part == "**" {
        next.push(path.to_path_buf());
        return descend(tree, path, next);
    }
    if part == ".." {
        next.push(path.parent().unwrap_or(Path::new("")).to_path_buf());
        return Ok(());
    }
    if !is_pattern(part) {
        next.push(path.join(part));
        return Ok(());
    }
    for name in names(tree, path)? {
        if matches(part.as_bytes(), name.as_bytes()) {
            next.push(path.join(name));
        }
    }
    Ok(())
}

fn names(tree: &dyn Tree, path: &Path) -> Result<Vec<OsString>> {
    let Some(dir) = resolve(tree, path, true)? else {
        return Ok(Vec::new());
    };
    match tree.node(&dir)? {
        Some(node) if node.is_dir() => tree.names(&dir),
        _ => Ok(Vec::new()),
    }
}

/// Collects all descendant directories. Symlinks are not followed, since they may form cycles.
fn descend(tree: &dyn Tree, path: &Path, next: &mut Vec<PathBuf>) -> Result<()> {
    let Some(dir) = resolve(tree, path, true)? else {
        return Ok(());
    };
    if !tree.node(&dir)?.is_some_and(|node| node.is_dir()) {
        return Ok(());
    }
    let mut walk = Walk::new(tree, &dir)?;
    while let Some(visit) = walk.step()? {
        if let Visit::Entry(entry) = visit
            && entry.node.is_dir()
        {
            next.push(path.join(&entry.inside));
            walk.enter(&entry)?;
        }
    }
    Ok(())
}

/// Go's `filepath.Match` for one component. On a mismatch only the last `*` consumes another byte, so time is at most
/// quadratic.
fn matches(mut pattern: &[u8], mut name: &[u8]) -> bool {
    let mut after_star: Option<(&[u8], &[u8])> = None;
    loop {
        let lengths = match pattern.first() {
            None if name.is_empty() => return true,
            None => None,
            Some(b'*') => {
                after_star = Some((&pattern[1..], name));
                Some((1, 0))
            }
            Some(b'?') => first_char(name).map(|length| (1, length)),
            Some(b'[') => match_class(pattern, name).map(|length| (length, 1)),
            Some(b'\\') if pattern.len() > 1 => (name.first() == Some(&pattern[1])).then_some((2, 1)),
            Some(byte) => (name.first() == Some(byte)).then_some((1, 1)),
        };
        (pattern, name) = match (lengths, after_star) {
            (Some((of_pattern, of_name)), _) => (&pattern[of_pattern..], &name[of_name..]),
            (None, Some((pattern, [_, name @ ..]))) => *after_star.insert((pattern, name)),
            (None, _) => return false,
        };
    }
}

fn first_char(name: &[u8]) -> Option<usize> {
    let first = *name.first()?;
    let length = match first {
        0xC0..=0xDF => 2,
        0xE0..=0xEF => 3,
        0xF0..=0xF7 => 4,
        _ => 1,
    };
    Some(length.min(name.len()))
}

/// Matches `[a-z]` or `[^a-z]` against the first byte and returns the length of the class. An unterminated class
/// matches nothing.
fn match_class(pattern: &[u8], name: &[u8]) -> Option<usize> {
    let byte = name.first()?;
    let is_negated = pattern.get(1) == Some(&b'^');
    let mut at = if is_negated { 2 } else { 1 };
    let mut is_in = false;
    let mut count = 0;
    loop {
        match pattern.get(at) {
            None => return None,
            Some(b']') if count > 0 => break,
            Some(_) => {}
        }
        let (low, after) = class_member(pattern, at)?;
        at = after;
        let mut high = low;
        if pattern.get(at) == Some(&b'-') {
            (high, at) = class_member(pattern, at + 1)?;
        }
        is_in |= (low..=high).contains(byte);
        count += 1;
    }
    (is_in != is_negated).then_some(at + 1)
}

fn class_member(pattern: &[u8], at: usize) -> Option<(u8, usize)> {
    match pattern.get(at)? {
        b'\\' => Some((*pattern.get(at + 1)?, at + 2)),
        byte => Some((*byte, at + 1)),
    }
}

/// Returns the name that a source gets at its destination.
pub(crate) fn base_name(name: &Path) -> Option<&OsStr> {
    name.file_name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_like_go() {
        for (pattern, name, expected) in [
            ("*", "", true),
            ("*.txt", "a.txt", true),
            ("*.txt", "a.txt.gz", false),
            ("a?c", "abc", true),
            ("a?c", "aäc", true),
            ("a?c", "ac", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            ("[]a]", "]", true),
            ("[a", "a", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a*b*c", "a1b2c", true),
            ("a*b*c", "a1c2b", false),
        ] {
            assert_eq!(
                matches(pattern.as_bytes(), name.as_bytes()),
                expected,
                "{pattern} {name}"
            );
        }
    }
}
