//! Read accessors for resources: namespaces, users, access tokens, roles and bindings.

use gantry_model::resource::{AccessTokenSpec, Kind, NamespaceSpec, Resource, ResourceKey, Spec, UserRef, UserSpec};
use gantry_model::{Name, TokenId};

use crate::{Key, Object, State, Stored};

impl State {
    /// A resource. Its resource version is [`State::modified`] of [`Key::Resource`].
    #[must_use]
    pub fn resource(&self, key: &ResourceKey) -> Option<&Resource> {
        resource(self.get(&Key::Resource(key.clone()))?)
    }

    /// The resources of one kind in order of namespace and name, cluster-scoped ones first.
    pub fn resources(&self, kind: Kind) -> impl Iterator<Item = &Resource> {
        let from = self.objects.range(Key::Resource(ResourceKey::new(kind, "", ""))..);
        from.map_while(move |(_, stored)| resource(stored).filter(|found| found.kind() == kind))
    }

    /// The resources of the key's kind in order, starting at the key.
    pub fn resources_from(&self, first: ResourceKey) -> impl Iterator<Item = (&ResourceKey, &Stored)> {
        let kind = first.kind;
        let from = self.objects.range(Key::Resource(first)..);
        from.map_while(move |(key, stored)| match key {
            Key::Resource(key) if key.kind == kind => Some((key, stored)),
            _ => None,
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

fn resource(stored: &Stored) -> Option<&Resource> {
    match stored.object.as_ref() {
        Object::Resource(resource) => Some(resource),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::{Timestamp, Uid};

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
        assert_eq!(Kind::ALL.map(|kind| state.resources(kind).count()), [1, 1, 0, 0, 0]);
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
