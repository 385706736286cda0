//! The `format` keyword of strings, and the syntax of names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

/// Returns whether a string has a format; `None` if the format is not checked.
pub(super) fn matches(format: &str, text: &str) -> Option<bool> {
    let is_hex = |part: &str, length| part.len() == length && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    Some(match format {
        "byte" => BASE64_STANDARD.decode(text).is_ok(),
        "cidr" => parse_cidr(text).is_some(),
        "date" => text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(),
        "date-time" | "datetime" => text.contains(['T', 't']) && text.parse::<jiff::Timestamp>().is_ok(),
        "duration" => text == "0" || text.to_lowercase().parse::<jiff::Span>().is_ok() || is_go_duration(text),
        "email" => text
            .rsplit_once('@')
            .is_some_and(|(user, host)| !user.is_empty() && !host.is_empty()),
        "hostname" => !text.is_ascii() || is_subdomain(&text.to_ascii_lowercase()),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "k8s-long-name" => is_subdomain(text),
        "k8s-short-name" => is_label(text),
        "mac" => matches!(text.len(), 17 | 23 | 59) && text.split([':', '-']).all(|part| is_hex(part, 2)),
        "uri" => is_url(text),
        "uuid" | "uuid3" | "uuid4" | "uuid5" => is_hex(&text.replace('-', ""), 32),
        _ => return None,
    })
}

fn is_go_duration(text: &str) -> bool {
    let unsigned = text.trim_start_matches(['+', '-']);
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut units = unsigned.split(is_number).filter(|unit| !unit.is_empty());
    unsigned.starts_with(is_number)
        && !unsigned.ends_with(is_number)
        && units.all(|unit| ["ns", "us", "µs", "ms", "s", "m", "h"].contains(&unit))
}

/// Returns whether it is an absolute URL or an absolute path.
pub(super) fn is_url(text: &str) -> bool {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "+-.".contains(character))
    };
    !text.contains(char::is_control)
        && (text.starts_with('/') || text.split_once(':').is_some_and(|(scheme, _)| is_scheme(scheme)))
}

pub(super) fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let length: u8 = length.parse().ok()?;
    (length <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, length))
}

fn is_label_of_any_length(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.bytes().all(is_allowed) && !text.starts_with('-') && !text.ends_with('-')
}

/// RFC 1123.
pub(super) fn is_label(text: &str) -> bool {
    text.len() <= 63 && is_label_of_any_length(text)
}

/// RFC 1035: a label that starts with a letter.
pub(super) fn is_identifier(text: &str) -> bool {
    is_label(text) && text.starts_with(char::is_alphabetic)
}

pub(super) fn is_subdomain(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(is_label_of_any_length)
}

pub(super) fn is_label_value(text: &str) -> bool {
    text.is_empty() || is_label(&text.to_ascii_lowercase().replace(['_', '.'], "-"))
}

/// The key of a label.
pub(super) fn is_qualified_name(text: &str) -> bool {
    let (prefix, name) = text.split_once('/').unwrap_or(("a", text));
    is_subdomain(prefix) && !name.is_empty() && is_label_value(name)
}
