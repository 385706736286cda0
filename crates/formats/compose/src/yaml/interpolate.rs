//! Variable interpolation in values: `$V ${V} ${V:-d} ${V-d} ${V:?e} ${V?e} ${V:+r} ${V+r}`, with nesting, and `$$` for
//! a dollar sign.
//!
//! The grammar and its corner cases follow Compose (compose-spec, "Interpolation"): keys are not interpolated, an
//! unset variable is empty and produces a warning, and a `$` that starts no reference is literal.

use std::collections::{BTreeMap, BTreeSet};

use super::confidential::Confidential;
use super::cursor::Cursor;
use super::tree::{Entry, Node, Scalar, Value};
use crate::bind_source::mark_working_directory;
use crate::diagnostic::{Sink, Site};
use crate::limits::{INTERPOLATED_BYTES_MAX, INTERPOLATION_DEPTH_MAX, variable_bytes_max};

/// An interpolated string, and the warnings about it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Expanded {
    pub text: String,
    pub warnings: BTreeSet<ExpandWarning>,
    /// The variables whose values are in the text.
    pub substituted: BTreeSet<String>,
}

/// A reference that is probably not what it seems.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum ExpandWarning {
    #[error("variable '{0}' is not set, defaulting to an empty string")]
    Unset(String),
    #[error("the reference to '{0}' ends at its matching brace, but Docker Compose miscounts '{{{{' and '{{}}'")]
    Braces(String),
}

/// An interpolation error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpandError {
    #[error("invalid variable reference '{0}'")]
    Format(String),
    #[error("required variable '{name}' is {state}{}", if message.is_empty() { String::new() } else { format!(": {message}") })]
    Required {
        name: String,
        state: &'static str,
        message: String,
    },
    #[error("variable references are nested deeper than {INTERPOLATION_DEPTH_MAX} levels")]
    Depth,
    #[error("the values exceed {INTERPOLATED_BYTES_MAX} bytes after interpolation")]
    Size,
}

/// Returns a variable from the first scope that has it.
pub(crate) fn lookup<'s>(scopes: &[&'s BTreeMap<String, String>], name: &str) -> Option<&'s String> {
    scopes.iter().find_map(|scope| scope.get(name))
}

/// Interpolates one string.
pub(crate) fn expand(text: &str, scopes: &[&BTreeMap<String, String>]) -> Result<Expanded, ExpandError> {
    expand_counting(text, scopes).0
}

/// Like [`expand`], and also returns the bytes that were copied from variables.
fn expand_counting(text: &str, scopes: &[&BTreeMap<String, String>]) -> (Result<Expanded, ExpandError>, usize) {
    let mut expander = Expander {
        scopes,
        warnings: BTreeSet::new(),
        substituted: BTreeSet::new(),
        copied: 0,
    };
    let result = expander.text(text, 0);
    let Expander {
        warnings,
        substituted,
        copied,
        ..
    } = expander;
    (
        result.map(|text| Expanded {
            text,
            warnings,
            substituted,
        }),
        copied,
    )
}

/// Interpolates all values of a tree. `bytes` is the total size of the values interpolated so far.
pub(crate) fn interpolate(
    node: &mut Node,
    environment: &BTreeMap<String, String>,
    bytes: &mut usize,
    sink: &Sink,
    confidential: &Confidential,
) {
    let mut rewriter = Rewriter {
        confidential,
        environment,
        sink,
        path: Vec::new(),
        bytes: *bytes,
    };
    rewriter.node(node);
    *bytes = rewriter.bytes;
}

struct Rewriter<'r> {
    environment: &'r BTreeMap<String, String>,
    sink: &'r Sink,
    confidential: &'r Confidential,
    path: Vec<String>,
    /// The total size of all interpolated values.
    bytes: usize,
}

impl Rewriter<'_> {
    fn node(&mut self, node: &mut Node) {
        let place = node.place;
        match &mut node.value {
            Value::Null => {}
            Value::Scalar(scalar) => {
                let bytes_max = variable_bytes_max(self.sink.is_text);
                if !scalar.text.contains('$') || self.bytes > bytes_max {
                    return;
                }
                let site = Site {
                    place: Some(place),
                    path: self.path.concat(),
                };
                let marked = self.marked_bind_source(&scalar.text);
                let written = marked.as_deref().unwrap_or(&scalar.text);
                if let Some(Expanded { text, substituted, .. }) =
                    expand_reported(written, self.environment, &site, self.sink, &mut self.bytes)
                {
                    self.bytes += text.len();
                    if self.bytes > bytes_max {
                        let message = format!("the values exceed {bytes_max} bytes after interpolation");
                        self.sink.error(&site, message, None);
                        return;
                    }
                    if !substituted.is_empty() || text != written.replace("$$", "$") {
                        self.confidential.add_reference(place);
                    }
                    if !substituted.is_empty() {
                        self.confidential.add_interpolated(place, written, &text);
                    }
                    for name in &substituted {
                        if let Some(value) = self.environment.get(name).filter(|value| **value != text) {
                            self.confidential.add_part(place, name, value);
                        }
                    }
                    *scalar = Scalar { text, plain: false };
                }
            }
            Value::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.descend(format!("[{index}]"), item);
                }
            }
            Value::Map(entries) => {
                let dot = if self.path.is_empty() { "" } else { "." };
                // A problem in an anchor is reported once, and is easier to understand where the anchor is used.
                let (extensions, fields): (Vec<_>, Vec<_>) =
                    entries.iter_mut().partition(|entry| entry.key.starts_with("x-"));
                for Entry { key, value, .. } in fields.into_iter().chain(extensions) {
                    self.descend(format!("{dot}{key}"), value);
                }
            }
        }
    }

    /// Marks a bind source below `$PWD` as a path of this machine, which its interpolated value no longer shows.
    fn marked_bind_source(&self, text: &str) -> Option<String> {
        let has_source = self.path.last().is_some_and(|step| step == ".source");
        let item = &self.path[..self.path.len() - usize::from(has_source)];
        let is_volume = matches!(item, [.., list, index] if list == ".volumes" && index.starts_with('['));
        let is_set = self.environment.get("PWD").is_some_and(|path| path.starts_with('/'));
        mark_working_directory(text).filter(|_| is_volume && is_set)
    }

    fn descend(&mut self, step: String, node: &mut Node) {
        self.path.push(step);
        self.node(node);
        self.path.pop();
    }
}

/// Interpolates one value ahead of the tree. Used for the project name, which is itself a variable for the other
/// values.
pub(crate) fn expand_at(at: &Cursor<'_>, text: &str, environment: &BTreeMap<String, String>) -> Option<String> {
    match expand(text, &[environment]) {
        Ok(expanded) => Some(expanded.text),
        Err(error) => {
            at.error(error.to_string());
            None
        }
    }
}

/// Adds the size of a failed expansion to `bytes`, so that failures cannot repeat the work without limit.
fn expand_reported(
    text: &str,
    environment: &BTreeMap<String, String>,
    site: &Site,
    sink: &Sink,
    bytes: &mut usize,
) -> Option<Expanded> {
    let (result, copied) = expand_counting(text, &[environment]);
    match result {
        Ok(expanded) => {
            for warning in &expanded.warnings {
                let help = match warning {
                    ExpandWarning::Unset(name) if sink.is_text => {
                        format!("set it under Compose options, or use ${{{name}:-default}}")
                    }
                    ExpandWarning::Unset(name) => {
                        format!("set it in the environment or in .env, or use ${{{name}:-default}}")
                    }
                    ExpandWarning::Braces(_) => {
                        "put a space after each '{', or move the text to a variable".to_string()
                    }
                };
                sink.warn(site, warning.to_string(), Some(help));
            }
            Some(expanded)
        }
        Err(error) => {
            *bytes += copied;
            let help = matches!(error, ExpandError::Format(_)).then(|| "use $$ for a literal $".to_string());
            sink.error(site, error.to_string(), help);
            None
        }
    }
}

struct Expander<'e> {
    scopes: &'e [&'e BTreeMap<String, String>],
    warnings: BTreeSet<ExpandWarning>,
    substituted: BTreeSet<String>,
    /// The bytes copied from variables, at all depths.
    copied: usize,
}

/// The operator after the name in `${name…}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Default,
    Required,
    Replacement,
}

impl Expander<'_> {
    fn text(&mut self, text: &str, depth: usize) -> Result<String, ExpandError> {
        if depth > INTERPOLATION_DEPTH_MAX {
            return Err(ExpandError::Depth);
        }
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(position) = rest.find('$') {
            out.push_str(&rest[..position]);
            let reference = &rest[position + 1..];
            let consumed = match reference.bytes().next() {
                Some(b'$') => {
                    out.push('$');
                    1
                }
                Some(b'{') => {
                    let length = closing_brace(reference).ok_or_else(|| malformed(&rest[position..]))?;
                    let value = self.braced(&reference[1..length], depth)?;
                    out.push_str(&value);
                    self.check_braces(reference, length, &value);
                    length + 1
                }
                Some(byte) if byte == b'_' || byte.is_ascii_alphabetic() => {
                    let length = name_length(reference);
                    let value = self.value(&reference[..length]);
                    out.push_str(&value);
                    length
                }
                Some(_) | None => {
                    out.push('$');
                    0
                }
            };
            if out.len().max(self.copied) > INTERPOLATED_BYTES_MAX {
                return Err(ExpandError::Size);
            }
            rest = &reference[consumed..];
        }
        out.push_str(rest);
        Ok(out)
    }

    /// Expands the contents of `${…}`.
    fn braced(&mut self, inside: &str, depth: usize) -> Result<String, ExpandError> {
        let length = name_length(inside);
        let (name, tail) = inside.split_at(length);
        if name.is_empty() {
            return Err(malformed(&format!("${{{inside}}}")));
        }
        if tail.is_empty() {
            return Ok(self.value(name));
        }
        let (operator, empty_counts_as_unset, argument) =
            operation(tail).ok_or_else(|| malformed(&format!("${{{inside}}}")))?;
        let value = lookup(self.scopes, name);
        let present = value.filter(|value| !(empty_counts_as_unset && value.is_empty()));
        match (operator, present) {
            (Operator::Default | Operator::Required, Some(_)) => Ok(self.value(name)),
            (Operator::Default, None) | (Operator::Replacement, Some(_)) => self.text(argument, depth + 1),
            (Operator::Replacement, None) => Ok(String::new()),
            (Operator::Required, None) => Err(ExpandError::Required {
                name: name.to_string(),
                state: if value.is_some() { "empty" } else { "not set" },
                message: self.text(argument, depth + 1)?,
            }),
        }
    }

    /// Warns if Compose, which skips the character after each `{`, ends the reference elsewhere with another result.
    fn check_braces(&mut self, reference: &str, end: usize, value: &str) {
        let mut open = 0usize;
        let mut skip = false;
        let miscounted = reference[..=end].bytes().position(|byte| {
            match byte {
                _ if std::mem::take(&mut skip) => {}
                b'{' => {
                    open += 1;
                    skip = true;
                }
                b'}' => open = open.saturating_sub(1),
                _ => {}
            }
            open == 0
        });
        let differs = match miscounted {
            Some(earlier) => earlier < end && !value.ends_with('}'),
            None => reference[end + 1..].matches(['}', '\n']).next() == Some("}"),
        };
        if differs {
            let name = &reference[1..=name_length(&reference[1..])];
            self.warnings.insert(ExpandWarning::Braces(name.to_string()));
        }
    }

    fn value(&mut self, name: &str) -> String {
        if let Some(value) = lookup(self.scopes, name) {
            if !value.is_empty() {
                self.substituted.insert(name.to_string());
            }
            self.copied += value.len();
            return value.clone();
        }
        self.warnings.insert(ExpandWarning::Unset(name.to_string()));
        String::new()
    }
}

/// Splits the text after a name into the operator, whether it has a colon, and its argument.
fn operation(tail: &str) -> Option<(Operator, bool, &str)> {
    let rest = tail.strip_prefix(':').unwrap_or(tail);
    let operator = match rest.bytes().next()? {
        b'-' => Operator::Default,
        b'?' => Operator::Required,
        b'+' => Operator::Replacement,
        _ => return None,
    };
    Some((operator, rest.len() < tail.len(), &rest[1..]))
}

/// Returns the name, and the operator and its argument, of each reference in a string, including nested ones.
pub(crate) fn references(text: &str) -> Vec<(&str, Option<(Operator, &str)>)> {
    let mut found = Vec::new();
    let mut pending = vec![(text, 0)];
    while let Some((mut rest, depth)) = pending.pop() {
        while let Some((_, reference)) = rest.split_once('$') {
            let (inside, consumed) = match reference.bytes().next() {
                Some(b'$') => ("", 1),
                Some(b'{') => {
                    closing_brace(reference).map_or(("", reference.len()), |end| (&reference[1..end], end + 1))
                }
                Some(_) | None => (&reference[..name_length(reference)], 0),
            };
            let (name, tail) = inside.split_at(name_length(inside));
            let operation = operation(tail).map(|(operator, _, argument)| (operator, argument));
            if let Some((_, argument)) = operation.filter(|_| depth < INTERPOLATION_DEPTH_MAX) {
                pending.push((argument, depth + 1));
            }
            found.extend((!name.is_empty()).then_some((name, operation)));
            rest = &reference[consumed..];
        }
    }
    found
}

fn malformed(text: &str) -> ExpandError {
    const SHOWN_MAX: usize = 40;
    ExpandError::Format(text.chars().take(SHOWN_MAX).collect())
}

fn name_length(text: &str) -> usize {
    let is_name = |byte: &u8| *byte == b'_' || byte.is_ascii_alphanumeric();
    match text.bytes().next() {
        Some(byte) if !byte.is_ascii_digit() => text.bytes().take_while(|byte| is_name(byte)).count(),
        Some(_) | None => 0,
    }
}

/// Returns the position of the `}` that matches the leading `{`, or else of the last `}` on the line.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0usize;
    let mut last = None;
    for (position, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => open += 1,
            b'}' if open == 1 => return Some(position),
            b'}' => {
                open = open.saturating_sub(1);
                last = Some(position);
            }
            b'\n' if last.is_some() => break,
            _ => {}
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment() -> BTreeMap<String, String> {
        [("V", "value"), ("E", ""), ("_x1", "low"), ("N", "${V}")]
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .into()
    }

    #[test]
    fn references_are_listed_with_their_arguments() {
        let expected = [
            ("A", None),
            ("B", Some((Operator::Default, "${C?why}"))),
            ("C", Some((Operator::Required, "why"))),
        ];
        assert_eq!(references("$$X $A $ ${B:-${C?why}} ${"), expected);
    }

    #[test]
    fn references_expand_as_in_the_specification() {
        for (text, expected) in [
            ("plain", "plain"),
            ("$V", "value"),
            ("${V}", "value"),
            ("a$V-b", "avalue-b"),
            ("$_x1!", "low!"),
            ("$$V $$$V", "$V $value"),
            ("${E:-d}", "d"),
            ("${E-d}", ""),
            ("${U:-d}", "d"),
            ("${U-d}", "d"),
            ("${V:-d}", "value"),
            ("${U:-}", ""),
            ("${V:?e}", "value"),
            ("${E?e}", ""),
            ("${V:+r}", "r"),
            ("${E:+r}", ""),
            ("${E+r}", "r"),
            ("${U+r}", ""),
            ("${U:-${V}}", "value"),
            ("${U:-${W:-${V}}}!", "value!"),
            ("${U:-$V}", "value"),
            ("${U:-a}b}", "ab}"),
            ("${U:-http://x:80}", "http://x:80"),
            ("${V:+${E:-deep}}", "deep"),
            ("${U:-$$x}", "$x"),
            ("$N", "${V}"),
            ("$ $1 $(a) $ü a$", "$ $1 $(a) $ü a$"),
            ("${V:-{\"a\":{\"b\":1}}}", "value"),
            ("${U:-{{.Name}}}", "{{.Name}}"),
            ("${V:-{a} x", "value x"),
            ("${V:-$${V}}", "value"),
            ("ü$V", "üvalue"),
        ] {
            assert_eq!(
                expand(text, &[&environment()]).map(|e| e.text),
                Ok(expected.to_string()),
                "{text}"
            );
        }
    }

    #[test]
    fn unset_variables_are_reported() {
        let expanded = expand("$U-${W}-${U:-d}-${E}", &[&environment()]);
        assert_eq!(
            expanded,
            Ok(Expanded {
                substituted: BTreeSet::new(),
                text: "--d-".to_string(),
                warnings: ["U", "W"].map(|name| ExpandWarning::Unset(name.to_string())).into()
            })
        );
    }

    #[test]
    fn malformed_and_missing_references_are_errors() {
        for text in ["${", "${}", "${V", "${1}", "${V!x}", "${V:}", "${ V}", "${U:-${V}"] {
            assert!(
                matches!(expand(text, &[&environment()]), Err(ExpandError::Format(_))),
                "{text}"
            );
        }
        for (text, expected) in [
            ("${U:?give $V}", "required variable 'U' is not set: give value"),
            ("${E:?}", "required variable 'E' is empty"),
            ("${U?}", "required variable 'U' is not set"),
        ] {
            assert_eq!(
                expand(text, &[&environment()]).map_err(|error| error.to_string()),
                Err(expected.to_string())
            );
        }
    }

    #[test]
    fn braces_that_compose_miscounts_are_reported() {
        for (text, expected, warns) in [
            ("${V:-{{.Name}}}", "value", true),
            ("${V:-{}} ${V}", "value value", true),
            ("${V:-{}} x", "value x", false),
            ("${U:-{{.Name}}}", "{{.Name}}", false),
        ] {
            let expanded = expand(text, &[&environment()]).unwrap();
            assert_eq!(
                (&*expanded.text, !expanded.warnings.is_empty()),
                (expected, warns),
                "{text}"
            );
        }
    }

    #[test]
    fn nesting_is_limited() {
        let deep = "${U:-".repeat(100) + &"}".repeat(100);
        assert_eq!(expand(&deep, &[&environment()]), Err(ExpandError::Depth));
    }
}
