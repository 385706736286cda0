//! One view of the frontends and routes that services own and of those that are resources, and the indexes of their references.
//!
//! **Invariant:** services, stored frontends and stored routes share one id space. A resource's id is its uid.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use gantry_model::object::{CertificateStatus, RevisionRecord, Service, ServiceNetwork};
use gantry_model::resource::{FrontendSpec, Kind, LABEL_SERVICE, Resource, ResourceKey, RouteSpec, Spec, selects};
use gantry_model::spec::{Balance, EndpointMode, IngressRule, PortMapping, PortSpec};
use gantry_model::{Name, ObjectRef, ServiceId, SmallMap};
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
    /// How its name resolves.
    pub endpoint_mode: EndpointMode,
    /// How connections are balanced.
    pub balance: Balance,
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
}

/// The replicas behind a frontend.
#[derive(Debug, Clone, Copy)]
pub enum Backend<'a> {
    /// Those of the service that owns it.
    Service(&'a Service),
    /// Those of the same namespace that have these labels.
    Selector(&'a BTreeMap<String, String>),
}

impl<'a> From<&'a Service> for Claimant<'a> {
    fn from(service: &'a Service) -> Self {
        Self {
            id: service.id,
            namespace: &service.namespace,
            name: &service.name,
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

    /// Returns the resource as a claimant, if it is a frontend or a route.
    #[must_use]
    pub fn of_resource(resource: &'a Resource) -> Option<Self> {
        let source = match &resource.spec {
            Spec::Frontend(spec) => Source::Frontend(spec),
            Spec::Route(spec) => Source::Route(spec),
            _ => return None,
        };
        Some(Self {
            id: ServiceId(resource.metadata.uid.0),
            namespace: resource.metadata.namespace.as_ref()?,
            name: &resource.metadata.name,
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
        }
    }

    /// Returns the object part of a message, such as `frontend shop/web`.
    #[must_use]
    pub fn object(self) -> String {
        self.reference().to_string()
    }

    /// Returns a reference to the service, frontend or route.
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
                endpoint_mode: service.spec.endpoint_mode,
                balance: service.spec.balance,
                networks: &service.networks,
                vip_ports: &[],
                requested: &service.spec.ports,
                published: &service.ports,
                loopback_ports: &service.metadata.loopback_ports,
                includes_unready: false,
                external_name: None,
            }),
            Source::Frontend(spec) => Some(Frontend {
                id,
                namespace,
                name,
                backend: Backend::Selector(&spec.selector),
                endpoint_mode: spec.endpoint_mode,
                balance: spec.balance,
                networks: &spec.status.networks,
                vip_ports: &spec.ports,
                requested: &spec.published,
                published: &spec.status.published,
                loopback_ports: &spec.status.loopback_ports,
                includes_unready: spec.includes_unready,
                external_name: spec.external_name.as_deref(),
            }),
            Source::Route(_) => None,
        }
    }

    /// Returns its ingress rules, each with the name of its frontend.
    pub fn routed(self) -> impl Iterator<Item = (&'a Name, &'a IngressRule)> {
        let (own, stored) = match self.source {
            Source::Service(service) => (&service.spec.ingress[..], &[][..]),
            Source::Frontend(_) => (&[][..], &[][..]),
            Source::Route(spec) => (&[][..], &spec.rules[..]),
        };
        let own = own.iter().map(move |rule| (self.name, rule));
        own.chain(stored.iter().map(|entry| (&entry.frontend, &entry.rule)))
    }

    /// Returns its ingress rules.
    pub fn rules(self) -> impl Iterator<Item = &'a IngressRule> {
        self.routed().map(|(_, rule)| rule)
    }

    /// Returns the status of the ACME orders for its rules; `None` for a stored frontend.
    #[must_use]
    pub fn certificates(self) -> Option<&'a CertificateStatus> {
        match self.source {
            Source::Service(service) => Some(&*service.certificates),
            Source::Frontend(_) => None,
            Source::Route(spec) => Some(&spec.certificates),
        }
    }
}

impl<'a> Frontend<'a> {
    /// Returns the service that owns it, if any.
    #[must_use]
    pub const fn owner(self) -> Option<&'a Service> {
        match self.backend {
            Backend::Service(service) => Some(service),
            Backend::Selector(_) => None,
        }
    }

    /// Iterates over the published ports, including those of its service's outgoing revisions.
    pub fn open_ports(self) -> impl Iterator<Item = &'a PortSpec> {
        let retained = self.owner().into_iter().flat_map(Service::retained);
        self.published
            .iter()
            .chain(retained.flat_map(|exposure| &exposure.ports))
    }

    /// Returns the ports that nothing else may publish; see [`PortSpec::is_exclusive`].
    pub fn exclusive_ports(self) -> impl Iterator<Item = &'a PortSpec> {
        self.published.iter().enumerate().filter_map(move |(index, numbered)| {
            let requested = self.requested.get(index).unwrap_or(numbered);
            requested.is_exclusive().then_some(numbered)
        })
    }
}

/// The references between frontends, routes and revisions. Entries are keyed by a hash to stay small, so readers verify them.
#[derive(Debug, Clone, Default)]
pub(crate) struct FrontendIndex {
    /// Stored frontends and routes by id.
    keys: OrdSet<(ServiceId, ResourceKey)>,
    /// Stored frontends by namespace and one label of their selector.
    selectors: OrdSet<(u64, ServiceId)>,
    /// Stored routes by namespace and the names of their frontends.
    routes: OrdSet<(u64, ServiceId)>,
    /// Revisions by the labels of their template.
    labels: OrdSet<(u64, ServiceId, u32)>,
}

impl FrontendIndex {
    /// Inserts the entries of an object, or removes them.
    pub(crate) fn set(&mut self, object: &Object, is_present: bool) {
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
            if let Source::Frontend(spec) = claimant.source
                && let Some((key, value)) = anchor(&spec.selector)
            {
                set(&mut self.selectors, (hash(&[namespace, key, value]), id), is_present);
            }
            for (frontend, _) in claimant.routed() {
                set(
                    &mut self.routes,
                    (hash(&[namespace, frontend.as_str()]), id),
                    is_present,
                );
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

fn hash(parts: &[&str]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(parts)
}

/// Returns the label by which a selector is indexed and its candidates are found.
fn anchor(selector: &BTreeMap<String, String>) -> Option<(&String, &String)> {
    selector.get_key_value(LABEL_SERVICE).or(selector.first_key_value())
}

fn ids(index: &OrdSet<(u64, ServiceId)>, hash: u64) -> impl Iterator<Item = ServiceId> + '_ {
    let range = (hash, ServiceId(0))..=(hash, ServiceId(u64::MAX));
    index.range(range).map(|(_, id)| *id)
}

impl State {
    /// A service, stored frontend or stored route.
    #[must_use]
    pub fn claimant(&self, id: ServiceId) -> Option<Claimant<'_>> {
        self.service(id).map(Claimant::from).or_else(|| {
            let first = (id, ResourceKey::new(Kind::ALL[0], "", ""));
            let (_, key) = self.indexes.frontends.keys.range(first..).next()?;
            Claimant::of_resource(self.resource(key)?).filter(|found| found.id == id)
        })
    }

    /// All services, stored frontends and stored routes.
    pub fn all_claimants(&self) -> impl Iterator<Item = Claimant<'_>> {
        let stored = self.resources(Kind::Frontend).chain(self.resources(Kind::Route));
        let services = self.services().map(Claimant::from);
        services.chain(stored.filter_map(Claimant::of_resource))
    }

    /// The stored frontend or route with this name.
    #[must_use]
    pub fn stored_claimant(&self, kind: Kind, namespace: &Name, name: &Name) -> Option<Claimant<'_>> {
        if self.indexes.frontends.keys.is_empty() {
            return None;
        }
        Claimant::of_resource(self.resource(&ResourceKey::new(kind, namespace.as_str(), name.as_str()))?)
    }

    /// The stored frontends or routes of a namespace in order of name.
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

    /// The stored routes that have a rule for the frontend, in order of id.
    #[must_use]
    pub fn routes_to(&self, frontend: Frontend<'_>) -> Vec<Claimant<'_>> {
        let index = &self.indexes.frontends.routes;
        let namespace = frontend.namespace;
        let name = frontend.name;
        if index.is_empty() || frontend.endpoint_mode == EndpointMode::None {
            return Vec::new();
        }
        let candidates = ids(index, hash(&[namespace.as_str(), name.as_str()])).filter_map(|id| self.claimant(id));
        candidates
            .filter(|route| route.namespace == namespace && route.routed().any(|(target, _)| target == name))
            .collect()
    }

    /// The retained revisions whose replicas have the selector's labels, in order of service id and number.
    #[must_use]
    pub fn selected_revisions(&self, namespace: &Name, selector: &BTreeMap<String, String>) -> Vec<&RevisionRecord> {
        let mut candidates: Vec<&RevisionRecord> = match anchor(selector) {
            None => Vec::new(),
            Some((key, value)) if key == LABEL_SERVICE => {
                let service = Name::new(value)
                    .ok()
                    .and_then(|name| self.service_named(namespace, &name));
                service
                    .into_iter()
                    .flat_map(|service| self.revisions_of(service.id))
                    .collect()
            }
            Some((key, value)) => {
                let hash = hash(&[key, value]);
                let range = (hash, ServiceId(0), 0)..=(hash, ServiceId(u64::MAX), u32::MAX);
                let entries = self.indexes.frontends.labels.range(range);
                entries
                    .filter_map(|(_, id, number)| self.revision_of(*id, *number))
                    .collect()
            }
        };
        candidates.retain(|revision| {
            self.service(revision.service).is_some_and(|service| {
                service.namespace == *namespace && selects(selector, &service.name, &revision.spec.template.labels)
            })
        });
        candidates
    }

    /// The services that may have replicas behind the frontend, in order of id.
    #[must_use]
    pub fn services_behind(&self, frontend: Frontend<'_>) -> Vec<&Service> {
        let behind: BTreeSet<ServiceId> = match frontend.backend {
            Backend::Service(service) => [service.id].into(),
            Backend::Selector(selector) => {
                let revisions = self.selected_revisions(frontend.namespace, selector);
                revisions.iter().map(|revision| revision.service).collect()
            }
        };
        behind.into_iter().filter_map(|id| self.service(id)).collect()
    }

    /// The stored frontends that select a retained revision of the service, in order of id.
    #[must_use]
    pub fn frontends_selecting(&self, service: ServiceId) -> Vec<Frontend<'_>> {
        let index = &self.indexes.frontends.selectors;
        let service = if index.is_empty() { None } else { self.service(service) };
        let Some(service) = service else {
            return Vec::new();
        };
        let namespace = service.namespace.as_str();
        let templates = || {
            self.revisions_of(service.id)
                .map(|revision| &revision.spec.template.labels)
        };
        let labels = templates().flatten().map(|(key, value)| hash(&[namespace, key, value]));
        let hashes: BTreeSet<u64> = labels
            .chain([hash(&[namespace, LABEL_SERVICE, service.name.as_str()])])
            .collect();
        let candidates: BTreeSet<ServiceId> = hashes.into_iter().flat_map(|hash| ids(index, hash)).collect();
        let is_selecting = |frontend: &Frontend<'_>| {
            *frontend.namespace == service.namespace
                && matches!(frontend.backend, Backend::Selector(selector)
                    if templates().any(|labels| selects(selector, &service.name, labels)))
        };
        let frontends = candidates.into_iter().filter_map(|id| self.frontend(id));
        frontends.filter(is_selecting).collect()
    }
}
