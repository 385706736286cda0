//! Rewrites unquoted numbers and booleans to the text that Compose derives from their YAML type.

use super::tree::{Node, Value};
use crate::diagnostic::{Sink, Site};

/// Mappings whose values may have any type, and become strings.
const TEXT_MAPS: &[&str] = &[
    "annotations",
    "args",
    "driver_opts",
    "environment",
    "labels",
    "options",
    "storage_opt",
    "sysctls",
];

/// Keys whose value, items or entries may be numbers. `mode` is missing because its reader needs the spelling.
const NUMBER_KEYS: &[&str] = &[
    "blkio_config",
    "count",
    "cpu_count",
    "cpu_percent",
    "cpu_period",
    "cpu_quota",
    "cpu_rt_period",
    "cpu_rt_runtime",
    "cpu_shares",
    "cpus",
    "expose",
    "group_add",
    "gw_priority",
    "max_attempts",
    "max_failure_ratio",
    "max_replicas_per_node",
    "mem_limit",
    "mem_reservation",
    "mem_swappiness",
    "memswap_limit",
    "oom_score_adj",
    "parallelism",
    "pids",
    "pids_limit",
    "ports",
    "priority",
    "replicas",
    "retries",
    "scale",
    "shm_size",
    "size",
    "ulimits",
    "value",
];

/// The depth of the keys of a service or other declaration. The keys above are names chosen by the user.
const FIELD_DEPTH: usize = 3;

/// Rewrites the scalars of a document. Runs before interpolation, whose results are strings.
pub(crate) fn resolve_types(root: &mut Node, sink: &Sink) {
    visit(root, &mut Vec::new(), sink);
}

fn visit<'n>(node: &'n mut Node, path: &mut Vec<&'n str>, sink: &Sink) {
    match &mut node.value {
        Value::Scalar(scalar) if scalar.plain => {
            let fields = path.get(FIELD_DEPTH - 1..).unwrap_or_default();
            if matches!(fields, [.., map, _] if TEXT_MAPS.contains(map)) {
                let site = || Site {
                    place: Some(node.place),
                    path: path.join("."),
                };
                resolve_text(&mut scalar.text, site, sink);
            } else if fields.iter().any(|key| NUMBER_KEYS.contains(key)) {
                match number(&scalar.text) {
                    Some(Number::Integer(value)) => scalar.text = value.to_string(),
                    Some(Number::Float(value)) => scalar.text = value.to_string(),
                    None => {}
                }
            }
        }
        Value::Null | Value::Scalar(_) => {}
        Value::List(items) => items.iter_mut().for_each(|item| visit(item, path, sink)),
        Value::Map(entries) => {
            for entry in entries {
                if entry.key.starts_with("x-") && path.is_empty() || entry.key == "x-gantry" {
                    continue;
                }
                path.push(&entry.key);
                visit(&mut entry.value, path, sink);
                path.pop();
            }
        }
    }
}

/// The warnings do not quote the value, which may be a password.
fn resolve_text(text: &mut String, site: impl Fn() -> Site, sink: &Sink) {
    let resolved = match (text.as_str(), number(text)) {
        ("True" | "TRUE" | "False" | "FALSE", _) => return text.make_ascii_lowercase(),
        (_, Some(Number::Integer(value))) => value.to_string(),
        (_, Some(Number::Float(value))) => go_float(value),
        (_, None) if is_timestamp(text) => {
            let message = "the unquoted date is kept as written, but Docker Compose reformats it";
            return sink.warn(&site(), message, Some("quote it".to_string()));
        }
        (_, None) => return,
    };
    if resolved != *text {
        let message = "the unquoted value is a number, so its spelling is lost, as 1.10 becomes 1.1 and 022 becomes 18";
        sink.warn(&site(), message, Some("quote it to keep it as written".to_string()));
        *text = resolved;
    }
}

enum Number {
    Integer(i128),
    Float(f64),
}

/// Parses a number as go-yaml does, which includes YAML 1.1's `0755` and `1_000`, but not base 60.
fn number(text: &str) -> Option<Number> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let text = text.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().map(i128::from);
    let integer = magnitude.map(|value| if text.starts_with('-') { -value } else { value });
    match integer.filter(|value| *value >= i128::from(i64::MIN) && !digits.starts_with('+') && text != "-0") {
        Some(value) => Some(Number::Integer(value)),
        None => text
            .parse()
            .ok()
            .filter(|value: &f64| value.is_finite())
            .map(Number::Float),
    }
}

/// Formats a float like Go's `%v`.
fn go_float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let parts = scientific.split_once('e');
    match parts.and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        Some(_) | None => value.to_string(),
    }
}

/// Returns whether go-yaml reads the text as a date, optionally with a time.
fn is_timestamp(text: &str) -> bool {
    let numbers =
        |text: &str, separator| -> Option<Vec<u16>> { text.split(separator).map(|part| part.parse().ok()).collect() };
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0"));
    let time = time.split(['.', 'Z', '+', '-']).next().unwrap_or_default();
    matches!(numbers(date, '-').as_deref(), Some([1000..=9999, 1..=12, 1..=31]))
        && matches!(numbers(time, ':').as_deref(), Some([0..=23, 0..=59, 0..=59]))
}
