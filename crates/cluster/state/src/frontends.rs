//! One view of the frontends and routes that services own and of those that are resources, and the indexes of their references.
//!
//! **Invariant:** services, stored frontends, stored routes and gateways share one id space. A resource's id is its uid.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use gantry_model::cluster_network::FrontendName;
use gantry_model::object::{CertificateStatus, Replica, Service, ServiceNetwork};
use gantry_model::resource::{
    Attachment, FrontendSpec, GatewaySpec, Kind, LABEL_SERVICE, LabelSelector, ListedEndpoint, Resource, ResourceKey,
    RouteSpec, Spec, TrafficPolicy,
};
use gantry_model::spec::{
    Balance, EndpointMode, IngressRule, IngressTls, PortMapping, PortSpec, RuleSource, SecretRef,
};
use gantry_model::{Name, ObjectRef, ReplicaId, ServiceId, SmallMap, StaticDefault, Timestamp};
use imbl::OrdSet;

use crate::{Key, Object, State};

/// An object that can hold names, virtual IPs, published ports, or ingress hosts and paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claimant<'a> {
    /// Its id.
    pub id: ServiceId,
    /// Its namespace.
    pub namespace: &'a Name,
    /// Its name.
    pub name: &'a Name,
    /// Its creation time.
    pub created_at: Timestamp,
    /// Its content.
    pub source: Source<'a>,
}

/// The content of a [`Claimant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source<'a> {
    /// A service, with the frontend and route that it owns.
    Service(&'a Service),
    /// A stored frontend.
    Frontend(&'a FrontendSpec),
    /// A stored route.
    Route(&'a RouteSpec),
    /// A gateway.
    Gateway(&'a GatewaySpec),
}

/// A frontend, wherever it is stored. That of a service with [`EndpointMode::None`] has no names or addresses, and only carries the
/// service's network membership to the nodes.
#[derive(Debug, Clone, Copy)]
pub struct Frontend<'a> {
    /// Its id.
    pub id: ServiceId,
    /// Its namespace.
    pub namespace: &'a Name,
    /// Its name.
    pub name: &'a Name,
    /// The replicas behind it.
    pub backend: Backend<'a>,
    /// The further endpoints that a client has listed.
    pub listed: &'a [ListedEndpoint],
    /// How its name resolves.
    pub endpoint_mode: EndpointMode,
    /// How connections are balanced.
    pub balance: Balance,
    /// Which connections the nodes accept, and which endpoints they choose from.
    pub traffic: &'a TrafficPolicy,
    /// Virtual IPs and DNS names by network.
    pub networks: &'a SmallMap<String, ServiceNetwork>,
    /// The ports of the virtual IPs; empty if all are forwarded unchanged.
    pub vip_ports: &'a [PortMapping],
    /// The published ports as requested.
    pub requested: &'a [PortSpec],
    /// The published ports as allocated.
    pub published: &'a [PortSpec],
    /// Those that a user with host access has published.
    pub loopback_ports: &'a BTreeSet<u16>,
    /// Whether replicas that are not ready are endpoints too.
    pub includes_unready: bool,
    /// The name that its name on the pod network is an alias of.
    pub external_name: Option<&'a str>,
    /// Its address of the floating pool.
    pub floating_address: Option<std::net::Ipv4Addr>,
    /// Whether it is that of a gateway, which leads to the ingress nodes.
    pub is_gateway: bool,
}

/// The replicas behind a frontend.
#[derive(Debug, Clone, Copy)]
pub enum Backend<'a> {
    /// Those of the service that owns it.
    Service(&'a Service),
    /// Those of the same namespace that have these labels.
    Selector(&'a BTreeMap<String, String>),
    /// Only those in [`Frontend::listed`].
    Listed,
}

impl<'a> From<&'a Service> for Claimant<'a> {
    fn from(service: &'a Service) -> Self {
        Self {
            id: service.id,
            namespace: &service.namespace,
            name: &service.name,
            created_at: service.created_at,
            source: Source::Service(service),
        }
    }
}

impl<'a> Claimant<'a> {
    /// Returns the object as a claimant, if it is one.
    #[must_use]
    pub fn of(object: &'a Object) -> Option<Self> {
        match object {
            Object::Service(service) => {
                let service: &Service = service;
                Some(service.into())
            }
            Object::Resource(resource) => Self::of_resource(resource),
            _ => None,
        }
    }

    /// Returns the resource as a claimant, if it is a frontend, a route or a gateway.
    #[must_use]
    pub fn of_resource(resource: &'a Resource) -> Option<Self> {
        let source = match &resource.spec {
            Spec::Frontend(spec) => Source::Frontend(spec),
            Spec::Route(spec) => Source::Route(spec),
            Spec::Gateway(spec) => Source::Gateway(spec),
            _ => return None,
        };
        Some(Self {
            id: ServiceId(resource.metadata.uid.0),
            namespace: resource.metadata.namespace.as_ref()?,
            name: &resource.metadata.name,
            created_at: resource.metadata.created_at,
            source,
        })
    }

    /// Returns the key under which it is stored.
    #[must_use]
    pub fn key(self) -> Key {
        let resource = |kind| Key::Resource(ResourceKey::new(kind, self.namespace.as_str(), self.name.as_str()));
        match self.source {
            Source::Service(_) => Key::Service(self.id),
            Source::Frontend(_) => resource(Kind::Frontend),
            Source::Route(_) => resource(Kind::Route),
            Source::Gateway(_) => resource(Kind::Gateway),
        }
    }

    /// Returns the object part of a message, such as `frontend shop/web`.
    #[must_use]
    pub fn object(self) -> String {
        self.reference().to_string()
    }

    /// Returns a reference to the service, frontend, route or gateway.
    #[must_use]
    pub fn reference(self) -> ObjectRef {
        match self.key() {
            Key::Resource(key) => key.reference(),
            _ => ObjectRef::service(self.namespace, self.name),
        }
    }

    /// Returns whether it is a service that is being deleted, whose hosts and paths are free.
    #[must_use]
    pub const fn is_deleting(self) -> bool {
        matches!(self.source, Source::Service(service) if service.deleting)
    }

    /// Returns whether it and another claimant may have rules with the same match, of which the older gets the requests.
    #[must_use]
    pub fn may_overlap(self, other: Claimant<'_>) -> bool {
        match (self.source, other.source) {
            (Source::Service(_), _) | (_, Source::Service(_)) => self.namespace == other.namespace,
            (_, _) => true,
        }
    }

    /// Returns its frontend; `None` for a route.
    #[must_use]
    pub fn frontend(self) -> Option<Frontend<'a>> {
        let id = self.id;
        let namespace = self.namespace;
        let name = self.name;
        match self.source {
            Source::Service(service) => Some(Frontend {
                id,
                namespace,
                name,
                backend: Backend::Service(service),
                listed: &[],
                endpoint_mode: service.spec.endpoint_mode,
                balance: service.spec.balance,
                traffic: TrafficPolicy::static_default(),
                networks: &service.networks,
                vip_ports: &[],
                requested: &service.spec.ports,
                published: &service.ports,
                loopback_ports: &service.metadata.loopback_ports,
                includes_unready: false,
                external_name: None,
                floating_address: None,
                is_gateway: false,
            }),
            Source::Frontend(spec) => Some(self.stored_frontend(spec)),
            Source::Gateway(spec) => Some(self.stored_frontend(&spec.status.frontend)),
            Source::Route(_) => None,
        }
    }

    fn stored_frontend(self, spec: &'a FrontendSpec) -> Frontend<'a> {
        Frontend {
            id: self.id,
            namespace: self.namespace,
            name: self.name,
            backend: match spec.selector.is_empty() {
                true => Backend::Listed,
                false => Backend::Selector(&spec.selector),
            },
            listed: &spec.endpoints,
            endpoint_mode: spec.endpoint_mode,
            balance: spec.balance,
            traffic: &spec.traffic,
            networks: &spec.status.networks,
            vip_ports: &spec.ports,
            requested: &spec.published,
            published: &spec.status.published,
            loopback_ports: &spec.status.loopback_ports,
            includes_unready: spec.includes_unready,
            external_name: spec.external_name.as_deref(),
            floating_address: spec.status.floating_address,
            is_gateway: matches!(self.source, Source::Gateway(_)),
        }
    }

    /// Iterates over its ingress rules.
    pub fn rules(self) -> std::slice::Iter<'a, IngressRule> {
        match self.source {
            Source::Service(service) => service.spec.ingress.iter(),
            Source::Route(spec) => spec.rules.iter(),
            Source::Frontend(_) | Source::Gateway(_) => std::slice::Iter::default(),
        }
    }

    /// Iterates over its rules, and over those that the rollout of a service retains for outgoing revisions.
    pub fn live_rules(self) -> impl Iterator<Item = &'a IngressRule> {
        let retained = match self.source {
            Source::Service(service) => service.retained(),
            Source::Frontend(_) | Source::Route(_) | Source::Gateway(_) => &[],
        };
        self.rules()
            .chain(retained.iter().flat_map(|exposure| &exposure.ingress))
    }

    /// Returns one of its rules as every viewer may see it, for messages and summaries.
    #[must_use]
    pub fn public_rule(self, rule: &IngressRule) -> Cow<'_, IngressRule> {
        match self.source {
            Source::Service(service) => service.spec.public_rule(rule),
            Source::Frontend(_) | Source::Route(_) | Source::Gateway(_) => Cow::Borrowed(rule),
        }
    }

    /// Returns the listeners that serve its rules; empty if the default listeners do.
    #[must_use]
    pub fn attachments(self) -> &'a [Attachment] {
        match self.source {
            Source::Route(spec) => &spec.attachments,
            Source::Service(_) | Source::Frontend(_) | Source::Gateway(_) => &[],
        }
    }

    /// Iterates over its rules if the default listeners serve them.
    pub fn default_rules(self) -> impl Iterator<Item = &'a IngressRule> {
        self.rules().filter(move |_| self.attachments().is_empty())
    }

    /// Returns its part in the precedence of its rules.
    #[must_use]
    pub fn rule_source(self) -> RuleSource {
        RuleSource {
            created_at: self.created_at,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        }
    }

    /// Iterates over the namespaces and names of the frontends that its [live rules](Self::live_rules) name, with repetitions.
    pub fn named_frontends(self) -> impl Iterator<Item = (&'a Name, &'a Name)> {
        let targets = self.live_rules().flat_map(IngressRule::backend_refs);
        targets.filter_map(move |target| Some((target.namespace_or(self.namespace), target.frontend.as_ref()?)))
    }

    const fn gateway(self) -> Option<&'a GatewaySpec> {
        match self.source {
            Source::Gateway(spec) => Some(spec),
            Source::Service(_) | Source::Frontend(_) | Source::Route(_) => None,
        }
    }

    /// Iterates over the certificates of its rules or listeners.
    pub fn served_certificates(self) -> impl Iterator<Item = &'a IngressTls> {
        let listeners = self.gateway().into_iter().flat_map(|spec| &spec.listeners);
        let of_rules = self.rules().flat_map(|rule| &rule.tls);
        of_rules.chain(listeners.flat_map(|listener| &listener.certificates))
    }

    /// Iterates over the secrets that the ingress needs for its live rules or listeners.
    pub fn secrets(self) -> impl Iterator<Item = &'a SecretRef> {
        let of_gateway = self.gateway().into_iter().flat_map(GatewaySpec::secrets);
        self.live_rules().flat_map(IngressRule::secrets).chain(of_gateway)
    }

    /// Returns the status of the ACME orders for its rules or listeners; `None` for a stored frontend.
    #[must_use]
    pub fn certificates(self) -> Option<&'a CertificateStatus> {
        match self.source {
            Source::Service(service) => Some(&*service.certificates),
            Source::Frontend(_) => None,
            Source::Route(spec) => Some(&spec.certificates),
            Source::Gateway(spec) => Some(&spec.certificates),
        }
    }
}

impl<'a> Frontend<'a> {
    /// Returns the service that owns it, if any.
    #[must_use]
    pub const fn owner(self) -> Option<&'a Service> {
        match self.backend {
            Backend::Service(service) => Some(service),
            Backend::Selector(_) | Backend::Listed => None,
        }
    }

    /// Returns whether a rule with its name leads to it.
    fn can_be_named(self) -> bool {
        self.endpoint_mode != EndpointMode::None && !self.is_gateway
    }

    /// Returns its external name if that is the name of a frontend of its own namespace.
    #[must_use]
    pub fn alias_of(self) -> Option<FrontendName<'a>> {
        FrontendName::parse(self.external_name?).filter(|name| name.namespace == self.namespace.as_str())
    }

    /// Iterates over the published ports, including those of its service's outgoing revisions.
    pub fn open_ports(self) -> impl Iterator<Item = &'a PortSpec> {
        let retained = self.owner().into_iter().flat_map(Service::retained);
        self.published
            .iter()
            .chain(retained.flat_map(|exposure| &exposure.ports))
    }

    /// Returns whether a published port is at the frontend's floating address, where it takes no port of the nodes.
    #[must_use]
    pub fn is_floating(self, port: &PortSpec) -> bool {
        port.host_ip.is_some() && port.host_ip == self.floating_address.map(Into::into)
    }

    /// Returns the ports that nothing else may publish; see [`PortSpec::is_exclusive`].
    pub fn exclusive_ports(self) -> impl Iterator<Item = &'a PortSpec> {
        self.published.iter().enumerate().filter_map(move |(index, numbered)| {
            let requested = self.requested.get(index).unwrap_or(numbered);
            (requested.is_exclusive() && !self.is_floating(numbered)).then_some(numbered)
        })
    }
}

/// The references between frontends, routes and revisions. Entries are keyed by a hash to stay small, so readers verify them.
#[derive(Debug, Clone, Default)]
pub(crate) struct FrontendIndex {
    /// Stored frontends, routes and gateways by id.
    keys: OrdSet<(ServiceId, ResourceKey)>,
    /// Stored frontends by namespace and one label of their selector.
    selectors: OrdSet<(u64, ServiceId)>,
    /// Stored frontends by the replicas that they list.
    listed: OrdSet<(u64, ServiceId)>,
    /// Services and stored routes by the namespaces and names of the frontends that they name.
    routes: OrdSet<(u64, ServiceId)>,
    /// Stored routes by the namespaces and names of their gateways.
    attached: OrdSet<(u64, ServiceId)>,
    /// Stored frontends by namespace and the name of the frontend that they are an alias of.
    aliases: OrdSet<(u64, ServiceId)>,
    /// Revisions by the labels of their template.
    labels: OrdSet<(u64, ServiceId, u32)>,
}

impl FrontendIndex {
    /// Inserts the entries of an object, or removes them.
    pub(crate) fn set(&mut self, object: &Object, is_present: bool) {
        if let Some(claimant) = Claimant::of(object) {
            for (namespace, frontend) in claimant.named_frontends() {
                let entry = (hash(&[namespace.as_str(), frontend.as_str()]), claimant.id);
                set(&mut self.routes, entry, is_present);
            }
            for attachment in claimant.attachments() {
                let gateway = hash(&[attachment.namespace.as_str(), attachment.gateway.as_str()]);
                set(&mut self.attached, (gateway, claimant.id), is_present);
            }
        }
        if let Object::Revision(revision) = object {
            for (key, value) in &revision.spec.template.labels {
                let entry = (hash(&[key, value]), revision.service, revision.number);
                set(&mut self.labels, entry, is_present);
            }
        } else if let Object::Resource(resource) = object
            && let Some(claimant) = Claimant::of_resource(resource)
        {
            let id = claimant.id;
            let namespace = claimant.namespace.as_str();
            set(&mut self.keys, (id, resource.key()), is_present);
            if let Source::Frontend(spec) = claimant.source {
                if let Some((key, value)) = anchor(&LabelSelector::from_map(&spec.selector)) {
                    set(&mut self.selectors, (hash(&[namespace, key, value]), id), is_present);
                }
                for replica in spec.endpoints.iter().filter_map(|endpoint| endpoint.replica) {
                    set(&mut self.listed, (replica.0, id), is_present);
                }
            }
            if let Some(target) = claimant.frontend().and_then(Frontend::alias_of) {
                set(&mut self.aliases, (hash(&[namespace, target.frontend]), id), is_present);
            }
        }
    }
}

pub(crate) fn set<T: Ord + Clone>(index: &mut OrdSet<T>, entry: T, is_present: bool) {
    if is_present {
        index.insert(entry);
    } else {
        index.remove(&entry);
    }
}

fn names(route: Claimant<'_>, namespace: &Name, name: &Name) -> bool {
    route.named_frontends().any(|named| named == (namespace, name))
}

fn hash(parts: &[&str]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(parts)
}

/// Returns the label by which a selector is indexed and its candidates are found.
fn anchor(selector: &LabelSelector) -> Option<(&str, &str)> {
    selector.required_labels().min_by_key(|(key, _)| *key != LABEL_SERVICE)
}

fn ids(index: &OrdSet<(u64, ServiceId)>, hash: u64) -> impl Iterator<Item = ServiceId> + '_ {
    let range = (hash, ServiceId(0))..=(hash, ServiceId(u64::MAX));
    index.range(range).map(|(_, id)| *id)
}

impl State {
    /// A service, stored frontend, stored route or gateway.
    #[must_use]
    pub fn claimant(&self, id: ServiceId) -> Option<Claimant<'_>> {
        self.service(id).map(Claimant::from).or_else(|| {
            let first = (id, ResourceKey::new(Kind::ALL[0], "", ""));
            let (_, key) = self.indexes.frontends.keys.range(first..).next()?;
            Claimant::of_resource(self.resource(key)?).filter(|found| found.id == id)
        })
    }

    /// All services, stored frontends, stored routes and gateways.
    pub fn all_claimants(&self) -> impl Iterator<Item = Claimant<'_>> {
        let stored = self.resources(Kind::Frontend).chain(self.resources(Kind::Route));
        let services = self.services().map(Claimant::from);
        services
            .chain(stored.filter_map(Claimant::of_resource))
            .chain(self.gateways())
    }

    /// All gateways in order of namespace and name.
    pub fn gateways(&self) -> impl Iterator<Item = Claimant<'_>> {
        self.resources(Kind::Gateway).filter_map(Claimant::of_resource)
    }

    /// The stored frontend, route or gateway with this name.
    #[must_use]
    pub fn stored_claimant(&self, kind: Kind, namespace: &Name, name: &Name) -> Option<Claimant<'_>> {
        if self.indexes.frontends.keys.is_empty() {
            return None;
        }
        Claimant::of_resource(self.resource(&ResourceKey::new(kind, namespace.as_str(), name.as_str()))?)
    }

    /// The stored frontends, routes or gateways of a namespace in order of name.
    #[must_use]
    pub fn stored_claimants(&self, kind: Kind, namespace: &Name) -> Vec<Claimant<'_>> {
        if self.indexes.frontends.keys.is_empty() {
            return Vec::new();
        }
        let from = self.resources_from(ResourceKey::new(kind, namespace.as_str(), ""));
        let local = from.take_while(|(key, _)| key.namespace.as_str() == namespace.as_str());
        local.filter_map(|(_, stored)| Claimant::of(&stored.object)).collect()
    }

    /// A frontend.
    #[must_use]
    pub fn frontend(&self, id: ServiceId) -> Option<Frontend<'_>> {
        self.claimant(id)?.frontend()
    }

    /// The frontend to which a route with this name refers.
    #[must_use]
    pub fn frontend_named(&self, namespace: &Name, name: &Name) -> Option<Frontend<'_>> {
        let owner = self.service_named(namespace, name);
        let owner = owner.filter(|service| service.spec.endpoint_mode != EndpointMode::None);
        let stored = || self.stored_claimant(Kind::Frontend, namespace, name);
        owner.map(Claimant::from).or_else(stored)?.frontend()
    }

    /// The stored routes and services with a [live rule](Claimant::live_rules) that names the frontend, in order of id.
    #[must_use]
    pub fn routes_to(&self, frontend: Frontend<'_>) -> Vec<Claimant<'_>> {
        if !frontend.can_be_named() {
            return Vec::new();
        }
        self.routes_naming(frontend.namespace, frontend.name)
    }

    /// Like [`Self::routes_to`], for a frontend that need not exist.
    #[must_use]
    pub fn routes_naming(&self, namespace: &Name, name: &Name) -> Vec<Claimant<'_>> {
        let candidates = self.candidates(&self.indexes.frontends.routes, namespace, name);
        candidates.filter(|route| names(*route, namespace, name)).collect()
    }

    /// Whether [`Self::routes_to`] has any entry.
    #[must_use]
    pub fn is_named_by_rule(&self, frontend: Frontend<'_>) -> bool {
        let mut candidates = self.candidates(&self.indexes.frontends.routes, frontend.namespace, frontend.name);
        frontend.can_be_named() && candidates.any(|route| names(route, frontend.namespace, frontend.name))
    }

    /// The routes that are attached to a listener of the named gateway, which need not exist, in order of id.
    #[must_use]
    pub fn routes_attached_to(&self, namespace: &Name, gateway: &Name) -> Vec<Claimant<'_>> {
        let is_match = |attachment: &Attachment| attachment.namespace == *namespace && attachment.gateway == *gateway;
        let candidates = self.candidates(&self.indexes.frontends.attached, namespace, gateway);
        candidates
            .filter(|route| route.attachments().iter().any(is_match))
            .collect()
    }

    /// The claimants that an index lists under the hash of a namespace and name.
    fn candidates<'a>(
        &'a self,
        index: &'a OrdSet<(u64, ServiceId)>,
        namespace: &Name,
        name: &Name,
    ) -> impl Iterator<Item = Claimant<'a>> + use<'a> {
        let found = (!index.is_empty()).then(|| ids(index, hash(&[namespace.as_str(), name.as_str()])));
        found.into_iter().flatten().filter_map(move |id| self.claimant(id))
    }

    /// The frontend of the same namespace that the external name of `alias` stands for, unless it has an external name too.
    #[must_use]
    pub fn alias_target(&self, alias: Frontend<'_>) -> Option<Frontend<'_>> {
        let name = Name::new(alias.alias_of()?.frontend).ok()?;
        let target = self.frontend_named(alias.namespace, &name);
        target.filter(|target| target.external_name.is_none())
    }

    /// The frontends that have this one as their [`Self::alias_target`], in order of id.
    #[must_use]
    pub fn aliases_of(&self, frontend: Frontend<'_>) -> Vec<Frontend<'_>> {
        let index = &self.indexes.frontends.aliases;
        if index.is_empty() {
            return Vec::new();
        }
        let candidates = ids(index, hash(&[frontend.namespace.as_str(), frontend.name.as_str()]));
        candidates
            .filter_map(|id| self.frontend(id))
            .filter(|alias| self.alias_target(*alias).is_some_and(|target| target.id == frontend.id))
            .collect()
    }

    /// The services of these sorted namespaces that have a retained revision or a replica that the selector matches, in order of id.
    #[must_use]
    pub fn services_matching(&self, namespaces: &[&Name], selector: &LabelSelector) -> Vec<&Service> {
        let mut candidates: BTreeSet<ServiceId> = BTreeSet::new();
        match anchor(selector) {
            None => {
                let services = namespaces.iter().flat_map(|namespace| self.services_in(namespace));
                candidates.extend(services.map(|service| service.id));
            }
            Some((LABEL_SERVICE, name)) => {
                let name = Name::new(name).ok();
                let named = namespaces
                    .iter()
                    .filter_map(|namespace| self.service_named(namespace, name.as_ref()?));
                candidates.extend(named.map(|service| service.id));
            }
            Some((key, value)) => {
                let hash = hash(&[key, value]);
                let range = (hash, ServiceId(0), 0)..=(hash, ServiceId(u64::MAX), u32::MAX);
                candidates.extend(self.indexes.frontends.labels.range(range).map(|(_, id, _)| *id));
                for namespace in namespaces {
                    let relabeled = self.replicas_with_own_label(namespace, key, value);
                    candidates.extend(relabeled.iter().map(|replica| replica.service));
                }
            }
        }
        let is_match = |service: &&Service| {
            namespaces.binary_search(&&service.namespace).is_ok()
                && self
                    .label_sets(service.id)
                    .any(|labels| selector.selects(&service.name, &labels))
        };
        candidates
            .into_iter()
            .filter_map(|id| self.service(id))
            .filter(is_match)
            .collect()
    }

    /// The replicas of a namespace whose current labels the selector matches, grouped by service.
    #[must_use]
    pub fn replicas_matching(&self, namespace: &Name, selector: &LabelSelector) -> Vec<&Replica> {
        let services = self.services_matching(&[namespace], selector).into_iter();
        let replicas = services.flat_map(|service| self.replicas_of(service.id));
        replicas
            .filter(|replica| selector.selects(&replica.service_name, &self.replica_labels(replica)))
            .collect()
    }

    /// Iterates over the labels of a service's retained revisions and of its relabeled replicas.
    fn label_sets(&self, service: ServiceId) -> impl Iterator<Item = Cow<'_, BTreeMap<String, String>>> {
        let templates = self
            .revisions_of(service)
            .map(|revision| Cow::Borrowed(&revision.spec.template.labels));
        templates.chain(
            self.relabeled_replicas_of(service)
                .map(|replica| self.replica_labels(replica)),
        )
    }

    /// The services that may have replicas behind the frontend, in order of id.
    #[must_use]
    pub fn services_behind(&self, frontend: Frontend<'_>) -> Vec<&Service> {
        let listed = frontend.listed.iter();
        let replicas = listed.filter_map(|endpoint| self.replica(endpoint.replica?));
        let mut behind: BTreeSet<ServiceId> = replicas.map(|replica| replica.service).collect();
        match frontend.backend {
            Backend::Service(service) => behind.extend([service.id]),
            Backend::Selector(labels) => {
                let selected = self.services_matching(&[frontend.namespace], &LabelSelector::from_map(labels));
                behind.extend(selected.iter().map(|service| service.id));
            }
            Backend::Listed => {}
        }
        behind.into_iter().filter_map(|id| self.service(id)).collect()
    }

    /// The stored frontends that select a retained revision or a replica of the service, or list a replica, in order of id.
    #[must_use]
    pub fn frontends_selecting(&self, service: ServiceId) -> Vec<Frontend<'_>> {
        let index = &self.indexes.frontends;
        let mut found = BTreeMap::new();
        if !index.selectors.is_empty()
            && let Some(service) = self.service(service)
        {
            for labels in self.label_sets(service.id) {
                self.find_selecting(&service.namespace, &service.name, &labels, &mut found);
            }
        }
        if !index.listed.is_empty() {
            found.extend(
                self.replicas_of(service)
                    .flat_map(|replica| self.frontends_listing(replica.id)),
            );
        }
        found.into_values().collect()
    }

    /// The stored frontends that select or list a replica, which need not be the stored version, in order of id.
    #[must_use]
    pub fn frontends_of(&self, replica: &Replica) -> Vec<Frontend<'_>> {
        let mut found: BTreeMap<ServiceId, Frontend<'_>> = self.frontends_listing(replica.id).collect();
        if !self.indexes.frontends.selectors.is_empty() {
            let labels = self.replica_labels(replica);
            self.find_selecting(&replica.namespace, &replica.service_name, &labels, &mut found);
        }
        found.into_values().collect()
    }

    fn frontends_listing(&self, replica: ReplicaId) -> impl Iterator<Item = (ServiceId, Frontend<'_>)> {
        ids(&self.indexes.frontends.listed, replica.0).filter_map(|id| Some((id, self.frontend(id)?)))
    }

    /// Adds the frontends that select a replica of the named service with these labels.
    fn find_selecting<'a>(
        &'a self,
        namespace: &Name,
        service: &Name,
        labels: &BTreeMap<String, String>,
        found: &mut BTreeMap<ServiceId, Frontend<'a>>,
    ) {
        let pairs = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        for (key, value) in pairs.chain([(LABEL_SERVICE, service.as_str())]) {
            for id in ids(
                &self.indexes.frontends.selectors,
                hash(&[namespace.as_str(), key, value]),
            ) {
                if !found.contains_key(&id)
                    && let Some(frontend) = self.frontend(id).filter(|frontend| frontend.namespace == namespace)
                    && let Backend::Selector(selector) = frontend.backend
                    && LabelSelector::from_map(selector).selects(service, labels)
                {
                    found.insert(id, frontend);
                }
            }
        }
    }
}
