//! The annotations that ingress-nginx applies to all Ingresses of a host, which it merges into one `server` block.
//!
//! If `web` has `/` and `server-alias: b.test`, and `admin` has `/admin` on the same host, both routes get rules for `b.test`.
//!
//! **Invariant:** an Ingress inherits only from the served Ingresses of its own namespace. [`differences`] reports the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::resource::Spec;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern, ProxyConventions};
use gantry_state::State;
use serde_json::Value;

use super::annotations::Annotations;
use super::snippet::ServerHeaders;
use super::traefik::is_for_traefik;
use super::{closed, route_of};
use crate::{ObjectKey, document};

const ANNOTATIONS: [&str; 5] = [
    "server-alias",
    "use-regex",
    "rewrite-target",
    "server-snippet",
    "proxy-ssl-secret",
];

/// What applies to all paths of a host.
#[derive(Default, PartialEq)]
pub(super) struct HostSettings {
    pub(super) aliases: BTreeSet<HostPattern>,
    pub(super) uses_regex: bool,
    /// Those of the oldest Ingress that has any.
    pub(super) headers: Option<Rc<ServerHeaders>>,
}

pub(super) type Hosts = BTreeMap<HostPattern, HostSettings>;

/// A served Ingress that may have one of the [`ANNOTATIONS`].
struct Contributor {
    key: ObjectKey,
    created_at: String,
    hosts: Hosts,
    has_backend_secret: bool,
}

impl Contributor {
    fn read(state: &State, key: &ObjectKey) -> Option<Self> {
        let resource = ResourceType::named(KubeKind::Ingress);
        let stored = document::stored(state, resource, key)?;
        if !mentions(state, key, &ANNOTATIONS) {
            return None;
        }
        let ingress = document::value_of(resource, stored);
        if is_for_traefik(&ingress) {
            return None;
        }
        let is_refused = closed::is_refused(route_of(key).stored(state)?);
        let served = rules_by_host(state, key);
        let mut hosts = declared(&ingress);
        for settings in hosts.values_mut() {
            // The policy may have kept an alias from a closed route.
            settings.aliases.retain(|alias| served.contains_key(alias));
            settings.headers = settings.headers.take().filter(|_| !is_refused);
        }
        let has_backend_secret = matches!(Annotations::of(&ingress).secret("proxy-ssl-secret"), Ok(Some(_)));
        let created_at = ingress.text("metadata.creationTimestamp").to_string();
        Some(Self {
            key: key.clone(),
            created_at,
            hosts,
            has_backend_secret,
        })
    }
}

/// Returns whether an Ingress may have one of these annotations, without parsing it.
fn mentions(state: &State, key: &ObjectKey, annotations: &[&str]) -> bool {
    let stored = document::stored(state, ResourceType::named(KubeKind::Ingress), key);
    let Some(Spec::Generic(generic)) = stored.map(|stored| &stored.spec) else {
        return false;
    };
    std::str::from_utf8(&generic.body.0).is_ok_and(|text| annotations.iter().any(|name| text.contains(*name)))
}

fn host_of(rule: &Value) -> Option<HostPattern> {
    match rule.text("host") {
        "" => Some(HostPattern::Any),
        text => text.parse().ok(),
    }
}

/// Returns the hosts of the rules of an Ingress.
pub(super) fn names(ingress: &Value) -> BTreeSet<HostPattern> {
    ingress.items("spec.rules").iter().filter_map(host_of).collect()
}

/// Returns what an Ingress sets for its hosts. Its translation reports the invalid values.
fn declared(ingress: &Value) -> Hosts {
    let mut annotations = Annotations::of(ingress);
    let mut aliases = annotations.list::<HostPattern>("server-alias").ok().flatten();
    let uses_regex = annotations.flag("use-regex") == Ok(Some(true));
    let target = annotations.text("rewrite-target");
    let headers = annotations
        .text("server-snippet")
        .and_then(ServerHeaders::read)
        .map(Rc::new);
    let needs_regex = |path: &Value| uses_regex || target.is_some_and(|target| target != path.text("path"));
    let mut hosts = Hosts::new();
    for rule in ingress.items("spec.rules") {
        let Some(host) = host_of(rule) else { continue };
        let settings = hosts.entry(host).or_default();
        // The aliases belong to the first host.
        settings.aliases.extend(aliases.take().unwrap_or_default());
        settings.uses_regex |= rule.items("http.paths").iter().any(needs_regex);
        settings.headers.clone_from(&headers);
    }
    hosts
}

/// Returns the served Ingresses of all namespaces that have one of these hosts.
pub(super) fn ingresses(state: &State, hosts: &BTreeSet<HostPattern>) -> BTreeSet<ObjectKey> {
    let claimants = hosts.iter().flat_map(|host| state.claimants_of_host(host));
    let keys = claimants.map(|claimant| ObjectKey::new(claimant.namespace.as_str(), claimant.name.as_str()));
    keys.filter(|key| route_of(key).stored(state).is_some()).collect()
}

/// Merges what the selected Ingresses set for these hosts. Each host gets an entry.
pub(super) fn merged(state: &State, hosts: &BTreeSet<HostPattern>, is_selected: impl Fn(&ObjectKey) -> bool) -> Hosts {
    let keys = ingresses(state, hosts).into_iter().filter(is_selected);
    let mut contributors = Vec::new();
    let mut without_regex = hosts.clone();
    for key in keys {
        // Many Ingresses of a host may have `rewrite-target`, and only the first changes the result.
        let is_relevant = rules_by_host(state, &key)
            .into_keys()
            .any(|host| without_regex.contains(host))
            || mentions(state, &key, &["server-alias", "server-snippet"]);
        if is_relevant && let Some(contributor) = Contributor::read(state, &key) {
            without_regex.retain(|host| contributor.hosts.get(host).is_none_or(|settings| !settings.uses_regex));
            contributors.push(contributor);
        }
    }
    contributors.sort_by(|first, second| first.created_at.cmp(&second.created_at));
    let mut all: Hosts = hosts
        .iter()
        .map(|host| (host.clone(), HostSettings::default()))
        .collect();
    for contributor in contributors {
        extend(&mut all, contributor.hosts);
    }
    all
}

fn extend(hosts: &mut Hosts, added: Hosts) {
    for (host, added) in added {
        if let Some(settings) = hosts.get_mut(&host) {
            settings.aliases.extend(added.aliases);
            settings.uses_regex |= added.uses_regex;
            settings.headers = settings.headers.take().or(added.headers);
        }
    }
}

/// Returns the settings for the hosts of an Ingress that is being translated.
pub(super) fn of(state: &State, ingress: &Value) -> Hosts {
    if is_for_traefik(ingress) {
        return declared(ingress);
    }
    let own = ObjectKey::of(ingress);
    let mut hosts = merged(state, &names(ingress), |key| {
        key.namespace == own.namespace && *key != own
    });
    extend(&mut hosts, declared(ingress));
    hosts
}

/// Returns whether an Ingress sets something for a host or alias that it has no rule for, so that no other inherits it.
pub(super) fn has_unserved_settings(ingress: &Value, rules: &[IngressRule]) -> bool {
    let served = BTreeSet::from_iter(rules.iter().map(|rule| &rule.host));
    declared(ingress).iter().any(|(host, settings)| {
        (settings.headers.is_some() && !served.contains(host))
            || settings.aliases.iter().any(|alias| !served.contains(alias))
    })
}

type RulesByHost<'a> = BTreeMap<&'a HostPattern, Vec<&'a IngressRule>>;

/// Returns the stored rules of an Ingress, unless it was written for Traefik.
fn rules_by_host<'a>(state: &'a State, key: &ObjectKey) -> RulesByHost<'a> {
    let mut hosts = RulesByHost::new();
    if let Some(Spec::Route(route)) = route_of(key).stored(state).map(|route| &route.spec) {
        for rule in route
            .rules
            .iter()
            .filter(|rule| rule.conventions != ProxyConventions::TRAEFIK)
        {
            hosts.entry(&rule.host).or_default().push(rule);
        }
    }
    hosts
}

/// Returns whether a rule keeps some requests from the backends.
pub(super) fn is_restricted(rule: &IngressRule) -> bool {
    !rule.protections.is_default() || rule.filters.respond.is_some()
}

/// An annotation that ingress-nginx would also apply to an Ingress that does not inherit it.
pub(super) struct Difference {
    pub(super) message: String,
    /// Whether a protection is lost.
    pub(super) is_unsafe: bool,
}

/// Compares a stored Ingress with the others of its hosts, in both directions.
pub(super) fn differences(state: &State, ingress: &Value) -> Vec<Difference> {
    let own = ObjectKey::of(ingress);
    let keys = ingresses(state, &names(ingress));
    let is_shared = keys.iter().any(|key| key.namespace != own.namespace);
    let relevant = keys
        .iter()
        .filter(|key| is_shared || mentions(state, key, &["proxy-ssl-secret"]));
    let contributors = Vec::from_iter(relevant.filter_map(|key| Contributor::read(state, key)));
    let mut found = Vec::new();
    for from in &contributors {
        let others = keys.iter().filter(|to| (from.key == own) != (**to == own));
        for to in others.filter(|to| from.has_backend_secret || to.namespace != from.key.namespace) {
            found.extend(compare(state, &contributors, from, to, *to == own));
        }
    }
    found
}

/// Returns what `to` lacks of `from`. Two Ingresses must be able to get an annotation one after the other, so only one order is unsafe.
fn compare(
    state: &State,
    all: &[Contributor],
    from: &Contributor,
    to: &ObjectKey,
    is_written: bool,
) -> Vec<Difference> {
    let sources = rules_by_host(state, &from.key);
    let targets = rules_by_host(state, to);
    let mut found = Vec::new();
    for (host, settings) in &from.hosts {
        let (Some(source), Some(rules)) = (sources.get(host), targets.get(host)) else {
            continue;
        };
        let mut report = |annotation: &str, is_unsafe: bool| {
            let message = format!(
                "ingress-nginx applies {annotation} of Ingress {}/{} to all of {host}, but Ingress {}/{} does not inherit it: \
                 set it there too",
                from.key.namespace, from.key.name, to.namespace, to.name
            );
            found.push(Difference { message, is_unsafe });
        };
        let backends = rules.iter().flat_map(|rule| &rule.backends);
        let mut encrypted = backends.filter_map(|backend| backend.tls.as_deref());
        if from.has_backend_secret && encrypted.any(|tls| tls.client_certificate.is_none()) {
            report("proxy-ssl-secret", is_written);
        }
        if from.key.namespace == to.namespace {
            continue;
        }
        let siblings = all.iter().filter(|other| other.key.namespace == to.namespace);
        let inherited = Vec::from_iter(siblings.filter_map(|other| other.hosts.get(host)));
        let is_unsafe =
            rules.iter().copied().any(is_restricted) && (is_written || !source.iter().copied().any(is_restricted));
        if settings.aliases.iter().any(|alias| !targets.contains_key(alias)) {
            report("server-alias", is_unsafe);
        }
        let has_paths = rules.iter().any(|rule| rule.path != PathPattern::all());
        if settings.uses_regex && has_paths && !inherited.iter().any(|other| other.uses_regex) {
            report("use-regex (which rewrite-target implies)", is_unsafe);
        }
        if settings.headers.is_some() && !inherited.iter().any(|other| other.headers == settings.headers) {
            report("each header in server-snippet", false);
        }
    }
    found
}
