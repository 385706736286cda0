//! Decides which namespaces may serve a hostname on a Gateway that admits several. See `docs/design/ingress.md`.
//!
//! **Invariant:** the derived routes and listeners record who has a hostname. Age does not count, because an old route can be given a new one.
//! **Invariant:** a message names no other namespace.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::admission::policy::names_machine;
use gantry_leader::dispatch::listeners;
use gantry_model::ServiceId;
use gantry_model::resource::Attachment;
use gantry_model::spec::{HostPattern, IngressRule};
use gantry_state::{Claimant, State};

use super::condition::Failure;
use super::listener::{Section, host_pattern, intersects};
use super::reader::{Input, Reader};
use super::subject::{Subject, Type};

/// The annotation of a Gateway with its [`Assignments`].
pub(super) const ANNOTATION: &str = "gantry.io/hosts";

const NOT_ALLOWED: &str = "HostnameNotAllowed";

/// The namespaces to which a Gateway assigns each hostname; `*` stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assignments(BTreeMap<HostPattern, Vec<String>>);

impl Assignments {
    /// Parses entries such as `shop.example.com=shop,blog`, which white space separates. Fails with a message.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut assigned = BTreeMap::<HostPattern, Vec<String>>::new();
        for entry in text.split_whitespace() {
            let is_valid = |(host, names): &(&str, &str)| !host.is_empty() && !names.split(',').any(str::is_empty);
            let Some((host, names)) = entry.split_once('=').filter(is_valid) else {
                return Err(format!(
                    "invalid entry {entry:?}: expected HOSTNAME=NAMESPACE,NAMESPACE"
                ));
            };
            let namespaces = assigned.entry(host_pattern(host)?).or_default();
            namespaces.extend(names.split(',').map(str::to_string));
        }
        Ok(Self(assigned))
    }

    /// Returns the verdict of the most specific entry that covers all of `host`, if there is one.
    fn decide(&self, host: &HostPattern, namespace: &str) -> Option<Result<(), Failure>> {
        let covers = |entry: &HostPattern| intersects(entry, host) && entry.specificity() <= host.specificity();
        let covering = self.0.iter().filter(|(entry, _)| covers(entry));
        let (entry, names) = covering.max_by_key(|(entry, _)| entry.specificity())?;
        Some(require(entry, names, namespace))
    }

    /// Fails if a part of `host` is assigned to others.
    fn check_parts(&self, host: &HostPattern, namespace: &str) -> Result<(), Failure> {
        let mut parts = self.0.iter().filter(|(entry, _)| intersects(entry, host));
        parts.try_for_each(|(entry, names)| require(entry, names, namespace))
    }
}

fn require(entry: &HostPattern, names: &[String], namespace: &str) -> Result<(), Failure> {
    if names.iter().any(|name| name == "*" || name == namespace) {
        return Ok(());
    }
    let entry = as_written(entry);
    let message = format!("the Gateway's annotation {ANNOTATION} assigns {entry} to other namespaces");
    Err(Failure::new(NOT_ALLOWED, message))
}

/// A hostname that a route wants to serve on a listener.
pub(super) struct Request<'a> {
    /// The Gateway or ListenerSet of the listener.
    pub(super) parent: &'a Subject,
    pub(super) section: &'a Section,
    /// The route's hostname, which intersects the listener's.
    pub(super) written: &'a HostPattern,
    /// Whether an administrator has written it.
    pub(super) is_approved: bool,
}

/// The hostnames of one Gateway.
pub(super) struct Hosts<'a> {
    state: &'a State,
    gateway: &'a Subject,
    assigned: &'a Assignments,
    /// Its native gateway.
    native: Option<Claimant<'a>>,
    /// The hosts of the stored listeners by name.
    listeners: BTreeMap<&'a str, &'a HostPattern>,
}

impl<'a> Hosts<'a> {
    pub(super) fn of(state: &'a State, gateway: &'a Subject, assigned: &'a Assignments) -> Self {
        let native = state.resource(&gateway.derived_key()).and_then(Claimant::of_resource);
        let stored = native.into_iter().flat_map(listeners);
        Self {
            state,
            gateway,
            assigned,
            native,
            listeners: BTreeMap::from_iter(stored.map(|listener| (listener.name.as_str(), &listener.host))),
        }
    }

    /// Checks a hostname of the route that is being read, which is not in the Gateway's namespace.
    pub(super) fn check_route(&self, reader: &mut Reader<'_>, request: &Request<'_>) -> Result<(), Failure> {
        let route = reader.subject;
        let namespace = route.namespace.as_str();
        let section = request.section;
        let host = narrower(request.written, &section.host);
        if let Some(verdict) = self.assigned.decide(host, namespace) {
            return verdict;
        }
        if request.is_approved && *request.written == HostPattern::Any {
            return Ok(());
        }
        self.assigned.check_parts(host, namespace)?;
        if !request.is_approved {
            self.check_reserved(request, namespace)?;
        }
        let is_here = |attachment: &Attachment| self.has(attachment) && attachment.listener == section.native_name;
        let mut same = self.state.claimants_of_host(request.written);
        if same.any(|other| other.namespace.as_str() == namespace && other.attachments().iter().any(is_here)) {
            return Ok(());
        }
        let mut holders = self.of_routes(host, namespace);
        // A namespace that has a listener in a set decides itself who shares it.
        let is_rival = |owner: &str| {
            ![route, self.gateway, request.parent]
                .iter()
                .any(|own| own.namespace.as_str() == owner)
        };
        holders.extend(self.of_sets(host).filter(|(_, owner)| is_rival(owner)));
        // A namespace cannot block a listener that the Gateway reserves for others.
        if request.parent.kind == Type::Gateway {
            let is_resident = |owner: &str| owner == self.gateway.namespace.as_str();
            holders.retain(|(_, owner)| is_resident(owner) || reader.is_among(owner, &section.namespaces));
        }
        let holder = holders.first().map(|(id, _)| *id);
        let holder = holder.or_else(|| self.on_nodes(host, section.port, namespace));
        conflict(reader, host, holder)
    }

    /// Checks the hostname of a ListenerSet's listener, which would get the requests of all less specific listeners.
    pub(super) fn check_listener(
        &self,
        reader: &mut Reader<'_>,
        set: &Subject,
        host: &HostPattern,
    ) -> Result<(), Failure> {
        let namespace = set.namespace.as_str();
        if set.namespace == self.gateway.namespace || *host == HostPattern::Any {
            return Ok(());
        }
        if let Some(verdict) = self.assigned.decide(host, namespace) {
            return verdict;
        }
        self.assigned.check_parts(host, namespace)?;
        let mut stored = self.listeners.iter();
        if stored.any(|(name, stored)| *stored == host && set_namespace(name) == Some(namespace)) {
            return Ok(());
        }
        let mut holders = self.of_routes(host, namespace).into_iter().chain(self.of_sets(host));
        let holder = holders.find(|(_, owner)| *owner != namespace);
        conflict(reader, host, holder.map(|(id, _)| id))
    }

    /// Refuses what only an administrator can write into an Ingress, unless the listener leaves the route no choice.
    fn check_reserved(&self, request: &Request<'_>, namespace: &str) -> Result<(), Failure> {
        let listened = &request.section.host;
        let owner = request.parent.namespace.as_str();
        let host = narrower(request.written, listened);
        let is_bounded = matches!(host, HostPattern::Exact(_)) || (owner == namespace && *host != HostPattern::Any);
        let is_chosen = owner == self.gateway.namespace.as_str() && host == listened;
        let reason = if *request.written == HostPattern::Any && !is_bounded {
            "without spec.hostnames, it would get requests for the hosts of other namespaces".to_string()
        } else if !is_chosen && names_machine(self.state, host) {
            format!("hostname {} stands for a machine", as_written(host))
        } else {
            return Ok(());
        };
        let remedy = "name the hosts of your site, or have a cluster admin create the route";
        Err(Failure::new(NOT_ALLOWED, format!("{reason}: {remedy}")))
    }

    fn has(&self, attachment: &Attachment) -> bool {
        attachment.namespace.as_str() == self.gateway.namespace.as_str()
            && attachment.gateway.as_str() == self.gateway.name.as_str()
    }

    /// Returns the routes outside `namespace` that have a part of `host`, each with its namespace.
    fn of_routes(&self, host: &HostPattern, namespace: &str) -> Vec<(ServiceId, &'a str)> {
        let state = self.state;
        let mut routes: Vec<Claimant<'a>> = match (host, self.native) {
            (HostPattern::Exact(name), _) => {
                let is_listened = self.listeners.values().any(|listened| *listened == host);
                let mut patterns = HostPattern::all_matching(name);
                patterns.retain(|pattern| is_listened || *pattern != HostPattern::Any);
                Vec::from_iter(patterns.iter().flat_map(|pattern| state.claimants_of_host(pattern)))
            }
            (_, Some(native)) => state.routes_attached_to(native.namespace, native.name),
            (_, None) => Vec::new(),
        };
        routes.retain(|route| route.namespace.as_str() != namespace && self.holds(*route, host));
        Vec::from_iter(routes.into_iter().map(|route| (route.id, route.namespace.as_str())))
    }

    /// Returns whether a route has a part of `host`. Fallbacks have none: a route without hostnames unless its listener has an exact one,
    /// and the wildcards, redirects and ACME solvers that the Gateway's namespace provides for all.
    fn holds(&self, route: Claimant<'_>, host: &HostPattern) -> bool {
        let is_resident = route.namespace.as_str() == self.gateway.namespace.as_str();
        let is_site = |rule: &IngressRule| {
            !rule.backends.is_empty() && !rule.path.directory().starts_with("/.well-known/acme-challenge")
        };
        let rules = route.rules().filter(|rule| !is_resident || is_site(rule));
        let written = BTreeSet::from_iter(rules.map(|rule| &rule.host));
        let mut attachments = route.attachments().iter().filter(|attachment| self.has(attachment));
        attachments.any(|attachment| {
            // If the listener has just been renamed, the route has yet to follow it.
            let listened = self.listeners.get(attachment.listener.as_str()).copied();
            let listened = listened.unwrap_or(&HostPattern::Any);
            written.iter().copied().any(|own| {
                let held = narrower(own, listened);
                let is_named = matches!(held, HostPattern::Exact(_)) || (*own != HostPattern::Any && !is_resident);
                is_named && intersects(own, listened) && intersects(held, host)
            })
        })
    }

    /// Iterates over the namespaces whose ListenerSets have a part of `host`, each with the id of the native gateway.
    fn of_sets(&self, host: &HostPattern) -> impl Iterator<Item = (ServiceId, &'a str)> {
        self.listeners.iter().filter_map(move |(&name, &listened)| {
            let is_held = *listened != HostPattern::Any && intersects(listened, host);
            Some((self.native?.id, set_namespace(name).filter(|_| is_held)?))
        })
    }

    /// Returns an Ingress or service of another namespace that has `host`, if the Gateway shares the port with the default listeners.
    fn on_nodes(&self, host: &HostPattern, port: u16, namespace: &str) -> Option<ServiceId> {
        let HostPattern::Exact(name) = host else { return None };
        let mut published = self.native?.frontend()?.published.iter();
        if !published.any(|entry| entry.host_ip.is_none() && entry.published == Some(port))
            || !self.state.nodes().any(|node| node.facts.ingress.contains(&port))
        {
            return None;
        }
        let patterns = HostPattern::all_matching(name).into_iter();
        let named = patterns.filter(|pattern| *pattern != HostPattern::Any);
        let mut by_pattern = named.map(|pattern| {
            let all = self.state.claimants_of_host(&pattern);
            Vec::from_iter(all.filter(|owner| owner.attachments().is_empty()))
        });
        let owners = by_pattern.find(|owners| !owners.is_empty())?;
        let is_foreign = owners.iter().all(|owner| owner.namespace.as_str() != namespace);
        owners.first().filter(|_| is_foreign).map(|owner| owner.id)
    }
}

/// Fails if there is a holder. The object that is being read is evaluated again when that changes.
fn conflict(reader: &mut Reader<'_>, host: &HostPattern, holder: Option<ServiceId>) -> Result<(), Failure> {
    let Some(holder) = holder else { return Ok(()) };
    reader.inputs.insert(Input::Holder(holder));
    let host = as_written(host);
    let message = format!(
        "another namespace serves {host}: choose another hostname, or have it shared in the Gateway's annotation {ANNOTATION}"
    );
    Err(Failure::new("HostnameConflict", message))
}

/// Returns the namespace in the [native name](Section::native_name) of a ListenerSet's listener.
fn set_namespace(listener: &str) -> Option<&str> {
    listener.split_once('/').map(|(namespace, _)| namespace)
}

/// Returns the intersection of two patterns that have one.
fn narrower<'a>(left: &'a HostPattern, right: &'a HostPattern) -> &'a HostPattern {
    max_by_key(left, right, |pattern| pattern.specificity())
}

/// Returns a pattern in the notation of the API.
fn as_written(host: &HostPattern) -> String {
    host.to_string().replace("**", "*")
}
