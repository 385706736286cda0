//! Translates Traefik labels into ingress rules, for services that opt in with `x-gantry: {traefik_labels: true}`.
//!
//! See `docs/reference/ingress/migration.md`.
//!
//! **Invariant:** a label that could restrict or protect a route is carried out or is an error, so a route is never served with less
//! protection than its labels specify.

mod definitions;
mod label;
mod rule;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::spec::{
    BackendRef, BackendTls, BackendTrust, HostPattern, IngressRule, PathPattern, ProxyConventions, ServiceSpec,
    StickyCookie, UpstreamProtocol, WeightedBackend,
};
use gantry_traefik::{EntryPoints, Routed, apply_middlewares, apply_transport, inversion, set_sticky};

use self::definitions::{Definitions, local_name};
use self::label::{Label, with_labels};
use super::{default_cookie, names_default_certificate, only_port, tls};
use crate::compose::scalar::{boolean, to_name};
use crate::compose::{Context, ParsedService};
use crate::yaml::cursor::Cursor;

/// Maximum number of rules from the labels of a project, whose priorities are compared in pairs.
const RULES_MAX: usize = 4096;

/// What the routers of a project share.
struct Project<'a, 'c> {
    root: &'a Cursor<'a>,
    context: &'a Context<'c>,
    definitions: Definitions<'a, 'c>,
}

/// The labels below `traefik.http.routers.NAME`.
struct Router<'l, 'a> {
    first: &'l Label<'a>,
    rule: Option<&'l Label<'a>>,
    service: Option<&'l Label<'a>>,
    middlewares: Option<&'l Label<'a>>,
    priority: Option<i64>,
    resolver: Option<&'l Label<'a>>,
    has_tls: bool,
    is_tls_only: bool,
}

/// The labels below `traefik.http.services.NAME`.
#[derive(Clone, Default)]
struct Backend<'l, 'a> {
    port: Option<u16>,
    protocol: UpstreamProtocol,
    /// The label with the scheme `https`.
    tls: Option<&'l Label<'a>>,
    transport: Option<&'l Label<'a>>,
    /// Replaces the client's `Host`.
    host: Option<String>,
    sticky: Option<StickyCookie>,
}

/// Sets the rules of the services that have opted in and have none in `x-gantry`, and reports every label that cannot be honoured.
pub(crate) fn translate(root: &Cursor<'_>, parsed: &mut [ParsedService], context: &Context<'_>) {
    let opt_in = |at: &Cursor<'_>| at.read("x-gantry", |extension| extension.read("traefik_labels", boolean));
    let is_default = opt_in(root).unwrap_or(false);
    let Some(services) = root.get("services").filter(Cursor::is_map) else {
        return;
    };
    let entries = services.all_entries();
    // The name of a service is not always its key.
    let is_entry = |at: &Cursor<'_>, service: &ParsedService| to_name(at.key()).is_ok_and(|name| name == service.name);
    let entry = |service: &ParsedService| entries.iter().find(|at| is_entry(at, service));
    let reads_labels = |service: &ParsedService| {
        entry(service).is_some_and(|at| {
            let has_rules = at.read("x-gantry", |extension| extension.get("ingress").map(drop));
            opt_in(at).unwrap_or(is_default) && has_rules.is_none()
        })
    };
    let selected: Vec<&ParsedService> = parsed.iter().filter(|service| reads_labels(service)).collect();
    if selected.is_empty() {
        return;
    }
    let mut definitions = Definitions::new(context);
    root.read_or_default("x-gantry", |extension| {
        extension.read_or_default("traefik_file", |at| definitions.add_files(at));
    });
    for at in &entries {
        let active = parsed.iter().find(|service| is_entry(at, service));
        let loaded = active.map(|service| loaded_labels(&service.spec)).unwrap_or_default();
        with_labels(at, &loaded, |labels| {
            definitions.add_labels(active.map(|service| &service.name), labels)
        });
    }
    let project = Project {
        root,
        context,
        definitions,
    };
    let mut all = Vec::new();
    for service in selected {
        let Some(at) = entry(service) else {
            continue;
        };
        let routed = with_labels(at, &loaded_labels(&service.spec), |labels| {
            project.rules(labels, service)
        });
        if service.spec.mode.is_job() && !routed.is_empty() {
            at.error_with("a job cannot have ingress rules", "remove its Traefik labels");
        }
        all.extend(routed);
        if all.len() > RULES_MAX {
            return at.error(format!("the Traefik labels define more than {RULES_MAX} rules"));
        }
    }
    check_priorities(&services, &all);
    for routed in all {
        if let Some(service) = parsed.iter_mut().find(|service| service.name == routed.service) {
            service.spec.ingress.push(routed.rule);
        }
    }
}

fn loaded_labels(spec: &ServiceSpec) -> Vec<(&str, &str)> {
    let labels = spec.template.first().spec.labels.iter().chain(&spec.labels);
    labels.map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

fn check_priorities(services: &Cursor<'_>, all: &[Routed]) {
    for preferred in all {
        let (Some(other), Some(at)) = (inversion(preferred, all), services.get(preferred.service.as_str())) else {
            continue;
        };
        let message = format!(
            "Traefik prefers router '{}' ({}), but the ingress prefers the more specific router '{}' ({})",
            preferred.router, preferred.rule, other.router, other.rule
        );
        let protections = &preferred.rule.protections;
        if protections.is_default() || *protections == other.rule.protections {
            at.warn_with(message, "give the more specific router the higher priority");
        } else {
            at.error_with(
                message,
                "give both the same protections, or the more specific router the higher priority",
            );
        }
    }
}

impl Project<'_, '_> {
    /// Returns the rules that the labels of a service define, in order of decreasing priority.
    fn rules(&self, labels: &[Label<'_>], service: &ParsedService) -> Vec<Routed> {
        if labels
            .iter()
            .any(|label| label.key == "traefik.enable" && !label.is_true())
        {
            return Vec::new();
        }
        let mut routers = BTreeMap::new();
        let mut backends = BTreeMap::<&str, Backend<'_, '_>>::new();
        for label in labels {
            match label.key.splitn(5, '.').collect::<Vec<_>>()[..] {
                ["traefik", "http", "routers", name, option] => {
                    routers.entry(name).or_insert(Router::new(label)).set(option, label);
                }
                ["traefik", "http", "services", name, option] => {
                    backends.entry(name).or_default().set(option, label, &service.name);
                }
                // A middleware has no effect until a router refers to it.
                ["traefik", "enable"]
                | ["traefik", "docker" | "swarm", "network" | "lbswarm" | "allownonrunning"]
                | ["traefik", "http", "middlewares", ..] => {}
                ["traefik", _, ..] => label.reject("only HTTP routers and services are translated", "remove it"),
                _ => {}
            }
        }
        let has_tls = routers.values().any(|router| router.has_tls);
        let mut all: Vec<Routed> = Vec::new();
        let mut redirecting = Vec::new();
        for (name, router) in &routers {
            let Some((priority, rules)) = self.router_rules(router, &backends, &service.spec) else {
                continue;
            };
            for rule in rules {
                // Over HTTPS, such a rule would lack the middlewares of the router with TLS, which redirects by itself.
                let only_redirects = !router.has_tls && rule.filters.requires_https;
                if only_redirects && (has_tls || rule.backends.is_empty()) {
                    redirecting.push(rule);
                    continue;
                }
                match all.iter_mut().find(|other| other.rule.has_same_match(&rule)) {
                    Some(other) => merge(&mut other.rule, rule, router.first),
                    None => all.push(Routed {
                        service: service.name.clone(),
                        router: (*name).to_string(),
                        priority,
                        rule,
                    }),
                }
            }
            if all.len() > RULES_MAX {
                break;
            }
        }
        for routed in all.iter_mut().filter(|routed| routed.rule.filters.requires_https) {
            let covers = |plain: &&IngressRule| plain.host == HostPattern::Any || plain.host == routed.rule.host;
            if let Some(plain) = redirecting.iter().find(covers) {
                routed.rule.filters.https_status = plain.filters.https_status;
                routed.rule.filters.has_legacy_get_statuses = true;
            }
        }
        all.sort_by_key(|routed| Reverse(routed.priority));
        all
    }

    /// Returns the priority and the rules of a router.
    fn router_rules(
        &self,
        router: &Router<'_, '_>,
        backends: &BTreeMap<&str, Backend<'_, '_>>,
        spec: &ServiceSpec,
    ) -> Option<(i64, Vec<IngressRule>)> {
        let Some(label) = router.rule else {
            router.first.reject("its router has no rule", "add a rule");
            return None;
        };
        let matches = rule::parse(label.value).inspect_err(|error| label.reject(&error.to_string(), "change the rule"));
        let mut template = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
        template.conventions = ProxyConventions::TRAEFIK;
        if router.service.is_none_or(|service| service.value != "noop@internal") {
            let backend = router.backend(label, backends)?;
            let port = backend.port.or_else(|| only_port(&label.at, spec))?;
            backend.apply(port, &mut template, &self.definitions);
        }
        if let Some(middlewares) = router.middlewares {
            match apply_middlewares(&self.definitions, middlewares.value, &mut template) {
                Ok(warnings) => warnings
                    .into_iter()
                    .for_each(|warning| middlewares.at.warn_with(warning, "the ingress has no equivalent")),
                Err(error) => middlewares.reject(
                    &format!("the route would be served without its {error}"),
                    "correct or remove it",
                ),
            }
        }
        let mut rules = Vec::new();
        // Each rule gets a copy of what the middlewares have added.
        let copied = serde_json::to_string(&(&template.filters, &template.protections)).unwrap_or_default();
        for found in matches.ok()? {
            self.context.charge(&label.at, &copied)?;
            let mut rule = IngressRule {
                host: found.host.unwrap_or(HostPattern::Any),
                path: found.path.unwrap_or(PathPattern::all()),
                conditions: found.conditions.into(),
                ..template.clone()
            };
            if router.has_tls {
                self.set_certificate(router, &mut rule)?;
            }
            if router.is_tls_only {
                rule.filters.requires_https = true;
            }
            rules.push(rule);
        }
        let length = i64::try_from(label.value.len()).unwrap_or(i64::MAX);
        Some((router.priority.unwrap_or(length), rules))
    }

    /// Gives a rule the certificate of `traefik_tls`, or else the cluster's default certificate, which cannot replace a resolver.
    fn set_certificate(&self, router: &Router<'_, '_>, rule: &mut IngressRule) -> Option<()> {
        let read = |at: &Cursor<'_>| Some((!names_default_certificate(at)).then(|| tls(at, &rule.host, self.context)));
        let configured = self
            .root
            .read("x-gantry", |extension| extension.read("traefik_tls", read));
        match (configured, router.resolver) {
            (Some(Some(certificate)), _) => rule.tls = certificate,
            (Some(None), _) | (None, None) => rule.filters.wants_default_certificate = true,
            (None, Some(resolver)) => {
                resolver.reject(
                    "its certificate comes from Traefik's static configuration",
                    "add `traefik_tls: {acme: EMAIL}` or `traefik_tls: {secret: NAME}` to the top-level `x-gantry`",
                );
                return None;
            }
        }
        Some(())
    }
}

/// Joins the rules of two routers that have the same match, and differ at most in that one is for HTTP and one for HTTPS.
fn merge(first: &mut IngressRule, mut second: IngressRule, label: &Label<'_>) {
    if first.asks_for_certificate() != second.asks_for_certificate() {
        let tls = first.tls.take().or(second.tls.take());
        for rule in [&mut *first, &mut second] {
            rule.tls.clone_from(&tls);
            rule.filters.wants_default_certificate = tls.is_none();
            rule.filters.requires_https = false;
            rule.filters.https_status = None;
            rule.filters.has_legacy_get_statuses = !rule.filters.url_redirects.is_empty();
        }
    }
    if *first != second {
        let reason = format!("another router has a different backend or middleware for {second}");
        label.reject(&reason, "remove one of the routers");
    }
}

impl<'l, 'a> Router<'l, 'a> {
    const fn new(first: &'l Label<'a>) -> Self {
        Self {
            first,
            rule: None,
            service: None,
            middlewares: None,
            priority: None,
            resolver: None,
            has_tls: false,
            is_tls_only: false,
        }
    }

    fn set(&mut self, option: &str, label: &'l Label<'a>) {
        match option {
            "rule" => self.rule = Some(label),
            "service" => self.service = Some(label),
            "middlewares" => self.middlewares = Some(label),
            "priority" => match label.value.parse::<i64>() {
                Ok(priority) => self.priority = Some(priority).filter(|priority| *priority != 0),
                Err(_) => label.at.error(format!("invalid priority '{}'", label.value)),
            },
            "entrypoints" => self.set_entry_points(label),
            "tls" if label.value.eq_ignore_ascii_case("false") => {}
            "tls.options" if label.value != "default" => {
                label.reject("TLS options may require client certificates", "remove it");
            }
            _ if matches!(option, "tls" | "tls.options" | "tls.certresolver") || option.starts_with("tls.domains") => {
                if option.starts_with("tls.domains") {
                    label.ignore("each host gets the certificate of `x-gantry.traefik_tls`, or the default one");
                }
                if option == "tls.certresolver" && !label.value.is_empty() {
                    self.resolver = Some(label);
                }
                self.has_tls = true;
                self.is_tls_only = true;
            }
            "rulesyntax" => {}
            _ if option.starts_with("observability.") => label.ignore("the ingress has its own access log and metrics"),
            _ => label.reject("the ingress has no such router option", "remove it"),
        }
    }

    fn set_entry_points(&mut self, label: &'l Label<'a>) {
        match EntryPoints::parse(label.value) {
            None => label.reject(
                "the route would be served on the public ports",
                "use the entry points 'web' and 'websecure'",
            ),
            Some(EntryPoints::Plain) => {}
            Some(entry_points) => {
                self.has_tls = true;
                self.is_tls_only |= entry_points == EntryPoints::Tls;
            }
        }
    }

    fn backend<'b, 'c>(&self, rule: &Label<'_>, backends: &BTreeMap<&str, Backend<'b, 'c>>) -> Option<Backend<'b, 'c>> {
        let Some(service) = self.service else {
            if backends.len() > 1 {
                rule.reject("the labels define several services", "set the router's 'service'");
                return None;
            }
            return Some(backends.values().next().cloned().unwrap_or_default());
        };
        let backend = backends.get(local_name(service.value).as_str()).cloned();
        if backend.is_none() {
            let reason = format!("the labels of this service do not define '{}'", service.value);
            service.reject(&reason, "define its loadbalancer.server.port here");
        }
        backend
    }
}

impl<'l, 'a> Backend<'l, 'a> {
    /// Makes this the backend of a rule.
    fn apply(self, port: u16, rule: &mut IngressRule, definitions: &Definitions<'_, '_>) {
        let tls = BackendTls {
            trust: BackendTrust::Unverified,
            ..BackendTls::default()
        };
        rule.backends.push(WeightedBackend {
            protocol: self.protocol,
            tls: self.tls.map(|_| Box::new(tls)),
            ..BackendRef::own(port).into()
        });
        rule.sticky = self.sticky;
        if self.host.is_some() {
            rule.filters.rewrite_host = self.host;
        }
        if let Some(label) = self.transport {
            if let Err(error) = apply_transport(definitions, label.value, rule) {
                label.reject(&error.to_string(), "correct or remove it");
            }
        } else if let Some(label) = self.tls {
            label.at.warn_with(
                "the certificate of the service is not verified",
                "to verify it, define the route in `x-gantry.ingress`",
            );
        }
    }

    fn set(&mut self, option: &str, label: &'l Label<'a>, service_name: &Name) {
        match option.strip_prefix("loadbalancer.").unwrap_or_default() {
            "server.port" => match label.value.parse() {
                Ok(port) if port > 0 => self.port = Some(port),
                Ok(_) | Err(_) => label.at.error(format!("invalid port '{}'", label.value)),
            },
            "server.scheme" if label.value == "h2c" => self.protocol = UpstreamProtocol::H2c,
            "server.scheme" if label.value == "http" => {}
            "server.scheme" if label.value == "https" => self.tls = Some(label),
            option if option.starts_with("sticky") => {
                if let Err(error) = set_sticky(&mut self.sticky, &default_cookie(service_name), option, label.value) {
                    label.reject(&error.to_string(), "correct or remove it");
                }
            }
            "passhostheader" if label.is_true() => {}
            "passhostheader" if label.value.eq_ignore_ascii_case("false") => self.host = Some(service_name.to_string()),
            "serverstransport" => self.transport = Some(label),
            option if option.starts_with("healthcheck.") => {
                label.ignore("the ingress uses the service's 'healthcheck'")
            }
            "strategy" | "responseforwarding.flushinterval" => {
                label.ignore("the ingress prefers the less loaded replica, and does not buffer responses");
            }
            _ => label.reject("the ingress has no such service option", "remove it"),
        }
    }
}
