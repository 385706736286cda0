//! The `format` keyword of strings.

use std::net::{Ipv4Addr, Ipv6Addr};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::syntax::{is_go_duration, is_label, is_subdomain, parse_cidr};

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
