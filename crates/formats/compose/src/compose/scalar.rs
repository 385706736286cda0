//! Readers for single values: strings, booleans, numbers, durations, sizes and names. Each reports invalid input.

use std::fmt::Display;
use std::str::FromStr;

use gantry_model::{ByteSize, DurationMs, Name, NameError};
use jiff::tz::TimeZoneDatabase;

use crate::yaml::cursor::Cursor;
use crate::yaml::tree::{Scalar, Value};

/// Precedes a name that starts with punctuation, which Compose allows and the cluster does not.
const NAME_PREFIX: char = 'x';

/// Returns the scalar, or reports any other kind of node.
pub(crate) fn scalar<'n>(at: &Cursor<'n>) -> Option<&'n Scalar> {
    match &at.node.value {
        Value::Scalar(scalar) => Some(scalar),
        Value::Null | Value::List(_) | Value::Map(_) => {
            at.error_type("a scalar");
            None
        }
    }
}

/// Reads a string, which may be empty.
pub(crate) fn text(at: &Cursor<'_>) -> Option<String> {
    scalar(at).map(|scalar| scalar.text.clone())
}

/// Reads a non-empty string.
pub(crate) fn non_empty_text(at: &Cursor<'_>) -> Option<String> {
    let text = text(at)?;
    if text.trim().is_empty() {
        at.error("must not be empty");
        return None;
    }
    Some(text)
}

/// Parses a string as a model type, reporting that type's parse error.
pub(crate) fn parsed<T>(at: &Cursor<'_>) -> Option<T>
where
    T: FromStr,
    T::Err: Display,
{
    match scalar(at)?.text.trim().parse() {
        Ok(value) => Some(value),
        Err(error) => {
            at.error(error.to_string());
            None
        }
    }
}

/// Converts the name of a service, network, volume, config or secret to its name in the cluster.
pub(crate) fn to_name(text: &str) -> Result<Name, NameError> {
    Name::new(text).or_else(|error| match Name::new(format!("{NAME_PREFIX}{text}")) {
        Ok(name) if !text.is_empty() => Ok(name),
        Ok(_) | Err(_) => Err(error),
    })
}

/// Reads a value as a name.
pub(crate) fn name(at: &Cursor<'_>) -> Option<Name> {
    let name = to_name(scalar(at)?.text.trim());
    name.map_err(|error| at.error(error.to_string())).ok()
}

/// Reads the key of an entry as a name.
pub(crate) fn key_name(at: &Cursor<'_>) -> Option<Name> {
    let key = at.key();
    let name = to_name(key)
        .map_err(|error| at.error_key(error.to_string(), None))
        .ok()?;
    if name.as_str() != key {
        let message = format!("'{key}' is named '{name}' in the cluster, where names start with a letter or digit");
        if at.has_sibling(name.as_str()) {
            at.error_key(message, Some(format!("'{name}' is in use; rename one of them")));
        } else {
            at.warn_key(message);
        }
    }
    Some(name)
}

/// Reads a duration.
pub(crate) fn duration(at: &Cursor<'_>) -> Option<DurationMs> {
    parse_duration(scalar(at)?.text.trim()).or_else(|| parsed(at))
}

/// Parses a Go duration that may start with weeks and days, such as `1w2d` or `1d12h`.
pub(crate) fn parse_duration(text: &str) -> Option<DurationMs> {
    let mut rest = text;
    let mut total = DurationMs::ZERO;
    for (unit, hours) in [('w', 7 * 24), ('d', 24)] {
        if let Some((count, after)) = rest.split_once(unit) {
            let hour_per_unit: DurationMs = format!("{count}h").parse().ok()?;
            total.0 = total.0.checked_add(hour_per_unit.0.checked_mul(hours)?)?;
            rest = after;
        }
    }
    if !rest.is_empty() || text.is_empty() {
        total.0 = total.0.checked_add(rest.parse::<DurationMs>().ok()?.0)?;
    }
    Some(total)
}

/// Reads a size. As in Docker, 0 and -1 mean that there is none.
pub(crate) fn size(at: &Cursor<'_>) -> Option<ByteSize> {
    if scalar(at)?.text.trim() == "-1" {
        return None;
    }
    parsed(at).filter(|size| *size > ByteSize::ZERO)
}

/// Reads `true`, `false` or their YAML 1.1 synonyms, quoted or not, as Compose does.
pub(crate) fn boolean(at: &Cursor<'_>) -> Option<bool> {
    match scalar(at)?.text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        other => {
            at.error(format!("invalid boolean '{other}': expected true or false"));
            None
        }
    }
}

/// Reads an integer from `min` to `max` inclusive. `3.0` is an integer too.
pub(crate) fn integer(at: &Cursor<'_>, min: i64, max: i64) -> Option<i64> {
    let text = scalar(at)?.text.trim();
    let whole = match text.split_once('.') {
        Some((whole, zeros)) if zeros.bytes().all(|byte| byte == b'0') => whole,
        Some(_) | None => text,
    };
    match whole.parse::<i64>() {
        Ok(value) if (min..=max).contains(&value) => Some(value),
        Ok(_) | Err(_) => {
            at.error(format!(
                "invalid value '{text}': expected an integer from {min} to {max}"
            ));
            None
        }
    }
}

/// Reads a non-negative integer.
pub(crate) fn count(at: &Cursor<'_>) -> Option<u32> {
    let value = integer(at, 0, i64::from(u32::MAX))?;
    u32::try_from(value).ok()
}

/// Reads permission bits. They are octal if quoted or prefixed with `0` or `0o`. A plain `440` is decimal in YAML.
pub(crate) fn file_mode(at: &Cursor<'_>) -> Option<u32> {
    const MODE_MAX: u32 = 0o7777;
    let scalar = scalar(at)?;
    let text = scalar.text.trim();
    let octal = text.strip_prefix("0o").or_else(|| text.strip_prefix('0'));
    let value = match octal {
        Some("") => Ok(0),
        Some(digits) => u32::from_str_radix(digits, 8),
        None if scalar.plain => text.parse(),
        None => u32::from_str_radix(text, 8),
    };
    let Some(mode) = value.ok().filter(|mode| *mode <= MODE_MAX) else {
        at.error_with(
            format!("invalid file mode '{text}'"),
            "use octal digits with a leading zero, such as 0440",
        );
        return None;
    };
    if octal.is_none() && scalar.plain && mode > 0 {
        at.warn_with(
            format!("'{text}' is read as a decimal number, which is mode 0{mode:o}"),
            format!("use 0{text} for an octal mode"),
        );
    }
    Some(mode)
}

/// Reads one of a fixed set of words.
pub(crate) fn choice<T: Clone>(at: &Cursor<'_>, words: &[(&str, T)]) -> Option<T> {
    let text = &scalar(at)?.text;
    if let Some((_, value)) = words.iter().find(|(word, _)| word == text) {
        return Some(value.clone());
    }
    let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    let help = match at.suggest(text, known.iter().copied()) {
        Some(word) => format!("did you mean '{word}'?"),
        None => format!("use one of: {}", known.join(", ")),
    };
    at.error_with(format!("unknown value '{text}'"), help);
    None
}

/// Returns the items of a list, or a single value, without empty strings.
pub(crate) fn non_empty_items<'n>(at: &'n Cursor<'n>) -> Vec<Cursor<'n>> {
    let mut items = at.items_or_one();
    items.retain(|item| !item.is_empty_text());
    items
}

/// Reads a list of strings, or a single string. Empty strings are skipped.
pub(crate) fn texts(at: &Cursor<'_>) -> Option<Vec<String>> {
    Some(non_empty_items(at).iter().filter_map(non_empty_text).collect())
}

/// Reads `KEY: value` or `- KEY=value` pairs. A bare key has no value. Later entries win.
pub(crate) fn pairs(at: &Cursor<'_>) -> Vec<(String, Option<String>)> {
    if at.is_list() {
        let items = non_empty_items(at);
        let split = |item: &Cursor<'_>| {
            let text = non_empty_text(item)?;
            match text.split_once('=') {
                Some(("", _)) => {
                    item.warn_key("the entry has no effect: it has no name before '='");
                    None
                }
                Some((key, value)) => Some((key.to_string(), Some(value.to_string()))),
                None => Some((text, None)),
            }
        };
        return items.iter().filter_map(split).collect();
    }
    if !at.is_map() {
        at.error_type("a mapping or a list of KEY=value");
        return Vec::new();
    }
    let entry = |entry: &Cursor<'_>| {
        let value = if entry.is_null() { None } else { Some(text(entry)?) };
        Some((entry.key().to_string(), value))
    };
    at.all_entries().iter().filter_map(entry).collect()
}

/// Reads labels. A missing value is an empty string.
pub(crate) fn labels(at: &Cursor<'_>) -> Option<std::collections::BTreeMap<String, String>> {
    let pairs = pairs(at).into_iter();
    Some(pairs.map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

/// Reads the name of a time zone.
pub(crate) fn time_zone(at: &Cursor<'_>) -> Option<String> {
    let name = non_empty_text(at)?;
    if TimeZoneDatabase::bundled().get(&name).is_err() {
        at.error_with(
            format!("unknown time zone '{name}'"),
            "use a name from the tz database, such as Europe/Berlin",
        );
        return None;
    }
    Some(name)
}
