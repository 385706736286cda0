//! The keys of an ingress rule that change requests and responses: redirects, rewrites, headers and CORS.

use gantry_model::spec::{Cors, Filters, HeaderChanges, HostPattern, PathRewrite, Redirect, Scheme, UrlRedirect};

use super::super::keys;
use super::super::scalar::{boolean, choice, duration, integer, non_empty_text, scalar, text, texts};
use super::{is_mapping, one_or_many, port_number};
use crate::yaml::cursor::Cursor;

const SCHEMES: &[(&str, Scheme)] = &[("http", Scheme::Http), ("https", Scheme::Https)];

/// The default status of a redirect, which preserves the method and body.
const PERMANENT_REDIRECT: u16 = 308;

/// The value for `hsts: true`: one year. Subdomains are not included, because they may belong to others.
const HSTS: &str = "max-age=31536000";

/// Reads the filters of a rule, except mirrors.
pub(super) fn read(rule: &Cursor<'_>) -> Filters {
    let mut filters = Filters {
        request_headers: rule.read_or_default("request_headers", header_changes),
        response_headers: rule.read_or_default("response_headers", header_changes),
        compression: rule.read("compress", super::compression::read),
        cors: rule.read("cors", cors),
        hsts: rule.read("hsts", hsts),
        ..Filters::default()
    };
    if let Some(at) = rule.get("redirect") {
        for item in one_or_many(&at) {
            add_redirect(&item, &mut filters);
        }
    }
    if let Some(at) = rule.get("rewrite").filter(|at| is_mapping(at, keys::INGRESS_REWRITE)) {
        filters.rewrite_host = at.read("host", non_empty_text);
        filters.rewrite_path = path_rewrite(&at);
    }
    filters
}

/// Reads a boolean, or the value of `Strict-Transport-Security`.
fn hsts(at: &Cursor<'_>) -> Option<String> {
    let value = scalar(at)?.text.trim();
    if value.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return boolean(at)?.then(|| HSTS.to_string());
    }
    let lower = value.to_ascii_lowercase();
    let mut directives = lower.split(';').map(str::trim);
    let age = directives.next().and_then(|first| first.strip_prefix("max-age="));
    let are_known = directives.all(|directive| matches!(directive, "includesubdomains" | "preload" | ""));
    if !are_known || age.is_none_or(|seconds| seconds.parse::<u64>().is_err()) {
        at.error_with(
            format!("invalid HSTS policy '{value}'"),
            "use true, or a value such as `max-age=86400; includeSubDomains`",
        );
        return None;
    }
    Some(value.to_string())
}

/// Reads `https`, an origin, or a mapping.
fn add_redirect(at: &Cursor<'_>, filters: &mut Filters) -> Option<()> {
    let redirect = if at.is_map() {
        at.check_keys(keys::INGRESS_REDIRECT);
        let status = at.read("status", |at| u16::try_from(integer(at, 301, 308)?).ok());
        let status = status.unwrap_or(PERMANENT_REDIRECT);
        if at.get("regex").or_else(|| at.get("location")).is_some() {
            filters.url_redirects.push(url_redirect(at, status)?);
            return Some(());
        }
        Redirect {
            scheme: at.read("scheme", |at| choice(at, SCHEMES)),
            host: at.read("host", non_empty_text),
            port: at.read("port", port_number),
            path: path_rewrite(at),
            status,
        }
    } else if scalar(at)?.text.trim() == "https" {
        filters.requires_https = true;
        return Some(());
    } else {
        origin(at)?
    };
    if redirect == Redirect::with_status(redirect.status) {
        at.error_with(
            "the redirect leads to the same URL",
            "set `host`, `path` or another part",
        );
    } else if filters.redirect.replace(redirect).is_some() {
        at.error("an earlier redirect already answers every request");
    }
    Some(())
}

fn url_redirect(at: &Cursor<'_>, status: u16) -> Option<UrlRedirect> {
    for key in ["scheme", "host", "port", "path", "prefix"] {
        if let Some(other) = at.get(key) {
            other.error_key(format!("'{key}' cannot be combined with 'regex' and 'location'"), None);
        }
    }
    Some(UrlRedirect {
        pattern: non_empty_text(&at.require("regex")?)?,
        location: non_empty_text(&at.require("location")?)?,
        status,
    })
}

/// Reads an origin such as `https://www.example.com`.
fn origin(at: &Cursor<'_>) -> Option<Redirect> {
    let text = scalar(at)?.text.trim();
    let redirect = parse_origin(text.strip_suffix('/').unwrap_or(text));
    if redirect.is_none() {
        at.error_with(
            format!("invalid redirect target '{text}'"),
            "use https, an origin such as https://www.example.com, or a mapping",
        );
    }
    redirect
}

fn parse_origin(text: &str) -> Option<Redirect> {
    let (scheme, authority) = text.split_once("://")?;
    let (_, scheme) = SCHEMES.iter().find(|(name, _)| *name == scheme)?;
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
        None => (authority, None),
    };
    let Ok(HostPattern::Exact(host)) = host.parse::<HostPattern>() else {
        return None;
    };
    Some(Redirect {
        scheme: Some(*scheme),
        host: Some(host),
        port,
        ..Redirect::with_status(PERMANENT_REDIRECT)
    })
}

/// Reads `path`, `prefix`, or `regex` with `replacement`.
fn path_rewrite(at: &Cursor<'_>) -> Option<PathRewrite> {
    let regex = at.get("regex").or_else(|| at.get("replacement"));
    match (at.get("path"), at.get("prefix"), regex) {
        (None, None, None) => None,
        (Some(path), None, None) => non_empty_text(&path).map(PathRewrite::Full),
        (None, Some(prefix), None) => text(&prefix).map(PathRewrite::Prefix),
        (None, None, Some(_)) => Some(PathRewrite::Regex {
            pattern: non_empty_text(&at.require("regex")?)?,
            replacement: text(&at.require("replacement")?)?,
        }),
        (_, _, _) => {
            at.error_with("the path is replaced twice", "keep one of `path`, `prefix` and `regex`");
            None
        }
    }
}

fn header_changes(at: &Cursor<'_>) -> HeaderChanges {
    at.check_keys(keys::INGRESS_HEADERS);
    HeaderChanges {
        remove: at.read("remove", texts).unwrap_or_default(),
        set: at.read_or_default("set", named_values),
        add: at.read_or_default("add", named_values),
    }
}

/// Reads a mapping of names, which may start with `x-`, to strings.
pub(super) fn named_values(at: &Cursor<'_>) -> Vec<(String, String)> {
    let entries = at.all_entries();
    let pairs = entries
        .iter()
        .filter_map(|entry| Some((entry.key().to_string(), text(entry)?)));
    pairs.collect()
}

fn cors(at: &Cursor<'_>) -> Option<Cors> {
    if !is_mapping(at, keys::INGRESS_CORS) {
        return None;
    }
    let list = |key: &str| at.read(key, texts).unwrap_or_default();
    Some(Cors {
        origins: texts(&at.require("origins")?)?,
        methods: list("methods").iter().map(|name| name.to_ascii_uppercase()).collect(),
        headers: list("headers"),
        exposed_headers: list("expose"),
        allows_credentials: at.read("credentials", boolean).unwrap_or_default(),
        max_age: at.read("max_age", duration),
    })
}
