//! The syntax of names, networks and durations, which built-in and custom resources share.

use std::net::IpAddr;

/// Returns whether `text` is a DNS label in lower case (RFC 1123).
pub(crate) fn is_label(text: &str) -> bool {
    text.len() <= 63 && is_word(text, b"-") && !text.contains(char::is_uppercase)
}

/// RFC 1035: a label that starts with a letter.
pub(crate) fn is_identifier(text: &str) -> bool {
    is_label(text) && text.starts_with(char::is_alphabetic)
}

/// Returns whether `text` is a DNS name in lower case. Kubernetes limits only its total length.
#[must_use]
pub fn is_subdomain(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(|part| is_word(part, b"-")) && !text.contains(char::is_uppercase)
}

/// Returns whether `text` can be the key of a label.
pub(crate) fn is_qualified(text: &str) -> bool {
    let (prefix, name) = text.split_once('/').unwrap_or(("a", text));
    is_subdomain(prefix) && name.len() <= 63 && is_word(name, b"-_.")
}

/// Returns whether `text` can be the value of a label.
pub(crate) fn is_label_value(text: &str) -> bool {
    text.is_empty() || (text.len() <= 63 && is_word(text, b"-_."))
}

/// Returns whether `text` consists of letters and digits, with `inner` characters between them.
fn is_word(text: &str, inner: &[u8]) -> bool {
    let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
    text.starts_with(is_alphanumeric) && text.ends_with(is_alphanumeric) && consists_of(text, inner)
}

pub(crate) fn consists_of(text: &str, others: &[u8]) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
}

/// Parses a network into its address and prefix length.
#[must_use]
pub fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let length: u8 = length.parse().ok()?;
    (length <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, length))
}

/// Returns whether `text` is a duration such as `1h30m`.
pub(crate) fn is_go_duration(text: &str) -> bool {
    let unsigned = text.trim_start_matches(['+', '-']);
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut units = unsigned.split(is_number).filter(|unit| !unit.is_empty());
    unsigned.starts_with(is_number)
        && !unsigned.ends_with(is_number)
        && units.all(|unit| ["ns", "us", "µs", "ms", "s", "m", "h"].contains(&unit))
}
