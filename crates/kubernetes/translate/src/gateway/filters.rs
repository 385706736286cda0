//! What a rule does with its traffic: backends, filters and timeouts.

use std::collections::BTreeSet;

use gantry_kube_objects::Json;
use gantry_model::spec::{
    Cors, Filters, HeaderChanges, HostPattern, IngressRule, Mirror, PathPattern, PathRewrite, Redirect, Scheme,
};
use gantry_model::{DurationMs, go_duration};
use serde_json::Value;

use super::backends::Backends;
use super::condition::Failure;
use super::rule_error::RuleError;
use super::subject::{Type, number};

/// How long a browser may cache a preflight response if the filter does not specify it.
const CORS_MAX_AGE_SECONDS: u32 = 5;

/// Returns a rule without backends that matches all traffic of a kind of route.
pub(super) fn empty_rule(kind: Type) -> IngressRule {
    IngressRule {
        is_stream: !matches!(kind, Type::HttpRoute | Type::GrpcRoute),
        ..IngressRule::new(HostPattern::Any, PathPattern::all(), None)
    }
}

/// Translates a rule apart from its matches. Fails if the ingress cannot carry it out.
pub(super) fn translate(
    kind: Type,
    written: &Value,
    backends: &mut Backends<'_, '_>,
) -> Result<IngressRule, RuleError> {
    let mut rule = empty_rule(kind);
    for reference in written.items("backendRefs") {
        let mut backend = backends.resolve(reference);
        for filter in reference.items("filters") {
            match filter.text("type") {
                "RequestHeaderModifier" => *backend.request_headers = headers(filter.at("requestHeaderModifier")),
                "ResponseHeaderModifier" => *backend.response_headers = headers(filter.at("responseHeaderModifier")),
                other => return Err(RuleError::BackendFilter(other.to_string())),
            }
        }
        rule.backends.push(backend);
    }
    for filter in written.items("filters") {
        add(&mut rule.filters, filter, backends)?;
    }
    let request = duration(written.at("timeouts.request"))?;
    let backend_request = duration(written.at("timeouts.backendRequest"))?;
    // A stream of gRPC may send its headers late, and its client sets the deadline.
    if request.is_some() || backend_request.is_some() || kind == Type::GrpcRoute {
        rule.timeout = DurationMs::ZERO;
    }
    rule.request_timeout = request.filter(|timeout| *timeout != DurationMs::ZERO);
    rule.backend_timeout = backend_request.filter(|timeout| *timeout != DurationMs::ZERO);
    Ok(rule)
}

fn add(filters: &mut Filters, filter: &Value, backends: &mut Backends<'_, '_>) -> Result<(), RuleError> {
    let text = |object: &Value, path: &str| object.at(path).as_str().map(str::to_string);
    match filter.text("type") {
        "RequestHeaderModifier" => {
            filters.request_headers = headers(filter.at("requestHeaderModifier"));
            let set = &mut filters.request_headers.set;
            if let Some(position) = set.iter().position(|(name, _)| name.eq_ignore_ascii_case("host")) {
                filters.rewrite_host = Some(set.remove(position).1);
            }
        }
        "ResponseHeaderModifier" => filters.response_headers = headers(filter.at("responseHeaderModifier")),
        "RequestRedirect" => {
            let redirect = filter.at("requestRedirect");
            filters.redirect = Some(Redirect {
                scheme: match redirect.text("scheme") {
                    "" => None,
                    "http" => Some(Scheme::Http),
                    "https" => Some(Scheme::Https),
                    other => return Err(RuleError::Scheme(other.to_string())),
                },
                host: text(redirect, "hostname"),
                port: number(redirect, "port"),
                path: path(redirect.at("path"))?,
                status: number(redirect, "statusCode").unwrap_or(302),
            });
        }
        "URLRewrite" => {
            filters.rewrite_host = text(filter, "urlRewrite.hostname").or(filters.rewrite_host.take());
            filters.rewrite_path = path(filter.at("urlRewrite.path"))?;
        }
        "RequestMirror" => filters.mirrors.extend(mirror(filter.at("requestMirror"), backends)),
        "CORS" => filters.cors = Some(cors(filter.at("cors"))),
        "ExtensionRef" => {
            let error = RuleError::ExtensionKind(filter.text("extensionRef.kind").to_string());
            backends.unresolved.get_or_insert(Failure::new("InvalidKind", &error));
            return Err(error);
        }
        other => return Err(RuleError::Filter(other.to_string())),
    }
    Ok(())
}

/// Of entries with equivalent names, the first counts.
fn headers(modifier: &Value) -> HeaderChanges {
    let [set, add] = ["set", "add"].map(|field| {
        let mut names = BTreeSet::new();
        let written = modifier.items(field).iter();
        let first = written.filter(|header| names.insert(header.text("name").to_ascii_lowercase()));
        Vec::from_iter(first.map(|header| (header.text("name").to_string(), header.text("value").to_string())))
    });
    let remove = modifier.strings("remove");
    HeaderChanges { remove, set, add }
}

fn path(modifier: &Value) -> Result<Option<PathRewrite>, RuleError> {
    let text = |field: &str| modifier.text(field).to_string();
    match modifier.text("type") {
        "" => Ok(None),
        "ReplaceFullPath" => Ok(Some(PathRewrite::Full(text("replaceFullPath")))),
        "ReplacePrefixMatch" => Ok(Some(PathRewrite::Prefix(text("replacePrefixMatch")))),
        other => Err(RuleError::PathModifier(other.to_string())),
    }
}

/// A mirror with an invalid backend is left out, as the API requires.
fn mirror(written: &Value, backends: &mut Backends<'_, '_>) -> Option<Mirror> {
    let backend = backends.resolve(written.at("backendRef"));
    let numerator = number(written, "fraction.numerator").or(number(written, "percent"));
    backend.target.is_some().then(|| Mirror {
        backend,
        numerator: numerator.unwrap_or(100),
        denominator: number(written, "fraction.denominator").unwrap_or(100),
    })
}

fn cors(written: &Value) -> Cors {
    let max_age = number::<u32>(written, "maxAge").unwrap_or(CORS_MAX_AGE_SECONDS);
    Cors {
        origins: written.strings("allowOrigins"),
        methods: written.strings("allowMethods"),
        headers: written.strings("allowHeaders"),
        exposed_headers: written.strings("exposeHeaders"),
        allows_credentials: written.is_true("allowCredentials"),
        max_age: Some(DurationMs::secs(u64::from(max_age))),
    }
}

fn duration(written: &Value) -> Result<Option<DurationMs>, RuleError> {
    let Some(text) = written.as_str() else { return Ok(None) };
    let millis = go_duration::parse(text).and_then(|duration| u64::try_from(duration.as_millis()).ok());
    millis
        .map(|millis| Some(DurationMs(millis)))
        .ok_or_else(|| RuleError::Timeout(text.to_string()))
}
