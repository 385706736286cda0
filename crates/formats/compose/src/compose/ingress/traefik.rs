//! Translates Traefik labels into ingress rules, for services that opt in with `x-gantry: {traefik_labels: true}`.
//!
//! Supported: `Host` with `PathPrefix` or `Path` on a plain HTTP entry point, and a service's port, scheme and sticky cookie.
//!
//! **Invariant:** any other label that could restrict or protect a route is an error, so a route is never served with less
//! protection than its labels specify.

use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern, ServiceSpec, UpstreamProtocol};

use super::{default_cookie, only_port};
use crate::compose::scalar::boolean;
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Value;

/// Conventional names of the plain HTTP entry point. Entry points are defined outside the labels, so any other name may imply TLS
/// or a private address.
const PLAIN_ENTRY_POINTS: [&str; 2] = ["web", "http"];

const OWN_PROXY_HINT: &str = "or set `x-gantry: {traefik_labels: false}` and run Traefik itself";

/// A label with its position. The key is in lower case, since Traefik ignores its case.
struct Label<'a> {
    at: Cursor<'a>,
    key: String,
    value: &'a str,
}

/// The labels below `traefik.http.routers.NAME` that are supported.
struct Router<'l, 'a> {
    first: &'l Label<'a>,
    rule: Option<&'l Label<'a>>,
    service: Option<&'l Label<'a>>,
}

/// The labels below `traefik.http.services.NAME`.
#[derive(Clone, Default)]
struct Backend {
    port: Option<u16>,
    protocol: UpstreamProtocol,
    sticky: Option<String>,
}

/// Reads `x-gantry.traefik_labels` of a service or of the top level.
pub(crate) fn opt_in(at: &Cursor<'_>) -> Option<bool> {
    at.read("x-gantry", |extension| extension.read("traefik_labels", boolean))
}

/// Returns the rules that the labels of a service define, and reports every label that cannot be honoured.
pub(crate) fn rules(service: &Cursor<'_>, service_name: &Name, spec: &ServiceSpec) -> Vec<IngressRule> {
    let deploy = service.get("deploy");
    let lists = [
        service.get("labels"),
        deploy.as_ref().and_then(|deploy| deploy.get("labels")),
    ];
    let positions: BTreeMap<&str, Cursor<'_>> = lists.iter().flatten().flat_map(positions).collect();
    // The spec also has the labels of `label_file`, which have no position in the manifest.
    let labels = spec.template.first().spec.labels.iter().chain(&spec.labels);
    let labels: Vec<Label<'_>> = labels
        .map(|(key, value)| Label {
            at: positions.get(key.as_str()).copied().unwrap_or(*service),
            key: key.to_ascii_lowercase(),
            value: value.trim(),
        })
        .collect();
    let disables = |label: &Label<'_>| label.key == "traefik.enable" && !label.is_true();
    if labels.iter().any(disables) {
        return Vec::new();
    }
    let mut routers = BTreeMap::new();
    let mut backends = BTreeMap::<&str, Backend>::new();
    for label in &labels {
        match label.key.splitn(5, '.').collect::<Vec<_>>()[..] {
            ["traefik", "http", "routers", name, option] => {
                routers.entry(name).or_insert(Router::new(label)).set(option, label);
            }
            ["traefik", "http", "services", name, option] => {
                backends.entry(name).or_default().set(option, label, service_name)
            }
            // A middleware has no effect until a router refers to it.
            ["traefik", "enable"] | ["traefik", "docker" | "swarm", ..] | ["traefik", "http", "middlewares", ..] => {}
            ["traefik", _, ..] => label.reject("only HTTP routers and services are translated", "remove it"),
            _ => {}
        }
    }
    let mut rules = BTreeMap::new();
    for router in routers.values() {
        for rule in router.rules(&backends, spec).unwrap_or_default() {
            let other = rules.insert((rule.host.clone(), rule.path.clone()), rule.clone());
            if other.is_some_and(|other| other != rule) {
                let reason = format!("another router sends {rule} to a different backend");
                router.first.reject(&reason, "remove one of the routers");
            }
        }
    }
    rules.into_values().collect()
}

/// Returns the position of each label in a mapping or in a list of `KEY=VALUE`.
fn positions<'a>(list: &'a Cursor<'a>) -> Vec<(&'a str, Cursor<'a>)> {
    let of_item = |at: Cursor<'a>| match &at.node.value {
        Value::Scalar(scalar) => Some((scalar.text.split('=').next()?, at)),
        Value::Null | Value::List(_) | Value::Map(_) => None,
    };
    if list.is_map() {
        return list.all_entries().into_iter().map(|at| (at.key(), at)).collect();
    }
    if list.is_list() {
        return list.items().into_iter().filter_map(of_item).collect();
    }
    Vec::new()
}

impl Label<'_> {
    fn is_true(&self) -> bool {
        self.value.eq_ignore_ascii_case("true")
    }

    fn reject(&self, reason: &str, hint: &str) {
        self.at.error_with(
            format!("unsupported Traefik label '{}': {reason}", self.key),
            format!("{hint}, {OWN_PROXY_HINT}"),
        );
    }
}

impl<'l, 'a> Router<'l, 'a> {
    const fn new(first: &'l Label<'a>) -> Self {
        Self {
            first,
            rule: None,
            service: None,
        }
    }

    fn set(&mut self, option: &str, label: &'l Label<'a>) {
        let is_plain = |name: &str| PLAIN_ENTRY_POINTS.contains(&name.trim());
        match option {
            "rule" => self.rule = Some(label),
            "service" => self.service = Some(label),
            "entrypoints" if label.value.split(',').all(is_plain) => {}
            "entrypoints" => label.reject(
                "the route would be served over plain HTTP on the public port",
                "use the entry point 'web', or define the route in `x-gantry.ingress`",
            ),
            "tls" if label.value.eq_ignore_ascii_case("false") => {}
            _ if option.starts_with("tls") => label.reject(
                "the route would be served without TLS",
                "define the route in `x-gantry.ingress` with `tls`",
            ),
            "middlewares" => label.reject("the route would be served without its middleware", "remove it"),
            _ => label.reject("the ingress has no such router option", "remove it"),
        }
    }

    fn rules(&self, backends: &BTreeMap<&str, Backend>, spec: &ServiceSpec) -> Option<Vec<IngressRule>> {
        let Some(label) = self.rule else {
            self.first.reject("its router has no rule", "add a rule");
            return None;
        };
        let Some(patterns) = parse(label.value) else {
            let reason = "only Host with PathPrefix or Path, each once and joined by &&, is supported";
            label.reject(reason, "simplify the rule");
            return None;
        };
        let backend = self.backend(label, backends)?;
        let port = backend.port.or_else(|| only_port(&label.at, spec))?;
        let rule = |(host, path)| IngressRule {
            protocol: backend.protocol,
            sticky: backend.sticky.clone(),
            ..IngressRule::new(host, path, Some(port))
        };
        Some(patterns.into_iter().map(rule).collect())
    }

    fn backend(&self, rule: &Label<'_>, backends: &BTreeMap<&str, Backend>) -> Option<Backend> {
        let Some(service) = self.service else {
            if backends.len() > 1 {
                rule.reject("the labels define several services", "set the router's 'service'");
                return None;
            }
            return Some(backends.values().next().cloned().unwrap_or_default());
        };
        let name = service.value.to_ascii_lowercase();
        let name = name.trim_end_matches("@docker").trim_end_matches("@swarm");
        let backend = backends.get(name).cloned();
        if backend.is_none() {
            let reason = format!("the labels of this service do not define '{}'", service.value);
            service.reject(&reason, "define its loadbalancer.server.port here");
        }
        backend
    }
}

impl Backend {
    fn set(&mut self, option: &str, label: &Label<'_>, service_name: &Name) {
        match option {
            "loadbalancer.server.port" => match label.value.parse() {
                Ok(port) if port > 0 => self.port = Some(port),
                Ok(_) | Err(_) => label.at.error(format!("invalid port '{}'", label.value)),
            },
            "loadbalancer.server.scheme" if label.value == "h2c" => self.protocol = UpstreamProtocol::H2c,
            "loadbalancer.server.scheme" if label.value == "http" => {}
            "loadbalancer.sticky.cookie" | "loadbalancer.sticky" if label.is_true() => {
                self.sticky.get_or_insert_with(|| default_cookie(service_name));
            }
            "loadbalancer.sticky.cookie.name" => self.sticky = Some(label.value.to_string()),
            "loadbalancer.passhostheader" if label.is_true() => {}
            _ if option.starts_with("loadbalancer.healthcheck.") => label.at.warn_with(
                format!("Traefik label '{}' has no effect", label.key),
                "the ingress uses the service's 'healthcheck'",
            ),
            _ => label.reject("the ingress has no such service option", "remove it"),
        }
    }
}

/// Returns the host and path pairs that a rule matches, or `None` if it cannot be expressed as pairs.
fn parse(rule: &str) -> Option<Vec<(HostPattern, PathPattern)>> {
    let mut hosts = None;
    let mut paths = None;
    for term in rule.split("&&") {
        // && binds tighter than ||, so alternatives next to it must be in parentheses.
        if rule.contains("&&") && term.contains("||") && !term.trim().starts_with('(') {
            return None;
        }
        let (kind, values) = alternatives(term.trim())?;
        match kind {
            "Host" if hosts.is_none() => hosts = Some(all::<HostPattern>(&values, "")?),
            "PathPrefix" if paths.is_none() => paths = Some(all::<PathPattern>(&values, "")?),
            "Path" if paths.is_none() => paths = Some(all::<PathPattern>(&values, "=")?),
            _ => return None,
        }
    }
    let hosts = hosts.unwrap_or_else(|| vec![HostPattern::Any]);
    let paths = paths.unwrap_or_else(|| vec![PathPattern::all()]);
    let pairs = hosts
        .iter()
        .flat_map(|host| paths.iter().map(move |path| (host.clone(), path.clone())));
    Some(pairs.collect())
}

fn all<T: std::str::FromStr>(values: &[&str], prefix: &str) -> Option<Vec<T>> {
    values
        .iter()
        .map(|value| format!("{prefix}{value}").parse().ok())
        .collect()
}

/// Parses ``Host(`a`, `b`)`` or ``(Host(`a`) || Host(`b`))`` as one matcher with its values.
fn alternatives(term: &str) -> Option<(&str, Vec<&str>)> {
    let is_group = term.starts_with('(') && term.ends_with(')');
    let term = if is_group { term.get(1..term.len() - 1)? } else { term };
    let mut kind = None;
    let mut values = Vec::new();
    for matcher in term.split("||") {
        let (name, rest) = matcher.trim().split_once('(')?;
        if kind.is_some_and(|kind| kind != name) {
            return None;
        }
        kind = Some(name);
        for value in rest.strip_suffix(')')?.split(',') {
            let value = value.trim();
            let quoted = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
            values.push(quoted('`').or_else(|| quoted('"'))?);
        }
    }
    Some((kind?, values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_and_path_rules_are_parsed() {
        for (rule, expect) in [
            ("Host(`a.b`)", Some("a.b/")),
            ("Host(`a.b`) && PathPrefix(`/api`)", Some("a.b/api")),
            ("Host(\"a.b\") && Path(`/x`)", Some("a.b=/x")),
            ("Host(`a`, `b`)", Some("a/ b/")),
            (
                "(Host(`a`) || Host(`b`)) && PathPrefix(`/x`, `/y`)",
                Some("a/x a/y b/x b/y"),
            ),
            ("PathPrefix(`/`)", Some("*/")),
            ("Host(`a`) || PathPrefix(`/x`)", None),
            ("Host(`a`) || Host(`b`) && PathPrefix(`/x`)", None),
            ("HostRegexp(`.*`)", None),
            ("!Host(`a`)", None),
            ("Host(`a`) && Headers(`x`, `y`)", None),
            ("Host(a)", None),
            ("", None),
            ("(", None),
        ] {
            let shown = parse(rule).map(|pairs| {
                let shown: Vec<String> = pairs.iter().map(|(host, path)| format!("{host}{path}")).collect();
                shown.join(" ")
            });
            assert_eq!(shown.as_deref(), expect, "{rule}");
        }
    }
}
