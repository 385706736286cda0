//! What the annotations and the class of an Ingress mean for its rules.

mod balancing;

use gantry_kube_objects::FieldError;
use gantry_model::spec::{
    BackendTls, BackendTrust, Cors, Filters, HostPattern, IngressRule, Mirror, PathPattern, ProxyConventions,
    UpstreamProtocol, UrlRedirect,
};
use gantry_model::{ByteSize, DurationMs};
use serde_json::Value;

use super::annotations::{Annotations, ValueError, canonical, expand};
use super::pages::Pages;
use super::protections;
use super::snippet::Snippets;
use crate::network::ingress_class::{NGINX, named_class};

/// Matches every URL, and names its parts like the variables of nginx.
pub(super) const URL_PARTS: &str =
    r"^(?<scheme>[a-z]+)://(?<http_host>(?<host>[^/]*?)(?<port>:[0-9]*)?)(?<request_uri>(?<uri>/[^?]*).*)";

/// The body limit of ingress-nginx.
const BODY_MAX: ByteSize = ByteSize(1 << 20);
const CORS_METHODS: &str = "GET PUT POST DELETE PATCH OPTIONS";
const CORS_HEADERS: &str =
    "DNT Keep-Alive User-Agent X-Requested-With If-Modified-Since Cache-Control Content-Type Range Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 20 * 24 * 3600;

/// The settings of an Ingress.
pub(super) struct Settings {
    /// What all rules have in common.
    pub(super) template: IngressRule,
    pub(super) snippets: Snippets,
    /// Whether the class or an annotation shows that it was written for ingress-nginx.
    pub(super) is_for_nginx: bool,
    /// Whether a host with TLS redirects plain requests.
    pub(super) redirects_to_https: bool,
    pub(super) redirects_www: bool,
    pub(super) passes_tls_through: bool,
    pub(super) uses_regex: bool,
    /// With groups written as `${1}`.
    pub(super) rewrite_target: Option<String>,
    pub(super) app_root: Option<String>,
    pub(super) pages: Pages,
    /// Replaces the protocol of the Service's port.
    pub(super) protocol: Option<UpstreamProtocol>,
    pub(super) backend_tls: Option<Box<BackendTls>>,
}

impl Settings {
    /// Returns the settings, and the warnings.
    pub(super) fn read(ingress: &Value) -> Result<(Self, Vec<String>), FieldError> {
        let mut annotations = Annotations::of(ingress);
        let has_nginx_class = has_nginx_class(ingress);
        let is_for_traefik = super::traefik::is_for_traefik(ingress);
        let is_for_nginx = has_nginx_class || (annotations.has_any() && !is_for_traefik);
        let passes_tls_through = annotations.flag("ssl-passthrough")?.unwrap_or(false);
        let mut template = template(&mut annotations, has_nginx_class.then_some(BODY_MAX))?;
        if let Some(compression) = super::compression::read(ingress)? {
            template.filters.compression = Some(compression);
        }
        if is_for_nginx {
            template.conventions = ProxyConventions::NGINX;
        } else if is_for_traefik {
            template.conventions = ProxyConventions::TRAEFIK;
        }
        let snippets = Snippets::read(&mut annotations, &mut template)?;
        if passes_tls_through && (template.filters.intercepts() || !snippets.rules.is_empty()) {
            return Err(annotations.invalid(
                "ssl-passthrough",
                "snippets cannot be enforced on encrypted connections",
            ));
        }
        balancing::extend(&mut annotations, &mut template, has_nginx_class)?;
        let checks = &template.protections;
        protections::check_satisfy(&mut annotations, checks)?;
        if passes_tls_through && (checks.basic.is_some() || checks.forward.is_some() || !checks.rate_limits.is_empty())
        {
            let reason = "authentication and rate limits cannot be enforced on encrypted connections: remove them, or this annotation";
            return Err(annotations.invalid("ssl-passthrough", reason));
        }
        let (protocol, has_tls) = backend_protocol(&mut annotations)?;
        let backend_tls = (has_tls || passes_tls_through).then(|| backend_tls(&mut annotations));
        // The settings of the host have the aliases.
        annotations.list::<HostPattern>("server-alias")?;
        let settings = Self {
            template,
            snippets,
            is_for_nginx,
            redirects_to_https: annotations.flag("ssl-redirect")?.unwrap_or(is_for_nginx),
            redirects_www: annotations.flag("from-to-www-redirect")?.unwrap_or(false),
            passes_tls_through,
            uses_regex: annotations.flag("use-regex")?.unwrap_or(false),
            rewrite_target: annotations.read("rewrite-target", |text| {
                expand(text, |name| {
                    name.parse::<u8>().ok().map(|group| format!("${{{group}}}"))
                })
            })?,
            app_root: annotations.read("app-root", |text| match text.starts_with('/') {
                true => literal(text),
                false => Err(ValueError::RelativePath),
            })?,
            pages: Pages::read(&mut annotations)?,
            protocol,
            backend_tls: backend_tls.transpose()?.map(Box::new),
        };
        Ok((settings, annotations.finish()?))
    }
}

/// Returns whether the class is one of ingress-nginx. Its annotations alone may be left over on an Ingress that Traefik served.
pub(super) fn has_nginx_class(ingress: &Value) -> bool {
    named_class(ingress).is_some_and(|class| class.contains(NGINX))
}

fn literal(text: &str) -> Result<String, ValueError> {
    expand(text, |_| None)
}

fn template(annotations: &mut Annotations<'_>, body_max: Option<ByteSize>) -> Result<IngressRule, FieldError> {
    let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
    rule.protections = protections::read(annotations)?.into();
    rule.filters = filters(annotations)?.into();
    let body_max = annotations.read("proxy-body-size", size)?.or(body_max);
    rule.body_max = body_max.filter(|size| size.0 > 0);
    rule.timeout = seconds(annotations, "proxy-read-timeout")?.unwrap_or(rule.timeout);
    Ok(rule)
}

fn seconds(annotations: &mut Annotations<'_>, name: &str) -> Result<Option<DurationMs>, FieldError> {
    Ok(annotations
        .number::<u32>(name)?
        .map(|seconds| DurationMs::secs(seconds.into())))
}

/// Parses a size of nginx, whose units are powers of 1024.
fn size(text: &str) -> Result<ByteSize, ValueError> {
    let lower = text.to_ascii_lowercase();
    let mut units = [("k", 10), ("m", 20), ("g", 30), ("", 0)].into_iter();
    let bytes = units.find_map(|(unit, shift)| lower.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << shift));
    bytes.map(ByteSize).ok_or(ValueError::NotASize)
}

fn filters(annotations: &mut Annotations<'_>) -> Result<Filters, FieldError> {
    let mut filters = Filters {
        requires_https: annotations.flag("force-ssl-redirect")?.unwrap_or(false),
        cors: cors(annotations)?,
        ..Filters::default()
    };
    filters.rewrite_host = annotations
        .read("upstream-vhost", |text| match text {
            "$host" | "$http_host" | "$best_http_host" => Ok(None),
            _ => literal(text).map(Some),
        })?
        .flatten();
    let prefix = annotations.read("x-forwarded-prefix", literal)?;
    let prefix = prefix.map(|prefix| ("x-forwarded-prefix".to_string(), prefix));
    filters.request_headers.set.extend(prefix);
    for (name, status) in [("temporal-redirect", 302), ("permanent-redirect", 301)] {
        let variable = |name: &str| {
            let group = canonical(name);
            URL_PARTS
                .contains(&format!("<{group}>"))
                .then(|| format!("${{{group}}}"))
        };
        if let Some(location) = annotations.read(name, |text| expand(text, variable))? {
            filters.url_redirects.push(UrlRedirect {
                pattern: URL_PARTS.to_string(),
                location,
                status: annotations.number(&format!("{name}-code"))?.unwrap_or(status),
            });
        }
    }
    if let Some(target) = annotations.text("mirror-target") {
        let origin = target
            .strip_suffix("$request_uri")
            .map(|origin| origin.trim_end_matches('/'));
        let origin = origin.filter(|origin| origin.matches('/').count() == 2);
        let backend = origin.and_then(|origin| protections::service_of(origin, annotations.namespace()));
        let backend = backend.filter(|backend| backend.target.iter().all(|target| target.namespace.is_none()));
        let reason =
            "must be http://SERVICE$request_uri with a Service of this namespace, which may be an ExternalName";
        let backend = backend.ok_or_else(|| annotations.invalid("mirror-target", reason))?;
        filters.mirrors.push(Mirror::all(backend));
    }
    Ok(filters)
}

fn cors(annotations: &mut Annotations<'_>) -> Result<Option<Cors>, FieldError> {
    if annotations.flag("enable-cors")? != Some(true) {
        return Ok(None);
    }
    let mut list = |name: &str, default: &str| -> Result<Vec<String>, FieldError> {
        let default = || default.split_whitespace().map(str::to_string).collect();
        Ok(annotations.list(name)?.unwrap_or_else(default))
    };
    let mut cors = Cors {
        origins: list("cors-allow-origin", "*")?,
        methods: list("cors-allow-methods", CORS_METHODS)?,
        headers: list("cors-allow-headers", CORS_HEADERS)?,
        exposed_headers: list("cors-expose-headers", "")?,
        ..Cors::default()
    };
    // ingress-nginx sends `*` as it is, and browsers then send no credentials. The ingress would name each origin instead.
    let is_public = cors.origins.iter().any(|origin| origin == "*");
    cors.allows_credentials = annotations.flag("cors-allow-credentials")?.unwrap_or(true) && !is_public;
    cors.max_age = seconds(annotations, "cors-max-age")?.or(Some(DurationMs::secs(CORS_MAX_AGE_SECONDS.into())));
    Ok(Some(cors))
}

/// Returns the HTTP version if it is specified, and whether the backends use TLS.
fn backend_protocol(annotations: &mut Annotations<'_>) -> Result<(Option<UpstreamProtocol>, bool), FieldError> {
    let is_secure = annotations.flag("secure-backends")?.unwrap_or(false);
    let named = annotations.read("backend-protocol", |text| match text.to_ascii_uppercase().as_str() {
        "HTTP" => Ok((Some(UpstreamProtocol::Http), false)),
        "HTTPS" => Ok((Some(UpstreamProtocol::Http), true)),
        "GRPC" => Ok((Some(UpstreamProtocol::H2c), false)),
        "GRPCS" => Ok((Some(UpstreamProtocol::H2c), true)),
        _ => Err(ValueError::BackendProtocol),
    })?;
    Ok(named.unwrap_or((None, is_secure)))
}

/// As in ingress-nginx, a backend's certificate is verified only on request.
fn backend_tls(annotations: &mut Annotations<'_>) -> Result<BackendTls, FieldError> {
    let secret = annotations.secret("proxy-ssl-secret")?;
    let server_name = annotations.read("proxy-ssl-name", literal)?;
    // The name is always sent.
    annotations.text("proxy-ssl-server-name");
    let trust = match (annotations.flag("proxy-ssl-verify")?, &secret, &server_name) {
        (Some(true), Some(secret), Some(_)) => BackendTrust::Secret(secret.clone()),
        (Some(true), ..) => {
            return Err(annotations.invalid("proxy-ssl-verify", "needs proxy-ssl-secret and proxy-ssl-name"));
        }
        (Some(false) | None, ..) => BackendTrust::Unverified,
    };
    Ok(BackendTls {
        server_name,
        trust,
        subject_alt_names: Vec::new(),
        client_certificate: secret,
    })
}
