//! Parsers of the option values that several commands accept.

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use gantry_docker::options::{invalid, userns};
use gantry_env::{Env, System};
use gantry_model::{ApiError, Timestamp};

use crate::failure::file_error;
use crate::output::age;
use crate::value_error::ValueError;

/// Parses `--label` values as `KEY=VALUE` pairs. A bare key has an empty value.
pub fn labels(texts: &[String]) -> Result<BTreeMap<String, String>, ApiError> {
    pairs("--label", texts)
}

/// Parses the `KEY=VALUE` values of an option. A bare key has an empty value.
pub fn pairs(option: &str, texts: &[String]) -> Result<BTreeMap<String, String>, ApiError> {
    let pair = |text: &String| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.is_empty() {
            return Err(invalid(option, text, "missing key", "use KEY=VALUE"));
        }
        Ok((key.to_string(), value.to_string()))
    };
    texts.iter().map(pair).collect()
}

/// Returns the variables of `--env-file`, overridden by `--env`. A bare `KEY` takes its value from the local
/// environment. As in Docker, if it is unset there, `--env KEY` removes the image's variable and a line in a file is
/// ignored.
pub fn variables(files: &[PathBuf], given: &[String]) -> Result<BTreeMap<String, Option<String>>, ApiError> {
    let mut texts = Vec::new();
    for path in files {
        texts.extend(lines(path)?.into_iter().map(|line| ("--env-file", line)));
    }
    texts.extend(given.iter().map(|text| ("--env", text.clone())));
    let mut variables = BTreeMap::new();
    for (option, text) in &texts {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_string())),
            None => (text.as_str(), std::env::var(text).ok()),
        };
        if key.is_empty() || key.contains(char::is_whitespace) {
            return Err(invalid(
                option,
                text,
                "invalid variable name",
                "use KEY=VALUE, or KEY to pass the local value",
            ));
        }
        if value.is_some() || *option == "--env" {
            variables.insert(key.to_string(), value);
        }
    }
    Ok(variables)
}

/// Returns the lines of a file, without blank lines and `#` comments.
pub fn lines(path: &std::path::Path) -> Result<Vec<String>, ApiError> {
    let text = std::fs::read_to_string(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => ApiError::invalid(path.display().to_string(), "is not valid UTF-8"),
        _ => file_error("read", path, &error),
    })?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start);
    Ok(lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(str::to_string)
        .collect())
}

/// Splits on commas. As in Docker, fields that contain commas use CSV quoting.
pub fn split_fields(text: &str) -> Vec<String> {
    let mut fields = vec![String::new()];
    let mut is_quoted = false;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let Some(field) = fields.last_mut() else { break };
        match character {
            '"' if is_quoted && characters.peek() == Some(&'"') => {
                characters.next();
                field.push('"');
            }
            '"' if is_quoted || field.is_empty() => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(String::new()),
            other => field.push(other),
        }
    }
    fields
}

/// Parses `SERVICE=REPLICAS`.
pub fn scale(text: &str) -> Result<(String, u32), ValueError> {
    let (service, replicas) = text.split_once('=').ok_or(ValueError::Scale)?;
    let replicas = replicas.parse().map_err(|_| ValueError::ReplicaCount {
        replicas: replicas.to_string(),
    })?;
    Ok((service.to_string(), replicas))
}

/// Parses a timestamp, or a duration before now.
pub fn parse_time(text: &str) -> Result<Timestamp, ValueError> {
    age::parse_time(text, System.now())
}

/// Parses a number of log lines; `all` is -1.
pub fn tail(text: &str) -> Result<i64, ValueError> {
    match text {
        "all" => Ok(-1),
        // As in Docker, any negative number means all lines.
        number => number
            .parse::<i64>()
            .map(|lines| lines.max(-1))
            .map_err(|_| ValueError::Tail),
    }
}

/// Returns those of [`variables`] that have a value, as `KEY=VALUE`.
pub fn assignments(files: &[PathBuf], given: &[String]) -> Result<Vec<String>, ApiError> {
    let all = variables(files, given)?.into_iter();
    Ok(all
        .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_is_a_number_or_all() {
        assert_eq!((tail("all"), tail("10"), tail("0")), (Ok(-1), Ok(10), Ok(0)));
        assert_eq!(tail("-5"), Ok(-1));
        assert!(tail("x").is_err());
    }
}
