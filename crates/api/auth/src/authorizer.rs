//! Decides requests against one snapshot of the roles and bindings.
//!
//! # Example
//!
//! The namespace `shop` has a binding of the cluster role `edit` to the group `developers`, of which alice is a member.
//!
//! - She updates a service in `shop`. [`Authorizer::rules`] finds the binding, because its namespace is the request's and it names
//!   one of her groups. A rule of `edit` grants the permission, so the request is allowed.
//! - She lists the services of all namespaces, which is a [`Scope::Cluster`] request. Only cluster-wide bindings count, so it is
//!   denied. The same request would succeed in `shop`, and the hint suggests `-n shop`.
//! - She lists the nodes, which is a [`Scope::Shared`] request. A binding in any namespace counts, so it is allowed.
//!
//! Rules only add permissions: none denies, and their order is irrelevant. A binding to a missing role grants nothing. Three kinds of
//! principals need no binding: [`GROUP_MASTERS`] may do everything, the cluster's own tasks have the role `edit` everywhere, and a
//! Docker socket or the store of a service has a fixed role in its namespace. No binding applies to a node or an anonymous caller,
//! even if it names them ([`Principal::is`]), nor to a store.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{
    Kind, LabelSelector, NAMESPACE_IMAGE_PREFIX, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec,
};
use gantry_model::{ApiError, Name};

use crate::built_in::{DOCKER_SOCKET, KUBERNETES_STORE, aggregation_labels};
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
    roles: Vec<StoredRole<'a>>,
    /// The stored roles without a namespace. Only these can be aggregated.
    cluster_roles: Vec<ClusterRole<'a>>,
    pub(crate) bindings: Vec<Binding<'a>>,
}

/// A role or cluster role, as a binding finds it.
#[derive(Debug)]
struct StoredRole<'a> {
    /// `None` for a cluster role.
    namespace: Option<&'a Name>,
    name: &'a Name,
    spec: &'a RoleSpec,
}

/// A cluster role, as an aggregating role finds it.
#[derive(Debug)]
struct ClusterRole<'a> {
    labels: &'a BTreeMap<String, String>,
    spec: &'a RoleSpec,
}

/// A role binding or cluster role binding.
#[derive(Debug)]
pub(crate) struct Binding<'a> {
    /// `None` for a cluster-wide binding.
    pub(crate) namespace: Option<&'a Name>,
    pub(crate) spec: &'a RoleBindingSpec,
}

impl<'a> Authorizer<'a> {
    /// Collects the roles and bindings among `resources`.
    pub fn new(resources: impl IntoIterator<Item = &'a Resource>) -> Self {
        let mut authorizer = Self::default();
        for Resource { metadata, spec } in resources {
            let namespace = metadata.namespace.as_ref();
            match spec {
                Spec::Role(spec) => {
                    let name = &metadata.name;
                    authorizer.roles.push(StoredRole { namespace, name, spec });
                    if namespace.is_none() {
                        let labels = &metadata.labels;
                        authorizer.cluster_roles.push(ClusterRole { labels, spec });
                    }
                }
                Spec::RoleBinding(spec) => authorizer.bindings.push(Binding { namespace, spec }),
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
        let allowed_in = self.first_namespace_allowing(principal, attributes);
        let mut error = denied(principal, attributes).hint(hint(attributes, allowed_in));
        // The name of this permission does not show which commands need it.
        if attributes.resource == resource::NODES_PROXY {
            error.reason = "permission denied: cannot access the containers, images and disks of nodes".to_string();
        }
        Err(error)
    }

    /// Returns a namespace in which a denied request would succeed. The usual cause of a denial is a forgotten `-n`.
    fn first_namespace_allowing(&self, principal: &Principal, attributes: &Attributes) -> Option<&'a Name> {
        for namespace in self.namespaces(principal) {
            let mut narrowed = attributes.clone();
            narrowed.scope = Scope::of(namespace.as_str());
            if self.allows(principal, &narrowed) {
                return Some(namespace);
            }
        }
        None
    }

    /// Returns the namespaces in which the principal has a binding, sorted.
    #[must_use]
    pub fn namespaces(&self, principal: &Principal) -> Vec<&'a Name> {
        let mut namespaces: Vec<&Name> = self
            .bindings
            .iter()
            .filter(|binding| binding.applies_to(principal))
            .filter_map(|binding| binding.namespace)
            .collect();
        namespaces.sort();
        namespaces.dedup();
        namespaces
    }

    /// Returns the rules of the role that a binding in `namespace` refers to; `None` if the role does not exist.
    #[must_use]
    pub fn role_rules(&self, namespace: Option<&Name>, reference: &RoleRef) -> Option<Vec<&'a Rule>> {
        let role = match reference {
            // A cluster-wide binding has no namespace in which to find a role.
            RoleRef::Role(_) if namespace.is_none() => return None,
            RoleRef::Role(name) => self.find_role(namespace, name)?,
            RoleRef::ClusterRole(name) => {
                // The built-in roles come first, so that a stored role cannot redefine one.
                if let Some(rules) = self.built_in_rules(name.as_str()) {
                    return Some(rules);
                }
                self.find_role(None, name)?
            }
        };
        Some(self.rules_of(role))
    }

    /// Returns the stored role with this name, or else the default role that it would replace.
    fn find_role(&self, namespace: Option<&Name>, name: &Name) -> Option<&'a RoleSpec> {
        for role in &self.roles {
            if role.namespace == namespace && role.name == name {
                return Some(role.spec);
            }
        }
        default_role(namespace.map_or("", Name::as_str), name.as_str())
    }

    /// Returns the rules that a binding grants to its subjects, which are none if its role does not exist.
    pub(crate) fn bound_rules(&self, binding: &Binding<'_>) -> Vec<&'a Rule> {
        self.role_rules(binding.namespace, &binding.spec.role)
            .unwrap_or_default()
    }

    /// Returns the rules of a role, followed by those of the cluster roles that it aggregates, directly or through others.
    #[must_use]
    pub fn rules_of(&self, role: &'a RoleSpec) -> Vec<&'a Rule> {
        let mut rules: Vec<&Rule> = role.rules.iter().collect();
        let mut pending_selectors: Vec<&String> = role.aggregates.iter().collect();
        // Roles can aggregate each other in a cycle.
        let mut included = BTreeSet::new();
        while let Some(text) = pending_selectors.pop() {
            let selector = LabelSelector::parse(text).unwrap_or(LabelSelector::NOTHING);
            for (index, other) in self.cluster_roles.iter().enumerate() {
                if selector.matches(other.labels) && included.insert(index) {
                    rules.extend(&other.spec.rules);
                    pending_selectors.extend(&other.spec.aggregates);
                }
            }
        }
        rules
    }

    /// Returns the rules of a built-in role, followed by those of the cluster roles that are aggregated to it.
    #[must_use]
    pub fn built_in_rules(&self, name: &str) -> Option<Vec<&'a Rule>> {
        let mut rules: Vec<&'a Rule> = built_in_role(name)?.rules.iter().collect();
        for role in &self.cluster_roles {
            if role.is_aggregated_to(name) {
                rules.extend(self.rules_of(role.spec));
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
        let mut rules = Vec::new();
        if let Some((namespace, _)) = principal.kubernetes_store() {
            if namespace_counts_in(namespace, scope) {
                rules.extend(&KUBERNETES_STORE.rules);
            }
            return rules;
        }
        if let Some(namespace) = principal.docker_socket_namespace()
            && namespace_counts_in(namespace, scope)
        {
            rules.extend(&DOCKER_SOCKET.rules);
        }
        for binding in &self.bindings {
            if binding.counts_in(scope) && binding.applies_to(principal) {
                rules.extend(self.bound_rules(binding));
            }
        }
        rules
    }
}

impl ClusterRole<'_> {
    /// Returns whether the role has a label that adds its rules to the built-in role with this name.
    fn is_aggregated_to(&self, built_in: &str) -> bool {
        aggregation_labels(built_in)
            .iter()
            .any(|key| self.labels.get(*key).is_some_and(|value| value == "true"))
    }
}

impl Binding<'_> {
    /// Returns whether the binding names the principal or one of its groups.
    fn applies_to(&self, principal: &Principal) -> bool {
        self.spec.subjects.iter().any(|subject| principal.is(subject))
    }

    /// Returns whether the binding can grant a request with this scope.
    fn counts_in(&self, scope: &Scope) -> bool {
        match self.namespace {
            Some(namespace) => namespace_counts_in(namespace.as_str(), scope),
            None => true,
        }
    }
}

/// Returns whether a grant in one namespace can allow a request with this scope.
fn namespace_counts_in(granted_in: &str, scope: &Scope) -> bool {
    match scope {
        Scope::Cluster => false,
        Scope::Namespace(requested) => granted_in == requested.as_str(),
        Scope::Shared => true,
    }
}

/// Returns what to do about a denied request. `allowed_in` is a namespace in which the user has the permission.
fn hint(attributes: &Attributes, allowed_in: Option<&Name>) -> String {
    let requested = attributes.resource.as_str();
    let parent = requested.split_once('/').map_or(requested, |(parent, _)| parent);
    match (requested, allowed_in) {
        (resource::NODES_PROXY, _) => format!(
            "for replicas, use `gantry ps`, `logs`, `exec`, `stats` or `explain`; otherwise ask a cluster admin (it takes the permission '{} {requested}')",
            attributes.verb
        ),
        (plural, _) if plural == Kind::Volume.plural() && attributes.verb == verb::UPDATE => {
            "ask a cluster admin to restore, move or adopt the volume".to_string()
        }
        (resource::BUILDS, Some(namespace)) => format!("name the image {NAMESPACE_IMAGE_PREFIX}{namespace}/NAME"),
        (resource::IMAGES, Some(namespace)) if attributes.verb == verb::DELETE => {
            format!("name one of your own tags in full: {NAMESPACE_IMAGE_PREFIX}{namespace}/NAME")
        }
        (_, Some(namespace)) if NAMESPACED.contains(&parent) => {
            format!("try `-n {namespace}`, or `-p {namespace}` with Compose")
        }
        _ => "ask an admin for a role that allows it".to_string(),
    }
}

/// Returns the error for a missing permission, without a hint.
pub(crate) fn denied(principal: &Principal, attributes: &Attributes) -> ApiError {
    let reason = format!("permission denied: cannot {attributes}");
    ApiError::denied(format!("user {}", principal.name), reason)
}
