//! Routes of all kinds: where they attach, the native route, and their status.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use gantry_kube_objects::Json;
use gantry_leader::admission::hosts::{Assignments, host_pattern, intersects};
use gantry_model::resource::{Attachment, GATEWAY_API_GROUP, Resource, RouteSpec, Spec};
use gantry_model::spec::{HostPattern, IngressRule};
use gantry_model::{Name, Text, Timestamp};
use serde_json::{Value, json};

use super::approval::{WITH_HOSTNAMES, is_host_approved};
use super::backends::Backends;
use super::batch::Batch;
use super::condition::{ACCEPTED, CONFLICTED, Condition, Failure, OVERRIDDEN, PARTIALLY_INVALID, RESOLVED_REFS};
use super::hosts::{Hosts, Request};
use super::index::Index;
use super::listener::Section;
use super::parent::Parent;
use super::policy::Policies;
use super::reader::{Input, Reader};
use super::rule_error::RuleError;
use super::rules::Rules;
use super::subject::{Document, Subject, Type, number};
use crate::ObjectKey;

const UNSUPPORTED_VALUE: &str = "UnsupportedValue";

/// Maximum number of combinations of listener, host and match for which a route's status reports an older route.
const CLAIMS_MAX: usize = 256;

/// A route in the order of precedence: its age and namespace first.
pub(super) type Rank = (Timestamp, Text, Subject);

/// The routes that are written for each listener, host and match, by the hash of these.
pub(super) type Claims = Index<u64, Rank>;

/// What the status of a route is made of.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) rank: Rank,
    /// The references to parents of this controller, with their conditions.
    parents: Vec<(Value, Vec<Condition>)>,
    /// The index of the parent and of the rule that each claim belongs to.
    pub(super) claims: BTreeMap<u64, (usize, usize)>,
}

/// The result of translating a route.
pub(super) struct Resolved {
    pub(super) route: Route,
    /// The listeners that have accepted it.
    pub(super) listeners: BTreeSet<(Subject, String)>,
    /// The Services that it has each Gateway send traffic to.
    pub(super) uses: BTreeSet<(ObjectKey, Subject)>,
}

/// A reference to a parent of this controller.
struct Binding<'a> {
    reference: &'a Value,
    parent: Subject,
    gateway: &'a Subject,
    assigned: &'a Assignments,
    sections: Result<Vec<&'a Section>, Failure>,
    /// Why one of the route's hostnames or listeners is left out.
    conflict: Option<Failure>,
}

impl Binding<'_> {
    fn attached(&self) -> &[&Section] {
        self.sections.as_deref().unwrap_or_default()
    }
}

/// Derives the native route of the route that is being read. Returns `None` if it names no parent of this controller.
pub(super) fn resolve(
    reader: &mut Reader<'_>,
    batch: &mut Batch<'_>,
    document: &Document<'_>,
    parents: &BTreeMap<Subject, Parent>,
    policies: &Policies,
) -> Option<Resolved> {
    let subject = reader.subject;
    let hosts = hosts(subject.kind, document.spec());
    let mut bindings = bind(reader, document.spec(), &hosts, parents);
    if bindings.is_empty() {
        return None;
    }
    let mut usable = hosts.unwrap_or_default();
    if WITH_HOSTNAMES.contains(&subject.kind) {
        claim_hosts(reader, document, &mut usable, &mut bindings);
    }
    reader.resource(subject.derived_key());
    // Admission refuses a host that an isolated namespace lacks, and the namespace may be given it later.
    if Name::new(&subject.namespace).is_ok_and(|namespace| reader.state.isolation(&namespace).is_some()) {
        reader.isolation(&subject.namespace);
    }
    let is_terminated = |binding: &Binding<'_>| binding.attached().iter().any(|section| section.terminates_tls);
    let applies_policies =
        matches!(subject.kind, Type::HttpRoute | Type::GrpcRoute) || bindings.iter().any(is_terminated);
    let mut backends = Backends::new(reader, policies, applies_policies);
    let validate = |rules: &[IngressRule]| validate(subject, document, rules);
    let rules = Rules::translate(subject.kind, document.spec(), &usable, &mut backends, &validate);

    let attachments = attachments(&bindings);
    let is_derived = !attachments.is_empty() && !rules.native.is_empty();
    let native = rules.native.iter().map(|(_, rule)| rule.clone());
    let stored = is_derived.then(|| batch.put(derive(subject, document, attachments, native.collect())));
    if !matches!(stored, Some(Ok(()))) {
        batch.delete(subject);
    }
    let dropped = Failure::new(UNSUPPORTED_VALUE, format!("Dropped Rule: {}", rules.dropped.join("; ")));
    let rejected = match stored {
        Some(Err(error)) => Some(Failure::new(UNSUPPORTED_VALUE, error.to_string())),
        Some(Ok(())) | None => (!rules.is_served).then(|| dropped.clone()),
    };
    let mut resolved = Resolved {
        route: Route {
            rank: (document.created_at(), subject.namespace.clone(), subject.clone()),
            parents: Vec::new(),
            claims: BTreeMap::new(),
        },
        listeners: BTreeSet::new(),
        uses: BTreeSet::new(),
    };
    for binding in &bindings {
        let failure = binding.sections.as_ref().err().or(rejected.as_ref());
        let mut conditions = vec![
            Condition::unless(ACCEPTED, failure)
                .ignoring(&rules.ignored)
                .warning(&rules.warnings),
            Condition::unless(RESOLVED_REFS, backends.unresolved.as_ref()),
        ];
        if failure.is_none() {
            let is_partial = !rules.dropped.is_empty();
            conditions.extend(is_partial.then(|| Condition::raised(PARTIALLY_INVALID, dropped.clone())));
            conditions.extend(
                binding
                    .conflict
                    .clone()
                    .map(|cause| Condition::raised(CONFLICTED, cause)),
            );
            resolved.accept(binding, &rules, &backends.services);
        }
        let mut reference = binding.reference.clone();
        reference.set_default("group", GATEWAY_API_GROUP);
        reference.set_default("kind", Type::Gateway.name());
        resolved.route.parents.push((reference, conditions));
    }
    Some(resolved)
}

impl Resolved {
    /// Records that the next parent has accepted the route.
    fn accept(&mut self, binding: &Binding<'_>, rules: &Rules, services: &BTreeSet<ObjectKey>) {
        let used = services
            .iter()
            .map(|service| (service.clone(), binding.gateway.clone()));
        self.uses.extend(used);
        let route = &mut self.route;
        for section in binding.attached() {
            self.listeners.insert((binding.parent.clone(), section.name.clone()));
            let matching = rules.native.iter();
            let matching = matching.filter(|(_, rule)| intersects(&rule.host, &section.host));
            for (index, rule) in matching.take(CLAIMS_MAX - route.claims.len()) {
                let claim = (
                    &binding.parent,
                    &section.name,
                    &rule.host,
                    &rule.path,
                    &*rule.conditions,
                );
                let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(claim);
                route.claims.entry(hash).or_insert((route.parents.len(), *index));
            }
        }
    }
}

/// Returns the distinct hosts of a route.
pub(super) fn hosts(kind: Type, spec: &Value) -> Result<Vec<HostPattern>, Failure> {
    let written = spec.strings("hostnames");
    if written.is_empty() || matches!(kind, Type::TcpRoute | Type::UdpRoute) {
        return Ok(vec![HostPattern::Any]);
    }
    let hosts: Result<BTreeSet<HostPattern>, _> = written.iter().map(|name| host_pattern(name)).collect();
    hosts
        .map(Vec::from_iter)
        .map_err(|why| Failure::new(UNSUPPORTED_VALUE, why))
}

fn bind<'a>(
    reader: &mut Reader<'_>,
    spec: &'a Value,
    hosts: &Result<Vec<HostPattern>, Failure>,
    parents: &'a BTreeMap<Subject, Parent>,
) -> Vec<Binding<'a>> {
    let mut bindings = Vec::new();
    for reference in spec.items("parentRefs") {
        let Some(name) = reader.subject.parent(reference) else {
            continue;
        };
        reader.inputs.insert(Input::Parent(name.clone()));
        if let Some(parent) = parents.get(&name) {
            let sections = match hosts {
                Ok(hosts) => select(reader, reference, hosts, parent),
                Err(failure) => Err(failure.clone()),
            };
            bindings.push(Binding {
                reference,
                parent: name,
                gateway: &parent.gateway,
                assigned: &parent.assigned,
                sections,
                conflict: None,
            });
        }
    }
    bindings
}

/// Returns the listeners that a reference attaches the route to. Fails with the first condition that leaves none.
fn select<'a>(
    reader: &mut Reader<'_>,
    reference: &Value,
    hosts: &[HostPattern],
    parent: &'a Parent,
) -> Result<Vec<&'a Section>, Failure> {
    let route = reader.subject;
    let mut sections = Vec::from_iter(parent.listeners.iter().map(|listener| &listener.section));
    let mut keep = |is_kept: &mut dyn FnMut(&Section) -> bool, reason: &'static str, message: &str| {
        sections.retain(|section| is_kept(section));
        match sections.is_empty() {
            true => Err(Failure::new(reason, message)),
            false => Ok(()),
        }
    };
    let name = reference.at("sectionName").as_str();
    let port = number::<u16>(reference, "port");
    keep(
        &mut |section| name.is_none_or(|name| name == section.name) && port.is_none_or(|port| port == section.port),
        "NoMatchingParent",
        "the parent has no listener with this sectionName and port",
    )?;
    keep(
        &mut |section| section.kinds.contains(&route.kind),
        "NotAllowedByListeners",
        "no listener serves this kind of route: check protocol and allowedRoutes.kinds",
    )?;
    keep(
        &mut |section| reader.is_among(&route.namespace, &section.namespaces),
        "NotAllowedByListeners",
        "no listener allows routes from this namespace: check allowedRoutes.namespaces",
    )?;
    keep(
        &mut |section| hosts.iter().any(|host| intersects(host, &section.host)),
        "NoMatchingListenerHostname",
        "no listener's hostname matches one of the route's",
    )?;
    Ok(sections)
}

/// Leaves out the hosts that the route may not serve. A native rule applies on all listeners of its route, so if one listener grants a
/// host, those that refuse it are left out instead.
fn claim_hosts(
    reader: &mut Reader<'_>,
    route: &Document<'_>,
    hosts: &mut Vec<HostPattern>,
    bindings: &mut [Binding<'_>],
) {
    let mut granted = BTreeSet::new();
    // By the index of the binding and the name of the listener.
    let mut refused = BTreeMap::<(usize, String), Vec<HostPattern>>::new();
    for (index, binding) in bindings.iter_mut().enumerate() {
        let is_guest = binding.gateway.namespace != reader.subject.namespace;
        let owners = is_guest.then(|| Hosts::of(reader.state, binding.gateway, binding.assigned));
        for section in binding.sections.iter().flatten() {
            for written in hosts.iter().filter(|host| intersects(host, &section.host)) {
                let request = Request {
                    parent: &binding.parent,
                    section,
                    written,
                    is_approved: is_host_approved(route.stored, written),
                };
                if let Some(Err(failure)) = owners.as_ref().map(|owners| owners.check_route(reader, &request)) {
                    binding.conflict.get_or_insert(failure);
                    let key = (index, section.name.clone());
                    refused.entry(key).or_default().push(written.clone());
                } else {
                    granted.insert(written.clone());
                }
            }
        }
    }
    // A host that matches no listener has not been checked, and would count as the route's own if a listener came to match it.
    if !granted.is_empty() || !refused.is_empty() {
        hosts.retain(|host| granted.contains(host));
    }
    for (index, binding) in bindings.iter_mut().enumerate() {
        let (Ok(sections), Some(conflict)) = (&mut binding.sections, &binding.conflict) else {
            continue;
        };
        sections.retain(|section| {
            let mut own = refused.get(&(index, section.name.clone())).into_iter().flatten();
            !own.any(|host| granted.contains(host)) && hosts.iter().any(|host| intersects(host, &section.host))
        });
        if sections.is_empty() {
            binding.sections = Err(conflict.clone());
        }
    }
}

fn attachments(bindings: &[Binding<'_>]) -> Vec<Attachment> {
    let mut attachments = BTreeSet::new();
    for binding in bindings {
        for section in binding.attached() {
            // Other namespaces can get the hosts of a set's refused listener. A stored attachment would count as an earlier grant.
            if !section.is_refused || binding.parent.kind == Type::Gateway {
                attachments.extend(attachment(binding.gateway, &section.native_name));
            }
        }
    }
    Vec::from_iter(attachments)
}

fn attachment(gateway: &Subject, listener: &str) -> Option<Attachment> {
    Some(Attachment {
        namespace: Name::long(gateway.namespace.as_str()).ok()?,
        gateway: Name::long(gateway.name.as_str()).ok()?,
        listener: listener.to_string(),
    })
}

fn derive(subject: &Subject, route: &Document<'_>, attachments: Vec<Attachment>, rules: Vec<IngressRule>) -> Resource {
    let spec = RouteSpec {
        attachments,
        rules,
        ..RouteSpec::default()
    };
    route.derive(subject, Spec::Route(Box::new(spec)))
}

/// Checks rules in a route of their own, so that an invalid one does not affect the others.
fn validate(subject: &Subject, route: &Document<'_>, rules: &[IngressRule]) -> Result<(), RuleError> {
    let attachments = Vec::from_iter(attachment(subject, "any"));
    let checked = derive(subject, route, attachments, rules.to_vec()).validate();
    checked.map_err(RuleError::Invalid)
}

/// Writes the status of a route. Without `route`, it only removes the entries of this controller.
pub(super) fn report(batch: &mut Batch<'_>, document: Document<'_>, route: Option<&Route>, claims: &Claims) {
    let parents = route.map(|route| with_overrides(route, claims)).unwrap_or_default();
    let old = document.body.items("status.parents");
    let entries = batch.stamp(&document).entries(old, "parentRef", &parents);
    if entries != old {
        batch.set_status(document, json!({"parents": entries}));
    }
}

/// Returns the parents of a route, with a condition where an older route is written for the same traffic.
fn with_overrides(route: &Route, claims: &Claims) -> Vec<(Value, Vec<Condition>)> {
    let mut overridden = BTreeMap::<usize, BTreeSet<String>>::new();
    for (claim, (parent, rule)) in &route.claims {
        let Some((_, namespace, winner)) = claims.holders(claim).next().filter(|first| **first != route.rank) else {
            continue;
        };
        let winner = match *namespace == route.rank.1 {
            true => format!("the older {winner}"),
            false => "an older route of another namespace".to_string(),
        };
        let message = format!("spec.rules[{rule}]: {winner} has the same match and gets its traffic");
        overridden.entry(*parent).or_default().insert(message);
    }
    let mut parents = route.parents.clone();
    for (parent, messages) in overridden {
        let cause = Failure::new("OlderRoute", Vec::from_iter(messages).join("; "));
        parents[parent].1.push(Condition::raised(OVERRIDDEN, cause));
    }
    parents
}
