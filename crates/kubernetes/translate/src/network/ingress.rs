//! Ingresses, as routes of the built-in ingress. A route names ports by number, so a write of a Service translates them again.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_leader::dispatch::Overlaps;
use gantry_model::Name;
use gantry_model::cluster_network::is_cluster_name;
use gantry_model::resource::{Kind, ResourceKey, RouteRule, RouteSpec, Spec};
use gantry_model::spec::{
    HostPattern, IngressRedirect, IngressRule, IngressTls, PathPattern, Protocol, SecretRef, UpstreamProtocol,
};
use gantry_state::{Change, Claimant, Key, State, Table};
use serde_json::{Value, json};

use super::ingress_class::{BUILT_IN, foreign_class, set_default_class};
use super::part::Part;
use super::{
    changes_addresses, entry, has_written_addresses, keep_written_addresses, load_balancer_status, number, service_view,
};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document};

/// The port of a rule for a named port of a Service that does not exist. The rule is not served, but keeps its host and path.
const PORT_UNKNOWN: u16 = 80;

/// The annotations that redirect HTTP to HTTPS.
const ANNOTATIONS_REDIRECT: [&str; 2] = [
    "nginx.ingress.kubernetes.io/ssl-redirect",
    "nginx.ingress.kubernetes.io/force-ssl-redirect",
];

/// Parts of the names of controllers' annotations that restrict access. Ignoring one would expose the backend.
const RESTRICTIONS: [&str; 6] = ["auth", "whitelist", "allowlist", "denylist", "blacklist", "middlewares"];

pub(crate) struct Ingresses;

impl Handler for Ingresses {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Route),
            Source::Table(Table::Node),
            Source::Table(Table::Cluster),
        ]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let route = route_of(&entry.key);
        object.value.set_default("status.loadBalancer", json!({}));
        if route.stored(state).is_some() && !has_written_addresses(&object.value) {
            let nodes = state
                .cluster()
                .map(|cluster| cluster.config.ingress_nodes)
                .unwrap_or_default();
            let (status, version) = load_balancer_status(state, |node| nodes.includes(node));
            object.value.set("status.loadBalancer", status);
            object.version = object
                .version
                .max(version)
                .max(state.modified(&Key::Resource(route.resource_key())));
        }
        Some(object)
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        match &change.key {
            Key::Resource(key) if key.kind == Kind::Route => {
                vec![entry(
                    resource,
                    ObjectKey::new(key.namespace.as_str(), key.name.as_str()),
                )]
            }
            _ if changes_addresses(change) => document::list(after, resource, None),
            key => document::entry_of(resource, key).into_iter().collect(),
        }
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
            ..
        } = put;
        let mut ingress = new.clone();
        if old.is_none() {
            set_default_class(write.state(), &mut ingress);
        }
        keep_written_addresses(write.state(), resource, old, &mut ingress);
        document::put(write, resource, &ingress)?;
        if subresource.is_empty() {
            sync(write, &ingress)?
                .into_iter()
                .for_each(|warning| write.warn(warning));
        }
        Ok(())
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, options)?;
        route_of(&ObjectKey::of(old)).release(write)
    }
}

fn route_of(key: &ObjectKey) -> Part<'_> {
    Part {
        resource: ResourceType::named("Ingress"),
        key,
        kind: Kind::Route,
    }
}

/// Updates the routes of the Ingresses that refer to a Service that has just been written.
pub(super) fn follow_service(write: &mut Write<'_>, service: &ObjectKey) -> Result<(), Status> {
    for ingress in document::read_all(write.state(), "Ingress", Some(&service.namespace)) {
        if backends(&ingress).any(|backend| backend.text("service.name") == service.name) {
            write.depend_on(Key::Resource(document::key_of(
                ResourceType::named("Ingress"),
                &ObjectKey::of(&ingress),
            )));
            sync(write, &ingress)?;
        }
    }
    Ok(())
}

fn backends(ingress: &Value) -> impl Iterator<Item = &Value> {
    let paths = ingress
        .items("spec.rules")
        .iter()
        .flat_map(|rule| rule.items("http.paths"));
    paths
        .map(|path| &path["backend"])
        .chain([ingress.at("spec.defaultBackend")])
}

/// Writes the route of a stored Ingress, and returns the warnings.
fn sync(write: &mut Write<'_>, ingress: &Value) -> Result<Vec<String>, Status> {
    let key = ObjectKey::of(ingress);
    let route = route_of(&key);
    if let Some(class) = foreign_class(write.state(), ingress) {
        route.sync(write, None)?;
        return Ok(vec![format!(
            "spec.ingressClassName: the built-in ingress does not serve class {class:?}: use {BUILT_IN:?}, or run a controller for it"
        )]);
    }
    let mut translation = Translation {
        state: write.state(),
        ingress,
        listed_hosts: listed_hosts(ingress),
        h2c_ports: BTreeMap::new(),
        routed: BTreeSet::new(),
        rules: Vec::new(),
        warnings: Vec::new(),
    };
    translation
        .run()
        .map_err(|error| Status::invalid(route.resource, &key.name, &[error]))?;
    let Translation {
        rules, mut warnings, ..
    } = translation;
    for name in backends(ingress)
        .map(|backend| backend.text("service.name"))
        .filter(|name| !name.is_empty())
    {
        write.depend_on(Key::Resource(ResourceKey::new(Kind::Frontend, &key.namespace, name)));
    }
    let spec = RouteSpec {
        rules,
        allows_overlap: true,
        ..RouteSpec::default()
    };
    route.sync(write, (!spec.rules.is_empty()).then(|| Spec::Route(Box::new(spec))))?;
    warnings.extend(overridden_rules(write.state(), route));
    Ok(warnings)
}

/// Describes the rules of a route whose requests go to an older Ingress.
fn overridden_rules(state: &State, route: Part<'_>) -> Vec<String> {
    let Some(route) = route.stored(state).and_then(Claimant::of_resource) else {
        return Vec::new();
    };
    let mut overlaps = Overlaps::of(state);
    let describe = |rule| {
        let winner = overlaps.winner_over(route, rule)?;
        Some(format!(
            "spec.rules: the older Ingress {}/{} gets the requests for {rule} as long as it exists",
            winner.namespace, winner.name
        ))
    };
    route.rules().filter_map(describe).collect()
}

/// Returns the hosts of `spec.tls`, each with the index of its entry.
fn listed_hosts(ingress: &Value) -> Vec<(usize, HostPattern)> {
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
    let submitted = document::read(state, "Service", &key.namespace, &key.name).unwrap_or_default();
    let ports = submitted.items("spec.ports").iter();
    let h2c = ports.filter(|port| matches!(port.text("appProtocol"), "kubernetes.io/h2c" | "grpc"));
    h2c.filter_map(|port| number(&port["port"])).collect()
}

struct Translation<'a> {
    state: &'a State,
    ingress: &'a Value,
    listed_hosts: Vec<(usize, HostPattern)>,
    /// By Service, so that each is read once.
    h2c_ports: BTreeMap<ObjectKey, BTreeSet<u16>>,
    /// The hosts and paths of `rules`.
    routed: BTreeSet<(HostPattern, PathPattern)>,
    rules: Vec<RouteRule>,
    warnings: Vec<String>,
}

impl Translation<'_> {
    fn run(&mut self) -> Result<(), FieldError> {
        self.check_annotations()?;
        let ingress = self.ingress;
        let mut hosts = Vec::new();
        for (index, rule) in ingress.items("spec.rules").iter().enumerate() {
            let host: HostPattern = match rule.text("host") {
                "" => HostPattern::Any,
                text => text
                    .parse()
                    .map_err(|error| FieldError::invalid(format!("spec.rules[{index}].host"), &rule["host"], error))?,
            };
            for (position, path) in rule.items("http.paths").iter().enumerate() {
                let at = format!("spec.rules[{index}].http.paths[{position}]");
                let pattern = self.path(&at, path)?;
                if self.has_rule(&host, &pattern) {
                    self.warnings
                        .push(format!("{at}: an earlier rule has the same host and path"));
                } else {
                    self.add(
                        &format!("{at}.backend"),
                        &path["backend"],
                        IngressRule::new(host.clone(), pattern, None),
                    )?;
                }
            }
            hosts.push(host);
        }
        if hosts.is_empty() {
            hosts.push(HostPattern::Any);
        }
        for host in hosts.into_iter().filter(|_| ingress.has("spec.defaultBackend")) {
            if !self.has_rule(&host, &PathPattern::all()) {
                let rule = IngressRule::new(host, PathPattern::all(), None);
                self.add("spec.defaultBackend", ingress.at("spec.defaultBackend"), rule)?;
            }
        }
        Ok(())
    }

    fn has_rule(&self, host: &HostPattern, path: &PathPattern) -> bool {
        self.routed.contains(&(host.clone(), path.clone()))
    }

    fn check_annotations(&mut self) -> Result<(), FieldError> {
        for key in self.ingress.string_map("metadata.annotations").keys() {
            let Some((domain, name)) = key.split_once('/') else {
                continue;
            };
            let is_of_controller = ["ingress.kubernetes.io", "nginx.org", "nginx.com", "haproxy.org"]
                .iter()
                .any(|controller| domain.ends_with(controller));
            if !is_of_controller || ANNOTATIONS_REDIRECT.contains(&key.as_str()) {
                continue;
            }
            let path = format!("metadata.annotations[{key}]");
            if RESTRICTIONS.iter().any(|restriction| name.contains(restriction)) {
                return Err(FieldError::forbidden(
                    path,
                    "the built-in ingress would not enforce this restriction",
                ));
            }
            self.warnings
                .push(format!("{path}: has no effect on the built-in ingress"));
        }
        Ok(())
    }

    fn path(&mut self, at: &str, path: &Value) -> Result<PathPattern, FieldError> {
        let text = match (path.text("pathType"), path.text("path")) {
            (_, "") => return Ok(PathPattern::all()),
            ("Exact", text) => format!("={text}"),
            (_, text) => text.to_string(),
        };
        if path["pathType"] == "ImplementationSpecific" && text.contains(['*', '(', '$', '[']) {
            self.warnings
                .push(format!("{at}.path: is matched as a prefix, not as a pattern"));
        }
        text.parse()
            .map_err(|error| FieldError::invalid(format!("{at}.path"), &path["path"], error))
    }

    /// Adds a rule with the backend's port and the host's certificate. The support table reports a backend that is no Service.
    fn add(&mut self, at: &str, backend: &Value, mut rule: IngressRule) -> Result<(), FieldError> {
        let Ok(frontend) = Name::new(backend.text("service.name")) else {
            return Ok(());
        };
        let Some((port, protocol)) = self.port(at, &backend["service"]) else {
            self.warnings.push(format!(
                "{at}: is not served, because Service {frontend} has no such TCP port"
            ));
            return Ok(());
        };
        rule.port = Some(port);
        rule.protocol = protocol;
        rule.tls = self.tls(&rule.host)?;
        let annotations = self.ingress.at("metadata.annotations");
        let is_redirected = rule.tls.is_some() && ANNOTATIONS_REDIRECT.iter().any(|key| annotations[*key] == "true");
        rule.redirect = is_redirected.then_some(IngressRedirect::Https);
        self.routed.insert((rule.host.clone(), rule.path.clone()));
        self.rules.push(RouteRule { frontend, rule });
        Ok(())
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

    /// Returns the certificate of the entry that lists the host, or else of one without hosts.
    fn tls(&mut self, host: &HostPattern) -> Result<Option<IngressTls>, FieldError> {
        let entries = self.ingress.items("spec.tls");
        let text = host.to_string();
        let listing = self.listed_hosts.iter().find(|(_, pattern)| pattern.matches(&text));
        let listing = listing.map(|(index, _)| *index);
        let Some(index) = listing.or_else(|| entries.iter().position(|entry| entry.items("hosts").is_empty())) else {
            return Ok(None);
        };
        let path = format!("spec.tls[{index}].secretName");
        let name = &entries[index]["secretName"];
        if name.text("").is_empty() {
            self.warnings.push(format!(
                "{path}: there is no default certificate, so {host} is served over HTTP only"
            ));
            return Ok(None);
        }
        let source = Name::new(name.text("")).map_err(|error| FieldError::invalid(path, name, error))?;
        Ok(Some(IngressTls {
            secret: SecretRef { source, id: None },
            key: None,
            acme: None,
        }))
    }
}
