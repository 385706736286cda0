//! Translates the rules of an Ingress.
//!
//! **Invariant:** every path becomes a rule, even without a usable backend. Its requests would otherwise go to a less protected rule.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{FieldError, Json, KubeKind};
use gantry_model::Name;
use gantry_model::cluster_network::is_cluster_name;
use gantry_model::spec::{
    BackendRef, HeaderChanges, HostPattern, IngressRule, IngressTls, PathPattern, PathRewrite, Protocol, RegexError,
    RegexScope, SecretRef, UpstreamProtocol, UrlRedirect, WeightedBackend, challenge_token, compile_regex,
};
use gantry_state::State;
use serde_json::{Value, json};

use super::annotations::PREFIX;
use super::canary::Canary;
use super::hosts::{self, HostSettings, Hosts};
use super::https;
use super::settings::{Settings, URL_PARTS, has_nginx_class};
use super::snippet::PRIORITY_REGEX;
use super::traefik::{Resources, Router};
use crate::network::service_view;
use crate::pod::network::number;
use crate::{ObjectKey, acme, document};

/// The port of a rule for a named port of a Service that does not exist.
const PORT_UNKNOWN: u16 = 80;

/// Maximum number of rules that `server-snippet` adds to a route: as many as it may have expressions.
const SNIPPET_RULES_MAX: usize = 1024;

/// Maximum memory for the rules of an Ingress while it is translated, in bytes: far above what a stored route may have. Aliases
/// multiply the paths, and each rule gets a copy of the settings.
const RULES_BYTES_MAX: usize = 32 << 20;

/// The path of the rule for a host that has a certificate but no paths.
const CERTIFICATE_PATH: &str = "/.well-known/gantry-certificate";

/// The characters that make an `ImplementationSpecific` path a regular expression without an annotation. ingress-nginx also applies the
/// annotation of an Ingress in another namespace.
const REGEX_OPERATORS: [char; 7] = ['*', '(', '[', '$', '?', '|', '\\'];

/// Returns the rules of an Ingress, and the warnings.
pub(super) fn translate(
    state: &State,
    ingress: &Value,
    canaries: &[Canary<'_>],
    resources: &Resources<'_>,
) -> Result<(Vec<IngressRule>, Vec<String>), FieldError> {
    let (mut settings, warnings) = Settings::read(ingress)?;
    let router = Router::read(resources, ingress, &mut settings.template)?;
    let shared = hosts::of(state, ingress);
    let inherited = shared.values().filter_map(|host| Some(host.headers.as_ref()?.bytes));
    let bytes = rule_bytes(ingress, &settings.template) + inherited.max().unwrap_or(0);
    let mut translation = Translation {
        state,
        ingress,
        settings: &settings,
        router,
        canaries,
        listed_hosts: listed_hosts(ingress),
        h2c_ports: BTreeMap::new(),
        claims_left: RULES_BYTES_MAX / bytes,
        routed: BTreeSet::new(),
        rules: Vec::new(),
        warnings,
    };
    translation.run(&shared)?;
    settings.pages.apply(state, ingress, &mut translation.rules);
    if !has_nginx_class(ingress) {
        translation.router.apply_services(resources, &mut translation.rules)?;
    }
    let has_default = https::has_default_certificate(state, ingress.text("metadata.namespace"));
    translation
        .warnings
        .extend(translation.router.finish(&mut translation.rules, has_default));
    let is_issued = |rule: &IngressRule| rule.tls.as_ref().is_some_and(|tls| tls.acme.is_some());
    if acme::is_requested(ingress.at("metadata.annotations")) && !translation.rules.iter().any(is_issued) {
        let warning = "spec.tls: gantry.io/acme has no effect: list a rule's host in an entry without a secretName";
        translation.warnings.push(warning.to_string());
    }
    if hosts::has_unserved_settings(ingress, &translation.rules) {
        let warning = "spec.rules: server-alias and the headers of server-snippet have no effect without a path for the host: \
                       move them to an Ingress that has one";
        translation.warnings.push(warning.to_string());
    }
    let doubts = BTreeSet::from_iter(translation.rules.iter().flat_map(IngressRule::warnings));
    let describe = |(warning, remedy): (String, &str)| format!("spec.rules: {warning}: {remedy}");
    translation.warnings.extend(doubts.into_iter().map(describe));
    Ok((translation.rules, translation.warnings))
}

/// Estimates the memory of the largest rule. Some annotations are copied into it besides the template.
fn rule_bytes(ingress: &Value, template: &IngressRule) -> usize {
    let annotations = ingress.string_map("metadata.annotations");
    let copied = annotations.iter().filter(|(key, _)| key.starts_with(PREFIX));
    let paths = ingress
        .items("spec.rules")
        .iter()
        .flat_map(|rule| rule.items("http.paths"));
    size_of::<IngressRule>()
        + serde_json::to_vec(template).map_or(0, |json| json.len())
        + copied.map(|(_, value)| value.len()).sum::<usize>()
        + paths.map(|path| path.text("path").len()).max().unwrap_or(0)
}

/// Returns the hosts of `spec.tls`, each with the index of its entry.
pub(crate) fn listed_hosts(ingress: &Value) -> Vec<(usize, HostPattern)> {
    let mut listed = Vec::new();
    for (index, entry) in ingress.items("spec.tls").iter().enumerate() {
        let patterns = entry
            .items("hosts")
            .iter()
            .filter_map(|host| host.as_str()?.parse::<HostPattern>().ok());
        listed.extend(patterns.map(|pattern| (index, pattern)));
    }
    listed
}

/// Returns the ports of a Service that speak HTTP/2 without TLS.
fn h2c_ports(state: &State, key: &ObjectKey) -> BTreeSet<u16> {
    let submitted = document::read(state, KubeKind::Service, &key.namespace, &key.name).unwrap_or_default();
    let ports = submitted.items("spec.ports").iter();
    let h2c = ports.filter(|port| matches!(port.text("appProtocol"), "kubernetes.io/h2c" | "grpc"));
    h2c.filter_map(|port| number(&port["port"])).collect()
}

/// The error for an invalid path of an Ingress.
#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error(transparent)]
    Regex(RegexError),
    #[error(
        "must be the path of a URL: percent-encode other characters, \
         or use pathType ImplementationSpecific for a regular expression"
    )]
    NotAUrlPath,
}

/// Why the paths of a rule are added. An earlier pass keeps its hosts and paths.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Listed,
    Alias,
    /// On a host with expressions, ingress-nginx reads an `Exact` path as one too, so its protections cover more.
    Widened,
    /// As an expression, a path such as `/a+b` does not match itself, and would lose its protections.
    Literal,
}

struct Translation<'a> {
    state: &'a State,
    ingress: &'a Value,
    settings: &'a Settings,
    router: Router,
    canaries: &'a [Canary<'a>],
    listed_hosts: Vec<(usize, HostPattern)>,
    /// By Service, so that each is read once.
    h2c_ports: BTreeMap<ObjectKey, BTreeSet<u16>>,
    /// How many more rules fit into [`RULES_BYTES_MAX`].
    claims_left: usize,
    /// The hosts and paths of `rules`.
    routed: BTreeSet<(HostPattern, PathPattern)>,
    rules: Vec<IngressRule>,
    warnings: Vec<String>,
}

impl Translation<'_> {
    fn run(&mut self, shared: &Hosts) -> Result<(), FieldError> {
        let ingress = self.ingress;
        let mut hosts = BTreeSet::new();
        let mut listed = Vec::new();
        for (index, rule) in ingress.items("spec.rules").iter().enumerate() {
            let own: HostPattern = match rule.text("host") {
                "" => HostPattern::Any,
                text => text
                    .parse()
                    .map_err(|error| FieldError::invalid(format!("spec.rules[{index}].host"), &rule["host"], error))?,
            };
            let shared = &shared[&own];
            self.add_paths(index, &own, shared, Pass::Listed)?;
            hosts.insert(own.clone());
            listed.push((index, own, shared));
        }
        for (index, own, shared) in &listed {
            for alias in shared.aliases.iter().filter(|alias| *alias != own) {
                hosts.insert(alias.clone());
                self.add_paths(*index, alias, shared, Pass::Alias)?;
            }
        }
        let is_restricted = hosts::is_restricted(&self.settings.template);
        for (index, own, shared) in listed.iter().filter(|(.., shared)| is_restricted && shared.uses_regex) {
            for host in [own].into_iter().chain(&shared.aliases) {
                self.add_paths(*index, host, shared, Pass::Widened)?;
                self.add_paths(*index, host, shared, Pass::Literal)?;
            }
        }
        if hosts.is_empty() {
            hosts.insert(HostPattern::Any);
        }
        for host in &hosts {
            if ingress.has("spec.defaultBackend")
                && let Some(mut rule) = self.claim(host, PathPattern::all())?
            {
                rule.backends = vec![self.backend("spec.defaultBackend", ingress.at("spec.defaultBackend"))];
                self.rules.push(rule);
            }
            // Another author may have chosen an alias.
            if shared.contains_key(host) {
                self.add_www_redirect(host, &hosts)?;
            }
            self.add_passthrough(host)?;
            self.add_certificate_rule(host)?;
        }
        self.add_snippet_rules(&hosts)
    }

    /// Puts the rules of `server-snippet` first, for each host.
    fn add_snippet_rules(&mut self, hosts: &BTreeSet<HostPattern>) -> Result<(), FieldError> {
        let settings = self.settings;
        let templates = &settings.snippets.rules;
        if hosts.len() * templates.len() > SNIPPET_RULES_MAX {
            let reason =
                format!("server-snippet needs more than {SNIPPET_RULES_MAX} rules for these hosts: split the Ingress");
            return Err(FieldError::forbidden("spec.rules", reason));
        }
        let has_exact = self
            .rules
            .iter()
            .any(|rule| matches!(rule.path, PathPattern::Exact(_)) && !rule.backends.is_empty());
        if has_exact && templates.iter().any(|rule| rule.conditions.priority == PRIORITY_REGEX) {
            let warning =
                "spec.rules: unlike in nginx, a location of server-snippet with ~ or ^~ wins over an Exact path";
            self.warnings.push(warning.to_string());
        }
        let mut rules = Vec::new();
        for host in hosts {
            for mut rule in templates.iter().cloned() {
                rule.host = host.clone();
                rule.conventions = settings.template.conventions;
                rule.filters.requires_https = settings.template.filters.requires_https;
                self.set_certificate(&mut rule)?;
                https::secure(&mut rule, settings);
                rules.push(rule);
            }
        }
        rules.append(&mut self.rules);
        self.rules = rules;
        Ok(())
    }

    fn charge(&mut self) -> Result<(), FieldError> {
        if self.claims_left == 0 {
            let reason = "has too many hosts and paths for the size of its settings: split the Ingress";
            return Err(FieldError::forbidden("spec.rules", reason));
        }
        self.claims_left -= 1;
        Ok(())
    }

    /// Returns a rule without backends, or `None` if an earlier one has the host and path.
    fn claim(&mut self, host: &HostPattern, path: PathPattern) -> Result<Option<IngressRule>, FieldError> {
        self.charge()?;
        if !self.routed.insert((host.clone(), path.clone())) {
            return Ok(None);
        }
        let settings = self.settings;
        let mut rule = IngressRule {
            host: host.clone(),
            path,
            ..settings.template.clone()
        };
        if !settings.passes_tls_through {
            self.set_certificate(&mut rule)?;
        }
        https::secure(&mut rule, settings);
        Ok(Some(rule))
    }

    /// Adds the paths of an entry of `spec.rules` to a host.
    fn add_paths(
        &mut self,
        index: usize,
        host: &HostPattern,
        shared: &HostSettings,
        pass: Pass,
    ) -> Result<(), FieldError> {
        let ingress = self.ingress;
        let parent = &ingress.items("spec.rules")[index];
        let paths = parent.items("http.paths");
        if paths.is_empty() {
            self.charge()?;
        }
        self.add_app_root(host)?;
        let start = self.rules.len();
        for (position, path) in paths.iter().enumerate() {
            let text = path.text("path");
            let is_included = match pass {
                Pass::Listed | Pass::Alias => true,
                Pass::Widened => path.text("pathType") == "Exact",
                Pass::Literal => text.contains(REGEX_OPERATORS) || text.contains('+'),
            };
            if !is_included {
                continue;
            }
            let at = format!("spec.rules[{index}].http.paths[{position}]");
            let pattern = self.pattern_on_host(path, shared, pass);
            let pattern = pattern.map_err(|error| FieldError::invalid(format!("{at}.path"), &path["path"], error))?;
            if let Some(rule) = self.claim(host, pattern)? {
                self.add_path(&at, rule, parent, path);
            } else if pass == Pass::Listed {
                self.warnings
                    .push(format!("{at}: an earlier rule has the same host and path"));
            }
        }
        if let Some(headers) = &shared.headers {
            self.settings.snippets.inherit(headers, &mut self.rules[start..]);
        }
        Ok(())
    }

    /// A path must also be valid without the other Ingresses of its host, which may be deleted.
    fn pattern_on_host(&self, path: &Value, shared: &HostSettings, pass: Pass) -> Result<PathPattern, PathError> {
        let text = path.text("path");
        let is_rewritten = self
            .settings
            .rewrite_target
            .as_deref()
            .is_some_and(|target| target != text);
        let is_regex = self.settings.uses_regex || is_rewritten;
        let alone = self.pattern(path, is_regex)?;
        match pass {
            _ if challenge_token(text).is_some() => Ok(alone),
            Pass::Widened => self.pattern(&json!({"path": text, "pathType": "Prefix"}), true),
            Pass::Listed | Pass::Alias if shared.uses_regex && !is_regex => self.pattern(path, true),
            Pass::Listed | Pass::Alias | Pass::Literal => Ok(alone),
        }
    }

    fn add_path(&mut self, at: &str, mut rule: IngressRule, parent: &Value, path: &Value) {
        let text = path.text("path");
        let target = self.settings.rewrite_target.as_ref().filter(|target| *target != text);
        if let Some(target) = target {
            let expression = match &rule.path {
                PathPattern::Regex(expression, _) => expression.as_str(),
                PathPattern::Prefix(_) | PathPattern::Exact(_) => "",
            };
            // The target replaces the whole path, not only the part that matches.
            if target.starts_with("http://") || target.starts_with("https://") {
                rule.filters.url_redirects.push(UrlRedirect {
                    pattern: format!("(?i)^[^/]*//[^/]*(?:{expression})[^?]*"),
                    location: target.clone(),
                    status: 302,
                });
            } else {
                rule.filters.rewrite_path = Some(PathRewrite::Regex {
                    pattern: format!("(?i)^(?:{expression}).*"),
                    replacement: target.clone(),
                });
            }
        }
        // cert-manager adds such a path to an Ingress whose annotations are meant for the application.
        if challenge_token(text).is_some() {
            rule.filters.rewrite_path = None;
            rule.filters.forwards_prefix = false;
            rule.filters.url_redirects.clear();
            rule.filters.rewrites.clear();
            rule.filters.error_pages.clear();
        }
        let at = format!("{at}.backend");
        rule.backends = vec![self.backend(&at, &path["backend"])];
        // As in ingress-nginx, a path has at most one canary.
        let mut canaries = self.canaries.iter();
        match canaries.find_map(|canary| Some((canary, canary.backend(parent, path)?))) {
            Some((canary, backend)) => {
                let backend = self.backend(&at, backend);
                self.rules.extend(canary.split(rule, &backend));
            }
            None => self.rules.push(rule),
        }
    }

    fn pattern(&self, path: &Value, is_regex: bool) -> Result<PathPattern, PathError> {
        let text = path.text("path");
        let has_operator = text.contains(REGEX_OPERATORS);
        let directory = text.strip_suffix("/*").filter(|start| !start.contains(REGEX_OPERATORS));
        let regex = |text: &str, scope: RegexScope| match compile_regex(text, scope) {
            Ok(_) => Ok(PathPattern::Regex(text.to_string(), scope)),
            Err(error) => Err(PathError::Regex(error)),
        };
        if !is_regex && let Some(pattern) = self.router.pattern(path) {
            return Ok(pattern);
        }
        let literal = match (path.text("pathType"), directory) {
            ("Exact", _) if !(is_regex && has_operator) => format!("={text}"),
            _ if matches!(text, "" | "/") => return Ok(PathPattern::all()),
            _ if is_regex => return regex(text, RegexScope::StartIgnoringCase),
            // The notation of cloud load balancers.
            ("ImplementationSpecific", Some(directory)) => format!("{directory}/"),
            ("ImplementationSpecific", None) if has_operator => return regex(text, RegexScope::StartIgnoringCase),
            // A prefix of nginx may end inside a segment.
            ("ImplementationSpecific", None) if self.settings.is_for_nginx => {
                return regex(&text.replace('.', r"\.").replace('+', r"\+"), RegexScope::Start);
            }
            _ => text.to_string(),
        };
        literal.parse().map_err(|_| PathError::NotAUrlPath)
    }

    fn add_app_root(&mut self, host: &HostPattern) -> Result<(), FieldError> {
        let settings = self.settings;
        if let Some(root) = &settings.app_root
            && let Some(rule) = self.claim(host, PathPattern::Exact("/".to_string()))?
        {
            self.add_redirect(rule, format!("${{scheme}}://${{http_host}}{root}"), 302);
        }
        Ok(())
    }

    fn add_www_redirect(&mut self, host: &HostPattern, hosts: &BTreeSet<HostPattern>) -> Result<(), FieldError> {
        let (HostPattern::Exact(name), true) = (host, self.settings.redirects_www) else {
            return Ok(());
        };
        let other = name.strip_prefix("www.");
        let other = HostPattern::Exact(other.map_or_else(|| format!("www.{name}"), str::to_string));
        if !hosts.contains(&other)
            && let Some(rule) = self.claim(&other, PathPattern::all())?
        {
            self.add_redirect(rule, format!("${{scheme}}://{name}${{port}}${{request_uri}}"), 308);
        }
        Ok(())
    }

    /// Keeps the certificate of a host whose paths are all in other Ingresses. Only a rule can have a certificate.
    fn add_certificate_rule(&mut self, host: &HostPattern) -> Result<(), FieldError> {
        if *host != HostPattern::Any
            && !self.rules.iter().any(|rule| rule.host == *host)
            && let Some(rule) = self.claim(host, PathPattern::Exact(CERTIFICATE_PATH.to_string()))?
            && rule.asks_for_certificate()
        {
            self.add_redirect(rule, "${scheme}://${http_host}/".to_string(), 302);
        }
        Ok(())
    }

    /// Adds a rule that only redirects. The rule that it leads to has the protections.
    fn add_redirect(&mut self, claimed: IngressRule, location: String, status: u16) {
        let mut rule = IngressRule::new(claimed.host, claimed.path, None);
        rule.tls = claimed.tls;
        rule.filters.requires_https = claimed.filters.requires_https;
        rule.filters.prefers_https = claimed.filters.prefers_https;
        rule.filters.wants_default_certificate = claimed.filters.wants_default_certificate;
        rule.filters.hsts.clone_from(&claimed.filters.hsts);
        rule.filters.url_redirects.push(UrlRedirect {
            pattern: URL_PARTS.to_string(),
            location,
            status,
        });
        self.rules.push(rule);
    }

    /// Passes the TLS connections for a host to the backend of its path `/`.
    fn add_passthrough(&mut self, host: &HostPattern) -> Result<(), FieldError> {
        if !self.settings.passes_tls_through {
            return Ok(());
        }
        let is_root = |rule: &&IngressRule| rule.host == *host && rule.path == PathPattern::all();
        let root = self.rules.iter().rfind(is_root);
        let Some(root) = root.filter(|_| *host != HostPattern::Any) else {
            return Err(FieldError::required(
                "spec.rules",
                "ssl-passthrough needs a host and the path / in each rule",
            ));
        };
        let mut stream = IngressRule::new(host.clone(), PathPattern::all(), None);
        stream.is_stream = true;
        stream.protections.clone_from(&root.protections);
        let backends = root.backends.iter().map(|backend| WeightedBackend {
            target: backend.target.clone(),
            ..WeightedBackend::invalid(backend.weight)
        });
        stream.backends = backends.collect();
        self.rules.push(stream);
        Ok(())
    }

    /// The support table reports a backend that is no Service.
    fn backend(&mut self, at: &str, backend: &Value) -> WeightedBackend {
        let Ok(frontend) = Name::new(backend.text("service.name")) else {
            return WeightedBackend::invalid(1);
        };
        let Some((port, protocol)) = self.port(at, &backend["service"]) else {
            self.warnings.push(format!(
                "{at}: requests fail with 500, because Service {frontend} has no such TCP port"
            ));
            return WeightedBackend::invalid(1);
        };
        WeightedBackend {
            protocol: self.settings.protocol.unwrap_or(protocol),
            tls: self.settings.backend_tls.clone(),
            response_headers: HeaderChanges {
                remove: self.settings.snippets.hidden_headers.clone(),
                ..HeaderChanges::default()
            }
            .into(),
            ..BackendRef::named(frontend, port).into()
        }
    }

    fn port(&mut self, at: &str, service: &Value) -> Option<(u16, UpstreamProtocol)> {
        let key = ObjectKey::new(self.ingress.text("metadata.namespace"), service.text("name"));
        let wanted = number(service.at("port.number"));
        let name = service.text("port.name");
        let Some(frontend) = service_view::frontend(self.state, &key) else {
            return Some((wanted.unwrap_or(PORT_UNKNOWN), UpstreamProtocol::Http));
        };
        if frontend.external_name.is_some_and(is_cluster_name) && frontend.alias_of().is_none() {
            self.warnings.push(format!(
                "{at}: the external name is no Service of this namespace, so requests fail with 503: create the Ingress beside that Service"
            ));
        }
        let mappings = service_view::mappings(frontend);
        let mut candidates = mappings.iter().filter(|mapping| mapping.protocol == Protocol::Tcp);
        let found = candidates.find(|mapping| Some(mapping.port) == wanted || mapping.name.as_deref() == Some(name));
        let port = found
            .map(|mapping| mapping.port)
            .or(wanted.filter(|_| frontend.vip_ports.is_empty()))?;
        let known = self.h2c_ports.entry(key.clone());
        let is_h2c = known.or_insert_with(|| h2c_ports(self.state, &key)).contains(&port);
        Some((
            port,
            if is_h2c {
                UpstreamProtocol::H2c
            } else {
                UpstreamProtocol::Http
            },
        ))
    }

    /// Gives a rule the certificate of the entry that lists its host, or else of one without hosts.
    fn set_certificate(&mut self, rule: &mut IngressRule) -> Result<(), FieldError> {
        let entries = self.ingress.items("spec.tls");
        let host = rule.host.to_string();
        let listing = self.listed_hosts.iter().find(|(_, pattern)| pattern.matches(&host));
        let annotations = self.ingress.at("metadata.annotations");
        let unnamed = listing.filter(|(index, _)| entries[*index].text("secretName").is_empty());
        if let Some((index, listed)) = unnamed.filter(|_| acme::is_requested(annotations)) {
            let invalid = |why| FieldError::invalid(format!("spec.tls[{index}].hosts"), &entries[*index]["hosts"], why);
            rule.tls = Some(acme::certificate(annotations, listed).map_err(invalid)?);
            return Ok(());
        }
        let listing = listing.map(|(index, _)| *index);
        let Some(index) = listing.or_else(|| entries.iter().position(|entry| entry.items("hosts").is_empty())) else {
            return Ok(());
        };
        let path = format!("spec.tls[{index}].secretName");
        let name = &entries[index]["secretName"];
        if name.text("").is_empty() {
            rule.filters.wants_default_certificate = true;
            if !https::has_default_certificate(self.state, self.ingress.text("metadata.namespace")) {
                self.warnings.push(format!(
                    "{path}: the namespace has no default certificate for {host}: name a Secret, or ask an admin to run \
                     `gantry cluster update --default-tls`"
                ));
            }
            return Ok(());
        }
        let source = Name::new(name.text("")).map_err(|error| FieldError::invalid(path, name, error))?;
        rule.tls = Some(IngressTls::from_secret(SecretRef::new(source)));
        Ok(())
    }
}
