//! Decides which namespace has a hostname, for services, Ingresses, routes and listeners alike. See `docs/design/ingress.md`.
//!
//! **Invariant:** the stored rules and listeners record who has a hostname. Age does not count, because an old route can be given a new one.
//!
//! The *default listeners* are the ingress ports of the nodes, which serve the rules that are attached to no gateway. A gateway that
//! publishes one of those ports gets the same requests, so both form one [`HostScope`].
//!
//! # Example
//!
//! A service of `shop` has a rule for `www.example.com` on the default listeners.
//!
//! - An editor of `blog` adds a rule for that host there. `is_routed_elsewhere` finds the [`Holding`] of `shop`, so only an
//!   administrator may add the rule.
//! - A route of `blog` names the host on a gateway that shares port 443 with the nodes. [`HostScope::rivals`] returns the holding of
//!   `shop`. For `shop` it does not return that route, because the default listeners come first.
//! - The gateway shares no port with the nodes. It is a scope of its own, in which `shop` has nothing, so the route has no rival.
//!
//! A rule for all hosts is a fallback. It holds no hostname.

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

/// The invalid part of a list of [`Assignments`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum AssignmentError {
    #[error("invalid entry {entry:?}: expected HOSTNAME=NAMESPACE,NAMESPACE")]
    Entry { entry: String },
    #[error(transparent)]
    Hostname(#[from] InvalidHostname),
}

impl Assignments {
    /// Parses entries such as `shop.example.com=shop,blog`, which white space separates.
    ///
    /// # Errors
    /// Fails if an entry is malformed.
    pub fn parse(text: &str) -> Result<Self, AssignmentError> {
        let mut assigned = BTreeMap::<HostPattern, Vec<String>>::new();
        for entry in text.split_whitespace() {
            let Some((host, names)) = split_entry(entry) else {
                return Err(AssignmentError::Entry {
                    entry: entry.to_string(),
                });
            };
            let namespaces = assigned.entry(host_pattern(host)?).or_default();
            namespaces.extend(names.split(',').map(str::to_string));
        }
        Ok(Self(assigned))
    }

    /// Returns the most specific entry that covers all of `host`, and whether it lists the namespace.
    #[must_use]
    pub fn decide(&self, host: &HostPattern, namespace: &str) -> Option<(&HostPattern, bool)> {
        let (entry, names) = self
            .0
            .iter()
            .filter(|(entry, _)| entry.covers(host))
            .max_by_key(|(entry, _)| entry.specificity())?;
        Some((entry, lists(names, namespace)))
    }

    /// Returns an entry that assigns a part of `host` to other namespaces.
    #[must_use]
    pub fn foreign_part(&self, host: &HostPattern, namespace: &str) -> Option<&HostPattern> {
        for (entry, names) in &self.0 {
            if intersects(entry, host) && !lists(names, namespace) {
                return Some(entry);
            }
        }
        None
    }
}

/// Splits an entry into its hostname and its list of namespaces; `None` if any of them is empty.
fn split_entry(entry: &str) -> Option<(&str, &str)> {
    let (host, names) = entry.split_once('=')?;
    if host.is_empty() || names.split(',').any(str::is_empty) {
        return None;
    }
    Some((host, names))
}

/// Returns whether the namespaces of an entry include this one.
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

impl<'a> Holding<'a> {
    /// Returns the holding of a service or route.
    fn of_claimant(claimant: Claimant<'a>, gateway: Option<ServiceId>, host: &'a HostPattern) -> Self {
        Self {
            namespace: claimant.namespace.as_str(),
            holder: claimant.id,
            gateway,
            host,
        }
    }

    const fn is_on_default_listeners(&self) -> bool {
        self.gateway.is_none()
    }
}

/// The listeners among which a hostname belongs to one namespace: those of a gateway, or the default listeners together with all
/// gateways that share a port with them.
pub struct HostScope<'a> {
    state: &'a State,
    gateways: Vec<ScopedGateway<'a>>,
    /// Whether the default listeners are in the scope.
    has_defaults: bool,
}

/// A gateway in a [`HostScope`].
struct ScopedGateway<'a> {
    claimant: Claimant<'a>,
    /// The host of each listener, by the listener's name.
    hosts: BTreeMap<&'a str, &'a HostPattern>,
}

impl<'a> ScopedGateway<'a> {
    fn new(claimant: Claimant<'a>) -> Self {
        let hosts = listeners(claimant)
            .iter()
            .map(|listener| (listener.name.as_str(), &listener.host))
            .collect();
        Self { claimant, hosts }
    }

    /// Returns the host of the listener that an attachment names, also if a new hostname has just changed its native name.
    fn host_of(&self, listener: &str) -> Option<&'a HostPattern> {
        let host = self.hosts.get(listener).copied();
        if host.is_some() || set_namespace(listener).is_some() {
            return host;
        }
        let (_, host) = self
            .hosts
            .iter()
            .find(|(name, _)| without_host(name) == without_host(listener))?;
        Some(*host)
    }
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
        Self {
            state,
            gateways: gateways.map(ScopedGateway::new).collect(),
            has_defaults,
        }
    }

    /// Returns what other namespaces have of `host`. The default listeners come first: a namespace that has the host there yields
    /// only to more specific hosts, and to the routes and listeners of those with which an administrator has made it share the host.
    #[must_use]
    pub fn rivals(&self, host: &HostPattern, namespace: &str) -> Vec<Holding<'a>> {
        let mut rivals = self.holdings(host);
        // The owners are the namespaces whose rules on the default listeners get the requests for the host: the most specific that cover it.
        let covering = rivals
            .iter()
            .filter(|held| held.is_on_default_listeners() && held.host.covers(host));
        let owners_specificity = covering.clone().map(|held| held.host.specificity()).max();
        let owners: BTreeSet<&str> = covering
            .filter(|held| Some(held.host.specificity()) == owners_specificity)
            .map(|held| held.namespace)
            .collect();
        rivals.retain(|held| held.namespace != namespace);
        if owners.contains(namespace) {
            rivals.retain(|held| {
                let is_fellow_owner_on_gateway = !held.is_on_default_listeners() && owners.contains(held.namespace);
                let is_more_specific = Some(held.host.specificity()) > owners_specificity;
                is_fellow_owner_on_gateway || is_more_specific
            });
        }
        rivals
    }

    /// Returns all holdings that overlap with `host`: first those of services and routes, then those of ListenerSets.
    fn holdings(&self, host: &HostPattern) -> Vec<Holding<'a>> {
        let mut all = Vec::new();
        for claimant in self.candidates(host) {
            if self.has_defaults && claimant.attachments().is_empty() {
                for rule in claimant.live_rules() {
                    if holds_part_of(&rule.host, host) {
                        all.push(Holding::of_claimant(claimant, None, &rule.host));
                    }
                }
            }
            for gateway in &self.gateways {
                for held in route_hosts(claimant, gateway) {
                    if holds_part_of(held, host) {
                        all.push(Holding::of_claimant(claimant, Some(gateway.claimant.id), held));
                    }
                }
            }
        }
        // A gateway's own listeners hold nothing: they offer their hosts to the routes that they admit.
        for gateway in &self.gateways {
            for (&listener, &held) in &gateway.hosts {
                if holds_part_of(held, host)
                    && let Some(namespace) = set_namespace(listener)
                {
                    all.push(Holding {
                        namespace,
                        holder: gateway.claimant.id,
                        gateway: Some(gateway.claimant.id),
                        host: held,
                    });
                }
            }
        }
        all
    }

    /// Returns the services and routes that may have a part of `host`. Only an exact host can be looked up in the index.
    fn candidates(&self, host: &HostPattern) -> Vec<Claimant<'a>> {
        let state = self.state;
        let HostPattern::Exact(name) = host else {
            if self.has_defaults {
                return state.claimants_with_routes().collect();
            }
            return self
                .gateways
                .iter()
                .flat_map(|gateway| state.routes_attached_to(gateway.claimant.namespace, gateway.claimant.name))
                .collect();
        };
        let mut patterns = HostPattern::all_matching(name);
        // A route without hostnames has the host only through a listener for exactly that.
        if !self.has_listener_for(host) {
            patterns.retain(|pattern| *pattern != HostPattern::Any);
        }
        Vec::from_iter(patterns.iter().flat_map(|pattern| state.claimants_of_host(pattern)))
    }

    /// Returns whether a gateway has a listener with exactly this pattern.
    fn has_listener_for(&self, host: &HostPattern) -> bool {
        self.gateways
            .iter()
            .flat_map(|gateway| gateway.hosts.values())
            .any(|listened| *listened == host)
    }
}

/// Returns whether a rule or listener for `held` has a part of `host`. One for all hosts is only a fallback.
fn holds_part_of(held: &HostPattern, host: &HostPattern) -> bool {
    *held != HostPattern::Any && intersects(held, host)
}

/// Returns whether the host `name` is another namespace's on the default listeners, if only for the outgoing revisions of a rollout.
/// Gateways do not count once the namespace has it there.
pub(crate) fn is_routed_elsewhere(state: &State, namespace: &Name, name: &str) -> bool {
    let host = HostPattern::Exact(name.to_string());
    let scope = HostScope::of_nodes(state);
    let holdings = scope.holdings(&host);
    let mut foreign = holdings.iter().filter(|held| held.namespace != namespace.as_str());
    let has_host = holdings
        .iter()
        .any(|held| held.namespace == namespace.as_str() && held.is_on_default_listeners() && *held.host == host);
    if has_host {
        return foreign.any(Holding::is_on_default_listeners);
    }
    foreign.next().is_some()
        || scope
            .gateways
            .iter()
            .any(|gateway| is_withheld(state, gateway.claimant, namespace, name))
}

/// Returns whether a gateway keeps the host `name` from a namespace. A default rule would bypass the gateway's choice of namespaces and
/// use its certificate, so where a listener or fallback names the host, the gateway must have admitted the namespace for it.
fn is_withheld(state: &State, gateway: Claimant<'_>, namespace: &Name, name: &str) -> bool {
    if gateway.namespace == namespace {
        return false;
    }
    let host = HostPattern::Exact(name.to_string());
    if let Some((_, is_listed)) = assignments_of(state, gateway).decide(&host, namespace.as_str())
        && !is_listed
    {
        return true;
    }
    let is_named = listeners(gateway).iter().any(|listener| names_host(listener, name))
        || state
            .claimants_of_host(&host)
            .any(|route| route.namespace != namespace && is_attached(route, gateway));
    if !is_named {
        return false;
    }
    let joined = joined_listeners(state, gateway, namespace, name);
    let mut is_admitted = false;
    for port in shared_ports(state, gateway) {
        let Some(listener) = Listener::select(listeners(gateway), port, name) else {
            continue;
        };
        if joined.contains(listener.name.as_str()) || set_namespace(&listener.name) == Some(namespace.as_str()) {
            is_admitted = true;
        } else if listener.protocol.is_tls() && names_host(listener, name) {
            // The rule would be served with this listener's certificate, whichever other listener admits the namespace.
            return true;
        }
    }
    !is_admitted
}

/// Returns the assignments in a gateway's annotation; none if that is missing or malformed.
fn assignments_of(state: &State, gateway: Claimant<'_>) -> Assignments {
    let key = ResourceKey::new(Kind::Gateway, gateway.namespace.as_str(), gateway.name.as_str());
    state
        .resource(&key)
        .and_then(|stored| stored.metadata.annotations.get(ANNOTATION))
        .and_then(|text| Assignments::parse(text).ok())
        .unwrap_or_default()
}

/// Returns whether a listener is for the host `name`, and not merely for all hosts.
fn names_host(listener: &Listener, name: &str) -> bool {
    listener.host != HostPattern::Any && listener.host.matches(name)
}

fn is_attached(route: Claimant<'_>, gateway: Claimant<'_>) -> bool {
    route.attachments().iter().any(|attachment| is_of(attachment, gateway))
}

/// Returns the names of the gateway's listeners that have admitted a route of the namespace which matches the host `name`.
fn joined_listeners<'a>(state: &'a State, gateway: Claimant<'_>, namespace: &Name, name: &str) -> BTreeSet<&'a str> {
    let mut joined = BTreeSet::new();
    for pattern in &HostPattern::all_matching(name) {
        for route in state.claimants_of_host(pattern) {
            if route.namespace != namespace {
                continue;
            }
            for attachment in route.attachments() {
                if is_of(attachment, gateway) {
                    joined.insert(attachment.listener.as_str());
                }
            }
        }
    }
    joined
}

/// Iterates over the ports that a gateway shares with the default listeners.
fn shared_ports<'a>(state: &'a State, gateway: Claimant<'a>) -> impl Iterator<Item = u16> + use<'a> {
    gateway
        .frontend()
        .into_iter()
        .flat_map(|frontend| frontend.published)
        .filter(|port| port.host_ip.is_none())
        .filter_map(|port| port.published)
        .filter(move |number| state.nodes().any(|node| node.facts.ingress.contains(number)))
}

/// Returns the hosts that a route has on a gateway. Fallbacks have none: a route without hostnames unless its listener has an exact
/// one, and the wildcards, redirects and ACME solvers that the gateway's namespace provides for all.
fn route_hosts<'a>(route: Claimant<'a>, gateway: &ScopedGateway<'a>) -> BTreeSet<&'a HostPattern> {
    let is_resident = route.namespace == gateway.claimant.namespace;
    let mut all = BTreeSet::new();
    for attachment in route.attachments() {
        if !is_of(attachment, gateway.claimant) {
            continue;
        }
        // If the gateway's listener has just been renamed, the route has yet to follow it. That of a set may have been refused.
        let listener_host = gateway.host_of(&attachment.listener);
        if listener_host.is_none() && set_namespace(&attachment.listener).is_some() {
            continue;
        }
        for rule in route.rules() {
            if is_resident && !serves_site(rule) {
                continue;
            }
            let listened = listener_host.unwrap_or(&rule.host);
            let held = narrower(&rule.host, listened);
            let is_named = matches!(held, HostPattern::Exact(_)) || (rule.host != HostPattern::Any && !is_resident);
            if is_named && intersects(&rule.host, listened) {
                all.insert(held);
            }
        }
    }
    all
}

/// Returns whether a rule is neither a redirect, which has no backends, nor an ACME solver.
fn serves_site(rule: &IngressRule) -> bool {
    !rule.backends.is_empty() && !rule.path.directory().starts_with("/.well-known/acme-challenge")
}

/// Returns whether an attachment names a listener of the gateway.
#[must_use]
pub fn is_of(attachment: &Attachment, gateway: Claimant<'_>) -> bool {
    attachment.namespace == *gateway.namespace && attachment.gateway == *gateway.name
}

/// Returns the namespace of a ListenerSet's listener, whose name starts with `NAMESPACE/SET/NAME`.
#[must_use]
pub fn set_namespace(listener: &str) -> Option<&str> {
    listener.split_once('/').map(|(namespace, _)| namespace)
}

/// Returns the written name of a Gateway's listener, whose native name is `NAME@HOSTNAME` if it offers a hostname to other namespaces.
#[must_use]
pub fn without_host(listener: &str) -> &str {
    listener.split_once('@').map_or(listener, |(name, _)| name)
}

/// A hostname of the Gateway API that is no DNS name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("hostname {hostname:?} is no valid DNS name")]
pub struct InvalidHostname {
    hostname: String,
}

/// Parses a hostname of the Gateway API, in which a wildcard stands for any number of labels.
///
/// # Errors
/// Fails if it is no DNS name.
pub fn host_pattern(hostname: &str) -> Result<HostPattern, InvalidHostname> {
    match hostname.parse::<HostPattern>() {
        _ if hostname.is_empty() => Ok(HostPattern::Any),
        Ok(HostPattern::Wildcard(domain)) => Ok(HostPattern::Suffix(domain)),
        Ok(pattern) => Ok(pattern),
        Err(_) => Err(InvalidHostname {
            hostname: hostname.to_string(),
        }),
    }
}

/// Returns whether some host matches both patterns.
#[must_use]
pub fn intersects(left: &HostPattern, right: &HostPattern) -> bool {
    matches_sample_of(left, right) || matches_sample_of(right, left)
}

/// Returns whether `outer` matches a host that stands for `inner`. For a wildcard, that is the host with the label `*`.
fn matches_sample_of(outer: &HostPattern, inner: &HostPattern) -> bool {
    match inner {
        HostPattern::Exact(host) => outer.matches(host),
        HostPattern::Wildcard(domain) | HostPattern::Suffix(domain) => outer.matches(&format!("*.{domain}")),
        HostPattern::Any => true,
    }
}

/// Returns the intersection of two patterns that have one.
#[must_use]
pub fn narrower<'a>(left: &'a HostPattern, right: &'a HostPattern) -> &'a HostPattern {
    max_by_key(left, right, |pattern| pattern.specificity())
}
