//! Converts YAML to JSON. Supports the subset that CDI spec generators emit: the core schema, without tags or merge
//! keys.

use granit_parser::{Event, Parser, ScalarStyle};
use serde_json::{Map, Number, Value};

/// Maximum nesting depth. CDI specs have six levels.
const DEPTH_MAX: usize = 32;

/// Why a document cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(super) enum YamlError {
    #[error(transparent)]
    Syntax(#[from] granit_parser::ScanError),
    #[error("unsupported alias at line {line}")]
    Alias { line: usize },
    #[error("nesting too deep at line {line}")]
    TooDeep { line: usize },
    #[error("non-string key at line {line}")]
    NonStringKey { line: usize },
}

enum Open {
    List(Vec<Value>),
    Map(Map<String, Value>, Option<String>),
}

/// Parses the first document in `text`.
pub(super) fn parse(text: &str) -> Result<Value, YamlError> {
    let mut open: Vec<Open> = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event?;
        let line = span.start.line();
        let done = match event {
            Event::DocumentEnd { .. } | Event::StreamEnd { .. } => return Ok(Value::Null),
            Event::Alias { .. } => return Err(YamlError::Alias { line }),
            Event::Scalar { value, style, .. } => Some(scalar(&value, matches!(style, ScalarStyle::Plain { .. }))),
            Event::SequenceStart { .. } | Event::MappingStart { .. } if open.len() >= DEPTH_MAX => {
                return Err(YamlError::TooDeep { line });
            }
            Event::SequenceStart { .. } => {
                open.push(Open::List(Vec::new()));
                None
            }
            Event::MappingStart { .. } => {
                open.push(Open::Map(Map::new(), None));
                None
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => open.pop().map(|ended| match ended {
                Open::List(items) => Value::Array(items),
                Open::Map(entries, _) => Value::Object(entries),
            }),
            _ => None,
        };
        let Some(value) = done else { continue };
        match open.last_mut() {
            None => return Ok(value),
            Some(Open::List(items)) => items.push(value),
            Some(Open::Map(entries, key)) => match key.take() {
                Some(key) => drop(entries.insert(key, value)),
                None => *key = Some(text_of(&value).ok_or(YamlError::NonStringKey { line })?),
            },
        }
    }
    Ok(Value::Null)
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

fn scalar(text: &str, plain: bool) -> Value {
    if !plain {
        return Value::String(text.to_string());
    }
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        text => number(text).map_or_else(|| Value::String(text.to_string()), Value::Number),
    }
}

fn number(text: &str) -> Option<Number> {
    let integer = match (text.strip_prefix("0o"), text.strip_prefix("0x")) {
        (Some(octal), _) => i64::from_str_radix(octal, 8).ok(),
        (_, Some(hex)) => i64::from_str_radix(hex, 16).ok(),
        _ => text.parse().ok(),
    };
    integer.map(Number::from)
}
