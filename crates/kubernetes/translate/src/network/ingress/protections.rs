//! The annotations of ingress-nginx for address lists, rate limits and authentication.

use gantry_kube_objects::FieldError;
use gantry_model::cluster_network::{CLUSTER_DOMAIN, FrontendName};
use gantry_model::net::Cidr;
use gantry_model::spec::{
    BackendRef, BackendTls, BackendTrust, BasicAuth, ForwardAuth, Protections, RateLimit, WeightedBackend,
};
use gantry_model::{DurationMs, Name};
use serde_json::Value;

use super::annotations::{Annotations, ValueError, canonical, expand};

/// The variables that the ingress replaces in the URLs of forward authentication.
const VARIABLES: [&str; 6] = [
    "scheme",
    "host",
    "http_host",
    "request_uri",
    "escaped_request_uri",
    "request_method",
];

/// Returns the names of the Secrets in the annotations of an Ingress.
pub(crate) fn secrets(ingress: &Value) -> Vec<String> {
    let mut annotations = Annotations::of(ingress);
    let names = ["auth-secret", "proxy-ssl-secret"].into_iter();
    let secrets = names.filter_map(|name| annotations.secret(name).ok().flatten());
    let provider = ingress["metadata"]["annotations"][crate::acme::DNS_SECRET].as_str();
    let provider = provider.map(|name| name.trim().to_string());
    secrets
        .map(|secret| secret.source.to_string())
        .chain(provider)
        .collect()
}

pub(super) fn read(annotations: &mut Annotations<'_>) -> Result<Protections, FieldError> {
    let rate_limits = rate_limits(annotations)?;
    Ok(Protections {
        deny: annotations.list("denylist-source-range")?.unwrap_or_default(),
        allow: networks(annotations, ["allowlist-source-range", "whitelist-source-range"])?,
        // The default of the controller's `limit-req-status-code`.
        rate_limit_status: (!rate_limits.is_empty()).then_some(503),
        rate_limits,
        basic: basic(annotations)?,
        forward: forward(annotations)?,
    })
}

/// Refuses `satisfy: any` if there is a choice: the clients that pass only one protection would be locked out.
pub(super) fn check_satisfy(annotations: &mut Annotations<'_>, checks: &Protections) -> Result<(), FieldError> {
    let has_list = !checks.allow.is_empty() || !checks.deny.is_empty();
    let count = u8::from(has_list) + u8::from(checks.basic.is_some()) + u8::from(checks.forward.is_some());
    if annotations.text("satisfy").is_some_and(|satisfy| satisfy != "all") && count > 1 {
        let reason = "a request must pass all protections: remove it, or use a host for each protection";
        return Err(annotations.invalid("satisfy", reason));
    }
    Ok(())
}

/// Reads a list of networks that has a current and a former name.
fn networks(annotations: &mut Annotations<'_>, [current, former]: [&str; 2]) -> Result<Vec<Cidr>, FieldError> {
    match (annotations.list::<Cidr>(current)?, annotations.list::<Cidr>(former)?) {
        (Some(first), Some(second)) if first != second => {
            Err(annotations.invalid(former, format!("differs from {current}: remove one of them")))
        }
        (first, second) => Ok(first.or(second).unwrap_or_default()),
    }
}

fn rate_limits(annotations: &mut Annotations<'_>) -> Result<Vec<RateLimit>, FieldError> {
    let multiplier = annotations.number::<u32>("limit-burst-multiplier")?;
    let multiplier = multiplier.filter(|multiplier| *multiplier > 0).unwrap_or(5);
    let exempt = networks(annotations, ["limit-allowlist", "limit-whitelist"])?;
    let mut limits = Vec::new();
    for (name, seconds) in [("limit-rps", 1), ("limit-rpm", 60)] {
        let requests = annotations.number::<u32>(name)?.filter(|requests| *requests > 0);
        limits.extend(requests.map(|requests| RateLimit {
            requests,
            period: DurationMs::secs(seconds),
            // The burst of nginx does not include the first request.
            burst: requests.saturating_mul(multiplier).saturating_add(1),
            exempt: exempt.clone(),
        }));
    }
    Ok(limits)
}

fn basic(annotations: &mut Annotations<'_>) -> Result<Option<BasicAuth>, FieldError> {
    let is_requested = annotations.read("auth-type", |text| match text {
        "basic" => Ok(()),
        _ => Err(ValueError::AuthenticationType),
    })?;
    // The ingress recognizes both layouts of the Secret.
    annotations.text("auth-secret-type");
    let realm = annotations.text("auth-realm").unwrap_or("Authentication required");
    match annotations.secret("auth-secret")? {
        None if is_requested.is_some() => Err(annotations.invalid("auth-type", "needs the annotation auth-secret")),
        None => Ok(None),
        secret => Ok(Some(BasicAuth {
            secret,
            realm: realm.to_string(),
            strips_authorization: true,
            ..BasicAuth::default()
        })),
    }
}

fn forward(annotations: &mut Annotations<'_>) -> Result<Option<ForwardAuth>, FieldError> {
    let Some(url) = annotations.read("auth-url", url_template)? else {
        return Ok(None);
    };
    let parameter = annotations.text("auth-signin-redirect-param").unwrap_or("rd");
    let sign_in = annotations.read("auth-signin", url_template)?;
    Ok(Some(ForwardAuth {
        backend: service_of(&url, annotations.namespace()),
        url,
        method: annotations.text("auth-method").map(str::to_ascii_uppercase),
        sign_in: sign_in.map(|url| with_return_url(url, parameter)),
        response_headers: annotations.list("auth-response-headers")?.unwrap_or_default(),
        ..ForwardAuth::default()
    }))
}

fn url_template(text: &str) -> Result<String, ValueError> {
    let variable = |name: &str| {
        VARIABLES
            .contains(&canonical(name))
            .then(|| format!("${}", canonical(name)))
    };
    let url = expand(text, variable)?;
    match url.split_once("://") {
        Some(("http" | "https" | "$scheme", _)) => Ok(url),
        _ => Err(ValueError::NotAUrl),
    }
}

/// Adds the URL of the request to that of the sign-in page, unless that has the parameter.
fn with_return_url(url: String, parameter: &str) -> String {
    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.unwrap_or_default().split('&');
    if pairs.any(|pair| pair.split('=').next() == Some(parameter)) {
        return url;
    }
    let separator = if query.is_some() { '&' } else { '?' };
    format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
}

/// Returns the Service that the host of a URL names, if any. As in ingress-nginx, its certificate is not verified.
pub(super) fn service_of(url: &str, namespace: &str) -> Option<WeightedBackend> {
    let (scheme, rest) = url.split_once("://")?;
    let is_https = scheme == "https";
    let authority = rest.split(['/', '?', '$']).next()?.to_ascii_lowercase();
    let default_port = if is_https { "443" } else { "80" };
    let (host, port) = authority.split_once(':').unwrap_or((&authority, default_port));
    let host = host.trim_end_matches('.');
    let full = match host.split('.').collect::<Vec<_>>()[..] {
        ["localhost"] => return None,
        [name] => format!("{name}.{namespace}.svc.{CLUSTER_DOMAIN}"),
        [_, second] if second == namespace => format!("{host}.svc.{CLUSTER_DOMAIN}"),
        [_, _, "svc"] => format!("{host}.{CLUSTER_DOMAIN}"),
        _ => host.to_string(),
    };
    let name = FrontendName::parse(&full).filter(|name| name.hostname.is_none())?;
    let mut target = BackendRef::named(Name::new(name.frontend).ok()?, port.parse().ok()?);
    if name.namespace != namespace {
        target.namespace = Some(Name::new(name.namespace).ok()?);
    }
    let tls = BackendTls {
        server_name: Some(host.to_string()),
        trust: BackendTrust::Unverified,
        ..BackendTls::default()
    };
    Some(WeightedBackend {
        tls: is_https.then(|| Box::new(tls)),
        ..target.into()
    })
}
