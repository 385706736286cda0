//! Decides which namespace has a hostname, for services, Ingresses, routes and listeners alike. See `docs/design/ingress.md`.
//!
//! **Invariant:** the stored rules and listeners record who has a hostname. Age does not count, because an old route can be given a new one.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{Attachment, Kind, Listener, ResourceKey};
use gantry_model::spec::{HostPattern, IngressRule};
use gantry_model::{Name, ServiceId};
use gantry_state::{Claimant, State};

use crate::dispatch::listeners;

/// The annotation of a gateway with its [`Assignments`].
pub const ANNOTATION: &str = "gantry.io/hosts";

/// The namespaces to which a gateway assigns each hostname; `*` stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments(BTreeMap<HostPattern, Vec<String>>);

impl Assignments {
    /// Parses entries such as `shop.example.com=shop,blog`, which white space separates.
    ///
    /// # Errors
    /// Fails with a message if an entry is malformed.
    pub fn parse(text: &str) -> Result<Self, String> {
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

    /// Returns the most specific entry that covers all of `host`, and whether it lists the namespace.
    #[must_use]
    pub fn decide(&self, host: &HostPattern, namespace: &str) -> Option<(&HostPattern, bool)> {
        let covering = self.0.iter().filter(|(entry, _)| entry.covers(host));
        let (entry, names) = covering.max_by_key(|(entry, _)| entry.specificity())?;
        Some((entry, lists(names, namespace)))
    }

    /// Returns an entry that assigns a part of `host` to other namespaces.
    #[must_use]
    pub fn foreign_part(&self, host: &HostPattern, namespace: &str) -> Option<&HostPattern> {
        let mut entries = self.0.iter();
        let foreign = entries.find(|(entry, names)| intersects(entry, host) && !lists(names, namespace));
        foreign.map(|(entry, _)| entry)
    }
}

fn lists(names: &[String], namespace: &str) -> bool {
    names.iter().any(|name| name == "*" || name == namespace)
}

/// A hostname that a namespace has.
#[derive(Debug, Clone, Copy)]
pub struct Holding<'a> {
    /// The namespace.
    pub namespace: &'a str,
    /// The service or route that has it, or the gateway if the listener of a ListenerSet does.
    pub holder: ServiceId,
    /// The gateway that serves it; `None` for the default listeners.
    pub gateway: Option<ServiceId>,
    host: &'a HostPattern,
}

/// The listeners among which a hostname belongs to one namespace: those of a gateway, or the default listeners together with all
/// gateways that share a port with them.
pub struct HostScope<'a> {
    state: &'a State,
    /// Each with the hosts of its listeners by name.
    gateways: Vec<(Claimant<'a>, BTreeMap<&'a str, &'a HostPattern>)>,
    has_defaults: bool,
}

impl<'a> HostScope<'a> {
    /// Returns the scope of the default listeners.
    #[must_use]
    pub fn of_nodes(state: &'a State) -> Self {
        let sharing = state
            .gateways()
            .filter(|gateway| shared_ports(state, *gateway).next().is_some());
        Self::new(state, sharing, true)
    }

    /// Returns the scope of a gateway, which is empty if that is not stored yet.
    #[must_use]
    pub fn of_gateway(state: &'a State, gateway: Option<Claimant<'a>>) -> Self {
        if gateway.is_some_and(|gateway| shared_ports(state, gateway).next().is_some()) {
            return Self::of_nodes(state);
        }
        Self::new(state, gateway.into_iter(), false)
    }

    fn new(state: &'a State, gateways: impl Iterator<Item = Claimant<'a>>, has_defaults: bool) -> Self {
        let gateways = gateways.map(|gateway| {
            let all = listeners(gateway).iter();
            let hosts = all.map(|listener| (listener.name.as_str(), &listener.host));
            (gateway, BTreeMap::from_iter(hosts))
        });
        Self {
            state,
            gateways: gateways.collect(),
            has_defaults,
        }
    }

    /// Returns what other namespaces have of `host`. The default listeners come first: a namespace that has the host there yields
    /// only to more specific hosts, and to the routes and listeners of those with which an administrator has made it share the host.
    #[must_use]
    pub fn rivals(&self, host: &HostPattern, namespace: &str) -> Vec<Holding<'a>> {
        let mut all = self.holdings(host);
        let defaults = all
            .iter()
            .filter(|held| held.gateway.is_none() && held.host.covers(host));
        let rank = defaults.clone().map(|held| held.host.specificity()).max();
        let first = defaults.filter(|held| Some(held.host.specificity()) == rank);
        let owners = BTreeSet::from_iter(first.map(|held| held.namespace));
        let is_owner = owners.contains(namespace);
        all.retain(|held| {
            let is_shared = held.gateway.is_some() && owners.contains(held.namespace);
            held.namespace != namespace && (!is_owner || is_shared || Some(held.host.specificity()) > rank)
        });
        all
    }

    /// Returns all that overlap with `host`.
    fn holdings(&self, host: &HostPattern) -> Vec<Holding<'a>> {
        let mut all = Vec::new();
        for claimant in self.candidates(host) {
            let mut add = |held: &'a HostPattern, gateway: Option<ServiceId>| {
                if *held != HostPattern::Any && intersects(held, host) {
                    all.push(Holding {
                        namespace: claimant.namespace.as_str(),
                        holder: claimant.id,
                        gateway,
                        host: held,
                    });
                }
            };
            if self.has_defaults && claimant.attachments().is_empty() {
                for rule in claimant.live_rules() {
                    add(&rule.host, None);
                }
            }
            for (gateway, hosts) in &self.gateways {
                for held in route_hosts(claimant, *gateway, hosts) {
                    add(held, Some(gateway.id));
                }
            }
        }
        for (gateway, hosts) in &self.gateways {
            for (&name, &held) in hosts {
                let is_held = *held != HostPattern::Any && intersects(held, host);
                all.extend(set_namespace(name).filter(|_| is_held).map(|namespace| Holding {
                    namespace,
                    holder: gateway.id,
                    gateway: Some(gateway.id),
                    host: held,
                }));
            }
        }
        all
    }

    /// Returns the services and routes that may have a part of `host`.
    fn candidates(&self, host: &HostPattern) -> Vec<Claimant<'a>> {
        let state = self.state;
        let gateways = self.gateways.iter();
        match host {
            HostPattern::Exact(name) => {
                let is_listened = gateways
                    .flat_map(|(_, hosts)| hosts.values())
                    .any(|listened| *listened == host);
                let mut patterns = HostPattern::all_matching(name);
                patterns.retain(|pattern| is_listened || *pattern != HostPattern::Any);
                Vec::from_iter(patterns.iter().flat_map(|pattern| state.claimants_of_host(pattern)))
            }
            _ if self.has_defaults => state.claimants_with_routes().collect(),
            _ => gateways
                .flat_map(|(gateway, _)| state.routes_attached_to(gateway.namespace, gateway.name))
                .collect(),
        }
    }
}

/// Returns whether the host `name` is another namespace's on the default listeners, if only for the outgoing revisions of a rollout.
/// Gateways do not count once the namespace has it there.
pub(super) fn is_routed_elsewhere(state: &State, namespace: &Name, name: &str) -> bool {
    let host = HostPattern::Exact(name.to_string());
    let scope = HostScope::of_nodes(state);
    let all = scope.holdings(&host);
    let is_own = |held: &Holding<'_>| held.namespace == namespace.as_str();
    let has_host = all
        .iter()
        .any(|held| is_own(held) && held.gateway.is_none() && *held.host == host);
    let mut gateways = scope.gateways.iter();
    all.iter()
        .any(|held| !is_own(held) && (held.gateway.is_none() || !has_host))
        || (!has_host && gateways.any(|(gateway, _)| is_withheld(state, *gateway, namespace, name)))
}

/// Returns whether a gateway keeps the host `name` from a namespace. A default rule would bypass the gateway's choice of namespaces and
/// use its certificate, so where a listener or fallback names the host, the gateway must have admitted the namespace for it.
fn is_withheld(state: &State, gateway: Claimant<'_>, namespace: &Name, name: &str) -> bool {
    if gateway.namespace == namespace {
        return false;
    }
    let host = HostPattern::Exact(name.to_string());
    let key = ResourceKey::new(Kind::Gateway, gateway.namespace.as_str(), gateway.name.as_str());
    let annotation = state
        .resource(&key)
        .and_then(|stored| stored.metadata.annotations.get(ANNOTATION));
    let assigned = annotation
        .and_then(|text| Assignments::parse(text).ok())
        .unwrap_or_default();
    if let Some((_, false)) = assigned.decide(&host, namespace.as_str()) {
        return true;
    }
    let is_named = |listener: &Listener| listener.host != HostPattern::Any && listener.host.matches(name);
    let is_attached = |route: Claimant<'_>| route.attachments().iter().any(|attachment| is_of(attachment, gateway));
    let mut same = state.claimants_of_host(&host);
    if !listeners(gateway).iter().any(is_named) && !same.any(|route| route.namespace != namespace && is_attached(route))
    {
        return false;
    }
    let patterns = HostPattern::all_matching(name);
    let routes = patterns.iter().flat_map(|pattern| state.claimants_of_host(pattern));
    let own = routes.filter(|route| route.namespace == namespace);
    let attachments = own
        .flat_map(Claimant::attachments)
        .filter(|attachment| is_of(attachment, gateway));
    let joined = BTreeSet::from_iter(attachments.map(|attachment| attachment.listener.as_str()));
    let admits = |listener: &Listener| {
        joined.contains(listener.name.as_str()) || set_namespace(&listener.name) == Some(namespace.as_str())
    };
    let selected = shared_ports(state, gateway).filter_map(|port| Listener::select(listeners(gateway), port, name));
    let (open, closed): (Vec<&Listener>, Vec<&Listener>) = selected.partition(|listener| admits(listener));
    open.is_empty()
        || closed
            .into_iter()
            .any(|listener| listener.protocol.is_tls() && is_named(listener))
}

/// Iterates over the ports that a gateway shares with the default listeners.
fn shared_ports<'a>(state: &'a State, gateway: Claimant<'a>) -> impl Iterator<Item = u16> + use<'a> {
    let published = gateway.frontend().into_iter().flat_map(|frontend| frontend.published);
    let on_nodes = published.filter(|port| port.host_ip.is_none());
    let numbers = on_nodes.filter_map(|port| port.published);
    numbers.filter(move |port| state.nodes().any(|node| node.facts.ingress.contains(port)))
}

/// Returns the hosts that a route has on a gateway with these listeners. Fallbacks have none: a route without hostnames unless its
/// listener has an exact one, and the wildcards, redirects and ACME solvers that the gateway's namespace provides for all.
fn route_hosts<'a>(
    route: Claimant<'a>,
    gateway: Claimant<'a>,
    hosts: &BTreeMap<&'a str, &'a HostPattern>,
) -> BTreeSet<&'a HostPattern> {
    let is_resident = route.namespace == gateway.namespace;
    let is_site = |rule: &IngressRule| {
        !rule.backends.is_empty() && !rule.path.directory().starts_with("/.well-known/acme-challenge")
    };
    let mut all = BTreeSet::new();
    for attachment in route
        .attachments()
        .iter()
        .filter(|attachment| is_of(attachment, gateway))
    {
        // If the gateway's listener has just been renamed, the route has yet to follow it. That of a set may have been refused.
        let listened = hosts.get(attachment.listener.as_str()).copied();
        if listened.is_none() && set_namespace(&attachment.listener).is_some() {
            continue;
        }
        for rule in route.rules().filter(|rule| !is_resident || is_site(rule)) {
            let listened = listened.unwrap_or(&rule.host);
            let held = narrower(&rule.host, listened);
            let is_named = matches!(held, HostPattern::Exact(_)) || (rule.host != HostPattern::Any && !is_resident);
            if is_named && intersects(&rule.host, listened) {
                all.insert(held);
            }
        }
    }
    all
}

/// Returns whether an attachment names a listener of the gateway.
#[must_use]
pub fn is_of(attachment: &Attachment, gateway: Claimant<'_>) -> bool {
    attachment.namespace == *gateway.namespace && attachment.gateway == *gateway.name
}

/// Returns the namespace of a ListenerSet's listener, whose name is `NAMESPACE/SET/NAME`.
#[must_use]
pub fn set_namespace(listener: &str) -> Option<&str> {
    listener.split_once('/').map(|(namespace, _)| namespace)
}

/// Parses a hostname of the Gateway API, in which a wildcard stands for any number of labels.
///
/// # Errors
/// Fails with a message if it is no DNS name.
pub fn host_pattern(hostname: &str) -> Result<HostPattern, String> {
    match hostname.parse::<HostPattern>() {
        _ if hostname.is_empty() => Ok(HostPattern::Any),
        Ok(HostPattern::Wildcard(domain)) => Ok(HostPattern::Suffix(domain)),
        Ok(pattern) => Ok(pattern),
        Err(_) => Err(format!("hostname {hostname:?} is no valid DNS name")),
    }
}

/// Returns whether some host matches both patterns.
#[must_use]
pub fn intersects(left: &HostPattern, right: &HostPattern) -> bool {
    let reaches = |outer: &HostPattern, inner: &HostPattern| match inner {
        HostPattern::Exact(host) => outer.matches(host),
        HostPattern::Wildcard(domain) | HostPattern::Suffix(domain) => outer.matches(&format!("*.{domain}")),
        HostPattern::Any => true,
    };
    reaches(left, right) || reaches(right, left)
}

/// Returns the intersection of two patterns that have one.
#[must_use]
pub fn narrower<'a>(left: &'a HostPattern, right: &'a HostPattern) -> &'a HostPattern {
    max_by_key(left, right, |pattern| pattern.specificity())
}
