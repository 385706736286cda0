//! Read accessors for resources.

use gantry_model::event::EventKind;
use gantry_model::object::Service;
use gantry_model::resource::{
    AccessTokenSpec, ClusterNetwork, Isolation, Kind, NamespaceSpec, Resource, ResourceKey, Spec, UserRef, UserSpec,
};
use gantry_model::spec::Protocol;
use gantry_model::{DataId, Name, ObjectKind, ObjectRef, ServiceId, Timestamp, TokenId};

use crate::{Claimant, NewEvent, State, Stored};

impl State {
    /// The namespaces that always exist.
    pub const BUILT_IN_NAMESPACES: [&'static str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

    /// A resource. Its resource version is [`State::modified`] of [`crate::Key::Resource`].
    #[must_use]
    pub fn resource(&self, key: &ResourceKey) -> Option<&Resource> {
        self.objects.resources(key.kind).get(key)?.object.as_resource()
    }

    /// The resources of one kind in order of namespace and name, cluster-scoped ones first.
    pub fn resources(&self, kind: Kind) -> impl Iterator<Item = &Resource> {
        let all = self.objects.resources(kind).values();
        all.filter_map(|stored| stored.object.as_resource())
    }

    /// The resources of the key's kind in order, starting at the key.
    pub fn resources_from(&self, first: ResourceKey) -> impl Iterator<Item = (&ResourceKey, &Stored)> {
        self.objects.resources(first.kind).range(first..)
    }

    /// The resources of one kind in one namespace, which is empty for cluster-scoped ones.
    pub fn resources_in<'a>(&'a self, kind: Kind, namespace: &str) -> impl Iterator<Item = &'a Resource> + use<'a> {
        let first = ResourceKey::new(kind, namespace, "");
        let namespace = first.namespace.clone();
        self.resources_from(first)
            .take_while(move |(key, _)| key.namespace == namespace)
            .filter_map(|(_, stored)| stored.object.as_resource())
    }

    /// A user-defined network.
    #[must_use]
    pub fn network(&self, name: &str) -> Option<&ClusterNetwork> {
        let found = self.resource(&ResourceKey::new(Kind::Network, "", name))?;
        let Spec::Network(network) = &found.spec else {
            return None;
        };
        Some(network)
    }

    /// The services that are attached to a network, including those that are being deleted.
    pub fn network_users<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Service> + use<'a> {
        let range = (name.to_string(), ServiceId(0))..=(name.to_string(), ServiceId(u64::MAX));
        self.indexes
            .network_users
            .range(range)
            .filter_map(|(_, id)| self.service(*id))
    }

    /// The networks that services are attached to, in order and once per service.
    pub fn declared_networks(&self) -> impl Iterator<Item = &str> {
        self.indexes.network_users.iter().map(|(name, _)| name.as_str())
    }

    /// The stored routes and gateways that keep a secret from being deleted. A derived one does not: its source reports the loss.
    pub fn ingress_users<'a>(&'a self, namespace: &'a Name, secret: &'a str) -> impl Iterator<Item = Claimant<'a>> {
        let stored = [Kind::Route, Kind::Gateway]
            .into_iter()
            .flat_map(move |kind| self.resources_in(kind, namespace.as_str()));
        let written = stored.filter(|resource| !resource.is_derived());
        written.filter_map(Claimant::of_resource).filter(move |user| {
            let providers = user.served_certificates().filter_map(|tls| tls.dns_secret());
            let mut used = user.secrets().map(|used| &used.source).chain(providers);
            used.any(|name| name.as_str() == secret)
        })
    }

    /// See [`crate::Precondition::Unused`].
    pub(crate) fn is_used(&self, key: &ResourceKey) -> bool {
        if key.kind == Kind::Network {
            let name: &str = &key.name;
            let is_attached = |stored: &Resource| matches!(&stored.spec, Spec::Frontend(spec) if spec.status.networks.contains_key(name));
            return self.network_users(name).next().is_some() || self.resources(Kind::Frontend).any(is_attached);
        }
        let Ok(namespace) = Name::new(key.namespace.as_str()) else {
            return false;
        };
        if key.kind == Kind::Secret && self.ingress_users(&namespace, &key.name).next().is_some() {
            return true;
        }
        let is_version = |id: DataId| {
            let record = self.data(id);
            record
                .is_some_and(|record| Kind::from(record.kind) == key.kind && record.name.as_str() == key.name.as_str())
        };
        let mut services = self.services_in(&namespace).filter(|service| !service.deleting);
        services.any(|service| {
            let certificates = service.spec.ingress.iter().flat_map(|rule| rule.secrets());
            let mut used = service
                .spec
                .mounted_data()
                .chain(certificates.filter_map(|secret| secret.id));
            let mut credentials = service.spec.credentials();
            used.any(is_version)
                || (key.kind == Kind::Secret && credentials.any(|name| name.as_str() == key.name.as_str()))
        })
    }

    /// All roles and role bindings, which is the input of an authorizer.
    pub fn rbac(&self) -> impl Iterator<Item = &Resource> {
        self.resources(Kind::Role).chain(self.resources(Kind::RoleBinding))
    }

    /// The settings of a namespace, if it has any.
    #[must_use]
    pub fn namespace(&self, name: &Name) -> Option<&NamespaceSpec> {
        let found = self.resource(&ResourceKey::new(Kind::Namespace, "", name.as_str()))?;
        let Spec::Namespace(spec) = &found.spec else {
            return None;
        };
        Some(spec)
    }

    /// Returns what a namespace has been given, if it is isolated.
    #[must_use]
    pub fn isolation(&self, name: &Name) -> Option<&Isolation> {
        self.namespace(name)?.isolation.as_ref()
    }

    /// Iterates over the isolated namespaces.
    pub fn isolated_namespaces(&self) -> impl Iterator<Item = (&Name, &Isolation)> {
        let namespaces = self.resources(Kind::Namespace);
        namespaces.filter_map(|namespace| Some((&namespace.metadata.name, namespace.isolation()?)))
    }

    /// Returns an isolated namespace that has been given a port, unless `namespace` has been given it too.
    #[must_use]
    pub fn port_reserved_for(&self, namespace: &str, protocol: Protocol, port: u16) -> Option<&Name> {
        let mut owner = None;
        for (name, isolation) in self.isolated_namespaces() {
            if !isolation.has_port(protocol, port) {
                continue;
            }
            if name.as_str() == namespace {
                return None;
            }
            owner = owner.or(Some(name));
        }
        owner
    }

    /// Records the end of a namespace that was deleted with its contents. A successor may have no resource that shows its age.
    pub(crate) fn record_namespace_removal(&mut self, key: &ResourceKey, at: Timestamp) {
        let is_deleted = |stored: &Resource| stored.metadata.deleted_at.is_some();
        if key.kind == Kind::Namespace && self.resource(key).is_some_and(is_deleted) {
            let object = ObjectRef::new(ObjectKind::Namespace, key.name.as_str());
            self.record(NewEvent::new(object, EventKind::Removed, ""), at);
        }
    }

    /// Returns whether a time precedes a namespace, so that its events may be those of a deleted one with the same name.
    ///
    /// A namespace can exist before its resource is stored, so it is at least as old as its oldest service.
    #[must_use]
    pub fn predates_namespace(&self, name: &str, at: Timestamp) -> bool {
        if name.is_empty() || Self::BUILT_IN_NAMESPACES.contains(&name) {
            return false;
        }
        if self.history.namespace_removed_at(name).is_some_and(|end| at <= end) {
            return true;
        }
        let Some(stored) = self.resource(&ResourceKey::new(Kind::Namespace, "", name)) else {
            return false;
        };
        at < stored.metadata.created_at
            && self
                .services_in(&stored.metadata.name)
                .all(|service| at < service.created_at)
    }

    /// Returns when a namespace of this name was last deleted, for as long as that event is kept.
    #[must_use]
    pub fn namespace_removed_at(&self, name: &str) -> Option<Timestamp> {
        self.history.namespace_removed_at(name)
    }

    /// Returns a time since which a namespace has certainly existed: the creation of the oldest object that its deletion would have
    /// removed. There is none if it has no such object.
    #[must_use]
    pub fn namespace_exists_since(&self, name: &Name) -> Option<Timestamp> {
        if Self::BUILT_IN_NAMESPACES.contains(&name.as_str()) {
            return Some(Timestamp::ZERO);
        }
        let stored = self.resource(&ResourceKey::new(Kind::Namespace, "", name.as_str()));
        let resources = stored
            .into_iter()
            .chain(self.resources_in(Kind::RoleBinding, name.as_str()));
        let services = self.services_in(name).map(|service| service.created_at);
        resources
            .map(|resource| resource.metadata.created_at)
            .chain(services)
            .min()
    }

    /// The user that a credential belongs to; `None` once that user is deleted, even if the name is in use again.
    #[must_use]
    pub fn user(&self, user: &UserRef) -> Option<&UserSpec> {
        let found = self.resource(&ResourceKey::new(Kind::User, "", user.name.as_str()))?;
        let Spec::User(spec) = &found.spec else { return None };
        (found.metadata.uid == user.uid).then_some(spec)
    }

    /// A bearer token, expired or not.
    #[must_use]
    pub fn access_token(&self, id: TokenId) -> Option<&AccessTokenSpec> {
        let found = self.resource(&ResourceKey::new(Kind::AccessToken, "", &id.to_string()))?;
        let Spec::AccessToken(spec) = &found.spec else {
            return None;
        };
        Some(spec)
    }
}

impl crate::Change {
    /// Returns the namespace whose isolation this changes, if any.
    #[must_use]
    pub fn isolation_of(&self) -> Option<&Name> {
        let [before, after] = [&self.before, &self.after].map(|object| object.as_deref()?.as_resource());
        let is_changed = before.and_then(Resource::isolation) != after.and_then(Resource::isolation);
        Some(&before.or(after).filter(|_| is_changed)?.metadata.name)
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Uid;

    use super::*;
    use crate::{Op, Table, Transaction};

    #[test]
    fn resources_are_listed_by_kind_and_users_are_matched_by_uid() {
        let name = Name::new("a").expect("valid name");
        let specs = [
            Spec::User(UserSpec::default()),
            Spec::Namespace(NamespaceSpec::default()),
        ];
        let ops = specs.map(|spec| Op::put(Resource::new(None, name.clone(), spec)));
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops.into()));
        assert_eq!(
            [Kind::Namespace, Kind::User, Kind::Role].map(|kind| state.resources(kind).count()),
            [1, 1, 0]
        );
        assert_eq!(state.table(Table::Resource).count(), 2);
        assert!(state.namespace(&name).is_some());
        let user = |uid| UserRef {
            name: name.clone(),
            uid,
        };
        assert!(state.user(&user(Uid(0))).is_some());
        assert!(state.user(&user(Uid(1))).is_none());
    }
}
