//! The formats of names, paths, ports and addresses.

use std::net::IpAddr;

use serde_json::Value;

use crate::Json;
use crate::syntax::{consists_of, is_identifier, is_label, is_label_value, is_qualified, is_subdomain, parse_cidr};

pub(super) const UNKNOWN: &str = "has an unknown format";

/// Returns the number of an integer or of a percentage such as `25%`.
pub(super) fn amount(value: &Value) -> Option<i64> {
    let digits = value
        .text("")
        .strip_suffix('%')
        .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    value.as_i64().or_else(|| digits?.parse().ok())
}

/// Returns why a value does not have a format, or `None` if it has.
pub(super) fn violation(format: &str, value: &Value) -> Option<String> {
    if let Some((min, max)) = format.split_once("..") {
        let range = min.parse().unwrap_or(i64::MIN)..=max.parse().unwrap_or(i64::MAX);
        return (!range.contains(&value.as_i64().unwrap_or(0))).then(|| match max {
            "" => format!("must be greater than or equal to {min}"),
            _ => format!("must be between {min} and {max}, inclusive"),
        });
    }
    let (is_valid, detail) = match format {
        "port" if value.is_string() => return violation("port-name", value),
        "port" => return violation("1..65535", value),
        "id" => return violation("0..2147483647", value),
        "amount" => (
            amount(value) >= Some(0),
            "must be a non-negative integer or a percentage, such as 25%",
        ),
        "share" => (
            !value.is_string() || amount(value) <= Some(100),
            "must not be greater than 100%",
        ),
        _ => name(format, value.text("")).unwrap_or_else(|| location(format, value.text(""))),
    };
    (!is_valid).then(|| detail.into())
}

fn name(format: &str, text: &str) -> Option<(bool, &'static str)> {
    Some(match format {
        "label" => (
            is_label(text),
            "must be a lowercase RFC 1123 label: at most 63 letters, digits and inner '-'",
        ),
        "service-name" => (
            is_identifier(text),
            "must be a lowercase DNS-1035 label: a letter, then at most 62 letters, digits and inner '-'",
        ),
        "subdomain" => (
            is_subdomain(text),
            "must be a lowercase RFC 1123 subdomain: at most 253 letters, digits and inner '-' and '.'",
        ),
        "host" => (
            is_subdomain(text.strip_prefix("*.").unwrap_or(text)),
            "must be a lowercase DNS name, optionally after '*.'",
        ),
        "qualified" => (
            is_qualified(text),
            "must be at most 63 letters, digits and inner '-', '_' and '.', optionally after a DNS name and '/'",
        ),
        "driver" => (
            text.len() <= 63 && is_subdomain(&text.to_lowercase()),
            "must be a DNS name of at most 63 characters",
        ),
        "any-case" => name("qualified", &text.to_lowercase())?,
        "label-value" => (
            is_label_value(text),
            "must be at most 63 letters, digits and inner '-', '_' and '.'",
        ),
        _ => return identifier(format, text),
    })
}

fn identifier(format: &str, text: &str) -> Option<(bool, &'static str)> {
    let has_letter = || text.contains(char::is_alphabetic);
    Some(match format {
        "key" => (
            text.len() <= 253 && consists_of(text, b"-_.") && text != "." && !text.starts_with(".."),
            "must be at most 253 letters, digits, '-', '_' and '.', and neither be '.' nor start with '..'",
        ),
        "port-name" => (
            text.len() <= 15 && is_label(text) && has_letter() && !text.contains("--"),
            "must be at most 15 lowercase letters, digits and single inner '-', with at least one letter",
        ),
        "variable" => (
            text.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'='),
            "must be printable ASCII without '='",
        ),
        "header" => (consists_of(text, b"-"), "must consist of letters, digits and '-'"),
        "segment" => (
            !matches!(text, "." | "..") && !text.contains(['/', '%']),
            "must not be '.' or '..', or contain '/' or '%'",
        ),
        "sysctl" => (
            is_subdomain(&text.replace('/', ".").replace('_', "-")),
            "must be the name of a kernel parameter",
        ),
        "prefixed" => (
            text.split_once('/')
                .is_some_and(|(domain, path)| is_subdomain(domain) && !path.is_empty()),
            "must be a domain and a path, such as example.com/name",
        ),
        "finalizer" => (
            text.contains('/') || matches!(text, "kubernetes" | "orphan" | "foregroundDeletion"),
            "name is neither a standard finalizer name nor is it fully qualified",
        ),
        "container-resource" => (
            is_qualified(text)
                && (matches!(text, "cpu" | "memory" | "ephemeral-storage")
                    || text.starts_with("hugepages-")
                    || text.contains('/')),
            "must be a standard resource for containers, or have a domain prefix",
        ),
        "trimmed" => (text.trim() == text, "must not have leading or trailing whitespace"),
        _ => return None,
    })
}

fn location(format: &str, text: &str) -> (bool, &'static str) {
    let is_descending = !text.split('/').any(|part| part == "..");
    let address = text.parse::<IpAddr>();
    match format {
        "descending" => (is_descending, "must not contain '..'"),
        "relative" => (
            is_descending && !text.starts_with('/'),
            "must be a relative path without '..'",
        ),
        "file" => (
            is_descending && !text.starts_with('/') && !text.starts_with(".."),
            "must be a relative path without '..'",
        ),
        "absolute" => (text.starts_with('/'), "must be an absolute path"),
        "ip" => (address.is_ok(), "must be a valid IP address"),
        "routable" => {
            let is_link_local = matches!(address, Ok(IpAddr::V4(address)) if address.is_link_local());
            let is_valid = address.is_ok_and(|address| !address.is_loopback() && !address.is_unspecified());
            (
                is_valid && !is_link_local,
                "must be an IP address that is not unspecified, loopback or link-local",
            )
        }
        "cidr" => (
            parse_cidr(text).is_some(),
            "must be a valid CIDR value, such as 10.9.8.0/24",
        ),
        _ => (false, UNKNOWN),
    }
}
