//! The routing table: the node's rules, compiled and indexed for each listener.
//!
//! A table is immutable. An update compiles only the rules that have changed, and shares everything else with its predecessor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use gantry_model::assignment::{FrontendAssignment, RouteAssignment};
use gantry_model::resource::Attachment;
use gantry_model::spec::{
    Conditions, HostPattern, HttpRequest, IngressRule, PathPattern, PlainRequest, Precedence, Protocol, RuleSource,
    WorkError,
};
use gantry_model::{ServiceId, url_path};
use hyper::header::HeaderValue;
use imbl::{OrdMap, OrdSet, Vector};

use crate::backends::{Backend, Setting};
use crate::budget::Account;
use crate::index::Index;
use crate::maintenance::MaintenanceIndex;
use crate::namespaces::Namespaces;
use crate::recent::TakenRequests;
use crate::rule::{Rule, parsed_secret_bytes, parsed_secrets};
use crate::scope::Scope;
use crate::snapshot::{IngressSnapshot, SnapshotDelta};
use crate::stats::RouteReport;
use crate::target::{TargetError, WithPath, decoded_readings};
use crate::work::Work;

/// Path prefix of ACME HTTP-01 challenges (RFC 8555, 8.3).
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// All rules of a node, with their counters. Clones are cheap.
#[derive(Clone, Default)]
pub struct Table {
    /// Increases with each table that an ingress applies.
    pub(crate) generation: u64,
    snapshot: IngressSnapshot,
    owners: OrdMap<Owner, Arc<[Placement]>>,
    default: ListenerRules,
    attached: OrdMap<Attachment, ListenerRules>,
    /// The owners with a rule for the default HTTPS listener.
    with_tls: OrdSet<Owner>,
    with_challenges: OrdSet<Owner>,
    with_errors: OrdSet<Owner>,
    /// The owners with a rule for whose regular expressions there was no room.
    without_room: OrdSet<Owner>,
    namespaces: Namespaces,
    pub(crate) maintenance: MaintenanceIndex,
    /// The rules that its predecessor had and it has not.
    replaced: Vector<Weak<Rule>>,
}

/// What has rules.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Service(ServiceId),
    Route(ServiceId),
}

/// The rules of an owner on one listener. All placements of an owner share their counters.
struct Placement {
    /// `None` for the default listeners.
    listener: Option<Attachment>,
    rules: Vec<Arc<Rule>>,
}

#[derive(Clone, Default)]
struct ListenerRules {
    requests: Arc<Index>,
    streams: Arc<Index>,
}

/// What a service or route defines.
struct Definition<'a> {
    source: RuleSource,
    attachments: &'a [Attachment],
    rules: &'a [IngressRule],
    challenges: &'a BTreeMap<String, String>,
}

impl<'a> Definition<'a> {
    fn of(owner: Owner, snapshot: &'a IngressSnapshot) -> Option<Self> {
        let of_route = |route: &'a RouteAssignment| Self {
            source: route.source(),
            attachments: &route.attachments,
            rules: &route.rules,
            challenges: &route.challenges,
        };
        let of_service = |service: &'a FrontendAssignment| {
            service.ingress.as_ref().map(|ingress| Self {
                source: RuleSource {
                    created_at: ingress.created_at,
                    namespace: service.namespace.clone(),
                    name: service.name.clone(),
                },
                attachments: &[],
                rules: &ingress.rules,
                challenges: &ingress.challenges,
            })
        };
        let definition = match owner {
            Owner::Route(id) => of_route(snapshot.routes.get(&id)?),
            Owner::Service(id) => of_service(snapshot.frontends.get(&id)?)?,
        };
        Some(definition).filter(|definition| !definition.rules.is_empty())
    }
}

impl Table {
    /// Returns an empty table whose successors keep at most this many bytes of regular expressions. The default has no limit.
    pub(crate) fn with_expression_bytes(bytes_max: u64) -> Self {
        let mut table = Self::default();
        table.namespaces.expression_bytes_max = Some(bytes_max);
        table
    }

    /// Returns the table after a change. The rules that remain keep their counters.
    #[must_use]
    pub fn updated(&self, delta: SnapshotDelta) -> Self {
        let frontends = delta.frontends.iter().map(|frontend| &frontend.id);
        let services = frontends.chain(&delta.removed_frontends).copied().map(Owner::Service);
        let routes = delta.routes.iter().map(|route| &route.id).chain(&delta.removed_routes);
        let mut changed: Vec<Owner> = services.chain(routes.copied().map(Owner::Route)).collect();
        changed.extend(self.dependents(&delta));
        changed.sort_unstable();
        changed.dedup();
        let mut table = self.clone();
        table.maintenance.update(&self.snapshot, &delta);
        let mut snapshot = self.snapshot.clone();
        snapshot.apply(delta);
        table.replaced.clear();
        for owner in changed {
            table.update(owner, &snapshot);
        }
        if table.namespaces.expression_bytes < self.namespaces.expression_bytes {
            for owner in table.without_room.clone() {
                table.update(owner, &snapshot);
            }
        }
        table.snapshot = snapshot;
        table
    }

    /// Returns the owners that a change may affect without naming them: through a secret, through a gateway, or by replacing everything.
    fn dependents(&self, delta: &SnapshotDelta) -> Vec<Owner> {
        let secrets = delta.secrets.iter().map(|secret| &secret.id);
        let secrets: BTreeSet<_> = secrets.chain(&delta.removed_secrets).collect();
        let removed = delta
            .removed_gateways
            .iter()
            .filter_map(|id| self.snapshot.gateways.get(id));
        let gateways = delta.gateways.iter().chain(removed);
        let gateways: BTreeSet<_> = gateways.map(|gateway| (&gateway.namespace, &gateway.name)).collect();
        if !delta.is_full && secrets.is_empty() && gateways.is_empty() {
            return Vec::new();
        }
        let names_secret = |rule: &Arc<Rule>| {
            let mut named = rule.spec.secrets().chain(&rule.setting.client_certificate);
            named.any(|secret| secret.id.as_ref().is_some_and(|id| secrets.contains(id)))
        };
        let depends = |placement: &Placement| {
            let listener = placement.listener.as_ref();
            let is_attached =
                listener.is_some_and(|listener| gateways.contains(&(&listener.namespace, &listener.gateway)));
            delta.is_full || is_attached || placement.rules.iter().any(names_secret)
        };
        let dependents = self
            .owners
            .iter()
            .filter(|(_, placements)| placements.iter().any(depends));
        dependents.map(|(owner, _)| *owner).collect()
    }

    fn update(&mut self, owner: Owner, snapshot: &IngressSnapshot) {
        let before = self.owners.get(&owner).cloned().unwrap_or_default();
        let definition = Definition::of(owner, snapshot);
        let compiled = definition
            .as_ref()
            .map(|definition| compile(owner, definition, snapshot, &before, &self.namespaces));
        let after = compiled.unwrap_or_default();
        if let Some(setting) = setting_of(&after) {
            self.namespaces.add(setting, expression_bytes(&after));
        }
        if let Some(setting) = setting_of(&before) {
            self.namespaces.remove(setting, expression_bytes(&before));
        }
        let mut replaced = Vector::new();
        self.for_each_missing(&before, &after, |index, rule| {
            index.remove(rule);
            replaced.push_back(Arc::downgrade(rule));
        });
        self.replaced.append(replaced);
        self.for_each_missing(&after, &before, Index::insert);

        let rules = || after.iter().flat_map(|placement| &placement.rules);
        let has_tls = rules().any(|rule| !rule.setting.is_attached && (rule.spec.tls.is_some() || rule.spec.is_stream));
        let has_challenges = definition.is_some_and(|definition| !definition.challenges.is_empty());
        for (set, is_member) in [
            (&mut self.with_tls, has_tls),
            (&mut self.without_room, rules().any(|rule| rule.lacks_room)),
            (&mut self.with_challenges, has_challenges),
            (
                &mut self.with_errors,
                rules().any(|rule| rule.errors().next().is_some()),
            ),
        ] {
            if is_member {
                set.insert(owner);
            } else {
                set.remove(&owner);
            }
        }
        if after.is_empty() {
            self.owners.remove(&owner);
        } else {
            self.owners.insert(owner, after.into());
        }
    }

    /// Calls `change` for each rule of `placements` that `others` lack.
    fn for_each_missing(
        &mut self,
        placements: &[Placement],
        others: &[Placement],
        mut change: impl FnMut(&mut Index, &Arc<Rule>),
    ) {
        for Placement { listener, rules } in placements {
            let other = others.iter().find(|other| other.listener == *listener);
            let indexes = match listener {
                Some(listener) => self.attached.entry(listener.clone()).or_default(),
                None => &mut self.default,
            };
            for (position, rule) in rules.iter().enumerate() {
                let same = other.and_then(|other| other.rules.get(position));
                if !same.is_some_and(|same| Arc::ptr_eq(same, rule)) {
                    let index = if rule.spec.is_stream {
                        &mut indexes.streams
                    } else {
                        &mut indexes.requests
                    };
                    change(Arc::make_mut(index), rule);
                }
            }
            if indexes.is_empty()
                && let Some(listener) = listener
            {
                self.attached.remove(listener);
            }
        }
    }

    /// Iterates over the rules that this table has replaced, and that are still in memory.
    pub(crate) fn replaced(&self) -> impl Iterator<Item = Arc<Rule>> {
        self.replaced.iter().filter_map(Weak::upgrade)
    }

    /// Returns the configuration.
    #[must_use]
    pub const fn snapshot(&self) -> &IngressSnapshot {
        &self.snapshot
    }

    /// Returns whether there is neither a rule nor a gateway.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty() && self.snapshot.gateways.is_empty()
    }

    /// Returns whether the default listeners have a rule.
    pub(crate) fn has_default_rules(&self) -> bool {
        !self.default.is_empty()
    }

    /// Returns whether a rule needs the default HTTPS listener.
    pub(crate) fn has_tls(&self) -> bool {
        !self.with_tls.is_empty()
    }

    /// Returns whether a rule redirects plain requests for a host to HTTPS. Other namespaces have no influence.
    pub(crate) fn requires_https(&self, rule: &Rule, host: &str) -> bool {
        let filters = &rule.spec.filters;
        let namespace = &rule.setting.source.namespace;
        filters.requires_https || (filters.prefers_https && self.default.requests.tls_rule(host, namespace).is_some())
    }

    /// Returns the `Strict-Transport-Security` that a rule without one takes from another rule of its namespace and host.
    pub(crate) fn inherited_hsts(&self, rule: &Rule, host: &str) -> Option<&HeaderValue> {
        if !self.default.requests.has_hsts() || rule.setting.is_attached || rule.spec.filters.hsts.is_some() {
            return None;
        }
        let other = self.default.requests.tls_rule(host, &rule.setting.source.namespace)?;
        other.filters.as_ref()?.hsts.as_ref()
    }

    /// Returns the response to a pending ACME challenge of a service or route with a rule for the host. A service chooses its CA and
    /// so its tokens, and could otherwise obtain a certificate for any host of the cluster.
    ///
    /// Only the rules of the default listeners have certificates, and they own their hosts only there. On a gateway's own address,
    /// the same host may belong to another namespace.
    pub(crate) fn challenge(&self, scope: &Scope, host: &str, path: &str) -> Option<&str> {
        let token = path.strip_prefix(CHALLENGE_PATH).filter(|_| scope.is_default)?;
        let is_for_host = |rule: &IngressRule| matches!(&rule.host, HostPattern::Exact(own) if own == host);
        self.with_challenges.iter().find_map(|owner| {
            let definition = Definition::of(*owner, &self.snapshot)?;
            let answer = definition.challenges.get(token)?;
            definition.rules.iter().any(is_for_host).then_some(answer.as_str())
        })
    }

    /// Returns the rule for a request. The default rules come first.
    pub(crate) fn find(
        &self,
        scope: &Scope,
        request: &impl HttpRequest,
        work: &Work<'_>,
    ) -> Result<Option<&Arc<Rule>>, WorkError> {
        if scope.is_default
            && let Some(rule) = self.default.requests.find(request, work, |_| true)?
        {
            return Ok(Some(rule));
        }
        self.find_attached(scope, request, work, |rules| &rules.requests)
    }

    /// Returns the rule for a connection, whose server name may be empty. A default rule never gets one that a listener has answered,
    /// and may have decrypted.
    pub(crate) fn find_stream(&self, scope: &Scope, server_name: &str) -> Option<&Arc<Rule>> {
        let connection = PlainRequest {
            host: server_name.to_string(),
            ..PlainRequest::default()
        };
        if scope.is_default && scope.listener.is_none() {
            return self
                .default
                .streams
                .find(&connection, &Work::default(), |_| true)
                .ok()?;
        }
        self.find_attached(scope, &connection, &Work::default(), |rules| &rules.streams)
            .ok()?
    }

    /// Where the default rules apply too, only their namespace can serve more of a host that they name.
    fn find_attached(
        &self,
        scope: &Scope,
        request: &impl HttpRequest,
        work: &Work<'_>,
        index_of: fn(&ListenerRules) -> &Arc<Index>,
    ) -> Result<Option<&Arc<Rule>>, WorkError> {
        let is_eligible = |rule: &Rule| {
            let is_owner = |index: &Index| {
                index
                    .is_owner(request.host(), &rule.setting.source.namespace)
                    .unwrap_or(true)
            };
            !scope.is_default || (is_owner(&self.default.requests) && is_owner(&self.default.streams))
        };
        let rules = scope
            .listener
            .as_ref()
            .and_then(|listener| self.attached.get(&listener.attachment));
        rules.map_or(Ok(None), |rules| index_of(rules).find(request, work, is_eligible))
    }

    /// Like [`Self::find`], but fails if the replica could read the path as one that another rule protects.
    pub(crate) fn route(
        &self,
        scope: &Scope,
        request: &impl HttpRequest,
        work: &Work<'_>,
    ) -> Result<Option<&Arc<Rule>>, TargetError> {
        let Some(rule) = self.find(scope, request, work)? else {
            return Ok(None);
        };
        for path in &url_path::readings(request.path()) {
            let other = self.find(scope, &WithPath { request, path }, work)?;
            if other.is_some_and(|other| !Arc::ptr_eq(other, rule) && !other.admits_clients_of(rule)) {
                return Err(TargetError::Protected);
            }
        }
        if scope.is_default && self.default.requests.has_interceptors() {
            let comes_first = |other: &Rule| other.spec.filters.intercepts() && other.precedence < rule.precedence;
            for path in &decoded_readings(request.path()) {
                if self
                    .default
                    .requests
                    .find(&WithPath { request, path }, work, comes_first)?
                    .is_some()
                {
                    return Err(TargetError::Protected);
                }
            }
        }
        Ok(Some(rule))
    }

    /// Returns the precedence of the rule that gets a request on the default listeners, which identifies the rule.
    #[must_use]
    pub fn winner(&self, request: &impl HttpRequest) -> Option<&Precedence> {
        let scope = Scope {
            is_default: true,
            ..Scope::default()
        };
        self.find(&scope, request, &Work::default())
            .ok()?
            .map(|rule| &rule.precedence)
    }

    /// Returns the `NAMESPACE/NAME` under which a backend is counted and logged: that of its frontend, also behind an alias.
    pub(crate) fn service_of(&self, backend: &Backend) -> String {
        match self.frontend_of(backend) {
            Some(frontend) => format!("{}/{}", frontend.namespace, frontend.name),
            None => backend.name.clone(),
        }
    }

    fn frontend_of(&self, backend: &Backend) -> Option<&Arc<FrontendAssignment>> {
        self.snapshot.frontends.get(&backend.destination.as_ref()?.frontend)
    }

    /// Returns a message for each rule or backend that could not be compiled.
    pub(crate) fn problems(&self) -> Vec<String> {
        let placements = self
            .with_errors
            .iter()
            .filter_map(|owner| self.owners.get(owner)?.first());
        let messages = placements.flat_map(|placement| &placement.rules).flat_map(|rule| {
            let RuleSource { namespace, name, .. } = &rule.setting.source;
            rule.errors()
                .map(move |error| format!("rule {} of {namespace}/{name}: {error}", rule.spec))
        });
        messages.collect()
    }

    /// Returns the metrics of each backend of each rule.
    pub(crate) fn reports(&self) -> Vec<RouteReport> {
        let reports = self.backends().map(|(rule, backend)| {
            let found = backend.destination.as_ref().zip(self.frontend_of(backend));
            let addresses = found.and_then(|(destination, frontend)| destination.addresses(frontend));
            let replicas = addresses.map_or(0, |addresses| addresses.len());
            backend
                .stats
                .report(self.service_of(backend), &rule.spec, &rule.precedence, replicas)
        });
        reports.collect()
    }

    /// Returns the requests since the previous call.
    pub(crate) fn take_requests(&self) -> TakenRequests {
        let mut counts = TakenRequests::new();
        for (_, backend) in self.backends() {
            backend.stats.take_requests(|| self.service_of(backend), &mut counts);
        }
        counts
    }

    fn backends(&self) -> impl Iterator<Item = (&Arc<Rule>, &Backend)> {
        let placements = self.owners.values().filter_map(|placements| placements.first());
        let rules = placements.flat_map(|placement| &placement.rules);
        rules.flat_map(|rule| rule.backends.all().iter().map(move |backend| (rule, backend)))
    }
}

impl ListenerRules {
    fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.streams.is_empty()
    }
}

/// Compiles the rules of an owner for each of its listeners, reusing what it can of `before`.
fn compile(
    owner: Owner,
    definition: &Definition<'_>,
    snapshot: &IngressSnapshot,
    before: &[Placement],
    namespaces: &Namespaces,
) -> Vec<Placement> {
    let namespace = &definition.source.namespace;
    let account = namespaces.account(namespace);
    // An owner keeps the room that it has, whatever others have taken since.
    let mut room = expression_bytes(before) + namespaces.expression_room(namespace);
    let default = definition.attachments.is_empty().then_some(None);
    let mut placements: Vec<Placement> = Vec::with_capacity(definition.attachments.len().max(1));
    for listener in definition.attachments.iter().map(Some).chain(default) {
        if placements
            .iter()
            .any(|placement| placement.listener.as_ref() == listener)
        {
            continue;
        }
        let setting = Arc::new(setting(owner, &definition.source, &account, listener, snapshot));
        // The first placement takes over the counters, and the others take them from there.
        let mut known: BTreeMap<_, Vec<&Arc<Rule>>> = BTreeMap::new();
        let previous = placements.first().or(before.first());
        for rule in previous.into_iter().flat_map(|placement| &placement.rules).rev() {
            known.entry(match_of(&rule.spec)).or_default().push(rule);
        }
        let rules = definition.rules.iter().enumerate().map(|(index, spec)| {
            let previous = known.get_mut(&match_of(spec)).and_then(Vec::pop);
            let compile = || Rule::compile(spec, &setting, index, snapshot, previous);
            let compiled = if placements.is_empty() {
                compile_within(&mut room, spec, snapshot, compile)
            } else {
                // It shares the expressions of the first placement.
                previous.filter(|first| !first.lacks_room).map(|_| compile())
            };
            compiled.unwrap_or_else(|| Rule::without_room(spec, &setting, index))
        });
        let rules = rules.collect();
        placements.push(Placement {
            listener: listener.cloned(),
            rules,
        });
    }
    placements
}

/// Compiles a rule and subtracts its regular expressions and secrets from `room`. Once a rule does not fit, no further one is parsed.
fn compile_within(
    room: &mut u64,
    spec: &IngressRule,
    snapshot: &IngressSnapshot,
    compile: impl FnOnce() -> Arc<Rule>,
) -> Option<Arc<Rule>> {
    if *room == 0 && (!spec.expressions().is_empty() || parsed_secrets(spec).next().is_some()) {
        return None;
    }
    if parsed_secret_bytes(spec, snapshot) > *room {
        *room = 0;
        return None;
    }
    let rule = compile();
    let rest = room.checked_sub(rule.expression_bytes() + rule.secret_bytes);
    *room = rest.unwrap_or(0);
    rest.map(|_| rule)
}

/// Returns the memory of an owner's regular expressions and parsed secrets, which its placements share.
fn expression_bytes(placements: &[Placement]) -> u64 {
    let rules = placements.first().into_iter().flat_map(|placement| &placement.rules);
    rules.map(|rule| rule.expression_bytes() + rule.secret_bytes).sum()
}

fn setting_of(placements: &[Placement]) -> Option<&Setting> {
    Some(&placements.first()?.rules.first()?.setting)
}

fn match_of(rule: &IngressRule) -> (&HostPattern, &PathPattern, &Conditions) {
    (&rule.host, &rule.path, &rule.conditions)
}

fn setting(
    owner: Owner,
    source: &RuleSource,
    account: &Account,
    listener: Option<&Attachment>,
    snapshot: &IngressSnapshot,
) -> Setting {
    let gateway = listener.and_then(|listener| {
        let mut gateways = snapshot.gateways.values();
        gateways.find(|gateway| (&gateway.namespace, &gateway.name) == (&listener.namespace, &listener.gateway))
    });
    let mut listeners = gateway.into_iter().flat_map(|gateway| &gateway.listeners);
    let own = listeners.find(|own| listener.is_some_and(|listener| listener.listener == own.name));
    Setting {
        source: source.clone(),
        account: account.clone(),
        service: match owner {
            Owner::Service(id) => Some(id),
            Owner::Route(_) => None,
        },
        is_attached: listener.is_some(),
        transport: own.map_or(Protocol::Tcp, |listener| listener.protocol.transport()),
        client_certificate: gateway.and_then(|gateway| gateway.backend_client_certificate.clone()),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;
    use gantry_model::spec::BasicAuth;

    use super::*;
    use crate::certificates::tests::add_secret;

    #[test]
    fn the_copies_of_a_secret_count_for_its_namespace() {
        let mut table = Table::with_expression_bytes(1000);
        let users = add_secret(&mut table.snapshot, "ada:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=");
        let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
        rule.protections.basic = Some(BasicAuth {
            secret: Some(users),
            ..BasicAuth::default()
        });
        let route = RouteAssignment {
            id: ServiceId(1),
            namespace: "shop".parse().unwrap(),
            name: "web".parse().unwrap(),
            created_at: Timestamp(0),
            attachments: Vec::new(),
            rules: vec![rule; 5],
            maintenance: None,
            challenges: BTreeMap::new(),
        };
        let table = table.updated(SnapshotDelta {
            routes: vec![Arc::new(route)],
            ..SnapshotDelta::default()
        });
        assert_eq!(table.problems().len(), 3);
        assert_eq!(table.namespaces.expression_bytes, 480);
    }
}
