//! YAML as Kubernetes reads it: the scalars of YAML 1.1 (`yes`, `0644`), merge keys, and keys converted to strings.
//!
//! **Invariant:** every copy is charged to a budget first, so nested aliases fail instead of exhausting memory.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use granit_parser::{Event, Marker, Parser, ScalarStyle, Tag};
use serde_json::{Map, Value};

use super::{DEPTH_MAX, DUPLICATES_MAX, Decoded, VALUES_MAX};
use crate::Status;
use crate::json::depth;
use crate::normalize::size;

/// Maximum number of values that anchors and aliases copy, where 64 bytes of text count as one: some 30 MiB.
const COPIES_MAX: usize = 250_000;
/// Longest path whose location is recorded, in bytes.
const PATH_BYTES_MAX: usize = 512;
/// Total size of the recorded paths, beyond which only documents are located. Each item of a list repeats the path of the list.
const PATHS_BYTES_MAX: usize = 64 << 20;

/// A position in a text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Location {
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
}

/// One document of a manifest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Document {
    /// The content.
    pub value: Value,
    /// The paths of the fields that occur more than once.
    pub duplicates: Vec<String>,
    locations: BTreeMap<String, Location>,
}

/// Why a text cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {}: {message}", location.line)]
pub struct YamlError {
    /// Where the problem is.
    pub location: Location,
    /// What the problem is.
    pub message: String,
}

impl Document {
    /// Returns the location of a field such as `spec.containers[0].name` or `data[key]`, or else that of its nearest parent.
    #[must_use]
    pub fn locate(&self, path: &str) -> Location {
        let dotted = path.strip_suffix(']').and_then(|rest| rest.rsplit_once('['));
        let dotted = dotted.and_then(|(map, key)| self.locations.get(&format!("{map}.{key}")));
        let parents = path.rmatch_indices(['.', '[']).map(|(end, _)| &path[..end]);
        let mut found = [path]
            .into_iter()
            .chain(parents)
            .chain([""])
            .filter_map(|candidate| self.locations.get(candidate));
        dotted.or_else(|| found.next()).copied().unwrap_or_default()
    }
}

/// Decodes a body with one document.
///
/// # Errors
/// 400 if it is malformed, exceeds a limit or has several documents.
pub fn yaml(bytes: &[u8]) -> Result<Decoded, Status> {
    // Clients send JSON for server-side apply.
    match super::json(bytes) {
        Err(status) if status.code == 400 => {}
        decoded => return decoded,
    }
    let invalid = |why: &dyn std::fmt::Display| Status::bad_request(format!("error decoding YAML: {why}"));
    let text = str::from_utf8(bytes).map_err(|error| invalid(&error))?;
    let mut documents = Builder::default().run(text).map_err(|error| invalid(&error))?;
    let Document { value, duplicates, .. } = documents.pop().unwrap_or_default();
    if !documents.is_empty() {
        return Err(invalid(&"expected a single document"));
    }
    Ok(Decoded { value, duplicates })
}

/// Decodes a manifest, skipping empty documents.
///
/// # Errors
/// The first syntax error or exceeded limit.
pub fn yaml_documents(text: &str) -> Result<Vec<Document>, YamlError> {
    Builder {
        records_locations: true,
        ..Builder::default()
    }
    .run(text)
}

/// Why well-formed YAML cannot become a JSON value.
#[derive(Debug, thiserror::Error)]
enum BuildError {
    #[error("an anchor contains itself")]
    RecursiveAnchor,
    #[error("unexpected end of a collection")]
    UnexpectedEnd,
    #[error("a document has more than {VALUES_MAX} values")]
    TooManyValues,
    #[error("document contains excessive aliasing")]
    TooManyAliases,
    #[error("exceeded max depth of {DEPTH_MAX}")]
    TooDeep,
    #[error("a key must be a string, a number or a boolean")]
    KeyType,
    #[error("map merge requires map or sequence of maps as the value")]
    MergeType,
    #[error("!!binary value contains invalid base64 data")]
    Base64,
    #[error("{0:.8} cannot be represented in JSON")]
    NotFinite(String),
}

#[derive(Default)]
struct Builder {
    records_locations: bool,
    stack: Vec<Frame>,
    anchors: BTreeMap<usize, Value>,
    copies: usize,
    /// The number of values in the current document.
    values: usize,
    paths_bytes: usize,
    current: Document,
    documents: Vec<Document>,
}

/// A list or map that is still open.
struct Frame {
    value: Value,
    anchor: usize,
    /// The key whose value comes next.
    key: Option<Key>,
    /// Fields from `<<`, which an explicit field may override without being a duplicate.
    merged: Map<String, Value>,
}

enum Key {
    Name(String),
    Merge,
}

impl Builder {
    fn run(mut self, text: &str) -> Result<Vec<Document>, YamlError> {
        let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
        for event in Parser::new_from_str_with_options(text.trim_start_matches('\u{feff}'), options) {
            let (event, span) = event.map_err(|error| located(*error.marker(), error.kind().to_string()))?;
            self.event(event, span.start)
                .map_err(|error| located(span.start, error.to_string()))?;
        }
        Ok(self.documents)
    }

    fn event(&mut self, event: Event<'_>, at: Marker) -> Result<(), BuildError> {
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let is_plain = matches!(style, ScalarStyle::Plain { .. });
                if let Some(frame) = self
                    .stack
                    .last_mut()
                    .filter(|frame| frame.expects_key() && is_plain && value == "<<")
                {
                    frame.key = Some(Key::Merge);
                    return Ok(());
                }
                self.record(at);
                self.add(scalar(&value, is_plain, tag.as_deref())?, anchor_id, at)
            }
            Event::Alias { anchor_id, .. } => {
                let value = self.anchors.get(&anchor_id).ok_or(BuildError::RecursiveAnchor)?;
                check_depth(self.stack.len() + depth(value))?;
                let value = copy(value, &mut self.copies)?;
                self.record(at);
                self.add(value, 0, at)
            }
            Event::SequenceStart { anchor_id, .. } => {
                self.open(Value::Array(Vec::with_capacity(super::INITIAL_CAPACITY)), anchor_id, at)
            }
            Event::MappingStart { anchor_id, .. } => self.open(
                Value::Object(Map::with_capacity(super::INITIAL_CAPACITY)),
                anchor_id,
                at,
            ),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let mut frame = self.stack.pop().ok_or(BuildError::UnexpectedEnd)?;
                if let Value::Object(fields) = &mut frame.value {
                    fields.append(&mut frame.merged);
                }
                self.add(frame.value, frame.anchor, at)
            }
            _ => Ok(()),
        }
    }

    fn open(&mut self, value: Value, anchor: usize, at: Marker) -> Result<(), BuildError> {
        check_depth(self.stack.len() + 1)?;
        self.record(at);
        let key = None;
        let merged = Map::new();
        self.stack.push(Frame {
            value,
            anchor,
            key,
            merged,
        });
        Ok(())
    }

    /// Adds a complete value to the open collection.
    fn add(&mut self, value: Value, anchor: usize, at: Marker) -> Result<(), BuildError> {
        let is_key = self.stack.last().is_some_and(Frame::expects_key);
        self.values = if self.stack.is_empty() {
            0
        } else {
            self.values + usize::from(!is_key)
        };
        if self.values > VALUES_MAX {
            return Err(BuildError::TooManyValues);
        }
        if anchor != 0 {
            self.anchors.insert(anchor, copy(&value, &mut self.copies)?);
        }
        let Some(frame) = self.stack.last_mut() else {
            let document = Document {
                value,
                ..std::mem::take(&mut self.current)
            };
            self.documents
                .extend(Some(document).filter(|document| !document.value.is_null()));
            return Ok(());
        };
        match (&mut frame.value, frame.key.take()) {
            (Value::Array(items), _) => items.push(value),
            (Value::Object(fields), Some(Key::Name(name))) => {
                frame.merged.remove(&name);
                fields.insert(name, value);
            }
            (_, Some(Key::Merge)) => frame.merge(value)?,
            _ => return self.set_key(value, at),
        }
        Ok(())
    }

    fn set_key(&mut self, key: Value, at: Marker) -> Result<(), BuildError> {
        let name = match key {
            Value::String(name) => name,
            Value::Bool(_) | Value::Number(_) => key.to_string(),
            _ => return Err(BuildError::KeyType),
        };
        let frame = self.stack.last_mut().expect("a key is part of a map");
        let is_duplicate = frame.value.get(&name).is_some();
        frame.key = Some(Key::Name(name));
        if is_duplicate && self.current.duplicates.len() < DUPLICATES_MAX {
            self.current.duplicates.push(self.path());
        }
        if self.records_locations {
            self.locate_next(at);
        }
        Ok(())
    }

    /// Records where a document or an item starts. A field is located by its key.
    fn record(&mut self, at: Marker) {
        if self.records_locations && self.stack.last().is_none_or(|frame| frame.value.is_array()) {
            self.locate_next(at);
        }
    }

    fn locate_next(&mut self, at: Marker) {
        if self.paths_bytes < PATHS_BYTES_MAX || self.stack.is_empty() {
            let path = self.path();
            self.paths_bytes += path.capacity();
            self.current.locations.insert(path, location(at));
        }
    }

    /// Returns the path of the value that comes next, cut off if it is long.
    fn path(&self) -> String {
        let mut path = String::new();
        for frame in &self.stack {
            match (&frame.value, &frame.key) {
                _ if path.len() > PATH_BYTES_MAX => break,
                (Value::Array(items), _) => path += &format!("[{}]", items.len()),
                (_, Some(Key::Name(name))) => path += &format!("{}{name:.256}", if path.is_empty() { "" } else { "." }),
                _ => {}
            }
        }
        path
    }
}

impl Frame {
    fn expects_key(&self) -> bool {
        self.value.is_object() && self.key.is_none()
    }

    /// As in go-yaml v2, merged fields override those before the `<<`, and the first of several maps takes precedence.
    fn merge(&mut self, value: Value) -> Result<(), BuildError> {
        let maps = match value {
            Value::Array(maps) => maps,
            single => vec![single],
        };
        for map in maps.into_iter().rev() {
            let Value::Object(fields) = map else {
                return Err(BuildError::MergeType);
            };
            self.merged.extend(fields);
        }
        Ok(())
    }
}

fn location(at: Marker) -> Location {
    let line = at.line();
    let column = at.col() + 1;
    Location { line, column }
}

fn located(at: Marker, message: String) -> YamlError {
    YamlError {
        location: location(at),
        message,
    }
}

fn copy(value: &Value, copies: &mut usize) -> Result<Value, BuildError> {
    *copies += size(value);
    if *copies > COPIES_MAX {
        return Err(BuildError::TooManyAliases);
    }
    Ok(value.clone())
}

fn check_depth(depth: usize) -> Result<(), BuildError> {
    if depth > DEPTH_MAX {
        return Err(BuildError::TooDeep);
    }
    Ok(())
}

fn scalar(text: &str, is_plain: bool, tag: Option<&Tag>) -> Result<Value, BuildError> {
    let name = tag.map(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:").unwrap_or_default());
    match name.as_deref() {
        None if is_plain => resolve(text),
        Some("int" | "float" | "bool" | "null") => resolve(text),
        Some("binary") => match BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
            Err(_) => Err(BuildError::Base64),
        },
        _ => Ok(text.into()),
    }
}

fn resolve(text: &str) -> Result<Value, BuildError> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => false.into(),
        _ if matches!(
            text.trim_start_matches(['+', '-']),
            ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN"
        ) =>
        {
            return Err(BuildError::NotFinite(text.to_string()));
        }
        _ if text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => {
            number(&text.replace('_', "")).unwrap_or_else(|| text.into())
        }
        _ => text.into(),
    })
}

fn number(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (16, digits),
        Some(("0o" | "0O", digits)) => (8, digits),
        Some(("0b" | "0B", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned),
        _ => (10, unsigned),
    };
    if let Some(magnitude) = u64::from_str_radix(digits, radix)
        .ok()
        .filter(|_| !digits.starts_with('+'))
    {
        let sign = if text.starts_with('-') { -1 } else { 1 };
        return serde_json::Number::from_i128(sign * i128::from(magnitude)).map(Value::Number);
    }
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())?;
    // Go writes a float without a fraction as an integer.
    let is_integer = float.fract() == 0.0 && float.abs() < 1e18;
    Some(if is_integer {
        (float as i64).into()
    } else {
        float.into()
    })
}
