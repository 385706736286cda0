//! Decides requests against one snapshot of the roles and bindings.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{
    Kind, LabelSelector, NAMESPACE_IMAGE_PREFIX, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec,
};
use gantry_model::{ApiError, Name};

use crate::built_in::{DOCKER_SOCKET, aggregation_labels};
use crate::principal::GROUP_TASKS;
use crate::{Attributes, GROUP_MASTERS, Principal, Scope, built_in_role, default_role, resource, verb};

/// The resources whose commands take a namespace.
const NAMESPACED: [&str; 11] = [
    resource::SERVICES,
    resource::REPLICAS,
    resource::CONFIGS,
    resource::SECRETS,
    resource::EVENTS,
    resource::AUDIT,
    Kind::Role.plural(),
    Kind::RoleBinding.plural(),
    Kind::Frontend.plural(),
    Kind::Route.plural(),
    Kind::Gateway.plural(),
];

/// A view of the roles and bindings. Creating one takes time linear in their number.
#[derive(Debug, Default)]
pub struct Authorizer<'a> {
    roles: Vec<(Option<&'a Name>, &'a Name, &'a RoleSpec)>,
    /// The cluster roles with their labels, by which other roles aggregate them.
    labeled: Vec<(&'a BTreeMap<String, String>, &'a RoleSpec)>,
    pub(crate) bindings: Vec<(Option<&'a Name>, &'a RoleBindingSpec)>,
}

impl<'a> Authorizer<'a> {
    /// Collects the roles and bindings among `resources`.
    pub fn new(resources: impl IntoIterator<Item = &'a Resource>) -> Self {
        let mut authorizer = Self::default();
        for Resource { metadata, spec } in resources {
            let namespace = metadata.namespace.as_ref();
            match spec {
                Spec::Role(role) => {
                    authorizer.roles.push((namespace, &metadata.name, role));
                    if namespace.is_none() {
                        authorizer.labeled.push((&metadata.labels, role));
                    }
                }
                Spec::RoleBinding(binding) => authorizer.bindings.push((namespace, binding)),
                _ => {}
            }
        }
        authorizer
    }

    /// Returns whether the principal has the permission.
    #[must_use]
    pub fn allows(&self, principal: &Principal, attributes: &Attributes) -> bool {
        if principal.is_in(GROUP_MASTERS) {
            return true;
        }
        let rules = self.rules(principal, &attributes.scope);
        rules.into_iter().any(|rule| attributes.is_granted_by(rule))
    }

    /// Checks that the principal has the permission.
    ///
    /// # Errors
    /// `ErrorCode::Denied`, naming the missing permission.
    pub fn authorize(&self, principal: &Principal, attributes: &Attributes) -> Result<(), ApiError> {
        if self.allows(principal, attributes) {
            return Ok(());
        }
        let mut namespaces = self.namespaces(principal).into_iter();
        let allows_in = |namespace: &&Name| {
            let mut narrowed = attributes.clone();
            narrowed.scope = Scope::of(namespace.as_str());
            self.allows(principal, &narrowed)
        };
        Err(denied(principal, attributes).hint(hint(attributes, namespaces.find(allows_in))))
    }

    /// Returns the namespaces in which the principal has a binding, sorted.
    #[must_use]
    pub fn namespaces(&self, principal: &Principal) -> Vec<&'a Name> {
        let bindings = self.bindings.iter().filter(|(_, binding)| applies(binding, principal));
        let mut namespaces: Vec<&Name> = bindings.filter_map(|(namespace, _)| *namespace).collect();
        namespaces.sort();
        namespaces.dedup();
        namespaces
    }

    /// Returns the rules of the role that a binding in `namespace` refers to; `None` if the role does not exist.
    #[must_use]
    pub fn role_rules(&self, namespace: Option<&Name>, reference: &RoleRef) -> Option<Vec<&'a Rule>> {
        let namespace = match reference {
            RoleRef::Role(_) => Some(namespace?),
            RoleRef::ClusterRole(name) => match self.built_in_rules(name.as_str()) {
                Some(rules) => return Some(rules),
                None => None,
            },
        };
        let mut roles = self.roles.iter();
        let role = match roles.find(|(own, name, _)| *own == namespace && *name == reference.name()) {
            Some(&(_, _, stored)) => stored,
            None => default_role(namespace.map_or("", Name::as_str), reference.name().as_str())?,
        };
        Some(self.rules_of(role))
    }

    /// Returns the rules of a role, followed by those of the cluster roles that it aggregates, directly or through others.
    #[must_use]
    pub fn rules_of(&self, role: &'a RoleSpec) -> Vec<&'a Rule> {
        let mut rules: Vec<&Rule> = role.rules.iter().collect();
        let mut pending: Vec<&String> = role.aggregates.iter().collect();
        let mut seen = BTreeSet::new();
        while let Some(text) = pending.pop() {
            let selector = LabelSelector::parse(text).unwrap_or(LabelSelector::NOTHING);
            for (index, &(labels, other)) in self.labeled.iter().enumerate() {
                if selector.matches(labels) && seen.insert(index) {
                    rules.extend(&other.rules);
                    pending.extend(&other.aggregates);
                }
            }
        }
        rules
    }

    /// Returns the rules of a built-in role, followed by those of the cluster roles that are aggregated to it.
    #[must_use]
    pub fn built_in_rules(&self, name: &str) -> Option<Vec<&'a Rule>> {
        let mut rules: Vec<&'a Rule> = built_in_role(name)?.rules.iter().collect();
        for &(labels, role) in &self.labeled {
            let mut keys = aggregation_labels(name).iter();
            if keys.any(|key| labels.get(*key).is_some_and(|value| value == "true")) {
                rules.extend(self.rules_of(role));
            }
        }
        Some(rules)
    }

    /// Returns the rules that the principal's bindings grant in `scope`.
    #[must_use]
    pub fn rules(&self, principal: &Principal, scope: &Scope) -> Vec<&'a Rule> {
        if principal.is_in(GROUP_TASKS) {
            return self.built_in_rules("edit").unwrap_or_default();
        }
        let is_in_scope = |own: &str| match scope {
            Scope::Cluster => false,
            Scope::Namespace(requested) => own == requested.as_str(),
            Scope::Shared => true,
        };
        let mut rules = Vec::new();
        if principal.docker_socket_namespace().is_some_and(is_in_scope) {
            rules.extend(&DOCKER_SOCKET.rules);
        }
        for &(namespace, binding) in &self.bindings {
            if namespace.is_none_or(|own| is_in_scope(own.as_str())) && applies(binding, principal) {
                rules.extend(self.role_rules(namespace, &binding.role).unwrap_or_default());
            }
        }
        rules
    }
}

fn applies(binding: &RoleBindingSpec, principal: &Principal) -> bool {
    binding.subjects.iter().any(|subject| principal.is(subject))
}

/// Returns what to do about a denied request. `allowed_in` is a namespace in which the user has the permission.
fn hint(attributes: &Attributes, allowed_in: Option<&Name>) -> String {
    let requested = attributes.resource.as_str();
    let parent = requested.split_once('/').map_or(requested, |(parent, _)| parent);
    match (requested, allowed_in) {
        (resource::NODES_PROXY, _) => {
            "this command requires access to nodes; for replicas, use `gantry ps`, `logs`, `exec` or `explain`"
                .to_string()
        }
        (plural, _) if plural == Kind::Volume.plural() && attributes.verb == verb::UPDATE => {
            "ask a cluster admin to restore, move or adopt the volume".to_string()
        }
        (resource::BUILDS, Some(namespace)) => format!("name the image {NAMESPACE_IMAGE_PREFIX}{namespace}/NAME"),
        (resource::IMAGES, Some(namespace)) if attributes.verb == verb::DELETE => {
            format!("name one of your own tags in full: {NAMESPACE_IMAGE_PREFIX}{namespace}/NAME")
        }
        (_, Some(namespace)) if NAMESPACED.contains(&parent) => format!("try `-n {namespace}`"),
        _ => "ask an admin for a role that allows it".to_string(),
    }
}

pub(crate) fn denied(principal: &Principal, attributes: &Attributes) -> ApiError {
    let reason = format!("permission denied: cannot {attributes}");
    ApiError::denied(format!("user {}", principal.name), reason)
}
