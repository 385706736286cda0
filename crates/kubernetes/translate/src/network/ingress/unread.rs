//! Decides about the annotations that no translator has read.
//!
//! `alb.ingress.kubernetes.io/scheme: internet-facing` is listed in `harmless.txt`, and gets a warning. With the value `internal` it is not
//! listed, so the Ingress is refused. `cert-manager.io/issuer` belongs to no ingress controller, and is left alone.

use gantry_kube_objects::FieldError;

const HARMLESS: &str = include_str!("harmless.txt");

/// The domains of controllers' annotations, with their subdomains. Any domain that contains `ingress` counts too.
const CONTROLLERS: [&str; 19] = [
    "apisix.apache.org",
    "f5.com",
    "getambassador.io",
    "haproxy.com",
    "haproxy.org",
    "higress.io",
    "konghq.com",
    "networking.gke.io",
    "nginx.com",
    "nginx.org",
    "ngrok.com",
    "contour.heptio.com",
    "projectcontour.io",
    "route.openshift.io",
    "router.openshift.io",
    "tailscale.com",
    "traefik.io",
    "voyager.appscode.com",
    "zalando.org",
];

/// The starts of the names of annotations, with what replaces them.
const REMEDIES: [(&str, &str); 7] = [
    ("auth-tls-", "verify client certificates at a listener of a Gateway"),
    ("auth-proxy-set-headers", "use proxy_set_header in auth-snippet"),
    ("custom-headers", "use more_set_headers in configuration-snippet"),
    ("limit-connections", "use limit-rps"),
    ("proxy-cookie-", "configure the public URL in the application"),
    ("proxy-redirect-", "configure the public URL in the application"),
    ("stream-snippet", "use a TCPRoute or a UDPRoute"),
];

/// Returns the warning for an annotation of a controller, and `None` for any other. Fails unless it is harmless.
pub(crate) fn check(key: &str, value: &str) -> Result<Option<String>, FieldError> {
    let (domain, name) = key.split_once('/').unwrap_or((key, ""));
    let is_of_gke = key
        .strip_prefix("kubernetes.io/ingress.")
        .is_some_and(|rest| rest != "class");
    if !is_controller(domain) && !is_of_gke {
        return Ok(None);
    }
    let path = format!("metadata.annotations[{key}]");
    if is_harmless(domain, name, value) {
        return Ok(Some(format!("{path}: has no effect on the built-in ingress")));
    }
    let remedy = REMEDIES.iter().find(|(start, _)| name.starts_with(start));
    let remedy = remedy.map_or("remove it", |(_, remedy)| *remedy);
    let reason = "is not carried out by the built-in ingress, and may restrict access or change requests";
    Err(FieldError::forbidden(
        path,
        format!("{reason}: {remedy}, or use the class of another controller"),
    ))
}

fn is_controller(domain: &str) -> bool {
    let mut subdomains = CONTROLLERS
        .iter()
        .filter_map(|controller| domain.strip_suffix(controller));
    (domain.contains("ingress") && domain.contains('.'))
        || domain.starts_with("traefik.")
        || subdomains.any(|labels| labels.is_empty() || labels.ends_with('.'))
}

fn is_harmless(domain: &str, name: &str, value: &str) -> bool {
    let lists = HARMLESS
        .lines()
        .filter_map(|line| line.strip_prefix(domain)?.strip_prefix(' '));
    lists
        .flat_map(str::split_whitespace)
        .any(|entry| matches_entry(entry, name, value))
}

/// Returns whether an entry of a list, `NAME` or `NAME*` with an optional `=VALUE`, covers a name with this value.
pub(crate) fn matches_entry(entry: &str, name: &str, value: &str) -> bool {
    let (pattern, required) = entry.split_once('=').unwrap_or((entry, value));
    let is_named = pattern == name || pattern.strip_suffix('*').is_some_and(|start| name.starts_with(start));
    is_named && required.eq_ignore_ascii_case(value)
}
